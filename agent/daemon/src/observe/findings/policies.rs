//! Findings about learning policies, and about policies that this release cannot fully read.

use time::OffsetDateTime;
use weft_api::{text::rfc3339, types::FindingId};
use weft_control::cluster::Cluster;
use weft_model::{Label, Policy, PolicyTarget};
use weft_shell::command;

use crate::findings::{Found, Subject, found};

/// Reports each learning policy. Such a policy temporarily allows traffic that the network would
/// deny by default, so the operator should know that it is active.
pub(super) fn learning(cluster: &Cluster) -> Vec<Found> {
    of_policies(cluster, learning_policy)
}

/// Reports the deny policies that were written by a newer release and that this release cannot
/// fully parse. This host applies them to more connections than their author intended.
pub(super) fn unreadable(cluster: &Cluster) -> Vec<Found> {
    of_policies(cluster, widened_policy)
}

/// Calls `check` for every policy, with its network's name and its own name.
fn of_policies(
    cluster: &Cluster,
    check: fn(&Label, &Label, &Policy) -> Option<Found>,
) -> Vec<Found> {
    let mut findings = Vec::new();
    for network in cluster.networks() {
        for (name, policy) in cluster.policies(network.id) {
            findings.extend(check(&network.name, name, policy));
        }
    }
    findings
}

fn learning_policy(network: &Label, name: &Label, policy: &Policy) -> Option<Found> {
    let PolicyTarget::Learning { until } = policy.target else { return None };
    let until = OffsetDateTime::from_unix_timestamp(until.try_into().ok()?).ok()?;
    let from = &policy.from;

    Some(found(
        FindingId::PolicyLearning,
        Subject::in_network(format!("policy {name}"), network),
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
}

fn widened_policy(network: &Label, name: &Label, policy: &Policy) -> Option<Found> {
    if !policy.is_widened {
        return None;
    }
    let from = &policy.from;
    let to = policy.to().map_or_else(|| "outside addresses".to_owned(), ToString::to_string);

    Some(found(
        FindingId::NodeNewer,
        Subject::in_network(format!("policy {name}"), network),
        format!(
            "this version of weft cannot read all of policy {name} in network {network}, so \
             this host applies it to connections from {from} to {to}"
        ),
        format!(
            "upgrade weft on this host, or run `{}` and add a policy that every host can read",
            command!("weft policy rm {} {}", network, name)
        ),
    ))
}
