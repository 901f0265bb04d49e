//! Compiles network policies into the verdicts that the kernel looks up for each connection.
//!
//! A verdict for every pair of endpoints would not scale. Sources that match the same policies
//! therefore form a *group*. The kernel maps a source address to its group, and then looks up the
//! group, the local destination and the port.

mod egress;
mod domains;
mod exposed_host;
mod groups;
mod published;
mod table;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
    sync::LazyLock,
};

use weft_desired::{Connection, NetworkPolicy, Verdict};
use weft_model::{
    CollectTree as _, Endpoint, Label, Match, Network, Node, NodeId, Policy, PolicyAction,
    PolicyPort, Selector,
};

pub use self::{
    domains::{NameRules, decide_named, gives_egress, host_addresses, refusing_name},
    exposed_host::{ExposedHost, SourcePlace},
};
use self::{
    exposed_host::is_host,
    groups::Groups,
    published::{PublishedPorts, Restrictions},
    table::Table,
};
use crate::{
    balancer::published_paths::published_ranges,
    cluster::Cluster,
    state::{EndpointState, LocalState},
};

/// The name of the implicit deny-all policy that represents `icc=false`.
pub const ISOLATION: &str = "icc-false";

static IMPLICIT: LazyLock<(Label, Policy)> =
    LazyLock::new(|| (Label::standing_for(ISOLATION), Policy::between_all(PolicyAction::Deny)));

/// The destination of a connection.
#[derive(Clone, Copy, Debug)]
pub enum Target<'a> {
    Endpoint(&'a Endpoint),
    /// An address that is reached through the network's uplink.
    Outside(IpAddr),
    /// Like `Outside`, for an address of the source's own host. [`decide`] recognises such an address
    /// itself while the source is running.
    Host(IpAddr),
}

/// The verdict for a connection that at least one policy matches.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ruling {
    pub verdict: Verdict,
    pub policy: Label,
    /// Whether the policy is known to match. If not, it applies only because an endpoint's identity
    /// is incomplete.
    pub is_certain: bool,
}

/// Iterates over the policies of `network`, including the implicit policy for `icc=false`.
pub fn all_policies<'a>(
    cluster: &'a Cluster,
    network: &Network,
) -> impl Iterator<Item = (&'a Label, &'a Policy)> + use<'a> {
    let isolation = network.options.isolated.then(|| (&IMPLICIT.0, &IMPLICIT.1));
    cluster.policies(network.id).chain(isolation)
}

/// Iterates over the addresses that `--to-host` stands for on `node`.
pub fn own_addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    node.addresses.iter().copied().chain([node.vtep.ip(), node.address.ip()])
}

/// Returns the verdict for a new connection, or `None` if no policy matches it.
///
/// A `port` of `None` stands for traffic without ports, such as an ICMP echo.
pub fn decide(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    to: Target<'_>,
    port: Option<PolicyPort>,
) -> Option<Ruling> {
    // A policy with `--to-host` covers only the addresses of the host that `from` runs on.
    let is_own_host = |ip| {
        let host = node_of(cluster, from).and_then(|node| cluster.node(node));
        host.is_some_and(|host| own_addresses(host).any(|own| own == ip))
    };

    let direct = ruling(cluster, network, from, port, |policy| match to {
        Target::Endpoint(to) => {
            policy.destination().map_or(Match::No, |selector| test(cluster, selector, Some(to)))
        }
        Target::Outside(ip) if policy.is_to_host() => is_own_host(ip).into(),
        Target::Host(_) if policy.is_to_host() => Match::Yes,
        Target::Outside(ip) | Target::Host(ip) => {
            (policy.covers_address(ip) || policy.is_learning()).into()
        }
    });

    let as_egress = match to {
        Target::Endpoint(to) => ruling_as_egress(cluster, network, (from, to), port),
        Target::Outside(_) | Target::Host(_) => None,
    };
    // Choose the stricter ruling: a deny, then an audit, then an allow.
    let rulings = direct.into_iter().chain(as_egress);
    rulings.min_by_key(|ruling| (ruling.verdict == Verdict::Allowed, ruling.verdict))
}

/// Returns the verdict of the egress policies for a connection from a container to an exposed host.
/// Returns `None` for other ends, or if no policy matches.
fn ruling_as_egress(
    cluster: &Cluster,
    network: &Network,
    (from, to): (&Endpoint, &Endpoint),
    port: Option<PolicyPort>,
) -> Option<Ruling> {
    if is_host(from) || !is_host(to) {
        return None;
    }

    let node = node_of(cluster, to);
    let host = ExposedHost::of(to, node.and_then(|node| cluster.node(node)))?;
    let place = SourcePlace::this_host_if(node.is_some() && node == node_of(cluster, from));
    ruling(cluster, network, from, port, |policy| {
        host.is_reached_by(policy, place, |selector| test(cluster, selector, Some(to)))
    })
}

/// Returns the node that has `endpoint`, unless the endpoint is gone.
fn node_of(cluster: &Cluster, endpoint: &Endpoint) -> Option<NodeId> {
    let mut running = cluster.endpoints(endpoint.network);
    running.find(|placed| placed.endpoint.id == endpoint.id).map(|placed| placed.node)
}

/// Returns the verdict for a connection from `from`, or `None` if no policy matches it. `reaches`
/// tests whether a policy selects the connection's destination.
fn ruling(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    port: Option<PolicyPort>,
    reaches: impl Fn(&Policy) -> Match,
) -> Option<Ruling> {
    let matches = |policy: &Policy| match test(cluster, &policy.from, Some(from)) {
        Match::No => Match::No,
        source => source.and(reaches(policy)),
    };

    // Combine the policies that select both ends into a table of verdicts, and look up the port.
    let applying =
        all_policies(cluster, network).filter(|(_, policy)| applies(policy, matches(policy)));
    let applying: BTreeMap<_, _> = applying.collect_tree();
    let (verdict, name) =
        Table::of(applying.iter().map(|(name, policy)| (*name, *policy))).get(port)?;
    let policy = applying[name];

    Some(Ruling {
        // A learning policy lets the connection pass and records it, so report it as audited. The
        // table holds the denial that will apply once the policy expires.
        verdict: if policy.is_learning() { Verdict::Audited } else { verdict },
        policy: name.clone(),
        is_certain: matches(policy).is_certain(),
    })
}

/// Returns the name of a policy that denies a connection between two endpoints, or `None` if the
/// connection is allowed. See [`decide`].
pub fn refusing(
    cluster: &Cluster,
    network: &Network,
    (from, to): (&Endpoint, &Endpoint),
    port: Option<PolicyPort>,
) -> Option<Label> {
    let ruling = decide(cluster, network, from, Target::Endpoint(to), port)?;
    (ruling.verdict == Verdict::Denied).then_some(ruling.policy)
}

/// Compiles the network's policies for connections to and from the endpoints of host `me`.
///
/// Sources that match the same policies form one group. Any endpoint that may claim a floating
/// address can use it at any time, so that address gets the strictest of their verdicts.
pub(crate) fn network_policy(
    me: NodeId,
    cluster: &Cluster,
    state: &LocalState,
    network: &Network,
) -> NetworkPolicy {
    let by_name: BTreeMap<_, _> = all_policies(cluster, network).collect();
    if by_name.is_empty() {
        return NetworkPolicy::default();
    }
    let own_host = OwnHost::of(cluster.node(me), state, network);
    let policies = Policies::new(cluster, by_name, own_host);

    let Holders { sources, destinations } = Holders::of(cluster, state, network);
    // A container could bypass a deny by connecting to a port that its target publishes on a host.
    // List the published ports only if a policy denies connections between endpoints.
    let paths = if policies.denies_between_endpoints() && !network.internal {
        published_ranges(me, cluster, state, network)
    } else {
        Vec::new()
    };

    let mut result = NetworkPolicy {
        egress: egress::compile(cluster.node(me), &policies, &paths, state, network),
        verdicts: policies
            .by_name
            .iter()
            .map(|(name, policy)| ((*name).clone(), table::verdict(policy)))
            .collect(),
        // An application that an allow policy admits may need multicast to find its peers.
        drops_multicast: network.options.isolated && !policies.allows_between_endpoints(),
        record: true,
        ..NetworkPolicy::default()
    };

    // With `weft expose`, this host has an address in the network, and its published ports can be
    // reached there too.
    let exposed = PublishedPorts::of(&policies, &paths, |ip| destinations.contains_key(ip));
    let groups = group_sources(&mut result, sources, &policies, &exposed);

    // The gateways and the VIPs form a special group.
    let gateways = network.pools.iter().map(|pool| pool.gateway);
    let vips = cluster.services(network.id).flat_map(|service| service.vips).copied();
    result.groups.extend(gateways.chain(vips).map(|ip| (ip, NetworkPolicy::GATEWAY)));

    // Add the verdicts from each group to each local address.
    for (receiver, ips) in Receiver::group(&policies, &exposed, destinations) {
        for (group, senders) in groups.iter() {
            if let Some(table) = receiver.table_for(senders, &policies, &exposed) {
                add_verdicts(&mut result, group, &ips, &table);
            }
        }
    }
    result.allowed = result.allowed_by.keys().copied().collect_tree();
    result
}

/// Records the owner and the group of each source address in `result`, and returns the groups.
/// There is always a group for the sources of unknown identity.
fn group_sources<'a>(
    result: &mut NetworkPolicy,
    sources: BTreeMap<IpAddr, Vec<Option<&Endpoint>>>,
    policies: &Policies<'a>,
    exposed: &PublishedPorts<'a>,
) -> Groups<BTreeSet<Sender<'a>>> {
    let unknown_sender = Sender::new(policies, exposed, None);
    let mut groups = Groups::new(BTreeSet::from([unknown_sender]));
    for (ip, holders) in sources {
        if let Some(owner) = holders.iter().flatten().next() {
            result.owners.insert(ip, owner.id);
        }
        let senders = holders.into_iter().map(|holder| Sender::new(policies, exposed, holder));
        result.groups.insert(ip, groups.id(senders.collect_tree()));
    }
    groups
}

/// Adds the entries of `table` for the connections from `group` to each of `ips`.
fn add_verdicts(result: &mut NetworkPolicy, group: u32, ips: &[IpAddr], table: &Table<'_>) {
    for (tag, port, (verdict, name)) in table.entries() {
        let entries = match verdict {
            Verdict::Allowed => &mut result.allowed_by,
            Verdict::Denied => &mut result.denied,
            Verdict::Audited => &mut result.audited,
        };
        for &to in ips {
            entries.insert(Connection { group: group | tag, to, port }, name.clone());
        }
    }
}

/// Everything that determines the verdicts for the connections from one endpoint.
#[derive(Eq, Hash, Ord, PartialEq, PartialOrd)]
struct Sender<'a> {
    policies: Names<'a>,
    restrictions: Restrictions<'a>,
    /// The policies for the endpoint's egress to this host's exposed address.
    to_own_host: Names<'a>,
}

impl<'a> Sender<'a> {
    fn new(
        policies: &Policies<'a>,
        exposed: &PublishedPorts<'a>,
        endpoint: Option<&Endpoint>,
    ) -> Self {
        let selecting = policies.with_source(endpoint);
        let restrictions = exposed.restrictions(policies, &selecting, endpoint);
        Self { policies: selecting, restrictions, to_own_host: policies.to_own_host(endpoint) }
    }
}

/// Everything that determines the verdicts for the connections to one local address.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Receiver<'a> {
    /// The policies of each endpoint that may use the address.
    holders: BTreeSet<Names<'a>>,
    /// The ports that are published on the address, as indexes into the list in `PublishedPorts`.
    ports: BTreeSet<usize>,
    /// Whether the address is the host's own, from `weft expose`.
    is_own_host: bool,
}

impl<'a> Receiver<'a> {
    /// Groups the `destinations` that get the same verdicts, so that each table is computed once.
    fn group(
        policies: &Policies<'a>,
        exposed: &PublishedPorts<'a>,
        destinations: BTreeMap<IpAddr, Vec<Option<&Endpoint>>>,
    ) -> BTreeMap<Self, Vec<IpAddr>> {
        let mut receivers: BTreeMap<Self, Vec<IpAddr>> = BTreeMap::new();
        for (ip, holders) in destinations {
            let is_own_host = holders.iter().flatten().any(|holder| is_host(holder));
            let holders =
                holders.into_iter().map(|holder| policies.with_destination(holder)).collect_tree();
            let ports = exposed.by_address.get(&ip).cloned().unwrap_or_default();
            receivers.entry(Self { holders, ports, is_own_host }).or_default().push(ip);
        }
        receivers
    }

    /// Returns, for each port, the strictest verdict for a connection from any of `senders` to any
    /// endpoint that may use this address.
    fn table_for(
        &self,
        senders: &BTreeSet<Sender<'a>>,
        policies: &Policies<'a>,
        exposed: &PublishedPorts<'a>,
    ) -> Option<Table<'a>> {
        let pairs = senders
            .iter()
            .flat_map(|sender| self.holders.iter().map(move |holder| (sender, holder)));
        let tables = pairs.map(|(sender, holder)| {
            let mut table = policies.table(&(&sender.policies & holder));
            if self.is_own_host {
                table = table.strictest(policies.table(&sender.to_own_host));
            }
            exposed.restrict(table, &self.ports, &sender.restrictions)
        });
        tables.reduce(Table::strictest)
    }
}

/// The endpoints that may use each address. `None` is an endpoint of unknown identity.
#[derive(Default)]
struct Holders<'a> {
    sources: BTreeMap<IpAddr, Vec<Option<&'a Endpoint>>>,
    /// The local endpoints that may receive connections on each address.
    destinations: BTreeMap<IpAddr, Vec<Option<&'a Endpoint>>>,
}

impl<'a> Holders<'a> {
    /// Collects the endpoints of `network` by each address that they have or may claim.
    ///
    /// Sources are local and remote endpoints, whereas destinations are only local. A holder of
    /// `None` is an orphan, whose identity is unknown.
    fn of(cluster: &'a Cluster, state: &'a LocalState, network: &'a Network) -> Self {
        let mut holders = Self::default();
        // Use the local state, because an attaching endpoint is not published yet but must already
        // be protected.
        let (leaving, staying): (Vec<_>, Vec<_>) = state
            .endpoints
            .of(network.id)
            .partition(|local| local.state == EndpointState::Detaching);
        for endpoint in staying.iter().map(|local| &local.endpoint) {
            for ip in endpoint.usable_ips(network) {
                holders.destinations.entry(ip).or_default().push(Some(endpoint));
            }
        }
        holders.sources.clone_from(&holders.destinations);

        let remote = cluster.endpoints(network.id).map(|placed| placed.endpoint);
        let is_local = |endpoint: &Endpoint| {
            let local = state.endpoints.get(endpoint.id);
            local.is_some_and(|local| local.endpoint.network == network.id)
                || state.endpoints.orphans.contains_key(&endpoint.id)
        };
        for endpoint in remote.filter(|endpoint| !is_local(endpoint)) {
            for ip in endpoint.usable_ips(network) {
                holders.sources.entry(ip).or_default().push(Some(endpoint));
            }
        }

        // Endpoints that are being detached and orphans can still receive connections, so policies
        // must protect them too. Skip an address that already has a new owner.
        for endpoint in leaving.iter().map(|local| &local.endpoint) {
            for ip in endpoint.usable_ips(network) {
                holders.destinations.entry(ip).or_insert_with(|| vec![Some(endpoint)]);
            }
        }
        let orphans =
            state.endpoints.orphans.values().filter(|orphan| orphan.network == network.id);
        for ip in orphans.flat_map(|orphan| &orphan.ips) {
            holders.destinations.entry(*ip).or_insert_with(|| vec![None]);
        }
        holders
    }
}

/// This host, if it has its own endpoint on the network.
struct OwnHost<'a> {
    addresses: ExposedHost,
    endpoint: &'a Endpoint,
    state: &'a LocalState,
}

impl<'a> OwnHost<'a> {
    fn of(node: Option<&Node>, state: &'a LocalState, network: &Network) -> Option<Self> {
        state.endpoints.of(network.id).find_map(|local| {
            let addresses = ExposedHost::of(&local.endpoint, node)?;
            Some(Self { addresses, endpoint: &local.endpoint, state })
        })
    }
}

/// The names of some of a network's policies.
type Names<'a> = BTreeSet<&'a Label>;

/// Policies, grouped by the selector of one end. Many policies share a selector, which is then
/// tested only once for each endpoint.
type BySelector<'a> = HashMap<&'a Selector, Vec<(&'a Label, &'a Policy)>>;

/// A network's policies, with the cluster state that their selectors refer to.
struct Policies<'a> {
    cluster: &'a Cluster,
    by_name: BTreeMap<&'a Label, &'a Policy>,
    /// The policies between endpoints, by each of their ends.
    by_source: BySelector<'a>,
    by_destination: BySelector<'a>,
    egress_by_source: BySelector<'a>,
    own_host: Option<OwnHost<'a>>,
}

impl<'a> Policies<'a> {
    fn new(
        cluster: &'a Cluster,
        by_name: BTreeMap<&'a Label, &'a Policy>,
        own_host: Option<OwnHost<'a>>,
    ) -> Self {
        let mut by_source = BySelector::new();
        let mut by_destination = BySelector::new();
        let mut egress_by_source = BySelector::new();
        for (&name, &policy) in &by_name {
            if let Some(destination) = policy.destination() {
                by_source.entry(&policy.from).or_default().push((name, policy));
                by_destination.entry(destination).or_default().push((name, policy));
            }
            if policy.is_egress() {
                egress_by_source.entry(&policy.from).or_default().push((name, policy));
            }
        }
        Self { cluster, by_name, by_source, by_destination, egress_by_source, own_host }
    }

    /// Returns whether any policy denies connections from one endpoint to another.
    fn denies_between_endpoints(&self) -> bool {
        self.by_name
            .values()
            .any(|policy| policy.action == PolicyAction::Deny && !policy.is_egress())
    }

    /// Returns whether any policy allows connections from one endpoint to another.
    fn allows_between_endpoints(&self) -> bool {
        self.by_name
            .values()
            .any(|policy| policy.action == PolicyAction::Allow && policy.destination().is_some())
    }

    /// Returns the policies for the egress of `source` to this host's exposed address. There are
    /// none if the source is another host, because egress policies apply only to containers.
    fn to_own_host(&self, source: Option<&Endpoint>) -> Names<'a> {
        let Some(host) = &self.own_host else { return Names::new() };
        if source.is_some_and(is_host) {
            return Names::new();
        }

        let is_local = source.is_some_and(|source| host.state.endpoints.get(source.id).is_some());
        let place = SourcePlace::this_host_if(is_local);
        let selects_host = |selector: &Selector| self.test(selector, Some(host.endpoint));
        self.applying(|policy| {
            let reaches = host.addresses.is_reached_by(policy, place, selects_host);
            self.test(&policy.from, source).and(reaches)
        })
    }

    /// Returns the policies for connections from `endpoint` to other endpoints.
    fn with_source(&self, endpoint: Option<&Endpoint>) -> Names<'a> {
        self.selecting(&self.by_source, endpoint)
    }

    /// Returns the policies for connections to `endpoint`.
    fn with_destination(&self, endpoint: Option<&Endpoint>) -> Names<'a> {
        self.selecting(&self.by_destination, endpoint)
    }

    /// Returns the policies in `index` that apply to `endpoint`.
    fn selecting(&self, index: &BySelector<'a>, endpoint: Option<&Endpoint>) -> Names<'a> {
        let tested =
            index.iter().map(|(selector, policies)| (self.test(selector, endpoint), policies));
        let mut names = Vec::new();
        for (matches, policies) in tested.filter(|(matches, _)| matches.is_possible()) {
            let applying = policies.iter().filter(|(_, policy)| applies(policy, matches));
            names.extend(applying.map(|(name, _)| *name));
        }
        // The policies of each selector are in order, so sorting is faster than inserting each.
        names.into_iter().collect()
    }

    /// Returns the policies that apply according to `matches`.
    fn applying(&self, matches: impl Fn(&Policy) -> Match) -> Names<'a> {
        self.by_name
            .iter()
            .filter(|(_, policy)| applies(policy, matches(policy)))
            .map(|(name, _)| *name)
            .collect_tree()
    }

    fn test(&self, selector: &Selector, endpoint: Option<&Endpoint>) -> Match {
        test(self.cluster, selector, endpoint)
    }

    fn table(&self, names: &Names<'a>) -> Table<'a> {
        Table::of(names.iter().map(|name| (*name, self.by_name[name])))
    }
}

/// Returns whether `policy` applies, given the result of its selectors. To fail closed, a deny
/// policy applies if it may match, and an allow policy only if it certainly does.
fn applies(policy: &Policy, matches: Match) -> bool {
    match policy.action {
        PolicyAction::Allow => matches.is_certain(),
        PolicyAction::Deny => matches.is_possible(),
    }
}

/// Tests a selector. An `endpoint` of `None` has no record, so it could be any endpoint.
fn test(cluster: &Cluster, selector: &Selector, endpoint: Option<&Endpoint>) -> Match {
    match endpoint {
        Some(endpoint) => selector.matches(cluster.identity(endpoint)),
        None if selector.is_any() => Match::Yes,
        None => Match::Unknown,
    }
}
