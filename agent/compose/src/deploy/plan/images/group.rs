//! The demands that one image satisfies.

use std::collections::BTreeMap;

use weft_executor::protocol::images::Image;
use weft_model::{CollectTree as _, NodeId};

use super::{
    Supplier,
    published::{self, Method},
    situation::{Build, Demand, ImageStore, ImageUser, PullPolicy, Situation},
};
use crate::{deploy::facts::recipes::Exposure, read::record::Nodes};

/// The supplier of a group's image for each host whose tag the deployment sets.
pub(crate) type Suppliers = BTreeMap<NodeId, Supplier>;

/// The demands for one tag. A build has a group for each architecture and set of arguments.
pub(crate) struct Group<'a> {
    pub(crate) situation: &'a Situation,
    pub(crate) tag: &'a str,
    pub(super) method: Method,
    /// There is at least one. Services with data come first, so that their versions prevail.
    pub(crate) demands: Vec<&'a Demand>,
}

impl<'a> Group<'a> {
    pub(crate) fn all(situation: &'a Situation) -> Vec<Self> {
        let mut groups = BTreeMap::new();
        for demand in &situation.demands {
            let tag = &demand.tag;
            let method = published::method(situation, tag);
            let build = demand.build.as_ref().filter(|_| method == Method::Build);
            let variant = build.map(|build| (&build.identity, architecture(demand, situation)));
            let group = groups.entry((tag, &demand.platform, variant)).or_insert_with(|| Self {
                situation,
                tag,
                method,
                demands: Vec::new(),
            });
            group.demands.push(demand);
        }

        for group in groups.values_mut() {
            group.demands.sort_by_key(|demand| !demand.has_data);
        }
        groups.into_values().collect()
    }

    /// Returns the build, unless the image comes from a registry.
    pub(crate) fn build(&self) -> Option<&'a Build> {
        self.demands[0].build.as_ref().filter(|_| self.method == Method::Build)
    }

    /// Returns what `build` would put in the image, and not all of its services may have.
    pub(crate) fn exposures<'b>(&self, build: &'b Build) -> Vec<&'b Exposure> {
        let is_own = |exposure: &Exposure| {
            let Exposure::Secret { users, .. } = exposure else { return false };
            self.demands.iter().all(|demand| users.contains(&demand.service))
        };
        build.exposures.iter().filter(|exposure| !is_own(exposure)).collect()
    }

    pub(crate) fn is_local_only(&self) -> bool {
        self.demands.iter().all(|demand| demand.policy == PullPolicy::Never)
    }

    pub(crate) fn updated(&self) -> impl Iterator<Item = &'a Demand> {
        self.demands.iter().copied().filter(|demand| demand.is_updated)
    }

    pub(crate) fn updated_hosts(&self) -> Nodes {
        self.updated().map(|demand| demand.host).collect_tree()
    }

    pub(crate) fn store(&self, host: NodeId) -> &'a ImageStore {
        &self.situation.hosts[&host]
    }

    /// Returns the connected hosts, starting with this one.
    pub(crate) fn all_hosts(&self) -> impl Iterator<Item = NodeId> {
        let here = self.situation.here;
        let others = self.situation.hosts.keys().copied().filter(move |host| *host != here);
        [here].into_iter().chain(others)
    }

    /// Returns the image that the tag names on `host`.
    pub(crate) fn image_on(&self, host: NodeId) -> Option<&'a Image> {
        self.store(host).tags.get(self.tag)
    }

    pub(crate) fn existing(&self, host: NodeId) -> Option<Supplier> {
        Some(Supplier::Existing { host, image: self.image_on(host)?.clone() })
    }

    /// Returns the container that a service has on `host`, if it was created from this tag.
    pub(crate) fn container(&self, service: &str, host: NodeId) -> Option<&'a ImageUser> {
        self.store(host).containers_of(service).find(|container| container.tag == self.tag)
    }

    /// Returns whether an image from `host` runs where `demand` needs one.
    pub(crate) fn fits(&self, host: NodeId, demand: &Demand) -> bool {
        demand.platform.is_some()
            || self.store(host).architecture == self.store(demand.host).architecture
    }

    /// Returns a pull for `hosts`. This host is the last resort if it runs none of the services. It
    /// may be the only one that is logged in to the registry.
    pub(crate) fn pull_for(&self, hosts: &Nodes) -> Supplier {
        let here = self.situation.here;
        let mut candidates: Vec<_> = self.all_hosts().filter(|host| hosts.contains(host)).collect();
        if !hosts.contains(&here) {
            candidates.push(here);
        }
        Supplier::Pull(candidates)
    }

    /// Returns whether the tag on `host` may name another image once it has come from `supplier`.
    pub(crate) fn moves_tag(&self, host: NodeId, supplier: &Supplier) -> bool {
        let Supplier::Existing { image, .. } = supplier else { return true };
        self.image_on(host).is_none_or(|tagged| !tagged.is_same(image))
    }

    pub(crate) fn was_placed(&self, service: &str, host: NodeId) -> bool {
        self.situation.before.get(service).is_some_and(|hosts| hosts.contains(&host))
    }

    pub(crate) fn is_placed(&self, service: &str, host: NodeId) -> bool {
        self.situation.after.get(service).is_some_and(|hosts| hosts.contains(&host))
    }
}

/// Returns the architecture of the image that `demand` needs.
pub(crate) fn architecture<'a>(demand: &'a Demand, situation: &'a Situation) -> &'a str {
    let declared = demand.platform.as_ref().and_then(|platform| platform.split('/').nth(1));
    declared.unwrap_or(&situation.hosts[&demand.host].architecture)
}
