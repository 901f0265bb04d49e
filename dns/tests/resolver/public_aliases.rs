//! An alias such as `shop.example` overrides only the addresses of the real site, and only while a
//! container has it.

use std::{assert_matches, sync::Arc};

use domain::base::Rtype;
use weft_dns::{Directory, Entry, NameHistory, Reply};
use weft_model::{Endpoint, Labels};

use crate::fixture::*;

const DAY: u64 = 24 * 60 * 60;

fn proxy(aliases: &[&str], labels: &[(&str, &str)]) -> Endpoint {
    let labels: Labels = labels.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    let aliases = aliases.iter().map(|alias| alias.parse().unwrap()).collect();
    Endpoint { aliases, labels, ..endpoint(0x51, "proxy", &["10.33.0.2"]) }
}

fn site() -> Entry {
    Entry::member(&proxy(&["shop.example"], &[]))
}

/// Returns the fixture, with only `entries` on the network `back`.
fn directory_with(entries: Vec<Entry>) -> Directory {
    let mut directory = directory();
    directory.networks.insert(network(BACK), names("back", false, &["10.33.0.0/24"], entries));
    directory
}

fn resolve(directory: &Directory, name: &str, rtype: Rtype) -> String {
    line(&ask(&query(name, rtype), directory, BACK, "10.33.0.200"))
}

/// Returns the directory that is served at `now`, if the network then has `entries`.
fn served(history: &mut NameHistory, entries: Vec<Entry>, now: u64) -> Directory {
    let mut directory = directory_with(entries);
    history.follow(&mut directory, now);
    directory
}

#[test]
fn other_records_are_forwarded_unless_they_name_another_server() {
    let mut history = NameHistory::default();
    let unreachable = Entry { addresses: Vec::new(), ..site() };
    for (entries, address) in [
        (vec![site()], "10.33.0.2"),
        (vec![unreachable], "NODATA shop.example"),
        (vec![], "NODATA shop.example"),
    ] {
        let directory = served(&mut history, entries, 0);
        for (name, rtype, expected) in [
            ("shop.example", Rtype::A, address),
            ("shop.example", Rtype::ANY, address),
            ("shop.example", Rtype::AAAA, "NODATA shop.example"),
            ("shop.example", Rtype::MX, "NODATA shop.example"),
            ("shop.example", Rtype::HTTPS, "NODATA shop.example"),
            ("_8443._https.shop.example", Rtype::HTTPS, "NODATA _8443._https.shop.example"),
            ("_dns.shop.example", Rtype::SVCB, "NODATA _dns.shop.example"),
            ("shop.example", Rtype::SOA, "forward"),
            ("shop.example", Rtype::NS, "forward"),
            ("Shop.Example", Rtype::TXT, "forward"),
            ("shop.example", Rtype::CAA, "forward"),
            ("_acme-challenge.shop.example", Rtype::TXT, "forward"),
            ("_submission._tcp.shop.example", Rtype::SRV, "forward"),
            ("_25._tcp.shop.example", Rtype::TLSA, "forward"),
            ("www.shop.example", Rtype::A, "forward"),
            ("www.shop.example", Rtype::HTTPS, "forward"),
        ] {
            assert_eq!(resolve(&directory, name, rtype), expected, "{name} {rtype}");
        }
        for name in ["shop.example.back", "shop.example.weft.internal"] {
            assert_ne!(resolve(&directory, name, Rtype::TXT), "forward", "{name}");
        }
    }
}

#[test]
fn upstream_cannot_deny_that_the_alias_exists() {
    let packet = query("shop.example", Rtype::TXT);
    let reply = ask(&packet, &directory_with(vec![site()]), BACK, "10.33.0.200");
    assert_matches!(reply, Reply::Forward(forward) if forward.name_exists);
}

#[test]
fn internal_network_forwards_nothing() {
    let mut directory = directory();
    directory.networks.insert(network(BACK), names("back", true, &[], vec![site()]));
    assert_eq!(resolve(&directory, "shop.example", Rtype::TXT), "NODATA");
    assert_eq!(resolve(&directory, "_25._tcp.shop.example", Rtype::TLSA), "NXDOMAIN");
}

#[test]
fn only_the_users_own_dotted_names_leave_the_cluster() {
    let compose =
        &[("com.docker.compose.project", "Shop"), ("com.docker.compose.service", "my.web")][..];
    let nomad =
        &[("com.hashicorp.nomad.job_id", "shop"), ("com.hashicorp.nomad.namespace", "qa")][..];
    let swarm = &[("com.docker.swarm.service.name", "web")][..];
    for (name, labels, leaves) in [
        ("www", &[][..], false),
        ("db.corp.internal", &[], false),
        ("printer.local", &[], false),
        ("db.shop", compose, false),
        ("web.shop", compose, false),
        ("my.web.shop", compose, false),
        ("shop-my.web-1", compose, false),
        ("shop_my.web_1", compose, false),
        ("db.shop", nomad, false),
        ("db.shop.qa", nomad, false),
        ("api.v1.shop", nomad, false),
        ("api.v1.shop.qa", nomad, false),
        ("web.1.x0kq4rjm2v7cslb9e8h3tyz5a", swarm, false),
        ("db.shop", &[], true),
        ("shoes.shop", compose, true),
        ("shoes.shop", nomad, true),
        ("web.example", swarm, true),
    ] {
        let aliases = ["web", "my.web", "api.v1.shop.qa", name];
        let endpoint = Endpoint { service: "db".parse().ok(), ..proxy(&aliases, labels) };
        let mut history = NameHistory::default();
        let running = served(&mut history, vec![Entry::member(&endpoint)], 0);
        assert_eq!(resolve(&running, name, Rtype::TXT) == "forward", leaves, "{name}");
        assert_ne!(resolve(&running, "tasks.db", Rtype::TXT), "forward");

        served(&mut history, vec![], 0);
        let later = served(&mut history, vec![], DAY - 1);
        assert_eq!(resolve(&later, name, Rtype::A) == "forward", leaves, "{name}");
    }
}

#[test]
fn alias_that_is_also_a_cluster_name_stays_inside() {
    let aliases = ["db.shop", "proxy.back", "proxy.cluster.example"];
    let service = Entry::new(vec!["db.shop".parse().unwrap()], Vec::new());
    let mut directory = Directory::new("cluster.example".parse().unwrap());
    directory.networks =
        directory_with(vec![Entry::member(&proxy(&aliases, &[])), service]).networks;
    for name in aliases {
        assert!(resolve(&directory, name, Rtype::TXT).starts_with("NODATA"), "{name}");
    }
}

#[test]
fn alias_returns_a_minute_after_its_last_container() {
    let mut history = NameHistory::default();
    let address = |directory: &Directory| resolve(directory, "shop.example", Rtype::A);
    let release = |directory: &Directory| {
        directory.public_alias_release(network(BACK), &"shop.example".parse().unwrap())
    };

    // A replacement ends the wait, and keeps the name even if it has no usable address.
    served(&mut history, vec![site()], 0);
    assert_eq!(release(&served(&mut history, vec![], 10)), Some(70));
    for now in [20, 1000] {
        let directory = served(&mut history, vec![Entry { addresses: Vec::new(), ..site() }], now);
        assert_eq!(address(&directory), "NODATA shop.example");
        assert_eq!(release(&directory), None);
    }

    served(&mut history, vec![], 2000);
    assert_eq!(history.next_expiry(), Some(2060));
    assert_eq!(address(&served(&mut history, vec![], 2059)), "NODATA shop.example");

    let released = served(&mut history, vec![], 2060);
    assert_eq!(address(&released), "forward");
    assert_eq!(resolve(&released, "shop.example", Rtype::MX), "forward");
    assert_ne!(resolve(&released, "shop.example.back", Rtype::A), "forward");
}

#[test]
fn wait_begins_when_the_agent_starts() {
    let mut history = NameHistory::default();
    served(&mut history, vec![site()], 0);

    let mut restarted = NameHistory::new(history.remembered(0), 3600);
    let mut waiting = served(&mut restarted, vec![], 3659);
    assert_eq!(resolve(&waiting, "shop.example", Rtype::A), "NODATA shop.example");
    assert_eq!(resolve(&waiting, "shop.example", Rtype::TXT), "forward");
    waiting.incomplete = true;
    assert_eq!(resolve(&waiting, "shop.example", Rtype::A), "wait");

    let released = served(&mut restarted, vec![], 3660);
    assert_eq!(resolve(&released, "shop.example", Rtype::A), "forward");
}

#[test]
fn reservation_from_the_previous_release_does_not_prolong_the_wait() {
    let reserved = [("example.shop".to_owned(), DAY)].into();
    let mut history = NameHistory::new([(network(BACK), Arc::new(reserved))].into(), 0);
    served(&mut history, vec![site()], 0);
    served(&mut history, vec![], 10);
    assert_eq!(resolve(&served(&mut history, vec![], 70), "shop.example", Rtype::A), "forward");
}
