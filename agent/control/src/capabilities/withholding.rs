//! Delays the publication of an endpoint's record if the record would let the endpoint bypass a
//! deny policy on a node with an older release.

use weft_model::{Capability, Endpoint, EndpointId, Match, Pending, PolicyAction, SharedIdentity};

use super::require;
use crate::cluster::Cluster;

impl Cluster {
    /// Returns those of `endpoints` that [must be withheld](Self::must_withhold).
    pub(crate) fn withheld<'a>(
        &self,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> Vec<EndpointId> {
        if require(self, [Capability::PartialIdentity]).is_ok() {
            return Vec::new();
        }
        endpoints
            .filter(|endpoint| self.must_withhold(endpoint))
            .map(|endpoint| endpoint.id)
            .collect()
    }

    /// Returns whether publishing `endpoint` now could let it bypass a deny policy on an older
    /// node.
    ///
    /// Until the container engine has reported a container's labels, its record is marked as
    /// pending. An older node ignores the mark and concludes that the container has no labels, so a
    /// deny policy that selects by label would not match. It is safer to publish nothing, because
    /// that node applies every deny policy to an address without a record.
    pub(crate) fn must_withhold(&self, endpoint: &Endpoint) -> bool {
        Pending::of(&endpoint.labels) == Some(Pending::All)
            && self.network(endpoint.network).is_some_and(|network| !network.driver.is_local())
            && self.may_be_denied(endpoint)
            && require(self, [Capability::PartialIdentity]).is_err()
    }

    /// Returns whether several containers share `endpoint` and a deny policy may select one of
    /// them. Older nodes cannot see those containers, so they would not apply the policy.
    pub(super) fn is_denied_as_group(&self, endpoint: &Endpoint) -> bool {
        SharedIdentity::is_marked(&endpoint.labels) && self.may_be_denied(endpoint)
    }

    /// Returns whether a deny policy possibly, but not certainly, has `endpoint` as a source.
    fn may_be_denied(&self, endpoint: &Endpoint) -> bool {
        self.rules(endpoint.network).any(|(_, policy)| {
            policy.action == PolicyAction::Deny
                && policy.from.matches(self.identity(endpoint)) == Match::Unknown
        })
    }
}

#[cfg(test)]
mod tests {
    use weft_model::{Capabilities, Label, Policy, PolicyRecord, Revision};

    use super::*;
    use crate::fixture::{Builder, endpoint, network, node_id};

    #[test]
    fn pending_endpoint_is_withheld_only_from_older_nodes_with_a_deny_policy() {
        let app = network(1, "app");
        for (pending, action, is_old, expected) in [
            (Pending::All, PolicyAction::Deny, true, true),
            (Pending::All, PolicyAction::Deny, false, false),
            (Pending::All, PolicyAction::Allow, true, false),
            (Pending::Aliases, PolicyAction::Deny, true, false),
        ] {
            let policy = Policy { from: "role=guest".parse().unwrap(), ..Policy::new(action) };
            let name: Label = "guests".parse().unwrap();
            let state = Revision::Defined(policy);
            let record = PolicyRecord {
                name: name.clone(),
                revision: 1,
                writer: node_id(2),
                state,
                history: None,
            };
            let mut cluster = Builder::default().node(1).node(2).network(1, &app);
            cluster =
                cluster.change(2, |own| drop(own.policies.insert(app.id, [(name, record)].into())));
            if is_old {
                cluster =
                    cluster.change_node(2, |node| node.capabilities = Capabilities::default());
            }
            let mut guest = endpoint(&app, "guest", "10.1.0.8");
            pending.mark(&mut guest.labels);
            assert_eq!(cluster.build().must_withhold(&guest), expected, "{pending:?} {action:?}");
        }
    }
}
