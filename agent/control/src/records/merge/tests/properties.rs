//! Three hosts edit a record and exchange their copies at random. A model tracks which writes each
//! of them has seen.

use proptest::{prelude::*, sample::Index};
use weft_model::{DockerMode, PolicyAction, PortRange, PortSpan, Publication};

use super::*;
use crate::host_port::clash;

const CLIENTS: [[u8; 4]; 4] = [[10, 1, 0, 1], [10, 2, 0, 1], [192, 0, 2, 1], [8, 8, 8, 8]];
const RESTRICTIONS: [&[&str]; 5] = [&[], &[], &["10.0.0.0/8"], &["10.1.0.0/16"], &["192.0.2.0/24"]];

#[derive(Clone, Debug)]
enum Step<E> {
    Edit { host: usize, clock: u64, edit: E },
    Copy { to: usize, from: usize },
}

/// The hosts' copies of a record, and the writes of type `W` that have led to them.
struct Hosts<T, W> {
    copies: Vec<Revised<T>>,
    seen: Vec<BTreeSet<usize>>,
    /// Each write with the earlier ones that its host had seen.
    writes: Vec<(W, BTreeSet<usize>)>,
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn service_fields_merge_independently(is_legacy: bool, steps in steps(any::<(Index, Index)>())) {
        check_fields(&services(), is_legacy, steps);
    }

    #[test]
    fn settings_merge_independently(is_legacy: bool, steps in steps(any::<(Index, Index)>())) {
        check_fields(&settings(), is_legacy, steps);
    }

    #[test]
    fn removal_wins_except_over_a_deny_policy(steps in steps(any::<bool>())) {
        let policy = |action| (name(), Policy::between_all(action));
        check_existence(policy(PolicyAction::Allow), false, steps.clone());
        check_existence(policy(PolicyAction::Deny), true, steps.clone());
        check_existence(services().remove(1), false, steps);
    }

    /// Each edit unpublishes the ranges that overlap a new one, and publishes that in the same or in a
    /// second write.
    #[test]
    fn overlapping_ranges_admit_only_what_all_changes_admit(
        steps in steps((0..4_u16, 0..4_u16, 0..=RESTRICTIONS.len(), any::<bool>())),
    ) {
        let mut hosts = Hosts::new(write(None, 1, NOW, json!({"published": [range(110, 20, &[])]})));
        for step in steps {
            let Some((host, clock, (first, size, clients, is_atomic))) = hosts.copy(step) else { continue };
            let allow_from = RESTRICTIONS.get(clients);
            let new = range(100 + first * 5, 1 + size * 10, allow_from.unwrap_or(&RESTRICTIONS[0]));
            let mut service = hosts.copies[host].defined().unwrap().clone();
            service.published.retain(|old| !clash(old, &new));
            if !is_atomic || allow_from.is_none() {
                hosts.write(host, clock, Edit::new(Revision::Defined(service.clone())), None);
            }
            if allow_from.is_some() {
                service.published.push(new);
                service.published.sort();
                let confirmed = vec![Field::Published(new.port, new.protocol)];
                hosts.write(host, clock, Edit { confirmed, ..Edit::new(Revision::Defined(service)) }, Some(new));
            }
            // Without a concurrent change to the ports, a merge leaves them as they were written.
            let own = &hosts.copies[host];
            let [a, b] = [8, 9].map(|n| relabelled(own, n));
            let relabelled = merged(&[&a, &b, own]);
            prop_assert_eq!(published(&relabelled), published(own));
        }
        let record = hosts.converged();
        let ports = published(&record);
        for (at, one) in ports.iter().enumerate() {
            prop_assert!(ports[..at].iter().all(|other| !clash(one, other)), "{ports:?}");
        }
        for wanted in hosts.latest(|_| true).into_iter().flatten() {
            for (port, client) in wanted.ports().numbers().flat_map(|port| CLIENTS.map(|it| (port, it))) {
                prop_assert!(!admits(ports, port, client) || admits(&[*wanted], port, client), "{ports:?}");
            }
            prop_assert!(ports.contains(wanted) || !lost(&record).is_empty());
        }
        if let Some(dismissal) = Edit::dismissal(&record) {
            let dismissed = dismissal.apply(name(), Some(&record), node_id(1), NOW);
            let again = merged(&[&relabelled(&dismissed, 8), &relabelled(&dismissed, 9), &record]);
            prop_assert_eq!((published(&again), lost(&again).len()), (ports, 0));
        }
    }
}

#[test]
fn extension_of_a_range_follows_a_concurrent_change() {
    let office = &["192.0.2.0/24"];
    let with = |ranges: &[Publication]| json!({"published": ranges});
    let base = write(None, 1, NOW, with(&[range(200, 100, &[])]));
    let unpublished = write(Some(&base), 2, NOW + 1, with(&[]));
    let extended = write(Some(&unpublished), 2, NOW + 2, with(&[range(100, 200, &[])]));
    for (other, expected) in [
        (vec![range(200, 100, office)], vec![range(100, 200, office)]),
        (vec![range(50, 250, &[])], vec![range(50, 250, &[])]),
        (vec![], vec![]),
    ] {
        let record = merged(&[&write(Some(&base), 1, NOW + 1, with(&other)), &extended]);
        assert_eq!(published(&record), expected);
        assert!(!lost(&record).is_empty());
    }
}

#[test]
fn range_that_an_older_merge_left_open_is_restricted() {
    let with = |range| json!({"published": [range]});
    let base = write(None, 1, NOW, with(range(200, 100, &[])));
    let restricted = write(Some(&base), 1, NOW + 1, with(range(200, 100, &["::1"])));
    let extended = write(Some(&base), 2, NOW + 1, with(range(100, 200, &[])));
    let record = merged(&[&restricted, &extended]);
    let history = Registers::of(&record).store(&fields_of(&extended.state));
    let open = Revised { state: extended.state, history, ..record.clone() };
    let corrected = merged(&[&open]);
    assert!(corrected.state == record.state && corrected.supersedes(&open));
}

#[test]
fn samples_have_every_field() {
    let all = services().into_iter().chain(settings()).flat_map(|(_, it)| it.fields().into_keys());
    let all: BTreeSet<_> = all.chain([Field::Allow, Field::Deny]).collect();
    assert!(fields::NAMES.iter().all(|(field, _)| all.contains(field)), "{all:?}");
}

/// Edits single fields with the values that they have in `samples`.
fn check_fields(
    samples: &[(Label, Box<Service>)],
    is_legacy: bool,
    steps: Vec<Step<(Index, Index)>>,
) {
    let (name, first) = samples[0].clone();
    let all: Vec<_> = samples.iter().map(|(_, it)| it.fields()).collect();
    let fields: BTreeSet<_> =
        all.iter().flat_map(Fields::keys).filter(|it| !it.is_existence()).collect();
    let fields: Vec<_> = fields.into_iter().collect();
    let base = Edit::new(Revision::Defined(first)).apply(name.clone(), None, node_id(1), NOW);
    let mut hosts = Hosts::new(if is_legacy { legacy(base) } else { base });
    for step in steps {
        let Some((host, clock, (field, sample))) = hosts.copy(step) else { continue };
        let field = *field.get(&fields);
        let (value, mut new) = (sample.get(&all).get(field), fields_of(&hosts.copies[host].state));
        new.remove(field);
        new.extend(value.map(|value| (field.clone(), value.clone())));
        let state = Definition::from_fields(network_id(1), &name, &new);
        let edit = Edit::new(state.map_or(Revision::Removed, Revision::Defined));
        hosts.write(host, clock, Edit { confirmed: vec![field.clone()], ..edit }, (field, value));
    }
    let record = hosts.converged();
    let (actual, lost) = (fields_of(&record.state), lost(&record));
    for field in fields {
        let latest: Vec<_> = hosts.latest(|it| it.0 == field).into_iter().map(|it| it.1).collect();
        let result = actual.get(field);
        match latest[..] {
            [] => assert_eq!(result, all[0].get(field), "{field}"),
            [only] => assert_eq!(result, only, "{field}"),
            _ => match access(field, result) {
                Some(admitted) => {
                    let wanted = latest.iter().filter_map(|it| access(field, *it));
                    assert_eq!(Some(admitted), wanted.reduce(|a, b| &a & &b), "{field}");
                }
                None => assert!(latest.contains(&result), "{field}"),
            },
        }
        let overridden = latest.iter().filter(|it| **it != result).count();
        assert_eq!(lost.iter().filter(|it| it.field == *field).count(), overridden, "{field}");
    }
}

/// Adds and removes `object`. `stays` is its fate if it is added and removed concurrently.
fn check_existence<T: Definition + std::fmt::Debug>(
    (name, object): (Label, T),
    stays: bool,
    steps: Vec<Step<bool>>,
) {
    let edit = |exists| {
        Edit::new(if exists { Revision::Defined(object.clone()) } else { Revision::Removed })
    };
    let mut hosts = Hosts::new(edit(true).apply(name, None, node_id(1), NOW));
    for step in steps {
        let Some((host, clock, exists)) = hosts.copy(step) else { continue };
        if exists || hosts.copies[host].defined().is_some() {
            hosts.write(host, clock, edit(exists), exists);
        }
    }
    let latest = hosts.latest(|_| true);
    let exists = !latest.contains(&&false) || stays && latest.contains(&&true);
    assert_eq!(hosts.converged().defined().is_some(), exists);
}

impl<T: Definition + std::fmt::Debug, W> Hosts<T, W> {
    fn new(base: Revised<T>) -> Self {
        Self { copies: vec![base; 3], seen: vec![BTreeSet::new(); 3], writes: Vec::new() }
    }

    /// Executes a copy, or else returns the host, the clock and the content of the edit.
    fn copy<E>(&mut self, step: Step<E>) -> Option<(usize, u64, E)> {
        match step {
            Step::Edit { host, clock, edit } => Some((host, clock, edit)),
            Step::Copy { to, from } => {
                self.copies[to] = merged(&[&self.copies[to], &self.copies[from]]);
                self.seen[to] = &self.seen[to] | &self.seen[from];
                None
            }
        }
    }

    fn write(&mut self, host: usize, clock: u64, edit: Edit<T>, write: W) {
        let (before, writer) = (&self.copies[host], node_id(u8::try_from(host).unwrap() + 1));
        self.copies[host] = edit.apply(before.name.clone(), Some(before), writer, NOW + clock * 5);
        self.writes.push((write, self.seen[host].clone()));
        self.seen[host].insert(self.writes.len() - 1);
    }

    /// Returns the `selected` writes that no other selected one has seen.
    fn latest(&self, selected: impl Fn(&W) -> bool) -> Vec<&W> {
        let all = || self.writes.iter().enumerate().filter(|(_, (write, _))| selected(write));
        let latest = all().filter(|(at, _)| all().all(|(_, (_, seen))| !seen.contains(at)));
        latest.map(|(_, (write, _))| write).collect()
    }

    /// Returns the merge of all copies, after checking that their order does not matter.
    fn converged(&self) -> Revised<T> {
        let [a, b, c] = &self.copies[..] else { unreachable!() };
        let record = merged(&[a, b, c]);
        for other in [merged(&[&merged(&[c, b]), a]), merged(&[b, &merged(&[a, c])])] {
            assert_eq!((&other.state, &other.history), (&record.state, &record.history));
        }
        assert_eq!(merged(&[a, b, c, &record]), record);
        record
    }
}

fn steps<E: Clone + std::fmt::Debug>(
    edit: impl Strategy<Value = E>,
) -> impl Strategy<Value = Vec<Step<E>>> {
    let step = (0..3_usize, 0..8_usize, 0..4_u64, edit).prop_map(|(host, from, clock, edit)| {
        if from < 3 { Step::Copy { to: host, from } } else { Step::Edit { host, clock, edit } }
    });
    prop::collection::vec(step, 1..24)
}

/// Returns services that together have every field, each with several values.
fn services() -> Vec<(Label, Box<Service>)> {
    let full = |n: u8, clients: &[&str]| {
        let ip = std::net::IpAddr::from([10, 1, 0, n]);
        let vip_port = |port: u8| json!({"protocol": "tcp", "port": port, "target": 1});
        json!({
            "vips": [{"ip": ip, "unit": weft_model::Unit::Address(ip), "seq": 1}],
            "ports": [vip_port(9), vip_port(10 + n)], "spread": "random", "affinity": n,
            "check": {"probe": "engine", "interval": 100, "timeout": 1, "rise": n, "fall": 1},
            "reset_after": n, "published": [port(clients), range(100, n.into(), clients)],
            "labels": {"a": n.to_string(), "weft=prefer": "local", "weft=newer": n.to_string()},
        })
    };
    let others = (1..).zip(&RESTRICTIONS[1..]).map(|(n, clients)| full(n, clients));
    let service = |fields| match state(fields) {
        Revision::Defined(service) => (name(), service),
        Revision::Removed => unreachable!(),
    };
    [json!({"published": [port(&[])]})].into_iter().chain(others).map(service).collect()
}

fn settings() -> Vec<(Label, Box<Service>)> {
    let record = |(ports, prefixes, mode): (&[&str], Option<&[&str]>, Option<DockerMode>)| {
        let label_ports = ports.iter().map(|it| it.parse().unwrap()).collect();
        let docker_api = prefixes.map(|all| all.iter().map(|it| (*it).to_owned()).collect());
        let settings =
            NetworkSettings { label_ports, docker_api, docker: mode, ..NetworkSettings::NONE };
        let record = settings.to_record(network_id(1)).unwrap();
        (record.name.clone(), Box::new(record))
    };
    let all: [(&[&str], Option<&[&str]>, _); 4] = [
        (&["100-110"], Some(&["traefik"]), None),
        (&["105-120", "130/udp"], Some(&["traefik.http", "caddy"]), Some(DockerMode::Plain)),
        (&["115-130"], None, Some(DockerMode::Gateway)),
        (&[], Some(&["caddy"]), None),
    ];
    all.map(record).into()
}

/// Returns the numbers of the probes that `value` admits, if `field` controls access.
fn access(field: &Field, value: Option<&String>) -> Option<BTreeSet<usize>> {
    fn list<T: serde::de::DeserializeOwned>(value: Option<&String>) -> Vec<T> {
        value.map_or_default(|text| fields::decode(text).unwrap())
    }
    let probes: Vec<bool> = match field {
        Field::Published(first, _) => {
            let (ports, numbers) = (list(value), first.get()..first.get() + 5);
            numbers.flat_map(|port| CLIENTS.map(|client| admits(&ports, port, client))).collect()
        }
        Field::LabelPorts => {
            let allowed: Vec<PortRange> = list(value);
            let ports = (99..132_u16).map(|port| port.try_into().unwrap());
            ports
                .flat_map(|port| {
                    let span = PortSpan { first: port, last: port };
                    [Protocol::Tcp, Protocol::Udp]
                        .map(|protocol| PortRange::new(protocol, span).is_within(&allowed))
                })
                .collect()
        }
        Field::DockerApi => {
            let prefixes = list::<String>(value);
            let is_listed = |key: &str| prefixes.iter().any(|it| key.starts_with(it));
            let keys = ["traefik.tcp", "traefik.http.x", "caddy"].map(is_listed);
            keys.into_iter().chain([value.is_some()]).collect()
        }
        Field::Ports => {
            let ports = list::<weft_model::ServicePort>(value);
            (9..16)
                .map(|port| ports.is_empty() || ports.iter().any(|it| it.port.get() == port))
                .collect()
        }
        _ => return None,
    };
    Some((0..probes.len()).filter(|at| probes[*at]).collect())
}

fn admits(ports: &[Publication], port: u16, client: [u8; 4]) -> bool {
    ports.iter().filter(|it| it.ports().numbers().contains(&port)).any(|it| {
        !it.is_restricted()
            || it.allow_from.ranges().iter().any(|range| range.contains(client.into()))
    })
}

fn range(first: u16, count: u16, allow_from: &[&str]) -> Publication {
    let fields = json!({"protocol": "tcp", "port": first, "target": first, "count": count, "allow_from": allow_from});
    from_value(fields).unwrap()
}

fn published(record: &ServiceRecord) -> &[Publication] {
    &record.defined().unwrap().published
}

/// Returns `record` after host `n` has added a label.
fn relabelled(record: &ServiceRecord, n: u8) -> ServiceRecord {
    let mut service = record.defined().unwrap().clone();
    service.labels.insert(n.to_string(), String::new());
    Edit::new(Revision::Defined(service)).apply(name(), Some(record), node_id(n), NOW)
}
