//! Explains the results of a tunnel test, once for each host. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{HostFault, TunnelTest};
use weft_control::cluster::Cluster;
use weft_model::{CollectTree as _, Label, Node, NodeId};

use super::reading::Paths;
use crate::observe::label;

/// The paths of each host, or the reason why it could not be read.
type Results = BTreeMap<NodeId, Result<Paths, String>>;

/// The number of hosts that a message names.
const MAX_NAMES: usize = 5;

/// Sorts the hosts' problems into those of the `tested` hosts and those of the other `members`.
pub(super) fn of(
    cluster: &Cluster,
    tested: &BTreeSet<NodeId>,
    members: impl Iterator<Item = (NodeId, Label)>,
    results: &Results,
) -> TunnelTest {
    let mut names: BTreeMap<_, _> =
        tested.iter().map(|id| (*id, label(cluster, *id))).collect_tree();
    names.extend(members);

    let mut test = TunnelTest::default();
    for (id, name) in names {
        let is_tested = tested.contains(&id);
        if is_tested {
            test.detours.extend(detour(cluster, id, results));
        }

        match problem(cluster, id, &name, results) {
            Some(Problem::Tunnel(reason)) if is_tested => test.faults.push(reason),
            Some(Problem::Unreachable(reason)) if is_tested => {
                test.unreachable.push(HostFault { node: name, reason })
            }
            Some(Problem::Tunnel(reason) | Problem::Unreachable(reason)) => {
                test.others.push(HostFault { node: name, reason })
            }
            None => {}
        }
    }
    test
}

enum Problem {
    /// The host has no tunnel, or peers cannot reach it.
    Tunnel(String),
    /// The host's agent could not take part in the test.
    Unreachable(String),
}

/// Returns the reason why the host `id` failed the test, or `None` if it passed.
fn problem(cluster: &Cluster, id: NodeId, name: &Label, results: &Results) -> Option<Problem> {
    let Some(node) = cluster.node(id) else {
        let reason = format!("{name} is absent, and any containers on it are unknown");
        return Some(Problem::Unreachable(reason));
    };
    if node.sealing.is_none() {
        let remedy = "run `weft status --details` there for the cause";
        return Some(Problem::Tunnel(format!("{name} has no encrypted tunnel ({remedy})")));
    }

    if !cluster.agent(id).is_running() {
        return Some(Problem::Unreachable(silence(cluster, id)));
    }
    if let Some(Err(reason)) = results.get(&id) {
        return Some(Problem::Unreachable(reason.clone()));
    }
    failed_paths(cluster, id, node, results).map(Problem::Tunnel)
}

/// Describes an agent that does not respond.
pub(super) fn silence(cluster: &Cluster, host: NodeId) -> String {
    let address = cluster.node(host).map(|node| node.address);
    let at = address.map(|address| format!(" on UDP port {} at {}", address.port(), address.ip()));
    format!("the agent on {} does not respond{}", cluster.node_name(host), at.unwrap_or_default())
}

/// Describes which hosts cannot reach `node`, whose ID is `id`. Returns `None` if all can, or if
/// each failure is blamed on the sender.
fn failed_paths(cluster: &Cluster, id: NodeId, node: &Node, results: &Results) -> Option<String> {
    let failed = readable(results).filter_map(|(from, paths)| {
        let reason = paths.failed.get(&id)?;
        if is_senders_fault(results, from, paths, id) {
            return None;
        }
        Some((cluster.node_name(from), reason))
    });

    let (senders, reasons): (Vec<_>, Vec<_>) = failed.take(MAX_NAMES).unzip();
    let reason = reasons.first()?.as_ref().map_or_default(|why| format!(" ({why})"));
    Some(format!("{} cannot reach {} on {}{reason}", senders.join(", "), node.name, ports(node)?))
}

/// Returns whether the failed path from `sender` to `receiver` is blamed on the sender.
///
/// A blocked port fails the probes in both directions. Such a path is reported only for the host
/// with more failed paths, which is more likely to be the cause.
fn is_senders_fault(
    results: &Results,
    sender: NodeId,
    sender_paths: &Paths,
    receiver: NodeId,
) -> bool {
    let Some(Ok(receiver_paths)) = results.get(&receiver) else { return false };
    let fails_both_ways = receiver_paths.failed.contains_key(&sender);
    // The node IDs break a tie, so that exactly one of the two hosts is reported.
    let sender_has_more_failures =
        (sender_paths.failed.len(), sender) > (receiver_paths.failed.len(), receiver);
    fails_both_ways && sender_has_more_failures
}

/// Describes a path to the host `id` that works only through a relay. Considers only paths from
/// hosts with a lower ID, so that each pair of hosts is reported once.
fn detour(cluster: &Cluster, id: NodeId, results: &Results) -> Option<String> {
    let mut earlier = readable(results).filter(|(from, _)| *from < id);
    let (from, relay) = earlier.find_map(|(from, paths)| Some((from, paths.relayed.get(&id)?)))?;
    let from = cluster.node_name(from);
    let node = cluster.node(id)?;
    Some(format!(
        "{from} reaches {} only through the agent on {relay}; for a direct path, allow {} between them",
        node.name,
        ports(node)?
    ))
}

fn readable(results: &Results) -> impl Iterator<Item = (NodeId, &Paths)> {
    results.iter().filter_map(|(host, paths)| Some((*host, paths.as_ref().ok()?)))
}

fn ports(node: &Node) -> Option<String> {
    let offer = node.sealing.as_ref()?;
    Some(match offer.port.saturating_add(offer.lanes.saturating_sub(1).into()) {
        last if last > offer.port => format!("UDP ports {} to {last}", offer.port),
        only => format!("UDP port {only}"),
    })
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, node_id};
    use weft_model::{Liveness, Sealing};

    use super::*;

    #[test]
    fn force_accepts_only_unreachable_hosts() {
        let offer = Sealing { port: 6791, lanes: 2, suites: Vec::new(), relay: false };
        let add = |all: Builder, n| {
            all.node(n).change_node(n, |it| it.sealing = (n != 4).then(|| offer.clone()))
        };
        let cluster = (1..=4).fold(Builder::default(), add);
        let cluster = cluster.change(4, |it| it.liveness = Liveness::Suspect).build();
        let lost = Paths { failed: [2, 3].map(|n| (node_id(n), None)).into(), ..Paths::default() };
        let results = [(node_id(1), Ok(lost)), (node_id(2), Err("h2 timed out".into()))].into();
        let test = |other| {
            let members = (1..=5).map(|n| (node_id(n), format!("h{n}").parse().unwrap()));
            of(&cluster, &[1, other].map(node_id).into(), members, &results)
        };

        assert_eq!(test(2).obstacles(false).unwrap(), "h2 timed out");
        assert_eq!(test(2).obstacles(true), None);
        assert!(test(2).others.iter().map(|it| it.node.as_str()).eq(["h3", "h4", "h5"]));
        assert_eq!(
            test(3).obstacles(true).unwrap(),
            "h1 cannot reach h3 on UDP ports 6791 to 6792"
        );
        assert!(test(4).obstacles(true).unwrap().starts_with("h4 has no encrypted tunnel"));
    }
}
