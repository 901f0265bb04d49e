//! Finds the interfaces through which a container can bypass an egress policy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_api::types::FindingId;
use weft_control::{Snapshot, cluster::Cluster, request::Sandbox, state::LocalEndpoint};
use weft_host::container::naming::subject;
use weft_model::{
    Cidr, CollectTree as _, Endpoint, Family, Label, Network, PolicyAction, PolicyPort, PolicyRule,
    command,
};

use crate::{
    findings::{Found, found},
    host::netns_state::{InterfaceState, NetnsState},
};

/// An egress policy that applies to an endpoint, with its name.
type Rule<'a> = (&'a Label, &'a PolicyRule);

/// Returns whether a policy denies or audits some egress of `endpoint`.
pub(super) fn is_restricted(cluster: &Cluster, endpoint: &Endpoint) -> bool {
    rules(cluster, endpoint).iter().any(|(_, policy)| policy.action == PolicyAction::Deny)
}

fn rules<'a>(cluster: &'a Cluster, endpoint: &Endpoint) -> Vec<Rule<'a>> {
    let applying = cluster.rules(endpoint.network).filter(|(_, policy)| {
        let selected = || policy.from.matches(cluster.identity(endpoint));
        policy.is_egress()
            && match policy.action {
                PolicyAction::Deny => selected().is_possible(),
                PolicyAction::Allow => selected().is_certain(),
            }
    });
    applying.collect()
}

/// Returns a finding if an egress policy selects `local` and its sandbox has an interface to which
/// the policy does not apply.
pub(super) fn bypass(
    snapshot: &Snapshot,
    local: &LocalEndpoint,
    inside: &NetnsState,
) -> Option<Found> {
    let (cluster, endpoint) = (&snapshot.cluster, &local.endpoint);
    let network = &cluster.network(endpoint.network)?.name;
    let (policies, paths): (Vec<_>, Vec<_>) =
        wider_paths(snapshot, endpoint, inside).into_iter().unzip();
    let policy = policies.first()?;
    let has_gateway_bridge =
        matches!(local.sandbox, Sandbox::Engine(_)) && local.gateway_priority.is_none();
    let other_networks = "disconnect the container from its other networks, or give those \
                          that are weft networks the same deny and allow policies";
    let remedy = if has_gateway_bridge {
        let switch = if cluster.has_swarm_tasks(endpoint.network) {
            format!(
                "create the Swarm network again with the same subnet and `-o weft.gateway=true -o \
                 weft.network={network}`"
            )
        } else {
            format!(
                "run `{}` to make weft the gateway, then restart the container",
                command!("weft network update {} --docker", network)
            )
        };
        format!("the container's egress uses docker_gwbridge; {switch}; also {other_networks}")
    } else {
        other_networks.to_owned()
    };
    let name = &endpoint.name;
    let problem = format!(
        "container {name} can bypass egress policy {policy} of network {network} through {}",
        paths.join(" and ")
    );
    Some(found(FindingId::EgressBypass, subject(name, network), problem, remedy))
}

/// Describes each interface of the sandbox that admits egress which `endpoint` is denied, with the
/// policy that denies it.
fn wider_paths<'a>(
    snapshot: &'a Snapshot,
    endpoint: &Endpoint,
    inside: &NetnsState,
) -> Vec<(&'a Label, String)> {
    let cluster = &snapshot.cluster;
    let own = rules(cluster, endpoint);
    let describe = |(name, interface): (&String, &InterfaceState)| {
        // Loopback and tunnel devices have no MAC address. A tunnel's packets leave through another
        // interface.
        interface.mac.filter(|mac| *mac != [0; 6] && *mac != endpoint.mac.octets())?;
        let mut ips = interface.addresses.iter().map(|net| net.addr());
        let ip = ips.find(|ip| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))?;
        let mut siblings = snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
        let sibling = siblings.find(|other| {
            other.sandbox == endpoint.sandbox && interface.mac == Some(other.mac.octets())
        });
        let network = sibling.and_then(|sibling| cluster.network(sibling.network));
        let Some((sibling, network)) = sibling.zip(network) else {
            return Some((bypassed(&own, &[], |_| true)?, format!("interface {name} ({ip})")));
        };
        let policy = bypassed(&own, &rules(cluster, sibling), |it| has_egress(network, it))?;
        Some((policy, format!("interface {name} (network {})", network.name)))
    };
    inside.interfaces.iter().filter_map(describe).collect()
}

fn has_egress(network: &Network, family: Family) -> bool {
    !network.internal && network.pool(family).is_some()
}

/// Returns a policy of `own` that restricts a destination more than the policies in `other` do.
/// Considers only the address families that `is_routed` selects.
fn bypassed<'a>(
    own: &[Rule<'a>],
    other: &[Rule<'a>],
    is_routed: impl Fn(Family) -> bool,
) -> Option<&'a Label> {
    // The policies that apply change only where a range starts, and after its end.
    let mut edges: BTreeMap<(Family, u128), Vec<(usize, i32)>> = BTreeMap::new();
    let all: Vec<Rule<'a>> = [own, other].concat();
    for (index, (_, policy)) in all.iter().enumerate() {
        for range in policy.ranges().iter().filter(|range| is_routed(range.family())) {
            let (family, net) = (range.family(), range.net());
            edges.entry((family, number(net.network()))).or_default().push((index, 1));
            let after = number(net.broadcast()).saturating_add(1);
            edges.entry((family, after)).or_default().push((index, -1));
        }
    }
    let (mut depths, mut open, mut tried) = (vec![0; all.len()], BTreeSet::new(), BTreeSet::new());
    let by_address = edges.into_values().find_map(|changes| {
        for (index, change) in changes {
            depths[index] += change;
            if depths[index] > 0 {
                open.insert(index)
            } else {
                open.remove(&index)
            };
        }
        if !tried.insert(open.clone()) {
            return None;
        }
        let applying: Vec<Rule<'a>> = open.iter().map(|index| all[*index]).collect();
        let (own, other) = applying.split_at(open.range(..own.len()).count());
        ports(applying.iter().map(|(_, policy)| *policy)).into_iter().find_map(|port| {
            let (is_enforced, name) = restriction(own, port)?;
            let is_covered = restriction(other, port).is_some_and(|it| it.0 >= is_enforced);
            (!is_covered).then_some(name)
        })
    });
    by_address.or_else(|| bypassed_by_name(own, other, is_routed))
}

/// Returns a policy of `own` that restricts all addresses on a port for which `other` allows a
/// domain or the host, and `own` does not.
fn bypassed_by_name<'a>(
    own: &[Rule<'a>],
    other: &[Rule<'a>],
    is_routed: impl Fn(Family) -> bool,
) -> Option<&'a Label> {
    let is_whole = |range: &Cidr| range.net().prefix_len() == 0 && is_routed(range.family());
    other.iter().find_map(|(_, allow)| {
        let domains = allow.domains().iter().map(|it| Some(it.to_string()));
        domains.chain(allow.is_to_host().then_some(None)).find_map(|domain| {
            let names = |it: &PolicyRule| {
                domain.as_ref().map_or_else(|| it.is_to_host(), |name| it.covers_name(name))
            };
            let applies = |(_, it): &Rule<'a>| names(it) || it.ranges().iter().any(is_whole);
            let applying: Vec<_> = own.iter().copied().filter(applies).collect();
            let ports = ports(applying.iter().map(|(_, policy)| *policy).chain([*allow]));
            let mut opened = ports.into_iter().filter(|port| allow.ports.covers(*port));
            opened.find_map(|port| Some(restriction(&applying, port)?.1))
        })
    })
}

/// Returns one of each run of ports that `policies` treat alike.
fn ports<'a>(policies: impl Iterator<Item = &'a PolicyRule>) -> BTreeSet<Option<PolicyPort>> {
    policies.flat_map(|policy| policy.ports.edges()).map(Some).chain([None]).collect_tree()
}

/// Returns the strictest deny policy for `port` and whether it is enforced, unless one of `rules`
/// allows the port.
fn restriction<'a>(rules: &[Rule<'a>], port: Option<PolicyPort>) -> Option<(bool, &'a Label)> {
    let matching = || rules.iter().filter(|(_, policy)| policy.ports.covers(port));
    let is_allowed = matching().any(|(_, policy)| policy.action == PolicyAction::Allow);
    matching().map(|(name, policy)| (!policy.audit, *name)).max().filter(|_| !is_allowed)
}

fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => ip.to_bits().into(),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use weft_model::Policy;

    use super::*;

    #[test]
    fn other_path_is_judged_by_all_of_its_policies() {
        let all = "deny 0.0.0.0/0";
        for (own, other, expected) in [
            (&[all][..], &[][..], true),
            (&[all], &[all], false),
            (&[all], &["deny 0.0.0.0/1", "deny 128.0.0.0/1"], false),
            (&[all], &["deny 0.0.0.0/1"], true),
            (&[all], &["audit 0.0.0.0/0"], true),
            (&["audit 0.0.0.0/0"], &[all], false),
            (&[all], &["deny 0.0.0.0/0 80"], true),
            (&["deny 0.0.0.0/0 80"], &[all], false),
            (&[all], &[all, "allow 192.0.2.0/24 443"], true),
            (&[all, "allow 192.0.2.0/24"], &[all, "allow 192.0.2.7/32 443"], false),
            (&[all, "allow 192.0.2.0/24 443"], &[all, "allow 192.0.2.0/24"], true),
            (&["deny 192.0.2.0/24", "allow 192.0.0.0/16"], &[], false),
            (&[all, "deny ::/0"], &[all], true),
            (&[all], &[all, "allow example.com"], true),
            (&[all, "allow *.example.com"], &[all, "allow *.eu.example.com 443"], false),
            (&[all, "allow example.com 443"], &[all, "allow example.com"], true),
            (&[all], &[all, "allow (host) 25"], true),
            (&[all, "allow (host)"], &[all, "allow (host) 25"], false),
            (&[all, "allow 192.0.2.0/24 100-200"], &[all, "allow 192.0.2.0/24 100-201"], true),
            (&[all, "allow 192.0.2.0/24 100-200"], &[all, "allow 192.0.2.0/24 120-199"], false),
            (&["deny ::/0"], &["deny ::/1", "deny 8000::/1"], false),
        ] {
            assert_eq!(is_bypassed(own, other, |_| true), expected, "{own:?} {other:?}");
        }
        assert!(!is_bypassed(&[all, "deny ::/0"], &[all], |family| family == Family::V4));
    }

    fn is_bypassed(own: &[&str], other: &[&str], is_routed: impl Fn(Family) -> bool) -> bool {
        let name: Label = "policy".parse().unwrap();
        let policies = [own, other].map(|texts| Vec::from_iter(texts.iter().map(|it| policy(it))));
        let [own, other] =
            policies.each_ref().map(|all| Vec::from_iter(all.iter().map(|it| (&name, it))));
        bypassed(&own, &other, is_routed).is_some()
    }

    fn policy(text: &str) -> PolicyRule {
        let words: Vec<&str> = text.split(' ').collect();
        let action = if words[0] == "allow" { PolicyAction::Allow } else { PolicyAction::Deny };
        Policy {
            to_cidr: Vec::from_iter(words[1].parse()),
            audit: words[0] == "audit",
            ..Policy::new(action)
        }
        .with_ranges(words[2..].iter().map(|it| it.parse().unwrap()))
        .with_host(words[1] == "(host)")
        .with_domains(words[1].parse())
        .rule()
    }
}
