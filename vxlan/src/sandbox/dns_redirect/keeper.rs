//! Keeps a redirect's tables in a sandbox whose own firewall may delete or replace them.
//!
//! A table with an owner (`NFT_TABLE_F_OWNER`) would survive `nft flush ruleset`, but the container
//! could not load a saved ruleset that lists it.

use std::{
    io,
    os::fd::AsFd as _,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use netlink_sys::{SocketAddr, protocols::NETLINK_NETFILTER};
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::eventfd::{EfdFlags, EventFd},
};
use weft_model::Chain;

use super::{
    replace,
    rules::{REDIRECT, REDIRECT_ON_LOOPBACK},
    withheld::Withheld,
};
use crate::sys::{
    namespace::Namespace,
    netlink::{NetlinkError, Socket, drain, ignore_ports},
    nft::{self, Request, Table, uapi::NFNLGRP_NFTABLES},
    receive_buffer::ReceiveBuffer,
};

/// Exclusive access to the redirect of one sandbox.
pub(super) struct Tables {
    pub(super) requests: Socket,
    notifications: netlink_sys::Socket,
    replaced: &'static [Table],
    contents: Vec<Request>,
    withheld: Option<Withheld>,
}

/// A thread that restores the tables. Once this value is dropped, it leaves only the rules for withheld names.
#[derive(Debug)]
pub(super) struct Keeper {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    wanted: Mutex<Wanted>,
    /// Wakes the thread after a change to `wanted`.
    changed: EventFd,
}

#[derive(Debug, Default)]
struct Wanted {
    withheld: Option<Withheld>,
    is_stopped: bool,
}

enum Wake {
    /// Another program may have changed the tables.
    Changed,
    Withheld,
    Stopped,
}

impl Tables {
    /// Fails if the sandbox has an active redirect. Each installation deletes `replaced` first.
    pub(super) fn open(
        sandbox: &Namespace,
        replaced: &'static [Table],
    ) -> Result<Self, NetlinkError> {
        sandbox.run(|| {
            let mut notifications = netlink_sys::Socket::new(NETLINK_NETFILTER)?;
            notifications.bind(&SocketAddr::new(LOCK_PORT, 0))?;
            notifications.add_membership(NFNLGRP_NFTABLES)?;
            let requests = Socket::open(NETLINK_NETFILTER)?;
            ignore_ports(&notifications, [requests.port(); 2])?;
            Ok(Self { requests, notifications, replaced, contents: Vec::new(), withheld: None })
        })
    }

    /// Replaces the tables with `contents`, atomically.
    pub(super) fn install(&mut self, contents: Vec<Request>) -> Result<(), NetlinkError> {
        self.contents = contents;
        self.restore()
    }

    /// Starts the thread that keeps the installed tables in place.
    pub(super) fn keep(mut self) -> io::Result<Keeper> {
        let changed = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        let shared = Arc::new(Shared { wanted: Mutex::default(), changed });
        let own = Arc::clone(&shared);
        let keep = move || {
            self.restore_until_stopped(&own);
            let remainder = own.wanted().withheld.as_ref().map(Withheld::remainder);
            // If this fails, the next redirect replaces the tables.
            let all = [REDIRECT, REDIRECT_ON_LOOPBACK];
            let _ = replace(&mut self.requests, &all, &remainder.unwrap_or_default());
        };
        let thread = thread::Builder::new().name("dns-rules".into()).stack_size(STACK_BYTES);
        Ok(Keeper { shared, thread: Some(thread.spawn(keep)?) })
    }

    fn restore(&mut self) -> Result<(), NetlinkError> {
        let contents = [self.contents.clone(), self.withheld_rules()].concat();
        replace(&mut self.requests, self.replaced, &contents)
    }

    fn withheld_rules(&self) -> Vec<Request> {
        self.withheld.as_ref().map(Withheld::rules).unwrap_or_default()
    }

    fn restore_until_stopped(&mut self, shared: &Shared) {
        let (mut period_start, mut attempts, mut has_failed) = (Instant::now(), 0, false);
        loop {
            match if has_failed { Wake::Changed } else { self.wait(shared) } {
                Wake::Stopped => return,
                // Replacing the whole table would lose the replies that are on their way.
                Wake::Withheld => {
                    let rules = self.withheld_rules();
                    if replace(&mut self.requests, &[], &rules).is_ok() {
                        continue;
                    }
                }
                Wake::Changed => {}
            }
            if period_start.elapsed() >= PERIOD {
                (period_start, attempts) = (Instant::now(), 0);
            }
            attempts += 1;
            if (has_failed || attempts > MAX_RESTORES) && shared.is_stopped_within_period() {
                return;
            }
            let restored = self.restore();
            if let (Err(error), false) = (&restored, has_failed) {
                tracing::warn!(error = %Chain(error), "failed to restore a container's DNS rules");
            }
            has_failed = restored.is_err();
        }
    }

    fn wait(&mut self, shared: &Shared) -> Wake {
        loop {
            // The read fails if there was no change.
            let _ = shared.changed.read();
            let wanted = shared.wanted();
            if wanted.is_stopped {
                return Wake::Stopped;
            }
            if wanted.withheld != self.withheld {
                self.withheld.clone_from(&wanted.withheld);
                return Wake::Withheld;
            }
            drop(wanted);
            let changed = drain(&self.notifications, (), |message| {
                (nft::changed_table(&message)? == REDIRECT.name).then_some(())
            });
            ReceiveBuffer::release();
            if changed.is_some() {
                return Wake::Changed;
            }
            let mut files = [shared.changed.as_fd(), self.notifications.as_fd()]
                .map(|file| PollFd::new(file, PollFlags::POLLIN));
            // An interrupted wait is repeated.
            let _ = poll(&mut files, PollTimeout::NONE);
        }
    }
}

impl Keeper {
    pub(super) fn withhold(&self, withheld: Option<Withheld>) {
        self.shared.change(|wanted| wanted.withheld = withheld);
    }

    /// Waits until the tables are deleted.
    pub(super) fn join(mut self) {
        let thread = self.thread.take();
        drop(self);
        // The panic hook has already reported any panic.
        let _ = thread.map(JoinHandle::join);
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.shared.change(|wanted| wanted.is_stopped = true);
    }
}

impl Shared {
    fn wanted(&self) -> MutexGuard<'_, Wanted> {
        self.wanted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, edit: impl FnOnce(&mut Wanted)) {
        edit(&mut self.wanted());
        // A write fails only if the counter overflows.
        let _ = self.changed.write(1);
    }

    /// Waits for one period, or until the next change.
    fn is_stopped_within_period(&self) -> bool {
        let timeout = PollTimeout::try_from(PERIOD).unwrap_or(PollTimeout::MAX);
        let _ = poll(&mut [PollFd::new(self.changed.as_fd(), PollFlags::POLLIN)], timeout);
        let _ = self.changed.read();
        self.wanted().is_stopped
    }
}

/// A netlink port ID that serves as a lock, because only one socket in a namespace can bind it. It
/// lies between the process IDs and the negative numbers that the kernel assigns.
const LOCK_PORT: u32 = u32::from_be_bytes(*b"weft");
/// The budget of a container that keeps deleting the tables: `MAX_RESTORES` in each `PERIOD`.
const MAX_RESTORES: u32 = 20;
const PERIOD: Duration = Duration::from_secs(1);
const STACK_BYTES: usize = 256 << 10;
