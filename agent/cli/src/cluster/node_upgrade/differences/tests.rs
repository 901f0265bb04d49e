use serde_json::{Value, from_value, json};
use weft_control::fixture::{network, node_id, policy};

use super::*;

#[test]
fn network_without_policies_has_no_differences() {
    assert_eq!(differences(&[]), []);
}

#[test]
fn forwarder_is_named_until_all_sources_may_reach_it() {
    let deny = json!({"action": "deny", "from": {"name": "db"}, "ports": [tcp(22)]});
    let allow = json!({"action": "allow", "to": {"name": "vpn"}});

    let sources = ["db,weft.project=".to_owned()].into();
    let routing = Difference::Routing { forwarder: exact("vpn"), sources };
    assert_eq!(differences(std::slice::from_ref(&deny)), [routing]);
    assert_eq!(differences(&[deny, allow]), []);
}

#[test]
fn exposed_host_keeps_only_the_ports_that_are_open() {
    let from = json!({"name": "db"});
    let deny = json!({"action": "deny", "from": from, "to_cidr": ["192.0.2.0/24"]});
    let no_ssh = json!({"action": "deny", "to": {"name": "h1"}, "ports": [tcp(22)]});
    let to_host = json!({"action": "allow", "from": from, "to_host": true});
    let lost = |ports: &[&str]| Difference::ExposedHost {
        source: exact("db"),
        host: exact("h1"),
        node: "h1".parse().unwrap(),
        ports: ports.iter().map(|range| range.parse().unwrap()).collect(),
    };

    assert_eq!(differences(std::slice::from_ref(&deny)), [lost(&[])]);
    assert_eq!(differences(&[deny.clone(), no_ssh]), [lost(&["1-21", "23-65535", "1-65535/udp"])]);
    assert_eq!(differences(&[deny, to_host]), []);
}

#[test]
fn stopped_job_loses_its_lookups_unless_it_has_egress() {
    let from = json!({"name": "job"});
    let deny = json!({"action": "deny", "from": from, "to_cidr": ["0.0.0.0/0"]});
    let lookups = Difference::Lookups { source: "job".parse().unwrap() };

    assert!(differences(std::slice::from_ref(&deny)).contains(&lookups));
    for (key, value) in [("to_cidr", "198.51.100.0/24"), ("to_domain", "a.test"), ("resolve", "*")]
    {
        let allow = json!({"action": "allow", "from": from, key: [value]});
        assert!(!differences(&[deny.clone(), allow]).contains(&lookups), "{key}");
    }
}

#[test]
fn only_an_allow_on_another_network_keeps_the_lookups() {
    let deny = policy(json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]}));
    let on = |network, policies| {
        NetworkFacts::new(network, policies, vec![endpoint(1, "db", &json!({}))], &BTreeMap::new())
    };
    let allow = policy(json!({"action": "allow", "to_cidr": ["192.0.2.0/24"]}));

    for (policies, expected) in [(vec![], 1), (vec![allow], 0)] {
        let all = [on(network(1, "app"), vec![deny.clone()]), on(network(2, "other"), policies)];
        assert_eq!(find(&all[0], &all).len(), expected);
    }
}

/// Returns the differences for the containers `db` and `vpn`, which forwards, on the exposed h1.
fn differences(policies: &[Value]) -> Vec<Difference> {
    let host = endpoint(1, "h1", &json!({}));
    let exposed = [(host.id, [192, 0, 2, 1].into())].into();
    let endpoints = vec![
        host,
        endpoint(2, "db", &json!({})),
        endpoint(3, "vpn", &json!({"weft.forward": "true"})),
    ];

    let policies = policies.iter().cloned().map(policy).collect();
    let all = [NetworkFacts::new(network(1, "app"), policies, endpoints, &exposed)];
    find(&all[0], &all)
}

fn endpoint(n: u8, name: &str, labels: &Value) -> EndpointStatus {
    let status = json!({
        "id": EndpointId::from([n; 16]), "name": name, "aliases": [], "network": "app",
        "network_id": network(1, "app").id, "node": "h1", "node_id": node_id(1),
        "mac": "02:00:00:00:00:01", "addresses": [format!("10.1.0.{n}/24")], "reachable": true,
        "labels": labels,
    });
    from_value(status).unwrap()
}

fn exact(name: &str) -> Selector {
    format!("{name},weft.project=").parse().unwrap()
}

fn tcp(port: u16) -> Value {
    json!({"protocol": "tcp", "port": port})
}
