//! The kernel notifications that wake the reconcilers.

use std::{
    collections::BTreeSet,
    future::poll_fn,
    io,
    net::IpAddr,
    task::{Poll, ready},
};

use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{AsyncSocket as _, TokioSocket, protocols::NETLINK_ROUTE};
use tokio::runtime::Handle;

use crate::{
    sys::{
        namespace::Namespace,
        netlink::{NetlinkError, decode, enlarge, split},
        nft::{Netfilter, RuleChange, RuleEvents},
        receive_buffer::ReceiveBuffer,
        reconcile::KernelError,
    },
    tables::neighbours::pair,
};

/// The netlink and nftables subscriptions of one namespace.
pub(crate) struct Events {
    route: TokioSocket,
    rules: RuleEvents,
    /// A subscription to links in the host's namespace, for macvlan networks whose parent is there.
    parents: Option<TokioSocket>,
    /// The floating IPs whose neighbour updates should wake the reconciler.
    floating: BTreeSet<IpAddr>,
}

/// The kind of kernel state that changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Change {
    Links,
    Rules,
    /// The service tables.
    Services,
}

impl Events {
    /// Subscribes to notifications, except for rule changes made through `own`. Must be called
    /// inside a tokio runtime.
    pub(crate) fn open(namespace: &Namespace, own: &Netfilter) -> Result<Self, KernelError> {
        Ok(Self {
            route: open(namespace, &ROUTE_GROUPS)?,
            rules: RuleEvents::open(namespace, own)?,
            parents: None,
            floating: BTreeSet::new(),
        })
    }

    /// Also subscribes to link deletions in the host's namespace.
    pub(crate) fn follow_parents(&mut self, host: &Namespace) -> Result<(), NetlinkError> {
        if self.parents.is_none() {
            self.parents = Some(open(host, &[RTNLGRP_LINK])?);
        }
        Ok(())
    }

    /// Sets the floating IPs for which a new neighbour entry counts as a change.
    pub(crate) fn follow_floating<'a>(&mut self, addresses: impl Iterator<Item = &'a IpAddr>) {
        self.floating = addresses.copied().collect();
    }

    /// Waits for a change and drains pending notifications. Cancel-safe: only irrelevant
    /// notifications are ever consumed without being reported.
    pub(crate) async fn changed(&mut self) -> Change {
        loop {
            let needs_reconcile = |datagram: &_| needs_reconcile(datagram, &self.floating);
            tokio::select! {
                found = receive(Some(&self.route), needs_reconcile) => {
                    if found | drain(&self.route, needs_reconcile) {
                        return Change::Links;
                    }
                }
                found = receive(self.parents.as_ref(), is_removal) => {
                    if found {
                        return Change::Links;
                    }
                }
                change = self.rules.changed() => {
                    return match change {
                        RuleChange::Rules => Change::Rules,
                        RuleChange::Services => Change::Services,
                    };
                }
            }
        }
    }
}

fn open(namespace: &Namespace, groups: &[u32]) -> Result<TokioSocket, NetlinkError> {
    let runtime = Handle::current();
    namespace.run(|| {
        let _context = runtime.enter();
        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        socket.socket_mut().bind_auto()?;
        for &group in groups {
            socket.socket_mut().add_membership(group)?;
        }
        enlarge(socket.socket_ref());
        Ok(socket)
    })
}

/// Waits for a datagram and returns whether it is relevant. Never completes if `socket` is `None`.
async fn receive(socket: Option<&TokioSocket>, is_interesting: impl Fn(&[u8]) -> bool) -> bool {
    poll_fn(|context| {
        let Some(socket) = socket else { return Poll::Pending };
        let mut buffer = ReceiveBuffer::take();
        let mut free = &mut buffer[..];
        let read = ready!(socket.poll_recv_from(context, &mut free));
        let free = free.len();
        let datagram = &buffer[..buffer.len() - free];
        // An error is `ENOBUFS`: notifications were dropped and may have been relevant.
        Poll::Ready(read.is_err() || is_interesting(datagram))
    })
    .await
}

/// Returns whether a datagram reports a deleted link.
fn is_removal(datagram: &[u8]) -> bool {
    split(datagram).any(|(kind, _)| kind == libc::RTM_DELLINK)
}

/// Reads all queued datagrams and returns whether any is relevant.
fn drain(socket: &TokioSocket, is_interesting: impl Fn(&[u8]) -> bool) -> bool {
    let (mut found, mut buffer) = (false, ReceiveBuffer::take());
    loop {
        match socket.socket_ref().recv_from(&mut &mut buffer[..], libc::MSG_DONTWAIT) {
            Ok((length, _)) => found |= is_interesting(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return found,
            Err(_) => return true,
        }
    }
}

/// Returns whether a datagram needs a reconcile: a link change, a deleted neighbour, routing rule
/// or sandbox, or a new neighbour entry for a `floating` address. Other new neighbour entries come
/// from the reconciler itself.
fn needs_reconcile(datagram: &[u8], floating: &BTreeSet<IpAddr>) -> bool {
    split(datagram).any(|(kind, message)| match kind {
        libc::RTM_NEWNEIGH if !floating.is_empty() => {
            announced(message).is_some_and(|ip| floating.contains(&ip))
        }
        libc::RTM_NEWLINK
        | libc::RTM_DELLINK
        | libc::RTM_DELNEIGH
        | libc::RTM_DELRULE
        | libc::RTM_DELNSID => true,
        _ => false,
    })
}

/// Returns the IP address in an `RTM_NEWNEIGH` message.
fn announced(message: &[u8]) -> Option<IpAddr> {
    match decode(message)?.payload {
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(entry)) => {
            Some(pair(&entry)?.0)
        }
        _ => None,
    }
}

/// From `include/uapi/linux/rtnetlink.h`.
const RTNLGRP_LINK: u32 = 1;
const RTNLGRP_NEIGH: u32 = 3;
const RTNLGRP_NSID: u32 = 28;
const RTNLGRP_IPV4_RULE: u32 = 8;
const RTNLGRP_IPV6_RULE: u32 = 19;
const ROUTE_GROUPS: [u32; 5] =
    [RTNLGRP_LINK, RTNLGRP_NEIGH, RTNLGRP_NSID, RTNLGRP_IPV4_RULE, RTNLGRP_IPV6_RULE];
