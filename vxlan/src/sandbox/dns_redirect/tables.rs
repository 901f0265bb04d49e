//! Installs and deletes the tables of one sandbox's redirect.
//!
//! The tables have no owner (`NFT_TABLE_F_OWNER`). An owned table would survive `nft flush
//! ruleset`, but the container could not load a saved ruleset that lists it.

use std::{
    os::fd::{AsFd as _, BorrowedFd},
    time::Duration,
};

use libc::NETLINK_NETFILTER;
use netlink_sys::SocketAddr;

use super::{
    keepalive,
    rules::{REDIRECT, REDIRECT_ON_LOOPBACK, Target},
    withheld::Withheld,
};
use crate::sys::{
    namespace::Namespace,
    netlink::{Message, NetlinkError, Socket, drain, ignore_ports},
    nft::{self, Request, Table, uapi::*},
};

/// Exclusive access to the redirect of one sandbox.
#[derive(Debug)]
pub(super) struct Tables {
    pub(super) requests: Socket,
    notifications: netlink_sys::Socket,
    replaced: &'static [Table],
    pub(super) target: Target,
    contents: Vec<Request>,
    pub(super) withheld: Option<Withheld>,
}

impl Tables {
    /// Opens the sockets and locks the sandbox's redirect, which fails if another one is active.
    /// Each later installation first deletes the tables in `replaced`.
    pub(super) fn open(
        sandbox: &Namespace,
        replaced: &'static [Table],
        target: Target,
    ) -> Result<Self, NetlinkError> {
        sandbox.run(|| {
            // Binding the notification socket to `LOCK_PORT` takes the lock.
            let notifications = netlink_sys::Socket::new(NETLINK_NETFILTER)?;
            notifications.bind(&SocketAddr::new(LOCK_PORT, 0))?;
            notifications.add_membership(NFNLGRP_NFTABLES)?;
            let requests = Socket::open(NETLINK_NETFILTER)?;
            // Do not get notified of the agent's own changes.
            ignore_ports(&notifications, [requests.port(); 2])?;
            Ok(Self {
                requests,
                notifications,
                replaced,
                target,
                contents: Vec::new(),
                withheld: None,
            })
        })
    }

    /// Replaces the tables with `contents`, atomically. An earlier agent's keepalive keeps its
    /// expiry time, so that an agent in a crash loop cannot extend it for ever.
    pub(super) fn install(&mut self, contents: Vec<Request>) -> Result<(), NetlinkError> {
        self.contents = contents;
        let remaining = self.remaining_keepalive()?;
        self.load(remaining.unwrap_or(keepalive::DURATION))
    }

    /// Returns the time left on the previous agent's keepalive, or `None` if there is none.
    pub(super) fn remaining_keepalive(&mut self) -> Result<Option<Duration>, NetlinkError> {
        keepalive::remaining(&mut self.requests, REDIRECT)
    }

    pub(super) fn restore(&mut self) -> Result<(), NetlinkError> {
        self.load(keepalive::DURATION)
    }

    pub(super) fn withhold(&mut self, withheld: Withheld) -> Result<(), NetlinkError> {
        // Replace only the chain of withheld names. A new table would have empty port maps, so the
        // replies to pending queries would be lost.
        let rules = self.withheld.insert(withheld).rules();
        replace(&mut self.requests, &[], &rules).or_else(|_| self.restore())
    }

    pub(super) fn delete(mut self) -> Result<(), NetlinkError> {
        replace(&mut self.requests, &[REDIRECT, REDIRECT_ON_LOOPBACK], &[])
    }

    /// Returns the socket that becomes readable when another program changes the nftables.
    pub(super) fn notifications(&self) -> BorrowedFd<'_> {
        self.notifications.as_fd()
    }

    /// Reads the notifications, and returns whether another program may have changed the tables.
    pub(super) fn were_changed(&self) -> bool {
        let is_own =
            |message: Message<'_>| (nft::changed_table(&message)? == REDIRECT.name).then_some(());
        drain(&self.notifications, (), is_own).is_some()
    }

    fn load(&mut self, remaining: Duration) -> Result<(), NetlinkError> {
        let Target { resolver, has_keepalive, .. } = self.target;
        let mut contents = self.contents.clone();
        if has_keepalive {
            contents.extend(keepalive::start(REDIRECT, resolver, remaining));
        }
        contents.extend(self.withheld.iter().flat_map(Withheld::rules));
        replace(&mut self.requests, self.replaced, &contents)
    }
}

/// Deletes `tables` and applies `contents`, atomically.
///
/// Only existing tables are deleted, because a failed transaction blocks for about 15 ms.
pub(super) fn replace(
    socket: &mut Socket,
    tables: &[Table],
    contents: &[Request],
) -> Result<(), NetlinkError> {
    let deletions = existing(socket, tables)?.into_iter().map(nft::delete_table);
    let changes: Vec<_> = deletions.chain(contents.iter().cloned()).collect();
    if changes.is_empty() {
        return Ok(());
    }
    socket.execute_unacknowledged(nft::transaction(&changes)).map_err(|(_, error)| error)
}

/// Returns those of `tables` that exist.
pub(super) fn existing(socket: &mut Socket, tables: &[Table]) -> Result<Vec<Table>, NetlinkError> {
    let request = nft::request(NFT_MSG_GETTABLE, NFPROTO_UNSPEC);
    socket.dump(&request, |existing: &mut Vec<Table>, message: Message<'_>| {
        let family = message.payload().first();
        let name = nft::changed_table(&message);
        let is_named = |table: &&Table| Some(table.name) == name.as_deref();
        existing
            .extend(tables.iter().filter(is_named).filter(|table| Some(&table.number()) == family));
    })
}

/// A netlink port ID that serves as a lock, because only one socket in a namespace can bind it. It
/// lies between the process IDs and the negative numbers that the kernel assigns.
const LOCK_PORT: u32 = u32::from_be_bytes(*b"weft");
