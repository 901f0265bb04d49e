//! Selects the services that a deployment starts and updates on each host.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{CollectTree as _, NodeId};

use super::{
    data::{DataPlan, planner::Action},
    scope::{Scope, with_dependencies},
};
use crate::{
    deploy::facts::{Facts, host::Host, recipes::Recipes},
    place::placement::Placement,
};

pub(crate) struct Workload {
    pub(crate) scope: Scope,
    /// The services that each host starts, unless they run.
    pub(crate) started: BTreeMap<NodeId, BTreeSet<String>>,
    /// The services for which each host may create a container.
    pub(crate) created: BTreeMap<NodeId, BTreeSet<String>>,
}

/// The input of a [`Workload`].
pub(crate) struct WorkloadInput<'a> {
    pub(crate) placement: &'a Placement<'a>,
    pub(crate) facts: &'a Facts,
    pub(crate) data: &'a DataPlan,
    /// The services that ran before the deployment.
    pub(crate) running: &'a BTreeSet<String>,
}

impl WorkloadInput<'_> {
    pub(crate) fn workload(&self, recipes: &Recipes) -> anyhow::Result<Workload> {
        let scope = self.scope(recipes)?;
        let mut workload = Workload { scope, started: BTreeMap::new(), created: BTreeMap::new() };
        for host in self.facts.fleet.hosts.values() {
            let started = self.started(host, &workload.scope);
            workload.created.insert(host.id, self.created(host, &workload.scope, &started));
            workload.started.insert(host.id, started);
        }
        Ok(workload)
    }

    fn scope(&self, recipes: &Recipes) -> anyhow::Result<Scope> {
        let Self { placement, facts: Facts { fleet, options, .. }, running, .. } = *self;
        let project = placement.layout.project;
        let mut scope = Scope::new(project, &options.services)?;

        // Even if only some services are named, start those again that the deployment stops.
        let is_disruptive = fleet.local().deployment.pending.is_some()
            || self.data.needs_fence()
            || fleet.hosts.values().any(|host| is_reconnected(placement, host));
        let restarted = project.services_where(|name, _| {
            placement.is_moved(name) || (is_disruptive && running.contains(name))
        });
        scope.support(project, restarted.into_iter().map(Into::into).collect_tree());

        // Also update the services on whose images the named ones are based.
        let enabled = &self.facts.views.local.enabled | running;
        let named = recipes.all.iter().filter(|recipe| scope.named.contains(&recipe.service));
        let mut bases: Vec<_> =
            named.flat_map(|recipe| &recipe.bases).map(|base| base.service.clone()).collect();
        bases.retain(|base| enabled.contains(base) && !self.data.stateful.contains(base));
        scope.update(project, bases);
        Ok(scope)
    }

    fn started(&self, host: &Host, scope: &Scope) -> BTreeSet<String> {
        let view = self.facts.views.of(host.id);
        let wanted = &(&view.enabled | self.running) | &scope.named;
        let mut started = with_dependencies(&view.project, wanted);
        started.retain(|name| scope.starts(name) && self.belongs_on(name, host));
        started
    }

    fn created(&self, host: &Host, scope: &Scope, started: &BTreeSet<String>) -> BTreeSet<String> {
        let existing = host.services_where(|_| true);
        let mut created = started.clone();
        created.retain(|name| scope.updates(name) || !existing.contains(name));

        // Compose creates a volume only together with a container, and a new network needs new
        // containers too. Both apply even to a service that does not start.
        for surveyed in self.data.items_with(host.id, Action::Attach) {
            created.extend(surveyed.usage.services.clone());
        }
        if is_reconnected(self.placement, host) {
            created.extend(existing);
        }

        created.retain(|name| self.belongs_on(name, host));
        created
    }

    fn belongs_on(&self, service: &str, host: &Host) -> bool {
        self.placement.record.places(service, host.id)
            && self.facts.views.of(host.id).project.services.contains_key(service)
    }
}

/// Returns whether containers on `host` are replaced to join a weft network.
pub(crate) fn is_reconnected(placement: &Placement<'_>, host: &Host) -> bool {
    let layout = placement.layout;
    host.deployment.left_bridge
        || layout.is_on_bridge(&host.member)
        || layout.project.service_names().any(|name| layout.lacks_network(name, &host.member))
}
