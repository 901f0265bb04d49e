//! Assigns each service to hosts, by applying the `--place` requests to the present placement. A
//! service moves only if a request names it or its group. Performs no I/O.
//!
//! A group is a set of services that must run on the same hosts, for example because they share a
//! volume. A request for any member sets the hosts of the whole group. Without a request, the group
//! stays where the override, its containers or its data show it to be. If the members are on
//! different hosts, or their data could be anywhere, the operator has to name a host.

mod dormant;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use weft_model::{CollectTree as _, NodeId};
use weft_terminal::output::join_with_and;

use super::{
    drift,
    installation::{self, ids},
    layout::Layout,
    request::{self, Request},
    volumes,
};
use crate::read::{
    files::Files,
    hosts::Host,
    record::{Hosts, Nodes, Record, used_hosts},
};

/// The placements that an earlier run recorded in the generated files.
#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Earlier {
    /// The name of the project's first file.
    pub(crate) file: String,
    pub(crate) record: Option<Record>,
    /// The hosts in the file with profiles.
    pub(crate) proposed: Hosts,
}

impl Earlier {
    pub(crate) fn read(files: &Files) -> Self {
        Self { file: files.first_name(), record: files.record(), proposed: files.proposed() }
    }

    /// Returns whether the override lists a host as running, or having run, services of the
    /// project.
    pub(crate) fn has_host(&self, id: NodeId) -> bool {
        self.record.as_ref().is_some_and(|record| record.hosts.contains_key(&id))
    }

    /// Returns the hosts that run a separate installation of a project with the same name.
    pub(crate) fn foreign<'a>(&self, layout: &Layout<'a>) -> Vec<&'a Host> {
        installation::foreign(layout, |host| match &self.record {
            Some(record) => installation::is_recorded(layout, record, host),
            None => used_hosts(&self.proposed).contains(&host.name),
        })
    }

    pub(crate) fn hosts_of(&self, service: &str) -> Option<&Nodes> {
        self.record.as_ref()?.services.get(service)
    }
}

pub(crate) struct Placement<'a> {
    pub(crate) layout: &'a Layout<'a>,
    pub(crate) earlier: &'a Earlier,
    /// Whether the command has `--place`.
    pub(crate) is_requested: bool,
    pub(crate) requests: BTreeMap<String, Nodes>,
    /// The services that have the same hosts because they are tied. Every service is in one group.
    pub(crate) groups: Vec<BTreeSet<&'a str>>,
    /// The dormant services that no request names.
    dormant: BTreeSet<&'a str>,
    /// The hosts that run a separate installation of a project with the same name.
    pub(crate) foreign: Vec<&'a Host>,
    /// All hosts that are not `foreign`, starting with this one.
    pub(crate) hosts: Vec<&'a Host>,
    /// The hosts of each service before the requests are applied. A service is absent if its hosts
    /// are unknown, or if it is new.
    pub(crate) before: BTreeMap<&'a str, Nodes>,
    /// The new placement.
    pub(crate) record: Record,
}

/// The hosts of a service before the requests are applied.
enum Location {
    /// The override, a container or the service's data shows that it is on these hosts.
    At(Nodes),
    /// The service has no data to lose. It follows its group, or else runs on these hosts.
    Default(Nodes),
    /// The service's data may be on any host. The string explains why.
    Unknown(String),
}

/// The locations of one group's members.
#[derive(Default)]
struct GroupLocation<'a> {
    /// The hosts of each member that has been located.
    located: Constraints<'a>,
    /// The default hosts of the first member that has no data to lose.
    default_hosts: Option<Nodes>,
    /// The members whose data may be on any host, each with the reason.
    unknown: Vec<(&'a str, String)>,
}

/// The hosts on which members of one group have to be.
type Constraints<'a> = BTreeMap<&'a str, Nodes>;

impl<'a> Placement<'a> {
    /// Places every service. `requests` are the values of `--place`, or `None` without that option.
    pub(crate) fn new(
        layout: &'a Layout<'a>,
        earlier: &'a Earlier,
        requests: Option<&[Request]>,
    ) -> anyhow::Result<Self> {
        if let Some(record) = &earlier.record
            && let Some(advice) = drift::of_name(layout, record)
        {
            bail!("{}; {}", advice.problem, advice.remedy);
        }

        let foreign = earlier.foreign(layout);
        let record = empty_record(layout, earlier, &foreign)?;
        let hosts = layout.state.hosts.iter().filter(|host| !record.foreign.contains(&host.id));
        let resolved = request::resolve(layout, requests.unwrap_or_default())?;
        let mut dormant = layout.state.dormant(layout.project);
        dormant.retain(|name| !resolved.contains_key(*name));

        let mut placement = Self {
            layout,
            earlier,
            is_requested: requests.is_some(),
            requests: resolved,
            groups: layout.groups_without(&dormant),
            dormant,
            foreign,
            hosts: hosts.collect(),
            before: BTreeMap::new(),
            record,
        };

        placement.refuse_takeover()?;
        for group in placement.groups.clone() {
            placement.place(&group)?;
        }
        placement.place_dormant();
        placement.list_hosts();
        placement.list_shared_files();
        Ok(placement)
    }

    pub(crate) fn here(&self) -> &'a Host {
        self.hosts[0]
    }

    /// Returns whether the operator has named the service or a member of its group.
    pub(crate) fn is_named(&self, service: &str) -> bool {
        let mut members = self.groups.iter().filter(|group| group.contains(service)).flatten();
        members.any(|member| self.requests.contains_key(*member))
    }

    /// Returns whether the service's profile is off, it has no container, and no request names it.
    pub(crate) fn is_dormant(&self, service: &str) -> bool {
        self.dormant.contains(service)
    }

    /// Returns whether none of `nodes` has left the cluster.
    pub(crate) fn has_only_members(&self, nodes: &Nodes) -> bool {
        nodes.iter().all(|id| self.hosts.iter().any(|host| host.id == *id))
    }

    pub(crate) fn are_grouped(&self, service: &str, other: &str) -> bool {
        self.groups.iter().any(|group| group.contains(service) && group.contains(other))
    }

    /// Returns whether the override already has this placement.
    pub(crate) fn is_unchanged(&self) -> bool {
        self.earlier.record.as_ref().is_some_and(|record| record.services == self.record.services)
    }

    /// Returns whether the service's hosts change. A new service counts as coming from this host.
    pub(crate) fn is_moved(&self, service: &str) -> bool {
        match self.before.get(service) {
            Some(before) => *before != self.record.services[service],
            None => self.gained(service).iter().any(|host| host.id != self.here().id),
        }
    }

    pub(crate) fn hosts_where(&self, test: impl Fn(&Host) -> bool) -> Vec<&'a Host> {
        self.hosts.iter().copied().filter(|host| test(host)).collect()
    }

    /// Returns the hosts that the service is new on.
    pub(crate) fn gained(&self, service: &str) -> Vec<&'a Host> {
        self.hosts_where(|host| self.gains(service, host))
    }

    /// Returns the hosts that the service leaves.
    pub(crate) fn lost(&self, service: &str) -> Vec<&'a Host> {
        self.hosts_where(|host| self.leaves(service, host))
    }

    pub(crate) fn gains(&self, service: &str, host: &Host) -> bool {
        self.record.places(service, host.id) && !self.was_on(service, host)
    }

    pub(crate) fn leaves(&self, service: &str, host: &Host) -> bool {
        !self.record.places(service, host.id)
            && (self.was_on(service, host) || host.has_run(service))
    }

    /// Returns whether the service was on `host` before. If its hosts are unknown, a container that
    /// has run there counts.
    pub(crate) fn was_on(&self, service: &str, host: &Host) -> bool {
        match self.before.get(service) {
            Some(nodes) => nodes.contains(&host.id),
            None => host.has_run(service),
        }
    }

    /// Fails if this installation of the project would interfere with a separate one of the same
    /// name, by joining its weft networks or by placing a service on one of its hosts.
    fn refuse_takeover(&self) -> anyhow::Result<()> {
        let requested: Nodes = self.requests.values().flatten().copied().collect_tree();
        let mut affected = self.foreign.clone();
        affected.retain(|host| host.is_on_weft() || requested.contains(&host.id));

        let lack =
            if self.earlier.record.is_none() { "this directory has no override, and " } else { "" };
        ensure!(
            affected.is_empty(),
            "{lack}{}; {}",
            installation::problem(self.layout, &affected),
            installation::REMEDY
        );
        Ok(())
    }

    /// Chooses the hosts of a group, and records them for every member.
    ///
    /// A request for any member decides. Otherwise the group stays where its members are, or else
    /// runs on its default hosts. Fails if the members disagree, or if their data cannot be located.
    fn place(&mut self, group: &BTreeSet<&'a str>) -> anyhow::Result<()> {
        let location = self.locate_group(group);
        self.before.extend(location.located.clone());

        let requested = self.requests_for(group);
        let constraints = if requested.is_empty() {
            self.refuse_unlocated_data(&location)?;
            self.prefer_decided(location.located)
        } else {
            requested
        };

        let required_hosts = self.common_hosts(group, &constraints)?;
        let nodes = required_hosts.or(location.default_hosts).unwrap_or_default();
        for name in group {
            self.record.services.insert(name.to_string(), nodes.clone());
        }
        Ok(())
    }

    /// Returns the hosts that `--place` requests for members of `group`.
    fn requests_for(&self, group: &BTreeSet<&'a str>) -> Constraints<'a> {
        let mut requested = Constraints::new();
        for &name in group {
            if let Some(nodes) = self.requests.get(name) {
                requested.insert(name, nodes.clone());
            }
        }
        requested
    }

    fn locate_group(&self, group: &BTreeSet<&'a str>) -> GroupLocation<'a> {
        let mut location = GroupLocation::default();
        for &name in group {
            match self.locate(name) {
                Location::At(nodes) => {
                    location.located.insert(name, nodes);
                }
                Location::Default(nodes) => {
                    location.default_hosts.get_or_insert(nodes);
                }
                Location::Unknown(reason) => location.unknown.push((name, reason)),
            }
        }
        location
    }

    /// Fails if a member's data may be on any host, unless the member is new and can follow the
    /// located ones. A member that was placed before has its own data somewhere.
    fn refuse_unlocated_data(&self, location: &GroupLocation<'_>) -> anyhow::Result<()> {
        for (name, reason) in location.unknown.iter().rev() {
            let is_new = self.earlier.hosts_of(name).is_none();
            let can_follow_group = is_new && !location.located.is_empty();
            ensure!(
                can_follow_group,
                "{name} has volumes, and {reason}; name the host that has its data with --place \
                 {name}=HOST"
            );
        }
        Ok(())
    }

    /// Removes the undecided members from `located`, so that they follow the rest of the group. A
    /// service is undecided if it started on several hosts because the override did not list it.
    /// If every member is undecided, they all stay where they are, and are recorded as undecided.
    fn prefer_decided(&mut self, mut located: Constraints<'a>) -> Constraints<'a> {
        if located.keys().all(|name| self.is_undecided(name)) {
            self.record.undecided.extend(located.keys().map(ToString::to_string));
        } else {
            located.retain(|name, _| !self.is_undecided(name));
        }
        located
    }

    /// Returns whether a service is on several hosts only because the override lacked it.
    fn is_undecided(&self, name: &str) -> bool {
        let Some(record) = &self.earlier.record else { return false };
        let was_never_placed =
            record.undecided.contains(name) || !record.services.contains_key(name);
        was_never_placed && self.before.get(name).is_some_and(|nodes| nodes.len() > 1)
    }

    /// Returns the hosts on which all constraints agree, or `None` if there are no constraints.
    fn common_hosts(
        &self,
        group: &BTreeSet<&str>,
        constraints: &Constraints<'_>,
    ) -> anyhow::Result<Option<Nodes>> {
        let Some((first, nodes)) = constraints.first_key_value() else { return Ok(None) };
        for (other, other_nodes) in constraints {
            ensure!(
                other_nodes == nodes,
                "{first} would be on {} and {other} on {}, but {}; move them together with only \
                 --place {first}=HOST, or {}",
                join_with_and(self.record.names(nodes)),
                join_with_and(self.record.names(other_nodes)),
                self.layout.reasons(group),
                self.layout.separation(group)
            );
        }
        Ok(Some(nodes.clone()))
    }

    /// Locates a service by the override, or else by its containers, or else by its data. Only a
    /// command with `--place` replaces the hosts that have left the cluster.
    fn locate(&self, name: &str) -> Location {
        match self.earlier.hosts_of(name) {
            Some(nodes) if self.is_requested => self.locate_by_record(name, nodes),
            Some(nodes) => Location::At(nodes.clone()),
            None => self.locate_by_containers(name).unwrap_or_else(|| self.locate_by_data(name)),
        }
    }

    /// Takes the recorded hosts, and replaces those that have left the cluster.
    fn locate_by_record(&self, name: &str, recorded: &Nodes) -> Location {
        let has_data = volumes::has_data(self.layout, name);
        let mut nodes = ids(self.hosts_where(|host| recorded.contains(&host.id)));
        let gone = self.record.names(recorded.difference(&nodes));

        // A new host with the same name takes over, unless it would start without the data.
        for host in &self.hosts {
            if gone.contains(&host.name) && (!has_data || host.has_run(name)) {
                nodes.insert(host.id);
            }
        }

        if !nodes.is_empty() {
            Location::At(nodes)
        } else if has_data {
            Location::Unknown(format!("its host {} has left the cluster", join_with_and(gone)))
        } else {
            self.locate_by_containers(name)
                .unwrap_or_else(|| Location::Default([self.here().id].into()))
        }
    }

    /// Locates a service by its containers. Returns `None` if no container of it has run, and none
    /// has used its volumes.
    fn locate_by_containers(&self, name: &str) -> Option<Location> {
        let on_weft = self.hosts_where(|host| host.runs(name) && !self.layout.is_on_bridge(host));
        let running = self.hosts_where(|host| host.runs(name));
        let started = self.hosts_where(|host| host.has_run(name));

        // Containers on several hosts count as replicas only if all of them are running on weft.
        // Otherwise one may be an accident: a plain `up` may have started it with empty volumes.
        // If the service has data, do not guess which host has the real copy.
        let is_ambiguous = started.len() > 1 && on_weft.len() < started.len();
        if is_ambiguous && volumes::has_data(self.layout, name) {
            let hosts = join_with_and(self.record.names(&ids(started)));
            return Some(Location::Unknown(format!("containers on {hosts}")));
        }

        // Find a renamed service by its volumes, which its former container still mounts.
        let sources = volumes::sources(self.layout, name);
        let mounting = self.hosts_where(|host| {
            let mut users = sources.iter().flat_map(|source| host.users_of(source));
            users.any(|container| container.has_run())
        });

        let strongest_first = [on_weft, running, started, mounting];
        let hosts = strongest_first.into_iter().find(|hosts| !hosts.is_empty())?;
        Some(Location::At(ids(hosts)))
    }

    /// Locates a service that has no container.
    fn locate_by_data(&self, name: &str) -> Location {
        if volumes::has_data(self.layout, name) {
            let is_elsewhere =
                self.hosts[1..].iter().any(|host| volumes::is_filled(self.layout, name, host));
            if is_elsewhere || self.was_spread_without_override() {
                return Location::Unknown("weft cannot find its container".into());
            }
            if self.layout.has_data_here(name) {
                return Location::At([self.here().id].into());
            }
        }
        Location::Default(self.default_hosts(name))
    }

    /// Returns the hosts in the file with profiles, or else this host.
    fn default_hosts(&self, name: &str) -> Nodes {
        let names = self.earlier.proposed.get(name).cloned().unwrap_or_default();
        let proposed = ids(self.hosts_where(|host| names.contains(&host.name)));
        if proposed.is_empty() { [self.here().id].into() } else { proposed }
    }

    /// Returns whether the project may have run on other hosts although it has no override.
    fn was_spread_without_override(&self) -> bool {
        let mut proposed = self.earlier.proposed.values().flatten();
        let was_proposed_elsewhere = proposed.any(|name| *name != self.here().name);
        let has_containers_elsewhere = self.hosts[1..].iter().any(|host| host.has_containers());

        self.earlier.record.is_none() && (was_proposed_elsewhere || has_containers_elsewhere)
    }

    /// Fills in the record's host lists. `hosts` keeps the hosts that run or ran the project's
    /// services, and `idle` gets the other hosts that may use the generated files.
    fn list_hosts(&mut self) {
        let mut used: Nodes = self.record.services.values().flatten().copied().collect_tree();
        for host in self.hosts_where(|host| self.is_admitted(host.id)) {
            if self.earlier.has_host(host.id) || host.has_containers() {
                used.insert(host.id);
            } else if !used.contains(&host.id) {
                self.record.idle.insert(host.id);
            }
        }
        self.record.hosts.retain(|id, _| used.contains(id));
    }

    /// Records the files that would otherwise tie services which are on different hosts.
    fn list_shared_files(&mut self) {
        let project = self.layout.project;
        for (name, nodes) in &self.record.services {
            for other in
                project.service_names().filter(|other| self.record.services[*other] != *nodes)
            {
                let mut shared = self.layout.shared_mounts(name, other);
                shared.retain(|mount| self.layout.untying_files.contains(mount.source.as_str()));
                self.record.shared_files.extend(shared.iter().map(|mount| mount.target.clone()));
            }
        }
    }

    /// Returns whether the host with the node ID `id` may use the generated files.
    ///
    /// An ID that is not in the existing override is admitted only with `--place`. It may be the
    /// new ID of a host that has rejoined the cluster. That host's services are still placed on its
    /// old ID, so Compose would remove their containers if it accepted the override there.
    fn is_admitted(&self, id: NodeId) -> bool {
        let Some(record) = &self.earlier.record else { return true };
        self.is_requested || record.hosts.contains_key(&id) || record.idle.contains(&id)
    }
}

/// Returns a record without services, which has the names of all present and former hosts.
fn empty_record(
    layout: &Layout<'_>,
    earlier: &Earlier,
    foreign: &[&Host],
) -> anyhow::Result<Record> {
    let mut hosts = earlier.record.as_ref().map_or_default(|record| record.hosts.clone());
    hosts.extend(layout.state.hosts.iter().map(|host| (host.id, host.name.clone())));

    Ok(Record {
        project: layout.project.name.clone(),
        file: earlier.file.clone(),
        cluster: layout.state.cluster.context("the agent has not responded")?,
        services: BTreeMap::new(),
        hosts,
        idle: Nodes::new(),
        foreign: ids(foreign.iter().copied()),
        undecided: BTreeSet::new(),
        shared_files: BTreeSet::new(),
    })
}
