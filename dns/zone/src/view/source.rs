//! Selects the entries for a query, so that a name that the client's project defines never resolves
//! to another project's container.
//!
//! A network with entries in the client's project is preferred, and then one with entries in its
//! namespace.
//!
//! Entries of the client's own project are always visible. Another project's `db` is hidden from a
//! client whose project also defines a `db`, even while the client's own `db` is stopped.
//!
//! A `key` is a name with its labels in reverse order, so `db.app` has the key `app.db`.

use weft_model::Label;

use super::{Attached, View};
use crate::{
    key::below,
    network::{Entry, NetworkNames},
    project::{Collision, Distance, may_leave_namespace},
};

/// The networks in which a name is looked up.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Search {
    ClusterOnly,
    /// The cluster's networks and those that the container engine manages itself. This applies to
    /// names outside the cluster domain.
    WithEngine,
}

/// The source of the answer for a name that exists.
pub(super) enum Source<'a> {
    Entries(Selection<'a>),
    /// The container engine's DNS server.
    Engine,
    /// The name exists only in projects or namespaces that the client may not use.
    Hidden,
    /// The source depends on the client's project, which is not known yet.
    Undecided,
}

/// The entries of one network that answer a client.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub(super) network: &'a NetworkNames,
    client: Option<&'a str>,
    distance: Distance,
    /// Whether the name belongs to a service that is declared for all projects. The entries of
    /// single projects are then ignored.
    is_spanning: bool,
}

impl<'a> Selection<'a> {
    pub(super) fn entries(self, key: &str) -> impl Iterator<Item = &'a Entry> {
        self.network.entries(key).filter(move |entry| {
            let is_overridden = self.is_spanning && entry.project.is_some();
            !is_overridden
                && Distance::between(self.client, entry.project.as_deref()) == self.distance
        })
    }

    /// Returns whether the addresses belong to more than one project.
    fn is_mixed(self, key: &str) -> bool {
        let mut projects = self
            .entries(key)
            .filter(|entry| !entry.addresses.is_empty())
            .filter_map(|entry| entry.project.as_ref());
        projects.next().is_some_and(|first| projects.any(|project| project != first))
    }
}

/// A queried name, as it is looked up in one network.
#[derive(Clone, Copy)]
struct QueriedName<'k> {
    key: &'k str,
    /// The key without the network's name. In network `app`, both `db.app` and `db` give `db`.
    bare: &'k str,
    /// Whether the query has the form `<name>.<network>`.
    names_network: bool,
}

impl<'k> QueriedName<'k> {
    fn new(key: &'k str, network: &'k NetworkNames) -> Self {
        match below(key, network.name().as_str()) {
            Some(bare) if !bare.is_empty() => Self { key, bare, names_network: true },
            _ => Self { key, bare: key, names_network: false },
        }
    }
}

impl<'a> View<'a> {
    /// Selects the network that answers for `<name>` or `<name>.<network>`. Returns `None` if no
    /// attached network has the name.
    pub(super) fn source(&self, key: &str, search: Search) -> Option<Source<'a>> {
        let (distance, network) = self.closest(key, search)?;
        let is_cluster_network = network.id.is_some();

        // In `db.shop`, `shop` may be a project as well as a network, so try the project first. Do
        // not do so for a name below the cluster domain. There, the client's search domain may have
        // appended `shop`, which then means only the network.
        if search == Search::WithEngine
            && is_cluster_network
            && let Some(source) = self.project_source(network.names, key)
        {
            return Some(source);
        }

        let selection = Selection {
            network: network.names,
            client: self.project,
            distance,
            is_spanning: false,
        };
        // Use the entries as they are if they are on a cluster network and cannot belong to another
        // project. Otherwise the rules in `scoped_source` decide whether the client may see them.
        let has_projects =
            self.project.is_some() || self.is_unidentified || network.names.has_projects();
        let may_collide = has_projects && distance != Distance::SameProject;
        if is_cluster_network && !may_collide {
            return Some(Source::Entries(selection));
        }
        Some(self.scoped_source(key, network, selection))
    }

    /// Decides whether the client may use `selection`, whose entries belong to another project or
    /// are on a network that the container engine manages itself.
    fn scoped_source(
        &self,
        key: &str,
        network: &Attached<'a>,
        mut selection: Selection<'a>,
    ) -> Source<'a> {
        let queried = QueriedName::new(key, network.names);

        // Do not let a Nomad job resolve a task group's name to another namespace's containers.
        let is_other_namespace = selection.distance == Distance::OtherNamespace;
        if is_other_namespace && !may_leave_namespace(self.project, queried.bare) {
            return Source::Hidden;
        }

        // A short name such as `db` may exist in several projects, so check that the entries from
        // outside the client's project do not stand in for the client's own service.
        let is_outside_project = selection.distance != Distance::SameProject;
        if is_outside_project && let Some(name) = short_name(queried.bare) {
            // If the name is a service for all projects, select only that service's entries.
            selection.is_spanning = network.names.spanned(&name).is_some();
            if let Some(replacement) = self.check_collision(queried, name, network, selection) {
                return replacement;
            }
        }

        let is_engine_network = network.id.is_none();
        if is_engine_network && self.is_left_to_engine(key, selection) {
            return Source::Engine;
        }
        Source::Entries(selection)
    }

    /// Returns whether a query for `name` is for a service of the client's own project.
    ///
    /// `names_network` is set for a query of the form `<name>.<network>`. If the client's own
    /// service runs on another network, such a query deliberately selects the other project's
    /// service.
    fn means_own_service(&self, name: &Label, names_network: bool) -> bool {
        if names_network
            && let Some((Distance::SameProject, _)) =
                self.closest(name.as_str(), Search::WithEngine)
        {
            return false;
        }
        self.project.is_some_and(|project| self.directory.owned.has(project, name))
    }

    /// Decides whether other projects' entries may answer for the short `name`, and records any
    /// collision.
    ///
    /// Returns `None` if `selection` may answer, and otherwise the source that replaces it.
    fn check_collision(
        &self,
        QueriedName { key, names_network, .. }: QueriedName<'_>,
        name: Label,
        network: &Attached<'a>,
        selection: Selection<'a>,
    ) -> Option<Source<'a>> {
        // Never hide a service that is declared for all projects.
        if selection.is_spanning {
            return None;
        }

        // If the client means its own service, hide the other projects' entries.
        if self.means_own_service(&name, names_network) {
            self.collision.set(Some((Collision::Withheld, name)));
            return Some(Source::Hidden);
        }
        if self.may_be_own(key, &name) {
            return Some(Source::Undecided);
        }

        // On a cluster network, the name is ambiguous if its entries come from several projects.
        if network.id.is_some() && selection.is_mixed(key) {
            self.collision.set(Some((Collision::Ambiguous, name)));
        }
        None
    }

    /// Returns whether the engine answers for a name in one of its own networks.
    ///
    /// The engine does not prefer the client's project. If both the client's project and another
    /// project have the name, weft therefore answers itself, provided that it knows the addresses
    /// of all entries.
    fn is_left_to_engine(&self, key: &str, selection: Selection<'a>) -> bool {
        if selection.distance != Distance::SameProject {
            return true;
        }

        let is_shared =
            self.all_entries(key).any(|entry| self.distance(entry) != Distance::SameProject)
                || self.is_starting_in_other_project(key);
        !is_shared || selection.network.entries(key).any(|entry| entry.addresses.is_empty())
    }

    /// Reads `<name>.<network>` as `<name>.<project>`, for the project that is named like the
    /// network. Returns `None` if that project does not have `<name>`, so that the usual lookup
    /// applies.
    fn project_source(&self, network: &'a NetworkNames, key: &str) -> Option<Source<'a>> {
        if !network.has_projects() {
            return None;
        }

        let project = network.name().as_str();
        let bare = below(key, project)?;
        let name = short_name(bare)?;

        // If a service of this name is declared for all projects but has backends only in this
        // project, use the usual lookup, which returns the VIP of that service.
        if network
            .spanned(&name)
            .is_some_and(|owners| owners.iter().all(|owner| owner.as_deref() == Some(project)))
        {
            return None;
        }

        let selection = Selection {
            network,
            client: Some(project),
            distance: Distance::SameProject,
            is_spanning: false,
        };
        if selection.entries(key).next().is_some() {
            return Some(Source::Entries(selection));
        }
        // The project has no such entry now. If it still owns the name, hide other projects'
        // entries.
        self.directory.owned.has(project, &name).then_some(Source::Hidden)
    }

    /// Returns whether `key` is a name of the client's project that a starting container of another
    /// project also has. If the query were forwarded, the engine could answer with that container,
    /// which the directory does not list yet.
    pub(super) fn is_starting_in_other_project(&self, key: &str) -> bool {
        let owned = &self.directory.owned;
        self.project.is_some_and(|project| {
            short_name(key).is_some_and(|name| owned.is_starting_in_other_project(project, &name))
        })
    }

    fn distance(&self, entry: &Entry) -> Distance {
        Distance::between(self.project, entry.project.as_deref())
    }

    /// Returns the first of the networks whose entries for `key` are closest to the client.
    fn closest(&self, key: &str, search: Search) -> Option<(Distance, &Attached<'a>)> {
        let candidates = self
            .networks
            .iter()
            .filter(|network| search == Search::WithEngine || network.id.is_some());
        let with_distance = candidates.filter_map(|network| {
            let distance = network.names.entries(key).map(|entry| self.distance(entry)).min()?;
            Some((distance, network))
        });
        with_distance.min_by_key(|(distance, _)| *distance)
    }

    fn all_entries(&self, key: &str) -> impl Iterator<Item = &Entry> {
        self.networks.iter().flat_map(move |network| network.names.entries(key))
    }

    /// Returns whether the client's project is not known yet, and could be one that owns `name`
    /// while another project has entries for it. The query must then wait, because those entries
    /// may have to be hidden.
    fn may_be_own(&self, key: &str, name: &Label) -> bool {
        let is_foreign_to =
            |project| self.all_entries(key).any(|entry| entry.project.as_deref() != Some(project));
        self.is_unidentified && self.directory.owned.owners(name).any(is_foreign_to)
    }
}

/// Returns the name in the key of `<name>` or `tasks.<name>`.
fn short_name(key: &str) -> Option<Label> {
    let name = key.trim_suffix(".tasks");
    if name.contains('.') { None } else { name.parse().ok() }
}
