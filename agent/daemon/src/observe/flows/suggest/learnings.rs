//! Keeps a file from ending one of several learnings. The flows do not show which one is complete.

use weft_api::types::Suggestion;
use weft_control::cluster::Cluster;
use weft_model::{Label, Network, PolicyRule, command};

/// Returns whether `networks` have more than one learning. One that selects the same containers on
/// each of them counts once.
pub(super) fn are_several(cluster: &Cluster, networks: &[&Network]) -> bool {
    let policies = networks.iter().flat_map(|network| learning_policies(cluster, network));
    let sources = Vec::from_iter(policies.map(|(_, policy)| &policy.from));

    sources.iter().any(|source| *source != sources[0])
        || networks.iter().any(|network| learning_policies(cluster, network).count() > 1)
}

/// Replaces the end of each learning of `network` with a warning.
pub(super) fn keep(cluster: &Cluster, network: &Network, section: &mut Suggestion) {
    for (name, policy) in learning_policies(cluster, network) {
        section.audits.retain(|ended| ended != name);
        if let Some(revisions) = &mut section.revisions {
            revisions.remove(name);
        }

        section.warnings.push(format!(
            "several learnings are running, so the file does not end that of {}; when it is \
             complete, run `{}`",
            policy.from,
            command!("weft policy rm {} {}", network.name, name)
        ));
    }
}

fn learning_policies<'a>(
    cluster: &'a Cluster,
    network: &Network,
) -> impl Iterator<Item = (&'a Label, &'a PolicyRule)> {
    cluster.rules(network.id).filter(|(_, policy)| policy.is_learning())
}
