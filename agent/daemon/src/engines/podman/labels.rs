//! Reads a container's labels and DNS servers from Podman, which passes them to no plugin.
//!
//! Podman locks a container while its network plugins run, so `podman inspect` would block there.
//! The plugins use `podman generate spec`, which does not take the lock. If that fails, they mark
//! the identity as pending, and the agent inspects the container once it has started.

use std::{fs, iter::successors, net::IpAddr, path::PathBuf, process::Stdio, time::Duration};

use serde::Deserialize;
use tokio::{process::Command, time};
use weft_container::engine::{ContainerInspect, ContainerSummary, Needs};
use weft_host::container::labels::{self, DNS_LABEL};
use weft_model::{Label, Labels, Pending};

use crate::{dns::sandboxes::RESOLVER, engines::program::Program, health::podman_command};

/// The longest that reading the labels may delay a container's start.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of ancestor processes to search for Podman. It may not be the direct parent, because
/// of netavark and wrapper scripts.
const MAX_ANCESTORS: usize = 4;
/// Podman's global options that take no value.
const SWITCHES: [&str; 5] = ["--syslog", "--transient-store", "--noout", "--debug", "-D"];

/// The Podman process that called this plugin.
#[derive(Debug)]
pub(crate) struct Caller {
    program: PathBuf,
    /// The options before the subcommand, such as `--root`.
    options: Vec<String>,
}

impl Caller {
    /// Looks for Podman among the nearest ancestors of this process.
    pub(crate) fn find() -> Option<Self> {
        let parent = |pid: &String| status_field(pid, "PPid:");
        let ancestors = successors(Some(std::os::unix::process::parent_id().to_string()), parent);
        let pid = ancestors.take(MAX_ANCESTORS).find(|pid| is_podman(pid))?;

        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let options = global_options(String::from_utf8_lossy(&line).split('\0').skip(1));
        Some(Self { program: format!("/proc/{pid}/exe").into(), options })
    }

    async fn labels(&self, container: &str) -> Result<Labels, String> {
        let mut command = Command::new(&self.program);
        command.arg0("podman").args(&self.options).args(["generate", "spec", container]);
        let spec: Spec = output(command, PLUGIN_TIMEOUT).await?;
        let servers = spec.dns_servers();
        Ok(with_servers(spec.labels, &servers))
    }
}

/// The output of `podman generate spec`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    labels: Option<Labels>,
    /// The Podman command line. It is empty if the container was created through the API.
    container_create_command: Vec<String>,
    /// The container's own command.
    command: Vec<String>,
}

impl Spec {
    /// Extracts the values of `--dns` from Podman's command line, because the spec has no field for
    /// them.
    fn dns_servers(&self) -> Vec<IpAddr> {
        let line = self.container_create_command.as_slice();
        // Leave out the container's own command at the end, which may have a `--dns` option of its
        // own.
        let words = line.strip_suffix(self.command.as_slice()).unwrap_or(line);
        let values = words.iter().enumerate().filter_map(|(at, word)| match word.as_str() {
            "--dns" => words.get(at + 1).map(String::as_str),
            word => word.strip_prefix("--dns="),
        });
        values.flat_map(|list| list.split(',')).filter_map(|ip| ip.parse().ok()).collect()
    }
}

/// Adds a container's DNS servers to its labels, as the default of `weft.dns`.
fn with_servers(labels: Option<Labels>, servers: &[IpAddr]) -> Labels {
    let mut labels = labels.unwrap_or_default();
    // Skip weft's own DNS address, because forwarding to it would loop.
    let servers = servers.iter().filter(|ip| **ip != RESOLVER);
    let servers: Vec<String> = servers.map(ToString::to_string).collect();
    if !servers.is_empty() {
        labels.entry(DNS_LABEL.to_owned()).or_insert_with(|| servers.join(","));
    }
    labels
}

fn status_field(pid: &str, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(status.lines().find_map(|line| line.strip_prefix(name))?.trim().to_owned())
}

/// Returns whether process `pid` is Podman. Checks both the process name and the executable's name,
/// which differ if it was started through a link.
fn is_podman(pid: &str) -> bool {
    let executable = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    let executable = executable.file_name().map(|name| name.to_string_lossy().into_owned());
    let mut names = status_field(pid, "Name:").into_iter().chain(executable);
    names.any(|name| name.trim_start_matches('.').starts_with("podman"))
}

/// Returns the labels of a new endpoint: those of the plugin and those of the container. If the
/// container's labels cannot be read, marks its identity as pending.
pub(crate) async fn at_attach(
    caller: Option<Caller>,
    container: &str,
    mut of_plugin: Labels,
) -> Labels {
    // Skip the containers of `podman build`, which have a different ID format and no labels.
    if !is_container_id(container) {
        return of_plugin;
    }

    let of_container = match caller {
        Some(caller) => caller.labels(container).await.ok(),
        None => None,
    };
    if of_container.is_none() {
        Pending::All.mark(&mut of_plugin);
    }
    labels::for_record(of_container.unwrap_or_default(), of_plugin, &labels::Selected::new())
}

/// Returns the labels of a container in Podman's default storage. Waits while it is starting.
pub(crate) async fn inspect(container: &str) -> Result<Labels, String> {
    const NEEDS: Needs =
        Needs { present: &["Config"], valid: &["Config.Labels", "HostConfig.Dns"] };
    let ContainerInspect { config, host_config, .. } = inspect_container(container, NEEDS).await?;

    let servers: Result<Vec<IpAddr>, _> =
        host_config.dns.iter().map(|server| server.parse()).collect();
    Ok(with_servers(config.labels, &servers.map_err(unreadable)?))
}

/// Returns the image and command line of a container, or `None` if it cannot be inspected.
pub(crate) async fn program(container: &str) -> Option<Program> {
    inspect_container(container, Program::NEEDS).await.ok().map(Program)
}

pub(crate) async fn inspect_container(
    container: &str,
    needs: Needs,
) -> Result<ContainerInspect, String> {
    if !is_container_id(container) {
        return Err(format!("{container:?} is not a Podman container ID"));
    }

    // Without the parentheses, Podman ignores the template and prints an array.
    let command = podman_command(&["container", "inspect", "--format={{json (.)}}", container]);
    ContainerInspect::decode(output(command, AGENT_TIMEOUT).await?, needs).map_err(unreadable)
}

/// Returns the containers of `network` that are not running. Looks only in Podman's default
/// storage.
pub(crate) async fn stopped(network: &Label) -> Result<Vec<ContainerSummary>, String> {
    let arguments =
        ["ps", "--all", "--format=json", "--filter=status=exited", "--filter=status=created"];
    let list = run(&arguments).await?;

    let needed = ["Names", "Labels", "Networks"];
    let mut stopped =
        ContainerSummary::decode_list(list.as_bytes(), &needed).map_err(unreadable)?;
    stopped.retain(|container| {
        container.podman_networks.iter().any(|name| Label::standing_for(name) == *network)
    });
    Ok(stopped)
}

/// Returns whether an error of [`inspect_container`] means that Podman does not manage the container.
pub(crate) fn is_foreign(error: &str) -> bool {
    let mut programs = ["/usr/bin/podman", "/usr/local/bin/podman"].into_iter();
    ["no such container", "not a Podman container ID"].iter().any(|words| error.contains(words))
        || !programs.any(|path| fs::exists(path).unwrap_or(false))
}

fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the options, with their values, that precede the subcommand in Podman's command line.
fn global_options<'a>(mut words: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut options = Vec::new();
    while let Some(option) = words.next().filter(|word| word.starts_with('-')) {
        options.push(option.to_owned());
        if !option.contains('=') && !SWITCHES.contains(&option) {
            options.extend(words.next().map(str::to_owned));
        }
    }
    options
}

/// Runs Podman with its default storage, and returns its output.
pub(super) async fn run(arguments: &[&str]) -> Result<String, String> {
    text_output("podman", podman_command(arguments), AGENT_TIMEOUT).await
}

/// Runs Podman and parses its JSON output.
async fn output<T: serde::de::DeserializeOwned>(
    command: Command,
    timeout: Duration,
) -> Result<T, String> {
    serde_json::from_str(&text_output("podman", command, timeout).await?).map_err(unreadable)
}

fn unreadable(error: impl std::error::Error) -> String {
    format!("cannot parse the output of podman: {error}")
}

pub(super) async fn text_output(
    program: &str,
    mut command: Command,
    timeout: Duration,
) -> Result<String, String> {
    let output = time::timeout(timeout, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output =
        output.await.map_err(|_| format!("{program} did not respond within {timeout:?}"))?;
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;

    if !output.status.success() {
        return Err(format!(
            "{program} failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_servers_come_from_podman_options_only() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect();
        let spec = Spec {
            container_create_command: words(
                "podman run --dns 10.0.0.1 --dns=127.0.0.11,fd00::2 image proxy --dns 10.0.0.3",
            ),
            command: words("proxy --dns 10.0.0.3"),
            labels: None,
        };
        assert_eq!(with_servers(None, &spec.dns_servers())[DNS_LABEL], "10.0.0.1,fd00::2");
    }

    #[test]
    fn global_options_end_at_the_subcommand() {
        for (line, expected) in [
            ("run --root /x image", ""),
            ("--root /x --runroot=/y run image --root /z", "--root /x --runroot=/y"),
            ("--syslog container cleanup", "--syslog"),
        ] {
            assert_eq!(global_options(line.split(' ')).join(" "), expected);
        }
    }
}
