//! Logs in to the hosts of a command, and takes their deployment locks.

use std::{
    collections::BTreeMap,
    fmt, mem, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_api::types::NodeStatus;
use weft_executor::{
    Connection,
    protocol::system::{Lock, LockResult},
};
use weft_model::{CollectTree as _, NodeId};
use weft_remote::Shell;

use super::{facts::host::Host, logins::Logins, progress::report};
use crate::read::hosts;

/// The longest pause before a command that has waited for a lock starts again.
const MAX_PAUSE_MS: u64 = 2000;

/// The cluster's members, and the options for logging in to their hosts.
pub(crate) struct Access<'a> {
    pub(crate) logins: &'a Logins,
    pub(crate) nodes: Vec<NodeStatus>,
    pub(crate) project: String,
}

/// The logins of a command, each of which holds its host's lock.
#[derive(Default)]
pub(crate) struct Connections(BTreeMap<NodeId, Connection>);

/// The error for a host whose lock another command holds.
pub(crate) struct Busy {
    host: String,
    /// The other command's project, if it is known.
    project: Option<String>,
    connection: Connection,
}

/// The way to the hosts' executors: [`Access`], or a simulation's model of the hosts.
pub(crate) trait Login: Sync {
    fn log_in(&self, member: &hosts::Host) -> anyhow::Result<Connection>;

    /// Returns the words with which the user can log in to another host, for a message.
    fn login_words(&self, member: &hosts::Host) -> anyhow::Result<Vec<String>>;
}

/// Takes the lock of a member's host. Fails with [`Busy`] if another command holds it.
pub(crate) fn lock(member: &hosts::Host, connection: Connection) -> anyhow::Result<Connection> {
    match connection.call(Lock { wait: Duration::ZERO })? {
        LockResult::Acquired => Ok(connection),
        LockResult::Taken { project } => {
            Err(Busy { host: member.name.clone(), project, connection }.into())
        }
    }
}

impl Login for Access<'_> {
    fn log_in(&self, member: &hosts::Host) -> anyhow::Result<Connection> {
        weft_executor::connect(self.shell(member)?, member.id, &self.project)
    }

    fn login_words(&self, member: &hosts::Host) -> anyhow::Result<Vec<String>> {
        if self.is_here(member) { Ok(Vec::new()) } else { self.logins.words(member, &self.nodes) }
    }
}

impl Access<'_> {
    /// Returns a shell on a member's host.
    pub(crate) fn shell(&self, member: &hosts::Host) -> anyhow::Result<Shell> {
        if self.is_here(member) {
            Ok(Shell::local())
        } else {
            self.logins.shell(member, &self.nodes)
        }
    }

    fn is_here(&self, member: &hosts::Host) -> bool {
        self.nodes.iter().any(|node| node.this && node.id == member.id)
    }
}

impl Connections {
    pub(crate) fn insert(&mut self, host: NodeId, connection: Connection) {
        self.0.insert(host, connection);
    }

    pub(crate) fn to(&self, host: NodeId) -> &Connection {
        &self.0[&host]
    }

    /// Runs `read` for all `hosts` at the same time. `what` names its result in an error.
    pub(crate) fn read_each<'h, T: Send>(
        &self,
        hosts: impl IntoIterator<Item = &'h Host>,
        what: &str,
        read: impl Fn(&Host, &Connection) -> anyhow::Result<T> + Sync,
    ) -> anyhow::Result<BTreeMap<NodeId, T>> {
        let results = in_parallel(hosts, |host| -> anyhow::Result<_> {
            let value = read(host, self.to(host.id))
                .with_context(|| format!("cannot read {what} on {}", host.name))?;
            Ok((host.id, value))
        });
        Ok(results.into_iter().collect::<Result<Vec<_>, _>>()?.into_iter().collect_tree())
    }
}

impl Drop for Connections {
    /// Ends all logins at once, because each takes a round trip to release its lock.
    fn drop(&mut self) {
        in_parallel(mem::take(&mut self.0).into_values(), drop);
    }
}

/// Runs `work` on each of `items` in a thread of its own, and returns the results in order.
pub(crate) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> T + Sync,
) -> Vec<T> {
    // A simulation's seed must determine the order of the requests.
    if cfg!(test) {
        return items.into_iter().map(work).collect();
    }

    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|result| result.unwrap_or_else(|payload| std::panic::resume_unwind(payload)))
            .collect()
    })
}

/// Runs `attempt` again whenever it has found a host [`Busy`], once that host's lock is free. A
/// failed attempt has released all of its locks, so two commands never wait for each other.
pub(crate) async fn wait_for_locks<T>(
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let busy = match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => error.downcast::<Busy>()?,
        };
        busy.wait_until(deadline)?;

        // Two commands that have each found the other's host busy must not do so again.
        tokio::time::sleep(Duration::from_millis(rand::random_range(0..MAX_PAUSE_MS))).await;
    }
}

impl Busy {
    fn wait_until(self, deadline: Instant) -> anyhow::Result<()> {
        report(&self.host, &format!("waiting for {}", self.holder()));
        let wait = deadline.saturating_duration_since(Instant::now());
        let is_free =
            !wait.is_zero() && matches!(self.connection.call(Lock { wait })?, LockResult::Acquired);
        ensure!(
            is_free,
            "{self}; repeat this command once that has ended, or after two minutes if its host has failed"
        );
        Ok(())
    }

    fn holder(&self) -> String {
        match &self.project {
            Some(project) => format!("another deployment, of project {project}"),
            None => "another deployment".into(),
        }
    }
}

impl fmt::Display for Busy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} is locked by {}", self.host, self.holder())
    }
}

impl fmt::Debug for Busy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, formatter)
    }
}

impl std::error::Error for Busy {}
