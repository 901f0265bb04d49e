//! Finds the services that have egress through several networks.
//!
//! Only the network with the default route observes that egress, but all of them need the same egress
//! policies. Otherwise the container could bypass the stricter ones.

use std::collections::{BTreeMap, BTreeSet};

use weft_control::{HOST_SANDBOX, cluster::Cluster, projection::all_policies};
use weft_model::{Endpoint, Label, Network, NetworkId};

use crate::observe::flows::verdicts::selector;

/// A network and the text of a selector.
type Service = (NetworkId, String);

/// The services with several networks, of which at least one is requested.
#[derive(Default)]
pub(super) struct Siblings {
    /// The same containers on their other networks.
    linked: BTreeMap<Service, BTreeSet<Service>>,
    /// The services whose egress cannot be restricted, each with the network that prevents it.
    open: BTreeMap<Service, Label>,
}

impl Siblings {
    pub(super) fn of(cluster: &Cluster, requested: &[&Network]) -> Self {
        let is_requested = |network: &Network| requested.iter().any(|it| it.id == network.id);
        let mut sandboxes: BTreeMap<_, Vec<(&Network, &Endpoint)>> = BTreeMap::new();
        for network in cluster.networks().filter(|network| !network.internal) {
            for placed in cluster.endpoints(network.id) {
                let key = (placed.node, &placed.endpoint.sandbox);
                sandboxes.entry(key).or_default().push((network, placed.endpoint));
            }
        }
        sandboxes.retain(|(_, sandbox), own| {
            own.len() > 1
                && *sandbox != HOST_SANDBOX
                && own.iter().any(|(network, _)| is_requested(network))
                && own.iter().any(|(_, endpoint)| endpoint.default_route)
        });
        let shared = BTreeSet::from_iter(sandboxes.values().flatten().map(|(_, it)| it.id));
        // A policy on another network must affect no other container, and no unobserved egress.
        let can_restrict = |network: &Network, endpoint: &Endpoint| {
            let Some(own) = selector(cluster, endpoint) else { return false };
            let selected = cluster.endpoints(network.id).map(|placed| placed.endpoint);
            let mut selected = selected.filter(|it| own.matches(cluster.identity(it)).is_certain());
            network.driver.has_gateway()
                && selected.all(|it| shared.contains(&it.id))
                && !(endpoint.default_route && all_policies(cluster, network).next().is_none())
        };
        let mut all = Self::default();
        for own in sandboxes.values() {
            let services = Vec::from_iter(own.iter().filter_map(|(network, endpoint)| {
                Some((network.id, selector(cluster, endpoint)?.to_string()))
            }));
            let obstacle = own
                .iter()
                .find(|(network, it)| !is_requested(network) && !can_restrict(network, it));
            for service in &services {
                all.open
                    .extend(obstacle.map(|(network, _)| (service.clone(), network.name.clone())));
                let others = services.iter().filter(|other| other.0 != service.0).cloned();
                all.linked.entry(service.clone()).or_default().extend(others);
            }
        }
        all.linked.retain(|service, _| !all.open.contains_key(service));
        all
    }

    /// Iterates over the services of `network` that get the same egress policies everywhere, each with
    /// its selectors on its other networks.
    pub(super) fn on(
        &self,
        network: &Network,
    ) -> impl Iterator<Item = (&String, &BTreeSet<Service>)> {
        let own = self.linked.iter().filter(move |((id, _), _)| *id == network.id);
        own.map(|((_, selector), others)| (selector, others))
    }

    /// Iterates over the services of `network` whose egress must stay open, each with the network that
    /// is the reason.
    pub(super) fn open_on(&self, network: &Network) -> impl Iterator<Item = (&String, &Label)> {
        let own = self.open.iter().filter(move |((id, _), _)| *id == network.id);
        own.map(|((_, selector), other)| (selector, other))
    }
}
