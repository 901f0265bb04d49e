//! Decides how to handle a container's queries for external names, by combining the rules of all
//! its networks. Performs no I/O.

use std::{
    net::{IpAddr, SocketAddr},
    slice,
};

use weft_control::{
    Snapshot,
    projection::{NameRules, host_addresses},
    request::Sandbox,
    state::{EndpointState, LocalEndpoint},
};
use weft_desired::Admission;
use weft_host::container::labels::{DNS_LABEL, ENGINE_DNS_LABEL};
use weft_model::{
    Egress, Endpoint, EndpointId, Label, Network, NetworkId, Pending, Policy, is_admissible,
};

use crate::dns::{DNS_PORT, lookups::Source, sandboxes::resolvers};

/// The sender of a query.
#[derive(Debug, Default)]
pub(super) struct Client {
    /// The endpoint that has the query's source address, if it is known.
    pub(super) endpoint: Option<EndpointId>,
    /// The container's endpoints on networks with egress.
    pub(super) attachments: Vec<Attachment>,
    pub(super) upstream: Upstream,
    /// The lookup policies of all of the container's networks. They allow names to be resolved, but
    /// admit no addresses.
    resolving: Vec<Policy>,
    /// Whether the container may resolve only the names of its domain and lookup policies.
    is_closed: bool,
    /// Whether the container's identity, and with it the rules, may be about to change.
    is_pending: bool,
    /// Whether Docker has yet to report the servers in `upstream`.
    lacks_servers: bool,
}

/// The DNS rules for a container on one of its networks.
#[derive(Debug)]
pub(super) struct Attachment {
    pub(super) source: Source,
    /// The domain policies that select the container, each with its name. They allow connections to
    /// the addresses that their domains resolve to.
    pub(super) admitting: Vec<(Label, Policy)>,
    /// Whether a connection to an address that is not admitted may be denied.
    pub(super) is_enforced: bool,
    /// The deny policy that is reported as the cause of a refused query. Set only on the networks
    /// that have domain policies for the container, if any has them.
    pub(super) refusing: Option<Label>,
}

/// The namespace from which a container's external queries are forwarded, and the servers they go
/// to.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) enum Upstream {
    /// Use the DNS listener's normal upstream servers, because no deny or audit policy for egress
    /// selects the container.
    #[default]
    Unrestricted,
    /// Forward from the host's namespace to these servers, or to the host's servers if the list is
    /// empty. The container's policies cannot drop such a query, and the container cannot forge its
    /// answer.
    Host(Vec<SocketAddr>),
    /// Forward from the sandbox, because the host cannot or must not query this server. The
    /// addresses in the answers are not admitted.
    Sandbox(SocketAddr),
}

impl Upstream {
    /// Chooses where to forward the queries of the container that has `endpoints` and is configured
    /// to use `servers`. It `is_restricted` if a deny or audit policy for egress selects it.
    fn choose(
        snapshot: &Snapshot,
        endpoints: &[(&Endpoint, &Network)],
        servers: Vec<SocketAddr>,
        is_restricted: bool,
    ) -> Self {
        let sandbox_only_server =
            servers.iter().copied().find(|server| needs_sandbox(snapshot, endpoints, *server));
        match sandbox_only_server {
            Some(server) => Self::Sandbox(server),
            // Query from the host, so that the container cannot forge the answers.
            None if is_restricted => Self::Host(servers),
            // Keep the normal servers if only allow policies apply, because other servers could
            // break a lookup.
            None => Self::Unrestricted,
        }
    }
}

impl Client {
    /// Identifies the sender of a query that came from `address` in `network`.
    pub(super) fn at(snapshot: &Snapshot, (network, address): (NetworkId, IpAddr)) -> Self {
        let Some(network) = snapshot.cluster.network(network) else { return Self::default() };
        match sender(snapshot, network, address) {
            Some(local) => Self::of(snapshot, local),
            None => {
                let rules = NameRules::of(&snapshot.cluster, network, None);
                let is_closed = NameRules::limit_names(slice::from_ref(&rules));
                let resolving = rules.resolving.iter().map(|(_, rule)| (*rule).clone()).collect();
                Self { resolving, is_closed, is_pending: true, ..Self::default() }
            }
        }
    }

    /// Combines the rules for all endpoints of the container that has `local`.
    pub(super) fn of(snapshot: &Snapshot, local: &LocalEndpoint) -> Self {
        // Egress policies do not apply to the host, because its connections use no uplink.
        if local.sandbox == Sandbox::Host {
            return Self::default();
        }
        let endpoints = endpoints_of_container(snapshot, local);
        let mut client = Self {
            endpoint: Some(local.endpoint.id),
            is_pending: endpoints
                .iter()
                .any(|(endpoint, _)| Pending::of(&endpoint.labels).is_some()),
            ..Self::default()
        };

        let mut sources = Vec::new();
        let mut by_network = Vec::new();
        for &(endpoint, network) in endpoints.iter().filter(|(_, network)| !network.internal) {
            let Some(address) = endpoint.ips().next() else { continue };
            sources.push(Source { endpoint: endpoint.id, network: network.id, address });

            // The node's state keeps the route beside the endpoint, not in it as the records do.
            let stored = snapshot.state.endpoints.by_id.get(&endpoint.id);
            let default_route = stored.is_some_and(|local| local.default_route);
            let routed = Endpoint { default_route, ..endpoint.clone() };
            by_network.push(NameRules::of(&snapshot.cluster, network, Some(&routed)));
        }
        client.is_closed = NameRules::limit_names(&by_network);

        let has_domains = by_network.iter().any(|rules| rules.has_domains);
        for (source, rules) in sources.into_iter().zip(&by_network) {
            // Report a refusal on the network where the operator lists the container's domains.
            let refusing = rules.closed_by.filter(|_| rules.has_domains || !has_domains);
            client.attachments.push(Attachment::new(source, rules, refusing));
            client.resolving.extend(rules.resolving.iter().map(|(_, rule)| (*rule).clone()));
        }

        let is_restricted = by_network.iter().any(|rules| rules.is_restricted);
        if has_domains || is_restricted {
            let is_engine = matches!(local.sandbox, Sandbox::Engine(_));
            let dns_label = if is_engine { ENGINE_DNS_LABEL } else { DNS_LABEL };
            let servers = configured_servers(&endpoints, dns_label);
            client.upstream = Upstream::choose(snapshot, &endpoints, servers, is_restricted);
            client.lacks_servers = is_engine && client.is_pending;
        }
        client
    }

    /// Returns whether the container uses the normal upstream servers and no domain policy admits
    /// addresses for it.
    pub(super) fn is_unrestricted(&self) -> bool {
        self.upstream == Upstream::Unrestricted
            && self.attachments.iter().all(|attachment| attachment.admitting.is_empty())
    }

    /// Returns whether a policy admits the addresses of `name`.
    pub(super) fn covers(&self, name: &str) -> bool {
        let mut policies = self.attachments.iter().flat_map(|attachment| &attachment.admitting);
        policies.any(|(_, policy)| policy.covers_name(name))
    }

    /// Returns whether the container is limited to the names in its policies, and none matches
    /// `name`.
    pub(super) fn refuses(&self, name: &str) -> bool {
        self.is_closed
            && !self.covers(name)
            && !self.resolving.iter().any(|rule| rule.resolves(name))
    }

    /// Returns whether a policy matches a name of the form `_SERVICE._PROTOCOL.domain` (RFC 2782).
    pub(super) fn allows_srv_of(&self, domain: &str) -> bool {
        let matches = |pattern: String| matches_srv_of(&pattern, domain);
        let admitting = self
            .attachments
            .iter()
            .flat_map(|attachment| &attachment.admitting)
            .map(|(_, rule)| rule);
        admitting.chain(&self.resolving).flat_map(Policy::egress).any(|egress| match egress {
            Egress::Domains(patterns) => patterns.iter().map(ToString::to_string).any(matches),
            Egress::Lookups(patterns) => patterns.iter().map(ToString::to_string).any(matches),
            Egress::Ranges(_) | Egress::Host => false,
        })
    }

    /// Returns whether a query for `name` should wait, because the result depends on container
    /// labels or DNS servers that are not known yet.
    pub(super) fn is_undecided(&self, name: &str) -> bool {
        self.lacks_servers || (self.is_pending && self.refuses(name))
    }
}

impl Attachment {
    fn new(source: Source, rules: &NameRules<'_>, refusing: Option<&Label>) -> Self {
        let admitting = rules.admitting.iter().map(|&(name, rule)| (name.clone(), rule.clone()));
        Self {
            source,
            admitting: admitting.collect(),
            is_enforced: rules.is_enforced,
            refusing: refusing.cloned(),
        }
    }

    /// Returns one admission of `address` for each domain policy that matches `name`.
    pub(super) fn admissions(
        &self,
        name: &str,
        address: IpAddr,
    ) -> impl Iterator<Item = Admission> {
        let covering = self.admitting.iter().filter(move |(_, policy)| policy.covers_name(name));
        covering.map(move |(policy, _)| Admission {
            address,
            name: name.to_owned(),
            policy: policy.clone(),
            is_replay: false,
        })
    }
}

/// Returns the endpoints in the sandbox of `local` that are not leaving, each with its network.
fn endpoints_of_container<'a>(
    snapshot: &'a Snapshot,
    local: &LocalEndpoint,
) -> Vec<(&'a Endpoint, &'a Network)> {
    let mut endpoints = Vec::new();
    for LocalEndpoint { endpoint, state, .. } in snapshot.state.endpoints.by_id.values() {
        if endpoint.sandbox == local.endpoint.sandbox
            && *state != EndpointState::Detaching
            && let Some(network) = snapshot.cluster.network(endpoint.network)
        {
            endpoints.push((endpoint, network.as_ref()));
        }
    }
    endpoints
}

/// Returns the DNS servers of the first endpoint that lists any in the label `key`.
fn configured_servers(endpoints: &[(&Endpoint, &Network)], key: &str) -> Vec<SocketAddr> {
    let mut lists = endpoints.iter().map(|(endpoint, _)| resolvers(endpoint, key));
    lists.find(|servers| !servers.is_empty()).unwrap_or_default()
}

/// Returns whether `server` may be queried only from inside the container that has `endpoints`.
fn needs_sandbox(
    snapshot: &Snapshot,
    endpoints: &[(&Endpoint, &Network)],
    server: SocketAddr,
) -> bool {
    let ip = server.ip().to_canonical();
    let is_in_container = ip.is_loopback() || ip.is_unspecified();
    let is_on_its_network = endpoints.iter().any(|(_, network)| network.pool_of(ip).is_some());
    // Never query a non-DNS port on a host or its link from the host's namespace. A container could
    // otherwise use its DNS label to make the agent send packets there.
    let is_host_service = server.port() != DNS_PORT
        && (!is_admissible(ip) || host_addresses(&snapshot.cluster).contains(&ip));

    is_in_container || is_on_its_network || is_host_service || is_open_to_host(snapshot, ip)
}

/// Returns whether `pattern` has the form `*.domain`, `*._tcp.domain` or `_sip._tcp.domain`.
fn matches_srv_of(pattern: &str, domain: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('.') else { return false };
    if first == "*" && rest == domain {
        return true;
    }

    let mut protocols = ["_tcp.", "_udp.", "_tls.", "_sctp."].into_iter();
    first.starts_with(['_', '*'])
        && protocols.any(|protocol| rest.strip_prefix(protocol) == Some(domain))
}

/// Finds the local endpoint that the anti-spoofing rules allow to send from `address`, preferring
/// one that is not being detached. Returns `None` if there is no match or the match is ambiguous.
fn sender<'a>(
    snapshot: &'a Snapshot,
    network: &Network,
    address: IpAddr,
) -> Option<&'a LocalEndpoint> {
    let is_link_local = matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    let is_routed = network.pool_of(address).is_none() && !is_link_local;
    let candidates = snapshot.state.endpoints.of(network.id).filter(|local| {
        let owns_address = local.endpoint.usable_ips(network).any(|ip| ip == address);
        owns_address || (is_routed && local.endpoint.forwards())
    });

    let (leaving, staying): (Vec<_>, Vec<_>) =
        candidates.partition(|local| local.state == EndpointState::Detaching);
    match (&staying[..], &leaving[..]) {
        ([only], _) | ([], [only]) => Some(only),
        _ => None,
    }
}

/// Returns whether `ip` is in a network with host access, on which the host has no endpoint and
/// therefore connects from the gateway address.
///
/// The agent must not query such a server from the host's namespace. A container on another network
/// could otherwise reach that network by naming the server as its DNS server.
fn is_open_to_host(snapshot: &Snapshot, ip: IpAddr) -> bool {
    snapshot.cluster.networks().any(|network| {
        network.host_access
            && network.pool_of(ip).is_some()
            && snapshot.state.endpoints.of(network.id).all(|local| local.sandbox != Sandbox::Host)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::{prelude::*, sample};
    use serde_json::json;
    use weft_control::{
        fixture::{self, Builder, network, node_id, state_with},
        projection::refusing_name,
        state::LocalState,
    };
    use weft_model::{Labels, PolicyRecord, Revision};

    use super::*;

    /// Returns a snapshot in which `web` has an endpoint on each network, with `labels`. Only the
    /// first network has policies: a deny of all egress, and one domain for `web`.
    fn snapshot(networks: &[Network], labels: &[(&str, &str)]) -> Snapshot {
        let deny = fixture::policy(json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]}));
        let allow =
            json!({"action": "allow", "from": {"name": "web"}, "to_domain": ["example.com"]});
        with_policies(networks, labels, &[(0, fixture::policy(allow)), (0, deny)])
    }

    /// Like [`snapshot`], with `policies` on the networks that have these indexes.
    fn with_policies(
        networks: &[Network],
        labels: &[(&str, &str)],
        policies: &[(usize, Policy)],
    ) -> Snapshot {
        let (mut cluster, mut state) = (Builder::default().node(1), LocalState::default());
        for (n, network) in (1..).zip(networks) {
            let ip = format!("10.{n}.0.8");
            cluster = cluster.network(1, network).endpoint(1, network, "web", &ip);
            let own = state_with(network, "web", &ip);
            state.endpoints.by_id.extend(own.endpoints.by_id);
        }
        let labels: Labels =
            labels.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        for local in state.endpoints.by_id.values_mut() {
            (local.endpoint.sandbox, local.endpoint.labels) = ("7".into(), labels.clone());
        }
        let cluster = cluster.change(1, |own| {
            for (n, (network, policy)) in policies.iter().enumerate() {
                let name: Label = format!("policy-{n}").parse().unwrap();
                let (state, writer) = (Revision::Defined(policy.clone()), node_id(1));
                let record =
                    PolicyRecord { name: name.clone(), revision: 1, writer, state, history: None };
                own.policies.entry(networks[*network].id).or_default().insert(name, record);
            }
        });
        Snapshot {
            me: node_id(1),
            cluster: Arc::new(cluster.build()),
            state: Arc::new(state),
            warming_up: false,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: [].into(),
        }
    }

    fn client(networks: &[Network], labels: &[(&str, &str)], from: &str) -> Client {
        Client::at(&snapshot(networks, labels), (networks[0].id, from.parse().unwrap()))
    }

    /// Generates a policy with one of the `destinations`, and the index of its network.
    fn policy(
        action: &'static str,
        destinations: &'static [(&str, &str)],
    ) -> impl Strategy<Value = (usize, Policy)> {
        (0..2_usize, sample::select(destinations)).prop_map(move |(network, (key, value))| {
            (network, fixture::policy(json!({"action": action, key: [value]})))
        })
    }

    const ALLOWED: [(&str, &str); 6] = [
        ("to_domain", "a.example"),
        ("to_domain", "*.b.example"),
        ("to_cidr", "192.0.2.0/24"),
        ("to_cidr", "0.0.0.0/0"),
        ("resolve", "c.example"),
        ("resolve", "*"),
    ];

    proptest! {
        /// The exception is a container's first domain policy, for which weft keeps the used names.
        /// It finds them with `refusing_name`, which must therefore agree with the filter.
        #[test]
        fn allow_policy_stops_no_lookup(
            denies in prop::collection::vec(policy("deny", &[("to_cidr", "0.0.0.0/0")]), 0..5),
            allows in prop::collection::vec(policy("allow", &ALLOWED), 1..4),
        ) {
            let (networks, all) = ([network(1, "app"), network(2, "other")], [denies, allows].concat());
            let (new, earlier) = all.split_last().unwrap();
            let snapshots = [earlier, &all].map(|it| with_policies(&networks, &[], it));
            let address = (networks[0].id, "10.1.0.8".parse().unwrap());
            let [before, after] = snapshots.each_ref().map(|it| Client::at(it, address));
            prop_assert_eq!(&before.upstream, &after.upstream);
            let is_first = new.1.has_domains() && !earlier.iter().any(|(_, it)| it.has_domains());
            let cluster = &snapshots[1].cluster;
            let web = cluster.endpoints(networks[0].id).next().unwrap().endpoint;
            for name in ["a.example", "x.b.example", "c.example", "d.example"] {
                prop_assert!(is_first || before.refuses(name) || !after.refuses(name));
                prop_assert!(after.covers(name) == (before.covers(name) || new.1.covers_name(name)));
                prop_assert_eq!(after.refuses(name), refusing_name(cluster, &networks[0], web, name).is_some());
            }
        }
    }

    #[test]
    fn names_are_refused_only_if_every_network_denies_egress() {
        let (app, other) = (network(1, "app"), network(2, "other"));
        let internal = Network { internal: true, ..other.clone() };
        for (networks, is_closed) in [
            (vec![app.clone()], true),
            (vec![app.clone(), internal], true),
            (vec![app, other], false),
        ] {
            let client = client(&networks, &[], "10.1.0.8");
            assert_eq!(client.refuses("example.org"), is_closed);
            assert!(client.covers("example.com") && !client.refuses("example.com"));
        }
    }

    #[test]
    fn open_network_without_the_default_route_allows_no_names() {
        let networks = [network(1, "app"), network(2, "other")];
        let deny = fixture::policy(json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]}));

        for (routed, is_refused) in [(&networks[0], true), (&networks[1], false)] {
            let mut snapshot = with_policies(&networks, &[], &[(0, deny.clone())]);
            for local in Arc::make_mut(&mut snapshot.state).endpoints.by_id.values_mut() {
                local.default_route = local.endpoint.network == routed.id;
            }

            let client = Client::at(&snapshot, (networks[1].id, "10.2.0.8".parse().unwrap()));

            assert_eq!(client.refuses("example.org"), is_refused, "{}", routed.name);
        }
    }

    #[test]
    fn srv_name_belongs_only_to_its_own_domain() {
        let networks = [network(1, "app")];
        for (key, pattern, expected) in [
            ("resolve", "_mongodb._tcp.db.example", true),
            ("resolve", "*._tcp.db.example", true),
            ("to_domain", "*.db.example", true),
            ("to_domain", "shard.db.example", false),
            ("resolve", "_mongodb._tcp.main.db.example", false),
            ("resolve", "_mongodb._tcp.mydb.example", false),
            ("resolve", "*._domainkey.db.example", false),
        ] {
            let policy = fixture::policy(json!({"action": "allow", key: [pattern]}));
            let snapshot = with_policies(&networks, &[], &[(0, policy)]);
            let client = Client::at(&snapshot, (networks[0].id, "10.1.0.8".parse().unwrap()));
            assert_eq!(client.allows_srv_of("db.example"), expected, "{pattern}");
        }
    }

    #[test]
    fn other_source_address_does_not_escape() {
        let networks = [network(1, "app")];
        for from in ["10.1.0.9", "fe80::7", "192.168.0.7"] {
            let client = client(&networks, &[], from);
            assert!(client.endpoint.is_none() && client.refuses("example.com"), "{from}");
        }
        let routed = client(&networks, &[("weft.forward", "true")], "192.168.0.7");
        assert!(routed.covers("example.com") && routed.refuses("example.org"));
    }

    #[test]
    fn inside_server_admits_nothing_before_the_first_deny() {
        let networks = [network(1, "app")];
        let policies =
            [(0, fixture::policy(json!({"action": "allow", "to_domain": ["example.com"]})))];
        for (server, expected) in [
            ("10.1.0.53", Upstream::Sandbox("10.1.0.53:53".parse().unwrap())),
            ("192.0.2.53", Upstream::Unrestricted),
        ] {
            let snapshot = with_policies(&networks, &[(DNS_LABEL, server)], &policies);
            let client = Client::at(&snapshot, (networks[0].id, "10.1.0.8".parse().unwrap()));
            assert_eq!(client.upstream, expected);
        }
    }

    #[test]
    fn queries_do_not_use_the_hosts_access_to_another_network() {
        let (app, mut other) = (network(1, "app"), network(2, "other"));
        other.host_access = true;
        let id = app.id;
        let mut snapshot = snapshot(&[app, other], &[(DNS_LABEL, "10.2.0.8")]);
        Arc::make_mut(&mut snapshot.state)
            .endpoints
            .by_id
            .retain(|_, it| it.endpoint.network == id);
        let client = Client::at(&snapshot, (id, "10.1.0.8".parse().unwrap()));
        assert_eq!(client.upstream, Upstream::Sandbox("10.2.0.8:53".parse().unwrap()));
    }

    #[test]
    fn only_outside_servers_are_queried_from_the_host() {
        let at = |text: &str| SocketAddr::new(text.parse().unwrap(), 53);
        for (servers, expected) in [
            ("", Upstream::Host(Vec::new())),
            ("192.0.2.53", Upstream::Host(vec![at("192.0.2.53")])),
            ("192.0.2.53,10.1.0.53", Upstream::Sandbox(at("10.1.0.53"))),
            ("169.254.169.254", Upstream::Host(vec![at("169.254.169.254")])),
            ("192.0.2.1:22", Upstream::Sandbox("192.0.2.1:22".parse().unwrap())),
            ("::ffff:127.0.0.1", Upstream::Sandbox(at("::ffff:127.0.0.1"))),
        ] {
            let client = client(&[network(1, "app")], &[(DNS_LABEL, servers)], "10.1.0.8");
            assert_eq!(client.upstream, expected);
        }
    }
}
