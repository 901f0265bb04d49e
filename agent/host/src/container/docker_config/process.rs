//! Finds this host's Docker daemon without a connection to its socket, which could start it.

use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

const PID_FILE: &str = "/var/run/docker.pid";
const SOCKET: &str = "/var/run/docker.sock";

/// The process ID from the last search, cached because a search reads much of `/proc`.
static FOUND: AtomicU32 = AtomicU32::new(0);

/// Returns the daemon's arguments, each of which ends in NUL, or `None` while it is stopped.
pub(super) fn command() -> Option<String> {
    let proc = Path::new("/proc");
    let pid = fs::read_to_string(PID_FILE).ok().and_then(|text| text.trim().parse::<u32>().ok());
    if let Some(command) = pid.and_then(|pid| daemon_command(&proc.join(pid.to_string()))) {
        return Some(command);
    }

    // Search all processes if the socket exists, because Docker's snap has its pid file elsewhere.
    if Path::new(SOCKET).exists() { search(proc) } else { None }
}

/// Searches `proc` for the host's daemon and returns its arguments. Tries the cached PID first.
fn search(proc: &Path) -> Option<String> {
    let read = |pid: u32| {
        let process = proc.join(pid.to_string());
        if !is_host_daemon(proc, &process) {
            return None;
        }
        let command = daemon_command(&process)?;
        FOUND.store(pid, Ordering::Relaxed);
        Some(command)
    };

    read(FOUND.load(Ordering::Relaxed)).or_else(|| {
        let mut entries = fs::read_dir(proc).ok()?.flatten();
        entries.find_map(|entry| read(entry.file_name().to_str()?.parse().ok()?))
    })
}

/// Returns whether `process` is a `dockerd` that runs as root in this process's network and PID
/// namespaces. The name alone would also match a daemon in a container, or any user's program.
fn is_host_daemon(proc: &Path, process: &Path) -> bool {
    let is_shared = |namespace| {
        let own = fs::read_link(proc.join("self").join(namespace)).ok();
        own.is_some() && own == fs::read_link(process.join(namespace)).ok()
    };
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    status.starts_with("Name:\tdockerd")
        && status.contains("\nUid:\t0\t")
        && ["ns/net", "ns/pid"].into_iter().all(is_shared)
}

/// Returns the command line of `process` if it is Docker's daemon. The name is checked because,
/// after a crash, another program may have the ID in the pid file.
fn daemon_command(process: &Path) -> Option<String> {
    let command = fs::read_to_string(process.join("cmdline")).ok()?;
    command.split('\0').next()?.contains("dockerd").then_some(command)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn search_finds_only_the_hosts_daemon() {
        let proc = tempfile::tempdir().unwrap();
        for (pid, name, user, net, pids, is_found) in [
            ("self", "weft", 0, "host", "host", false),
            ("1", "other", 0, "host", "host", false),
            ("2", "dockerd", 1000, "host", "host", false),
            ("3", "dockerd", 0, "own", "host", false),
            ("4", "dockerd", 0, "host", "own", false),
            ("5", "dockerd", 0, "host", "host", true),
        ] {
            let (process, command) = (proc.path().join(pid), format!("{name}\0{pid}\0"));
            fs::create_dir_all(process.join("ns")).unwrap();
            fs::write(process.join("status"), format!("Name:\t{name}\nUid:\t{user}\t0")).unwrap();
            fs::write(process.join("cmdline"), &command).unwrap();
            symlink(net, process.join("ns/net")).unwrap();
            symlink(pids, process.join("ns/pid")).unwrap();
            assert_eq!(daemon_command(&process).is_some(), name == "dockerd");
            assert_eq!(search(proc.path()), is_found.then_some(command));
        }
    }
}
