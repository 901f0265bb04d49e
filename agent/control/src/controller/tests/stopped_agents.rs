//! A host that is up without its agent receives no records.

use serde_json::json;

use super::{hosts::*, *};

#[test]
fn removal_is_retained_for_stopped_agent() {
    let mut hosts = Hosts::new(2);
    hosts.create_network(2, json!({"name": "app"}));
    hosts.create_network(2, json!({"name": "old"}));
    hosts.ask(2, create_service("app", "db", "none")).unwrap();
    hosts.stop_agent(2);
    hosts.idle(70);
    hosts.ask(1, remove_service("db")).unwrap();
    hosts.ask(1, remove_network("old")).unwrap();
    hosts.idle(70);
    hosts.stop(2);
    hosts.idle(3 * DAY);
    hosts.start(2);
    for n in [1, 2] {
        assert_eq!(hosts.declarations(n), ["app".to_owned()].into(), "host {n}");
    }
}

#[test]
fn old_tombstone_spares_network_that_was_created_again() {
    let mut hosts = Hosts::new(1);
    let first = hosts.create_network(1, json!({"name": "app"}));
    hosts.start(2);
    hosts.idle(70);
    hosts.ask(2, remove_network("app")).unwrap();
    // Host 2 still publishes the tombstone when its absence is noticed, long after the removal.
    hosts.idle(60);
    hosts.stop_agent(2);
    hosts.idle(70);
    hosts.stop(2);
    hosts.idle(3 * DAY);
    let second = hosts.create_network(1, json!({"name": "app"}));
    assert_ne!(first, second);
    hosts.start(2);
    for n in [1, 2] {
        assert!(hosts.cluster(n).network(second).is_some(), "host {n}");
    }
}

#[test]
fn stopped_agent_is_neither_keeper_nor_block_owner() {
    let mut hosts = Hosts::new(5);
    let app = hosts.create_network(1, json!({"name": "app"}));
    hosts.ask(1, create_service("app", "db", "none")).unwrap();
    let owners = hosts.cluster(1).network(app).unwrap().lenders.clone();
    let owners: Vec<u8> = owners.iter().map(|id| id.as_bytes()[0]).collect();
    owners[..3].iter().for_each(|n| hosts.stop_agent(*n));
    assert!(hosts.members().all(|member| member.services.contains_key(&app)));

    let n = owners[3];
    let running: BTreeSet<_> = hosts.numbers().into_iter().map(node_id).collect();
    assert_eq!(hosts.cluster(n).space_view(app).live, running);
    let new = hosts.create_network(n, json!({"name": "new"}));
    let owners = hosts.cluster(n).network(new).unwrap().lenders.clone();
    assert_eq!(BTreeSet::from_iter(owners), running);
}
