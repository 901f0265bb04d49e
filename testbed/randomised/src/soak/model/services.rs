//! Derives backends and published ports from declarations and container labels.

use std::collections::BTreeMap;

use super::{Age, Backend, Container, Fact, Key, Model, NetworkId};
use crate::soak::{
    declarations::{LABEL_PORTS, Prefer, Protocol, Publication, Service},
    step::NewContainer,
};

/// Backends that share a preference: those of a declared service, or else those of one project.
#[derive(Debug)]
pub(in crate::soak) struct Group<'a> {
    pub(in crate::soak) prefer: Prefer,
    /// In a standby group, this includes a backend that is cut off but prevents a failover.
    pub(in crate::soak) ready: Vec<&'a Container>,
    /// The number of backends that fail their check and are not drained.
    pub(super) sick: usize,
    /// The backends that would be ready without their host's drain, and are neither used nor withdrawn.
    pub(in crate::soak) fallbacks: Vec<&'a Container>,
}

/// A service's claim to a host port.
#[derive(Clone, Debug)]
pub(in crate::soak) struct Listener<'a> {
    pub(in crate::soak) network: &'a NetworkId,
    pub(in crate::soak) service: &'a str,
    pub(in crate::soak) publication: &'a Publication,
    /// The backends behind the port, in any state.
    pub(in crate::soak) members: Vec<&'a Container>,
    pub(in crate::soak) prefer: Prefer,
    /// `None` for a claim from labels.
    pub(in crate::soak) definition: Option<&'a Service>,
}

impl<'a> Listener<'a> {
    /// Returns the part of a claim from labels that is the same on every network.
    fn application(&self) -> (&'a str, Option<&'a str>, &'a Publication) {
        (self.service, self.members[0].spec.project.as_deref(), self.publication)
    }
}

impl Model {
    /// Returns the declared services.
    pub(in crate::soak) fn services(
        &self,
    ) -> impl Iterator<Item = (&NetworkId, &String, &Service)> {
        self.facts.iter().filter_map(|entry| match entry {
            (Key::Service(network, name), Fact::Service(service)) => Some((network, name, service)),
            _ => None,
        })
    }

    pub(in crate::soak) fn service(&self, network: &str, name: &str) -> Option<&Service> {
        self.services().find(|it| it.0 == network && it.1 == name).map(|it| it.2)
    }

    pub(in crate::soak) fn allows_labels(&self, network: &str) -> bool {
        self.facts.contains_key(&Key::LabelPorts(network.to_owned()))
    }

    /// Returns whether the backends' labels configure the service.
    pub(super) fn follows_labels(&self, network: &str, name: &str) -> bool {
        self.service(network, name).is_none()
    }

    pub(in crate::soak) fn backends(&self, network: &str, name: &str) -> Vec<&Container> {
        let mut members = self.members(network);
        members.retain(|member| member.spec.service.as_deref() == Some(name));
        members
    }

    pub(in crate::soak) fn groups(&self, network: &str, name: &str) -> Vec<Group<'_>> {
        let declared = self.service(network, name);
        let mut groups = BTreeMap::new();
        for backend in self.backends(network, name) {
            let prefer = self.preference(network, name, backend);
            let keeps_its_place = || prefer == Prefer::Standby && self.prevents_failover(backend);
            if self.is_cut_off(network, backend.host) && !keeps_its_place() {
                continue;
            }
            let project = backend.spec.project.as_ref().filter(|_| declared.is_none());
            let group = groups.entry(project).or_insert_with(|| Group {
                prefer,
                ready: Vec::new(),
                sick: 0,
                fallbacks: Vec::new(),
            });
            let fails_check = self.fails_check(network, name, backend);
            let endpoint = self.facts.get(&backend.endpoint(network));
            let is_draining = matches!(endpoint, Some(Fact::Endpoint { draining: true, .. }));
            if !(is_draining || fails_check) {
                group.ready.push(backend);
            } else if !is_draining {
                group.sick += 1;
            } else if !(self.drained.contains(&backend.endpoint(network))
                || self.withdrawals.confirmed.contains(&Backend::new(network, name, backend))
                || fails_check)
            {
                group.fallbacks.push(backend);
            }
        }
        for group in groups.values_mut().filter(|group| group.ready.is_empty()) {
            group.ready.append(&mut group.fallbacks);
        }
        groups.into_values().collect()
    }

    /// Returns whether `container` stays in its elections without an agent, because it backs a
    /// standby service on a plain network.
    fn prevents_failover(&self, container: &Container) -> bool {
        let Some(name) = &container.spec.service else { return false };
        let is_plain_standby = |id: &NetworkId| {
            self.network(id).is_some_and(|network| !network.encrypted)
                && self.preference(id, name, container) == Prefer::Standby
        };
        self.networks_of(container).iter().any(is_plain_standby)
    }

    pub(super) fn fails_check(&self, network: &str, name: &str, backend: &Container) -> bool {
        let is_checked = self.service(network, name).is_some_and(|service| service.check)
            || self.follows_labels(network, name) && backend.spec.labels.check;
        is_checked && backend.sick
    }

    /// Returns the preference that applies to `backend`.
    pub(in crate::soak) fn preference(
        &self,
        network: &str,
        name: &str,
        backend: &Container,
    ) -> Prefer {
        if !self.follows_labels(network, name) {
            return self.service(network, name).map_or_default(|service| service.prefer);
        }
        let replicas = self.backends(network, name).into_iter();
        let replicas = replicas.filter(|replica| replica.spec.project == backend.spec.project);
        replicas.filter_map(|replica| replica.spec.labels.prefer).max().unwrap_or_default()
    }

    /// Returns the containers that may have been the first of `containers` to join `network`.
    pub(in crate::soak) fn oldest<'a>(
        &self,
        network: &str,
        containers: &[&'a Container],
    ) -> Vec<&'a Container> {
        possibly_first(containers, |container| vec![self.ages[&container.endpoint(network)]])
    }

    /// Returns the claims that may hold a host port. There are several if the model cannot tell
    /// which one is the oldest.
    pub(in crate::soak) fn listeners(&self, port: (Protocol, u16)) -> Vec<Listener<'_>> {
        // The service that admits fewer clients wins, then the lower network ID and name.
        let declared = self.declared_claims(port).into_iter();
        if let Some(winner) = declared.min_by_key(|it| it.publication.allow_from.is_empty()) {
            return vec![winner];
        }
        let ages = |claim: &Listener<'_>| -> Vec<Age> {
            claim.members.iter().map(|member| self.ages[&member.endpoint(claim.network)]).collect()
        };
        let is_drained = |claim: &Listener<'_>| {
            claim.members.iter().all(|member| {
                let endpoint = self.facts.get(&member.endpoint(claim.network));
                matches!(endpoint, Some(Fact::Endpoint { draining: true, .. }))
            })
        };
        // A drained claim passes the port to the same application on another network.
        let claims = self.label_claims(port);
        let mut holders = BTreeMap::new();
        for oldest in possibly_first(&claims, ages) {
            let heirs = claims.iter().filter(|it| it.application() == oldest.application());
            let heirs: Vec<_> = heirs.filter(|it| !is_drained(it)).cloned().collect();
            let found = if heirs.is_empty() { vec![oldest] } else { possibly_first(&heirs, ages) };
            holders.extend(found.into_iter().map(|it| ((it.network, it.application()), it)));
        }
        holders.into_values().collect()
    }

    /// Returns whether weft may refuse to attach a container to `network`, because its label claims
    /// the port of another service.
    pub(in crate::soak) fn contests_port(&self, spec: &NewContainer, network: &str) -> bool {
        let Some(port) = spec.labels.publish.as_ref().map(Publication::host_port) else {
            return false;
        };
        let setting = Key::LabelPorts(network.to_owned());
        if matches!(self.options(&setting)[..], [None]) && !self.writes.contains_key(&setting) {
            return false;
        }

        let is_claimed = self.containers.values().map(|other| &other.spec).any(|other| {
            other.labels.publish.as_ref().is_some_and(|claimed| claimed.host_port() == port)
                && (other.service != spec.service || other.project != spec.project)
        });
        let mut doubted = self.doubts.values().flat_map(|doubt| doubt.options.iter().flatten());
        let publishes = |fact: &Fact| match fact {
            Fact::Service(service) => service.published.iter().any(|own| own.host_port() == port),
            _ => false,
        };
        is_claimed || self.facts.values().any(publishes) || doubted.any(publishes)
    }

    pub(super) fn declared_claims(&self, port: (Protocol, u16)) -> Vec<Listener<'_>> {
        let mut declared = Vec::new();
        for (network, name, service) in self.services() {
            let own = service.published.iter().filter(|it| it.host_port() == port);
            declared.extend(own.map(|publication| Listener {
                network,
                service: name,
                publication,
                members: self.backends(network, name),
                prefer: service.prefer,
                definition: Some(service),
            }));
        }
        declared
    }

    fn label_claims(&self, port: (Protocol, u16)) -> Vec<Listener<'_>> {
        let mut claims = BTreeMap::new();
        for (network, _) in self.networks().filter(|_| LABEL_PORTS.contains(&port.1)) {
            for member in self.members(network) {
                let spec = &member.spec;
                if let (Some(service), Some(publication)) = (&spec.service, &spec.labels.publish)
                    && publication.host_port() == port
                    && self.allows_labels(network)
                    && self.follows_labels(network, service)
                {
                    let claim = claims.entry((network, service, &spec.project, publication));
                    let claim = claim.or_insert_with(|| Listener {
                        network,
                        service,
                        publication,
                        members: Vec::new(),
                        prefer: self.preference(network, service, member),
                        definition: None,
                    });
                    claim.members.push(member);
                }
            }
        }
        claims.into_values().collect()
    }
}

/// Returns the items with an age that no item's age certainly precedes.
fn possibly_first<T: Clone>(items: &[T], ages: impl Fn(&T) -> Vec<Age>) -> Vec<T> {
    let all: Vec<Age> = items.iter().flat_map(&ages).collect();
    let is_first = |own: Age| !all.iter().any(|other| other.precedes(own));
    items.iter().filter(|item| ages(item).into_iter().any(is_first)).cloned().collect()
}
