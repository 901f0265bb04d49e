//! Findings about the other members and their agents.

use weft_api::types::FindingId;
use weft_control::{cluster::Cluster, projection::MIN_UNDERLAY_MTU};
use weft_gossip::{
    OverBudget,
    quic::{FailureReason, LastFailure},
};
use weft_model::{AgentLiveness, Liveness, Node, NodeId};
use weft_shell::command;

use super::{Readings, readings::FAILURE_WINDOW};
use crate::{
    findings::{Found, Subject, found},
    observe::{causes::Cause, label, obstacles},
};

pub(super) fn findings(readings: &Readings) -> Vec<Found> {
    let cluster = &readings.snapshot.cluster;
    let membership = &readings.membership;

    let mut findings = [members(cluster, readings.snapshot.me), agents(readings)].concat();
    // During the warm-up, a peer's record can be a cached one from before its upgrade.
    if !readings.snapshot.warming_up {
        findings.extend(cluster.outdated_nodes().map(outdated));
    }
    findings.extend(membership.over_budget.iter().map(|member| over_budget(cluster, member)));
    findings
}

/// Reports peers that are unreachable, have too small an MTU, or publish records that this release
/// cannot decode.
fn members(cluster: &Cluster, me: NodeId) -> Vec<Found> {
    let mut findings = Vec::new();
    for member in cluster.members().filter(|member| member.id != me) {
        let Some(node) = &member.node else { continue };

        if member.liveness == Liveness::Suspect {
            let failure = Cause {
                evidence: format!("node {} ({}) is unreachable", node.name, node.address),
                remedy: format!(
                    "check that its agent is running, and run `{}` to find where packets are \
                     lost; if it has a new address, run `weft node connect ADDRESS` with that \
                     address; if the host is gone for good, run `{}`, after restoring the CA if it \
                     held the key",
                    command!("weft ping {}", node.name),
                    command!("weft node rm {}", node.name)
                ),
            };
            let Cause { evidence, remedy } = obstacles::explain(cluster, me, member.id, failure);
            findings.push(found(
                FindingId::NodeSilent,
                Subject::node(&node.name),
                evidence,
                remedy,
            ));
        }

        if node.underlay_mtu < MIN_UNDERLAY_MTU {
            findings.push(found(
                FindingId::NodeMtu,
                Subject::node(&node.name),
                format!(
                    "node {} has an underlay MTU of {} bytes, but networks need at least \
                     {MIN_UNDERLAY_MTU}",
                    node.name, node.underlay_mtu
                ),
                "raise the MTU of that node's underlay interface; until then, large packets \
                 to the node are lost",
            ));
        }

        let unknown = member.unknown_keys + member.undecodable;
        if unknown > 0 {
            findings.push(found(
                FindingId::NodeNewer,
                Subject::node(&node.name),
                format!(
                    "node {} publishes {unknown} records that this version of weft cannot decode",
                    node.name
                ),
                "upgrade weft on this host; `weft node ls` shows each node's version",
            ));
        }
    }
    findings
}

/// Reports live nodes whose agent has stopped, or to which this node cannot connect, either directly
/// or through a relay.
fn agents(readings: &Readings) -> Vec<Found> {
    let snapshot = &readings.snapshot;
    let peers = snapshot.cluster.members().filter(|member| member.id != snapshot.me);

    let mut findings = Vec::new();
    for member in peers.filter(|member| member.liveness == Liveness::Alive) {
        let Some(node) = &member.node else { continue };
        let Some(why) = connection_failure(readings, member.id, node) else { continue };
        let failure = Cause {
            evidence: format!(
                "cannot connect to the agent on {} at {}: {}; its containers keep \
                 running, but this host may miss updates about them",
                node.name, node.address, why
            ),
            remedy: format!(
                "if the agent there is stopped, run `systemctl start weft`; if it is running, \
                 check that the firewalls of both hosts allow UDP port {}",
                node.address.port()
            ),
        };
        let Cause { evidence, remedy } =
            obstacles::explain(&snapshot.cluster, snapshot.me, member.id, failure);
        let finding =
            found(FindingId::AgentUnreachable, Subject::node(&node.name), evidence, remedy);
        findings.push(finding.caused_by(FindingId::NodeSilent, &node.name));
    }
    findings
}

/// Returns the reason why a peer's agent counts as unreachable, if it does.
fn connection_failure(readings: &Readings, id: NodeId, node: &Node) -> Option<String> {
    let Readings { snapshot, membership, now, .. } = readings;

    // Require repeated failures, because a single attempt can fail at random and may not be
    // retried soon.
    let is_repeated =
        |last: &&LastFailure| last.count > 1 && (*now - last.at).abs() < FAILURE_WINDOW;
    if let Some(last) = membership.failures.get(&node.address).filter(is_repeated) {
        // Report only a lack of response. Other kinds of failure have their own findings.
        let silent = [FailureReason::Timeout, FailureReason::Unreachable, FailureReason::Closed];
        if !silent.contains(&last.failure.reason) {
            return None;
        }
        if !membership.sessions.contains(&id) {
            return Some(last.failure.to_string());
        }
    }

    let is_stopped = snapshot.cluster.agent(id) == AgentLiveness::Stopped;
    is_stopped.then(|| "it does not respond".to_owned())
}

fn outdated(node: &Node) -> Found {
    let Node { name, version, .. } = node;
    found(
        FindingId::NodeOutdated,
        Subject::node(name),
        format!(
            "node {name} (version {version}) is more than one release behind; it may ignore newer \
             kinds of policies and choose other backends, and new services and settings are refused"
        ),
        format!(
            "upgrade weft on {name}; if the host is gone for good, run `{}`",
            command!("weft node rm {}", name)
        ),
    )
}

fn over_budget(cluster: &Cluster, member: &OverBudget) -> Found {
    found(
        FindingId::NodeOverBudget,
        format!("node {}", member.node),
        member.to_string(),
        "run `weft ps` to see the containers on that node, and move some of them to \
                 other hosts",
    )
    .about_node(&label(cluster, member.node))
}
