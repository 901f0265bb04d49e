use proptest::{prelude::*, sample};
use serde_json::{Value, json};
use weft_api::types::Queries;
use weft_control::{fixture::network, request::PolicyFields};

use super::*;
use crate::{
    fixture::snapshot,
    verdicts::{broken, end, judge},
};

const CONTAINERS: [&str; 3] = ["shop-app-1", "shop-app-2", "shop-db-1"];
const NAMES: [&str; 4] = ["api.example", "a.cdn.example", "ldap.corp.test", "_sip._tcp.example"];

proptest! {
    /// With the policies that weft adds before it, an allow policy leaves every used name resolving.
    /// A container that already refused names gains none but those of the new policy.
    #[test]
    fn allow_policy_keeps_used_names(
        mut policies in prop::collection::vec(prop_oneof![allow(), deny(), deny()], 0..4),
        new in allow(),
        queries in prop::collection::vec((0..CONTAINERS.len(), sample::select(&NAMES[..])), 0..6),
    ) {
        let (app, before) = (network(1, "app"), cluster(&policies));
        let report = observe(&before, &queries);
        policies.push(new);
        let requested = cluster(&policies);
        let refusals = name_refusals((&before, &requested), &app, &report);
        let kept = refusals.iter().flat_map(|it| &it.policies);
        policies.extend(kept.map(|policy| serde_json::to_value(policy).unwrap()));
        let after = cluster(&policies);
        prop_assert_eq!(broken(report, &after).lookups, []);
        for from in before.endpoints(app.id).map(|placed| placed.endpoint) {
            let refuses = |cluster, name| refusing_name(cluster, &app, from, name).is_some();
            let source = selector_text(&before, from).unwrap();
            let is_warned = refusals.iter().any(|it| it.source == source);
            prop_assert_eq!(is_warned, !refuses(&before, UNLISTED) && refuses(&after, UNLISTED));
            for name in NAMES.into_iter().filter(|_| !is_warned) {
                prop_assert_eq!(refuses(&after, name), refuses(&requested, name));
                prop_assert!(refuses(&before, name) || !refuses(&after, name));
            }
        }
    }
}

#[test]
fn named_members_share_their_lookups() {
    let cluster = cluster(&[json!({"action": "deny", "audit": true})]);
    let report = observe(&cluster, &[(0, NAMES[3])]);
    let members = ["app.shop", "db.shop"].map(str::to_owned);
    let hints = Hints { named: vec![members.clone().into()], ..Hints::default() };
    let draft = json!({
        "network": "app", "owner": "suggested-app", "observed_seconds": 0, "gaps": [],
        "omitted": [], "other_gateway": [], "audits": [],
        "policies": [{"action": "allow", "to_domain": [NAMES[0]]}],
    });

    let suggestion = added_to(serde_json::from_value(draft).unwrap(), &cluster, &report, &hints);

    let resolving = suggestion.policies.iter().filter(|entry| entry.policy.resolves(NAMES[3]));
    assert_eq!(resolving.map(|entry| entry.policy.from.to_string()).collect::<Vec<_>>(), members);
}

#[test]
fn suggestion_lists_the_names_that_it_would_refuse() {
    let queries = [(0, NAMES[0]), (0, NAMES[3]), (1, NAMES[2]), (1, "*.example")];
    let before = cluster(&[json!({"action": "deny", "audit": true})]);
    let from = json!({"name": "app"});
    let suggestion: Suggestion = serde_json::from_value(json!({
        "network": "app", "owner": "suggested-app", "observed_seconds": 0, "gaps": [],
        "omitted": [], "other_gateway": [], "audits": [],
        "policies": [
            {"action": "allow", "from": from, "to_domain": [NAMES[0]]},
            {"action": "deny", "to_cidr": ["0.0.0.0/0"]},
        ],
    }))
    .unwrap();
    let suggestion = added_to(suggestion, &before, &observe(&before, &queries), &Hints::default());
    let added = &suggestion.policies[1];
    let fields = json!(PolicyFields::from(&added.policy));
    assert_eq!(fields["resolve"], json!([NAMES[3], NAMES[2]]));
    assert_eq!((suggestion.policies.len(), added.evidence.unwrap().count), (3, 2));
    let omitted = suggestion.omitted.iter().map(|it| (it.destination.as_str(), it.breaks));
    assert_eq!(omitted.into_iter().collect::<Vec<_>>(), [("*.example", true)]);
}

#[test]
fn suggestion_keeps_the_names_of_a_service_without_egress() {
    let before = cluster(&[json!({"action": "deny", "audit": true})]);
    let report = observe(&before, &[(0, NAMES[0]), (2, NAMES[2])]);
    let draft = json!({
        "network": "app", "owner": "suggested-app", "observed_seconds": 0, "gaps": [],
        "omitted": [], "other_gateway": [], "audits": [],
        "policies": [
            {"action": "allow", "from": {"name": "app"}, "to_cidr": ["192.0.2.7/32"]},
            {"action": "deny", "to_cidr": ["0.0.0.0/0"]},
        ],
    });

    let draft = serde_json::from_value(draft).unwrap();
    let suggestion = added_to(draft, &before, &report, &Hints::default());

    let lookups = suggestion.policies.iter().filter(|entry| entry.policy.is_lookup());
    let kept =
        lookups.map(|entry| (entry.policy.from.to_string(), entry.policy.resolves(NAMES[2])));
    assert_eq!(kept.collect::<Vec<_>>(), [("db.shop".to_owned(), true)]);
}

#[test]
fn removed_allow_keeps_a_limited_number_of_names() {
    let policies = [
        json!({"action": "allow", "from": {"name": "app"}, "to_domain": [NAMES[0]]}),
        json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]}),
        json!({"action": "allow", "to_cidr": ["0.0.0.0/0"]}),
    ];
    let (app, before, after) = (network(1, "app"), cluster(&policies), cluster(&policies[..2]));
    for (count, kept) in [(MAX_DOMAINS, 1), (MAX_DOMAINS + 1, 0)] {
        let names: Vec<_> = (0..count).map(|n| format!("n{n}.test")).collect();
        let mut report =
            observe(&before, &names.iter().map(|it| (0, it.as_str())).collect::<Vec<_>>());
        let unrecorded = name_refusals((&before, &after), &app, &report);
        assert_eq!(unrecorded[0].gaps.len(), 1);
        report.recorded.push(app.name.clone());
        let refusal = name_refusals((&before, &after), &app, &report).remove(0);
        assert_eq!((refusal.used.len(), refusal.policies.len()), (count, kept));
        assert!(refusal.gaps.is_empty());
    }
}

#[test]
fn long_lists_are_split() {
    for (label, sizes) in [("a".to_owned(), [64, 36]), ("a".repeat(63), [56, 44])] {
        let names: Vec<_> = (100..200).map(|n| format!("{label}.{n}.test")).collect();
        let all = policies("app", names.iter().map(String::as_str)).into_iter();
        let found: Vec<_> = all.map(|policy| policy.lookups().len()).collect();
        assert_eq!(found, sizes);
    }
}

fn allow() -> impl Strategy<Value = Value> {
    let destinations = vec![
        ("to_domain", "api.example"),
        ("to_domain", "*.cdn.example"),
        ("to_cidr", "192.0.2.0/24"),
        ("to_cidr", "0.0.0.0/0"),
        ("resolve", "ldap.corp.test"),
        ("resolve", "*"),
    ];
    let fields =
        sample::select(destinations).prop_map(|(key, it)| json!({"action": "allow", key: [it]}));
    with_source(fields)
}

fn deny() -> impl Strategy<Value = Value> {
    let fields = (sample::select(vec!["0.0.0.0/0", "0.0.0.0/1"]), prop::bool::weighted(0.2));
    with_source(
        fields.prop_map(
            |(range, audit)| json!({"action": "deny", "to_cidr": [range], "audit": audit}),
        ),
    )
}

fn with_source(fields: impl Strategy<Value = Value>) -> impl Strategy<Value = Value> {
    (fields, sample::select(vec!["", "app", "db"])).prop_map(|(mut fields, name)| {
        if !name.is_empty() {
            fields["from"] = json!({"name": name});
        }
        fields
    })
}

fn cluster(policies: &[Value]) -> std::sync::Arc<Cluster> {
    let names: Vec<_> = (0..policies.len()).map(|n| format!("policy-{n}")).collect();
    let named = names.iter().map(String::as_str).zip(policies.iter().cloned());
    snapshot(&CONTAINERS, &named.into_iter().collect::<Vec<_>>()).cluster
}

/// Returns the judged report of one query by each container in `queries`.
fn observe(cluster: &Cluster, queries: &[(usize, &str)]) -> FlowReport {
    let (app, mut report) = (network(1, "app"), FlowReport::default());
    for (container, name) in queries {
        let mut all = cluster.endpoints(app.id).map(|placed| placed.endpoint);
        let from = all.find(|it| it.name.as_str() == CONTAINERS[*container]).unwrap();
        report.lookups.push(Queries {
            network: app.name.clone(),
            network_id: app.id,
            source: end(cluster, &app, from.ips().next().unwrap(), Some(from)),
            source_selector: None,
            domain: (*name).to_owned(),
            types: ["A".to_owned()].into(),
            node: "h1".parse().unwrap(),
            count: 1,
            idle_seconds: 0,
            current_verdict: None,
            current_policy: None,
            remedy: None,
        });
    }
    judge(cluster, &mut report);
    report
}
