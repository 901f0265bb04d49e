//! The kernel notifications that wake the reconcilers.

use std::{collections::BTreeSet, future::pending, mem, net::IpAddr};

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_packet_route::AddressFamily;
use weft_model::{CollectTree as _, MacAddr};

use crate::{
    services::SERVICES_TABLE,
    sys::{
        link::{self, Link},
        namespace::Namespace,
        neighbour::Neighbour,
        netlink::{Message, NetlinkError, Subscription, decode},
        nft::{self, Netfilter, uapi::NFNLGRP_NFTABLES},
        reconcile::KernelError,
    },
    tables::ports,
};

/// The rtnetlink and nftables notifications of one namespace.
pub(crate) struct Events {
    route: Subscription,
    rules: Subscription,
    /// The port ids of the sockets whose rule changes are ignored.
    ignored: [u32; 2],
    /// Link notifications of the host namespace, for macvlan networks, whose parent links are
    /// there.
    parents: Option<Subscription>,
    /// Floating addresses, for which a new neighbour entry means a new owner.
    floating: BTreeSet<IpAddr>,
    suspects: Suspects,
}

/// Single objects that the kernel has reported as changed or deleted.
///
/// These notifications do not identify their cause, and most come from the agent's own changes.
/// Checking the objects is much cheaper than reading all tables.
#[derive(Debug, Default)]
pub(crate) struct Suspects {
    /// The names of the changed ports.
    pub(crate) ports: BTreeSet<String>,
    /// The MAC addresses of the deleted FDB entries.
    pub(crate) fdb: BTreeSet<MacAddr>,
    /// The interface indexes and addresses of the deleted neighbour entries.
    pub(crate) neighbours: BTreeSet<(u32, IpAddr)>,
}

/// The kind of kernel state that changed. If several nftables changes are queued, the one whose
/// variant is declared last is reported.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Change {
    /// The change affects only the objects in [`Suspects`], or state that every pass reads anyway.
    Suspects,
    /// Links, their FDB and neighbour entries, or routing rules, which must all be read again.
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
        let ignored = [own.port(); 2];
        rules.ignore_ports(ignored)?;
        Ok(Self {
            route,
            rules,
            ignored,
            parents: None,
            floating: BTreeSet::new(),
            suspects: Suspects::default(),
        })
    }

    /// Also ignores the rule changes made through the socket with this port id.
    pub(crate) fn ignore_sibling(&mut self, port: u32) -> Result<(), NetlinkError> {
        let ignored = [self.ignored[0], port];
        if ignored != self.ignored {
            self.rules.ignore_ports(ignored)?;
            self.ignored = ignored;
        }
        Ok(())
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
        self.floating = addresses.copied().collect_tree();
    }

    /// Returns the objects that have changed since the last call.
    pub(crate) fn take_suspects(&mut self) -> Suspects {
        mem::take(&mut self.suspects)
    }

    /// Waits for a change and drains pending notifications. Cancel-safe: only irrelevant
    /// notifications are ever consumed without being reported.
    pub(crate) async fn changed(&mut self) -> Change {
        let route =
            |message: Message<'_>| route_change(message, &self.floating, &mut self.suspects);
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

/// Classifies an rtnetlink notification, and adds its object to `suspects` if that can be checked
/// on its own. Returns `None` if the notification needs no pass.
fn route_change(
    message: Message<'_>,
    floating: &BTreeSet<IpAddr>,
    suspects: &mut Suspects,
) -> Option<Change> {
    match message.message_type() {
        // React to a new neighbour entry only if it is for a floating address, where it may mean a
        // new owner.
        libc::RTM_NEWNEIGH if !floating.is_empty() => {
            let entry: Neighbour = decode(message)?;
            let is_floating = entry.ip.is_some_and(|ip| floating.contains(&ip));
            (is_floating && entry.mac().is_some()).then_some(Change::Suspects)
        }
        // Ignore a bridge's offloads, which it recomputes whenever it gains or loses a port.
        libc::RTM_NEWLINK if link::is_offload_change(message.payload()) => None,
        libc::RTM_NEWLINK | libc::RTM_DELLINK => Some(suspects.note_link(message)),
        libc::RTM_DELNEIGH => Some(suspects.note_entry(message)),
        libc::RTM_DELNSID => Some(Change::Suspects),
        libc::RTM_DELRULE => Some(Change::Links),
        // A root qdisc may be a bandwidth limit. Reread the links, so that the fast path respects
        // it.
        libc::RTM_NEWQDISC | libc::RTM_DELQDISC => {
            let is_root = message.payload().get(TCM_PARENT) == Some(&[0xff; 4]);
            is_root.then_some(Change::Links)
        }
        _ => None,
    }
}

impl Suspects {
    /// Records a changed port. Any other link needs a full read, which is [`Change::Links`].
    fn note_link(&mut self, message: Message<'_>) -> Change {
        let Some(Link { name, .. }) = decode(message) else { return Change::Links };
        if !ports::is_host_name(&name) || !self.has_room() {
            return Change::Links;
        }
        self.ports.insert(name);
        Change::Suspects
    }

    /// Records a deleted FDB or neighbour entry. Returns [`Change::Links`] if that is not possible.
    fn note_entry(&mut self, message: Message<'_>) -> Change {
        let Some(entry): Option<Neighbour> = decode(message) else { return Change::Links };
        if !self.has_room() {
            return Change::Links;
        }

        if entry.header.family == AddressFamily::Bridge {
            let Some(mac) = entry.mac() else { return Change::Links };
            self.fdb.insert(mac);
        } else {
            let Some(ip) = entry.ip else { return Change::Links };
            self.neighbours.insert((entry.header.ifindex, ip));
        }
        Change::Suspects
    }

    fn has_room(&self) -> bool {
        self.ports.len() + self.fdb.len() + self.neighbours.len() < MAX_SUSPECTS
    }
}

fn rule_change(message: Message<'_>) -> Option<Change> {
    let table = nft::changed_table(&message)?;
    Some(if table == SERVICES_TABLE { Change::Services } else { Change::Rules })
}

/// The maximum number of changed objects that are checked one by one. With more, the pass rereads
/// all tables.
const MAX_SUSPECTS: usize = 256;
/// The position of `tcm_parent` in `struct tcmsg`. A root qdisc has all bits set.
const TCM_PARENT: std::ops::Range<usize> = 12..16;
const ROUTE_GROUPS: [u32; 6] = [
    libc::RTNLGRP_TC,
    libc::RTNLGRP_LINK,
    libc::RTNLGRP_NEIGH,
    libc::RTNLGRP_NSID,
    libc::RTNLGRP_IPV4_RULE,
    libc::RTNLGRP_IPV6_RULE,
];

#[cfg(test)]
mod tests {
    use std::{process::Command, thread, time::Duration};

    use nix::sched::{CloneFlags, unshare};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    #[ignore = "needs root: run `make test`"]
    async fn only_changes_beyond_ports_need_full_reread() {
        let namespace = Namespace::temporary().unwrap();
        let ip = |commands: &str| {
            let run =
                || Ok::<_, NetlinkError>(Command::new("sh").args(["-ec", commands]).status()?);
            assert!(namespace.run(run).unwrap().success(), "{commands}");
        };
        ip("ip link add br0 type bridge; ip link add v01 type veth peer name v02
            ip link add v03 master br0 type veth peer name v04; ip link set br0 address 02:00:00:00:00:01");
        let mut events = Events::open(&namespace, &Netfilter::open(&namespace).unwrap()).unwrap();
        let limit = Duration::from_secs(5);

        ip("ip neigh add 10.0.0.7 lladdr 02:00:00:00:00:07 dev v01; ip link set v02 master br0
            ip neigh del 10.0.0.7 dev v01");
        assert_eq!(timeout(limit, events.changed()).await, Ok(Change::Suspects));
        let Suspects { ports, neighbours, .. } = events.take_suspects();
        assert_eq!((ports, neighbours.len()), (["v02".to_owned()].into(), 1));

        ip("ip link set br0 mtu 1400");
        assert_eq!(timeout(limit, events.changed()).await, Ok(Change::Links));
    }

    #[tokio::test]
    #[ignore = "needs root: run `make test`"]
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
        own.commit(&[nft::new_table(nft::Table::bridge(SERVICES_TABLE))]).unwrap();
        add("weft-user");
        assert_eq!(next().await, Change::Rules);

        add(SERVICES_TABLE);
        add("weft");
        assert_eq!(next().await, Change::Services);
    }
}
