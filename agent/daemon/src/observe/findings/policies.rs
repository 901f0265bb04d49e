//! Findings about policies that apply differently than the others.

use std::sync::Arc;

use time::OffsetDateTime;
use weft_api::{text::rfc3339, types::FindingId};
use weft_control::cluster::Cluster;
use weft_model::{Network, PolicyTarget, command};

use crate::findings::{Found, found};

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
                    "use the application, and apply the output of `{}`; to end the learning \
                     early, run `{}`",
                    command!("weft policy suggest {}", network),
                    command!("weft policy rm {} {}", network, name)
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
                    "upgrade weft on this host, or run `{}` and add a policy that every host can \
                     read", command!("weft policy rm {} {}", network, name)),
            )
        }))
    };
    cluster.networks().flat_map(of_network).collect()
}
