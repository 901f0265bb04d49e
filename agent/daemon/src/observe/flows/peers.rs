//! Chooses the peers to ask for flows, and corrects the reports of peers that run older releases.
//! Performs no I/O.

use std::{collections::BTreeSet, sync::Arc, time::SystemTime};

use weft_api::types::{FlowGap, FlowGapReason, Observations, ObservedFlow};
use weft_control::{Snapshot, cluster::Cluster};
use weft_model::{Capability, CollectTree as _, Label, Network, NodeId};

use super::{
    FlowQuery, gap,
    holders::attached_by,
    journal::millis,
    verdicts::{Containers, end},
};
use crate::observe::label;

/// Returns the peers that may have recorded flows of `networks`. This includes peers that have no
/// container on those networks now, because they keep the flows of containers that have exited.
pub(in crate::observe) fn peers(
    snapshot: &Snapshot,
    networks: &[&Arc<Network>],
    query: &FlowQuery,
) -> BTreeSet<NodeId> {
    let cluster = &snapshot.cluster;
    let endpoints = networks.iter().flat_map(|network| cluster.endpoints(network.id));
    let mut peers: BTreeSet<NodeId> = endpoints.map(|placed| placed.node).collect_tree();
    if networks.iter().any(|network| !network.driver.is_local()) {
        // Older agents keep no journal of past flows. If the query asks for history, include them
        // anyway, so that the report lists them as hosts with missing flows.
        let is_asked = |id: &NodeId| has_journal(cluster, *id) || query.since.is_some();
        peers.extend(cluster.members().map(|member| member.id).filter(is_asked));
    }
    peers.remove(&snapshot.me);
    peers
}

/// Returns a gap if the cluster state shows that a request to `peer` would fail.
pub(in crate::observe) fn known_gap(cluster: &Cluster, peer: NodeId) -> Option<FlowGap> {
    // Test for audit policies, because flow recording was released with them and has no capability
    // of its own.
    let is_outdated =
        cluster.node(peer).is_some_and(|node| !node.supports(Capability::AuditPolicies));
    let (reason, why) = if is_outdated {
        (FlowGapReason::Outdated, "its release does not record flows; upgrade weft there")
    } else if !cluster.agent(peer).is_running() {
        (FlowGapReason::Unreachable, "the node is unreachable; run `weft nodes`")
    } else {
        return None;
    };
    Some(gap(&label(cluster, peer), reason, why))
}

pub(in crate::observe) fn has_journal(cluster: &Cluster, peer: NodeId) -> bool {
    // Test for domain policies, because the journal was released with them and has no capability of
    // its own.
    cluster.node(peer).is_some_and(|node| node.supports(Capability::DomainPolicies))
}

/// Corrects the flow report of a 0.2.0 agent. That release attributes each flow to the address's
/// current container, even if the flow is older than that container.
pub(in crate::observe) fn without_journal(
    mut report: Observations,
    cluster: &Cluster,
    node: &Label,
    query: &FlowQuery,
    now: SystemTime,
) -> Observations {
    report.flows.retain(|observed| observed.flow.idle_seconds <= query.period().as_secs());

    // Remove the name of a container that attached after the flow's last attempt, because the flow
    // belongs to an earlier holder of the address.
    let containers = Containers::of(cluster, &[]);
    for ObservedFlow { flow, .. } in &mut report.flows {
        let Some(network) = cluster.network(flow.network_id) else { continue };
        let last = millis(now).saturating_sub(flow.idle_seconds.saturating_mul(1000));
        for side in [&mut flow.source, &mut flow.destination] {
            if containers.at(side).and_then(attached_by).is_some_and(|attached| attached > last) {
                *side = end(cluster, network, side.address, None);
            }
        }
    }

    if query.since.is_some() {
        let why = "its release keeps flows for one hour, and lists no open connections or domains; \
                   upgrade weft there";
        report.gaps.push(gap(node, FlowGapReason::Outdated, why));
    }
    report
}

#[cfg(test)]
mod tests {
    use weft_api::types::{Flow, FlowReport, FlowVerdict};
    use weft_control::fixture::{Builder, network, node_id};
    use weft_model::{Capabilities, Liveness};

    use super::*;
    use crate::observe::flows::verdicts::judge;

    #[test]
    fn outdated_and_unreachable_nodes_are_gaps() {
        let cluster = (1..=3)
            .fold(Builder::default(), Builder::node)
            .change_node(2, |node| {
                (node.capabilities, node.interface_mtu) = (Capabilities::default(), Some(1500));
            })
            .change(3, |member| member.liveness = Liveness::Suspect)
            .build();
        let reasons = [1, 2, 3].map(|n| known_gap(&cluster, node_id(n)).map(|gap| gap.reason));
        let expected = [None, Some(FlowGapReason::Outdated), Some(FlowGapReason::Unreachable)];
        assert_eq!(reasons, expected);
    }

    #[test]
    fn older_agent_cannot_name_a_flow_after_the_next_holder() {
        let app = network(1, "app");
        let cluster =
            Builder::default().node(1).network(1, &app).endpoint(1, &app, "web", "10.1.0.8");
        let cluster = cluster.change_endpoint(1, &app, "10.1.0.8", |web| web.seq = 900).build();
        let web = cluster.endpoints(app.id).next().unwrap().endpoint;
        let flow = |idle_seconds| Flow {
            network: app.name.clone(),
            network_id: app.id,
            source: end(&cluster, &app, "10.1.0.8".parse().unwrap(), Some(web)),
            destination: end(&cluster, &app, "203.0.113.7".parse().unwrap(), None),
            protocol: "tcp".into(),
            port: Some(443),
            verdict: FlowVerdict::Allowed,
            policy: None,
            node: label(&cluster, node_id(1)),
            count: 1,
            idle_seconds,
        };
        let released = FlowReport { flows: vec![flow(50), flow(150)], ..FlowReport::default() };
        let report = serde_json::from_value(serde_json::to_value(released).unwrap()).unwrap();
        let (node, query) = (label(&cluster, node_id(1)), FlowQuery::all_of("app".into()));
        let mut report = without_journal(
            report,
            &cluster,
            &node,
            &query,
            SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1000),
        );
        judge(&cluster, &mut report);
        let sources: Vec<_> = report.flows.iter().map(|it| it.source_selector.as_deref()).collect();
        assert_eq!(sources, [Some("web"), None]);
        let released: FlowReport = serde_json::from_value(serde_json::json!(report)).unwrap();
        assert_eq!(released.gaps[0].reason, FlowGapReason::Outdated);
    }
}
