//! Applies the operator's requests to the present placement. Nothing else moves. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail, ensure};
use weft_model::{CollectTree as _, NodeId};

use super::{
    request::{self, Request},
    volumes,
};
use crate::containers::compose::{
    advice::some,
    hosts::Host,
    spread::{
        installation::{self, ids},
        layout::Layout,
        record::{Hosts, Nodes, Record},
    },
};

/// The placements in the written files.
#[derive(Default)]
pub(super) struct Earlier {
    /// The name of the project's first file.
    pub(super) file: String,
    pub(super) record: Option<Record>,
    pub(super) proposed: Hosts,
}

pub(super) struct Placement<'a> {
    pub(super) layout: &'a Layout<'a>,
    pub(super) earlier: &'a Earlier,
    /// Whether the command has `--place`.
    pub(super) is_requested: bool,
    pub(super) requests: BTreeMap<String, Nodes>,
    pub(super) groups: Vec<BTreeSet<&'a str>>,
    /// The hosts with a separate installation.
    pub(super) foreign: Vec<&'a Host>,
    /// The other hosts, starting with this one.
    pub(super) hosts: Vec<&'a Host>,
    /// The hosts of each service without the requests, if they are known.
    pub(super) before: BTreeMap<&'a str, Nodes>,
    pub(super) record: Record,
}

/// The evidence for a service's present hosts.
enum Present {
    /// The override, a container or its data is there.
    At(Nodes),
    /// It has nothing to lose, so it can follow its group.
    Default(Nodes),
    /// Its data may be on any host, for this reason.
    Unknown(String),
}

impl<'a> Placement<'a> {
    pub(super) fn new(
        layout: &'a Layout<'a>,
        earlier: &'a Earlier,
        requests: Option<&[Request]>,
    ) -> anyhow::Result<Self> {
        let all = &layout.surroundings.hosts;
        let cluster = layout.surroundings.cluster.context("the agent has not responded")?;
        let foreign = installation::foreign(layout, |host| match &earlier.record {
            Some(record) => installation::is_recorded(layout, record, host),
            None => earlier.proposed.values().flatten().any(|it| *it == host.name),
        });
        let mut record = Record {
            project: layout.project.name.clone(),
            file: earlier.file.clone(),
            cluster,
            services: BTreeMap::new(),
            hosts: earlier.record.as_ref().map(|it| it.hosts.clone()).unwrap_or_default(),
            idle: Nodes::new(),
            foreign: ids(foreign.iter().copied()),
            undecided: BTreeSet::new(),
        };
        record.hosts.extend(all.iter().map(|it| (it.id, it.name.clone())));
        let mut placement = Self {
            layout,
            earlier,
            is_requested: requests.is_some(),
            requests: request::resolve(layout, requests.unwrap_or_default())?,
            groups: layout.groups(&|_, _| false),
            foreign,
            hosts: all.iter().filter(|it| !record.foreign.contains(&it.id)).collect(),
            before: BTreeMap::new(),
            record,
        };
        placement.refuse_takeover()?;
        placement.groups.clone().iter().try_for_each(|it| placement.place(it))?;
        placement.list_hosts();
        Ok(placement)
    }

    /// Returns whether the operator has named the service or a member of its group.
    pub(super) fn is_named(&self, service: &str) -> bool {
        self.groups
            .iter()
            .filter(|it| it.contains(service))
            .flatten()
            .any(|it| self.requests.contains_key(*it))
    }

    pub(super) fn hosts_where(&self, test: impl Fn(&Host) -> bool) -> Vec<&'a Host> {
        self.hosts.iter().copied().filter(|it| test(it)).collect()
    }

    /// Returns the hosts that the service is new on.
    pub(super) fn gained(&self, service: &str) -> Vec<&'a Host> {
        self.hosts_where(|it| self.record.places(service, it.id) && !self.was_on(service, it))
    }

    /// Returns the hosts that the service leaves.
    pub(super) fn lost(&self, service: &str) -> Vec<&'a Host> {
        self.hosts_where(|it| {
            !self.record.places(service, it.id) && (self.was_on(service, it) || it.has_run(service))
        })
    }

    pub(super) fn was_on(&self, service: &str, host: &Host) -> bool {
        self.before.get(service).map_or_else(|| host.has_run(service), |it| it.contains(&host.id))
    }

    fn refuse_takeover(&self) -> anyhow::Result<()> {
        let is_target = |host: &Host| self.requests.values().any(|it| it.contains(&host.id));
        let affected = Vec::from_iter(
            self.foreign.iter().copied().filter(|it| it.is_on_weft() || is_target(it)),
        );
        ensure!(
            affected.is_empty(),
            "{}; {}",
            installation::problem(self.layout, &affected),
            installation::REMEDY
        );
        Ok(())
    }

    fn place(&mut self, group: &BTreeSet<&'a str>) -> anyhow::Result<()> {
        let (mut fixed, mut default, mut unknown) = (Vec::new(), None, None);
        for &name in group {
            match self.present(name) {
                Present::At(nodes) => {
                    self.before.insert(name, nodes.clone());
                    fixed.push((name, nodes));
                }
                Present::Default(nodes) => default = default.or(Some(nodes)),
                Present::Unknown(reason) => unknown = Some((name, reason)),
            }
        }
        let is_undecided =
            |name: &str| {
                self.earlier.record.as_ref().is_some_and(|it| {
                    it.undecided.contains(name) || !it.services.contains_key(name)
                }) && self.before.get(name).is_some_and(|it| it.len() > 1)
            };
        let named = Vec::from_iter(
            group.iter().filter_map(|it| Some((*it, self.requests.get(*it)?.clone()))),
        );
        if !named.is_empty() {
            fixed = named;
        } else if let Some((name, reason)) =
            unknown.filter(|it| fixed.is_empty() || self.is_recorded(it.0))
        {
            bail!(
                "{name} has volumes, and {reason}; name the host that has its data with --place {name}=HOST"
            );
        } else if fixed.iter().all(|it| is_undecided(it.0)) {
            self.record.undecided.extend(fixed.iter().map(|it| it.0.to_owned()));
        } else {
            fixed.retain(|it| !is_undecided(it.0));
        }
        let nodes = fixed.first().map(|it| it.1.clone()).or(default).unwrap_or_default();
        if let Some((other, theirs)) = fixed.iter().find(|it| it.1 != nodes) {
            let [own, theirs] = [&nodes, theirs].map(|it| some(&self.record.names(it)));
            bail!(
                "{0} would be on {own} and {other} on {theirs}, but {1}; move them together with only --place {0}=HOST",
                fixed[0].0,
                self.layout.reasons(group)
            );
        }
        self.record.services.extend(group.iter().map(|it| (it.to_string(), nodes.clone())));
        Ok(())
    }

    fn is_recorded(&self, name: &str) -> bool {
        self.earlier.record.as_ref().is_some_and(|it| it.services.contains_key(name))
    }

    fn present(&self, name: &str) -> Present {
        let has_data = volumes::has_data(self.layout, name);
        match self.earlier.record.as_ref().and_then(|it| it.services.get(name)) {
            Some(nodes) if self.is_requested => self.recorded(name, nodes, has_data),
            Some(nodes) => Present::At(nodes.clone()),
            None => self.found(name, has_data).unwrap_or_else(|| self.absent(name, has_data)),
        }
    }

    /// Replaces the recorded hosts that have left the cluster.
    fn recorded(&self, name: &str, nodes: &Nodes, has_data: bool) -> Present {
        let mut kept = ids(self.hosts_where(|it| nodes.contains(&it.id)));
        let gone = self.record.names(nodes.difference(&kept));
        kept.extend(ids(
            self.hosts_where(|it| gone.contains(&it.name) && (!has_data || it.has_run(name)))
        ));
        match (kept.is_empty(), has_data) {
            (false, _) => Present::At(kept),
            (true, false) => self
                .found(name, false)
                .unwrap_or_else(|| Present::Default([self.hosts[0].id].into())),
            (true, true) => {
                Present::Unknown(format!("its host {} has left the cluster", some(&gone)))
            }
        }
    }

    /// Looks for the containers of a service.
    fn found(&self, name: &str, has_data: bool) -> Option<Present> {
        let on_weft = self.hosts_where(|it| it.runs(name) && self.layout.bridges(it).is_empty());
        let (running, all) =
            (self.hosts_where(|it| it.runs(name)), self.hosts_where(|it| it.has_run(name)));
        // One of them may be an empty copy from a plain `up`.
        if has_data && all.len() > 1 && on_weft.len() < all.len() {
            return Some(Present::Unknown(format!(
                "containers on {}",
                some(&self.record.names(&ids(all)))
            )));
        }
        // A renamed service keeps its volumes.
        let sources = volumes::sources(self.layout, name);
        let mounting = self.hosts_where(|host| {
            let containers = host.part.containers.iter().filter(|it| it.has_run());
            containers.flat_map(|it| it.mounts.values()).any(|it| sources.contains(&it))
        });
        [on_weft, running, all, mounting]
            .into_iter()
            .find(|it| !it.is_empty())
            .map(|it| Present::At(ids(it)))
    }

    /// Locates a service that has no container.
    fn absent(&self, name: &str, has_data: bool) -> Present {
        let (here, others) = (self.hosts[0], &self.hosts[1..]);
        let is_adopted = self.earlier.record.is_none()
            && (self.earlier.proposed.values().flatten().any(|it| *it != here.name)
                || others.iter().any(|it| !it.part.containers.is_empty()));
        let is_elsewhere = others.iter().any(|host| volumes::is_filled(self.layout, name, host));
        if has_data && (is_adopted || is_elsewhere) {
            return Present::Unknown("weft cannot find its container".into());
        }
        if has_data && self.layout.has_data_here(name) {
            return Present::At([here.id].into());
        }
        let proposed = self.earlier.proposed.get(name);
        match ids(self.hosts_where(|host| proposed.is_some_and(|it| it.contains(&host.name)))) {
            nodes if nodes.is_empty() => Present::Default([here.id].into()),
            nodes => Present::Default(nodes),
        }
    }

    /// Lists the hosts that may use the files. Only `--place` admits a host that has a new ID, because
    /// Compose would remove the containers of its former one.
    fn list_hosts(&mut self) {
        let earlier = self.earlier.record.as_ref();
        let had_part = |id: &NodeId| earlier.is_some_and(|it| it.hosts.contains_key(id));
        let is_admitted = |id: &NodeId| {
            self.is_requested || had_part(id) || earlier.is_none_or(|it| it.idle.contains(id))
        };
        let admitted = self.hosts_where(|it| is_admitted(&it.id));
        let mut used: Nodes = self.record.services.values().flatten().copied().collect_tree();
        used.extend(ids(admitted
            .iter()
            .copied()
            .filter(|it| had_part(&it.id) || !it.part.containers.is_empty())));
        self.record.idle = &ids(admitted) - &used;
        self.record.hosts.retain(|id, _| used.contains(id));
    }
}
