//! Compiles network policies into the filter rules that protect local endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_desired::{Connection, NetworkPolicy};
use weft_model::{
    Endpoint, EndpointId, Label, Network, Policy, PolicyAction, PolicyPort, Selector,
};

use crate::{
    cluster::Cluster,
    state::{EndpointState, LocalState},
};

/// The name of the implicit deny-all policy that represents `icc=false`.
pub const ISOLATION: &str = "icc-false";

/// Returns the policies of `network` by name, including the implicit policy for `icc=false`.
pub fn policies_of(cluster: &Cluster, network: &Network) -> BTreeMap<Label, Policy> {
    let declared =
        cluster.policies(network.id).map(|(name, policy)| (name.clone(), policy.clone()));
    let isolation = network.options.isolated.then(|| {
        let (from, to, ports) = (Selector::default(), Selector::default(), Vec::new());
        let name = ISOLATION.parse().expect("the isolation policy name is a valid label");
        (name, Policy { action: PolicyAction::Deny, from, to, ports })
    });
    declared.chain(isolation).collect()
}

/// Returns the name of a policy that denies a connection between two endpoints, or `None` if the
/// connection is allowed.
///
/// A `port` of `None` stands for traffic without ports, such as an ICMP echo.
pub fn refusing(
    cluster: &Cluster,
    network: &Network,
    (from, to): (&Endpoint, &Endpoint),
    port: Option<PolicyPort>,
) -> Option<Label> {
    let policies = policies_of(cluster, network);
    let applies = |policy: &Policy| policy.from.selects(from) && policy.to.selects(to);
    let verdict = Verdict::of(policies.iter().filter(|(_, policy)| applies(policy)));
    if port.is_some_and(|port| verdict.allowed.contains(&port)) {
        return None;
    }
    let denied = port.and_then(|port| verdict.denied.get(&Some(port)));
    denied.or_else(|| verdict.denied.get(&None)).map(|name| (*name).clone())
}

/// Compiles the network's policies into filter rules for connections to local endpoints.
///
/// Source endpoints that match the same policies form one group. An unknown source address could
/// belong to any endpoint, so every deny policy applies to it, but only the allow policies that
/// match all sources.
pub(super) fn network_policy(
    cluster: &Cluster,
    state: &LocalState,
    network: &Network,
) -> NetworkPolicy {
    let policies = policies_of(cluster, network);
    if policies.values().all(|policy| policy.action == PolicyAction::Allow) {
        return NetworkPolicy::default();
    }
    // Use the local state, because an attaching endpoint is not published yet but must already be
    // protected.
    let local: BTreeMap<EndpointId, &Endpoint> = state
        .endpoints
        .of(network.id)
        .filter(|local| local.state != EndpointState::Detaching)
        .map(|local| (local.endpoint.id, &local.endpoint))
        .collect();
    let remote = cluster.endpoints(network.id).map(|placed| placed.endpoint);
    let remote = remote.filter(|endpoint| !local.contains_key(&endpoint.id));

    let mut groups = Groups::new(&policies);
    let mut members: BTreeMap<IpAddr, u32> = BTreeMap::new();
    for endpoint in local.values().copied().chain(remote) {
        let group = groups.of(endpoint);
        members.extend(endpoint.ips().map(|ip| (ip, group)));
    }
    let gateways = network.pools.iter().map(|pool| pool.gateway);
    let vips = cluster.services(network.id).flat_map(|service| service.vips).copied();
    members.extend(gateways.chain(vips).map(|ip| (ip, NetworkPolicy::GATEWAY)));

    let mut result = NetworkPolicy { groups: members, ..NetworkPolicy::default() };
    for endpoint in local.values() {
        for (group, matching) in &groups.0 {
            let matching = matching.iter().map(|name| (*name, &policies[*name]));
            let verdict = Verdict::of(matching.filter(|(_, policy)| policy.to.selects(endpoint)));
            for to in endpoint.ips() {
                let connection = |port| Connection { group: *group, to, port };
                result.denied.extend(
                    verdict.denied.iter().map(|(port, name)| (connection(*port), (*name).clone())),
                );
                result.allowed.extend(verdict.allowed.iter().map(|port| connection(Some(*port))));
            }
        }
    }
    if result.denied.is_empty() { NetworkPolicy::default() } else { result }
}

/// Groups of source endpoints: maps each group id to the policies whose `from` selector matches the
/// group.
struct Groups<'a>(BTreeMap<u32, BTreeSet<&'a Label>>, &'a BTreeMap<Label, Policy>);

impl<'a> Groups<'a> {
    fn new(policies: &'a BTreeMap<Label, Policy>) -> Self {
        let applies = |policy: &Policy| policy.action == PolicyAction::Deny || policy.from.is_any();
        let of_unknown = policies.iter().filter(|(_, policy)| applies(policy));
        let of_unknown = of_unknown.map(|(name, _)| name).collect();
        Self([(NetworkPolicy::UNKNOWN, of_unknown)].into(), policies)
    }

    /// Returns the group id of `endpoint`. The id is a hash of the matching policy names, so it
    /// stays the same when other groups are added.
    fn of(&mut self, endpoint: &Endpoint) -> u32 {
        let matching = self.1.iter().filter(|(_, policy)| policy.from.selects(endpoint));
        let matching: BTreeSet<&Label> = matching.map(|(name, _)| name).collect();
        // 32-bit FNV-1a.
        let hash = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
        let text = matching.iter().flat_map(|name| name.as_str().bytes().chain([0]));
        let mut group = text.fold(0x811c_9dc5, hash).max(NetworkPolicy::GATEWAY + 1);
        while self.0.get(&group).is_some_and(|others| *others != matching) {
            group = group.wrapping_add(1).max(NetworkPolicy::GATEWAY + 1);
        }
        self.0.entry(group).or_insert(matching);
        group
    }
}

/// The combined effect of the policies that match one source and one destination.
#[derive(Debug, Default, Eq, PartialEq)]
struct Verdict<'a> {
    /// The denied ports, each with the responsible policy. The key `None` denies all traffic that
    /// is not in `allowed`.
    denied: BTreeMap<Option<PolicyPort>, &'a Label>,
    allowed: BTreeSet<PolicyPort>,
}

impl<'a> Verdict<'a> {
    fn of(policies: impl Iterator<Item = (&'a Label, &'a Policy)>) -> Self {
        let mut verdict = Self::default();
        let mut open = false;
        for (name, Policy { action, ports, .. }) in policies {
            match (action, ports.is_empty()) {
                (PolicyAction::Allow, true) => open = true,
                (PolicyAction::Allow, false) => verdict.allowed.extend(ports),
                (PolicyAction::Deny, true) => drop(verdict.denied.entry(None).or_insert(name)),
                (PolicyAction::Deny, false) => {
                    for port in ports {
                        verdict.denied.entry(Some(*port)).or_insert(name);
                    }
                }
            }
        }
        if open {
            return Self::default();
        }
        let Self { denied, allowed } = &mut verdict;
        denied.retain(|port, _| port.is_none_or(|port| !allowed.contains(&port)));
        if denied.contains_key(&None) {
            denied.retain(|port, _| port.is_none())
        } else {
            // Without a deny-all rule, no allow exceptions are needed.
            allowed.clear()
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use weft_model::{Labels, PolicyRecord, Protocol, Revision};

    use super::*;
    use crate::fixture::{Builder, network, node_id, state_with};

    fn selector(pairs: &[(&str, &str)]) -> Selector {
        let labels = pairs.iter().map(|(key, value)| ((*key).into(), (*value).into()));
        Selector { name: None, labels: labels.collect() }
    }

    fn port(number: u16) -> PolicyPort {
        PolicyPort { protocol: Protocol::Tcp, port: number.try_into().unwrap() }
    }

    fn policy(action: PolicyAction, from: &[(&str, &str)], ports: &[u16]) -> Policy {
        let ports = ports.iter().copied().map(port).collect();
        Policy { action, from: selector(from), to: selector(&[("role", "db")]), ports }
    }

    /// Returns which of ports 80 and 81 on `db` the address `from` can reach, and whether it can
    /// reach other ports. `db` is 10.1.0.8 on node 1; `api` (.9) and `cron` (.10) are on node 2.
    fn reached(policies: &[Policy], from: &str) -> (Vec<u16>, bool) {
        let app = network(1, "app");
        let label = |value: &str| Labels::from([("role".into(), value.into())]);
        let mut cluster = Builder::default().node(1).node(2).network(1, &app);
        for (n, name, ip) in [(2, "api", "10.1.0.9"), (2, "cron", "10.1.0.10")] {
            cluster = cluster.endpoint(n, &app, name, ip);
            cluster = cluster.change_endpoint(n, &app, ip, |own| own.labels = label(name));
        }
        let cluster = cluster.change(2, |member| {
            let record = |(n, policy): (usize, &Policy)| {
                let name: Label = format!("p{n}").parse().unwrap();
                let state = Revision::Defined(policy.clone());
                (name.clone(), PolicyRecord { name, revision: 1, writer: node_id(2), state })
            };
            member.policies.insert(app.id, policies.iter().enumerate().map(record).collect());
        });
        let mut state = state_with(&app, "db", "10.1.0.8");
        state.endpoints.by_id.values_mut().for_each(|own| own.endpoint.labels = label("db"));
        let cluster = cluster.build();
        let result = network_policy(&cluster, &state, &app);
        let from = from.parse().unwrap();
        let group = result.groups.get(&from).copied().unwrap_or(NetworkPolicy::UNKNOWN);
        let passes = |number: u16| {
            let to = "10.1.0.8".parse().unwrap();
            let asked = Connection { group, to, port: Some(port(number)) };
            let any = Connection { port: None, ..asked };
            result.allowed.contains(&asked)
                || !result.denied.contains_key(&asked) && !result.denied.contains_key(&any)
        };
        // `refusing` must agree with the rules compiled for the kernel.
        let db = &state.endpoints.by_id.values().next().unwrap().endpoint;
        let mut endpoints = cluster.endpoints(app.id);
        if let Some(from) = endpoints.find(|placed| placed.endpoint.ips().any(|ip| ip == from)) {
            for number in [9, 80, 81] {
                let refused = refusing(&cluster, &app, (from.endpoint, db), Some(port(number)));
                assert_eq!(refused.is_none(), passes(number), "{policies:?} {number}");
            }
        }
        ([80, 81].into_iter().filter(|number| passes(*number)).collect(), passes(9))
    }

    const API: &str = "10.1.0.9";
    const CRON: &str = "10.1.0.10";
    const UNKNOWN: &str = "10.1.0.99";
    const GATEWAY: &str = "10.1.0.1";

    #[test]
    fn allow_overrides_deny_and_default_is_allow() {
        use PolicyAction::{Allow, Deny};
        let api = [("role", "api")];
        for (policies, of_api, of_cron) in [
            (vec![], (vec![80, 81], true), (vec![80, 81], true)),
            (vec![policy(Allow, &api, &[80])], (vec![80, 81], true), (vec![80, 81], true)),
            (vec![policy(Deny, &api, &[])], (vec![], false), (vec![80, 81], true)),
            (vec![policy(Deny, &[], &[81])], (vec![80], true), (vec![80], true)),
            (
                vec![policy(Deny, &[], &[]), policy(Allow, &api, &[80])],
                (vec![80], false),
                (vec![], false),
            ),
            (
                vec![policy(Deny, &[], &[]), policy(Allow, &api, &[])],
                (vec![80, 81], true),
                (vec![], false),
            ),
            (
                vec![policy(Deny, &[], &[80, 81]), policy(Allow, &api, &[80])],
                (vec![80], true),
                (vec![], true),
            ),
        ] {
            assert_eq!(reached(&policies, API), of_api, "{policies:?}");
            assert_eq!(reached(&policies, CRON), of_cron, "{policies:?}");
            assert_eq!(reached(&policies, GATEWAY), (vec![80, 81], true), "{policies:?}");
        }
    }

    #[test]
    fn unknown_source_passes_only_universal_allows() {
        use PolicyAction::{Allow, Deny};
        let api = [("role", "api")];
        let denied = [policy(Deny, &api, &[])];
        assert_eq!(reached(&denied, UNKNOWN), (vec![], false));
        let but_for_one = [policy(Deny, &[], &[]), policy(Allow, &api, &[80])];
        assert_eq!(reached(&but_for_one, UNKNOWN), (vec![], false));
        let open = [policy(Deny, &[], &[]), policy(Allow, &[], &[80])];
        assert_eq!(reached(&open, UNKNOWN), (vec![80], false));
    }

    #[test]
    fn isolation_covers_attaching_endpoint() {
        let mut app = network(1, "app");
        app.options.isolated = true;
        let cluster = Builder::default().node(1).network(1, &app).build();
        let mut state = state_with(&app, "db", "10.1.0.8");
        state.endpoints.by_id.values_mut().for_each(|own| own.state = EndpointState::Attaching);
        let policy = network_policy(&cluster, &state, &app);
        assert_eq!(policy.guarded(), BTreeSet::from(["10.1.0.8".parse().unwrap()]));
        assert!(policy.denied.values().all(|name| name.as_str() == ISOLATION));
    }
}
