//! Collects the flows that the hosts' kernels have recorded, for `weft flows` and the service map.
//!
//! Each flow is recorded on one host, so the cluster's report is the union of the hosts' reports.

mod names;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use nix::libc;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::task::JoinSet;
use weft_control::{Snapshot, cluster::Cluster, lookup, projection::policies_of, refusal::Refusal};
use weft_desired::{Flows, Verdict};
use weft_model::{Capability, Chain, Label, Network, NodeId};
use weft_vxlan::QueryError;

use self::names::Names;
use super::{
    diagnosis::Diagnosis,
    status::{Report, label},
};
use crate::api::types::{Flow, FlowGap, FlowGapReason, FlowReport, FlowVerdict};

const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// Selects the flows of a report.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FlowFilter {
    /// A network name or ID. Defaults to all networks.
    pub network: Option<String>,
    /// Returns only denied and audited flows.
    #[serde(default)]
    pub denied: bool,
}

impl Report {
    /// Returns the flows that this host has recorded.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        let snapshot = self.snapshot();
        let node = label(&snapshot.cluster, snapshot.me);
        let mut report = FlowReport::default();
        for network in recorded(&snapshot.cluster, filter)? {
            let name = &network.name;
            report.recorded.push(name.clone());
            let Flows { mut flows, unrecorded } = match self.plane.flows(network.id).await {
                Ok(flows) => flows,
                Err(QueryError::NotServed { .. }) => continue,
                Err(error) => {
                    let why = format!("network {name}: {}", Chain(&error));
                    report.gaps.push(gap(&node, FlowGapReason::Failed, &why));
                    continue;
                }
            };
            if unrecorded > 0 {
                let why = format!(
                    "{unrecorded} attempts on network {name} were not recorded, because a table \
                     of {} flows was full",
                    Flows::CAPACITY
                );
                report.gaps.push(gap(&node, FlowGapReason::Full, &why));
            }
            flows.retain(|flow| !filter.denied || flow.verdict != Verdict::Allowed);
            let names = Names::of(&snapshot.cluster, network);
            report.flows.extend(flows.into_iter().map(|flow| Flow {
                network: name.clone(),
                network_id: network.id,
                source: names.end(flow.from),
                destination: names.end(flow.to),
                protocol: protocol_name(flow.protocol),
                port: flow.port,
                verdict: match flow.verdict {
                    Verdict::Allowed => FlowVerdict::Allowed,
                    Verdict::Denied => FlowVerdict::Denied,
                    Verdict::Audited => FlowVerdict::Audited,
                },
                policy: flow.policy,
                node: node.clone(),
                count: flow.count,
                idle_seconds: flow.idle.as_secs(),
            }));
        }
        report.flows.sort();
        Ok(report)
    }
}

impl Diagnosis {
    /// Returns the flows of this host and of every host with a container on a selected network.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network. A host that does not respond is a gap in the
    /// report.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        let snapshot = self.report.snapshot();
        let networks = recorded(&snapshot.cluster, filter)?;
        let endpoints = networks.iter().flat_map(|network| snapshot.cluster.endpoints(network.id));
        let mut peers: BTreeSet<NodeId> = endpoints.map(|placed| placed.node).collect();
        peers.remove(&snapshot.me);
        let mut path = format!("/v1/flows/local?denied={}", filter.denied);
        if let [network] = networks[..] {
            path.push_str(&format!("&network={}", network.id));
        }
        let mut reads = JoinSet::new();
        for peer in peers {
            let (this, snapshot, path) = (self.clone(), Arc::clone(&snapshot), path.clone());
            reads.spawn(async move { this.flows_of(&snapshot, peer, &path).await });
        }
        let mut report = self.report.flows(filter).await?;
        for read in reads.join_all().await {
            match read {
                Ok(FlowReport { mut flows, gaps, .. }) => {
                    // Leave out the peer's bridge networks, whose names are not unique.
                    flows.retain(|flow| networks.iter().any(|own| own.id == flow.network_id));
                    report.flows.extend(flows);
                    report.gaps.extend(gaps);
                }
                Err(gap) => report.gaps.push(gap),
            }
        }
        report.flows.sort();
        report.gaps.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(report)
    }

    async fn flows_of(
        &self,
        snapshot: &Snapshot,
        peer: NodeId,
        path: &str,
    ) -> Result<FlowReport, FlowGap> {
        if let Some(gap) = known_gap(&snapshot.cluster, peer) {
            return Err(gap);
        }
        let why = match tokio::time::timeout(PEER_TIMEOUT, self.read(snapshot, peer, path)).await {
            Ok(Ok(report)) => return Ok(report),
            Ok(Err(refusal)) => refusal.message,
            Err(_) => format!("its agent did not respond within {} s", PEER_TIMEOUT.as_secs()),
        };
        Err(gap(&label(&snapshot.cluster, peer), FlowGapReason::Unreachable, &why))
    }
}

/// Returns the selected networks that record flows, sorted by name.
fn recorded<'a>(
    cluster: &'a Cluster,
    filter: &FlowFilter,
) -> Result<Vec<&'a Arc<Network>>, Refusal> {
    let mut networks = match &filter.network {
        Some(text) => vec![lookup::network(cluster, text)?],
        None => cluster.networks().collect(),
    };
    networks.retain(|network| !policies_of(cluster, network).is_empty());
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(networks)
}

/// Returns a gap if the cluster state shows that a request to `peer` would fail.
fn known_gap(cluster: &Cluster, peer: NodeId) -> Option<FlowGap> {
    // Flow recording and audit policies were released together.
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

fn gap(node: &Label, reason: FlowGapReason, why: &str) -> FlowGap {
    FlowGap { node: node.clone(), reason, message: format!("flows from {node} are missing: {why}") }
}

fn protocol_name(number: u8) -> String {
    match i32::from(number) {
        libc::IPPROTO_TCP => "tcp".to_owned(),
        libc::IPPROTO_UDP => "udp".to_owned(),
        libc::IPPROTO_SCTP => "sctp".to_owned(),
        libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6 => "icmp".to_owned(),
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, node_id};
    use weft_model::{Capabilities, Liveness};

    use super::*;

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
}
