//! Replaces the process by a new agent, as if it had crashed and been started again: containers go on.

use std::{env, io, os::unix::process::CommandExt as _, path::Path, process::Command};

/// Returns only if that fails.
pub fn start_anew() -> io::Error {
    let own = Path::new("/proc/self/exe");
    // Under its own name, unless the file was replaced.
    let named = own.read_link().ok().filter(|path| path.exists());
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_else(|| "weft".into());
    Command::new(named.as_deref().unwrap_or(own)).arg0(name).args(arguments).exec()
}
