//! Places the dormant services, whose profile is off and which have no container. Performs no I/O.
//!
//! Such a service is often a tool that mounts much of the project, such as a backup or a compiler.
//! It must not tie the other services together, or block their placement. They are therefore placed
//! first, and each dormant service then follows one *anchor*, which is a service that it is tied
//! to. It stays behind only if following would move data that the operator has not asked to move.

use std::collections::BTreeSet;

use weft_model::CollectTree as _;

use super::{Location, Placement};
use crate::{
    place::{installation::ids, volumes},
    read::record::Nodes,
};

impl<'a> Placement<'a> {
    /// Places every dormant service. All others must have their hosts.
    pub(super) fn place_dormant(&mut self) {
        let mut unplaced: Vec<_> = self.dormant.iter().copied().collect();
        while !unplaced.is_empty() {
            // Start with the services that have an anchor, because others may be tied only to them.
            let next = unplaced.iter().position(|name| !self.anchors(name).is_empty());
            let name = unplaced.remove(next.unwrap_or(0));

            match self.choose_anchor(name) {
                Some(anchor) => self.follow(name, anchor),
                None => self.place_alone(name),
            }
        }
    }

    /// Returns the placed services that `name` is tied to, starting with those that share its
    /// mounts. Another dormant service counts only if there is no other.
    pub(crate) fn anchors(&self, name: &str) -> Vec<&'a str> {
        let mut anchors = self.layout.project.services_where(|other, _| {
            other != name
                && self.record.services.contains_key(other)
                && self.layout.tie(name, other).is_some()
        });
        if anchors.iter().any(|anchor| !self.is_dormant(anchor)) {
            anchors.retain(|anchor| !self.is_dormant(anchor));
        }

        anchors.sort_by_key(|anchor| !self.layout.shares_mount(name, anchor));
        anchors
    }

    /// Prefers an anchor that stays on the service's hosts, and then one that the operator moves away
    /// from them. A service with data of its own follows no other anchor to another host.
    fn choose_anchor(&self, name: &str) -> Option<&'a str> {
        let mut anchors = self.anchors(name);
        let Some(hosts) = self.present_hosts(name) else { return anchors.first().copied() };

        let was_there = |anchor: &str| self.before.get(anchor) == Some(&hosts);
        let will_be_there = |anchor: &str| self.record.services[anchor] == hosts;
        if !self.own_sources(name).is_empty() {
            anchors.retain(|anchor| {
                will_be_there(anchor) || (was_there(anchor) && self.is_named(anchor))
            });
        }
        anchors.into_iter().min_by_key(|anchor| (!was_there(anchor), !will_be_there(anchor)))
    }

    fn follow(&mut self, name: &'a str, anchor: &str) {
        if let Some(hosts) = self.present_hosts(name) {
            self.before.insert(name, hosts);
        }
        self.record.services.insert(name.into(), self.record.services[anchor].clone());

        if let Some(group) = self.groups.iter_mut().find(|group| group.contains(anchor)) {
            group.insert(name);
        }
    }

    /// Leaves a service where it is. If its host has left the cluster with its data, the record
    /// keeps that host, so that the service cannot start empty once its profile is enabled.
    fn place_alone(&mut self, name: &'a str) {
        let known = self.present_hosts(name).or_else(|| self.earlier.hosts_of(name).cloned());
        if let Some(hosts) = &known {
            self.before.insert(name, hosts.clone());
        }

        let hosts = known.unwrap_or_else(|| self.default_hosts(name));
        self.record.services.insert(name.into(), hosts);
        self.groups.push(BTreeSet::from([name]));
    }

    /// Returns the hosts in the override, or else those that have the service's own data.
    fn present_hosts(&self, name: &str) -> Option<Nodes> {
        if self.earlier.hosts_of(name).is_some() {
            return match self.locate(name) {
                Location::At(hosts) | Location::Default(hosts) => Some(hosts),
                Location::Unknown(_) => None,
            };
        }

        let sources = self.own_sources(name);
        let mut holders = self
            .hosts_where(|host| sources.iter().any(|source| volumes::has_content(host, source)));
        // Only this host's paths are known.
        let mut paths = sources.iter().filter(|source| source.starts_with('/'));
        if holders.is_empty() && paths.any(|path| self.layout.state.stored.contains(*path)) {
            holders.push(self.here());
        }
        (!holders.is_empty()).then(|| ids(holders))
    }

    /// Returns the volumes and paths with a service's data, apart from those of a service that runs.
    fn own_sources(&self, name: &str) -> Vec<&'a str> {
        let active = self.layout.project.services_where(|other, _| !self.is_dormant(other));
        let shared: BTreeSet<&str> = active
            .into_iter()
            .flat_map(|other| volumes::sources(self.layout, other))
            .collect_tree();

        let mut sources = volumes::sources(self.layout, name);
        sources.retain(|source| !shared.contains(source));
        sources
    }
}
