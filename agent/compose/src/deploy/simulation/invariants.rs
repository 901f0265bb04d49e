//! The rules that must hold. They read only the model and the printed plan, and panic if broken.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    definition::{Definition, Mount, Role, Service},
    host::{
        Host, SECOND,
        data::{Data, Rows},
        docker::{Condition, Container, State},
    },
};

/// The number of rows that the databases have acknowledged, by table.
#[derive(Clone, Default)]
pub(super) struct Ledger(BTreeMap<String, u64>);

/// The state that the operator has asked for.
#[derive(Clone)]
pub(super) struct Wish {
    pub(super) definition: Definition,
    /// The names of the hosts of each service, apart from the sidecars.
    pub(super) hosts: BTreeMap<String, BTreeSet<String>>,
    /// The ID of each service's image.
    pub(super) images: BTreeMap<String, String>,
}

impl Ledger {
    /// Lets each running database on `host` append a row to each of its tables.
    pub(super) fn write_rows(&mut self, host: &mut Host) {
        let mut tables = Vec::new();
        for container in host.containers.values().filter(|container| container.run().is_some()) {
            for &mount in container.service.mounts.iter().filter(|mount| mount.holds_rows()) {
                let table = format!("{}:{}", container.service.name, mount.target());
                tables.push((table, host.source_of(container, mount)));
            }
        }

        for (table, path) in tables {
            let count = self.0.entry(table.clone()).or_default();
            let data = host.data.get(&path);
            let is_current = match data {
                Some(Data::Rows(rows)) => rows.table == table && rows.count == *count,
                Some(Data::Empty | Data::FromImage) => *count == 0,
                Some(Data::Placeholder) | None => false,
            };
            assert!(
                is_current,
                "old data: {table} has {count} rows, but runs with {data:?} on {}",
                host.name
            );

            *count += 1;
            host.data.insert(path, Data::Rows(Rows { table, count: *count }));
        }
    }

    pub(super) fn check_nothing_is_lost(&self, hosts: &[Host]) {
        for (table, &count) in &self.0 {
            let current = Data::Rows(Rows { table: table.clone(), count });
            let mut copies = hosts.iter().flat_map(|host| host.data.values());
            assert!(copies.any(|data| *data == current), "lost rows: no host has all of {table}");
        }
    }
}

/// Returns whether a replica of `service` works, and gets traffic.
pub(super) fn is_served(hosts: &[Host], service: &str) -> bool {
    hosts.iter().filter(|host| host.is_on).any(|host| {
        host.containers.get(service).is_some_and(|container| {
            host.condition(container) == Some(Condition::Works)
                && host.endpoint_of(container).is_some_and(|run| !run.is_drained)
        })
    })
}

/// Checks that the printed `plan` has announced the stop of `service` on `host`.
pub(super) fn check_announced(plan: &str, service: &str, host: &str) {
    let names = |text: &str, name: &str| text.split([' ', ',', '.']).any(|word| word == name);
    let is_announced = plan.lines().any(|line| {
        let Some((subject, event)) = line.split_once(" will ").or_else(|| line.split_once(" may "))
        else {
            return false;
        };
        let is_stop =
            ["restart", "stop", "move", "leave"].iter().any(|verb| event.starts_with(verb));
        is_stop && names(event, host) && (names(subject, service) || subject == "The project")
    });
    assert!(is_announced, "unannounced restart: {service} has stopped on {host}");
}

/// Checks that a broken release of `service` has harmed at most one replica.
pub(super) fn check_contained(hosts: &[Host], service: &str) {
    let is_harmed = |host: &&Host| {
        host.containers.get(service).is_some_and(|container| {
            !matches!(host.condition(container), Some(Condition::Works | Condition::Starting))
        })
    };
    let harmed: Vec<_> = hosts.iter().filter(is_harmed).map(|host| &host.name).collect();
    assert!(harmed.len() <= 1, "spreading failure: {service} is broken on {harmed:?}");
}

/// Checks that no container of `service` has crashed, apart from one that did so after the last poll.
pub(super) fn check_no_crash(hosts: &[Host], service: &str) {
    for host in hosts {
        let Some(run) = host.containers.get(service).and_then(Container::run) else { continue };
        let is_too_recent = run.crashes == 1 && host.now - run.started < SECOND / 10;
        assert!(
            run.crashes == 0 || is_too_recent,
            "unnoticed failure: {service} has crashed on {}",
            host.name
        );
    }
}

/// Checks that every host runs exactly what the operator has asked for.
pub(super) fn check_converged(hosts: &[Host], wish: &Wish) {
    for host in hosts {
        for service in &wish.definition.services {
            let is_placed =
                wish.hosts[service.owner().unwrap_or(&service.name)].contains(&host.name);
            let fault = match host.containers.get(&service.name) {
                None if is_placed => Some("is missing"),
                None => None,
                Some(_) if !is_placed => Some("is left behind"),
                Some(container) if container.service != *service => Some("has old settings"),
                Some(container) if container.image != wish.images[&service.name] => {
                    Some("has another image")
                }
                Some(container) => runtime_fault(container, host, &hosts[0]),
            };
            if let Some(fault) = fault {
                panic!("no convergence: {} {fault} on {}", service.name, host.name);
            }

            let has_sources =
                host.name != hosts[0].name && host.file(service.build_context()).is_some();
            assert!(
                !has_sources,
                "needless file: {} has the sources of {}",
                host.name, service.name
            );
        }
    }
}

/// `original` has the operator's directory.
fn runtime_fault(container: &Container, host: &Host, original: &Host) -> Option<&'static str> {
    let service = &container.service;
    if service.role == Role::Job {
        let has_completed = matches!(container.state, State::Exited { code: 0, .. });
        return (!has_completed).then_some("has not completed");
    }

    let configuration = container.run().and_then(|run| run.configuration.as_ref());
    let is_up_to_date = |mount: &Mount| {
        mounted_text(host, service, *mount) == mounted_text(original, service, *mount)
    };
    if host.condition(container) != Some(Condition::Works) {
        Some("does not work")
    } else if host.endpoint_of(container).is_none_or(|run| run.is_drained) {
        Some("gets no traffic")
    } else if configuration != mounted_text(original, service, Mount::File) {
        Some("has read an old file")
    } else if !service.mounts.iter().all(is_up_to_date) {
        Some("mounts an old file")
    } else {
        None
    }
}

fn mounted_text<'a>(host: &'a Host, service: &Service, mount: Mount) -> Option<&'a String> {
    host.text(service.versioned_file(mount)?)
}

/// Checks that a command has changed nothing but the records, and has only run the jobs again.
pub(super) fn check_unchanged(before: &[Host], after: &[Host]) {
    for (before, after) in before.iter().zip(after) {
        for (before, after) in inventory(before).iter().zip(inventory(after)) {
            assert!(*before == after, "needless change: {before} has become {after}");
        }
    }
}

fn inventory(host: &Host) -> [String; 5] {
    let containers = host.containers.values().map(|container| (container.id, container.run()));
    let files = host.files.iter().map(|(path, file)| (path, file.changed));
    [
        format!("{}'s containers {:?}", host.name, Vec::from_iter(containers)),
        format!("{}'s files {:?}", host.name, Vec::from_iter(files)),
        format!("{}'s data {:?}", host.name, host.data.keys()),
        format!("{}'s volumes {:?}", host.name, host.volumes),
        format!("{}'s tags {:?}", host.name, host.tags),
    ]
}
