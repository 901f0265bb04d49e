//! Gives each service the profiles that select its group. Performs no I/O.

use std::collections::BTreeSet;

use serde_json::json;
use weft_model::CollectTree as _;

use crate::containers::compose::{
    project::{PROFILE_PREFIX, Project, Service},
    spread::{
        layout::Layout,
        overrides::{self, dependency, drops_links},
        record::{HOSTS, Hosts},
    },
};

pub(super) struct Profiles<'a> {
    pub(super) layout: &'a Layout<'a>,
    /// The services that start without `--profile`.
    pub(super) enabled: BTreeSet<&'a str>,
    /// The services that are selected together.
    pub(super) groups: Vec<BTreeSet<&'a str>>,
}

impl<'a> Profiles<'a> {
    /// `enabled` has one service on each line, and `placed` has the hosts from `--place`.
    pub(super) fn new(layout: &'a Layout<'a>, enabled: &str, placed: &Hosts) -> Self {
        // Compose ignores the failure of an optional job.
        let awaits = |name: &str, job: &str| {
            let dependency = layout.project.services[name].depends_on.get(job);
            dependency.is_some_and(|it| it.condition == "service_completed_successfully")
                && placed.get(name) == placed.get(job)
        };
        let names = layout.project.services().map(|it| it.0);
        let enabled = names.filter(|name| enabled.lines().any(|it| it == *name)).collect_tree();
        Self { layout, enabled, groups: layout.groups(&awaits) }
    }

    pub(super) fn group_of(&self, service: &str) -> Option<usize> {
        self.groups.iter().position(|it| it.contains(service))
    }

    pub(super) fn enabled_in(&self, group: usize) -> impl Iterator<Item = &'a str> {
        self.groups[group].intersection(&self.enabled).copied()
    }

    /// Returns the profiles of a service. Each one selects its whole group.
    pub(super) fn of(&self, service: &str) -> Vec<String> {
        let members = self.group_of(service).into_iter().flat_map(|it| self.enabled_in(it));
        members.map(|name| format!("{PROFILE_PREFIX}{name}")).collect()
    }

    pub(super) fn body(&self, hosts: &Hosts) -> String {
        format!(
            "{HOSTS}{}\n{}",
            json!(hosts),
            overrides::text(self.layout, &|name, it| self.lines(name, it))
        )
    }

    /// Some releases of Compose ignore the tags in some places.
    pub(super) fn is_applied_in(&self, merged: &Project) -> bool {
        self.enabled.iter().all(|name| {
            merged
                .services
                .get(*name)
                .is_some_and(|it| it.profiles == self.of(name) && !drops_links(self.layout, it))
        })
    }

    fn lines(&self, name: &str, service: &Service) -> Vec<String> {
        let mut lines = Vec::new();
        if self.enabled.contains(name) {
            lines.push(format!("profiles: !override {}", json!(self.of(name))));
        }
        // An optional dependency keeps its order on one host, and starts nothing that is not selected.
        let is_separate = |other: &String| {
            self.enabled.contains(other.as_str()) && self.group_of(other) != self.group_of(name)
        };
        if drops_links(self.layout, service) || service.depends_on.keys().any(is_separate) {
            lines.push("depends_on: !override".into());
            lines.extend(
                service
                    .depends_on
                    .iter()
                    .map(|(other, it)| dependency(other, it, is_separate(other))),
            );
        }
        lines
    }
}
