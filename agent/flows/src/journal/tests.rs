use std::assert_matches;

use weft_api::types::FLOW_HISTORY;
use weft_control::fixture::network;
use weft_desired::{Flow, Verdict};

use super::*;
use crate::{
    fixture::{HOST, ip, snapshot},
    holders,
};

/// A journal that began at 100 s, with the containers that it last followed.
struct Scene {
    journal: Journal,
    snapshot: Snapshot,
    names: Vec<String>,
}

#[test]
fn counts_stay_with_the_container_that_caused_them() {
    let mut scene = Scene::new(&["shop-db-1", "shop-job-1"]);
    scene.follow(&["shop-db-1"], 110);
    scene.read(111, &[attempts("3", "2", 2, 2)]);
    scene.follow(&["shop-db-1", "blog-app-1"], 120);
    scene.read(125, &[attempts("3", "2", 2, 16)]);
    assert_eq!(scene.entries(), ["shop-job-1 shop-db-1 80 2/0"]);
    scene.read(130, &[attempts("3", "2", 5, 1)]);
    assert_eq!(scene.entries(), ["blog-app-1 shop-db-1 80 3/0", "shop-job-1 shop-db-1 80 2/0"]);
}

#[test]
fn attempt_waits_for_the_record_of_its_source() {
    let mut scene = Scene::new(&["shop-db-1"]);
    scene.read(110, &[attempts("3", "2", 1, 0), attempts("9", "2", 1, 0)]);
    assert!(scene.entries().is_empty());
    scene.follow(&["shop-db-1", "shop-app-1"], 111);
    scene.read(115, &[attempts("3", "2", 1, 5), attempts("9", "2", 1, 5)]);
    assert_eq!(scene.entries(), ["10.1.0.9 shop-db-1 80 1/0", "shop-app-1 shop-db-1 80 1/0"]);
}

#[test]
fn counts_continue_across_restarts_and_namespaces() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    let kernel = [attempts("3", "2", 4, 1)];
    scene.read(110, &kernel);
    scene.journal = serde_json::from_str(&serde_json::to_string(&scene.journal).unwrap()).unwrap();
    scene.add(FlowReading { is_last: true, ..reading(120, &kernel) });
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 4/0"]);
    scene.read(130, &kernel);
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 8/0"]);
}

#[test]
fn egress_has_its_domains_and_published_backends() {
    let mut scene = Scene::new(&["shop-db-1", "shop-db-2", "shop-app-1"]);
    scene.read(110, &[Flow { port: Some(8080), ..attempts("4", HOST, 1, 1) }]);
    scene.names = vec!["a.example.com".into(), "b.example.com".into()];
    scene.read(120, &[attempts("4", "203.0.113.7", 1, 1)]);
    scene.names.clear();
    scene.open(130, &[("4", "203.0.113.7")]);
    let entries = scene.entries();
    let expected = ["192.0.2.1 8080 1/0", "a.example.com 80 1/1", "b.example.com 80 1/1"];
    assert_eq!(entries[..3], expected.map(|rest| format!("shop-app-1 {rest}")));
    assert_matches!(&entries[3..], [one] if one.contains("shop-db-") && one.ends_with(" 80 1/0"));
}

#[test]
fn open_connection_of_a_predecessor_is_ignored() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    scene.open(110, &[("3", "2"), ("3", "2"), ("1", "2"), ("2", "2")]);
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 0/2"]);
    scene.follow(&["shop-db-1", "blog-app-1"], 120);
    scene.open(130, &[("3", "2")]);
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 0/0"]);
}

#[test]
fn old_entries_merge_by_service_and_then_expire() {
    let mut scene = Scene::new(&["shop-db-1", "shop-job-1", "shop-job-2", "blog-job-1"]);
    let jobs = [("3", 3), ("4", 2), ("5", 1)].map(|(from, idle)| attempts(from, "2", 1, idle));
    scene.read(110, &jobs);
    scene.follow(&["shop-db-1"], 120);
    let mut prune = |age: Duration| {
        scene.journal.prune(120_000 + duration(age), &scene.snapshot.cluster, BTreeSet::new());
        scene.entries()
    };
    assert_eq!(prune(Flows::RETENTION / 2).len(), 3);
    assert_eq!(
        prune(Flows::RETENTION),
        ["blog-job-1 shop-db-1 80 1/0", "shop-job-2 shop-db-1 80 2/0"]
    );
    assert!(prune(FLOW_HISTORY).is_empty());
}

#[test]
fn names_are_bounded_and_host_addresses_stay_apart() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    scene.names = (0..100).map(|n| format!("n{n}.example.com")).collect();
    scene.read(110, &[HOST, "203.0.113.7", "203.0.113.8"].map(|to| attempts("3", to, 1, 1)));
    assert_eq!(scene.entries().len(), 3 * MAX_NAMES);
    scene.journal.prune(4_000_000, &scene.snapshot.cluster, BTreeSet::new());
    assert_eq!(scene.entries().len(), 2 * MAX_NAMES);
}

#[test]
fn domain_of_a_shared_address_is_recorded_or_leaves_a_gap() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    let mut visit = |sites: usize, second| {
        scene.names = (0..sites).rev().map(|n| format!("site{n}.example.com")).collect();
        scene.read(second, &[attempts("3", "203.0.113.7", sites as u64, 1)]);
        (scene.entries().len(), scene.journal.crowded.map(|crowded| crowded.address))
    };

    assert_eq!(visit(12, 110), (12, None));
    assert_eq!(visit(12 + MAX_NAMES, 120), (12 + MAX_NAMES, None));
    assert_eq!(visit(13 + 2 * MAX_NAMES, 130), (12 + 2 * MAX_NAMES, Some(ip("203.0.113.7"))));
}

#[test]
fn long_downtime_is_not_observed_time() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    scene.read(110, &[attempts("3", "2", 1, 1)]);
    scene.journal.resume(120_000, 130_000);
    assert_eq!(scene.journal.since, 100_000);
    scene.journal.resume(120_000, 9_000_000);
    scene.follow(&["shop-db-1", "shop-app-1"], 9000);
    scene.read(9000, &[attempts("3", "2", 1, 5)]);
    assert_eq!(scene.journal.since, 9_000_000);
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 2/0"]);
}

#[test]
fn entries_outlive_a_pause_that_is_not_observed_time() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    scene.journal.set_recording(false, 110_000);
    scene.add(FlowReading { is_last: true, ..reading(111, &[attempts("3", "2", 4, 5)]) });
    scene.journal.set_recording(true, 500_000);
    assert_eq!(scene.entries(), ["shop-app-1 shop-db-1 80 4/0"]);
    assert_eq!([0, 200_000].map(|start| scene.journal.observed(start, 505_000)), [15_000, 5000]);
}

#[test]
fn lookups_of_running_containers_never_expire() {
    let mut scene = Scene::new(&["shop-db-1", "shop-job-1", "shop-job-2"]);
    let lookups = ["2", "3", "4"].map(|last| {
        let endpoint = scene.journal.holders.at(ip(last), 100_000).map(|it| it.endpoint);
        let queries = QueryCount { count: 1, last: 100, ..QueryCount::default() };
        (End { address: ip(last), endpoint }, "db.example".to_owned(), queries)
    });
    scene.journal.add_lookups(lookups.into_iter());
    scene.follow(&["shop-db-1"], 110);
    for (days, counts) in [(1, &[1, 2][..]), (8, &[1])] {
        scene.journal.prune(days * 86_400_000, &scene.snapshot.cluster, BTreeSet::new());
        assert_eq!(scene.journal.lookups.values().map(|it| it.count).collect::<Vec<_>>(), counts);
    }
}

#[test]
fn denied_scan_displaces_no_other_flow() {
    let mut scene = Scene::new(&["shop-db-1", "shop-app-1"]);
    let scan = (0..=MAX_ENTRIES as u16).map(|port| Flow {
        port: Some(port),
        verdict: Verdict::Denied,
        ..attempts("3", "2", 1, 1)
    });
    scene.read(110, &scan.chain([attempts("2", "3", 1, 5)]).collect::<Vec<_>>());
    assert_eq!(
        (scene.journal.entries.len(), scene.journal.overflowed),
        (MAX_ENTRIES + 1, Some(109_000))
    );
    assert!(scene.entries().contains(&"shop-db-1 shop-app-1 80 1/0".to_owned()));
}

impl Scene {
    fn new(containers: &[&str]) -> Self {
        let mut scene =
            Self { journal: Journal::new(100_000), snapshot: snapshot(&[], &[]), names: vec![] };
        scene.follow(containers, 100);
        scene
    }

    fn follow(&mut self, containers: &[&str], second: u64) {
        self.snapshot = snapshot(containers, &[]);
        let current = holders::current(&self.snapshot, &network(1, "app"));
        self.journal.holders.follow(current, second * 1000);
    }

    fn read(&mut self, second: u64, flows: &[Flow]) {
        self.add(reading(second, flows));
    }

    fn add(&mut self, reading: FlowReading) {
        let (app, names) = (network(1, "app"), |_, _| self.names.clone());
        self.journal.add_attempts(&reading, &Context::new(&self.snapshot, &app, &names));
    }

    fn open(&mut self, second: u64, ends: &[(&str, &str)]) {
        let flow = |(from, to): &(&str, &str)| OpenFlow {
            from: ip(from),
            to: (ip(to), 80).into(),
            protocol: weft_model::Protocol::Tcp,
        };
        let (app, names) = (network(1, "app"), |_, _| self.names.clone());
        let open: Vec<_> = ends.iter().map(flow).collect();
        self.journal.set_open(&open, second * 1000, &Context::new(&self.snapshot, &app, &names));
    }

    /// Returns each entry as `SOURCE DESTINATION PORT COUNT/OPEN`, sorted.
    fn entries(&self) -> Vec<String> {
        let name = |end: End| match end.endpoint {
            Some(id) => self.journal.holders.record(id).unwrap().name.to_string(),
            None => end.address.to_string(),
        };
        let line = |(Key { route, domain, .. }, Tally { count, open, .. }): (&Key, &Tally)| {
            let to = domain.clone().unwrap_or_else(|| name(route.to));
            format!("{} {to} {} {count}/{open}", name(route.from), route.port.unwrap())
        };
        let mut lines: Vec<_> = self.journal.entries.iter().map(line).collect();
        lines.sort();
        lines
    }
}

fn reading(second: u64, flows: &[Flow]) -> FlowReading {
    FlowReading {
        network: network(1, "app").id,
        at: UNIX_EPOCH + Duration::from_secs(second),
        recorded: Flows { flows: flows.to_vec(), unrecorded: 0 },
        open: Vec::new(),
        is_last: false,
    }
}

fn attempts(from: &str, to: &str, count: u64, idle_seconds: u64) -> Flow {
    Flow {
        from: ip(from),
        to: ip(to),
        protocol: 6,
        port: Some(80),
        egress: to.contains('.'),
        verdict: Verdict::Allowed,
        policy: None,
        count,
        idle: Duration::from_secs(idle_seconds),
    }
}
