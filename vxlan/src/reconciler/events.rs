//! The kernel notifications that wake the reconcilers.

use std::{collections::BTreeSet, future::pending, net::IpAddr};

use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};

use crate::{
    services::SERVICES_TABLE,
    sys::{
        namespace::Namespace,
        netlink::{Message, NetlinkError, Subscription, decode},
        nft::{self, Netfilter, uapi::NFNLGRP_NFTABLES},
        reconcile::KernelError,
    },
    tables::neighbours::pair,
};

/// The rtnetlink and nftables notifications of one namespace.
pub(crate) struct Events {
    route: Subscription,
    rules: Subscription,
    /// Link notifications of the host namespace, for macvlan networks, whose parent links are there.
    parents: Option<Subscription>,
    /// Floating addresses, for which a new neighbour entry means a new owner.
    floating: BTreeSet<IpAddr>,
}

/// The kind of kernel state that changed. If several nftables changes are queued, the greatest is
/// reported.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Change {
    Links,
    /// Any nftables table except the service tables.
    Rules,
    /// The service tables, or unknown tables if notifications were lost.
    Services,
}

impl Events {
    /// Subscribes to notifications, except for rule changes made through `own`. Must be called
    /// inside a tokio runtime.
    pub(crate) fn open(namespace: &Namespace, own: &Netfilter) -> Result<Self, KernelError> {
        let route = Subscription::open(namespace, NETLINK_ROUTE, &ROUTE_GROUPS)?;
        let rules = Subscription::open(namespace, NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        rules.ignore_port(own.port())?;
        Ok(Self { route, rules, parents: None, floating: BTreeSet::new() })
    }

    /// Also subscribes to link deletions in the host's namespace.
    pub(crate) fn follow_parents(&mut self, host: &Namespace) -> Result<(), NetlinkError> {
        if self.parents.is_none() {
            self.parents = Some(Subscription::open(host, NETLINK_ROUTE, &[libc::RTNLGRP_LINK])?);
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
        let route = |message: Message<'_>| route_change(message, &self.floating);
        let parent_deleted = async {
            let Some(parents) = &self.parents else { return pending().await };
            let deleted = |message: Message<'_>| message.message_type() == libc::RTM_DELLINK;
            parents.next(Change::Links, |message| deleted(message).then_some(Change::Links)).await
        };
        tokio::select! {
            change = self.route.next(Change::Links, route) => change,
            change = parent_deleted => change,
            change = self.rules.next(Change::Services, rule_change) => change,
        }
    }
}

/// Classifies an rtnetlink notification. New neighbour entries are the reconcilers' own writes,
/// unless they are for a `floating` address.
fn route_change(message: Message<'_>, floating: &BTreeSet<IpAddr>) -> Option<Change> {
    let relevant = match message.message_type() {
        libc::RTM_NEWNEIGH if !floating.is_empty() => match decode(message)? {
            RouteNetlinkMessage::NewNeighbour(entry) => floating.contains(&pair(&entry)?.0),
            _ => false,
        },
        libc::RTM_NEWLINK
        | libc::RTM_DELLINK
        | libc::RTM_DELNEIGH
        | libc::RTM_DELRULE
        | libc::RTM_DELNSID => true,
        _ => false,
    };
    relevant.then_some(Change::Links)
}

fn rule_change(message: Message<'_>) -> Option<Change> {
    let table = nft::changed_table(&message)?;
    Some(if table == SERVICES_TABLE { Change::Services } else { Change::Rules })
}

const ROUTE_GROUPS: [u32; 5] = [
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_NSID,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
];

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use nix::sched::{CloneFlags, unshare};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn foreign_rule_changes_are_classified_by_table() {
        let create = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            Namespace::current().unwrap()
        };
        let namespace = thread::spawn(create).join().unwrap();
        let mut own = Netfilter::open(&namespace).unwrap();
        let mut events = Events::open(&namespace, &own).unwrap();
        let mut next = async || timeout(Duration::from_secs(5), events.changed()).await.unwrap();
        let add = |table| nft::load(&namespace, &format!("add table inet {table}\n")).unwrap();

        // The greater class would win if the client's own change were reported.
        own.commit(&[nft::new_table(nft::Table::bridge(SERVICES_TABLE), 0)]).unwrap();
        add("weft-user");
        assert_eq!(next().await, Change::Rules);

        add(SERVICES_TABLE);
        add("weft");
        assert_eq!(next().await, Change::Services);
    }
}
