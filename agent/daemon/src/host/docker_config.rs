//! Reads the Docker daemon's settings from its command line and configuration file.
//!
//! Docker's API does not report its DNS servers, and reports its pools only while it runs.

use std::{fs, io};

use ipnet::IpNet;
use serde::Deserialize;

const PID_FILE: &str = "/var/run/docker.pid";
const DEFAULT_CONFIG: &str = "/etc/docker/daemon.json";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct DockerConfig {
    /// The default DNS servers of containers.
    pub(crate) dns: Vec<String>,
    #[serde(rename = "default-address-pools")]
    pools: Vec<Pool>,
}

#[derive(Debug, Deserialize)]
struct Pool {
    #[serde(alias = "Base")]
    base: IpNet,
}

impl DockerConfig {
    /// Reads the settings. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the configuration file exists but is unreadable or invalid.
    pub(crate) fn read() -> Result<Self, String> {
        // Both files are missing while Docker is stopped. The default configuration then applies.
        let pid = fs::read_to_string(PID_FILE).ok().and_then(|it| it.trim().parse::<u32>().ok());
        let command = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
        Self::of(&command.unwrap_or_default(), |path| fs::read(path))
    }

    pub(super) fn pools(&self) -> impl Iterator<Item = IpNet> {
        self.pools.iter().map(|pool| pool.base)
    }

    /// `command` has arguments that end in NUL. Docker refuses to start if it and the file have the
    /// same setting.
    fn of(command: &str, read: impl Fn(&str) -> io::Result<Vec<u8>>) -> Result<Self, String> {
        // After a crash, another program may have the process ID.
        let is_docker = command.split('\0').next().is_some_and(|it| it.contains("dockerd"));
        let command = if is_docker { command } else { "" };
        let path = values(command, "--config-file").last().unwrap_or(DEFAULT_CONFIG);
        let config = match read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error.to_string()),
            Ok(text) if text.trim_ascii().is_empty() => Ok(Self::default()),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| error.to_string()),
        };
        let mut config: Self = config.map_err(|why| format!("cannot read {path}: {why}"))?;
        config.dns.extend(values(command, "--dns").map(str::to_owned));
        let fields = values(command, "--default-address-pool").flat_map(|pool| pool.split(','));
        let bases = fields.filter_map(|field| field.strip_prefix("base=")?.parse().ok());
        config.pools.extend(bases.map(|base| Pool { base }));
        Ok(config)
    }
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

    fn config(command: &str) -> Result<DockerConfig, String> {
        let read = |path: &str| match path {
            DEFAULT_CONFIG => Ok(br#"{"dns": ["192.0.2.1"], "ipv6": true}"#.to_vec()),
            "/pools.json" => {
                Ok(br#"{"default-address-pools": [{"base": "10.32.0.0/14", "size": 24}]}"#.to_vec())
            }
            "/empty.json" => Ok(b"\n".to_vec()),
            "/invalid.json" => Ok(b"{".to_vec()),
            "/denied.json" => Err(io::ErrorKind::PermissionDenied.into()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        DockerConfig::of(&format!("{command} ").replace(' ', "\0"), read)
    }

    #[test]
    fn settings_come_from_the_options_or_the_named_file() {
        for (command, expected) in [
            ("", "192.0.2.1"),
            ("dockerd --dns-search corp.test", "192.0.2.1"),
            ("other --dns 192.0.2.3", "192.0.2.1"),
            ("/usr/bin/dockerd --config-file=/pools.json", "10.32.0.0/14"),
            ("dockerd --config-file /missing.json", ""),
            (
                "dockerd --config-file /empty.json --dns 192.0.2.3 --dns=192.0.2.4",
                "192.0.2.3,192.0.2.4",
            ),
            ("dockerd --default-address-pool base=10.8.0.0/16,size=24", "192.0.2.1,10.8.0.0/16"),
        ] {
            let config = config(command).unwrap();
            let all = config.dns.iter().cloned().chain(config.pools().map(|it| it.to_string()));
            assert_eq!(Vec::from_iter(all).join(","), expected, "{command}");
        }
    }

    #[test]
    fn unreadable_file_is_an_error() {
        for path in ["/invalid.json", "/denied.json"] {
            assert!(config(&format!("dockerd --config-file {path}")).unwrap_err().contains(path));
        }
    }
}
