use proptest::{collection::vec, prelude::*, sample::select};

use super::*;
use crate::{PortSpan, Protocol};

#[test]
fn encoding_matches_golden() {
    let deny = Policy::new(PolicyAction::Deny);
    let to_cidr = ["192.0.2.0/24", "::/0"].map(|range| range.parse().unwrap()).into();
    let egress = Policy { from: "web".parse().unwrap(), to_cidr, ..deny.clone() };
    let domains = ["example.com", "*.example.org"].map(|text| text.parse().unwrap());
    for (policy, golden) in [
        (deny.clone(), r#"{"action":"deny"}"#),
        (
            egress,
            r#"{"action":"deny","from":{"name":"web"},"to":{"labels":{"weft=egress":"192.0.2.0/24,::/0"}}}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_domains(domains),
            r#"{"action":"allow","to":{"labels":{"weft=domains":"*.example.org,example.com","weft=egress":"0.0.0.0/32"}}}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_lookups("*".parse()),
            r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=resolve":"*"}}}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_host(true),
            r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=host":"true"}}}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_learning(Some(1_700_000_000)),
            r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=learn":"1700000000"}}}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_ranges("100-199/udp".parse()),
            r#"{"action":"allow","to":{"labels":{"weft=ports":"100-199/udp"}},"ports":[{"protocol":"udp","port":100}]}"#,
        ),
        (
            Policy::new(PolicyAction::Allow).with_ranges("80-81".parse()),
            r#"{"action":"allow","ports":[{"protocol":"tcp","port":80},{"protocol":"tcp","port":81}]}"#,
        ),
        (
            Policy { to: "role=db".parse().unwrap(), audit: true, ..deny },
            r#"{"action":"deny","to":{"labels":{"role":"db","weft=audit":"true"}}}"#,
        ),
    ] {
        assert_eq!(serde_json::to_string(&policy).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Policy>(golden).unwrap(), policy);
    }
}

#[test]
fn deny_policy_lists_every_port_for_older_releases() {
    let deny = Policy::new(PolicyAction::Deny).with_ranges("100-199".parse());
    assert_eq!((deny.ports.len(), &deny.to), (100, &Selector::default()));
    assert_eq!(deny.rule().ports.merged(), ["100-199".parse().unwrap()]);
}

/// Release 0.2.0 parses and prints the range when it stores or republishes a policy.
#[test]
fn range_of_domain_policy_is_canonical() {
    assert_eq!(nowhere().to_string(), NOWHERE);
}

#[test]
fn undecodable_ranges_never_select_all() {
    let text = r#"{"action":"allow","to":{"labels":{"weft=egress":"::/0,example.com"}}}"#;
    let policy: Policy = serde_json::from_str(text).unwrap();
    assert!(!policy.is_egress() && !policy.to.is_any());
    assert_eq!(serde_json::to_string(&policy).unwrap(), text);
}

/// Parses a record, and checks that it is republished unchanged.
fn stored(text: &str) -> PolicyRule {
    let policy: Policy = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&policy).unwrap(), text);
    policy.rule()
}

#[test]
fn unreadable_deny_matches_every_destination_of_its_kind() {
    let (egress, containers) = (Egress::everywhere().into(), Selector::default().into());
    for (labels, target) in [
        (r#""weft=egress":"192.0.2.0/24,eu-west""#, &egress),
        (r#""weft=egress":"0.0.0.0/32","weft=future":"1""#, &egress),
        (r#""weft=egress":"192.0.2.0/24","weft=future":"1""#, &egress),
        (r#""weft=domains":"example.com","weft=egress":"0.0.0.0/32""#, &egress),
        (r#""weft=egress":"0.0.0.0/32","weft=host":"true""#, &egress),
        (r#""role":"db","weft=future":"1""#, &containers),
    ] {
        let rule = stored(&format!(
            r#"{{"action":"deny","from":{{"name":"web"}},"to":{{"labels":{{{labels}}}}},"ports":[{{"protocol":"tcp","port":25}}]}}"#
        ));
        let ports = PolicyPorts::new(Vec::new(), "25".parse());
        let deny = PolicyRule::new(
            PolicyAction::Deny,
            "web".parse().unwrap(),
            PolicyTarget::clone(target),
        );
        assert_eq!(rule, PolicyRule { ports, is_widened: true, ..deny }, "{labels}");
    }
}

#[test]
fn deny_widens_only_its_unreadable_part() {
    let deny =
        PolicyRule::new(PolicyAction::Deny, Selector::default(), "db".parse::<Selector>().unwrap());
    for text in [
        r#"{"action":"deny","to":{"name":"db","labels":{"weft=audit":"sampled"}}}"#,
        r#"{"action":"deny","to":{"name":"db","labels":{"weft=ports":"sctp"}},"ports":[{"protocol":"tcp","port":1}]}"#,
        r#"{"action":"deny","from":{"labels":{"weft=future":"1"}},"to":{"name":"db"}}"#,
    ] {
        assert_eq!(stored(text), PolicyRule { is_widened: true, ..deny.clone() }, "{text}");
    }
}

/// Learning and suggestions lift only default denies.
#[test]
fn unreadable_deny_is_no_default_deny() {
    assert!(!stored(r#"{"action":"deny","to":{"labels":{"weft=future":"1"}}}"#).is_default_deny());
}

#[test]
fn unreadable_allow_keeps_its_readable_parts() {
    let allow = |labels| stored(&format!(r#"{{"action":"allow","to":{{"labels":{{{labels}}}}}}}"#));
    let mixed = allow(r#""weft=domains":"a.example,/b/","weft=egress":"192.0.2.0/24""#);
    assert!(mixed.covers_name("a.example") && mixed.covers_address([192, 0, 2, 1].into()));
    assert_eq!((mixed.domains().len(), mixed.is_widened), (1, false));

    // It still makes DNS refuse other names, and never turns into a policy for containers.
    let empty = allow(r#""weft=domains":"/b/","weft=egress":"0.0.0.0/32""#);
    assert!(empty.has_domains() && Policy::from(empty).is_egress());
    let expiry = allow(r#""weft=egress":"0.0.0.0/32","weft=learn":"soon""#);
    assert_eq!(expiry.target, PolicyTarget::Outside(Vec::new()));
    assert!(!allow(r#""weft=future":"1""#).to().unwrap().is_any());
}

fn selector() -> impl Strategy<Value = Selector> {
    select(&["*", "web", "db.shop", "role=db,env=a%2Cb"]).prop_map(|text| text.parse().unwrap())
}

/// Returns a sorted list without duplicates.
fn some<T: FromStr + std::fmt::Debug>(texts: &'static [&str]) -> impl Strategy<Value = Vec<T>> {
    let parse = |all: Vec<&str>| all.into_iter().filter_map(|text| text.parse().ok()).collect();
    proptest::sample::subsequence(texts, 1..=texts.len()).prop_map(parse)
}

fn ports() -> impl Strategy<Value = PolicyPorts> {
    let range = || {
        (select(&[Protocol::Tcp, Protocol::Udp]), 1..300_u16, 0..80_u16).prop_map(
            |(protocol, first, more)| {
                let [first, last] = [first, first + more].map(|it| it.try_into().unwrap());
                PortRange::new(protocol, PortSpan { first, last })
            },
        )
    };
    (vec(range().prop_map(|it| it.ends().0), 0..4), vec(range(), 0..3))
        .prop_map(|(ports, ranges)| PolicyPorts::new(ports, ranges))
}

fn rule() -> impl Strategy<Value = PolicyRule> {
    let containers = || selector().prop_map(PolicyTarget::from);
    let ranges = || {
        some(&["0.0.0.0/0", "0.0.0.0/32", "192.0.2.0/24", "::/0"])
            .prop_map(|it| Egress::Ranges(it).into())
    };
    let allowed = prop_oneof![
        containers(),
        ranges(),
        some(&["*.example.org", "_a.example.com", "example.com"])
            .prop_map(|it| Egress::Domains(it).into()),
        some(&["*", "*.example.org", "example.com"]).prop_map(|it| Egress::Lookups(it).into()),
        Just(Egress::Host.into()),
        any::<u64>().prop_map(|until| PolicyTarget::Learning { until }),
    ];
    let kind = prop_oneof![
        (Just(PolicyAction::Allow), Just(false), allowed),
        (Just(PolicyAction::Deny), any::<bool>(), prop_oneof![containers(), ranges()]),
    ];
    (kind, selector(), ports()).prop_map(|((action, audit, target), from, ports)| PolicyRule {
        audit,
        ports,
        ..PolicyRule::new(action, from, target)
    })
}

proptest! {
    #[test]
    fn valid_policy_survives_parsing_and_encoding(rule in rule()) {
        let text = serde_json::to_string(&Policy::from(rule.clone())).unwrap();
        prop_assert_eq!(stored(&text), rule);
    }
}
