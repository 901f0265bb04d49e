//! The history of a host's flows, their verdicts under the current policies, and the policies that
//! they suggest.
//!
//! This crate performs no I/O and reads no clock. The daemon passes it the kernel's readings, the
//! DNS lookups and the time.

mod excerpt;
pub mod starts;
#[cfg(test)]
mod fixture;
pub mod denials;
pub mod refused_names;
mod open_egress;
mod used_names;
pub mod journal;
pub mod holders;
pub mod lookups;
mod suggest;
pub mod servers;
mod verdicts;
mod exception;

use std::{sync::Arc, time::Duration};

use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::{FLOW_HISTORY, FlowGap, FlowGapReason, FlowReport, Suggestion};
use weft_control::{
    cluster::{Cluster, lookup},
    refusal::Refusal,
};
use weft_desired::Flows;
use weft_model::{Label, Network};

pub use self::{
    exception::removal_before,
    excerpt::excerpt,
    suggest::{Hints, audits, named, related},
    used_names::name_refusals,
    verdicts::{broken, judge, replica_group, selector},
};

const DNS_PORT: u16 = 53;

/// Selects the flows of a report.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FlowQuery {
    /// A network name or ID. Defaults to all networks.
    pub network: Option<String>,
    /// Returns only the flows that were denied or audited at the time.
    #[serde(default)]
    pub denied: bool,
    /// Returns the flows that were seen in this many seconds. Defaults to an hour. Hosts keep
    /// flows for a week.
    pub since: Option<u64>,
}

impl FlowQuery {
    /// Selects the whole flow history of one network.
    pub fn all_of(network: String) -> Self {
        Self { network: Some(network), denied: false, since: Some(FLOW_HISTORY.as_secs()) }
    }

    fn period(&self) -> Duration {
        self.since.map_or(Flows::RETENTION, Duration::from_secs).min(FLOW_HISTORY)
    }
}

/// Suggests policies that allow the observed flows of the `requested` networks and deny all others.
/// `report` must include current verdicts, and also cover the [`related`] networks.
///
/// # Errors
///
/// Fails if one of those networks has a policy that this release cannot fully read, because the
/// suggested file would change its meaning.
pub fn suggestion(
    cluster: &Cluster,
    requested: &[&Network],
    report: &FlowReport,
    hints: &Hints,
) -> Result<Suggestion, Refusal> {
    for network in requested.iter().copied().chain(related(cluster, requested)) {
        let unreadable = cluster.policies(network.id).find(|(_, policy)| !policy.is_readable());
        if let Some((name, _)) = unreadable {
            let why = format!(
                "cannot suggest policies: this version of weft cannot read all of policy {name} in \
                 network {}; run the command on an upgraded host",
                network.name
            );
            return Err(Refusal::conflict("network", why));
        }
    }

    let suggestion = suggest::suggest(cluster, requested, report, hints);
    Ok(used_names::added_to(suggestion, cluster, report, hints))
}

/// Returns the selected networks that record flows, sorted by name.
pub fn recorded<'a>(
    cluster: &'a Cluster,
    query: &FlowQuery,
) -> Result<Vec<&'a Arc<Network>>, Refusal> {
    let mut networks = match &query.network {
        Some(text) => vec![lookup::network(cluster, text)?],
        None => cluster.networks().collect(),
    };
    networks.retain(|network| is_recorded(cluster, network));
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(networks)
}

pub fn is_recorded(cluster: &Cluster, network: &Network) -> bool {
    network.options.isolated || cluster.policies(network.id).next().is_some()
}

pub fn gap(node: &Label, reason: FlowGapReason, why: &str) -> FlowGap {
    FlowGap { node: node.clone(), reason, message: format!("flows from {node} are missing: {why}") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::Snapshot;

    use super::*;

    #[test]
    fn nothing_is_suggested_beside_an_unreadable_policy() {
        let future = json!({"labels": {"weft=future": "1"}});
        let future_egress = json!({"labels": {"weft=egress": "192.0.2.0/24", "weft=future": "1"}});
        for (policy, is_readable) in [
            (json!({"action": "deny", "to": {"name": "db"}}), true),
            (json!({"action": "deny", "to": future}), false),
            (json!({"action": "allow", "to": future_egress}), false),
        ] {
            let Snapshot { cluster, .. } = fixture::snapshot(&["web"], &[("policy", policy)]);
            let networks: Vec<_> = cluster.networks().map(AsRef::as_ref).collect();
            let result =
                suggestion(&cluster, &networks, &FlowReport::default(), &Default::default());
            assert_eq!(result.is_ok(), is_readable, "{result:?}");
        }
    }
}
