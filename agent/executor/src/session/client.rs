//! Logs in to a host, and starts its executor.

use std::{
    io::{self, Write},
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::Context as _;
use weft_model::NodeId;
use weft_remote::{Attached, Input, Shell};
use weft_shell::quote;
use weft_terminal::interrupt;

use super::{
    bootstrap::{self, FAILURES, NEEDS_COPY, Transfer},
    link::Link,
};
use crate::{
    connection::{Connection, Producer, Transport},
    protocol::{
        Request,
        system::{Foreground, StoreForeground, StoredForeground},
    },
};

/// The size up to which a command fits into a login's command line, even after its quoting.
const MAX_INLINE_BYTES: usize = 16 << 10;

/// Starts an executor for `project`, which does not hold the lock yet. Fails if the host does not
/// run `node`, or if the user cannot reach Docker.
pub fn connect(shell: Shell, node: NodeId, project: &str) -> anyhow::Result<Connection> {
    let link = Some(log_in(&shell, node, project)?);
    let state = Mutex::new(State { link, shell });
    Ok(Connection::new(Client { node, project: project.into(), state }))
}

/// Logs in to the host of `node`, and starts a Compose command that has the login's streams.
///
/// Such a login can carry neither a binary nor long arguments. If it needs one of them, another
/// login first stores both on the host.
pub fn launch(
    shell: Shell,
    node: NodeId,
    command: &Foreground,
    input: Input,
) -> anyhow::Result<Attached> {
    let json = serde_json::to_string(command)?;
    if json.len() <= MAX_INLINE_BYTES {
        let option = format!("--foreground={json}");
        let script = bootstrap::script(&shell, node, Transfer::Impossible, &option)?;
        match Attached::start(&shell, &script, input, FAILURES) {
            Err(error) if error.downcast_ref() == Some(&NEEDS_COPY) => {}
            result => return result,
        }
    }

    // The stored command lasts as long as this link.
    let mut link = log_in(&shell, node, &command.project)?;
    let request = serde_json::to_vec(&Request::from(StoreForeground { command: command.clone() }))?;
    let response = link.exchange(&request, &mut |_| Ok(()), &mut io::sink(), &check_signals)?;
    let StoredForeground { binary, file } = serde_json::from_slice(&response)?;

    let script =
        format!("exec {} compose executor --foreground-file {}", quote(&binary), quote(&file));
    Attached::start(&shell, &script, input, FAILURES)
}

struct Client {
    node: NodeId,
    project: String,
    state: Mutex<State>,
}

struct State {
    /// `None` once it is closed.
    link: Option<Link>,
    shell: Shell,
}

impl Client {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Transport for Client {
    fn exchange(
        &self,
        request: Request,
        input: Producer<'_>,
        output: &mut dyn Write,
    ) -> anyhow::Result<Vec<u8>> {
        let request = serde_json::to_vec(&request).context("cannot encode the request")?;
        let mut state = self.state();
        let link = state.link.as_mut().context("the connection is closed")?;
        link.exchange(&request, input, output, &check_signals)
    }

    fn reopen(&self) -> anyhow::Result<()> {
        let mut state = self.state();
        state.link = None;
        state.link = Some(log_in(&state.shell, self.node, &self.project)?);
        Ok(())
    }

    fn close(&self) {
        self.state().link = None;
    }
}

fn log_in(shell: &Shell, node: NodeId, project: &str) -> anyhow::Result<Link> {
    let script =
        bootstrap::script(shell, node, Transfer::Possible, &format!("--project={project}"))?;
    bootstrap::await_ready(shell.start_shielded(&script)?, &check_signals)
}

fn check_signals() -> anyhow::Result<()> {
    Ok(interrupt::check()?)
}
