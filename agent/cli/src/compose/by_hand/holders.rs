//! Finds the hosts that hold a group's data, for the printed steps. Performs no I/O.
//!
//! The override does not show where the data is, because the operator may never have run the steps
//! that were printed with it. This module therefore uses the state of the hosts:
//!
//! - A container that has run identifies the copy in use, because `docker compose up` removes the
//!   containers from a former host.
//! - After `docker compose down`, only the content of volumes and paths remains, and that may be
//!   left over from an earlier move.
//!
//! A holder is a host whose copy may be the current one. If it is unclear which holder has the
//! current data, the operator must first set the outdated copies aside.

use std::{collections::BTreeSet, path::Path};

use crate::compose::{
    place::{
        placement::Placement,
        volumes::{self, Stored},
    },
    read::hosts::Host,
};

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

    /// Returns whether several hosts may have the group's current data, so that the operator must
    /// choose a copy before the placement can be applied.
    pub(super) fn is_ambiguous(self) -> bool {
        let holders = self.holders();
        if !self.has_rival_copies(&holders) {
            return false;
        }

        // The holders on which the group will run under the new placement.
        let future_holders =
            Vec::from_iter(holders.into_iter().filter(|host| self.is_placed_on(host)));
        if future_holders.is_empty() {
            // If a new host needs a copy, it is unclear which holder should provide it.
            !self.targets().is_empty()
        } else {
            !self.can_continue_on(&future_holders)
        }
    }

    /// Returns whether `holders` have competing copies of the group's data. The copies do not
    /// compete if the previous placement had the group on all of those hosts, as replicas.
    fn has_rival_copies(self, holders: &[&Host]) -> bool {
        let are_replicas = holders.iter().all(|host| self.was_on(host));
        holders.len() > 1 && !are_replicas && self.has_data()
    }

    /// Returns whether the group can safely use the data that is already on `future_holders`, the
    /// holders on which it will run.
    fn can_continue_on(self, future_holders: &[&Host]) -> bool {
        // If the group has containers that have run, the holders are the hosts of those containers,
        // so their copies are the ones in use.
        if self.has_run_anywhere() {
            return true;
        }

        // No container shows which copy is current, so trust the data only if the group does not
        // move. The copy on another holder may be outdated.
        let is_first_placement = !self.placement.hosts.iter().any(|host| self.was_on(host));
        let stays_on_holder = future_holders.iter().any(|host| self.was_on(host));
        is_first_placement || stays_on_holder
    }

    /// Returns whether the group's data moves in a project that `weft compose deploy` manages. Only
    /// that command may move it, because a copy by hand would invalidate its records.
    pub(super) fn needs_deploy(self) -> bool {
        let is_deployed = self.placement.hosts.iter().any(|host| host.part.deployed);
        is_deployed && self.has_data() && (!self.routes().is_empty() || self.is_ambiguous())
    }

    /// Pairs each host that needs the group's data with a source: a host that has the data and will
    /// no longer run the group.
    pub(super) fn routes(self) -> Vec<Route<'a>> {
        let mut sources = self.holders();
        if sources.len() > 1 {
            // Use only the hosts on which the group was placed. A copy on any other host is a
            // leftover.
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

    /// Returns the group's data that `host` may have. A path inside another item's directory is
    /// merged into that item.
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

        // Sort by path, so that nested paths directly follow the directory into which they are
        // merged.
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

    /// Returns the group's new hosts that need a copy. A host whose volumes may have content gets
    /// one only if the operator has named the group. Content in a path is ignored, because it may
    /// have been copied with the project's directory.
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

    /// Returns whether `host` has essential data of the group. If the host cannot be inspected, it is
    /// assumed to have the data if the group was placed there.
    fn has_content(self, host: &Host) -> bool {
        if !host.part.docker {
            return self.was_on(host) && self.has_data();
        }

        self.items_on(host)
            .iter()
            .any(|item| item.stored.is_essential && self.is_filled_on(host, &item.stored))
    }

    /// Returns whether one volume or path on `host` has content that the group may have written.
    fn is_filled_on(self, host: &Host, stored: &Stored<'_>) -> bool {
        let layout = self.placement.layout;
        let Some(path) = stored.path(layout.project) else {
            return !host.part.empty_volumes.contains(stored.source);
        };

        match volumes::is_path_filled(layout, host, path) {
            // Ignore a path on a host that never ran the project. Its files were only copied there.
            Some(is_filled) => is_filled && self.may_have_used(host),
            None => self.was_on(host),
        }
    }

    fn may_have_used(self, host: &Host) -> bool {
        host.id == self.placement.here().id || self.placement.had_part(host)
    }
}
