//! The status of network policies.

use std::sync::Arc;

use time::OffsetDateTime;
use weft_control::{cluster::Cluster, projection::policies_of, refusal::Refusal};
use weft_model::{Network, PolicyTarget, Selector};

use super::{Report, find};
use crate::{
    api::{
        findings::{Found, found},
        types::{FindingId, PolicyStatus},
    },
    membership::tokens::rfc3339,
};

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
        let mut found = Vec::new();
        for network in networks {
            let policies = policy_statuses(&snapshot.cluster, network);
            if policies.is_empty() {
                continue;
            }
            // Ignore a failure to read the counters, because kernel errors are reported as
            // findings.
            let refused = self.plane.denied(network.id).await.unwrap_or_default();
            found.extend(policies.into_iter().map(|status| PolicyStatus {
                refused: refused.get(&status.name).copied().unwrap_or_default(),
                ..status
            }));
        }
        Ok(found)
    }
}

/// Reports the learning policies, because they lift a network's default deny.
pub(super) fn learning(cluster: &Cluster) -> Vec<Found> {
    let of_network = |network: &Arc<Network>| {
        let (policies, network) = (cluster.rules(network.id), &network.name);
        Vec::from_iter(policies.filter_map(|(name, policy)| {
            let PolicyTarget::Learning { until } = policy.target else { return None };
            let until = until.try_into().ok()?;
            let (from, until) = (&policy.from, OffsetDateTime::from_unix_timestamp(until).ok()?);
            Some(found(
                FindingId::PolicyLearning,
                format!("policy {name} in network {network}"),
                format!(
                    "learning lifts the default deny of network {network} for {from} until {}",
                    rfc3339(until)
                ),
                format!(
                    "use the application, and apply the output of `weft policy suggest {network}`; \
                     to end the learning early, run `weft policy rm {network} {name}`"
                ),
            ))
        }))
    };
    cluster.networks().flat_map(of_network).collect()
}

/// Reports the deny policies that this release applies more widely than a newer one intended.
pub(super) fn unreadable(cluster: &Cluster) -> Vec<Found> {
    let of_network = |network: &Arc<Network>| {
        let widened = cluster.rules(network.id).filter(|(_, rule)| rule.is_widened);
        Vec::from_iter(widened.map(|(name, rule)| {
            let (from, network) = (&rule.from, &network.name);
            let to = rule.to().map_or_else(|| "outside addresses".to_owned(), ToString::to_string);
            found(
                FindingId::NodeNewer,
                format!("policy {name} in network {network}"),
                format!(
                    "this version of weft cannot read all of policy {name} in network {network}, so \
                     this host applies it to connections from {from} to {to}"
                ),
                format!(
                    "upgrade weft on this host, or run `weft policy rm {network} {name}` and add a \
                     policy that every host can read"
                ),
            )
        }))
    };
    cluster.networks().flat_map(of_network).collect()
}

/// Returns the policies of `network` with the endpoints that they match, but without packet counts.
pub(crate) fn policy_statuses(cluster: &Cluster, network: &Network) -> Vec<PolicyStatus> {
    let count = |selector: &Selector| {
        let endpoints = cluster.endpoints(network.id);
        let identities = endpoints.map(|placed| cluster.identity(placed.endpoint));
        identities.filter(|identity| selector.matches(*identity).is_certain()).count()
    };
    let statuses = policies_of(cluster, network).into_iter().map(|(name, policy)| {
        let rule = policy.rule();
        PolicyStatus {
            refused: 0,
            sources: Some(count(&rule.from)),
            destinations: rule.to().map(count),
            name,
            network: network.name.clone(),
            network_id: network.id,
            policy,
        }
    });
    statuses.collect()
}
