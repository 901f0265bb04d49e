//! Finds the default DNS servers of Docker's containers, which Docker's API does not report.

use std::fs;

use serde::Deserialize;

const PID_FILE: &str = "/var/run/docker.pid";
const DEFAULT_CONFIG: &str = "/etc/docker/daemon.json";

/// Returns the servers in the daemon's command line or configuration file. Blocks.
pub(super) fn read() -> Vec<String> {
    let pid = fs::read_to_string(PID_FILE).ok().and_then(|text| text.trim().parse::<u32>().ok());
    let command = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
    servers(&command.unwrap_or_default(), |path| fs::read(path).ok())
}

/// Docker refuses to start if both set the servers. `command` has arguments that end in NUL.
fn servers(command: &str, read: impl Fn(&str) -> Option<Vec<u8>>) -> Vec<String> {
    #[derive(Deserialize)]
    struct Config {
        dns: Vec<String>,
    }

    let given = Vec::from_iter(values(command, "--dns").map(str::to_owned));
    if !given.is_empty() {
        return given;
    }
    let text = read(values(command, "--config-file").last().unwrap_or(DEFAULT_CONFIG));
    let config = text.and_then(|text| serde_json::from_slice::<Config>(&text).ok());
    config.map(|config| config.dns).unwrap_or_default()
}

/// Returns the values of `option`, which follow it as the next argument or after `=`.
fn values<'a>(command: &'a str, option: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = command.split('\0').zip(command.split('\0').skip(1));
    pairs.filter_map(move |(argument, next)| match argument.strip_prefix(option)? {
        "" => Some(next),
        rest => rest.strip_prefix('='),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_come_from_the_options_or_the_named_file() {
        let read = |path: &str| match path {
            DEFAULT_CONFIG => Some(br#"{"dns": ["192.0.2.1"]}"#.to_vec()),
            "/other.json" => Some(br#"{"dns": ["192.0.2.2"]}"#.to_vec()),
            _ => None,
        };
        for (command, expected) in [
            ("", "192.0.2.1"),
            ("dockerd --dns-search corp.test ", "192.0.2.1"),
            ("dockerd --config-file=/other.json ", "192.0.2.2"),
            ("dockerd --config-file /missing.json ", ""),
            ("dockerd --dns 192.0.2.3 -H fd:// --dns=192.0.2.4 ", "192.0.2.3,192.0.2.4"),
        ] {
            assert_eq!(servers(&command.replace(' ', "\0"), read).join(","), expected, "{command}");
        }
    }
}
