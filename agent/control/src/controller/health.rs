//! Records the check results and pauses of local endpoints.
//!
//! Both take effect without waiting for the disk. They are stored only so that a restarted agent
//! can resume from them.

use std::collections::BTreeMap;

use weft_model::{CheckResult, CollectTree as _, Endpoint, EndpointId, Health, Label};

use super::Controller;

impl Controller {
    pub(super) fn record_pause(&mut self, endpoint: EndpointId, is_paused: bool) {
        let health = Health { is_paused, ..self.state().endpoints.health(endpoint) };
        self.store.observe(|state| state.endpoints.set_health(endpoint, health.clone()));
    }

    /// Records the latest health check results, and deletes the health of removed endpoints.
    pub(super) fn record_check_results(&mut self) {
        let endpoints = &self.state().endpoints;
        let conditions = self.host.check_results.values().flatten();
        let reported: BTreeMap<EndpointId, &Health> =
            conditions.map(|condition| (condition.endpoint, &condition.health)).collect_tree();

        let mut changed = Vec::new();
        for (id, local) in &endpoints.by_id {
            // Skip endpoints without a check early, because this loop runs in every pass.
            if !endpoints.conditions.health.contains_key(id) && !reported.contains_key(id) {
                continue;
            }

            let before = endpoints.health(*id);
            let after = self.merge_health(&local.endpoint, &before, reported.get(id).copied());
            if after != before {
                changed.push((*id, after));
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
    fn merge_health(
        &self,
        endpoint: &Endpoint,
        stored: &Health,
        reported: Option<&Health>,
    ) -> Health {
        // Each step below overrides the previous one. First, copy each stored result to the service
        // that has taken over its check, if there is such a service. Then add the stored results
        // under their own names, and finally the new results.
        let mut checks = BTreeMap::new();
        for (service, result) in &stored.checks {
            if let Some(heir) = self.heir_of_check(endpoint, service) {
                checks.insert(heir.clone(), result.clone());
            }
        }
        checks.extend(stored.checks.clone());
        for (service, result) in reported.iter().flat_map(|reported| &reported.checks) {
            // Any result wakes a dormant check, so discard its failures until it has passed.
            let is_discarded = matches!(result, CheckResult::Unhealthy(_))
                && !checks.contains_key(service)
                && self.cache.cluster.may_have_dormant_check(endpoint, service);
            if !is_discarded {
                checks.insert(service.clone(), result.clone());
            }
        }
        checks.retain(|name, _| {
            let service = self.cache.cluster.service(endpoint.network, name);
            service.is_some_and(|service| service.is_checked())
        });

        // Keep the engine's stored result during the warm-up, when the containers may not have been
        // inspected yet. Otherwise an unhealthy container would get traffic again, or take over
        // from a drained host.
        let mut engine = reported.and_then(|reported| reported.engine.clone());
        if engine.is_none() && self.is_warming_up() {
            engine.clone_from(&stored.engine);
        }

        Health { checks, engine, is_paused: stored.is_paused }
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
