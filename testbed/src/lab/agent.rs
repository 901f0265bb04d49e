use std::{
    fs::{self, OpenOptions},
    io::ErrorKind,
    os::unix::{net::UnixDatagram, process::CommandExt as _},
    process::{Child, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use nix::sys::{
    signal::{SIGCONT, killpg},
    wait::{Id, WaitPidFlag, waitid},
};

use crate::{
    Host, eventually,
    lab::holder::{cpu_time_of_child, pid_of},
};

/// The signal that stops an agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Stop {
    /// SIGTERM: the agent notifies its peers and shuts down cleanly.
    Gracefully,
    /// SIGKILL: the agent exits without any cleanup.
    Killed,
}

/// The library in the lab's directory that agents preload, if it exists.
pub(crate) const PRELOAD: &str = "agent-preload.so";

/// A running `weft agent`.
#[derive(Debug)]
pub(crate) struct Agent {
    /// The `nsenter` process that is the agent's parent.
    entered: Child,
    /// The agent's PID in the host's PID namespace.
    pid: String,
    kept: bool,
}

impl Agent {
    pub(crate) fn start(host: &Host) -> anyhow::Result<Self> {
        let (notify, pid) = (host.dir().join("notify"), host.dir().join("agent.pid"));
        let _ = fs::remove_file(&notify);
        let _ = fs::remove_file(&pid);
        let ready = UnixDatagram::bind(&notify)?;
        ready.set_read_timeout(Some(Duration::from_millis(50)))?;
        let log = OpenOptions::new().create(true).append(true).open(host.log_path())?;
        let preload = Some(host.dir().with_file_name(PRELOAD)).filter(|path| path.exists());

        let mut entered = host
            .enter()?
            .args(["sh", "-ec", r#"echo $$ >"$1"; shift; exec weft agent "$@""#, "agent"])
            .arg(&pid)
            .args(
                host.configuration()
                    .iter()
                    .flat_map(|path| ["--config".as_ref(), path.as_os_str()]),
            )
            .env("NOTIFY_SOCKET", &notify)
            .envs(preload.map(|library| ("LD_PRELOAD", library)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .context("cannot start the agent")?;

        let deadline = Instant::now() + Duration::from_mins(1);
        while !received_ready(&ready)? {
            let ended = entered.try_wait()?;
            anyhow::ensure!(
                ended.is_none() && Instant::now() < deadline,
                "the agent on {} did not become ready ({}); end of its log:\n{}",
                host.name(),
                ended.map_or_else(|| "still running".to_owned(), |status| status.to_string()),
                host.log_tail(30),
            );
        }
        let pid = fs::read_to_string(pid)?.trim().to_owned();
        Ok(Self { entered, pid, kept: false })
    }

    pub(crate) fn stop(mut self, host: &Host, how: Stop) -> anyhow::Result<()> {
        let signal = match how {
            Stop::Gracefully => "-TERM",
            Stop::Killed => "-KILL",
        };
        host.exec(&["kill", signal, &self.pid])?.ok()?;
        eventually(Duration::from_mins(1), &format!("the agent on {} exits", host.name()), || {
            match self.entered.try_wait() {
                Ok(Some(_)) => Ok(()),
                Ok(None) => Err(host.log_tail(10)),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    /// Stops or continues the agent together with `nsenter`, which stops whenever its child does.
    pub(crate) fn freeze(&self, host: &Host, frozen: bool) -> anyhow::Result<()> {
        let parent = pid_of(self.entered.id());
        if !frozen {
            return Ok(killpg(parent, SIGCONT)?);
        }
        // If `nsenter` got the signal too, it could stop itself a second time once continued.
        host.exec(&["kill", "-STOP", &self.pid])?.ok()?;
        let flags = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(parent), flags)?;
        Ok(())
    }

    /// Returns the CPU time of all of the agent's threads, including those that have exited.
    pub(crate) fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu_time_of_child(&self.entered)
    }

    pub(crate) fn keep(&mut self) {
        self.kept = true;
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        if !self.kept {
            let _ = self.entered.kill();
            let _ = self.entered.wait();
        }
    }
}

/// Returns whether the next message on the notification socket is `READY=1` (sd_notify(3)).
fn received_ready(socket: &UnixDatagram) -> anyhow::Result<bool> {
    let mut message = [0; 4096];
    match socket.recv(&mut message) {
        Ok(length) => Ok(message[..length].split(|b| *b == b'\n').any(|line| line == b"READY=1")),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {
            Ok(false)
        }
        Err(error) => Err(error).context("cannot read the notification socket"),
    }
}
