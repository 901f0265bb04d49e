//! Recognises the agent's own sockets on host ports.
//!
//! A port can stay bound for a moment after the agent has dropped its socket: a child process has a
//! copy of every descriptor until it calls `exec`, and a proxy closes its listener on another
//! thread. The agent's check for free ports also binds them briefly. In these cases `/proc` may
//! show another process as the owner, or none, so the agent recognises its sockets by inode.

use std::{
    collections::BTreeMap,
    io,
    os::fd::AsFd,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::{Duration, Instant},
};

use nix::sys::stat::fstat;
use weft_desired::HostPort;
use weft_model::CollectTree as _;

/// The sockets that the agent has open on host ports, or has recently dropped. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnSockets(Arc<Mutex<Records>>);

type Records = BTreeMap<Key, Record>;
/// A socket's port number and inode.
type Key = (u16, u64);

#[derive(Debug)]
struct Record {
    port: HostPort,
    /// `None` while the socket is in use.
    dropped: Option<Instant>,
}

/// Marks a socket as in use until this value is dropped.
#[derive(Debug)]
pub(super) struct InUse {
    records: Weak<Mutex<Records>>,
    key: Key,
}

impl OwnSockets {
    /// Calls `open` for each port and records the new sockets.
    pub(super) fn open<S: AsFd>(
        &self,
        ports: &[HostPort],
        open: impl Fn(&HostPort) -> io::Result<S>,
    ) -> Vec<(HostPort, io::Result<(S, InUse)>)> {
        // Bind under the lock, so that no other thread finds a socket before it is recorded.
        let mut records = lock(&self.0);
        records.retain(|_, record| record.dropped.is_none_or(|since| since.elapsed() < LINGER));
        let mut record = |port: &HostPort| {
            let socket = open(port)?;
            let key = (port.port, fstat(&socket)?.st_ino);
            records.insert(key, Record { port: *port, dropped: None });
            Ok((socket, InUse { records: Arc::downgrade(&self.0), key }))
        };
        ports.iter().map(|port| (*port, record(port))).collect()
    }

    /// Returns the inodes and addresses of the agent's sockets with the port `number`.
    pub(super) fn on(&self, number: u16) -> BTreeMap<u64, HostPort> {
        let records = lock(&self.0);
        let found = records.range((number, 0)..=(number, u64::MAX));
        found.map(|((_, inode), record)| (*inode, record.port)).collect_tree()
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        if let Some(records) = self.records.upgrade() {
            lock(&records)
                .entry(self.key)
                .and_modify(|record| record.dropped = Some(Instant::now()));
        }
    }
}

fn lock(records: &Mutex<Records>) -> MutexGuard<'_, Records> {
    records.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The time for which a dropped socket is remembered. A child needs milliseconds to reach `exec`,
/// unless the disk or the CPUs are overloaded.
const LINGER: Duration = Duration::from_secs(30);
