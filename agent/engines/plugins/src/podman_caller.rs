//! Reads a container's labels and DNS servers from Podman, which passes them to no plugin.
//!
//! Podman locks a container while its network plugins run, so `podman inspect` would block there.
//! The plugins use `podman generate spec`, which does not take the lock. If that fails, they mark
//! the identity as pending, and the agent inspects the container once it has started.

use std::{fs, iter::successors, net::IpAddr, path::PathBuf, time::Duration};

use serde::Deserialize;
use tokio::process::Command;
use weft_host::container::labels;
use weft_inspect::podman::{is_container_id, output, with_servers};
use weft_model::{Labels, Pending};

/// The longest that reading the labels may delay a container's start.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(10);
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
        let words = line.trim_suffix(self.command.as_slice());
        let values = words.iter().enumerate().filter_map(|(at, word)| match word.as_str() {
            "--dns" => words.get(at + 1).map(String::as_str),
            word => word.strip_prefix("--dns="),
        });
        values.flat_map(|list| list.split(',')).filter_map(|ip| ip.parse().ok()).collect()
    }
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

#[cfg(test)]
mod tests {
    use weft_host::container::labels::DNS_LABEL;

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
