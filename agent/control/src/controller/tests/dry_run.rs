//! A dry run refuses the same changes as the controller that it copies.

use serde_json::{Value, from_value, json};

use super::{hosts::Hosts, *};
use crate::apply::Change;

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

fn service(mut fields: Value) -> Value {
    fields.as_object_mut().unwrap().entry("network").or_insert(json!("app"));
    json!({"create_service": fields})
}

fn scan(work: KernelWork) -> Option<KernelResult> {
    let KernelWork::ScanPorts { request, ports } = work else { return None };
    Some(KernelResult::PortsScanned { request, ports, taken: BTreeMap::new() })
}
