//! Remembers a project's names for as long as a local container from their time exists.
//!
//! A container never inherits another's memory. A project can therefore move to a shared service by
//! removing its own and recreating its other containers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_model::{CollectTree as _, Label};

use super::project_list::{ProjectList, ProjectNames};

/// A local container of a project, running or not.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Container {
    /// An ID that a restart keeps and a replacement does not.
    pub id: String,
    pub project: String,
    pub names: BTreeSet<Label>,
    /// The services that it depends on. Other containers do not remember them, because Compose
    /// creates a container before it removes the one that it replaces.
    #[serde(default)]
    pub dependencies: BTreeSet<Label>,
    /// Whether its engine reports only running containers. It then counts for a while after it has
    /// stopped, so that the memory survives the replacement of a whole job.
    pub lingers: bool,
}

/// The names that this host's containers have seen in their projects.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct ProjectHistory(BTreeMap<String, Project>);

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct Project {
    /// A counter that each new container increases.
    generation: u64,
    /// The last generation in which each name existed.
    names: BTreeMap<Label, u64>,
    witnesses: BTreeMap<String, Witness>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Witness {
    /// The container's first generation.
    since: u64,
    lingers: bool,
    /// The Unix time at which it was first missing. It may return, as after a reboot.
    missing_since: Option<u64>,
}

impl ProjectHistory {
    /// The time for which a container [lingers](Container::lingers), in seconds.
    pub const LINGER_SECONDS: u64 = 60;

    /// Records the `containers` of this host and the names that exist anywhere in the `cluster`.
    /// Returns the host's project list.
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
        self.0.retain(|name, project| {
            let here = by_project.remove(name.as_str()).unwrap_or_default();
            project.set_witnesses(&here, now);
            let present: BTreeSet<_> = here.iter().flat_map(|it| &it.names).cloned().collect_tree();
            if !here.is_empty() {
                project.record(present.iter().chain(cluster.get(name).into_iter().flatten()));
            }
            if let Some(mut seen) = project.seen(now) {
                seen.extend(here.iter().flat_map(|it| &it.dependencies).cloned());
                seen.retain(|name| !present.contains(name));
                project_list.seen.extend((!seen.is_empty()).then(|| (name.clone(), seen)));
                project_list.present.insert(name.clone(), present);
            }
            !project.witnesses.is_empty()
        });
        let missing = self.0.iter().filter(|(name, _)| !project_list.present.contains_key(*name));
        let last_seen =
            |project: &Project| project.witnesses.values().map(|it| it.missing_since).max();
        let mut missing: Vec<_> = missing.map(|(name, it)| (last_seen(it), name.clone())).collect();
        missing.sort_unstable();
        for (_, name) in missing.iter().rev().skip(MAX_MISSING) {
            self.0.remove(name);
        }
        project_list
    }

    /// Returns whether the project list will change with time alone.
    pub fn has_lingering(&self, now: u64) -> bool {
        let mut all = self.0.values().flat_map(|project| project.witnesses.values());
        all.any(|witness| witness.missing_since.is_some() && witness.counts(now))
    }
}

impl Project {
    fn set_witnesses(&mut self, here: &[&Container], now: u64) {
        for witness in self.witnesses.values_mut() {
            witness.missing_since.get_or_insert(now);
        }
        for Container { id, lingers, .. } in here {
            let witness = self.witnesses.entry(id.clone()).or_insert_with(|| {
                self.generation += 1;
                Witness { since: self.generation, lingers: *lingers, missing_since: None }
            });
            witness.missing_since = None;
        }
        let missing = self.witnesses.iter().filter_map(|(id, it)| Some((it.missing_since?, id)));
        let mut missing: Vec<_> = missing.map(|(since, id)| (since, id.clone())).collect();
        missing.sort_unstable();
        let excess = missing.len().saturating_sub(MAX_MISSING);
        for (at, (since, id)) in missing.iter().enumerate() {
            if at < excess || now.saturating_sub(*since) > MISSING_SECONDS {
                self.witnesses.remove(id);
            }
        }
    }

    fn record<'a>(&mut self, existing: impl Iterator<Item = &'a Label>) {
        self.names.extend(existing.map(|name| (name.clone(), self.generation)));
        let mut generations: Vec<u64> = self.names.values().copied().collect();
        generations.sort_unstable();
        let kept = generations[generations.len().saturating_sub(MAX_NAMES)..].first().copied();
        let oldest = self.witnesses.values().map(|witness| witness.since).min();
        self.names.retain(|_, generation| Some(*generation) >= kept.max(oldest));
    }

    /// Returns the names that a witness has seen, or `None` if no witness counts.
    fn seen(&self, now: u64) -> Option<BTreeSet<Label>> {
        let oldest =
            self.witnesses.values().filter(|it| it.counts(now)).map(|it| it.since).min()?;
        let seen = self.names.iter().filter(|(_, generation)| **generation >= oldest);
        Some(seen.map(|(name, _)| name.clone()).collect_tree())
    }
}

impl Witness {
    fn counts(&self, now: u64) -> bool {
        let is_recent = |since: u64| since.abs_diff(now) < ProjectHistory::LINGER_SECONDS;
        self.missing_since.is_none_or(|since| self.lingers && is_recent(since))
    }
}

/// The number of names in one project above which those that no longer exist are deleted, the oldest
/// first.
const MAX_NAMES: usize = 256;
/// The limits for the missing containers of one project, and for projects without containers.
const MAX_MISSING: usize = 256;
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
