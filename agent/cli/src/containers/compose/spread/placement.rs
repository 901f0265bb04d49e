//! Proposes a host for each group of services. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_host::container::naming::{PROJECT, SERVICE};
use weft_model::CollectTree as _;

use super::{file::Hosts, layout::Layout};
use crate::containers::compose::{
    advice::some,
    data::is_of_host,
    project::{Dependency, Mount, Service},
};

pub(super) struct Placement {
    /// The hosts of each group.
    pub(super) hosts: Vec<BTreeSet<String>>,
    /// The reason for each service that keeps its group on this host.
    pub(super) pinned: BTreeMap<String, &'static str>,
}

/// A group stays where it runs, where its data is, or where an `earlier` file had it.
pub(super) fn choose(layout: &Layout<'_>, earlier: &Hosts) -> anyhow::Result<Placement> {
    let all = &layout.surroundings.hosts;
    let (mut placement, mut free) =
        (Placement { hosts: Vec::new(), pinned: BTreeMap::new() }, Vec::new());
    for (at, group) in layout.groups.iter().enumerate() {
        let mut hosts = present_hosts(layout, group, earlier)?;
        placement.pinned.extend(
            group
                .iter()
                .filter(|it| hosts.contains(&all[0]) && has_data(layout, it))
                .map(|it| (it.to_string(), "has data here")),
        );
        if hosts.is_empty() {
            let pins = Vec::from_iter(
                group.iter().filter_map(|name| Some((name.to_string(), pin(layout, name)?))),
            );
            free.extend((pins.is_empty() && layout.enabled_in(at).next().is_some()).then_some(at));
            placement.pinned.extend(pins);
            hosts.insert(all[0].clone());
        }
        placement.hosts.push(hosts);
    }
    // The services with ports are the last to leave. One move can make another possible.
    free.sort_by_key(|at| {
        layout.enabled_in(*at).any(|it| !layout.project.services[it].ports.is_empty())
    });
    while let Some(moved) = free.iter().position(|at| placement.try_to_move(layout, *at)) {
        free.remove(moved);
    }
    Ok(placement)
}

impl Placement {
    pub(super) fn by_service(&self, layout: &Layout<'_>) -> Hosts {
        let groups = self.hosts.iter().enumerate();
        groups
            .flat_map(|(at, hosts)| {
                layout.enabled_in(at).map(|it| (it.into(), hosts.iter().cloned().collect()))
            })
            .collect_tree()
    }

    pub(super) fn services_on<'a>(&self, layout: &Layout<'a>, host: &str) -> Vec<&'a str> {
        layout
            .enabled
            .iter()
            .copied()
            .filter(|it| layout.group_of(it).is_some_and(|at| self.hosts[at].contains(host)))
            .collect()
    }

    /// Returns the dependencies of a host's services that run elsewhere.
    pub(super) fn remote_needs<'a>(
        &self,
        layout: &Layout<'a>,
        host: &str,
    ) -> Vec<(&'a str, &'a Dependency)> {
        let own = self.services_on(layout, host);
        let all = own
            .iter()
            .flat_map(|it| &layout.project.services[*it].depends_on)
            .map(|(name, it)| (name.as_str(), it));
        all.filter(|(name, _)| layout.enabled.contains(name) && !own.contains(name)).collect()
    }

    /// Returns the hosts, each after those that it depends on, and separately those that a cycle blocks.
    pub(super) fn order(&self, layout: &Layout<'_>) -> [Vec<&String>; 2] {
        let mut left = Vec::from_iter(self.hosts.iter().flatten().collect_tree::<BTreeSet<_>>());
        let (mut ordered, mut started) = (Vec::new(), Vec::new());
        while let Some(at) = left.iter().position(|host| {
            self.remote_needs(layout, host).iter().all(|it| started.contains(&it.0))
        }) {
            started.extend(self.services_on(layout, left[at]));
            ordered.push(left.remove(at));
        }
        [ordered, left]
    }

    /// Moves a group to an emptier host, if the hosts' commands can still run one after the other.
    fn try_to_move(&mut self, layout: &Layout<'_>, group: usize) -> bool {
        let (here, own) = (&layout.surroundings.hosts[0], &layout.groups[group]);
        // Services such as `db1` and `db2` should not fail together.
        let stem = |name: &str| name.replace(|it: char| it.is_ascii_digit(), "");
        let cost = |host: &str| {
            let mut others = self.services_on(layout, host);
            others.retain(|it| !own.contains(it));
            (
                others.iter().filter(|it| own.iter().any(|own| stem(own) == stem(it))).count(),
                others.len(),
            )
        };
        let costs = layout.surroundings.hosts.iter().map(|it| (cost(it), it));
        let mut others = Vec::from_iter(costs.filter(|it| it.0 < cost(here)));
        others.sort();
        others.dedup_by(|a, b| a.0 == (0, 0) && b.0 == (0, 0));
        for (_, host) in others {
            self.hosts[group] = [host.clone()].into();
            if self.order(layout)[1].is_empty() {
                return true;
            }
        }
        self.hosts[group] = [here.clone()].into();
        false
    }
}

/// Fails if the group's services are on different hosts, because one would start again without its data.
fn present_hosts(
    layout: &Layout<'_>,
    group: &BTreeSet<&str>,
    earlier: &Hosts,
) -> anyhow::Result<BTreeSet<String>> {
    let recorded = |name: &str| -> BTreeSet<String> {
        earlier.get(name).into_iter().flatten().cloned().collect_tree()
    };
    let mut known: BTreeMap<&str, BTreeSet<String>> = group
        .iter()
        .map(|it| (*it, running_on(layout, it).into_iter().collect_tree::<BTreeSet<_>>()))
        .filter(|it| !it.1.is_empty())
        .collect_tree();
    for name in group.iter().filter(|it| has_data(layout, it)) {
        // A stopped member of a group that runs elsewhere has only a copy here.
        if known.values().all(|hosts| *hosts != recorded(name)) {
            known.entry(name).or_insert_with(|| [layout.surroundings.hosts[0].clone()].into());
        }
    }
    // A record is outdated if it is also that of a member whose hosts are known.
    let outdated = Vec::from_iter(known.keys().map(|name| recorded(name)));
    known.extend(
        group
            .iter()
            .map(|it| (*it, recorded(it)))
            .filter(|it| !it.1.is_empty() && !outdated.contains(&it.1)),
    );
    let first = known.values().next().cloned().unwrap_or_default();
    let places =
        known.iter().map(|(name, hosts)| format!("{name} is on {}", some(&Vec::from_iter(hosts))));
    anyhow::ensure!(
        known.values().all(|it| *it == first),
        "{}, but they must share a host; move them and their data to one, and remove the written file",
        some(&Vec::from_iter(places))
    );
    Ok(first)
}

fn running_on(layout: &Layout<'_>, service: &str) -> Vec<String> {
    let own = layout.surroundings.endpoints.iter().filter(|it| {
        let has = |key: &str, value: &str| it.labels.get(key).is_some_and(|it| it == value);
        has(PROJECT, &layout.project.name)
            && has(SERVICE, service)
            && !has("com.docker.compose.oneoff", "True")
    });
    own.map(|it| it.node.to_string()).collect()
}

fn has_data(layout: &Layout<'_>, name: &str) -> bool {
    let Layout { project, surroundings, .. } = layout;
    let exists = |mount: &Mount| match project.volumes.get(&mount.source) {
        Some(volume) => surroundings.stored.contains(&volume.name),
        None => {
            !mount.read_only && !is_of_host(mount) && surroundings.stored.contains(&mount.source)
        }
    };
    let mut mounted =
        surroundings.containers_of(name).filter_map(|it| it["Mounts"].as_array()).flatten();
    project.services[name].volumes.iter().any(exists) || mounted.any(|it| it["Type"] == "volume")
}

/// Returns the reason why a service should not leave this host.
fn pin(layout: &Layout<'_>, name: &str) -> Option<&'static str> {
    let Layout { project, surroundings, .. } = layout;
    let service = &project.services[name];
    let exists = surroundings.containers_of(name).next().is_some();
    let is_bound = service.ports.iter().any(|it| it.address().is_some())
        || project.networks_of(service).any(|it| surroundings.binding_of(it).is_some());
    let has_local_client = project.services.values().any(calls_host);
    let mut volumes = service.volumes.iter().filter_map(|it| project.volumes.get(&it.source));
    let is_discovered = project.services.values().any(Service::has_engine_socket)
        || project.networks_of(service).any(|it| it.external);
    let reasons = [
        (surroundings.drivers.is_none(), "may have data here"),
        (
            !service.ports.is_empty() && (exists || is_bound || has_local_client),
            "publishes ports here",
        ),
        (
            volumes.any(|it| it.external || it.driver_opts.contains_key("device")),
            "needs storage that Compose does not create",
        ),
        (service.networks.keys().any(|it| !layout.spans_hosts(it)), "is on a network of this host"),
        (uses_host(service), "uses this host's devices, sockets or namespaces"),
        (
            is_discovered && service.labels.keys().any(|it| !it.starts_with("weft.")),
            "has labels for a program that may see only this host",
        ),
        (exists && !layout.enabled.contains(name), "has a container here"),
    ];
    reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
}

fn calls_host(service: &Service) -> bool {
    service.network_mode.as_deref() == Some("host")
        || service.extra_hosts.to_string().contains("host-gateway")
}

fn uses_host(service: &Service) -> bool {
    let is_special = |it: &Mount| {
        it.source.ends_with(".sock") || is_of_host(it) && !it.source.starts_with("/etc/")
    };
    calls_host(service)
        || !service.devices.is_empty()
        || !service.gpus.is_null()
        || service.deploy["resources"]["reservations"]["devices"].is_array()
        || service.volumes.iter().any(is_special)
        || service
            .namespaces()
            .chain(service.volumes_from.iter().map(String::as_str))
            .any(|it| ["host", "bridge"].contains(&it) || it.starts_with("container:"))
}
