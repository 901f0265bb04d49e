//! Records the check results and pauses of local endpoints.
//!
//! Both take effect without waiting for the disk. They are stored only so that a restarted agent
//! can resume from them.

use std::collections::BTreeMap;

use weft_model::{
    CollectTree as _, Endpoint, EndpointId, Label, reserved::container_state::is_engine_key,
};

use super::Controller;
use crate::services::marks::{Entries, Health};

impl Controller {
    pub(super) fn record_pause(&mut self, endpoint: EndpointId, is_paused: bool) {
        let health = Health { is_paused, ..self.state().endpoints.health(endpoint) };
        self.store.observe(|state| state.endpoints.set_health(endpoint, health.clone()));
    }

    /// Records the latest health check results, and deletes the health of removed endpoints.
    pub(super) fn record_check_results(&mut self) {
        let endpoints = &self.state().endpoints;
        let conditions = self.host.check_results.values().flatten();
        let reported: BTreeMap<EndpointId, &Entries> =
            conditions.map(|condition| (condition.endpoint, &condition.verdicts)).collect_tree();

        let mut changed = Vec::new();
        for (id, local) in &endpoints.by_id {
            // Skip endpoints without a check early, because this loop runs in every pass.
            if !endpoints.verdicts.contains_key(id) && !reported.contains_key(id) {
                continue;
            }

            let before = endpoints.health(*id);
            let checks =
                self.merge_checks(&local.endpoint, &before.checks, reported.get(id).copied());
            if checks != before.checks {
                changed.push((*id, Health { checks, ..before }));
            }
        }
        changed.extend(endpoints.removed_with_health().map(|id| (id, Health::default())));

        if !changed.is_empty() {
            self.store.observe(|state| {
                for (id, health) in &changed {
                    state.endpoints.set_health(*id, health.clone());
                }
            });
        }
    }

    /// Merges the `reported` results over the `stored` ones, which may come from the previous agent
    /// run. Drops the results for services that no longer have a check.
    fn merge_checks(
        &self,
        endpoint: &Endpoint,
        stored: &Entries,
        reported: Option<&Entries>,
    ) -> Entries {
        // Each step below overrides the previous one. First, copy each stored result to the service
        // that has taken over its check, if there is such a service.
        let mut merged = Entries::new();
        for (service, result) in stored {
            if let Some(heir) = self.heir_of_check(endpoint, service) {
                merged.insert(heir.clone(), result.clone());
            }
        }

        // Then add the stored results under their own keys, except the result of the container
        // engine's health check. That check reports only failures, so a stored failure would never
        // be replaced. During the warm-up the containers may not have been inspected yet, so keep
        // the failure for now. Otherwise an unhealthy container could take over the traffic of a
        // drained host.
        for (key, result) in stored {
            if !is_engine_key(key) || self.is_warming_up() {
                merged.insert(key.clone(), result.clone());
            }
        }
        // Finally, add the new results.
        merged.extend(reported.cloned().unwrap_or_default());

        merged.retain(|key, _| {
            let service = self.cache.cluster.service(endpoint.network, key);
            is_engine_key(key) || service.is_some_and(|service| service.is_checked())
        });
        merged
    }

    /// Returns the service that takes over the stored check result of `service`, where container
    /// labels define `service`. That is the service which the endpoint now backs under this name,
    /// such as a service that has since been declared for the endpoint's project. Returns `None` if
    /// `service` is itself declared, or if no service matches.
    fn heir_of_check(&self, endpoint: &Endpoint, service: &Label) -> Option<&Label> {
        let cluster = &self.cache.cluster;
        let former = cluster.service(endpoint.network, service);
        if former.is_some_and(|former| former.definition().is_some()) {
            return None;
        }
        Some(cluster.service_for(endpoint, service)?.name)
    }
}
