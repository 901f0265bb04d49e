//! Finds the services that must share a host. Performs no I/O.
//!
//! Two services are tied if one needs something of the other that weft cannot carry between hosts,
//! such as a volume or a namespace. Ties are transitive. If `web` shares a volume with `worker`,
//! and `worker` uses the network namespace of `vpn`, all three form one group.

use std::{collections::BTreeSet, path::Path};

use weft_host::container::volumes::is_shared_file_system;

use super::layout::Layout;
use crate::read::{mounts::is_of_host, project::Mount};

impl<'a> Layout<'a> {
    /// Returns the groups of services that must share a host. A dormant service is in no group, and
    /// every other is in one.
    pub(crate) fn groups(&self) -> Vec<BTreeSet<&'a str>> {
        self.groups_without(&self.state.dormant(self.project))
    }

    pub(super) fn groups_without(&self, dormant: &BTreeSet<&str>) -> Vec<BTreeSet<&'a str>> {
        let mut groups: Vec<BTreeSet<&str>> = Vec::new();
        for name in self.project.service_names().filter(|name| !dormant.contains(name)) {
            let is_tied = |other: &&str| self.tie(name, other).is_some();

            let mut merged = BTreeSet::from([name]);
            for group in groups.extract_if(.., |group| group.iter().any(is_tied)) {
                merged.extend(group);
            }
            groups.push(merged);
        }

        groups.sort();
        groups
    }

    /// Explains why a group's services must share a host, with one reason for each member after the
    /// first.
    pub(crate) fn reasons(&self, group: &BTreeSet<&str>) -> String {
        let mut explained: Vec<_> = group.first().copied().into_iter().collect();
        let mut reasons = Vec::new();

        while let Some((name, reason)) = self.next_tie(group, &explained) {
            explained.push(name);
            reasons.push(reason);
        }
        reasons.join(", and ")
    }

    /// Returns the edit of the project that would let a group's services run on different hosts.
    pub(crate) fn separation(&self, group: &BTreeSet<&str>) -> &'static str {
        for name in group {
            for other in group.iter().filter(|other| *other != name) {
                match self.local_shared_mount(name, other) {
                    Some(mount) if mount.is_socket() => {}
                    Some(mount) if mount.is_volume() => return "use network storage",
                    Some(_) => return "add :ro to those mounts or use network storage",
                    None => {}
                }
            }
        }
        "remove that from the project"
    }

    /// Finds a member of `group` that is not in `explained`, but is tied to a service that is.
    /// Returns the first such member, and the reason for the tie.
    fn next_tie<'g>(
        &self,
        group: &BTreeSet<&'g str>,
        explained: &[&'g str],
    ) -> Option<(&'g str, String)> {
        for &name in group {
            if !explained.contains(&name)
                && let Some(reason) = explained.iter().find_map(|other| self.tie(name, other))
            {
                return Some((name, reason));
            }
        }
        None
    }

    /// Returns the reason why two services must share a host, or `None` if they need not.
    pub(super) fn tie(&self, name: &str, other: &str) -> Option<String> {
        self.need(name, other).or_else(|| self.need(other, name))
    }

    /// Returns the reason why the service `name` works only on the host of `other`.
    fn need(&self, name: &str, other: &str) -> Option<String> {
        let service = &self.project.services[name];

        if let Some(mount) = self.local_shared_mount(name, other) {
            return Some(format!("{name} shares {} with {other}", mount.source));
        }
        if service.namespaces().any(|mode| self.refers_to(mode, other)) {
            return Some(format!("{name} uses a namespace of {other}"));
        }
        if self.mounts_volumes_of(name, other) {
            return Some(format!("{name} mounts the volumes of {other}"));
        }
        if self.needs_build_of(name, other) {
            return Some(format!("{name} needs the image that is built for {other}"));
        }
        if service.links().any(|link| link.target == other) && !self.replaces_links(service) {
            return Some(format!("{name} has a link that cannot cross hosts to {other}"));
        }

        let network = self.only_local_network(name, other)?;
        Some(format!("{name} shares only the local network {network} with {other}"))
    }

    /// Returns whether `service:NAME` or `container:NAME[:MODE]` means `service`.
    fn refers_to(&self, reference: &str, service: &str) -> bool {
        let container = self.project.services[service].container_name.as_deref();
        match reference.split_once(':') {
            Some(("service", name)) => name == service,
            Some(("container", name)) => name.split(':').next() == container,
            _ => false,
        }
    }

    fn mounts_volumes_of(&self, name: &str, other: &str) -> bool {
        let mut sources = self.project.services[name].volumes_from.iter();
        sources
            .any(|source| source.split(':').next() == Some(other) || self.refers_to(source, other))
    }

    /// Returns whether `name` runs the image that is built for `other`, or builds on it.
    fn needs_build_of(&self, name: &str, other: &str) -> bool {
        let service = &self.project.services[name];
        if let Some(build) = &service.build {
            let contexts = build["additional_contexts"].as_object().into_iter().flatten();
            return contexts
                .filter_map(|(_, context)| context.as_str())
                .any(|context| self.refers_to(context, other));
        }

        let built = self.project.image_of(other);
        self.project.services[other].build.is_some()
            && service.image.trim_end_matches(":latest") == built.trim_end_matches(":latest")
    }

    /// Returns a host-local network that two services share. Returns `None` if they share no
    /// network, or one that spans hosts. A missing network is reported as such, and ties nothing.
    fn only_local_network(&self, name: &str, other: &str) -> Option<&'a String> {
        let mut common: Vec<_> = self.project.services[name].networks.keys().collect();
        common.retain(|key| self.project.services[other].networks.contains_key(*key));

        if common.iter().any(|key| self.spans_hosts(key) || self.is_missing(key)) {
            return None;
        }
        common.first().copied()
    }

    /// Returns the mounts of `name` through which it can exchange data with `other`.
    pub(crate) fn shared_mounts(&self, name: &str, other: &str) -> Vec<&'a Mount> {
        let their_mounts = &self.project.services[other].volumes;
        let mut mounts: Vec<_> = self.project.services[name].volumes.iter().collect();
        mounts.retain(|inner| their_mounts.iter().any(|outer| self.exchanges(inner, outer)));
        mounts
    }

    /// Returns whether two services are tied by a volume, a path or a socket.
    pub(super) fn shares_mount(&self, name: &str, other: &str) -> bool {
        self.local_shared_mount(name, other)
            .or_else(|| self.local_shared_mount(other, name))
            .is_some()
    }

    /// Returns a shared mount that works only within one host: one on local storage, or a socket on
    /// any storage.
    fn local_shared_mount(&self, name: &str, other: &str) -> Option<&'a Mount> {
        let mut mounts = self.shared_mounts(name, other).into_iter();
        mounts.find(|mount| {
            let is_on_every_host = self.is_network_storage(mount)
                || self.untying_files.contains(mount.source.as_str());
            mount.is_socket() || !is_on_every_host
        })
    }

    fn is_network_storage(&self, mount: &Mount) -> bool {
        let shared_paths = &self.state.shared_paths;
        match self.project.volume_of(mount) {
            Some(volume) => {
                is_shared_file_system(volume.option("type"))
                    || volume.bound_path().is_some_and(|path| shared_paths.contains(path))
            }
            None => shared_paths.contains(&mount.source),
        }
    }

    /// Returns whether two mounts can exchange data: `inner` is at or below `outer`, and is either
    /// a socket or writable through one of them.
    fn exchanges(&self, inner: &Mount, outer: &Mount) -> bool {
        // A socket counts even if both mounts are read-only, because it still accepts connections.
        let is_written = !inner.read_only || !outer.read_only || inner.is_socket();
        is_written
            && can_tie(inner)
            && can_tie(outer)
            && self.location(inner).starts_with(self.location(outer))
    }

    /// Returns the host path or volume name that identifies a mount's storage. The mount's source
    /// is not enough, because several keys can refer to one volume.
    fn location<'b>(&'b self, mount: &'b Mount) -> &'b Path {
        let Some(volume) = self.project.volume_of(mount) else { return Path::new(&mount.source) };
        let device = volume.device().filter(|device| device.contains('/'));
        Path::new(device.unwrap_or(&volume.name))
    }
}

/// Returns whether sharing a mount can tie services. Anonymous volumes, the host's own files and
/// Docker's socket cannot.
fn can_tie(mount: &Mount) -> bool {
    !mount.source.is_empty() && !is_of_host(mount) && !mount.source.ends_with("/docker.sock")
}
