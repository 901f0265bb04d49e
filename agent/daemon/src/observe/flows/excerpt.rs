//! Selects flows and lookups from this host's journals.

use std::{collections::BTreeMap, time::SystemTime};

use weft_api::types::{
    FLOW_HISTORY, Flow, FlowGapReason, FlowVerdict, Observations, ObservedFlow, Queries,
};
use weft_control::{cluster::Cluster, projection::all_policies, refusal::Refusal};
use weft_model::{Chain, Label, Network};

use super::{
    FlowQuery, Recorder, gap,
    journal::{End, Journal, Key, duration, millis},
    recorded,
    verdicts::{end, is_learning},
};
use crate::{dns::lookups::QueryCount, observe::label};

impl Recorder {
    /// Returns the flows that `query` selects, without their current verdicts.
    pub(in crate::observe) async fn unjudged(
        &self,
        query: &FlowQuery,
    ) -> Result<Observations, Refusal> {
        let snapshot = self.snapshot();
        let mut report = Observations::default();
        for network in recorded(&snapshot.cluster, query)? {
            report.recorded.push(network.name.clone());
            if let Err(error) = self.read(network.id, true).await {
                let why = format!("network {}: {}", network.name, Chain(&error));
                let node = label(&snapshot.cluster, snapshot.me);
                report.gaps.push(gap(&node, FlowGapReason::Failed, &why));
            }
            let read = |journal: &Journal| self.excerpt(journal, network, query);
            report.merge(self.with(network.id, read).unwrap_or_default());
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
        for refused in self.listeners().lookups().refused(network.id) {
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

fn has_policy(cluster: &Cluster, network: &Network, name: &Label) -> bool {
    is_learning(name) || all_policies(cluster, network).any(|(own, _)| own == name)
}
