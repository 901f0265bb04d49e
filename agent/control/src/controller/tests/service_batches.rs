//! A batch changes many services with one request, and gives each the result that it would get alone.

use serde_json::{Value, from_value, json};

use super::{hosts::Hosts, *};
use crate::{
    apply::{Batch, Change},
    request::SpaceUsage,
};

#[test]
fn batch_waits_for_delegated_vips_and_scanned_ports() {
    let mut hosts = Hosts::new(3);
    let app = create_app(&mut hosts, "10.9.0.0/22");
    // Host 1 owns only a third of the subnet's blocks.
    let changes: Vec<Change> = (1..=500).map(|n| published(&format!("s{n}"), 10_000 + n)).collect();

    let mut made = 0;
    while made < changes.len() {
        let batch = Batch::first_of(&changes[made..]).unwrap();
        let len = batch.len;
        assert!(len >= 100.min(changes.len() - made), "a batch has only {len} changes");
        assert_eq!(send(&mut hosts, batch), len);
        made += len;
    }

    let cluster = hosts.cluster(2);
    let vips: BTreeSet<_> = cluster.services(app).flat_map(|service| service.vips).collect();
    assert_eq!(vips.len(), 500);
}

#[test]
fn batch_stops_at_a_refusal_and_releases_the_later_vips() {
    let mut hosts = Hosts::new(1);
    let app = create_app(&mut hosts, "10.9.0.0/24");
    let changes = [published("web", 80), published("same-port", 80), published("api", 81)];

    assert_eq!(send(&mut hosts, Batch::first_of(&changes).unwrap()), 1);

    assert_eq!(hosts.declarations(1), ["app", "web"].map(String::from).into());
    let usage: SpaceUsage = hosts.ask(1, Request::Usage).unwrap().value().unwrap();
    assert_eq!(usage[&app][0].leased, 1);
}

#[test]
fn cancelled_batch_changes_nothing_and_releases_its_vips() {
    let mut hosts = Hosts::new(3);
    let app = create_app(&mut hosts, "10.9.0.0/26");
    // Each of the fixed addresses has another block owner.
    let mut changes = dynamic(1);
    changes.extend(fixed([50, 52, 54]));

    hosts.ask_quietly(1, Batch::first_of(&changes).unwrap().request);
    hosts.cancel(1);

    assert_eq!(hosts.declarations(1), ["app".to_owned()].into());
    let usage: SpaceUsage = hosts.ask(1, Request::Usage).unwrap().value().unwrap();
    assert_eq!(usage[&app][0].leased, 0);
}

/// No time passes in these tests, so a batch that waits for a timeout never gets its response.
#[test]
fn batches_need_no_more_than_the_allowance_of_unused_addresses() {
    for (subnets, changes) in [
        (json!(["10.9.0.0/24"]), dynamic(100)),
        (json!(["10.9.0.0/28"]), dynamic(13)),
        (json!(["10.9.0.0/24", "fd00:9::/120"]), dynamic(150)),
        // The owners delegate the lowest addresses first, which this file needs last.
        (json!(["10.9.0.0/24"]), fixed((100..200).rev())),
    ] {
        let mut hosts = Hosts::new(3);
        let app = hosts.create_network(1, json!({"name": "app", "subnets": subnets}));

        assert_eq!(dry_run(&mut hosts, &changes), changes.len(), "{subnets}");
        send_all(&mut hosts, &changes);

        let cluster = hosts.cluster(2);
        let network = cluster.network(app).unwrap();
        let vips: BTreeSet<_> = cluster.services(app).flat_map(|service| service.vips).collect();
        assert_eq!(vips.len(), changes.len() * network.pools.len(), "{subnets}");
        assert_eq!(cluster.refused(network), BTreeMap::new(), "{subnets}");
    }
}

#[test]
fn dry_run_accepts_exactly_the_services_that_fit() {
    let mut hosts = Hosts::new(3);
    create_app(&mut hosts, "10.9.0.0/24");
    let changes = dynamic(300);
    assert_eq!(dry_run(&mut hosts, &changes), 253);

    // Host 2 does not give up a block of 8 addresses while it uses one of them.
    hosts.ask(2, hosts::create_service("app", "other", "auto")).unwrap();
    assert_eq!(dry_run(&mut hosts, &changes), 245);
    send_all(&mut hosts, &changes[..245]);

    let refusal = DryRun::new(hosts.fork(1)).advance(&changes[245..], &|_| None).unwrap_err();
    assert!(refusal.message.contains("no free address left for this service"), "{refusal}");
}

#[test]
fn dry_run_counts_fixed_vips_and_still_checks_them() {
    let mut hosts = Hosts::new(3);
    create_app(&mut hosts, "10.9.0.0/26");

    let too_many = [fixed(40..60), dynamic(50)].concat();
    assert_eq!(dry_run(&mut hosts, &too_many), 61);

    let on_gateway = [dynamic(50), fixed([1])].concat();
    assert_eq!(dry_run(&mut hosts, &on_gateway), 50);
}

#[test]
fn dry_run_refuses_a_fixed_vip_whose_owner_is_unreachable() {
    let mut hosts = Hosts::new(3);
    create_app(&mut hosts, "10.9.0.0/26");
    // Each of the addresses has another block owner.
    let changes = fixed([50, 52, 54]);
    assert_eq!(dry_run(&mut hosts, &changes), 3);

    hosts.stop(3);

    let rest = &changes[dry_run(&mut hosts, &changes)..];
    let refusal = DryRun::new(hosts.fork(1)).advance(rest, &|_| None).unwrap_err();
    assert!(refusal.message.contains("owns its address block, is unreachable"), "{refusal}");
}

#[test]
fn dry_run_allocates_vips_only_if_a_refusal_can_depend_on_them() {
    let mut hosts = Hosts::new(1);
    let app = create_app(&mut hosts, "10.9.0.0/29");
    let mut allocated = |changes: &[Change]| {
        let mut copy = DryRun::new(hosts.fork(1));
        assert_eq!(copy.advance(changes, &|_| None), Ok(5));
        copy.cluster().services(app).flat_map(|service| service.vips).count()
    };

    assert_eq!(allocated(&dynamic(5)), 0);
    assert_eq!(allocated(&dynamic(6)), 5);
    assert_eq!(allocated(&[fixed([6]), dynamic(4)].concat()), 5);
}

#[test]
fn dry_run_of_a_lone_host_finds_the_end_of_the_subnet() {
    let mut hosts = Hosts::new(1);
    // The subnet has five addresses besides its gateway.
    create_app(&mut hosts, "10.9.0.0/29");
    let changes = dynamic(8);

    let mut copy = DryRun::new(hosts.fork(1));
    assert_eq!(copy.advance(&changes, &|_| None), Ok(5));
    assert!(copy.advance(&changes[5..], &|_| None).is_err());
}

#[test]
fn dry_run_takes_large_batches_that_stop_short_of_the_size_limit() {
    let mut hosts = Hosts::new(1);
    hosts.create_network(1, json!({"name": "app", "subnets": ["10.9.0.0/16", "fd00:9::/64"]}));
    let changes = dynamic(4000);

    let mut copy = DryRun::new(hosts.fork(1));
    let first = copy.advance(&changes, &|_| None).unwrap();
    assert!(first > 5 * Batch::first_of(&changes).unwrap().len, "{first}");
    assert!(copy.advance(&changes[first..], &|_| None).is_ok(), "the batch passed the limit");
    assert!(dry_run(&mut hosts, &changes) < changes.len());
}

fn create_app(hosts: &mut Hosts, subnet: &str) -> NetworkId {
    hosts.create_network(1, json!({"name": "app", "subnets": [subnet]}))
}

fn published(name: &str, port: u16) -> Change {
    create(json!({"name": name, "published": [{"protocol": "tcp", "port": port, "target": 80}]}))
}

fn dynamic(count: usize) -> Vec<Change> {
    (1..=count).map(|n| create(json!({"name": format!("s{n}")}))).collect()
}

/// Returns services whose VIPs end in `last_bytes`.
fn fixed(last_bytes: impl IntoIterator<Item = u8>) -> Vec<Change> {
    let service = |last: u8| {
        let vip = json!({"addresses": [format!("10.9.0.{last}")]});
        create(json!({"name": format!("fixed{last}"), "vip": vip}))
    };
    last_bytes.into_iter().map(service).collect()
}

fn create(mut service: Value) -> Change {
    service["network"] = json!("app");
    Change::CreateService(from_value(service).unwrap())
}

/// Sends `batch` to host 1, and returns the number of changes that it has made.
fn send(hosts: &mut Hosts, batch: Batch) -> usize {
    hosts.ask(1, batch.request).unwrap().value().unwrap()
}

/// Sends batches to host 1 until it has made all `changes`, as `weft apply` does.
fn send_all(hosts: &mut Hosts, mut changes: &[Change]) {
    while let Some(batch) = Batch::first_of(changes) {
        let made = send(hosts, batch);
        assert_ne!(made, 0, "refused: {:?}", changes[0]);
        changes = &changes[made..];
    }
}

/// Returns the number of leading `changes` that a dry run on host 1 accepts.
fn dry_run(hosts: &mut Hosts, changes: &[Change]) -> usize {
    let mut copy = DryRun::new(hosts.fork(1));
    let mut accepted = 0;
    while let Ok(count @ 1..) = copy.advance(&changes[accepted..], &|_| None) {
        accepted += count;
    }
    accepted
}
