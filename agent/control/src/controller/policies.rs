//! Adds and removes network policies, and replicates those written by peers.

use std::sync::Arc;

use weft_model::{Driver, Label, Network, Policy, PolicyRecord, Revision};

use super::{
    Controller,
    replication::{next_revision, replicated_policies},
};
use crate::{
    capabilities,
    limits::{label_bytes, refuse_bulk},
    refusal::Refusal,
};

/// The maximum number of policies per network. All of them must fit in one gossip record.
const MAX_POLICIES: usize = 128;
/// The maximum number of ports per policy.
const MAX_POLICY_PORTS: usize = 64;

impl Controller {
    /// Adds a policy and returns its name. The name is a hash of the content, so adding the same
    /// policy again creates no duplicate.
    pub(super) fn add_policy(&mut self, network: &str, policy: Policy) -> Result<Label, Refusal> {
        let network = self.policy_network(network)?;
        capabilities::require(&self.cache.cluster, capabilities::of_policy(&network))?;
        for (field, selector) in [("from", &policy.from), ("to", &policy.to)] {
            refuse_bulk(field, label_bytes(&selector.labels))?;
        }
        if policy.ports.len() > MAX_POLICY_PORTS {
            let message = format!(
                "policy has too many ports: {} (the limit is {MAX_POLICY_PORTS}); split it into \
             several policies",
                policy.ports.len()
            );
            return Err(Refusal::field("ports", message));
        }
        let name = name_of(&network, &policy);
        let others = self.cache.cluster.policies(network.id).filter(|(other, _)| **other != name);
        if others.count() >= MAX_POLICIES {
            return Err(Refusal::conflict(
                "network",
                format!(
                    "cannot add policy: network {0} has reached the limit of {MAX_POLICIES} \
                     policies; remove some with `weft policy rm {0} POLICY`, or combine several \
                     ports in one policy",
                    network.name
                ),
            ));
        }
        tracing::info!(policy = %name, network = %network.name, "policy added");
        self.write_policy(&network, name.clone(), Revision::Defined(policy));
        Ok(name)
    }

    pub(super) fn remove_policy(&mut self, network: &str, name: &Label) -> Result<(), Refusal> {
        let network = self.policy_network(network)?;
        if self.policy_record(&network, name).is_none_or(|record| record.defined().is_none()) {
            return Err(Refusal::missing(format!(
                "policy {name} not found in network {0}; list policies with `weft policy ls {0}`",
                network.name
            )));
        }
        tracing::info!(policy = %name, network = %network.name, "policy removed");
        self.write_policy(&network, name.clone(), Revision::Removed);
        Ok(())
    }

    /// Updates the stored policy records to the latest revisions that this node replicates.
    pub(super) fn replicate_policies(&mut self) {
        let (me, now) = (self.config.host.me, self.now.unix);
        let policies = replicated_policies(self.state(), &self.cache.cluster, me, now);
        if self.state().policies != policies {
            self.store.state_mut().policies = policies;
        }
    }

    /// Looks up a network, and fails if its driver does not support policies.
    fn policy_network(&self, text: &str) -> Result<Arc<Network>, Refusal> {
        let network = self.cache.cluster.find_network(text).cloned().ok_or_else(|| Refusal {
            field: Some("network"),
            ..Refusal::missing(format!(
                "network {text} not found; list networks with `weft network ls`, or create it \
                 with `weft network create {text}`"
            ))
        })?;
        match network.driver {
            Driver::Overlay | Driver::Bridge => Ok(network),
            Driver::Macvlan => Err(Refusal::field(
                "network",
                format!(
                    "network {} does not support policies: weft cannot filter macvlan \
                     traffic; use an overlay or bridge network",
                    network.name
                ),
            )),
        }
    }

    /// Returns the latest revision of a policy, including a local write that is not published yet.
    fn policy_record(&self, network: &Network, name: &Label) -> Option<&PolicyRecord> {
        let received = self.cache.cluster.policy_records(network.id).find(|one| one.name == *name);
        let written = self.state().policies.get(&network.id).and_then(|all| all.get(name));
        match (received, written) {
            (Some(received), Some(written)) if written.supersedes(received) => Some(written),
            (None, written) => written,
            (received, _) => received,
        }
    }

    fn write_policy(&mut self, network: &Network, name: Label, state: Revision<Policy>) {
        let before = self.policy_record(network, &name).map(|record| record.revision);
        let revision = next_revision(before, self.now.unix);
        let writer = self.config.host.me;
        let record = PolicyRecord { name: name.clone(), revision, writer, state };
        let policies = &mut self.store.state_mut().policies;
        policies.entry(network.id).or_default().insert(name, record);
    }
}

/// Derives a policy's name: its action followed by eight hex digits of a hash of the network id and
/// the policy.
fn name_of(network: &Network, policy: &Policy) -> Label {
    let text = serde_json::to_vec(policy).expect("a policy serialises to JSON");
    let digest = network.id.digest(&text);
    let digits: String = digest.iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    let name = format!("{}-{digits}", policy.action.as_str());
    name.parse().expect("the action and hex digits form a valid label")
}
