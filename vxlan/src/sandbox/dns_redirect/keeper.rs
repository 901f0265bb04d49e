//! Keeps a redirect's tables in a sandbox whose own firewall may delete or replace them.
//!
//! A table with an owner (`NFT_TABLE_F_OWNER`) would survive `nft flush ruleset`, but the container
//! could not load a saved ruleset that lists it.

use std::{
    io,
    os::fd::AsFd as _,
    sync::Arc,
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
};
use crate::sys::{
    namespace::Namespace,
    netlink::{NetlinkError, Socket, drain},
    nft::{self, Request, Table, uapi::NFNLGRP_NFTABLES},
    receive_buffer::ReceiveBuffer,
};

/// Exclusive access to the redirect of one sandbox.
pub(super) struct Tables {
    pub(super) requests: Socket,
    notifications: netlink_sys::Socket,
    replaced: &'static [Table],
    contents: Vec<Request>,
}

/// A thread that restores the tables. It deletes them once this value is dropped.
#[derive(Debug)]
pub(super) struct Keeper {
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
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
            Ok(Self { requests, notifications, replaced, contents: Vec::new() })
        })
    }

    /// Replaces the tables with `contents`, atomically.
    pub(super) fn install(&mut self, contents: Vec<Request>) -> Result<(), NetlinkError> {
        self.contents = contents;
        self.restore()
    }

    /// Starts the thread that keeps the installed tables in place.
    pub(super) fn keep(mut self) -> io::Result<Keeper> {
        let stop = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?);
        let stopped = Arc::clone(&stop);
        let keep = move || {
            self.restore_until(&stopped);
            // If this fails, the next redirect replaces the tables.
            let _ = replace(&mut self.requests, &[REDIRECT, REDIRECT_ON_LOOPBACK], &[]);
        };
        let thread = thread::Builder::new().name("dns-rules".into()).stack_size(STACK_BYTES);
        Ok(Keeper { stop, thread: Some(thread.spawn(keep)?) })
    }

    fn restore(&mut self) -> Result<(), NetlinkError> {
        replace(&mut self.requests, self.replaced, &self.contents)
    }

    fn restore_until(&mut self, stop: &EventFd) {
        let (mut period_start, mut attempts, mut has_failed) = (Instant::now(), 0, false);
        while has_failed || self.wait_for_change(stop) {
            if period_start.elapsed() >= PERIOD {
                (period_start, attempts) = (Instant::now(), 0);
            }
            attempts += 1;
            if (has_failed || attempts > MAX_RESTORES) && is_set_within_period(stop) {
                return;
            }
            let restored = self.restore();
            if let (Err(error), false) = (&restored, has_failed) {
                tracing::warn!(error = %Chain(error), "failed to restore a container's DNS rules");
            }
            has_failed = restored.is_err();
        }
    }

    /// Waits until another program may have changed the redirect. Returns `false` on `stop`.
    fn wait_for_change(&self, stop: &EventFd) -> bool {
        loop {
            let changed = drain(&self.notifications, (), |message| {
                let is_foreign = message.port_number() != self.requests.port();
                (is_foreign && nft::changed_table(&message)? == REDIRECT.name).then_some(())
            });
            ReceiveBuffer::release();
            let mut files = [stop.as_fd(), self.notifications.as_fd()]
                .map(|file| PollFd::new(file, PollFlags::POLLIN));
            let timeout = if changed.is_some() { PollTimeout::ZERO } else { PollTimeout::NONE };
            if poll(&mut files, timeout).is_ok() && files[0].any() == Some(true) {
                return false;
            }
            if changed.is_some() {
                return true;
            }
        }
    }
}

impl Keeper {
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
        // A write fails only if the counter overflows.
        let _ = self.stop.write(1);
    }
}

fn is_set_within_period(stop: &EventFd) -> bool {
    let timeout = PollTimeout::try_from(PERIOD).unwrap_or(PollTimeout::MAX);
    poll(&mut [PollFd::new(stop.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
}

/// A netlink port ID that serves as a lock, because only one socket in a namespace can bind it. It
/// lies between the process IDs and the negative numbers that the kernel assigns.
const LOCK_PORT: u32 = u32::from_be_bytes(*b"weft");
/// The budget of a container that keeps deleting the tables: `MAX_RESTORES` in each `PERIOD`.
const MAX_RESTORES: u32 = 20;
const PERIOD: Duration = Duration::from_secs(1);
const STACK_BYTES: usize = 256 << 10;
