//! A dry run refuses the same changes as the controller that it copies.

use serde_json::{Value, from_value, json};
use weft_model::Label;

use super::{hosts::Hosts, *};
use crate::{
    apply::{Batch, Change},
    limits::MAX_POLICIES,
};

#[test]
fn dry_run_predicts_first_refusal() {
    let policy = |action| {
        let policy = json!({"action": action, "audit": true});
        json!({"add_policy": {"network": "app", "owner": "shop", "policy": policy}})
    };
    let port = json!([{"protocol": "tcp", "port": 80, "target": 80}]);
    let published = |name| service(json!({"name": name, "published": port}));
    let plain = |n| service(json!({"name": format!("s{n}")}));
    let gateway = service(json!({"name": "a", "vip": {"addresses": ["10.9.0.1"]}}));
    for (count, changes, refused) in [
        (1, vec![policy("deny"), policy("allow")], Some(2)),
        (1, (0..6).map(plain).collect(), Some(6)),
        (3, (0..1).map(plain).collect(), None),
        (3, vec![published("a"), published("b")], Some(2)),
        (3, vec![gateway], Some(1)),
        (3, vec![service(json!({"name": "a", "network": "missing"}))], Some(1)),
    ] {
        let network = json!({"create_network": {"name": "app", "subnets": ["10.9.0.0/29"]}});
        let changes = [network].into_iter().chain(changes);
        let changes: Vec<Change> = changes.map(|change| from_value(change).unwrap()).collect();
        let mut hosts = Hosts::new(count);
        let mut copy = DryRun::new(hosts.fork(1));
        let predicted = changes.iter().position(|it| copy.change(it.clone(), &scan).is_err());
        assert_eq!(predicted, refused, "{:?}", changes.last());
        assert!(hosts.declarations(1).is_empty());
        for change in &changes[..refused.unwrap_or(changes.len())] {
            hosts.ask(1, change.clone().into()).unwrap();
        }
    }
}

#[test]
fn batches_keep_the_order_and_stop_at_the_limit() {
    let policy = |port| {
        let action = if port <= 10 { "allow" } else { "deny" };
        let ports = json!([{"protocol": "tcp", "port": port}]);
        let policy = json!({"action": action, "ports": ports});
        json!({"add_policy": {"network": "app", "owner": "shop", "policy": policy}})
    };
    let network = json!({"create_network": {"name": "app"}});
    let changes = [network].into_iter().chain((1..=MAX_POLICIES + 5).map(policy));
    let changes: Vec<Change> = changes.map(|change| from_value(change).unwrap()).collect();
    let mut copy = DryRun::new(Hosts::new(1).fork(1));
    let (mut rest, mut counts) = (&changes[..], Vec::new());
    let refusal = loop {
        match copy.advance(rest, &scan) {
            Ok(count) => {
                assert_ne!(count, 0, "the limit was not enforced");
                rest = &rest[count..];
                counts.push(count);
            }
            Err(refusal) => break refusal,
        }
    };
    assert!(refusal.message.contains("has reached the limit"), "{refusal:?}");
    assert_eq!((rest.len(), &counts[..2]), (5, &[1, 10][..]));
    assert!(counts.len() < 16, "{counts:?}");

    let network = copy.cluster().networks().next().unwrap().clone();
    let remove =
        |name: &Label| Change::RemovePolicy { network: network.name.clone(), name: name.clone() };
    let mut removals: Vec<_> =
        copy.cluster().policies(network.id).map(|(name, _)| remove(name)).collect();
    assert_eq!((removals.len(), Batch::first_of(&removals).unwrap().len), (MAX_POLICIES, 10));
    removals.insert(3, removals[0].clone());
    assert_eq!(copy.advance(&removals, &scan).unwrap(), 3);
    assert!(copy.advance(&removals[3..], &scan).is_err());
}

#[test]
fn batched_networks_equal_those_created_one_by_one() {
    let create =
        |n: usize| from_value(json!({"create_network": {"name": format!("n{n}")}})).unwrap();
    // The last change repeats a name. Some of the names lead to the same subnet.
    let changes: Vec<Change> = (0..40).chain([7]).map(create).collect();
    let definitions = |copy: &DryRun| Vec::from_iter(copy.cluster().networks().cloned());

    for count in [1, 3] {
        let mut hosts = Hosts::new(count);
        let mut singly = DryRun::new(hosts.fork(1));
        for change in &changes[..40] {
            singly.change(change.clone(), &scan).unwrap();
        }
        let refusal = singly.change(changes[40].clone(), &scan).unwrap_err();

        let mut batched = DryRun::new(hosts.fork(1));
        assert_eq!(batched.advance(&changes, &scan), Ok(40));
        assert_eq!(batched.advance(&changes[40..], &scan), Err(refusal));
        assert_eq!(definitions(&batched), definitions(&singly));
    }
}

#[test]
fn batch_is_judged_by_the_result_of_its_list() {
    let mut hosts = Hosts::new(1);
    let network: Change = from_value(json!({"create_network": {"name": "app"}})).unwrap();
    hosts.ask(1, network.into()).unwrap();
    let allow = hosts::add_policy("app", json!({"action": "allow"}));
    let Ok(Answer::Policy(name)) = hosts.ask(1, allow) else { panic!("the allow is refused") };

    let deny = json!({"network": "app", "owner": "shop", "policy": {"action": "deny"}});
    let changes: Vec<Change> = from_value(json!([
        {"add_policy": deny},
        {"remove_policy": {"network": "app", "name": name}},
    ]))
    .unwrap();
    let batch = |changes| Batch::first_of(changes).unwrap().request;

    let refusal = DryRun::new(hosts.fork(1)).advance(&changes[..1], &scan).unwrap_err();
    assert!(refusal.message.contains(&format!("within policy {name}")), "{refusal}");
    assert_eq!(hosts.ask(1, batch(&changes[..1])).unwrap_err(), refusal);
    assert_eq!(hosts.ask(1, changes[0].clone().into()).unwrap_err(), refusal);

    assert_eq!(DryRun::new(hosts.fork(1)).advance(&changes, &scan), Ok(1));
    assert!(matches!(hosts.ask(1, batch(&changes)), Ok(Answer::Made(1))));
}

fn service(mut fields: Value) -> Value {
    fields.as_object_mut().unwrap().entry("network").or_insert(json!("app"));
    json!({"create_service": fields})
}

fn scan(work: KernelWork) -> Option<KernelResult> {
    let KernelWork::ScanPorts { request, ports } = work else { return None };
    Some(KernelResult::PortsScanned { request, ports, taken: BTreeMap::new() })
}
