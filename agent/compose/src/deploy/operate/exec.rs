//! `weft compose exec`.

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _, Read as _},
};

use anyhow::{bail, ensure};
use clap::Args;
use weft_api::client::Client;
use weft_executor::protocol::system::{Foreground, ForegroundVerb};
use weft_remote::{Attached, Exited, Input};
use weft_terminal::output::{self, Output};

use super::{Failures, Installation, Target};
use crate::read::hosts::Host;

/// The options of `docker compose exec` whose value is the next word.
const OPTIONS_WITH_VALUE: [&str; 7] = ["--env", "--index", "--user", "--workdir", "-e", "-u", "-w"];

/// Run a command in a service's container, on whichever host has it
///
/// Keeps the terminal, the standard streams and the command's exit status. If the service has several
/// replicas, names the chosen one on standard error.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft compose exec -u postgres db psql
  weft compose exec -T db pg_dump -U postgres > dump.sql
  weft compose exec --node h2 web sh")]
pub(crate) struct Exec {
    /// Do not allocate a terminal
    #[arg(short = 'T')]
    no_terminal: bool,
    /// Use the container on this node (default: this host's, or else any)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    #[command(flatten)]
    target: Target,
    /// Any other options of `docker compose exec`, followed by the service and the command
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    #[arg(value_name = "SERVICE COMMAND")]
    words: Vec<OsString>,
}

impl Exec {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        // Only the command's own words can have any bytes.
        let words: Vec<String> =
            self.words.iter().map(|word| word.to_string_lossy().into()).collect();
        let (options, service) = split(&words)?;
        let installation =
            Installation::load(agent, &self.target, std::slice::from_ref(service)).await?;

        let declines_terminal = self.no_terminal || options.iter().any(|option| option == "-T");
        let has_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        let input = if has_terminal && !declines_terminal { Input::Terminal } else { Input::Own };

        let mut arguments = Vec::new();
        if input == Input::Own {
            arguments.push("-T".into());
        }
        arguments.extend(self.words.iter().cloned());
        let call = Foreground {
            project: installation.project.name.clone(),
            verb: ForegroundVerb::Exec,
            arguments,
        };

        let mut failures = Failures::default();
        let hosts = self.candidates(&installation, service)?;
        for host in &hosts {
            let announce = || {
                if let Some(choice) = describe_choice(service, options, host, &hosts) {
                    output::report(choice);
                }
            };

            if installation.is_here(host.id) {
                failures.warn();
                announce();
                weft_executor::run_here(&call)?
            }
            if let Some(command) =
                failures.note(&host.name, installation.launch(host, &call, input))
            {
                failures.warn();
                announce();
                return relay(command, out);
            }
        }
        failures.into_result()
    }

    /// Returns the hosts on which the service may be running, in the order in which to try them.
    fn candidates<'a>(
        &self,
        installation: &'a Installation<'_>,
        service: &str,
    ) -> anyhow::Result<Vec<&'a Host>> {
        // A host whose agent does not respond may still run the service.
        let mut hosts = installation.hosts();
        hosts.retain(|host| host.runs(service) || !host.part.docker);
        // During a move, prefer the new host.
        hosts.sort_by_key(|host| (!host.runs(service), !installation.places(service, host.id)));

        if let Some(node) = &self.node {
            let is_known = installation.state.hosts.iter().any(|host| host.is_named(node));
            ensure!(is_known, "no node is named {node:?}; run `weft node ls` to list the nodes");
            hosts.retain(|host| host.is_named(node));
        }
        ensure!(
            !hosts.is_empty(),
            "{service} does not run on {}; run `weft compose ps` to see its state",
            self.node.as_deref().unwrap_or("any host")
        );
        Ok(hosts)
    }
}

/// Returns Compose's options in `words`, and the service that follows them.
fn split(words: &[String]) -> anyhow::Result<(&[String], &String)> {
    let mut position = 0;
    while let Some(option) = words.get(position).filter(|word| word.starts_with('-')) {
        let name = option.split('=').next().unwrap_or_default();
        ensure!(
            !["--host", "--node", "--ssh"].contains(&name),
            "pass {name} before the options of Compose"
        );
        position += if OPTIONS_WITH_VALUE.contains(&option.as_str()) { 2 } else { 1 };
    }

    match words.get(position..) {
        Some([service, _command, ..]) => Ok((&words[..position], service)),
        _ => bail!("name a service and a command, as in `weft compose exec web sh`"),
    }
}

/// Names the replica on `chosen` that Compose uses, unless the `candidates` have no other.
fn describe_choice(
    service: &str,
    options: &[String],
    chosen: &Host,
    candidates: &[&Host],
) -> Option<String> {
    let numbers = |host: &Host| -> Vec<u32> {
        let running = host.containers_of(service).filter(|container| container.is_running());
        running.map(|container| replica_number(&container.name)).collect()
    };
    let count: usize = candidates.iter().map(|host| numbers(host).len()).sum();
    if count < 2 {
        return None;
    }

    // Without `--index`, Compose takes the lowest number.
    let lowest = numbers(chosen).into_iter().min().unwrap_or(1).to_string();
    let number = index_in(options).unwrap_or(&lowest);
    Some(format!("{service} has {count} replicas; using replica {number} on {}", chosen.name))
}

/// A container with a `container_name` has no number, and is its host's only replica.
fn replica_number(name: &str) -> u32 {
    name.rsplit(['-', '_']).next().and_then(|digits| digits.parse().ok()).unwrap_or(1)
}

fn index_in(options: &[String]) -> Option<&str> {
    let position = options.iter().rposition(|option| option.starts_with("--index"))?;
    let separate = options.get(position + 1).map(String::as_str);
    options[position].strip_prefix("--index=").or(separate)
}

/// Copies the command's output, and ends with its exit status.
fn relay(mut command: Attached, out: &mut Output<'_>) -> anyhow::Result<()> {
    let mut output = command.take_output();
    let mut buffer = [0; 1 << 16];
    loop {
        let length = output.read(&mut buffer)?;
        if length == 0 {
            break;
        }
        // A prompt has no line end, so flush each part.
        out.verbatim().write_all(&buffer[..length])?;
        out.verbatim().flush()?;
    }

    match command.wait()? {
        0 => Ok(()),
        code => Err(Exited(code).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_follows_the_options_of_compose() {
        let service = |line: &str| {
            let words: Vec<_> = line.split(' ').map(String::from).collect();
            split(&words).ok().map(|(_, service)| service.clone())
        };

        assert_eq!(service("-it -u postgres --env=A=1 db psql -w").as_deref(), Some("db"));
        assert_eq!(service("-u postgres db"), None);
        assert_eq!(service("-it --node h2 db sh"), None);
    }
}
