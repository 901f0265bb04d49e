//! Detects the services whose data must move, from what the agents report. Performs no I/O.
//!
//! The override does not show where the data is, because the operator may never have run the steps
//! that were printed with it. This module therefore uses the state of the hosts:
//!
//! - A container that has run identifies the copy in use, because `docker compose up` removes the
//!   containers from a former host.
//! - After `docker compose down`, only the content of volumes and paths remains, and that may be
//!   left over from an earlier move.
//!
//! A holder is a host whose copy may be the current one. `weft compose deploy` decides among several
//! holders, so that case counts as a move too.

use std::{collections::BTreeSet, path::Path};

use crate::{
    common::output::join_with_and,
    compose::{
        place::{
            placement::Placement,
            volumes::{self, Stored},
        },
        read::hosts::{Host, join_names},
        review::advice::Advice,
    },
};

/// Returns one service of each group whose data must move. `directory` is the project's.
pub(crate) fn moving<'a>(placement: &'a Placement<'a>, directory: &Path) -> Vec<&'a str> {
    Group::all(placement)
        .filter(|group| group.must_move(directory))
        .filter_map(|group| group.services.first().copied())
        .collect()
}

/// Reports the services that may continue without their latest data.
pub(crate) fn notes(placement: &Placement<'_>, directory: &Path) -> Vec<Advice> {
    let mut advice = Vec::new();
    for group in Group::all(placement).filter(|group| group.has_data()) {
        if !group.must_move(directory) {
            advice.extend(group.left_behind());
        }
        advice.extend(group.older_than_lost_host());
    }
    advice
}

/// Services that share their hosts, and so move their data together.
#[derive(Clone, Copy)]
struct Group<'a> {
    placement: &'a Placement<'a>,
    services: &'a BTreeSet<&'a str>,
}

impl<'a> Group<'a> {
    fn all(placement: &'a Placement<'a>) -> impl Iterator<Item = Self> {
        placement.groups.iter().map(move |services| Self { placement, services })
    }

    fn must_move(self, directory: &Path) -> bool {
        let gains_replica_with_files =
            self.placement.hosts.iter().any(|host| self.needs_initial_files(host, directory));
        self.has_transfer() || self.is_ambiguous() || gains_replica_with_files
    }

    /// Returns whether a new host lacks the data that a former host has.
    fn has_transfer(self) -> bool {
        let mut sources = self.holders();
        if sources.len() > 1 {
            // Use only the hosts on which the group was placed. A copy on any other host is a
            // leftover.
            sources.retain(|host| self.was_on(host));
        }
        sources.retain(|host| host.part.docker && !self.is_placed_on(host));

        let has_source = sources.iter().any(|host| !self.stored_on(host).is_empty());
        has_source && !self.targets().is_empty()
    }

    /// Returns whether a new replica on `host` lacks a writable path of this host's `directory`.
    /// The printed copy of the directory omits those paths.
    fn needs_initial_files(self, host: &Host, directory: &Path) -> bool {
        let layout = self.placement.layout;
        let here = self.placement.here();
        if host.id == here.id || !self.is_placed_on(host) || self.has_run(host) {
            return false;
        }

        let mut declared = self.services.iter().flat_map(|name| volumes::declared(layout, name));
        declared.any(|stored| {
            let Some(path) = stored.path else { return false };
            // If the group does not run on this host, data here may be left over from a move.
            let is_current = !stored.is_essential || self.is_placed_on(here);
            is_current
                && layout.state.stored.contains(path)
                && !volumes::names_below(layout, path, directory).is_empty()
                && volumes::is_path_filled(layout, host, path) != Some(true)
        })
    }

    /// Reports the former hosts whose data stays there, because the new hosts have their own.
    fn left_behind(self) -> Option<Advice> {
        let former_hosts = self.placement.hosts_where(|host| {
            let was_in_use = self.was_on(host) || self.has_run(host);
            was_in_use && !self.is_placed_on(host) && !self.stored_on(host).is_empty()
        });
        if former_hosts.is_empty() {
            return None;
        }

        let names = Vec::from_iter(self.services.iter().copied());
        let problem = format!(
            "no step copies the data of {} from {}, because it has its own on {}",
            join_with_and(&names),
            join_names(&former_hosts),
            join_with_and(self.placement.record.hosts_of(names[0]))
        );
        let remedy = "to choose between the copies, pass the same --place to `weft compose deploy`";
        Some(Advice::note("stateful-service", &names, problem, remedy))
    }

    /// Reports a named group whose hosts have all left the cluster, and which would continue with a
    /// possibly older copy.
    fn older_than_lost_host(self) -> Option<Advice> {
        let names = Vec::from_iter(self.services.iter().copied());
        let earlier = self.placement.earlier.record.as_ref()?;
        let recorded = earlier.services.get(names[0])?;

        let has_survivor = self.placement.hosts.iter().any(|host| recorded.contains(&host.id));
        let mut holders = self.holders();
        holders.retain(|host| !self.has_run(host));
        if has_survivor || holders.is_empty() || !self.is_named() {
            return None;
        }

        let problem = format!(
            "the data of {} on {} may be older than that on {}, which has left the cluster",
            join_with_and(&names),
            join_names(&holders),
            join_with_and(earlier.names(recorded))
        );
        let remedy = "restore a backup before you start it";
        Some(Advice::note("stateful-service", &names, problem, remedy))
    }

    /// Returns the hosts whose copy may be the current one.
    fn holders(self) -> Vec<&'a Host> {
        if self.has_run_anywhere() {
            self.placement.hosts_where(|host| self.has_run(host))
        } else {
            self.placement.hosts.iter().copied().filter(|host| self.has_content(host)).collect()
        }
    }

    /// Returns whether several hosts may have the group's current data, so that the operator must
    /// choose a copy before the placement can be applied.
    fn is_ambiguous(self) -> bool {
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

    /// Returns the group's data that `host` may have.
    fn stored_on(self, host: &'a Host) -> Vec<Stored<'a>> {
        let layout = self.placement.layout;
        self.services.iter().flat_map(|name| volumes::stored(layout, name, host)).collect()
    }

    fn has_data(self) -> bool {
        self.services.iter().any(|name| volumes::has_data(self.placement.layout, name))
    }

    fn is_named(self) -> bool {
        self.services.iter().any(|name| self.placement.requests.contains_key(*name))
    }

    fn is_placed_on(self, host: &Host) -> bool {
        self.services.iter().any(|name| self.placement.record.places(name, host.id))
    }

    fn has_run(self, host: &Host) -> bool {
        self.services.iter().any(|name| host.has_run(name))
    }

    fn was_on(self, host: &Host) -> bool {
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
    fn has_content(self, host: &'a Host) -> bool {
        if !host.part.docker {
            return self.was_on(host) && self.has_data();
        }

        self.stored_on(host)
            .iter()
            .any(|stored| stored.is_essential && self.is_filled_on(host, stored))
    }

    /// Returns whether one volume or path on `host` has content that the group may have written.
    fn is_filled_on(self, host: &Host, stored: &Stored<'_>) -> bool {
        let layout = self.placement.layout;
        let Some(path) = stored.path else {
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
