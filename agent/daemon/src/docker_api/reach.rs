//! Decides whether the Docker API lists a container that this host may be unable to reach.
//!
//! Such a container is omitted if a replica has a better [`Precedence`]. Its replicas are the other
//! servers of its Traefik services or, if it has no Traefik labels, the other backends of its weft
//! services.

use std::collections::BTreeSet;

use weft_control::cluster::{Cluster, Precedence, Reach, Tier};
use weft_model::{CollectTree as _, EndpointId, NetworkId, Prefer};

use super::traefik::Definitions;

/// A ready container that the API could list.
pub(super) struct Replica<'a> {
    pub(super) id: EndpointId,
    pub(super) endpoint: EndpointId,
    pub(super) definitions: &'a Definitions,
    pub(super) tier: Tier,
    pub(super) reach: Reach,
}

/// Returns the replicas to omit because this host has a better path to another replica.
pub(super) fn replaced(
    cluster: &Cluster,
    network: NetworkId,
    replicas: &[Replica<'_>],
) -> BTreeSet<EndpointId> {
    let backends = Backends::of(cluster, network);
    let impaired = replicas.iter().filter(|replica| replica.reach != Reach::Works);
    let replaced = impaired.filter(|replica| {
        if backends.inactive.contains(&replica.endpoint) {
            true
        } else if replica.definitions.services().next().is_some() {
            replica.is_replaced_in_traefik(replicas)
        } else {
            backends.unused.contains(&replica.endpoint)
        }
    });
    replaced.map(|replica| replica.id).collect_tree()
}

impl Replica<'_> {
    /// Returns whether replicas with a better precedence can take over this container's Traefik
    /// sites. A replica takes over a site either by defining the same Traefik objects, or by having
    /// a router for the same requests.
    fn is_replaced_in_traefik(&self, replicas: &[Self]) -> bool {
        // Lower precedences sort first and are better.
        let better = replicas
            .iter()
            .filter(|other| other.precedence() < self.precedence())
            .map(|other| other.definitions);

        if self.reach.is_in_grace() {
            // The container's host is unreachable. Omit the container as soon as any of its sites
            // has a replica, so that the failover of that site is not delayed.
            self.has_any_site_in(&better)
        } else {
            // Only the path has failed. That must not take a site down, so omit the container only
            // if all its sites have a replica.
            self.has_all_sites_in(&better, replicas)
        }
    }

    /// Returns whether `better` replaces at least one of this container's services or routers.
    fn has_any_site_in<'a>(
        &self,
        better: &(impl Iterator<Item = &'a Definitions> + Clone),
    ) -> bool {
        let definitions = self.definitions;
        definitions.services().any(|service| self.has_object_in(better.clone(), service))
            || definitions.routers().any(|router| self.has_route_in(better.clone(), router))
    }

    /// Returns whether `better` replaces all Traefik objects that this container's sites need, or
    /// else all of its routers.
    fn has_all_sites_in<'a>(
        &self,
        better: &(impl Iterator<Item = &'a Definitions> + Clone),
        replicas: &[Self],
    ) -> bool {
        let definitions = self.definitions;
        let others =
            replicas.iter().map(|other| other.definitions).filter(|other| *other != definitions);
        if definitions.essentials(others).all(|object| self.has_object_in(better.clone(), object)) {
            return true;
        }

        let has_routers = definitions.routers().next().is_some();
        has_routers && definitions.routers().all(|router| self.has_route_in(better.clone(), router))
    }

    /// Returns whether one of `others` can replace this container's Traefik `object`.
    fn has_object_in<'a>(
        &self,
        mut others: impl Iterator<Item = &'a Definitions>,
        object: &str,
    ) -> bool {
        others.any(|other| other.replaces(self.definitions, object))
    }

    /// Returns whether one of `others` has a router that matches the same requests as `router`.
    /// This recognises another version of the site even if its Traefik service has a different
    /// name.
    fn has_route_in<'a>(
        &self,
        mut others: impl Iterator<Item = &'a Definitions>,
        router: &str,
    ) -> bool {
        others.any(|other| other.has_route(self.definitions, router))
    }

    fn precedence(&self) -> Precedence {
        Precedence::new(self.tier, self.reach)
    }
}

/// The backends that this host leaves out of weft's services.
#[derive(Default)]
struct Backends {
    /// The backends that none of their services sends traffic to.
    unused: BTreeSet<EndpointId>,
    /// The backends that an active/standby service does not currently use.
    inactive: BTreeSet<EndpointId>,
}

impl Backends {
    fn of(cluster: &Cluster, network: NetworkId) -> Self {
        let mut backends = Self::default();
        let mut used = BTreeSet::new();
        for service in cluster.services(network) {
            let chosen: BTreeSet<_> =
                service.chosen().iter().map(|backend| backend.endpoint.id).collect_tree();
            for backend in service.backends().filter(|other| !chosen.contains(&other.endpoint.id)) {
                backends.unused.insert(backend.endpoint.id);
                if backend.prefer() == Prefer::Standby {
                    backends.inactive.insert(backend.endpoint.id);
                }
            }
            used.extend(chosen);
        }

        backends.unused.retain(|endpoint| !used.contains(endpoint));
        backends
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_model::Labels;

    use super::*;

    #[test]
    fn failed_path_removes_only_a_container_whose_sites_all_have_a_replica() {
        assert!(is_replaced("failed services.a", "services.a"));
        assert!(is_replaced("failed routers.a=x", "routers.b=x"));

        assert!(!is_replaced("failed services.a", "services.b"));
        assert!(!is_replaced("failed services.a", "failed services.a"));
        assert!(!is_replaced("failed services.a", "paused services.a"));
        assert!(!is_replaced("failed services.a", "lost services.a"));
        assert!(!is_replaced("failed services.a services.b", "services.a"));
    }

    #[test]
    fn lost_container_stays_only_while_none_of_its_sites_has_a_replica() {
        assert!(is_replaced("lost services.a", "paused failed services.a"));
        assert!(is_replaced("lost services.a services.b", "services.a"));
        assert!(is_replaced("lost routers.a=x", "routers.b=x"));

        assert!(!is_replaced("lost services.a", "services.b"));
        assert!(!is_replaced("lost services.a", "lost services.a"));
    }

    /// Returns whether `other` replaces `container`. Each is a list of states and Traefik objects.
    fn is_replaced(container: &str, other: &str) -> bool {
        let definitions = [definitions("one", container), definitions("two", other)];
        let replicas = [replica(&definitions[0], container), replica(&definitions[1], other)];
        replicas[0].is_replaced_in_traefik(&replicas)
    }

    fn definitions(name: &str, words: &str) -> Definitions {
        let mut labels = Labels::new();
        for word in words.split(' ').filter(|word| word.contains('.')) {
            let (object, rule) = word.split_once('=').unwrap_or((word, ""));
            labels.insert(format!("traefik.http.{object}.rule"), rule.into());
        }
        Definitions::of(name, &labels)
    }

    fn replica<'a>(definitions: &'a Definitions, words: &str) -> Replica<'a> {
        let tier = if words.contains("paused") { Tier::Paused } else { Tier::Regular };
        let reach = if words.contains("lost") {
            Reach::Lost { since: Duration::ZERO }
        } else if words.contains("failed") {
            Reach::PathFailed
        } else {
            Reach::Works
        };
        let id = EndpointId::from([1; 16]);
        Replica { id, endpoint: id, definitions, tier, reach }
    }
}
