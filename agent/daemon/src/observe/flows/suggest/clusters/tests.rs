use serde_json::{Value, json};
use weft_api::types::Suggestion;
use weft_control::fixture::network;

use super::*;
use crate::observe::flows::{
    fixture::{ip, snapshot},
    suggest::{
        Hints, named, suggest,
        tests::{lines, observed},
    },
};

/// Each container is `NAME IMAGE COMMAND PORT…`, from address 2 on. A flow can end in `open`.
fn suggested(
    containers: &[&str],
    flows: &[&str],
    policies: &[(&str, Value)],
    cluster: &str,
) -> Suggestion {
    let words = Vec::from_iter(containers.iter().map(|it| Vec::from_iter(it.split(' '))));
    let (snapshot, app) =
        (snapshot(&Vec::from_iter(words.iter().map(|it| it[0])), policies), network(1, "app"));
    let mut hints = Hints::default();
    for endpoint in snapshot.cluster.endpoints(app.id).map(|it| it.endpoint) {
        let own = words.iter().find(|it| it[0] == endpoint.name.as_str()).unwrap();
        let outbound = flows.iter().filter_map(|flow| match Vec::from_iter(flow.split(' '))[..] {
            [from, to, port, "open"] if endpoint.ips().any(|it| it == ip(from)) => {
                Some(((ip(to), port.parse().unwrap()).into(), 1))
            }
            _ => None,
        });
        let ports = own[3..].iter().filter_map(|it| policy_port("tcp", it.parse().ok())).collect();
        let image = (own[1] != "?").then(|| own[1].to_owned());
        hints.servers.insert(
            endpoint.id,
            Server { image, command: own[2].parse().ok(), ports, outbound: outbound.collect() },
        );
    }
    hints
        .named
        .extend((!cluster.is_empty()).then(|| named(&snapshot.cluster, &[&app], cluster).unwrap()));
    suggest(&snapshot.cluster, &[&app], &observed(&snapshot, flows), &hints)
}

/// Returns the clusters. A possible one ends in `?`.
fn found(containers: &[&str], flows: &[&str]) -> String {
    let all = suggested(containers, flows, &[], "").clusters;
    let all = all.iter().map(|it| it.members.join(",") + if it.certain { "" } else { "?" });
    Vec::from_iter(all).join(" ").replace(".p", "")
}

const PAIR: [&str; 4] =
    ["p-a-1 store 1 70", "p-b-1 store 1 70", "p-worker-1 store 1 70", "p-app-1 app 1"];
const NUMBERED: [&str; 3] = ["p-pg1-1 pg 1 70", "p-pg2-1 pg 1 70 40001", "p-pg3-1 pg 1 70"];

#[test]
fn members_are_recognised_in_any_role() {
    assert_eq!(found(&PAIR, &["2 3 70", "3 2 70"]), "a,b");
    assert_eq!(found(&PAIR, &["2 3 70 open", "3 4 70 open", "4 2 71"]), "a,b,worker");
    assert_eq!(found(&["p-db-1 db 1 70", "p-db-2 db 1 70"], &["2 3 70 open"]), "db");
    assert_eq!(found(&NUMBERED, &["3 2 70 open", "4 2 70 open", "4 3 70 open"]), "pg1,pg2,pg3");
    let all = [&NUMBERED[..], &["p-lock-1 lock 2 71", "p-lock-2 lock 2 71"]].concat();
    let flows =
        ["2 5 71 open", "3 5 71 open", "4 6 71 open", "5 6 71", "3 2 70 open", "4 2 70 open"];
    assert_eq!(found(&all, &flows), "lock pg1,pg2,pg3");
    assert_eq!(found(&all, &flows[1..]), "lock pg1,pg2,pg3?");

    let all = [
        "p-main-1 kv 1 70",
        "p-copy-1 kv 2 70",
        "p-mon-1 kv 3 71",
        "p-mon-2 kv 3 71",
        "p-mon-3 kv 3 71",
    ];
    let flows = [
        "4 3 70 open",
        "5 3 70 open",
        "6 3 70 open",
        "4 2 70 open",
        "5 2 70 open",
        "6 2 70 open",
        "3 2 70 open",
        "4 5 71",
    ];
    assert_eq!(found(&all, &flows), "copy,main mon");
    assert_eq!(found(&all, &flows[1..]), "mon copy,main?");
    let gateway = all.map(|it| it.replace("kv 3", "gateway 3"));
    assert_eq!(found(&gateway.each_ref().map(String::as_str), &flows), "mon copy,main?");
}

#[test]
fn lookalikes_are_not_members() {
    let both = ["2 3 70 open", "3 2 70 open"];
    for other in [
        "p-b-1 store 1",
        "p-b-1 store 1 70 71",
        "p-b-1 other 1 70",
        "q-b-1 store 1 70",
        "b store 1 70",
    ] {
        assert_eq!(found(&[PAIR[0], other], &both), "", "{other}");
    }
    assert_eq!(found(&["p-a-1 store 1", "p-b-1 store 1"], &both), "");
    assert_eq!(found(&["p-a-1 ? 1 70", "p-b-1 ? 1 70"], &both), "a,b?");
    assert_eq!(found(&PAIR, &["2 3 70 open", "5 2 70 open", "5 3 70 open"]), "a,b?");
    assert_eq!(found(&PAIR, &["2 3 70", "3 2 70 denied"]), "a,b?");
    assert_eq!(found(&PAIR, &[both[0], both[1], "4 2 70 open", "4 3 70 open"]), "a,b a,b,worker?");
    assert_eq!(found(&NUMBERED, &["3 2 70 open"]), "pg1,pg2?");
    assert_eq!(found(&PAIR, &["2 3 70 open", "3 2 22"]), "a,b?");
    // The fixture publishes a port of `db`, so only a socket shows that a call was direct.
    assert_eq!(found(&["p-db-1 db 1 80", "p-db-2 db 1 80"], &["2 3 80", "3 2 80"]), "");
    let scan = Vec::from_iter((60..=70).map(|port| format!("2 3 {port}")));
    assert_eq!(found(&PAIR, &Vec::from_iter(scan.iter().map(String::as_str))), "");
}

#[test]
fn cluster_opens_its_members_and_its_clients_ports_only() {
    let allows = |flows: &[&str], policies: &[(&str, Value)], cluster| {
        let all = lines(&suggested(&PAIR, flows, policies, cluster));
        let all = BTreeSet::from_iter(all.iter().filter_map(|it| it.strip_prefix("allow ")));
        Vec::from_iter(all).join(", ").replace(".p", "")
    };
    let (flows, whole) = (["3 2 70", "2 3 70", "5 2 70"], "a a, a b, app a 70, app b 70, b a, b b");
    assert_eq!(allows(&flows, &[], ""), whole);
    assert_eq!(allows(&flows[1..], &[], ""), "a b 70, app a 70");
    assert_eq!(allows(&flows[1..], &[], "a,b.p"), whole);
    let explicit =
        ("deny-1", json!({"action": "deny", "from": {"name": "app"}, "to": {"name": "b"}}));
    assert_eq!(allows(&flows, &[explicit], "a,b"), whole.replace("app b 70, ", ""));
    let default = [("deny-1", json!({"action": "deny"}))];
    assert_eq!(allows(&flows, &default, ""), "");
    assert_eq!(allows(&["3 2 70 learnt", "2 3 70 learnt", "5 2 70 learnt"], &default, ""), whole);
}

#[test]
fn named_cluster_needs_running_services_of_one_project() {
    let cluster = snapshot(&["p-a-1", "p-b-1", "q-b-1"], &[]).cluster;
    for text in ["a,b", "a,c", "*", "a,", "a.p,b.q"] {
        assert!(named(&cluster, &[&network(1, "app")], text).is_err(), "{text}");
    }
}
