#![expect(unsafe_code, reason = "no dependency wraps pidfd_open")]

use std::{
    io,
    os::fd::{FromRawFd, OwnedFd, RawFd},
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
    pub fn open(pid: u32) -> io::Result<Self> {
        // SAFETY: `pidfd_open` takes two integers and returns a descriptor or -1.
        let returned = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
        if returned < 0 {
            return Err(io::Error::last_os_error());
        }
        let fd = RawFd::try_from(returned).map_err(io::Error::other)?;
        // SAFETY: the descriptor was just created and has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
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
