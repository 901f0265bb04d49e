//! Gives each service the profiles that select its group. Performs no I/O.

use std::collections::BTreeSet;

use serde_json::json;
use weft_model::CollectTree as _;

use crate::compose::{
    place::layout::Layout,
    read::{
        project::{PROFILE_PREFIX, Project},
        record::{HOSTS, Hosts},
    },
    write::settings::{self, dependency_line, drops_links},
};

pub(super) struct Profiles<'a> {
    pub(super) layout: &'a Layout<'a>,
    /// The services that start without `--profile`.
    pub(super) enabled: BTreeSet<&'a str>,
    /// The services that are selected together.
    pub(super) groups: Vec<BTreeSet<&'a str>>,
}

impl<'a> Profiles<'a> {
    /// Groups the services that a profile must select together. `enabled_list` is the output of
    /// `docker compose config --services`, and `placed` has the hosts from `--place`.
    pub(super) fn new(layout: &'a Layout<'a>, enabled_list: &str, placed: &Hosts) -> Self {
        let groups = layout.groups_with(&|name, other| {
            // Group a job with the services that wait for it to complete. A dependency between
            // groups is made optional, so Compose would otherwise ignore the job's failure.
            let dependency = layout.project.services[name].depends_on.get(other);
            let awaits_job = dependency
                .is_some_and(|dependency| dependency.condition == "service_completed_successfully");
            // Also group the services that share network storage. They could run on different
            // hosts, but users' scripts rely on one profile to select all of them.
            let shares_storage = !layout.shared_mounts(name, other).is_empty();

            (awaits_job || shares_storage) && placed.get(name) == placed.get(other)
        });

        let names = layout.project.service_names();
        let enabled =
            names.filter(|name| enabled_list.lines().any(|line| line == *name)).collect_tree();
        Self { layout, enabled, groups }
    }

    pub(super) fn group_of(&self, service: &str) -> Option<&BTreeSet<&'a str>> {
        self.groups.iter().find(|group| group.contains(service))
    }

    pub(super) fn enabled_in(&self, group: &BTreeSet<&'a str>) -> Vec<&'a str> {
        group.intersection(&self.enabled).copied().collect()
    }

    /// Returns the profiles of a service. Each one selects its whole group.
    pub(super) fn of(&self, service: &str) -> Vec<String> {
        let members = self.group_of(service).into_iter().flat_map(|group| self.enabled_in(group));
        members.map(|name| format!("{PROFILE_PREFIX}{name}")).collect()
    }

    pub(super) fn body(&self, hosts: &Hosts) -> String {
        let settings = settings::text(self.layout, &|name| self.lines(name));
        format!("{HOSTS}{}\n{settings}", json!(hosts))
    }

    /// Returns whether the `merged` project reflects the generated file's `!override` and `!reset`
    /// tags. Some Compose releases silently ignore them.
    pub(super) fn is_applied_in(&self, merged: &Project) -> bool {
        self.enabled.iter().all(|name| {
            let Some(service) = merged.services.get(*name) else { return false };
            service.profiles == self.of(name) && !drops_links(self.layout, service)
        })
    }

    /// Returns the `profiles` and `depends_on` settings of a service in the generated file.
    fn lines(&self, name: &str) -> Vec<String> {
        let service = &self.layout.project.services[name];
        let mut lines = Vec::new();
        if self.enabled.contains(name) {
            lines.push(format!("profiles: !override {}", json!(self.of(name))));
        }

        let has_separate = service.depends_on.keys().any(|other| self.is_separate(name, other));
        if !has_separate && !drops_links(self.layout, service) {
            return lines;
        }

        lines.push("depends_on: !override".into());
        for (other, mut dependency) in service.depends_on.clone() {
            // Make the dependency optional. Compose then keeps the start order on one host, but
            // does not start a service whose profile is not selected.
            if self.is_separate(name, &other) {
                dependency.required = Some(false);
            }
            lines.push(dependency_line(&other, &dependency));
        }
        lines
    }

    /// Returns whether weft's profiles can select `name` without `other`.
    fn is_separate(&self, name: &str, other: &str) -> bool {
        self.enabled.contains(other) && self.group_of(other) != self.group_of(name)
    }
}
