//! Reads the Docker daemon's settings from its command line and configuration file.
//!
//! Docker's API cannot supply these settings: it does not report the daemon's DNS servers, and
//! reports the address pools only while the daemon runs.

mod process;

use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use ipnet::IpNet;
use nix::time::ClockId;
use serde::Deserialize;

use super::labels::BINDING_OPTION;

const DEFAULT_CONFIG: &str = "/etc/docker/daemon.json";
const DEFAULT_DATA_ROOT: &str = "/var/lib/docker";
const SNAP_CONFIG: &str = "/var/snap/docker/current/config/daemon.json";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct DockerConfig {
    /// The default DNS servers of containers.
    pub dns: Vec<String>,
    #[serde(rename = "default-address-pools")]
    pools: Vec<Pool>,
    /// The default options of each network driver.
    #[serde(rename = "default-network-opts")]
    network_options: BTreeMap<String, BTreeMap<String, String>>,
    #[serde(rename = "data-root")]
    data_root: Option<PathBuf>,
}

#[derive(Debug, Deserialize)]
struct Pool {
    #[serde(alias = "Base")]
    base: IpNet,
}

impl DockerConfig {
    /// Reads the settings, with blocking file I/O.
    ///
    /// # Errors
    ///
    /// Fails if the configuration file exists but is unreadable or invalid.
    pub fn read() -> Result<Self, String> {
        let is_snap = || !Path::new(DEFAULT_CONFIG).exists() && Path::new(SNAP_CONFIG).exists();
        let command = match process::command() {
            Some(command) => command,
            // The daemon is stopped, so assume the arguments with which it would start.
            None if is_snap() => format!("--config-file={SNAP_CONFIG}\0"),
            None => String::new(),
        };
        Self::of(&command, |path| fs::read(path))
    }

    /// Reads the settings with which the daemon `pid` has started, with blocking file I/O.
    ///
    /// # Errors
    ///
    /// Fails if the process or its configuration file is unreadable, or if the file is invalid or
    /// has changed since the daemon started.
    pub fn as_started(pid: u32) -> Result<Self, String> {
        let process = PathBuf::from(format!("/proc/{pid}"));
        let command =
            fs::read_to_string(process.join("cmdline")).map_err(|error| error.to_string())?;
        let started = start_time(&process).ok_or("cannot read the daemon's start time")?;

        Self::of(&command, |path| {
            // Resolve the path as the daemon would, from its root or its working directory.
            let base = process.join(if path.starts_with('/') { "root" } else { "cwd" });
            let path = base.join(path.trim_start_matches('/'));

            // If the file seems to be missing and its path has a symlink, fail instead of assuming
            // the defaults. The link may resolve for the daemon although it does not for this
            // process.
            let mut parts = path.ancestors().take_while(|ancestor| *ancestor != base);
            if !path.exists() && parts.any(Path::is_symlink) {
                return Err(io::Error::other("a link in its path is unreadable"));
            }
            read_unchanged(&path, started)
        })
    }

    /// Returns the default address for the published ports of bridge networks.
    ///
    /// # Errors
    ///
    /// Fails if the setting is not an address.
    pub fn default_binding(&self) -> Result<Option<IpAddr>, String> {
        let text =
            self.network_options.get("bridge").and_then(|options| options.get(BINDING_OPTION));
        text.map(|text| text.parse().map_err(|_| format!("invalid {BINDING_OPTION}={text}")))
            .transpose()
    }

    /// Returns whether the daemon belongs to a swarm. This reads the file from which the daemon
    /// resumes its membership, so it also works while the daemon is stopped, and never starts it.
    ///
    /// # Errors
    ///
    /// Fails if the daemon's directory is unreadable.
    pub fn is_in_swarm(&self) -> Result<bool, String> {
        let root = self.data_root.as_deref().unwrap_or_else(|| Path::new(DEFAULT_DATA_ROOT));
        let state = root.join("swarm/docker-state.json");
        state.try_exists().map_err(|error| format!("cannot read {}: {error}", state.display()))
    }

    pub fn pools(&self) -> impl Iterator<Item = IpNet> {
        self.pools.iter().map(|pool| pool.base)
    }

    /// Combines the configuration file with the daemon's `command` line, in which each argument
    /// ends in NUL. Neither source has to override the other, because Docker refuses to start if
    /// both have the same setting.
    fn of(command: &str, read: impl Fn(&str) -> io::Result<Vec<u8>>) -> Result<Self, String> {
        let path = values(command, "--config-file").last().unwrap_or(DEFAULT_CONFIG);
        let config = match read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error.to_string()),
            Ok(text) if text.trim_ascii().is_empty() => Ok(Self::default()),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| error.to_string()),
        };
        let mut config: Self = config.map_err(|why| format!("cannot read {path}: {why}"))?;

        config.add_arguments(command);
        Ok(config)
    }

    /// Adds the settings on the daemon's command line.
    fn add_arguments(&mut self, command: &str) {
        if let Some(root) = values(command, "--data-root").last() {
            self.data_root = Some(root.into());
        }

        self.dns.extend(values(command, "--dns").map(str::to_owned));
        let fields = values(command, "--default-address-pool").flat_map(|pool| pool.split(','));
        let bases = fields.filter_map(|field| field.strip_prefix("base=")?.parse().ok());
        self.pools.extend(bases.map(|base| Pool { base }));

        for option in values(command, "--default-network-opt") {
            if let [driver, key, value] = option.splitn(3, '=').collect::<Vec<_>>()[..] {
                self.network_options
                    .entry(driver.into())
                    .or_default()
                    .insert(key.into(), value.into());
            }
        }
    }
}

/// Reads a file, but fails if it was changed or removed after `since`.
fn read_unchanged(path: &Path, since: SystemTime) -> io::Result<Vec<u8>> {
    let content = fs::read(path);

    // For a missing file, check its directory, whose change time shows a removal.
    let witness = if content.is_ok() { path } else { path.parent().unwrap_or(path) };
    for file in [fs::metadata(witness)?, fs::symlink_metadata(witness)?] {
        let changed = Duration::from_secs(file.ctime().unsigned_abs())
            + Duration::from_nanos(file.ctime_nsec().unsigned_abs());
        if UNIX_EPOCH + changed > since {
            return Err(io::Error::other("it has changed since the daemon started"));
        }
    }
    content
}

/// Returns the start time of a process, rounded up to a clock tick.
pub fn start_time(process: &Path) -> Option<SystemTime> {
    let stat = fs::read(process.join("stat")).ok()?;
    // Read the start time, which is field 22 of proc_pid_stat(5), in units of 10 ms. Count from the
    // end of field 2, a name that may contain spaces.
    let stat = String::from_utf8_lossy(&stat);
    let (_, after_name) = stat.rsplit_once(')')?;
    let ticks: u64 = after_name.split_whitespace().nth(19)?.parse().ok()?;

    let boot = SystemTime::now() - Duration::from(ClockId::CLOCK_BOOTTIME.now().ok()?);
    Some(boot + Duration::from_millis((ticks + 1) * 10))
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
            assert_eq!(all.into_iter().collect::<Vec<_>>().join(","), expected, "{command}");
        }
    }

    #[test]
    fn default_binding_comes_from_the_options_or_the_file() {
        let file =
            format!(r#"{{"default-network-opts": {{"bridge": {{"{BINDING_OPTION}": "::1"}}}}}}"#);
        let stored = DockerConfig::of("", |_| Ok(file.clone().into())).unwrap();
        assert_eq!(stored.default_binding(), Ok("::1".parse().ok()));
        let given = |driver, value| {
            config(&format!("dockerd --default-network-opt={driver}={BINDING_OPTION}={value}"))
                .unwrap()
                .default_binding()
        };
        assert_eq!(given("bridge", "127.0.0.1"), Ok("127.0.0.1".parse().ok()));
        assert_eq!(given("overlay", "127.0.0.1"), Ok(None));
        assert!(given("bridge", "localhost").is_err());
    }

    #[test]
    fn file_that_changed_after_the_start_proves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (path, hour) = (directory.path().join("daemon.json"), Duration::from_hours(1));
        let started = start_time(Path::new("/proc/self")).unwrap();
        let read = |since| read_unchanged(&path, since).map_err(|error| error.kind());
        assert_eq!(read(started + hour), Err(io::ErrorKind::NotFound));
        assert_eq!(read(started - hour), Err(io::ErrorKind::Other));
        fs::write(&path, "{}").unwrap();
        assert_eq!(read(started + hour), Ok(b"{}".to_vec()));
        assert_eq!(read(started - hour), Err(io::ErrorKind::Other));
    }

    #[test]
    fn unreadable_file_is_an_error() {
        for path in ["/invalid.json", "/denied.json"] {
            assert!(config(&format!("dockerd --config-file {path}")).unwrap_err().contains(path));
        }
    }
}
