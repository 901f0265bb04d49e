//! Selects the entries that answer for a name, so that a project's own name never leads to another
//! project.

use weft_model::Label;

use super::{Attached, View};
use crate::{
    key::below,
    network::{Entry, NetworkNames},
    project::{Collision, Distance, may_leave_namespace},
};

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
    /// Whether a service for all projects answers, and not those of single projects beside it.
    is_spanning: bool,
}

impl<'a> Selection<'a> {
    pub(super) fn entries(self, key: &str) -> impl Iterator<Item = &'a Entry> {
        self.network.entries(key).filter(move |entry| {
            Distance::between(self.client, entry.project.as_deref()) == self.distance
                && !(self.is_spanning && entry.project.is_some())
        })
    }

    /// Returns whether the addresses belong to more than one project.
    fn is_mixed(self, key: &str) -> bool {
        let mut projects = self
            .entries(key)
            .filter(|it| !it.addresses.is_empty())
            .filter_map(|it| it.project.as_ref());
        projects.next().is_some_and(|first| projects.any(|project| project != first))
    }
}

impl<'a> View<'a> {
    /// Selects the network that answers for `<name>` or `<name>.<network>`. Returns `None` if no
    /// attached network has the name. The engine's own networks count only if `with_engine` is set.
    pub(super) fn source(&self, key: &str, with_engine: bool) -> Option<Source<'a>> {
        let (distance, network) = self.closest(key, with_engine)?;
        // Below the cluster domain, the last label is the network, as in a search domain.
        if with_engine
            && network.id.is_some()
            && let Some(source) = self.project_source(network.names, key)
        {
            return Some(source);
        }
        let mut selection = Selection {
            network: network.names,
            client: self.project,
            distance,
            is_spanning: false,
        };
        let has_projects =
            self.project.is_some() || self.is_unidentified || network.names.has_projects();
        if network.id.is_some() && (distance == Distance::SameProject || !has_projects) {
            return Some(Source::Entries(selection));
        }
        let bare = below(key, network.names.name().as_str()).filter(|rest| !rest.is_empty());
        let bare = bare.unwrap_or(key);
        if distance == Distance::OtherNamespace && !may_leave_namespace(self.project, bare) {
            return Some(Source::Hidden);
        }
        if distance != Distance::SameProject
            && let Some(name) = short_name(bare)
        {
            // `<name>.<network>` can select another project's service over the client's running one.
            let is_explicit = bare != key
                && self
                    .closest(name.as_str(), true)
                    .is_some_and(|it| it.0 == Distance::SameProject);
            let is_own =
                !is_explicit && self.project.is_some_and(|it| self.directory.owned.has(it, &name));
            let spanned = network.names.spanned(&name);
            selection.is_spanning = spanned.is_some();
            match spanned {
                Some(projects)
                    if is_own
                        && projects
                            .iter()
                            .flatten()
                            .any(|it| Some(it.as_str()) != self.project) =>
                {
                    self.collision.set(Some((Collision::Ambiguous, name)));
                }
                None if is_own => {
                    self.collision.set(Some((Collision::Withheld, name)));
                    return Some(Source::Hidden);
                }
                None if self.may_be_own(key, &name) => return Some(Source::Undecided),
                None if network.id.is_some() && selection.is_mixed(key) => {
                    self.collision.set(Some((Collision::Ambiguous, name)));
                }
                Some(_) | None => {}
            }
        }
        // The engine does not prefer the client's project.
        let is_left_to_engine = || {
            distance != Distance::SameProject
                || self.all_entries(key).all(|entry| self.distance(entry) == distance)
                    && !self.is_starting_in_other_project(key)
                || network.names.entries(key).any(|entry| entry.addresses.is_empty())
        };
        Some(match network.id {
            None if is_left_to_engine() => Source::Engine,
            _ => Source::Entries(selection),
        })
    }

    /// Reads `<name>.<network>` as `<name>.<project>` if a project with the network's name has that name.
    fn project_source(&self, network: &'a NetworkNames, key: &str) -> Option<Source<'a>> {
        let project = network.name().as_str();
        let name = short_name(below(key, project).filter(|_| network.has_projects())?)?;
        // The VIP of such a service leads to no other project.
        if network
            .spanned(&name)
            .is_some_and(|all| all.iter().all(|it| it.as_deref() == Some(project)))
        {
            return None;
        }
        let own = Selection {
            network,
            client: Some(project),
            distance: Distance::SameProject,
            is_spanning: false,
        };
        if own.entries(key).next().is_some() {
            return Some(Source::Entries(own));
        }
        self.directory.owned.has(project, &name).then_some(Source::Hidden)
    }

    /// Returns whether another project is starting a container with one of the client's names. The
    /// engine answers with that container before the directory has its names.
    pub(super) fn is_starting_in_other_project(&self, key: &str) -> bool {
        let owned = &self.directory.owned;
        self.project.is_some_and(|own| {
            short_name(key).is_some_and(|it| owned.is_starting_in_other_project(own, &it))
        })
    }

    fn distance(&self, entry: &Entry) -> Distance {
        Distance::between(self.project, entry.project.as_deref())
    }

    fn closest(&self, key: &str, with_engine: bool) -> Option<(Distance, &Attached<'a>)> {
        let candidates = self.networks.iter().filter(|network| with_engine || network.id.is_some());
        let with_distance = candidates.filter_map(|network| {
            Some((network.names.entries(key).map(|entry| self.distance(entry)).min()?, network))
        });
        with_distance.min_by_key(|(distance, _)| *distance)
    }

    fn all_entries(&self, key: &str) -> impl Iterator<Item = &Entry> {
        self.networks.iter().flat_map(move |network| network.names.entries(key))
    }

    /// Returns whether an unidentified client may belong to a project that must not get these entries.
    fn may_be_own(&self, key: &str, name: &Label) -> bool {
        let is_foreign_to =
            |project| self.all_entries(key).any(|entry| entry.project.as_deref() != Some(project));
        self.is_unidentified && self.directory.owned.owners(name).any(is_foreign_to)
    }
}

/// Returns the name in the key of `<name>` or `tasks.<name>`.
fn short_name(key: &str) -> Option<Label> {
    let name = key.strip_suffix(".tasks").unwrap_or(key);
    if name.contains('.') { None } else { name.parse().ok() }
}
