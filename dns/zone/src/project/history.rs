//! Remembers each name of a project for as long as this host has a container that existed at the
//! same time as the name.
//!
//! Each local container is a *witness*, and starts a new *generation* of its project. Each name is
//! stored with the last generation in which it existed. The name is remembered while some witness
//! dates from that generation or an earlier one.
//!
//! A new container does not inherit the names that older ones have seen. A project can therefore
//! switch to a shared service by removing its own service and recreating its other containers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_model::{CollectTree as _, Label};

use super::project_list::{ProjectList, ProjectNames};

/// A local container of a project, running or not.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Container {
    /// An ID that stays the same when the container restarts, and changes when it is replaced.
    pub id: String,
    pub project: String,
    pub names: BTreeSet<Label>,
    /// The services that the container depends on. They count as names of the project only while
    /// this container exists, and are not recorded in the history. Otherwise the container's
    /// replacement would inherit them, because Compose creates it before removing the old
    /// container.
    #[serde(default)]
    pub dependencies: BTreeSet<Label>,
    /// Whether the container's project keeps its names for a while after the container disappears.
    /// Set if the engine reports only running containers, so that the names survive the replacement
    /// of a whole job.
    pub lingers: bool,
}

/// For each project, the names that existed during the lifetime of one of its containers on this
/// host.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct ProjectHistory(BTreeMap<String, Project>);

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct Project {
    /// A counter that increases with each new container. It shows which names existed during which
    /// containers' lifetimes.
    generation: u64,
    /// The last generation in which each name existed.
    names: BTreeMap<Label, u64>,
    witnesses: BTreeMap<String, Witness>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Witness {
    /// The project's generation counter when the container first appeared.
    since: u64,
    lingers: bool,
    /// The Unix time at which the container disappeared. Its entry is kept because it may return,
    /// for example after a reboot.
    missing_since: Option<u64>,
}

impl ProjectHistory {
    /// The time in seconds for which a [lingering](Container::lingers) container still counts as
    /// present after it has disappeared.
    pub const LINGER_SECONDS: u64 = 60;

    /// Records the `containers` of this host and the names that exist anywhere in the `cluster`.
    /// Returns, for each project on this host, the names of its local containers (`present`) and
    /// its other remembered names (`seen`).
    pub fn update(
        &mut self,
        containers: &[Container],
        cluster: &ProjectNames,
        now: u64,
    ) -> ProjectList {
        let mut by_project: BTreeMap<&str, Vec<&Container>> = BTreeMap::new();
        for container in containers {
            by_project.entry(&container.project).or_default().push(container);
            self.0.entry(container.project.clone()).or_default();
        }

        let mut project_list = ProjectList::default();
        for (name, project) in &mut self.0 {
            let local = by_project.remove(name.as_str()).unwrap_or_default();
            project.set_witnesses(&local, now);
            project.expire_witnesses(now);

            let present: BTreeSet<_> =
                local.iter().flat_map(|container| &container.names).cloned().collect_tree();
            if !local.is_empty() {
                project.record(present.iter().chain(cluster.get(name).into_iter().flatten()));
            }

            // Skip a project that has no current or lingering container. For any other project,
            // list the names that existed during the lifetime of its local containers and the names
            // that those containers depend on. Names that are already in `present` are not listed
            // twice.
            let Some(mut seen) = project.seen(now) else { continue };
            seen.extend(local.iter().flat_map(|container| &container.dependencies).cloned());
            seen.retain(|name| !present.contains(name));
            if !seen.is_empty() {
                project_list.seen.insert(name.clone(), seen);
            }
            project_list.present.insert(name.clone(), present);
        }

        self.expire_projects(&project_list.present);
        project_list
    }

    /// Deletes the projects that have no recorded containers. Of the projects that are not
    /// `present`, keeps only the [`MAX_MISSING`] that were seen last.
    fn expire_projects(&mut self, present: &ProjectNames) {
        self.0.retain(|_, project| !project.witnesses.is_empty());

        let mut missing = Vec::new();
        for (name, project) in self.0.iter().filter(|(name, _)| !present.contains_key(*name)) {
            let last_seen = project.witnesses.values().map(|witness| witness.missing_since).max();
            missing.push((last_seen, name.clone()));
        }
        missing.sort_unstable();

        for (_, name) in missing.iter().rev().skip(MAX_MISSING) {
            self.0.remove(name);
        }
    }

    /// Returns whether a container that has disappeared still counts as present. The project list
    /// must then be updated again when that period ends.
    pub fn has_lingering(&self, now: u64) -> bool {
        let mut witnesses = self.0.values().flat_map(|project| project.witnesses.values());
        witnesses.any(|witness| witness.missing_since.is_some() && witness.counts(now))
    }
}

impl Project {
    /// Records each `local` container as present, and marks the project's other recorded containers
    /// as missing.
    fn set_witnesses(&mut self, local: &[&Container], now: u64) {
        for witness in self.witnesses.values_mut() {
            witness.missing_since.get_or_insert(now);
        }
        for Container { id, lingers, .. } in local {
            let witness = self.witnesses.entry(id.clone()).or_insert_with(|| {
                self.generation += 1;
                Witness { since: self.generation, lingers: *lingers, missing_since: None }
            });
            witness.missing_since = None;
        }
    }

    /// Deletes the entries of containers that have been missing for too long. Of the other missing
    /// containers, keeps only the [`MAX_MISSING`] that were seen last.
    fn expire_witnesses(&mut self, now: u64) {
        let mut missing: Vec<_> = self
            .witnesses
            .iter()
            .filter_map(|(id, witness)| Some((witness.missing_since?, id.clone())))
            .collect();
        missing.sort_unstable();

        let excess = missing.len().saturating_sub(MAX_MISSING);
        for (at, (since, id)) in missing.iter().enumerate() {
            if at < excess || now.saturating_sub(*since) > MISSING_SECONDS {
                self.witnesses.remove(id);
            }
        }
    }

    /// Records that the `existing` names exist now. Deletes the names that disappeared before the
    /// oldest recorded container appeared, and old names above the limit.
    fn record<'a>(&mut self, existing: impl Iterator<Item = &'a Label>) {
        self.names.extend(existing.map(|name| (name.clone(), self.generation)));

        let mut generations: Vec<u64> = self.names.values().copied().collect();
        generations.sort_unstable();
        let oldest_within_limit =
            generations[generations.len().saturating_sub(MAX_NAMES)..].first().copied();
        let oldest_witness = self.witnesses.values().map(|witness| witness.since).min();
        let oldest_kept = oldest_within_limit.max(oldest_witness).unwrap_or(0);
        self.names.retain(|_, generation| *generation >= oldest_kept);
    }

    /// Returns the names that existed during the lifetime of a current or lingering container.
    /// Returns `None` if the project has no such container.
    fn seen(&self, now: u64) -> Option<BTreeSet<Label>> {
        let oldest = self
            .witnesses
            .values()
            .filter(|witness| witness.counts(now))
            .map(|witness| witness.since)
            .min()?;
        let seen = self.names.iter().filter(|(_, generation)| **generation >= oldest);
        Some(seen.map(|(name, _)| name.clone()).collect_tree())
    }
}

impl Witness {
    /// Returns whether the container exists, or disappeared so recently that it still counts as
    /// present.
    fn counts(&self, now: u64) -> bool {
        let is_recent = |since: u64| since.abs_diff(now) < ProjectHistory::LINGER_SECONDS;
        self.missing_since.is_none_or(|since| self.lingers && is_recent(since))
    }
}

/// The limit for the names of one project. Above it, the names that no longer exist are deleted,
/// the oldest first.
const MAX_NAMES: usize = 256;
/// The maximum number of missing containers that are remembered for one project. Also the maximum
/// number of remembered projects whose containers are all missing.
const MAX_MISSING: usize = 256;
/// The time for which a missing container is remembered.
const MISSING_SECONDS: u64 = 7 * 24 * 60 * 60;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of `shop` after an update with the containers `SERVICE-N[>DEPENDENCY]`.
    fn names(history: &mut ProjectHistory, ids: &[&str], lingers: bool, now: u64) -> Vec<String> {
        let container = |id: &&str| Container {
            id: (*id).to_owned(),
            project: "shop".into(),
            names: [id.split('-').next().unwrap().parse().unwrap()].into(),
            dependencies: id
                .split_once('>')
                .map(|(_, name)| name.parse().unwrap())
                .into_iter()
                .collect(),
            lingers,
        };
        let all: Vec<_> = ids.iter().map(container).collect();
        let ProjectList { present, seen } = history.update(&all, &ProjectNames::new(), now);
        present.values().chain(seen.values()).flatten().map(Label::to_string).collect()
    }

    #[test]
    fn name_is_forgotten_with_the_last_container_from_its_time() {
        let mut history = ProjectHistory::default();
        let mut after = |ids| names(&mut history, ids, false, 0);
        assert_eq!(after(&["api-1", "db-1"]), ["api", "db"]);
        assert_eq!(after(&["api-1"]), ["api", "db"]);
        assert_eq!(after(&["api-1", "api-2"]), ["api", "db"]);
        assert_eq!(after(&["api-2"]), ["api"]);
        assert_eq!(after(&[]), [""; 0]);
        assert_eq!(after(&["api-1"]), ["api", "db"]);
    }

    #[test]
    fn dependency_ends_with_its_container() {
        let mut history = ProjectHistory::default();
        assert_eq!(names(&mut history, &["api-1>db", "api-2"], false, 0), ["api", "db"]);
        assert_eq!(names(&mut history, &["api-2"], false, 0), ["api"]);
    }

    #[test]
    fn replaced_job_keeps_its_names_for_a_minute() {
        let mut history = ProjectHistory::default();
        names(&mut history, &["api-1", "db-1"], true, 0);
        assert_eq!(names(&mut history, &["api-2"], true, 10), ["api", "db"]);
        assert!(history.has_lingering(69));
        assert_eq!(names(&mut history, &["api-2"], true, 70), ["api"]);
        assert!(!history.has_lingering(70));
    }

    #[test]
    fn history_is_bounded() {
        let mut history = ProjectHistory::default();
        for n in 0..600 {
            names(&mut history, &["api-1", &format!("job{n}-1")], false, n);
        }
        let project = &history.0["shop"];
        assert!(project.names.len() <= MAX_NAMES && project.witnesses.len() <= MAX_MISSING + 2);
        names(&mut history, &[], false, 600);
        names(&mut history, &[], false, 601 + MISSING_SECONDS);
        assert_eq!(history, ProjectHistory::default());
    }
}
