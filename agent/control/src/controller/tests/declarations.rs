//! Declarations outlive hosts, and removals outlive absences.

use serde_json::json;

use super::{hosts::*, *};

fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.map(String::from).into()
}

/// Declares the network `app` with the service `db` and a policy on host 1.
fn declare(hosts: &mut Hosts) -> (NetworkId, weft_model::Label) {
    let app = hosts.create_network(1, json!({"name": "app"}));
    hosts.ask(1, create_service("app", "db", "auto")).unwrap();
    match hosts.ask(1, add_policy("app", json!({"action": "allow"}))) {
        Ok(Answer::Policy(policy)) => (app, policy),
        other => panic!("{other:?}"),
    }
}

#[test]
fn repeated_removal_spares_the_bound_service() {
    let mut hosts = Hosts::new(1);
    hosts.create_network(1, json!({"name": "app"}));
    let bound = crate::binding::tests::record("web.shop");
    for name in ["web", bound.as_str()] {
        hosts.ask(1, create_service("app", name, "auto")).unwrap();
    }

    hosts.ask(1, remove_service("web")).unwrap();
    let refusal = hosts.ask(1, remove_service("web")).unwrap_err();

    assert!(refusal.message.contains("to remove web.shop"), "{refusal}");
    hosts.ask(1, remove_service(bound.as_str())).unwrap();
}

fn tombstones(hosts: &Hosts) -> usize {
    let count = |member: &Member| {
        let services = member.services.values().flat_map(BTreeMap::values);
        let networks = member.networks.values();
        services.filter(|record| record.defined().is_none()).count()
            + networks.filter(|record| !matches!(record, NetworkRecord::Defined(_))).count()
    };
    hosts.members().map(count).sum()
}

#[test]
fn learning_expires_without_its_author() {
    let mut hosts = Hosts::new(2);
    let app = hosts.create_network(1, json!({"name": "app"}));
    let policy = json!({"action": "allow", "from": {"name": "api"}, "learn_until": hosts.now + 60});
    let change = json!({"add_policy": {"network": "app", "owner": "shop", "policy": policy}});
    let change: crate::apply::Change = serde_json::from_value(change).unwrap();
    hosts.ask(1, change.into()).unwrap();
    hosts.stop_agent(1);
    for (seconds, count) in [(59, 1), (1, 0)] {
        hosts.idle(seconds);
        assert_eq!(hosts.cluster(2).policies(app).count(), count);
    }
}

#[test]
fn declarations_survive_replacement_of_every_host() {
    let mut hosts = Hosts::new(1);
    let (app, _) = declare(&mut hosts);
    let vips = |hosts: &Hosts, n| hosts.cluster(n).services(app).next().unwrap().vips.to_vec();
    let expected = (hosts.declarations(1), vips(&hosts, 1));
    assert_eq!((expected.0.len(), expected.1.len()), (3, 1));
    for n in 2..=4 {
        hosts.start(n);
        hosts.remove(n - 1);
        hosts.stop_all();
        hosts.idle(400 * DAY);
        hosts.start(n);
        hosts.idle(70);
        assert_eq!((hosts.declarations(n), vips(&hosts, n)), expected, "host {n}");
    }
}

#[test]
fn large_cluster_keeps_few_copies_and_replaces_lost_ones() {
    let mut hosts = Hosts::new(12);
    let (app, _) = declare(&mut hosts);
    let expected = hosts.declarations(1);
    let holders = |hosts: &Hosts| -> Vec<u8> {
        let has_service =
            |member: &&Member| member.services.get(&app).is_some_and(|all| !all.is_empty());
        hosts.members().filter(has_service).map(|member| member.id.as_bytes()[0]).collect()
    };
    let first = holders(&hosts);
    assert!((3..=4).contains(&first.len()), "{first:?}");
    for n in &first {
        hosts.stop(*n);
    }
    assert_eq!(holders(&hosts).len(), 3);
    assert_eq!(hosts.declarations(hosts.numbers()[0]), expected);

    // The substitutes drop their copies once the keepers are back.
    first.iter().for_each(|n| hosts.start(*n));
    hosts.idle(70);
    assert_eq!(holders(&hosts), first);
}

#[test]
fn returning_host_revives_nothing() {
    let mut hosts = Hosts::new(3);
    let (_, name) = declare(&mut hosts);
    hosts.create_network(1, json!({"name": "gone"}));
    hosts.stop(1);
    hosts.idle(2 * DAY);
    hosts.ask(2, remove_service("db")).unwrap();
    hosts.ask(2, Request::RemovePolicy { network: "app".into(), name }).unwrap();
    hosts.ask(2, remove_network("gone")).unwrap();
    // The tombstones survive time, a restart and the loss of their writer.
    hosts.idle(200 * DAY);
    hosts.remove(2);
    hosts.stop_all();
    hosts.start(3);
    hosts.idle(200 * DAY);
    hosts.start(1);
    for n in [1, 3] {
        assert_eq!(hosts.declarations(n), names(["app"]), "host {n}");
    }

    hosts.idle(70);
    hosts.idle(70);
    assert_eq!(tombstones(&hosts), 0);
    assert!(hosts.disk(3).absent.is_empty());
    assert_eq!(hosts.declarations(1), names(["app"]));
}

#[test]
fn churn_during_absence_leaves_only_retained_tombstones() {
    let mut hosts = Hosts::new(2);
    declare(&mut hosts);
    hosts.stop(1);
    hosts.idle(DAY);
    hosts.ask(2, remove_service("db")).unwrap();
    for n in 0..5 {
        let name = format!("job{n}");
        hosts.create_network(2, json!({"name": name}));
        hosts.ask(2, create_service("app", &name, "none")).unwrap();
        hosts.ask(2, remove_service(&name)).unwrap();
        hosts.ask(2, remove_network(&name)).unwrap();
    }
    assert_eq!(tombstones(&hosts), 11);
    hosts.idle(3 * DAY);
    assert_eq!(tombstones(&hosts), 1);
    hosts.remove(1);
    assert_eq!(tombstones(&hosts), 0);
}

#[test]
fn tombstone_limit_keeps_newest() {
    let mut hosts = Hosts::new(1);
    let app = hosts.create_network(1, json!({"name": "app"}));
    hosts.stop(1);
    let tombstone = |n: u64| {
        let name: weft_model::Label = format!("s{n:04}").parse().unwrap();
        let (revision, state) = (1_799_990_000 + n, weft_model::ServiceState::Removed);
        (
            name.clone(),
            weft_model::ServiceRecord { name, revision, writer: node_id(1), state, history: None },
        )
    };
    hosts.disk(1).services.records.insert(app, (0..1074).map(tombstone).collect());
    hosts.start(1);
    hosts.idle(70);
    assert_eq!(hosts.disk(1).services.records[&app], (50..1074).map(tombstone).collect());
}

#[test]
fn concurrent_service_undoes_automatic_removal() {
    let mut hosts = Hosts::new(2);
    let app = hosts.create_network(1, json!({"name": "app", "options": {"transient": "true"}}));
    hosts.ask_quietly(1, Request::EndNetwork(app));
    assert_eq!(hosts.declarations(1), names([]));
    hosts.ask(2, create_service("app", "db", "none")).unwrap();
    hosts.idle(70);
    assert_eq!(hosts.declarations(1), names(["app", "db"]));

    // Host 2 misses the removal of the service, so the network must keep its tombstone.
    hosts.stop(2);
    hosts.ask(1, remove_service("db")).unwrap();
    hosts.ask(1, Request::EndNetwork(app)).unwrap();
    hosts.start(2);
    assert_eq!(hosts.declarations(2), names(["app"]));
    hosts.idle(70);
    hosts.ask(1, Request::EndNetwork(app)).unwrap();
    assert_eq!(hosts.declarations(2), names([]));
}

#[test]
fn learning_policy_is_removed_when_it_expires() {
    let mut hosts = Hosts::new(3);
    let app = hosts.create_network(1, json!({"name": "app"}));
    let learn = |until: u64| {
        add_policy(
            "app",
            json!({"action": "allow", "from": {"name": "wiki"}, "learn_until": until}),
        )
    };
    let now = hosts.now;
    assert!(hosts.ask(1, learn(now)).is_err() && hosts.ask(1, learn(now + 8 * 86_400)).is_err());
    hosts.ask(1, learn(now + 100)).unwrap();
    hosts.stop(1);
    hosts.idle(60);
    assert_eq!(hosts.cluster(2).policies(app).count(), 1);
    hosts.idle(60);
    assert_eq!(hosts.cluster(2).policies(app).count(), 0);
    assert!(!hosts.cluster(3).policy_records(app).any(crate::records::merge::has_conflict));
}
