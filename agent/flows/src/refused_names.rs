//! Reports the external names that DNS has recently refused. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::{text::first_names, types::FindingId};
use weft_control::{
    cluster::Cluster,
    projection::{NameRules, refusing_name},
};
use weft_findings::{Found, Subject, found};
use weft_model::{CollectTree as _, Domain, Endpoint, Network, PolicyPort};
use weft_shell::command;

use crate::{
    exception::exact,
    holders::{Holders, Millis},
    lookups::RefusedName,
    open_egress,
    verdicts::selector,
};

/// The time in seconds for which a name is reported after its last query.
const HOLD: u64 = 600;

/// Returns a finding for each service with names that the current policies still refuse.
pub fn findings(
    cluster: &Cluster,
    network: &Network,
    holders: &Holders,
    refused: &[RefusedName],
    now: Millis,
) -> Vec<Found> {
    let queried: BTreeSet<_> =
        refused.iter().map(|entry| (entry.source, entry.name.as_str())).collect_tree();

    let mut by_source: BTreeMap<String, Refused> = BTreeMap::new();
    for RefusedName { source, name, queries, .. } in refused {
        let Some(from) = holders.record(*source) else { continue };
        if queries.last.abs_diff(now / 1000) > HOLD || !is_host_or_service(name) {
            continue;
        }

        if is_dismissed(cluster, network, from, name) {
            continue;
        }

        // A client also tries each name with its search domains appended. Skip such a variant if
        // the shorter name is itself refused, and thus reported, or is allowed.
        let rules = NameRules::of(cluster, network, Some(from));
        let is_search_variant = stems(name)
            .any(|stem| queried.contains(&(*source, stem)) || rules.allowing(stem).is_some());

        if !is_search_variant
            && refusing_name(cluster, network, from, name).is_some()
            && let Some(selector) = selector(cluster, from)
        {
            let entry = by_source.entry(selector.to_string()).or_default();
            entry.names.insert(name.clone());
            entry.ports.extend(domain_ports(cluster, from));
        }
    }

    by_source
        .into_iter()
        .map(|(source, refused)| finding(cluster, network, &source, refused))
        .collect()
}

/// Returns whether a policy says that `from` is meant to be refused `name`, so that the refusal
/// needs no finding.
fn is_dismissed(cluster: &Cluster, network: &Network, from: &Endpoint, name: &str) -> bool {
    cluster.policies(network.id).any(|(_, policy)| {
        policy.dismisses(name) && policy.from.matches(cluster.identity(from)).is_certain()
    })
}

/// Returns the names that could have produced `name` by appending a search domain. For
/// `a.com.corp.lan`, these are `a.com` and `a.com.corp`.
fn stems(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').skip(1).map(move |(at, _)| &name[..at])
}

/// The names that DNS has refused to one service.
#[derive(Default)]
struct Refused {
    names: BTreeSet<String>,
    /// The ports that the service's domain policies already allow. The remedy suggests these,
    /// because a refused lookup does not reveal a port.
    ports: BTreeSet<PolicyPort>,
}

fn domain_ports(cluster: &Cluster, from: &Endpoint) -> impl Iterator<Item = PolicyPort> {
    cluster
        .policies(from.network)
        .map(|(_, policy)| policy)
        .filter(|policy| {
            policy.has_domains() && policy.from.matches(cluster.identity(from)).is_certain()
        })
        .flat_map(|policy| policy.ports.merged())
        .flat_map(|range| range.ports())
}

fn finding(cluster: &Cluster, network: &Network, source: &str, refused: Refused) -> Found {
    let from = exact(source);
    let names: Vec<_> = refused.names.into_iter().collect();

    // The alternative remedy opens ports to all addresses. If the service uses several ports, offer
    // only 80 and 443, so that database and mail ports stay restricted.
    let mut ports: Vec<_> = refused.ports.into_iter().collect();
    if ports.len() > 1 {
        ports.retain(|used| matches!(used.port.get(), 80 | 443));
    }
    let alternative = open_egress::offer(cluster, network, &from, &ports);

    let network = &network.name;
    found(
        FindingId::NameRefused,
        Subject::in_network(format!("names of {source}"), network),
        format!(
            "DNS has refused {} to {source} in network {network}, because no policy allows that",
            first_names(&names)
        ),
        format!(
            "to allow connections, run `{}`; to allow only the lookup, run `{}`; if the \
             refusal is intended, dismiss this with `{}`{alternative}",
            command!("weft policy allow {} --from {} --to-domain {}", network, from, names[0]),
            command!("weft policy allow {} --from {} --resolve {}", network, from, names[0]),
            command!("weft policy deny {} --from {} --resolve {}", network, from, names[0])
        ),
    )
}

/// Returns whether a refusal of `name` is worth reporting. Excludes single labels, which are
/// usually missing containers, and reverse lookups, which servers routinely make for their clients.
fn is_host_or_service(name: &str) -> bool {
    name.contains('.') && !name.ends_with(".arpa") && Domain::exactly(name).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::fixture::network;

    use super::*;
    use crate::{
        fixture::{ip, snapshot},
        holders::current,
        lookups::QueryCount,
    };

    #[test]
    fn only_recent_names_that_are_still_refused_are_reported() {
        let policies = [
            ("allow-1", json!({"action": "allow", "to_domain": ["api.example"]})),
            ("allow-2", json!({"action": "allow", "resolve": ["ldap.example"]})),
            ("deny-2", json!({"action": "deny", "resolve": ["*.ads.example"]})),
            ("deny-1", json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]})),
        ];
        let (snapshot, app) = (snapshot(&["shop-app-1"], &policies), network(1, "app"));
        let mut holders = Holders::default();
        holders.follow(current(&snapshot, &app), 0);
        let source = holders.at(ip("2"), 0).unwrap().endpoint;
        let refused = [
            ("new.example", 1000),
            ("new.example.corp.test", 1000),
            ("api.example.corp.test", 1000),
            ("ldap.example", 1000),
            ("old.example", 1000 - HOLD - 1),
            ("beacon.ads.example", 1000),
            ("db", 1000),
            ("7.2.0.192.in-addr.arpa", 1000),
            ("`reboot`.example", 1000),
        ];
        let refused = refused.map(|(name, last)| RefusedName {
            source,
            address: ip("2"),
            name: name.to_owned(),
            policy: "deny-1".parse().unwrap(),
            queries: QueryCount { last, ..QueryCount::default() },
        });
        let all = findings(&snapshot.cluster, &app, &holders, &refused, 1_000_000);
        let text = format!("{all:?}");
        assert!(all.len() == 1 && text.contains("refused new.example to app.shop"), "{text}");
    }
}
