//! The status of network policies.

use std::{collections::BTreeMap, sync::Arc};

use weft_api::types::PolicyStatus;
use weft_control::{cluster::Cluster, projection::all_policies, refusal::Refusal};
use weft_model::{Network, Selector};

use super::{Report, find};

impl Report {
    /// Returns the policies of one network or of all networks, each with the number of packets it
    /// has rejected on this host.
    pub async fn policies(&self, network: Option<&str>) -> Result<Vec<PolicyStatus>, Refusal> {
        let snapshot = self.snapshot();
        let mut networks: Vec<&Arc<Network>> = match network {
            Some(text) => vec![find(&snapshot.cluster, text)?],
            None => snapshot.cluster.networks().collect(),
        };
        networks.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));

        let mut statuses = Vec::new();
        for network in networks {
            let policies = policy_statuses(&snapshot.cluster, network);
            if policies.is_empty() {
                continue;
            }
            // Ignore a failure to read the counters, because kernel errors are reported as
            // findings.
            let refused = self.plane.denied(network.id).await.unwrap_or_default();
            statuses.extend(policies.into_iter().map(|status| PolicyStatus {
                refused: refused.get(&status.name).copied().unwrap_or_default(),
                ..status
            }));
        }
        Ok(statuses)
    }
}

/// Returns the policies of `network` with the endpoints that they match, but without packet counts.
pub(crate) fn policy_statuses(cluster: &Cluster, network: &Network) -> Vec<PolicyStatus> {
    // Many policies share a selector, so count the matches of each only once.
    let mut counts: BTreeMap<&Selector, usize> = BTreeMap::new();
    let mut count = |selector| {
        *counts.entry(selector).or_insert_with(|| count_matches(cluster, network, selector))
    };

    let mut statuses = Vec::new();
    for (name, policy) in all_policies(cluster, network) {
        statuses.push(PolicyStatus {
            name: name.clone(),
            network: network.name.clone(),
            network_id: network.id,
            policy: policy.into(),
            refused: 0,
            sources: Some(count(&policy.from)),
            destinations: policy.to().map(&mut count),
        });
    }
    statuses.sort_by(|a, b| a.name.cmp(&b.name));
    statuses
}

fn count_matches(cluster: &Cluster, network: &Network, selector: &Selector) -> usize {
    let endpoints = cluster.endpoints(network.id);
    let identities = endpoints.map(|placed| cluster.identity(placed.endpoint));
    identities.filter(|identity| selector.matches(*identity).is_certain()).count()
}
