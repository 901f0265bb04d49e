//! Finds a mount that only a container engine's mount namespace has.
//!
//! An engine such as Ubuntu's Docker snap shares `/run` with the host, but its mounts do not
//! propagate to the host. Where the engine has mounted a sandbox's network namespace, the agent
//! then sees only an empty file. The mount is still reachable through `/proc/PID/root` of the
//! engine's process.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::atomic::{AtomicU32, Ordering},
};

/// The PID in whose mount namespace the last search succeeded. The next search starts there.
static LATEST: AtomicU32 = AtomicU32::new(0);

/// The bit of `CAP_SYS_ADMIN` in a capability set (include/uapi/linux/capability.h).
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Calls `open` with the location of `path` in each engine's mount namespace, until it succeeds.
pub(super) fn find<T>(path: &Path, open: impl Fn(&Path) -> Option<T>) -> Option<T> {
    // Resolve symbolic links first. Below `/proc/PID/root`, an absolute link such as `/var/run`
    // would lead back to the agent's own root directory.
    let path = fs::canonicalize(path).ok()?;
    let own_net = namespace("thread-self", "net");
    let own_user = namespace("thread-self", "user");
    let mut seen = BTreeSet::from([namespace("thread-self", "mnt")?]);

    // Tries `path` in the mount namespace of one process. `seen` lists the mount namespaces that
    // need no further attempt, starting with the agent's own.
    let try_process = |pid: u32| {
        let process = pid.to_string();
        let mounts = namespace(&process, "mnt")?;
        if seen.contains(&mounts) {
            return None;
        }

        // Treat a process as an engine only if it has `CAP_SYS_ADMIN` and shares the agent's
        // network and user namespaces. Such a process could enter any sandbox anyway, so its mounts
        // can be trusted.
        let is_engine = namespace(&process, "net") == own_net
            && namespace(&process, "user") == own_user
            && may_mount(pid);
        if !is_engine {
            return None;
        }

        seen.insert(mounts);
        let root = Path::new("/proc").join(process).join("root");
        let found = open(&root.join(path.strip_prefix("/").ok()?))?;
        LATEST.store(pid, Ordering::Relaxed);
        Some(found)
    };

    let entries = fs::read_dir("/proc").ok()?.flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    [LATEST.load(Ordering::Relaxed)].into_iter().chain(pids).find_map(try_process)
}

fn namespace(process: &str, kind: &str) -> Option<u64> {
    fs::metadata(format!("/proc/{process}/ns/{kind}")).ok().map(|file| file.ino())
}

fn may_mount(pid: u32) -> bool {
    // Read bytes and convert them lossily, because the process name in this file need not be UTF-8.
    let status = fs::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    let set = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let set = set.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    set.is_some_and(|set| set & CAP_SYS_ADMIN != 0)
}
