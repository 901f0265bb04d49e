//! Performs each request under the account that it needs.
//!
//! Only root can read a service's data. If the SSH user is not root, the first request that needs
//! root starts a second executor in a [container](crate::operations::host_tools). That executor gets
//! all such requests, and ends with the login.

use std::{
    fs::File,
    io,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::{Context as _, anyhow};
use nix::unistd::geteuid;
use weft_host::container::host_file;
use weft_remote::Disconnected;

use super::{bootstrap, link::Link, server::Task};
use crate::{
    operations::{
        Account, Operation, host_tools, is_on_file_server, lock,
        step::{Host, Step},
    },
    protocol::{Request, dispatch},
};

#[derive(Clone, Default)]
pub(super) struct Accounts {
    /// The link to the executor in the container, once a request has needed it.
    root: Arc<Mutex<Option<Link>>>,
}

impl Accounts {
    pub(super) fn decode(&self, json: Vec<u8>) -> anyhow::Result<Task> {
        let request = serde_json::from_slice(&json).context(
            "the host's weft cannot read the request; install the same release on all hosts",
        )?;
        Ok(dispatch!(request, operation => self.task(operation, json)))
    }

    /// Ends the container, and waits for its removal. If an abandoned step still uses it, the
    /// container ends after this process instead.
    pub(super) fn close(&self) {
        if let Ok(mut root) = self.root.try_lock() {
            *root = None;
        }
    }

    fn task<O: Operation + Send + 'static>(&self, operation: O, json: Vec<u8>) -> Task {
        let accounts = self.clone();
        let perform = move |step: &mut Step<'_>| {
            let account = operation.account();
            if needs_root(&account)? && !geteuid().is_root() {
                return accounts.forward(&json, step);
            }

            let _turn = match account {
                Account::Login | Account::ConcurrentRoot => None,
                Account::Root | Account::WriterOf(_) => Some(await_earlier_steps(step.host)?),
            };
            serde_json::to_vec(&operation.perform(step)?).context("cannot encode the response")
        };
        Task { is_cancellable: O::IS_CANCELLABLE, perform: Box::new(perform) }
    }

    fn forward(&self, request: &[u8], step: &mut Step<'_>) -> anyhow::Result<Vec<u8>> {
        let Step { input, output, host } = step;
        let mut root = self.root.lock().unwrap_or_else(PoisonError::into_inner);
        let link = match root.take().filter(|link| !link.is_broken()) {
            Some(link) => root.insert(link),
            None => root.insert(start_container(host).map_err(explain)?),
        };

        let mut copy_input = |destination: &mut dyn io::Write| {
            io::copy(input, destination)?;
            Ok(())
        };
        link.exchange(request, &mut copy_input, output, &|| host.check()).map_err(explain)
    }
}

fn needs_root(account: &Account<'_>) -> anyhow::Result<bool> {
    match account {
        Account::Login => Ok(false),
        Account::Root | Account::ConcurrentRoot => Ok(true),
        Account::WriterOf(directory) => Ok(!is_on_file_server(Path::new(directory))?),
    }
}

/// A container can outlive the login that holds the deployment's lock, so its steps hold a second
/// lock. Returns the file that has this lock.
fn await_earlier_steps(host: &Host) -> anyhow::Result<nix::fcntl::Flock<File>> {
    let path = Path::new(host_file::DIRECTORY).join(host_file::FILE);
    lock::acquire(&path, None, host)?.context("the wait for a lock has ended without a deadline")
}

fn start_container(host: &Host) -> anyhow::Result<Link> {
    // Trusted extended attributes are invisible without SYS_ADMIN, and the host's firewall is
    // invisible without its network and NET_ADMIN.
    let options = ["--interactive", "--network=host", "--cap-add=SYS_ADMIN", "--cap-add=NET_ADMIN"];
    let mut container = host_tools::command(host, options)?;
    container.arg(format!("--root-of={}", host.project));

    // Do not use the host's `spawn`, because the container must survive a cancelled request.
    let child = container.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    bootstrap::await_ready(child.context("cannot run docker")?, &|| Ok(()))
}

/// Keeps the loss of the container from reading like the loss of the login.
fn explain(error: anyhow::Error) -> anyhow::Error {
    if error.is::<Disconnected>() {
        anyhow!("the container in which weft acts as root has failed; see the output above")
    } else {
        error
    }
}
