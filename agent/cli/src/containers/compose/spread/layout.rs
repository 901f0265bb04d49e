//! Finds the networks that move to weft, and the services that must share a host. Performs no I/O.

use std::{collections::BTreeSet, path::Path};

use weft_model::{CollectTree as _, Label};

use crate::containers::compose::{
    conversion::obstacles,
    data::is_of_host,
    project::{Mount, Network, PROFILE_PREFIX, Project, Service},
    surroundings::{Surroundings, keys},
};

pub(super) struct Layout<'a> {
    pub(super) project: &'a Project,
    pub(super) surroundings: &'a Surroundings,
    /// The services that start without `--profile`.
    pub(super) enabled: BTreeSet<&'a str>,
    /// The keys of the networks whose driver changes.
    pub(super) converted: BTreeSet<&'a str>,
    /// The services that are selected together. Every service is in one group.
    pub(super) groups: Vec<BTreeSet<&'a str>>,
}

impl<'a> Layout<'a> {
    pub(super) fn new(
        project: &'a Project,
        surroundings: &'a Surroundings,
        enabled: &[&str],
    ) -> Self {
        let enabled =
            project.services().map(|it| it.0).filter(|it| enabled.contains(it)).collect_tree();
        let mut layout =
            Self { project, surroundings, enabled, converted: BTreeSet::new(), groups: Vec::new() };
        let all = project.networks.iter().filter(|(key, network)| {
            let is_foreign = match network.driver.as_deref() {
                None | Some("bridge" | "overlay") => true,
                Some(other) => other == "weft" && network.ipam.driver.as_deref() != Some("weft"),
            };
            is_foreign
                && !network.external
                && !project.members(key).is_empty()
                && obstacles(project, key).is_empty()
                && layout.strangers(network).is_empty()
        });
        layout.converted = all.map(|(key, _)| key.as_str()).collect_tree();
        let mut groups: Vec<BTreeSet<&str>> = Vec::new();
        for (name, _) in project.services() {
            let is_tied = |other: &&str| layout.needs(name, other) || layout.needs(other, name);
            let joined = groups
                .extract_if(.., |it| it.iter().any(is_tied))
                .flatten()
                .chain([name])
                .collect_tree();
            groups.push(joined);
        }
        groups.sort();
        Self { groups, ..layout }
    }

    pub(super) fn group_of(&self, service: &str) -> Option<usize> {
        self.groups.iter().position(|it| it.contains(service))
    }

    pub(super) fn enabled_in(&self, group: usize) -> impl Iterator<Item = &'a str> {
        self.groups[group].intersection(&self.enabled).copied()
    }

    /// Returns the profiles of a service. Each one selects its whole group.
    pub(super) fn profiles(&self, service: &str) -> Vec<String> {
        let members = self.group_of(service).into_iter().flat_map(|it| self.enabled_in(it));
        members.map(|name| format!("{PROFILE_PREFIX}{name}")).collect()
    }

    pub(super) fn spans_hosts(&self, key: &str) -> bool {
        self.converted.contains(key)
            || self.project.networks.get(key).is_some_and(|it| self.surroundings.is_weft(it))
    }

    /// Returns whether the label `weft.links` can replace the service's links.
    pub(super) fn replaces_links(&self, service: &Service) -> bool {
        let is_plain = |(target, alias): (&str, &str)| {
            target == alias
                || service.external_links.is_empty()
                    && [target, alias].iter().all(|it| it.parse::<Label>().is_ok())
        };
        !service.networks.is_empty()
            && service.networks.keys().all(|it| self.spans_hosts(it))
            && service.link_pairs().all(is_plain)
    }

    /// Returns the other projects' containers that a change of the network's driver would cut off from
    /// this project, or join to it.
    pub(super) fn strangers(&self, network: &Network) -> Vec<String> {
        let Surroundings { docker_networks, endpoints, .. } = self.surroundings;
        let is_own = |labels| {
            weft_model::project_labels(labels).into_values().any(|it| it == self.project.name)
        };
        let remote =
            Vec::from_iter(endpoints.iter().filter(|it| it.network.as_str() == network.name));
        if self.surroundings.existing_driver(network) == Some("weft")
            || remote.iter().any(|it| is_own(&it.labels))
        {
            return Vec::new();
        }
        // Compose stops neither orphans nor one-off containers.
        let own = self.project.services().flat_map(|it| self.surroundings.containers_of(it.0));
        let own = own.filter(|it| it["Config"]["Labels"]["com.docker.compose.oneoff"] != "True");
        let own = Vec::from_iter(own.filter_map(|it| it["Id"].as_str()));
        let attached = docker_networks.get(&network.name).map(|it| &it["Containers"]);
        let local = attached.into_iter().flat_map(|all| {
            keys(all)
                .filter(|id| !own.contains(&id.as_str()))
                .filter_map(|id| all[id]["Name"].as_str())
        });
        local.chain(remote.iter().map(|it| it.name.as_str())).map(Into::into).collect()
    }

    /// Some releases of Compose ignore the tags in some places.
    pub(super) fn is_applied_in(&self, merged: &Project) -> bool {
        self.enabled.iter().all(|name| {
            merged.services.get(*name).is_some_and(|it| {
                it.profiles == self.profiles(name)
                    && (it.links.is_empty() || !self.replaces_links(it))
            })
        })
    }

    /// Returns whether the service `name` works only on the host of `other`.
    fn needs(&self, name: &str, other: &str) -> bool {
        let [own, theirs] = [name, other].map(|it| &self.project.services[it]);
        let contexts = own
            .build
            .iter()
            .filter_map(|it| it["additional_contexts"].as_object())
            .flatten()
            .filter_map(|it| it.1.as_str());
        let common =
            Vec::from_iter(own.networks.keys().filter(|it| theirs.networks.contains_key(*it)));
        let built = if theirs.image.is_empty() {
            &format!("{}-{other}", self.project.name)
        } else {
            &theirs.image
        };
        let is_other = |reference: &str| match reference.split_once(':') {
            Some(("service", name)) => name == other,
            Some(("container", name)) => name.split(':').next() == theirs.container_name.as_deref(),
            _ => false,
        };
        own.namespaces().chain(contexts).any(is_other)
            || own.volumes_from.iter().any(|it| it.split(':').next() == Some(other) || is_other(it))
            || own
                .volumes
                .iter()
                .any(|inner| theirs.volumes.iter().any(|outer| self.exchanges(inner, outer)))
            // Compose ignores the failure of an optional job.
|| own.depends_on.get(other).is_some_and(|it| it.condition == "service_completed_successfully")
|| own.link_pairs().any(|it| it.0 == other) && !self.replaces_links(own)
            || !common.is_empty() && !common.iter().any(|it| self.spans_hosts(it))
            || own.build.is_none()
                && theirs.build.is_some()
                && own.image.trim_end_matches(":latest") == built.trim_end_matches(":latest")
    }

    /// A socket works through a read-only mount too.
    fn exchanges(&self, inner: &Mount, outer: &Mount) -> bool {
        let is_own = |it: &Mount| {
            !it.source.is_empty() && !is_of_host(it) && !it.source.ends_with("/docker.sock")
        };
        let is_written = !(inner.read_only && outer.read_only) || inner.source.ends_with(".sock");
        is_own(inner)
            && is_own(outer)
            && is_written
            && self.location(inner).starts_with(self.location(outer))
    }

    /// Returns the path or the volume's name. Several keys can stand for one volume.
    fn location<'b>(&'b self, mount: &'b Mount) -> &'b Path {
        let volume = self.project.volumes.get(&mount.source);
        Path::new(volume.map_or(&mount.source, |it| {
            it.driver_opts.get("device").filter(|it| it.contains('/')).unwrap_or(&it.name)
        }))
    }
}
