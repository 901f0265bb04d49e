//! Finds the services that each endpoint backs.
//!
//! An endpoint backs the service that it names. An endpoint that names no service backs every
//! declared service that matches its name or an alias. A service that is declared for the
//! endpoint's project replaces the implied service of that name. The endpoint's labels configure
//! its service, unless the service is declared.

use std::collections::BTreeMap;

use weft_model::{
    Check, ClusterView, CollectTree as _, Condition, Endpoint, Label, Network, NetworkSettings,
    PortRange, Prefer, QualifiedName,
};

use super::{
    DerivedBackend, DerivedService, Services,
    backend_state::{condition, health, state},
    definition, endpoint_at,
    fallback::Tier,
    label_ports,
    label_scope::can_run,
    labelled_service, may_serve, overridden_ports,
};
use crate::{cluster::EndpointKey, reachability::Reach, services::labels::ServiceLabels};

/// Adds the endpoints at `places` to `services`, which holds the declared services so far.
pub(super) fn add(
    view: &ClusterView,
    network: &Network,
    places: &[EndpointKey],
    services: &mut Services,
) {
    let Services { current, settings, .. } = services;

    // Index the services that are declared for one project by their short name, such as `web` for
    // `web.shop`.
    let mut scoped: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, service) in &*current {
        if let Some(scope) = &service.scope {
            scoped
                .entry(scope.service.to_string())
                .or_default()
                .push((scope.clone(), name.clone()));
        }
    }
    let matcher = Matcher {
        view,
        network,
        settings,
        declared: current.keys().map(|name| (name.to_string(), name.clone())).collect_tree(),
        scoped,
    };

    for &key in places {
        let endpoint = endpoint_at(view, network.id, key);
        if may_serve(endpoint) {
            matcher.add_endpoint(key, endpoint, current);
        }
    }
}

/// The declarations and settings of one network, against which its endpoints are matched.
struct Matcher<'a> {
    view: &'a ClusterView,
    network: &'a Network,
    settings: &'a NetworkSettings,
    /// The record names of all declared services, by their text.
    declared: BTreeMap<String, Label>,
    /// The scope and record name of each service that is declared for one project, by its short name.
    scoped: BTreeMap<String, Vec<(QualifiedName, Label)>>,
}

impl Matcher<'_> {
    /// Adds `endpoint` to each service that it backs, and claims the ports in its labels.
    fn add_endpoint(
        &self,
        key: EndpointKey,
        endpoint: &Endpoint,
        services: &mut BTreeMap<Label, DerivedService>,
    ) {
        let served = self.services_of(endpoint);
        if served.is_empty() {
            return;
        }

        // A declared service overrides the ports in its containers' labels. Keep those ports closed
        // even if the endpoint backs that service only through an alias. Release 0.3.0
        // stored such endpoints, without a service, for Compose containers under Podman.
        let by_alias: Vec<_> = served
            .keys()
            .copied()
            .filter(|name| endpoint.service.is_none() && **name != endpoint.name)
            .collect();
        let is_overridden = |port| {
            by_alias
                .iter()
                .any(|name| overridden_ports::is_listed(self.settings, name, endpoint, port))
        };

        for (name, labels) in served {
            let service = services.entry(name.clone()).or_default();
            service.from_labels |= labels.is_some();
            let ServiceLabels { published, check, prefer } = labels.unwrap_or_default();

            for publication in published {
                let is_permitted =
                    label_ports::refusal(&publication, self.network, self.settings).is_none();
                if is_permitted && !is_overridden(PortRange::of(&publication)) {
                    let condition = condition(&self.view.members[&key.node], endpoint);
                    let is_drained = condition.is_some_and(Condition::is_draining);
                    service.claim(publication, endpoint, is_drained);
                }
            }

            let check = check.filter(|check| can_run(check, self.network));
            let backend = self.backend(key, endpoint, name, service, check, prefer);
            service.backends.push(backend);
        }
    }

    /// Returns the services that `endpoint` backs, each with the labels that configure it, if any.
    fn services_of<'s>(
        &'s self,
        endpoint: &'s Endpoint,
    ) -> BTreeMap<&'s Label, Option<ServiceLabels>> {
        let mut served: BTreeMap<_, _> = match &endpoint.service {
            Some(service) => [(service, None)].into(),
            None => endpoint
                .service_names()
                .filter_map(|name| self.declared.get(name))
                .map(|name| (name, None))
                .collect_tree(),
        };

        // Labels configure only an undeclared service.
        let labelled = labelled_service(endpoint);
        if !self.is_declared(labelled)
            && let Ok(Some(labels)) = ServiceLabels::parse(&endpoint.labels)
        {
            served.insert(labelled, Some(labels));
        }

        // A service that is declared for the endpoint's project replaces the implied one.
        let names = endpoint.service.iter().map(Label::as_str).chain(endpoint.service_names());
        for (scope, record_name) in names.filter_map(|name| self.scoped.get(name)).flatten() {
            if scope.has_project_of(endpoint) {
                served.retain(|name, _| **name != scope.service || self.is_declared(name));
                served.insert(record_name, None);
            }
        }
        served
    }

    /// Derives the state of `endpoint` in the service `name`. `check` and `prefer` come from its labels.
    fn backend(
        &self,
        key: EndpointKey,
        endpoint: &Endpoint,
        name: &Label,
        service: &DerivedService,
        check: Option<Check>,
        prefer: Option<Prefer>,
    ) -> DerivedBackend {
        let member = &self.view.members[&key.node];
        let condition = condition(member, endpoint);
        let definition = definition(self.view, self.network.id, name, service);

        let result_name = self.check_result_name(name, service, condition);
        let has_result =
            condition.is_some_and(|condition| condition.health.checks.contains_key(result_name));
        let is_checked = match definition {
            Some(definition) => definition.check.is_some(),
            None => check.is_some() && (has_result || endpoint.must_pass_check),
        };

        // A draining backend can still serve as a fallback if no other backend is ready, but only
        // while it is healthy.
        let draining_tier = condition.and_then(Tier::of_draining);
        let fallback_tier = match draining_tier {
            Some(tier) if health(condition, result_name, is_checked).is_ready() => Some(tier),
            _ => None,
        };
        DerivedBackend {
            key,
            reach: Reach::Works,
            is_kept: false,
            state: state(member, endpoint, result_name, is_checked),
            check: check.map(Box::new),
            is_checked,
            prefer: definition.map(|definition| definition.prefer).or(prefer).unwrap_or_default(),
            rank: None,
            is_joint: false,
            is_fallback: fallback_tier.is_some(),
            is_withdrawn: false,
            tier: fallback_tier.unwrap_or_default(),
        }
    }

    /// Returns the name under which `condition` holds a backend's check result for the service
    /// `name`. A service that has just been declared for a project has no result yet. Until it has,
    /// it uses the result of the check that the container's labels defined under the short name.
    fn check_result_name<'n>(
        &self,
        name: &'n Label,
        service: &'n DerivedService,
        condition: Option<&Condition>,
    ) -> &'n Label {
        if let Some(scope) = &service.scope
            && !self.is_declared(&scope.service)
            && condition.is_some_and(|condition| !condition.health.checks.contains_key(name))
        {
            return &scope.service;
        }
        name
    }

    fn is_declared(&self, name: &Label) -> bool {
        self.declared.contains_key(name.as_str())
    }
}
