//! Replaces the process settings that weft inherits from the host, cron, `sudo` or a service manager.

use std::{
    env,
    ffi::{OsStr, OsString, c_char, c_int},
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

/// Keeps a static binary from loading the modules that `/etc/nsswitch.conf` names. They need the
/// shared C library, and those of systemd crash without it. Host names then come from `/etc/hosts`
/// and DNS, and a home directory without `HOME` from `/etc/passwd`.
#[expect(unsafe_code, reason = "the libc crate lacks this function of glibc")]
pub fn disable_name_service_modules() {
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }

    if cfg!(all(target_env = "gnu", target_feature = "crt-static")) {
        for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files")] {
            // Ignore the result, because the call fails only for an invalid argument.
            // SAFETY: both strings end with a NUL, and live as long as the process.
            let _ = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        }
    }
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
