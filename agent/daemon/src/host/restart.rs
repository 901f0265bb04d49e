//! Restarts the agent in place with `exec`. As after a crash, containers keep running.

use std::{env, io, os::unix::process::CommandExt as _, path::Path, process::Command};

/// Replaces this process with a new agent that has the same arguments. Returns only on failure.
pub fn start_anew() -> io::Error {
    let running = Path::new("/proc/self/exe");
    // Execute the binary by its real path, because executing `/proc/self/exe` would rename the
    // process to `exe`. Fall back to that link if an upgrade has replaced the file.
    let named = running.read_link().ok().filter(|path| path.exists());
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_else(|| "weft".into());
    Command::new(named.as_deref().unwrap_or(running)).arg0(name).args(arguments).exec()
}
