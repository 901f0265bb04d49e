//! Network policies, resolved by the core to address groups that the data plane turns into
//! nftables rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter,
    net::IpAddr,
};

use ipnet::IpNet;
use weft_model::{CollectTree as _, EndpointId, Label, MacAddr, PolicyPort, PortRange};

/// The verdicts for connections to and from local endpoints. Empty if the network has no policies.
///
/// An entry with a port overrides the entry without one. A connection without an entry is allowed.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkPolicy {
    /// The policy group of each source address. The same rules apply to all members of a group.
    /// Unlisted addresses in the network belong to [`UNKNOWN`](Self::UNKNOWN).
    pub groups: BTreeMap<IpAddr, u32>,
    /// The denied connections, each with the name of the policy that denies it. If the name
    /// includes an expiry time, the connections are only audited until that time, and denied
    /// afterwards.
    pub denied: BTreeMap<Connection, Label>,
    /// The connections that are allowed but recorded, each with the name of its audit policy.
    pub audited: BTreeMap<Connection, Label>,
    pub allowed: BTreeSet<Connection>,
    /// The names of the policies behind the entries of `allowed`.
    pub allowed_by: BTreeMap<Connection, Label>,
    pub egress: EgressPolicy,
    /// The verdict of each of the network's policies, including those that match no local endpoint.
    pub verdicts: BTreeMap<Label, Verdict>,
    /// Whether broadcast and multicast between endpoints are dropped, apart from ARP and neighbour
    /// discovery.
    pub drops_multicast: bool,
    /// Whether the kernel records [`Flows`](crate::Flows). Recording never affects a verdict.
    pub record: bool,
    /// The endpoint that has each address. When an address moves to another endpoint, its
    /// established connections are terminated.
    pub owners: BTreeMap<IpAddr, EndpointId>,
    /// The local addresses that the host may connect to, or `None` if the network has no access from
    /// the host. With access, the host's connections get the gateway's address as their source.
    ///
    /// It is part of the policy, so that a loss of access reaches the kernel in the same transaction
    /// as the deny policy that causes it.
    pub host_access: Option<BTreeSet<IpAddr>>,
}

/// A match on connections from a policy group to a local endpoint.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Connection {
    pub group: u32,
    pub to: IpAddr,
    pub port: Option<PolicyPort>,
}

/// The verdicts for connections that leave the network through its uplink.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct EgressPolicy {
    /// The policy group of each local endpoint. The key is a MAC address, so that the group also
    /// covers floating addresses and forwarded packets. Other senders belong to
    /// [`NetworkPolicy::UNKNOWN`].
    pub groups: BTreeMap<MacAddr, u32>,
    /// The class of each destination prefix, which is never zero. An address belongs to the class of
    /// the longest prefix that contains it. The same rules apply to all members of a class.
    pub classes: BTreeMap<IpNet, u32>,
    pub decisions: BTreeMap<EgressConnection, Decision>,
}

/// A match on connections from a policy group to a class of destinations.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct EgressConnection {
    pub group: u32,
    pub class: u32,
    pub port: Option<PolicyPort>,
}

/// An aligned block of ports, which one nftables element covers. Its first port is a multiple of
/// its size.
///
/// A port range is stored as a series of blocks, which do not overlap and number fewer than 200.
/// The entry for a block has the block's first port in `port`. The block's size is encoded by
/// adding `tag` to the entry's [`Connection::group`] or [`EgressConnection::class`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PortBlock {
    pub size: u16,
    pub tag: u32,
}

/// A verdict and the policy that is responsible for it.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Decision {
    pub verdict: Verdict,
    pub policy: Option<Label>,
}

/// The outcome of a connection attempt. If several policies match, the lowest verdict applies.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum Verdict {
    Allowed,
    Denied,
    /// Allowed, although an audit policy would deny it.
    Audited,
}

impl NetworkPolicy {
    /// The policy group of endpoints whose records have not reached this host yet.
    pub const UNKNOWN: u32 = 0;
    /// The policy group of the gateway and the VIPs, which are exempt from policies.
    pub const GATEWAY: u32 = 1;

    /// Returns the placeholder policy name under which flows allowed by a learning policy are
    /// recorded. The policy's own name is not used, because it is no longer known once the policy
    /// expires.
    pub fn learning() -> Label {
        Label::standing_for("learning")
    }

    /// Returns whether anything other than the host's access is set.
    pub fn has_policies(&self) -> bool {
        let Self {
            groups,
            denied,
            audited,
            allowed,
            allowed_by,
            egress,
            verdicts,
            drops_multicast,
            record,
            owners,
            host_access: _,
        } = self;

        let has_entries = !allowed.is_empty()
            || [denied, audited, allowed_by].iter().any(|entries| !entries.is_empty());
        let has_metadata = !groups.is_empty() || !verdicts.is_empty() || !owners.is_empty();
        let has_egress = *egress != EgressPolicy::default();

        *drops_multicast || *record || has_entries || has_metadata || has_egress
    }

    /// Turns host access on, and adds `open` to the addresses that the host may connect to.
    pub fn admit_host(&mut self, open: impl IntoIterator<Item = IpAddr>) {
        self.host_access.get_or_insert_default().extend(open);
    }

    /// Returns whether the host may connect to at least one address.
    pub fn admits_host(&self) -> bool {
        self.host_access.as_ref().is_some_and(|open| !open.is_empty())
    }

    pub fn admits_host_to(&self, ip: IpAddr) -> bool {
        self.host_access.as_ref().is_some_and(|open| open.contains(&ip))
    }

    /// Returns the addresses of local endpoints that have at least one deny rule.
    pub fn guarded(&self) -> BTreeSet<IpAddr> {
        self.denied.keys().map(|connection| connection.to).collect_tree()
    }

    /// Returns the entries of `audited`, `denied` and `allowed` as one table.
    pub fn decisions(&self) -> BTreeMap<Connection, Decision> {
        let entry = |verdict, connection: &Connection, policy: Option<&Label>| {
            (*connection, Decision { verdict, policy: policy.cloned() })
        };
        let audited = self.audited.iter().map(|(at, by)| entry(Verdict::Audited, at, Some(by)));
        let denied = self.denied.iter().map(|(at, by)| entry(Verdict::Denied, at, Some(by)));
        let allowed =
            self.allowed.iter().map(|at| entry(Verdict::Allowed, at, self.allowed_by.get(at)));
        audited.chain(denied).chain(allowed).collect_tree()
    }
}

impl EgressPolicy {
    /// The lowest class number for the addresses of cluster hosts. They have separate classes so
    /// that no domain policy can allow them. These classes exist exactly when the network has
    /// domain policies.
    pub const HOST_CLASS: u32 = 1 << 30;
    /// The lowest class number for domain policies. Such a class has no prefixes. Instead, it
    /// matches the addresses that DNS returned to each source ([`Admission`](crate::Admission)).
    pub const DOMAIN_CLASS: u32 = 1 << 31;

    pub fn has_domains(&self) -> bool {
        self.hosts().next().is_some()
    }

    /// Iterates over the addresses in a [host class](Self::HOST_CLASS).
    pub fn hosts(&self) -> impl Iterator<Item = IpAddr> {
        let hosts = self.classes.iter().filter(|(_, class)| **class >= Self::HOST_CLASS);
        hosts.map(|(prefix, _)| prefix.addr())
    }

    /// Iterates over the ports that domain policies open for `group`, in the order of the policies'
    /// names.
    pub fn domain_decisions(
        &self,
        group: u32,
    ) -> impl Iterator<Item = (Option<PolicyPort>, &Decision)> {
        let first = EgressConnection { group, class: Self::DOMAIN_CLASS, port: None };
        let all = self.decisions.range(first..).take_while(move |(at, _)| at.group == group);
        all.map(|(at, decision)| (at.port, decision))
    }
}

impl PortBlock {
    /// All sizes, in ascending order.
    pub const ALL: [Self; 3] = [
        Self { size: 1, tag: 0 },
        Self { size: 32, tag: 1 << 28 },
        Self { size: 1024, tag: 1 << 29 },
    ];
    /// The mask of the bits that hold a block's `tag`. Group and class numbers never use these
    /// bits.
    pub const TAGS: u32 = 3 << 28;

    /// Divides `range` into the fewest blocks, and returns each with its first port.
    pub fn cover(range: PortRange) -> impl Iterator<Item = (Self, PolicyPort)> {
        let (first, last) = range.ends();
        let mut next = Some(first.port);
        // Each step takes the largest block that starts at the next port and ends within the range.
        iter::from_fn(move || {
            let port = next.filter(|port| *port <= last.port)?;
            let fits = |block: &Self| {
                let is_aligned = port.get() % block.size == 0;
                let ends_in_range = last.port.get() - port.get() >= block.size - 1;
                is_aligned && ends_in_range
            };
            let block = Self::ALL.into_iter().rfind(fits)?;
            next = port.checked_add(block.size);
            Some((block, PolicyPort { port, ..first }))
        })
    }

    /// Returns the mask that turns a port into the first port of its block.
    pub fn mask(self) -> u16 {
        !(self.size - 1)
    }
}

impl Verdict {
    /// Returns the name of the verdict in output and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allowed => "allowed",
            Self::Denied => "denied",
            Self::Audited => "audited",
        }
    }
}
