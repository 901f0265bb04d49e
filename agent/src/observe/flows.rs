//! Collects the flows that the hosts have observed, for `weft flows`, `weft policy suggest` and the
//! service map.
//!
//! Each flow is observed on one host, so the cluster's report is the union of the hosts' reports.

mod recorder;
#[cfg(test)]
mod fixture;
mod denials;
mod refused_names;
mod used_names;
mod journal;
mod holders;
mod suggest;
mod verdicts;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use schemars::JsonSchema;
use serde::Deserialize;
use tokio::task::JoinSet;
use weft_control::{
    Snapshot,
    cluster::{Cluster, lookup},
    projection::all_policies,
    refusal::{Refusal, RefusalKind},
};
use weft_desired::Flows;
use weft_model::{Capability, Chain, CollectTree as _, Label, Network, NodeId};
use weft_storage::off_worker;

use self::{
    holders::{Millis, attached_by},
    journal::{End, Journal, Key, duration, millis},
    verdicts::{Containers, end, is_learning, judge},
};
pub(crate) use self::{
    recorder::Recorder,
    refused_names::first_names,
    used_names::{may_prevent_refusal, may_start_refusal, name_refusals},
    verdicts::{broken, selector},
};
use super::{
    diagnosis::Diagnosis,
    status::{Report, label},
};
use crate::{
    api::types::{
        FLOW_HISTORY, Flow, FlowGap, FlowGapReason, FlowReport, FlowVerdict, Observations,
        ObservedFlow, Queries, Suggestion,
    },
    dns::lookups::QueryCount,
};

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

/// Selects the flows of a report.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FlowQuery {
    /// A network name or ID. Defaults to all networks.
    pub(crate) network: Option<String>,
    /// Returns only the flows that were denied or audited at the time.
    #[serde(default)]
    pub(crate) denied: bool,
    /// Returns the flows that were seen in this many seconds. Defaults to an hour. Hosts keep
    /// flows for a week.
    pub(crate) since: Option<u64>,
}

impl FlowQuery {
    /// Selects all that the hosts have kept of one network.
    pub(crate) fn all_of(network: String) -> Self {
        Self { network: Some(network), denied: false, since: Some(FLOW_HISTORY.as_secs()) }
    }

    fn period(&self) -> Duration {
        self.since.map_or(Flows::RETENTION, Duration::from_secs).min(FLOW_HISTORY)
    }
}

impl From<&FlowFilter> for FlowQuery {
    fn from(FlowFilter { network, denied }: &FlowFilter) -> Self {
        Self { network: network.clone(), denied: *denied, since: None }
    }
}

impl Report {
    /// Returns the flows that this host has recorded.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        self.observations(&filter.into()).await.map(FlowReport::from)
    }

    /// Like [`flows`](Self::flows), with the fields that [`FlowReport`] lacks.
    pub(crate) async fn observations(&self, query: &FlowQuery) -> Result<Observations, Refusal> {
        let report = self.unjudged(query).await?;
        Ok(judged(self.snapshot(), report).await)
    }

    async fn unjudged(&self, query: &FlowQuery) -> Result<Observations, Refusal> {
        let snapshot = self.snapshot();
        let mut report = Observations::default();
        for network in recorded(&snapshot.cluster, query)? {
            report.recorded.push(network.name.clone());
            if let Err(error) = self.recorder.read(network.id, true).await {
                let why = format!("network {}: {}", network.name, Chain(&error));
                let node = label(&snapshot.cluster, snapshot.me);
                report.gaps.push(gap(&node, FlowGapReason::Failed, &why));
            }
            let read = |journal: &Journal| self.excerpt(journal, network, query);
            report.merge(self.recorder.with(network.id, read).unwrap_or_default());
        }
        Ok(report)
    }

    /// Returns the part of a journal and of the DNS history that `query` selects.
    fn excerpt(&self, journal: &Journal, network: &Network, query: &FlowQuery) -> Observations {
        let (snapshot, now) = (self.snapshot(), millis(SystemTime::now()));
        let (cluster, start) = (&snapshot.cluster, now.saturating_sub(duration(query.period())));
        let node = label(cluster, snapshot.me);
        let observed_seconds = Some(journal.observed(start, now) / 1000);
        let mut report = Observations { observed_seconds, ..Observations::default() };
        let mut records = BTreeMap::new();
        let mut describe = |End { address, endpoint }: End| {
            let record = endpoint.and_then(|id| journal.holders.record(id));
            records.extend(record.map(|record| (record.id, record)));
            end(cluster, network, address, record)
        };
        for (Key { route, domain, verdict, policy }, tally) in &journal.entries {
            if tally.last < start && tally.open == 0
                || query.denied && *verdict == FlowVerdict::Allowed
            {
                continue;
            }
            let flow = Flow {
                network: network.name.clone(),
                network_id: network.id,
                source: describe(route.from),
                destination: describe(route.to),
                protocol: route.protocol.clone(),
                port: route.port,
                verdict: *verdict,
                policy: policy.clone().filter(|name| has_policy(cluster, network, name)),
                node: node.clone(),
                count: tally.count,
                idle_seconds: if tally.open > 0 {
                    0
                } else {
                    now.saturating_sub(tally.last) / 1000
                },
            };
            report.flows.push(ObservedFlow {
                domain: domain.clone(),
                open: tally.open,
                ..flow.into()
            });
        }
        let mut queries = |source, domain, QueryCount { types, count, last }| Queries {
            network: network.name.clone(),
            network_id: network.id,
            source: describe(source),
            source_selector: None,
            domain,
            types,
            node: node.clone(),
            count,
            idle_seconds: (now / 1000).saturating_sub(last),
            current_verdict: None,
            current_policy: None,
        };
        let is_recent = |it: &QueryCount| it.last >= start / 1000;
        for refused in self.listeners.lookups().refused(network.id) {
            if is_recent(&refused.queries) {
                let source = End { address: refused.address, endpoint: Some(refused.source) };
                let queries = queries(source, refused.name, refused.queries);
                report
                    .refused_names
                    .push(Queries { current_policy: Some(refused.policy), ..queries });
            }
        }
        for ((source, name), count) in journal.lookups.iter().filter(|_| !query.denied) {
            // The whole history includes the older lookups of running containers.
            if is_recent(count) || query.period() == FLOW_HISTORY {
                report.lookups.push(queries(*source, name.clone(), count.clone()));
            }
        }
        for running in cluster.endpoints(network.id) {
            records.remove(&running.endpoint.id);
        }
        report.exited = records.into_values().cloned().collect();
        if journal.overflowed.is_some_and(|at| at >= start) {
            let why = format!("a table of network {} was full, as after a port scan", network.name);
            report.gaps.push(gap(&node, FlowGapReason::Full, &why));
        }
        report
    }
}

impl Diagnosis {
    /// Returns the flows of all hosts.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network. A host that does not respond is a gap in the
    /// report.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        self.observations(&filter.into()).await.map(FlowReport::from)
    }

    /// Like [`flows`](Self::flows), with the fields that [`FlowReport`] lacks.
    pub(crate) async fn observations(&self, query: &FlowQuery) -> Result<Observations, Refusal> {
        let snapshot = self.report.snapshot();
        let networks = recorded(&snapshot.cluster, query)?;
        let network = (networks.len() == 1).then(|| networks[0].id.to_string());
        let mut reads = JoinSet::new();
        for peer in peers(&snapshot, &networks, query) {
            let (this, snapshot) = (self.clone(), Arc::clone(&snapshot));
            let query = FlowQuery { network: network.clone(), ..query.clone() };
            reads.spawn(async move { this.observations_of(&snapshot, peer, &query).await });
        }
        let mut report = self.report.unjudged(query).await?;
        for read in reads.join_all().await {
            match read {
                Ok(mut other) => {
                    // Leave out the peer's bridge networks, whose names are not unique.
                    let is_selected = |id| networks.iter().any(|own| own.id == id);
                    other.flows.retain(|it| is_selected(it.flow.network_id));
                    other.refused_names.retain(|it| is_selected(it.network_id));
                    other.lookups.retain(|it| is_selected(it.network_id));
                    report.merge(Observations { recorded: Vec::new(), ..other });
                }
                Err(gap) => report.gaps.push(gap),
            }
        }
        report.gaps.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(judged(self.report.snapshot(), report).await)
    }

    /// Returns the policies that admit the flows that the networks in `names` have had in the last
    /// `since` seconds, and deny all else.
    pub(crate) async fn suggestion(
        &self,
        names: &[&str],
        since: Option<u64>,
    ) -> Result<Suggestion, Refusal> {
        let (cluster, mut networks) = (Arc::clone(&self.report.snapshot().cluster), Vec::new());
        for name in names {
            let network = lookup::network(&cluster, name)?;
            if !is_recorded(&cluster, network) {
                let message = format!(
                    "network {0} has no policy, so no flows are recorded; run `weft policy deny {0} \
                     --audit`, use the application, and try again",
                    network.name
                );
                return Err(Refusal::new(RefusalKind::Conflict, message));
            }
            if !networks.contains(network) {
                networks.push(Arc::clone(network));
            }
        }
        let requested = Vec::from_iter(networks.iter().map(AsRef::as_ref));
        let (mut report, mut periods) = (Observations::default(), BTreeMap::new());
        for network in requested.iter().copied().chain(suggest::related(&cluster, &requested)) {
            let all = FlowQuery::all_of(network.id.to_string());
            let own = self.observations(&FlowQuery { since: since.or(all.since), ..all }).await?;
            periods.extend(own.observed_seconds.map(|seconds| (network.name.clone(), seconds)));
            report.merge(own);
        }
        report.gaps.sort_by(|a, b| (&a.node, &a.message).cmp(&(&b.node, &b.message)));
        report.gaps.dedup();
        let suggest = move || {
            let requested = Vec::from_iter(networks.iter().map(AsRef::as_ref));
            used_names::added_to(suggest::suggest(&cluster, &requested, &report), &cluster, &report)
        };
        let mut suggestion = off_worker(suggest).await;
        // A network that records nothing carries none of the observed egress, so it lacks no time.
        let longest = periods.values().copied().max().unwrap_or_default();
        let period = |network: &Label| periods.get(network).copied().unwrap_or(longest);
        suggestion.observed_seconds = period(&suggestion.network);
        for other in &mut suggestion.other_networks {
            other.observed_seconds = period(&other.network);
        }
        Ok(suggestion)
    }

    async fn observations_of(
        &self,
        snapshot: &Snapshot,
        peer: NodeId,
        query: &FlowQuery,
    ) -> Result<Observations, FlowGap> {
        let (cluster, node) = (&snapshot.cluster, label(&snapshot.cluster, peer));
        if let Some(gap) = known_gap(cluster, peer) {
            return Err(gap);
        }
        let mut path = format!("/v1/flows/local?denied={}", query.denied);
        path.extend(query.network.iter().map(|network| format!("&network={network}")));
        let since = query.since.filter(|_| has_journal(cluster, peer));
        path.extend(since.map(|since| format!("&since={since}")));
        let read = tokio::time::timeout(PEER_TIMEOUT, self.read(snapshot, peer, &path)).await;
        let why = match read {
            Ok(Ok(report)) if has_journal(cluster, peer) => return Ok(report),
            Ok(Ok(report)) => {
                let now = millis(SystemTime::now());
                return Ok(without_journal(report, cluster, &node, query, now));
            }
            Ok(Err(refusal)) => refusal.message,
            Err(_) => format!("its agent did not respond within {} s", PEER_TIMEOUT.as_secs()),
        };
        Err(gap(&node, FlowGapReason::Unreachable, &why))
    }
}

async fn judged(snapshot: Arc<Snapshot>, mut report: Observations) -> Observations {
    off_worker(move || {
        judge(&snapshot.cluster, &mut report);
        report.flows.sort();
        report.refused_names.sort();
        report.lookups.sort();
        report
    })
    .await
}

/// Corrects the report of a 0.2.0 agent, which names each address after its current holder.
fn without_journal(
    mut report: Observations,
    cluster: &Cluster,
    node: &Label,
    query: &FlowQuery,
    now: Millis,
) -> Observations {
    let containers = Containers::of(cluster, &[]);
    report.flows.retain(|it| it.flow.idle_seconds <= query.period().as_secs());
    for ObservedFlow { flow, .. } in &mut report.flows {
        let Some(network) = cluster.network(flow.network_id) else { continue };
        let last = now.saturating_sub(flow.idle_seconds.saturating_mul(1000));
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

/// Returns the peers that may have flows of `networks`. A journal outlives the containers.
fn peers(snapshot: &Snapshot, networks: &[&Arc<Network>], query: &FlowQuery) -> BTreeSet<NodeId> {
    let cluster = &snapshot.cluster;
    let endpoints = networks.iter().flat_map(|network| cluster.endpoints(network.id));
    let mut peers: BTreeSet<NodeId> = endpoints.map(|placed| placed.node).collect_tree();
    if networks.iter().any(|network| !network.driver.is_local()) {
        // An older agent has lost the flows of its exited containers, which is a gap in a history.
        let is_asked = |id: &NodeId| has_journal(cluster, *id) || query.since.is_some();
        peers.extend(cluster.members().map(|member| member.id).filter(is_asked));
    }
    peers.remove(&snapshot.me);
    peers
}

fn has_journal(cluster: &Cluster, peer: NodeId) -> bool {
    // The journal and domain policies were released together.
    cluster.node(peer).is_some_and(|node| node.supports(Capability::DomainPolicies))
}

/// Returns the selected networks that record flows, sorted by name.
fn recorded<'a>(cluster: &'a Cluster, query: &FlowQuery) -> Result<Vec<&'a Arc<Network>>, Refusal> {
    let mut networks = match &query.network {
        Some(text) => vec![lookup::network(cluster, text)?],
        None => cluster.networks().collect(),
    };
    networks.retain(|network| is_recorded(cluster, network));
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(networks)
}

fn is_recorded(cluster: &Cluster, network: &Network) -> bool {
    network.options.isolated || cluster.policies(network.id).next().is_some()
}

fn has_policy(cluster: &Cluster, network: &Network, name: &Label) -> bool {
    is_learning(name) || all_policies(cluster, network).any(|(own, _)| own == name)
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

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network, node_id};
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
        let mut report = without_journal(report, &cluster, &node, &query, 1_000_000);
        judge(&cluster, &mut report);
        let sources: Vec<_> = report.flows.iter().map(|it| it.source_selector.as_deref()).collect();
        assert_eq!(sources, [Some("web"), None]);
        let released: FlowReport = serde_json::from_value(serde_json::json!(report)).unwrap();
        assert_eq!(released.gaps[0].reason, FlowGapReason::Outdated);
    }
}
