//! Replaces the process settings that weft inherits from cron, `sudo` or a service manager.

use std::{
    env,
    ffi::{OsStr, OsString},
    path::Path,
};

use nix::sys::{
    signal::{SigHandler, SigSet, Signal, signal},
    stat::{Mode, umask},
};

/// The directories in which distributions install `nft`, `ip` and `systemctl`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Unblocks all signals and restores the default handling of SIGCHLD. If SIGCHLD is ignored, the
/// exit status of a child process is lost.
#[expect(unsafe_code, reason = "`signal` is unsafe for every kind of handler")]
pub fn reset_signals() {
    // Ignore the results, because both calls fail only for an invalid argument.
    let _ = SigSet::empty().thread_set_mask();
    // SAFETY: the default action runs no code in this process.
    let _ = unsafe { signal(Signal::SIGCHLD, SigHandler::SigDfl) };
}

/// Sets the umask to 022 and appends the missing system directories to `PATH`. Files that hold
/// secrets are created with an explicit mode.
///
/// # Safety
///
/// The process must have only one thread.
#[expect(unsafe_code, reason = "changing the environment is unsafe")]
pub unsafe fn reset_environment() {
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let path = with_system_directories(&env::var_os("PATH").unwrap_or_default());
    // SAFETY: no other thread can read the environment.
    unsafe { env::set_var("PATH", path) };
}

fn with_system_directories(inherited: &OsStr) -> OsString {
    let mut path = inherited.to_owned();
    for directory in SYSTEM_PATH.split(':') {
        if !env::split_paths(inherited).any(|known| known == Path::new(directory)) {
            // Add no leading colon, because an empty entry would stand for the working directory.
            path.push(if path.is_empty() { "" } else { ":" });
            path.push(directory);
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_directories_stay_first() {
        assert_eq!(with_system_directories("".as_ref()), SYSTEM_PATH);
        assert_eq!(
            with_system_directories("/opt/nft:/usr/bin/:/bin".as_ref()),
            "/opt/nft:/usr/bin/:/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin"
        );
    }
}
