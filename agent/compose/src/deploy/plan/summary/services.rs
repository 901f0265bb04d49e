//! Describes the services that start and leave, and the effects on their clients.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::CollectTree as _;
use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::sections::Sections;
use crate::{
    deploy::{
        facts::{container::Container, fleet::Fleet, host::Host},
        plan::{
            deployment::Deployment,
            release::{Release, must_leave_first},
            staging,
            unit::{Reason, services_where},
        },
    },
    read::{project::Service, record::Nodes},
    review::ports,
};

pub(crate) struct Services<'a> {
    pub(crate) deployment: &'a Deployment<'a>,
    pub(crate) fleet: &'a Fleet,
}

/// The hosts on which something happens to each service.
type Events = BTreeMap<String, Nodes>;

impl Services<'_> {
    /// Adds the services that start, leave or are removed.
    pub(crate) fn add_changes(&self, sections: &mut Sections) {
        let placement = self.deployment.release.placement;
        let mut starts = Events::new();
        let mut reruns = BTreeSet::new();
        let mut departures = Events::new();

        for host in self.fleet.hosts.values() {
            let completed = host.services_where(|container| container.exit_code() == Some(0));
            for name in self.starting(host) {
                let was_interrupted = self.deployment.release.baseline.running.contains(&name);
                if completed.contains(&name) && !was_interrupted {
                    reruns.insert(name);
                } else {
                    starts.entry(name).or_default().insert(host.id);
                }
            }
            for name in host.services_where(|_| true) {
                let record = &placement.record;
                if record.services.contains_key(&name) && !record.places(&name, host.id) {
                    departures.entry(name).or_default().insert(host.id);
                }
            }
        }

        sections.changes.extend(self.sentences(&starts, &departures));
        if !reruns.is_empty() {
            sections.routine.push(format!("{} will run again.", join_with_and(reruns)));
        }
        self.fleet.ids().iter().for_each(|id| self.add_orphans(sections, &self.fleet.hosts[id]));
    }

    /// Adds the interruptions apart from the copies of data, and the risks of each service's change.
    pub(crate) fn add_effects(&self, sections: &mut Sections) {
        let layout = self.deployment.release.placement.layout;
        for id in self.fleet.ids() {
            let host = &self.fleet.hosts[&id];
            if layout.is_on_bridge(&host.member)
                && !host.services_where(Container::is_running).is_empty()
            {
                let name = &host.name;
                sections.interruptions.push(format!(
                    "The project will restart on {name}, to leave its bridge network."
                ));
            }
        }

        for name in layout.project.service_names() {
            sections
                .interruptions
                .extend(self.gap_of_move(name).or_else(|| self.gap_of_restart(name)));
            sections.risks.extend(self.stale_addresses(name));
        }
        sections.interruptions.extend(self.gaps_of_takeovers());
    }

    /// Returns the services of which containers start on the host, unless a restart explains that.
    fn starting(&self, host: &Host) -> BTreeSet<String> {
        let project = &self.deployment.release.facts.views.of(host.id).project;
        let services = services_where(&self.deployment.units, |unit| {
            let wanted_count = project.services.get(&unit.service).map_or(0, Service::replicas);
            let running_count = host
                .containers_of(&unit.service)
                .filter(|container| container.is_running())
                .count();
            unit.host == host.id
                && unit.is_pending()
                && !unit.is_leaving()
                && running_count < wanted_count
        });
        services.into_iter().map(Into::into).collect_tree()
    }

    /// Returns one sentence for all services that start on the same hosts, and leave the same.
    fn sentences(&self, starts: &Events, departures: &Events) -> Vec<String> {
        let mut by_event: BTreeMap<String, BTreeSet<&String>> = BTreeMap::new();
        for service in starts.keys().chain(departures.keys()) {
            let hosts = |events: &Events| events.get(service).map(|hosts| self.fleet.names(hosts));
            let event = match (hosts(departures), hosts(starts)) {
                (Some(old), Some(new)) => format!("move from {old} to {new}"),
                (Some(old), None) => format!("leave {old}"),
                (None, new) => format!("start on {}", new.unwrap_or_default()),
            };
            by_event.entry(event).or_default().insert(service);
        }

        let sentence = |(event, services)| format!("{} will {event}.", join_with_and(services));
        by_event.into_iter().map(sentence).collect()
    }

    fn add_orphans(&self, sections: &mut Sections, host: &Host) {
        let orphans = &self.deployment.release.orphans[&host.id];
        if orphans.is_empty() {
            return;
        }
        let names = join_with_and(orphans);
        let containers: Vec<_> = host
            .own_containers()
            .filter(|container| orphans.contains(container.service()))
            .collect();

        if self.deployment.release.facts.options.removes_orphans {
            sections.changes.push(format!(
                "{} will remove the containers of {names}, and keep any data.",
                host.name
            ));
            for container in containers {
                for mount in container.mounts.iter().filter(|mount| mount.is_anonymous()) {
                    sections.risks.push(format!(
                        "No service will use the {} of {} on {}. To keep it in use, mount the volume {}.",
                        mount.destination,
                        container.service(),
                        host.name,
                        mount.name
                    ));
                }
            }
            return;
        }

        let mut line = format!(
            "{} keeps the containers of {names}, which the project no longer has",
            host.name
        );
        let sharing = self.deployment.release.workload.created[&host.id].iter().find(|service| {
            let mut running = containers.iter().filter(|container| container.is_running());
            running
                .any(|container| self.deployment.release.shares_data(host.id, service, container))
        });
        if let Some(service) = sharing {
            line += &format!(", and they can write to the data of {service}");
        }
        sections.risks.push(line + ". To remove them, add --remove-orphans.");
    }

    /// Describes a service that must stop before its successor starts, unless a copy says so.
    fn gap_of_move(&self, name: &str) -> Option<String> {
        let Release { placement, data, .. } = &self.deployment.release;
        let old_hosts = placement.hosts_where(|host| host.runs(name));
        let leaves_all =
            !old_hosts.is_empty() && old_hosts.iter().all(|host| placement.leaves(name, host));
        let is_copied = data
            .transfers()
            .iter()
            .any(|transfer| data.items[transfer.item].usage.group.contains(name));

        let service = &placement.layout.project.services[name];
        let cause = if service.has_fixed_address() {
            "has a fixed address"
        } else {
            "can write to its mounts"
        };
        (leaves_all && !is_copied && must_leave_first(service)).then(|| {
            format!("{name} will stop before it starts on its new host, because it {cause}.")
        })
    }

    /// Describes each service that must leave a host before another can start, as after a rename.
    fn gaps_of_takeovers(&self) -> Vec<String> {
        let units = &self.deployment.units;
        let mut takeovers: BTreeMap<_, Nodes> = BTreeMap::new();
        for unit in units {
            let holders = unit.obstacles.iter().map(|index| &units[*index]);
            for holder in holders.filter(|holder| holder.is_leaving()) {
                takeovers.entry((&holder.service, &unit.service)).or_default().insert(unit.host);
            }
        }

        let sentence = |((holder, successor), hosts)| {
            format!(
                "{holder} will stop on {} before {successor} starts there.",
                self.fleet.names(&hosts)
            )
        };
        takeovers.into_iter().map(sentence).collect()
    }

    fn gap_of_restart(&self, name: &str) -> Option<String> {
        let release = &self.deployment.release;
        let placement = release.placement;
        let service = &placement.layout.project.services[name];
        let when = match self.restart_of(name)? {
            Reason::PossibleImage | Reason::Follows(_) | Reason::Unknown => "if",
            _ => "while",
        };

        let could_use_label = ports::could_use_label(service);
        let use_label = "use the label weft.publish in place of `ports:`";
        let has_one_host = placement.record.services[name].len() == 1;
        // A second host would split a service's data.
        let can_spread = !release.data.stateful.contains(name) && !service.has_fixed_address();

        let down = format!("{name} will be down {when} it restarts.");
        let mut units = self.deployment.units.iter().filter(|unit| unit.service == name);
        if units.any(|unit| staging::is_last_replica(release, unit)) {
            return Some(format!("{down} Its other replicas are unreachable."));
        }

        let closed =
            format!("The ports of {name} will close on each host {when} it restarts there.");
        let project = placement.layout.project;
        let follows_data =
            release.data.stateful.iter().any(|owner| project.is_sidecar_of(name, owner));
        Some(match (has_one_host, could_use_label) {
            (true, _) if !can_spread => {
                format!(
                    "{down} It cannot simply get a second host, because it has {}.",
                    if service.has_fixed_address() { "a fixed address" } else { "data" }
                )
            }
            (true, _) if follows_data => down,
            (true, true) => {
                format!("{down} To avoid that, place it on a second host, and {use_label}.")
            }
            (true, false) => format!("{down} To avoid that, place it on a second host."),
            (false, true) => format!("{closed} To avoid that, {use_label}."),
            (false, false) if service.ports.is_empty() && !service.uses_host_network() => {
                return None;
            }
            (false, false) => closed,
        })
    }

    /// Names the dependents that keep running while the service `name` leaves a host.
    fn stale_addresses(&self, name: &str) -> Option<String> {
        let placement = self.deployment.release.placement;
        if placement.lost(name).is_empty()
            || placement.layout.project.services[name].has_fixed_address()
        {
            return None;
        }

        let dependents = placement.layout.project.services_where(|other, service| {
            let mut units = self.deployment.units.iter();
            let keeps_running = units.any(|unit| unit.service == other && unit.may_keep_running());
            service.depends_on.contains_key(name) && keeps_running
        });
        (!dependents.is_empty()).then(|| {
            format!(
                "{name} gets another address. If {} cannot look it up again, as with nginx, run `{} {}` \
                 afterwards, or add `restart: true` to that dependency.",
                join_with_and(&dependents),
                self.deployment.release.facts.options.restart_command,
                command!("{}", dependents)
            )
        })
    }

    /// Returns the most certain reason for which the service restarts on any host.
    fn restart_of(&self, name: &str) -> Option<&Reason> {
        let units = self.deployment.units.iter().filter(|unit| unit.service == name);
        let restarting = units.filter(|unit| unit.status.is_running && unit.restarts());
        // The remaining replicas keep running while others are removed.
        restarting
            .filter_map(|unit| unit.reason.as_ref())
            .filter(|reason| **reason != Reason::FewerReplicas)
            .min()
    }
}
