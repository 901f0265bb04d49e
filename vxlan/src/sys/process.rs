//! Process exit notification.

use std::{io, os::fd::OwnedFd};

use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, pidfd_open},
};
use tokio::io::unix::AsyncFd;

/// A handle for awaiting the exit of a process (`pidfd_open(2)`, Linux 5.3). It is not affected by
/// PID reuse.
#[derive(Debug)]
pub struct Process(AsyncFd<OwnedFd>);

impl Process {
    /// Opens a handle to process `pid`. Must be called inside a tokio runtime.
    ///
    /// # Errors
    ///
    /// Fails if the process does not exist or the kernel is too old.
    #[expect(unsafe_code, reason = "`AsyncFd::register` is unsafe for every descriptor type")]
    pub fn open(pid: u32) -> io::Result<Self> {
        let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?;
        let fd = pidfd_open(pid, PidfdFlags::empty())?;
        // SAFETY: an `OwnedFd` refers to the same open descriptor until it is dropped.
        Ok(Self(unsafe { AsyncFd::register(fd) }?))
    }

    /// Waits until the process exits. Cancel-safe.
    pub async fn ended(&self) {
        // An error means that the runtime is shutting down, which also ends the wait.
        let _ = self.0.readable().await;
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[tokio::test]
    async fn ended_resolves_on_process_exit() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let process = Process::open(child.id()).unwrap();
        let early = tokio::time::timeout(std::time::Duration::from_millis(50), process.ended());
        assert!(early.await.is_err());
        child.kill().unwrap();
        process.ended().await;
        child.wait().unwrap();
        assert!(Process::open(child.id()).is_err());
    }
}
