use serde_json::{Value, json};
use weft_control::{Snapshot, apply::of_policy, fixture::network, request::PolicyFields};

use super::*;
use crate::{
    api::types::Flow,
    observe::flows::{
        fixture::{HOST, ip, snapshot},
        verdicts::{broken, end, judge},
    },
};

/// The containers at the addresses 2 to 6.
const CONTAINERS: [&str; 5] = ["shop-db-1", "shop-app-1", "shop-app-2", "blog-app-1", "app"];
const DENIALS: [&str; 2] = ["deny", "deny 0.0.0.0/0,::/0"];

#[test]
fn policies_name_services_and_domains() {
    let flows = [
        "3 2 5432",
        "4 2 6379",
        "3 203.0.113.7 443 api.example.com",
        "4 203.0.113.8 443 api.example.com",
        "3 203.0.113.9 25",
        "2 203.0.113.9 25 *.example.com",
    ];
    let audit = ("deny-1", json!({"action": "deny", "audit": true}));
    let suggestion = suggested(&[audit], &flows);
    let expected = [
        "allow app.shop db.shop 5432,6379",
        "allow app.shop api.example.com 443",
        "allow app.shop 203.0.113.9/32 25",
        "allow db.shop 203.0.113.9/32 25",
    ];
    assert_eq!(lines(&suggestion), [&expected[..], &DENIALS].concat());
    assert_eq!(suggestion.policies[0].evidence.unwrap().count, 2);
    assert_eq!((suggestion.audits.len(), suggestion.omitted.len()), (1, 0));
}

#[test]
fn applied_suggestion_breaks_nothing_and_is_repeated() {
    let by_range = json!({"action": "allow", "to_cidr": ["198.51.100.0/24"]});
    let by_replica = json!({"action": "allow", "from": {"name": "shop-app-1"}});
    let mut policies = vec![("allow-1", by_range), ("allow-2", by_replica)];
    let flows = [
        "3 2 5432",
        "3 203.0.113.7 443 api.example.com",
        "3 198.51.100.7 443 mirror.example.com",
        &format!("3 {HOST} 8080 shop.example.com"),
        "2 198.51.100.7 443 mirror.example.com",
    ];
    let (before, first) =
        (observed(&snapshot(&CONTAINERS, &policies), &flows), suggested(&policies, &flows));
    assert!(lines(&first).contains(&"allow app.shop db.shop 5432".to_owned()));
    assert!(!lines(&first).iter().any(|line| line.starts_with("allow db.shop")));

    let new = first.policies.iter().filter(|it| it.existing.is_none()).enumerate();
    let new = new.map(|(n, it)| {
        let fields = PolicyFields::serialize(&it.policy, serde_json::value::Serializer).unwrap();
        (format!("allow-0{n}-{}", first.owner), fields)
    });
    let new: Vec<_> = new.collect();
    policies.extend(new.iter().map(|(name, fields)| (name.as_str(), fields.clone())));
    assert_eq!(broken(before, &snapshot(&CONTAINERS, &policies).cluster).flows, []);
    let second = suggested(&policies, &flows);
    assert!(second.policies.iter().all(|it| it.existing.is_some()), "{:?}", lines(&second));
    assert_eq!(second.policies.len(), first.policies.len());
}

#[test]
fn unsafe_flows_are_omitted() {
    let deny = |fields: Value| vec![("deny-1", fields)];
    let scan: Vec<_> = (1..=65).map(|port| format!("3 2 {port}")).collect();
    for (policies, flows, reason, breaks) in [
        (vec![], vec!["9 2 80"], "10.1.0.9 is not known", true),
        (vec![], vec!["3 9 80"], "10.1.0.9 is not known", true),
        (vec![], vec!["3 2 icmp"], "all ports", true),
        (vec![], vec!["3 203.0.113.53 53"], "outside DNS server", true),
        (
            vec![
                ("allow-1", json!({"action": "allow", "from": {"name": "shop-app-1"}})),
                ("deny-1", json!({"action": "deny"})),
            ],
            vec!["3 2 80"],
            "allow-1 names one replica",
            false,
        ),
        (vec![], vec!["6 2 80"], "app also matches", true),
        (vec![], scan.iter().map(String::as_str).collect(), "port scan", true),
        (vec![], vec!["5 2 80 denied"], "every attempt was denied", false),
        (deny(json!({"action": "deny"})), vec!["3 2 80"], "override policy deny-1", false),
        (
            deny(json!({"action": "deny", "from": {"name": "shop-app-2"}})),
            vec!["3 2 80"],
            "override policy deny-1",
            true,
        ),
        (
            deny(json!({"action": "deny", "to_cidr": ["203.0.113.8/32"]})),
            vec!["3 203.0.113.7 443 api.example.com", "3 203.0.113.8 443 api.example.com"],
            "override policy deny-1",
            true,
        ),
    ] {
        let suggestion = suggested(&policies, &flows);
        let mut new = suggestion.policies.iter().filter(|it| it.existing.is_none());
        assert!(new.all(|it| it.policy.action == PolicyAction::Deny), "{flows:?}");
        let [omitted] = &suggestion.omitted[..] else { panic!("{:?}", suggestion.omitted) };
        assert!(omitted.reason.contains(reason) && omitted.breaks == breaks, "{omitted:?}");
    }
}

#[test]
fn names_that_change_with_each_run_are_reported() {
    let snapshot = snapshot(&["shop-db-1", "quirky_turing", "backup"], &[]);
    let mut report = observed(&snapshot, &["3 2 80", "4 2 80", "4 2 81"]);
    report.flows[2].source_selector =
        Some("run,com.hashicorp.nomad.job_id=shop/periodic-17".into());
    let suggestion = suggest(&snapshot.cluster, &network(1, "app"), &report);
    assert_eq!(suggestion.generated_names, ["quirky_turing".parse::<Label>().unwrap()]);
    assert!(matches!(&suggestion.omitted[..], [one] if one.reason.contains("Nomad")));
}

#[test]
fn policy_of_another_file_is_relied_on_but_not_copied() {
    let allow = json!({"action": "allow", "to": {"name": "db"}});
    let suggestion = suggested(&[("allow-1-platform", allow)], &["3 2 5432"]);
    assert_eq!(lines(&suggestion), DENIALS);
    assert!(suggestion.omitted.is_empty());
}

#[test]
fn dry_run_lists_flows_of_exited_containers() {
    let before = snapshot(&CONTAINERS, &[]);
    let mut report = observed(&before, &["3 2 5432", "5 2 5432", "9 2 80", "3 203.0.113.7 443"]);
    report.exited =
        before.cluster.endpoints(network(1, "app").id).map(|it| it.endpoint.clone()).collect();
    let deny =
        json!({"action": "deny", "from": {"labels": {"com.docker.compose.project": "blog"}}});
    let flows = broken(report, &snapshot(&[], &[("deny-1", deny)]).cluster).flows;
    let found: Vec<_> =
        flows.iter().map(|it| (it.source_selector.as_deref(), it.current_verdict)).collect();
    assert_eq!(found, [(Some("app.blog"), Some(FlowVerdict::Denied)), (None, None)]);
}

fn suggested(policies: &[(&str, Value)], flows: &[&str]) -> Suggestion {
    let snapshot = snapshot(&CONTAINERS, policies);
    suggest(&snapshot.cluster, &network(1, "app"), &observed(&snapshot, flows))
}

/// Builds a report of flows in the form `FROM TO PORT|icmp [DOMAIN|denied]`.
fn observed(Snapshot { cluster, .. }: &Snapshot, flows: &[&str]) -> Observations {
    let app = network(1, "app");
    let side = |text| {
        let mut endpoints = cluster.endpoints(app.id).map(|placed| placed.endpoint);
        end(cluster, &app, ip(text), endpoints.find(|it| it.ips().any(|own| own == ip(text))))
    };
    let mut report = Observations::default();
    for words in flows.iter().map(|text| Vec::from_iter(text.split(' '))) {
        let (port, note) = (words[2].parse().ok(), words.get(3).copied());
        let flow = Flow {
            network: app.name.clone(),
            network_id: app.id,
            source: side(words[0]),
            destination: side(words[1]),
            protocol: port.map_or("icmp", |_| "tcp").into(),
            port,
            verdict: if note == Some("denied") {
                FlowVerdict::Denied
            } else {
                FlowVerdict::Audited
            },
            policy: None,
            node: "h1".parse().unwrap(),
            count: 1,
            idle_seconds: 0,
        };
        let domain = note.filter(|note| note.contains('.')).map(str::to_owned);
        report.flows.push(ObservedFlow { domain, ..flow.into() });
    }
    judge(cluster, &mut report);
    report
}

/// Returns the values of each policy's keys.
fn lines(suggestion: &Suggestion) -> Vec<String> {
    let line = |suggested: &SuggestedPolicy| {
        let values = of_policy(&suggested.policy).0.into_iter().map(|(_, value)| value.to_string());
        Vec::from_iter(values).join(" ").replace(['"', '[', ']'], "")
    };
    suggestion.policies.iter().map(line).collect()
}
