//! Finds the hosts that hold a group's data, for the printed steps. Performs no I/O.
//!
//! The override cannot tell where the data is, because its steps may never have run. The hosts can.
//! A container that has run marks the copy in use, since `up` removes it from a former host. After
//! `down` only content remains, which may also be left over from an earlier move. If that allows
//! more than one answer, the operator has to give up the outdated copies first.

use std::{collections::BTreeSet, path::Path};

use super::{
    placement::Placement,
    volumes::{self, Stored},
};
use crate::containers::compose::hosts::Host;

/// Services that share their hosts, and so move their data together.
#[derive(Clone, Copy)]
pub(super) struct Group<'a> {
    pub(super) placement: &'a Placement<'a>,
    pub(super) services: &'a BTreeSet<&'a str>,
}

pub(super) struct Route<'a> {
    pub(super) from: &'a Host,
    pub(super) to: &'a Host,
}

/// A piece of data, with a service that mounts it.
pub(super) struct Item<'a> {
    pub(super) service: &'a str,
    pub(super) stored: Stored<'a>,
}

impl<'a> Group<'a> {
    pub(super) fn all(placement: &'a Placement<'a>) -> impl Iterator<Item = Self> {
        placement.groups.iter().map(move |services| Self { placement, services })
    }

    /// Returns the hosts whose copy may be the current one.
    pub(super) fn holders(self) -> Vec<&'a Host> {
        if self.has_run_anywhere() {
            self.placement.hosts_where(|host| self.has_run(host))
        } else {
            self.placement.hosts_where(|host| self.has_content(host))
        }
    }

    /// Returns whether the placement depends on a choice between copies that weft cannot make.
    pub(super) fn is_ambiguous(self) -> bool {
        let holders = self.holders();
        let are_replicas = holders.iter().all(|host| self.was_on(host));
        if holders.len() < 2 || are_replicas || !self.has_data() {
            return false;
        }

        let placed = Vec::from_iter(holders.into_iter().filter(|host| self.is_placed_on(host)));
        if placed.is_empty() {
            return !self.targets().is_empty();
        }

        // A host that has the group's containers keeps its data. Without containers, a move to a
        // host with content may return to an outdated copy, or cancel a move that never happened.
        let is_leaving = self.placement.hosts.iter().any(|host| self.was_on(host))
            && !placed.iter().any(|host| self.was_on(host));
        is_leaving && !self.has_run_anywhere()
    }

    /// Returns whether data moves of which `deploy` keeps records. A copy by hand would falsify them.
    pub(super) fn needs_deploy(self) -> bool {
        let is_deployed = self.placement.hosts.iter().any(|host| host.part.deployed);
        is_deployed && self.has_data() && (!self.routes().is_empty() || self.is_ambiguous())
    }

    /// Pairs each host that needs the data with a holder that the group leaves.
    pub(super) fn routes(self) -> Vec<Route<'a>> {
        let mut sources = self.holders();
        if sources.len() > 1 {
            // Each replica hands its data on. Any other copy is a leftover.
            sources.retain(|host| self.was_on(host));
        }
        sources.retain(|host| host.part.docker && !self.is_placed_on(host));

        // Reuse the sources if there are more targets.
        sources
            .into_iter()
            .cycle()
            .zip(self.targets())
            .map(|(from, to)| Route { from, to })
            .collect()
    }

    /// Returns the data that `host` may have. A directory stands for everything below it.
    pub(super) fn items_on<'h>(self, host: &'h Host) -> Vec<Item<'h>>
    where
        'a: 'h,
    {
        let mut items: Vec<Item<'h>> = Vec::new();
        for &service in self.services {
            for stored in volumes::stored(self.placement.layout, service, host) {
                items.push(Item { service, stored });
            }
        }

        // After sorting, the parts of a directory directly follow it.
        items.sort_by_key(|item| Path::new(item.stored.source));
        let mut outermost: Vec<Item<'h>> = Vec::new();
        for item in items {
            match outermost.last_mut() {
                Some(outer) if Path::new(item.stored.source).starts_with(outer.stored.source) => {
                    outer.stored.is_essential |= item.stored.is_essential;
                }
                _ => outermost.push(item),
            }
        }
        outermost
    }

    pub(super) fn has_data(self) -> bool {
        self.services.iter().any(|name| volumes::has_data(self.placement.layout, name))
    }

    pub(super) fn is_named(self) -> bool {
        self.services.iter().any(|name| self.placement.requests.contains_key(*name))
    }

    pub(super) fn is_placed_on(self, host: &Host) -> bool {
        self.services.iter().any(|name| self.placement.record.places(name, host.id))
    }

    pub(super) fn has_run(self, host: &Host) -> bool {
        self.services.iter().any(|name| host.has_run(name))
    }

    pub(super) fn was_on(self, host: &Host) -> bool {
        self.services.iter().any(|name| self.placement.was_on(name, host))
    }

    /// Returns the hosts that need a copy. Only a request replaces a volume with content. A path's
    /// content is no obstacle, because it may have come with the project's directory.
    fn targets(self) -> Vec<&'a Host> {
        let holders = self.holders();
        self.placement.hosts_where(|host| {
            let is_holder = holders.iter().any(|holder| holder.id == host.id);
            let has_volume = self
                .services
                .iter()
                .any(|name| volumes::is_filled(self.placement.layout, name, host));
            let is_empty = host.part.docker && !has_volume;
            self.is_placed_on(host) && !is_holder && (is_empty || self.is_named())
        })
    }

    fn has_run_anywhere(self) -> bool {
        self.placement.hosts.iter().any(|host| self.has_run(host))
    }

    /// Returns whether `host` has essential data. If it cannot tell, assume so where the group was.
    fn has_content(self, host: &Host) -> bool {
        if !host.part.docker {
            return self.was_on(host) && self.has_data();
        }

        let layout = self.placement.layout;
        self.items_on(host).iter().filter(|item| item.stored.is_essential).any(|item| {
            let Some(path) = item.stored.path(layout.project) else {
                return !host.part.empty_volumes.contains(item.stored.source);
            };
            match volumes::is_path_filled(layout, host, path) {
                // On a host that never had a part, a path has only files that were copied there.
                Some(is_filled) => is_filled && self.may_have_used(host),
                None => self.was_on(host),
            }
        })
    }

    fn may_have_used(self, host: &Host) -> bool {
        host.id == self.placement.here().id || self.placement.had_part(host)
    }
}
