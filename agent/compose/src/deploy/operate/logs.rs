//! `weft compose logs`.

use std::{
    io::{BufRead as _, BufReader},
    process::ChildStdout,
    sync::mpsc::{self, SyncSender},
    thread,
};

use clap::Args;
use serde_json::json;
use weft_api::client::Client;
use weft_executor::protocol::system::{Foreground, ForegroundVerb};
use weft_remote::Input;
use weft_terminal::output::{Format, Output};

use super::{Failures, Installation, Target};

/// The number of lines that can wait to be printed, before the hosts must pause.
const QUEUED_LINES: usize = 1024;

/// Print the logs of a project's containers on all of its hosts
///
/// Each line starts with its host.
#[derive(Args, Debug)]
#[command(mut_arg("file", |file| file.short(None)))]
#[command(after_help = "Examples:
  weft compose logs db
  weft compose logs -f web --tail 20")]
pub(crate) struct Logs {
    /// Print only the logs of these services (default: all)
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    /// Keep printing new lines
    #[arg(long, short)]
    follow: bool,
    /// Print only this many of each container's last lines, or `all`
    #[arg(long, short = 'n', value_name = "LINES")]
    tail: Option<String>,
    /// Print only the lines since a time, such as 2027-01-02T13:00:00Z, or of the last period, such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    #[command(flatten)]
    target: Target,
    /// Other options for `docker compose logs`, such as --timestamps
    #[arg(last = true, value_name = "COMPOSE_OPTION")]
    options: Vec<String>,
}

struct Line {
    host: String,
    text: Vec<u8>,
}

impl Logs {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let installation = Installation::load(agent, &self.target, &self.services).await?;
        let mut arguments = Vec::new();
        if self.follow {
            arguments.push("--follow".into());
        }
        if let Some(lines) = &self.tail {
            arguments.push(format!("--tail={lines}").into());
        }
        if let Some(time) = &self.since {
            arguments.push(format!("--since={time}").into());
        }
        arguments.extend(self.options.iter().chain(&self.services).map(Into::into));
        let call = Foreground {
            project: installation.project.name.clone(),
            verb: ForegroundVerb::Logs,
            arguments,
        };

        let mut failures = Failures::default();
        let mut commands = Vec::new();
        let (sender, lines) = mpsc::sync_channel(QUEUED_LINES);
        for host in installation.hosts() {
            let launched = installation.launch(host, &call, Input::Pipe);
            if let Some(mut command) = failures.note(&host.name, launched) {
                forward(host.name.clone(), command.take_output(), sender.clone());
                commands.push((host, command));
            }
        }
        drop(sender);
        if self.follow {
            failures.warn();
        }

        let width = commands.iter().map(|(host, _)| host.name.len()).max().unwrap_or(0);
        for Line { host, text } in lines {
            match out.format {
                Format::Json => {
                    out.json_line(&json!({"host": host, "line": String::from_utf8_lossy(&text)}))?
                }
                // Keep the colours that applications print, as Compose does.
                Format::Table => {
                    let prefix = format!("{host:width$}  ");
                    out.verbatim().write_all(&[prefix.as_bytes(), &text, b"\n"].concat())?;
                }
            }
        }

        for (host, command) in commands {
            failures.note(&host.name, command.succeed());
        }
        failures.into_result()
    }
}

/// Sends each line of `output` to `sender`, in a thread.
fn forward(host: String, output: ChildStdout, sender: SyncSender<Line>) {
    thread::spawn(move || {
        for text in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let text = without_erase_code(&text).to_vec();
            if sender.send(Line { host: host.clone(), text }).is_err() {
                return;
            }
        }
    });
}

/// Removes the terminal code with which Compose 2.26 starts each line. It would erase the host's name.
fn without_erase_code(line: &[u8]) -> &[u8] {
    line.trim_prefix(b"\x1b[2K")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_composes_erase_code_is_removed() {
        let coloured = b"web-1  | \x1b[31mfailed";

        assert_eq!(without_erase_code(&[b"\x1b[2K", &coloured[..]].concat()), coloured);
        assert_eq!(without_erase_code(coloured), coloured);
    }
}
