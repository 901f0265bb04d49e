//! Supervises a command started by `weft run`, and drains its endpoints before forwarding a
//! termination signal.

use std::{
    cell::Cell,
    collections::BTreeSet,
    ffi::OsString,
    os::unix::process::{CommandExt as _, ExitStatusExt as _, parent_id},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::Context as _;
use nix::{
    sys::{
        prctl,
        signal::{Signal, kill},
    },
    unistd::Pid,
};
use tokio::signal::unix::{SignalKind, signal};
use weft_model::{EndpointId, Label};

use super::{Client, drain};
use crate::api::types;

/// Runs a command to completion. Returns its exit code, or 128 plus the number of the signal that
/// killed it.
///
/// SIGTERM and SIGINT are forwarded once the endpoints are drained or `limit` expires. A second
/// SIGTERM or SIGINT is forwarded immediately. Other signals are forwarded without draining. If
/// this process is killed, the command is killed too.
///
/// # Errors
///
/// Fails if the command cannot be started.
pub(super) fn supervise(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    limit: Duration,
    command: &Supervised<'_>,
) -> anyhow::Result<i32> {
    super::wait(async {
        // Install the signal handlers before spawning the command, so that no signal is missed.
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut others = ForwardedSignals::new()?;
        let mut child = tokio::process::Command::from(command.start()?)
            .spawn()
            .context("cannot start the command")?;
        let pid = child.id().context("the command exited immediately after starting")?;
        let pid = Pid::from_raw(pid.cast_signed());
        loop {
            let ending = tokio::select! {
                status = child.wait() => return Ok(code(status?)),
                other = others.next() => {
                    forward(pid, other);
                    continue;
                }
                _ = terminate.recv() => Signal::SIGTERM,
                _ = interrupt.recv() => Signal::SIGINT,
            };
            let drains = Cell::new(false);
            tokio::select! {
                status = child.wait() => return Ok(code(status?)),
                () = drained(agent, endpoints, limit, &drains) => forward(pid, ending),
                _ = terminate.recv() => forward(pid, Signal::SIGTERM),
                _ = interrupt.recv() => forward(pid, Signal::SIGINT),
            }
            // Forward further signals immediately, because the command may have its own shutdown
            // sequence. If the command survives the signal, undo the drain so that it receives
            // connections again.
            let exit_timeout = tokio::time::sleep(limit.max(EXIT_TIMEOUT));
            tokio::pin!(exit_timeout);
            loop {
                tokio::select! {
                    status = child.wait() => return Ok(code(status?)),
                    () = &mut exit_timeout, if drains.get() => {
                        drains.set(false);
                        undo_drain(agent, endpoints).await;
                    }
                    other = others.next() => forward(pid, other),
                    _ = terminate.recv() => forward(pid, Signal::SIGTERM),
                    _ = interrupt.recv() => forward(pid, Signal::SIGINT),
                }
            }
        }
    })
}

/// The command to supervise.
pub(super) struct Supervised<'a> {
    pub(super) name: &'a Label,
    pub(super) command: &'a [OsString],
}

impl Supervised<'_> {
    /// Builds a weft invocation that executes the command. The extra step is needed because only
    /// the child itself can set `PR_SET_PDEATHSIG`.
    fn start(&self) -> anyhow::Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["run", "--network", "none", "--name", self.name.as_str()]);
        command.args(["--supervised-by", &std::process::id().to_string(), "--"]);
        command.args(self.command);
        Ok(command)
    }
}

/// Executes the command in place of this process, arranging for it to be killed when `parent`
/// exits. Returns only on failure.
pub(super) fn exec_supervised(parent: u32, command: &[OsString]) -> anyhow::Result<()> {
    prctl::set_pdeathsig(Signal::SIGKILL).context("cannot set the parent-death signal")?;
    // The parent may have exited before the parent-death signal was set.
    anyhow::ensure!(parent_id() == parent, "the supervising `weft run` process has exited");
    let (program, arguments) = command.split_first().expect("clap requires a command");
    let error = Command::new(program).args(arguments).exec();
    Err(error).with_context(|| format!("cannot run {}", program.display()))
}

/// Drains the endpoints and waits for at most `limit`. Returns immediately if another client
/// already started the drain, because that client does the waiting. Sets `begun` if this call
/// started the drain.
async fn drained(
    agent: &Client,
    endpoints: &BTreeSet<EndpointId>,
    limit: Duration,
    begun: &Cell<bool>,
) {
    let waited = async {
        if drain::begin(agent, endpoints).await? {
            Ok(())
        } else {
            begun.set(true);
            drain::wait(agent, endpoints, limit, |_| Ok(())).await.map(drop)
        }
    };
    let outcome: anyhow::Result<()> = match tokio::time::timeout(limit, waited).await {
        Ok(outcome) => outcome,
        Err(_) => return,
    };
    if let Err(error) = outcome {
        #[expect(clippy::print_stderr, reason = "command errors go to standard error")]
        {
            eprintln!("weft: cannot drain connections, stopping the command anyway: {error:#}");
        }
    }
}

/// Undoes the drain of a command that survived its termination signal.
async fn undo_drain(agent: &Client, endpoints: &BTreeSet<EndpointId>) {
    for id in endpoints {
        let body = types::Drain { target: id.to_string(), network: None, to_stop: false };
        let undone: Result<BTreeSet<EndpointId>, _> = agent.post("/v1/drain/undo", &body).await;
        if let Err(error) = undone {
            #[expect(clippy::print_stderr, reason = "command errors go to standard error")]
            {
                eprintln!(
                    "weft: cannot undo the drain, so the command gets no new connections: {error:#}"
                );
            }
        }
    }
}

/// The time that a command gets to exit after a signal before its drain is undone. Matches the
/// default timeout of `docker stop`.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Listeners for the signals that are forwarded to the command without draining.
struct ForwardedSignals {
    hangup: tokio::signal::unix::Signal,
    quit: tokio::signal::unix::Signal,
    first: tokio::signal::unix::Signal,
    second: tokio::signal::unix::Signal,
    window: tokio::signal::unix::Signal,
}

impl ForwardedSignals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            hangup: signal(SignalKind::hangup())?,
            quit: signal(SignalKind::quit())?,
            first: signal(SignalKind::user_defined1())?,
            second: signal(SignalKind::user_defined2())?,
            window: signal(SignalKind::window_change())?,
        })
    }

    /// Waits for the next signal. Cancel-safe.
    async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.hangup.recv() => Signal::SIGHUP,
            _ = self.quit.recv() => Signal::SIGQUIT,
            _ = self.first.recv() => Signal::SIGUSR1,
            _ = self.second.recv() => Signal::SIGUSR2,
            _ = self.window.recv() => Signal::SIGWINCH,
        }
    }
}

fn forward(pid: Pid, signal: Signal) {
    // Ignore failure: the command may have just exited, and the caller reaps it next.
    let _ = kill(pid, signal);
}

fn code(status: ExitStatus) -> i32 {
    status.code().or_else(|| Some(128 + status.signal()?)).unwrap_or(1)
}
