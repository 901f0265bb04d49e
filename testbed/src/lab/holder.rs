use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, ChildStdin, Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::Context as _;
use nix::{
    sched::{CloneFlags, setns},
    time::clock_getcpuclockid,
};

/// A process that keeps namespaces alive until this value is dropped or the lab's process exits.
///
/// The holder exits when its stdin is closed. It has its own process group, so that Ctrl-C in a
/// terminal reaches only the lab's process.
#[derive(Debug)]
pub(crate) struct Holder {
    process: Child,
    input: Option<ChildStdin>,
    pid: u32,
}

impl Holder {
    /// Starts `command` with its stderr redirected to `log`. The command must set up its
    /// namespaces, print `ready PID` and then run [`HOLD`].
    pub(crate) fn start(mut command: Command, log: &Path) -> anyhow::Result<Self> {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(log).with_context(|| format!("cannot create {}", log.display()))?)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start namespace holder {command:?}"))?;
        let input = process.stdin.take();
        let mut line = String::new();
        if let Some(output) = process.stdout.take() {
            BufReader::new(output).read_line(&mut line)?;
        }
        let ready = line.trim().strip_prefix("ready ").and_then(|pid| pid.parse().ok());
        match ready {
            Some(pid) => Ok(Self { process, input, pid }),
            None => {
                let status = process.wait()?;
                let stderr = fs::read_to_string(log).unwrap_or_default();
                anyhow::bail!(
                    "the namespace holder exited during setup with {status}: {stderr}({command:?})"
                )
            }
        }
    }

    /// Returns the PID that the holder's script printed.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Kills the holder, which also kills every process in its PID namespace.
    pub(crate) fn kill(&mut self) {
        let _ = nix::sys::signal::kill(pid_of(self.pid), nix::sys::signal::SIGKILL);
        self.end();
    }

    /// Closes the holder's stdin and waits until it exits.
    pub(crate) fn end(&mut self) {
        self.input = None;
        let _ = self.process.wait();
    }

    /// Leaves the holder running after this process exits.
    pub(crate) fn keep(&mut self) -> anyhow::Result<()> {
        self.input
            .take()
            .context("the namespace holder was already released")?
            .write_all(b"keep\n")?;
        Ok(())
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Do not wait for a holder that `keep` has released.
        if self.input.take().is_some() {
            let _ = self.process.wait();
        }
    }
}

/// The final part of every holder script. `wait` reaps orphaned processes in the PID namespace.
pub(crate) const HOLD: &str = r#"
if read -r word && [ "$word" = keep ]; then while :; do sleep 3600 & wait; done; fi
"#;

/// Runs `work` on a new thread in the network namespace at `path`.
///
/// A socket stays in the namespace in which it was created, so `work` only needs to open it.
///
/// # Errors
///
/// Fails if the namespace no longer exists or `work` fails.
pub fn in_network_namespace<T: Send>(
    path: &Path,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let enter = || {
        let namespace =
            File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
        setns(namespace, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("cannot enter {}", path.display()))?;
        work()
    };
    thread::scope(|scope| match scope.spawn(enter).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}

pub(crate) fn network_namespace_of(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
}

/// Returns the CPU time of all threads of the only child of `parent`, including those that have
/// exited.
pub(crate) fn cpu_time_of_child(parent: &Child) -> anyhow::Result<Duration> {
    let parent = parent.id();
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
    let pid = children.trim().parse().context("the process has exited")?;
    Ok(clock_getcpuclockid(pid_of(pid))?.now()?.into())
}

pub(crate) fn pid_of(pid: u32) -> nix::unistd::Pid {
    nix::unistd::Pid::from_raw(pid.cast_signed())
}
