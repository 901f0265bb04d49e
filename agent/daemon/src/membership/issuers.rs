//! Finds the issuers that errors and findings name.

use std::collections::BTreeMap;

use weft_control::cluster::{Cluster, issuers::Issuers};
use weft_gossip::Statements;
use weft_model::{Label, NodeId};

/// Returns the nodes that a statement has appointed, and those whose records say that they are
/// issuers. The record of a stopped node may be outdated, so a later statement overrides it.
pub(crate) fn known(cluster: &Cluster, statements: &Statements) -> BTreeMap<NodeId, Label> {
    let mut issuers = BTreeMap::new();
    for (id, appointment) in statements.issuers() {
        issuers.insert(*id, appointment.name.clone());
    }
    for member in cluster.members() {
        let Some(node) = &member.node else { continue };
        // Prefer the record's name, because the node may have been renamed since its appointment.
        if node.issuer == Some(true) || issuers.contains_key(&member.id) {
            issuers.insert(member.id, node.name.clone());
        }
    }

    issuers.retain(|id, _| {
        !statements.dismissed().contains_key(id) && !statements.removed().contains_key(id)
    });
    issuers
}

/// Returns whether a node that is no issuer has had no contact with a member since it joined. Its
/// first contact brings the member list.
pub(crate) fn awaits_first_contact(cluster: &Cluster, statements: &Statements) -> bool {
    cluster.members().count() == 1 && statements.entries().next().is_none()
}

/// Tells the operator where to run a command that only `issuers` accept.
pub(crate) fn remedy(issuers: &Issuers) -> String {
    const RESTORE: &str = "restore a backup on a new host with `weft init --restore FILE`";
    match (issuers.running(), issuers.unreachable()) {
        (Some(names), _) => format!("run the command on {names}"),
        (None, Some(names)) => format!(
            "run the command on {names}, currently unreachable: start its agent, or if the host is \
             lost, {RESTORE}"
        ),
        (None, None) => format!(
            "no suitable node is known: start the agent on the cluster's first host and run the \
             command there, or if that host is lost, {RESTORE}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::Builder;
    use weft_model::Liveness;

    use super::*;

    #[test]
    fn remedy_names_an_issuer_or_the_way_to_get_one() {
        let advice = |builder: Builder| {
            let cluster = builder.node(2).build();
            remedy(&Issuers::among(&cluster, known(&cluster, &Statements::default())))
        };
        let issuer = || Builder::default().node(1).change_node(1, |node| node.issuer = Some(true));

        assert_eq!(advice(issuer()), "run the command on h1");
        let lost = advice(issuer().change(1, |member| member.liveness = Liveness::Suspect));
        assert!(lost.contains("h1, currently unreachable") && lost.contains("--restore"), "{lost}");
        let unknown = advice(Builder::default());
        assert!(unknown.contains("first host") && unknown.contains("--restore"), "{unknown}");
    }
}
