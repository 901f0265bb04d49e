//! Dismisses the reports of changes that a concurrent change has overridden.

use super::Controller;
use crate::{records::merge::Edit, refusal::Refusal, request::ServiceKey};

impl Controller {
    /// Rewrites each service and policy of `network` in which a concurrent change has overridden
    /// another change. The new revision confirms the current definition, so the conflict is no
    /// longer reported.
    pub(super) fn dismiss_conflicts(&mut self, network: &str) -> Result<(), Refusal> {
        let cluster = self.cache.cluster.clone();
        let network = crate::cluster::lookup::network(&cluster, network)?;

        for record in cluster.service_records(network.id) {
            let key = ServiceKey { network: network.id, name: record.name.clone() };
            if let Some(edit) = self.record(&key).as_deref().and_then(Edit::dismissal) {
                self.write_service(&key, edit);
            }
        }

        for name in cluster.policy_records(network.id).map(|record| &record.name) {
            if let Some(edit) =
                self.policy_record(network, name).as_deref().and_then(Edit::dismissal)
            {
                self.write_policy(network, name.clone(), edit);
            }
        }

        tracing::info!(network = %network.name, "conflicts dismissed");
        Ok(())
    }
}
