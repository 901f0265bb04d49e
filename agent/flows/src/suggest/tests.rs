use std::assert_matches;

use proptest::prelude::*;
use serde_json::{Value, json};
use weft_api::types::{Flow, FlowVerdict, SuggestedPolicy};
use weft_control::{
    Snapshot,
    apply::of_policy,
    fixture::{self, Builder, network, node_id},
    projection::Target,
    request::PolicyFields,
    validate,
};
use weft_model::{Endpoint, PolicyAction, PolicyRecord, Revision};

use super::*;
use crate::{
    fixture::{HOST, ip, snapshot},
    verdicts::{broken, end, judge, policy_port, ruling},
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
    assert!(lines(&first).contains(&"allow db.shop mirror.example.com 443".to_owned()));

    let new = first.policies.iter().filter(|it| it.existing.is_none()).enumerate();
    let new = new.map(|(n, it)| {
        let fields = json!(PolicyFields::from(&it.policy));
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
    let suggestion =
        suggest(&snapshot.cluster, &[&network(1, "app")], &report, &Default::default());
    assert_eq!(suggestion.generated_names, ["quirky_turing".parse::<Label>().unwrap()]);
    assert_matches!(&suggestion.omitted[..], [one] if one.reason.contains("Nomad"));
}

#[test]
fn policy_of_another_file_is_narrowed_but_not_copied() {
    let deny = ("deny-1", json!({"action": "deny"}));
    let broad = json!({"action": "allow", "to": {"name": "db"}});
    let suggestion = suggested(&[("allow-1-platform", broad), deny.clone()], &["3 2 5432"]);
    assert_eq!(lines(&suggestion), ["allow app.shop db.shop 5432", DENIALS[0], DENIALS[1]]);
    assert!(suggestion.policies[0].notes[0].contains("allow-1-platform"));

    let narrow = json!({"action": "allow", "from": {"name": "app"}, "to": {"name": "db"}, "port_ranges": ["5432"]});
    let suggestion = suggested(&[("allow-1-platform", narrow), deny], &["3 2 5432"]);
    assert_eq!(
        (lines(&suggestion), suggestion.omitted.len()),
        (DENIALS.map(String::from).into(), 0)
    );
}

#[test]
fn only_learnt_flows_and_own_calls_override_a_default_deny() {
    let explicit = json!({"action": "deny", "to": {"name": "db"}, "port_ranges": ["22"]});
    let policies = [("deny-1", json!({"action": "deny"})), ("deny-2", explicit)];
    let flows = ["3 2 5432 learnt", "3 3 80", "3 2 22 learnt", "3 2 6379", "5 2 5432 denied"];
    let suggestion = suggested(&policies, &flows);
    let expected = ["allow app.shop app.shop 80", "allow app.shop db.shop 5432", "deny"];
    assert_eq!(lines(&suggestion)[..3], expected);
    assert_eq!(suggestion.omitted.len(), 3, "{:?}", suggestion.omitted);
}

#[test]
fn learnt_flows_that_no_policy_allows_are_reported() {
    let deny = ("deny-1", json!({"action": "deny"}));
    let project = json!({"labels": {"com.docker.compose.project": "shop"}});
    let learn = ("learn-1-until-9", json!({"action": "allow", "from": project, "learn_until": 9}));
    let allow = ("allow-1", json!({"action": "allow", "port_ranges": ["5432"]}));
    let flows = ["3 2 5432 learnt", "3 2 icmp learnt", "5 2 80 denied"];
    // During the learning, and after it.
    for mut policies in [vec![deny.clone(), learn], vec![deny]] {
        let omitted = suggested(&policies, &flows).omitted;
        let breaking = omitted.iter().filter(|it| it.breaks).flat_map(|it| it.ports.clone());
        assert_eq!(breaking.into_iter().collect::<Vec<_>>(), ["icmp"]);

        let before = observed(&snapshot(&CONTAINERS, &policies), &flows);
        policies.push(allow.clone());
        let found = broken(before, &snapshot(&CONTAINERS, &policies).cluster).flows;
        let found: Vec<_> = found.iter().map(|it| (it.port, it.current_verdict)).collect();
        assert_eq!(found, [(None, Some(FlowVerdict::Denied))]);
    }
}

#[test]
fn file_ends_none_of_several_learnings() {
    let learn = |project| {
        let from = json!({"labels": {"com.docker.compose.project": project}});
        json!({"action": "allow", "from": from, "learn_until": 9})
    };
    let policies = [
        ("audit", json!({"action": "deny", "audit": true})),
        ("deny-1", json!({"action": "deny"})),
        ("learn-1-until-9", learn("shop")),
        ("learn-2-until-9", learn("blog")),
    ];
    let flows = ["3 2 5432 learnt"];
    let one = suggested(&policies[..3], &flows);
    assert_eq!((one.audits.len(), one.warnings.len()), (2, 0));

    let two = suggested(&policies, &flows);
    assert_eq!(two.audits, ["audit".parse::<Label>().unwrap()]);
    assert!(two.revisions.keys().eq(&two.audits));
    let commands: Vec<_> = two.warnings.iter().filter_map(|it| it.split('`').nth(1)).collect();
    assert_eq!(commands, [1, 2].map(|n| format!("weft policy rm app learn-{n}-until-9")));
}

#[test]
fn narrowing_opens_no_denied_address() {
    for (key, broad, narrow) in [
        ("to_cidr", json!(["203.0.113.0/24"]), "203.0.113.7/32"),
        ("to_cidr", json!(["0.0.0.0/0", "::/0"]), "x.example"),
        ("to_domain", json!(["x.example"]), "x.example"),
    ] {
        for denied in ["198.51.100.0/24", "0.0.0.0/0"] {
            let policies = [
                ("allow-1", json!({"action": "allow", key: broad})),
                ("deny-1", json!({"action": "deny", "to_cidr": [denied]})),
            ];
            let mut new = lines(&suggested(&policies, &["3 203.0.113.7 443 x.example"]));
            new.retain(|line| line.contains("app.shop"));
            assert_eq!(new, [format!("allow app.shop {narrow} 443")], "{policies:?}");
        }
    }
}

#[test]
fn proposal_for_a_domain_warns_of_all_ports() {
    let flows = (0..20).map(|n| format!("3 203.0.113.7 {} ftp.example", 30_000 + 5 * n));
    let flows: Vec<_> = flows.into_iter().collect();
    let suggestion = suggested(&[], &flows.iter().map(String::as_str).collect::<Vec<_>>());
    let SuggestedPolicy { policy, notes, .. } = &suggestion.ranges[0];
    assert!(policy.ports.listed().is_empty() && notes[1].contains("all ports"), "{notes:?}");
}

#[test]
fn destinations_are_merged_only_with_the_same_source_and_ports() {
    let feeds = (0..130).map(|n| format!("3 203.0.113.7 443 feed{n}.example"));
    let others = ["3 203.0.113.7 80 plain.example", "2 203.0.113.7 443 feed1.example"];
    let flows: Vec<_> = feeds.chain(others.map(String::from)).collect();
    let suggestion = suggested(&[], &flows.iter().map(String::as_str).collect::<Vec<_>>());
    let counts: Vec<_> = suggestion.policies.iter().map(|it| it.policy.domains().len()).collect();
    assert_eq!(counts, [1, 64, 64, 2, 1, 0, 0]);
}

#[test]
fn port_range_is_only_proposed() {
    for (count, allowed) in [(10, 11), (100, 1)] {
        let flows =
            (0..count).map(|n| 30_000 + 5 * n).chain([21]).map(|port| format!("3 2 {port}"));
        let flows: Vec<_> = flows.into_iter().collect();
        let suggestion = suggested(&[], &flows.iter().map(String::as_str).collect::<Vec<_>>());
        assert_eq!(suggestion.policies[0].policy.ports.listed().len(), allowed);
        let range = format!("30000-{}", 29_995 + 5 * count);
        assert_eq!(suggestion.ranges[0].policy.ports.merged(), [range.parse().unwrap()]);
        assert!(suggestion.warnings[0].contains(&range));
    }
}

#[test]
fn egress_stays_open_if_another_network_does_not_observe_it() {
    let world = World { hosts: vec![1], has_route_in_back: true, policies: vec![(1, audit())] };
    let suggestion = suggest(
        &world.cluster(),
        &[&network(1, "front")],
        &FlowReport::default(),
        &Default::default(),
    );
    assert_eq!(lines(&suggestion)[0], "allow api 0.0.0.0/0,::/0");
    assert!(
        suggestion.warnings[0].contains("network back") && suggestion.other_networks.is_empty()
    );
}

#[test]
fn default_deny_within_an_allow_is_only_proposed() {
    let suggestion = suggested(&[("allow-1", json!({"action": "allow"}))], &["3 2 5432"]);
    assert!(!lines(&suggestion).contains(&"deny".to_owned()), "{:?}", lines(&suggestion));
    assert!(suggestion.warnings.iter().any(|warning| warning.contains("within policy allow-1")));
    assert_eq!(suggestion.proposed.len(), 1);
}

#[test]
fn service_with_another_gateway_is_exempt_from_the_egress_deny() {
    let app = network(1, "app");
    let site = Builder::default()
        .node(1)
        .network(1, &app)
        .endpoint(1, &app, "routed", "10.1.0.2")
        .endpoint(1, &app, "bridged", "10.1.0.3")
        .change_endpoint(1, &app, "10.1.0.3", |endpoint| endpoint.default_route = false);

    let suggestion = suggest(&site.build(), &[&app], &FlowReport::default(), &Default::default());
    assert_eq!(lines(&suggestion), ["allow bridged 0.0.0.0/0,::/0", "deny", "deny 0.0.0.0/0,::/0"]);
}

#[test]
fn remedy_removes_the_deny_that_it_would_cancel() {
    let exact = json!({"action": "deny", "from": {"name": "app"}, "to": {"name": "db"},
                       "port_ranges": ["5432"]});
    let policies = [("deny-1", json!({"action": "deny"})), ("deny-2", exact)];
    let shop = snapshot(&CONTAINERS[..2], &policies);
    let report = observed(&shop, &["3 2 5432 denied", "3 2 22 denied"]);

    let commands = report.flows.iter().map(|flow| flow.remedy.as_ref()?.split('`').nth(1));
    let allow = "weft policy allow app --from app.shop --to db.shop --port";
    assert_eq!(
        commands.flatten().collect::<Vec<_>>(),
        [format!("weft policy rm app deny-2 && {allow} 5432/tcp"), format!("{allow} 22/tcp")]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// The file is applied, and then the replicas are replaced, scaled and moved.
    #[test]
    fn observed_flows_survive_the_suggestion(
        calls in prop::collection::vec((0..3_usize, 0..8_usize, prop::option::weighted(0.9, 80..83_u16)), 1..12),
        hosts in prop::array::uniform2(prop::collection::vec(1..3_u8, 1..3)),
        routes: [bool; 2],
        names_both: bool,
        has_wide_allow: bool,
    ) {
        let ([front, back], [hosts, later_hosts]) = (networks(), hosts);
        let wide = fixture::policy(json!({"action": "allow", "to_cidr": ["203.0.0.0/8"]}));
        let mut policies = vec![(1, audit()), (2, audit())];
        policies.extend(has_wide_allow.then_some((1, wide)));
        let before = World { hosts, has_route_in_back: routes[0], policies };
        let cluster = before.cluster();
        let flows = calls.iter().flat_map(|call| flows_of(&cluster, *call));
        let mut report = FlowReport { flows: flows.collect(), ..FlowReport::default() };
        judge(&cluster, &mut report);
        let requested = [&front, &back];
        let suggestion = suggest(&cluster, &requested[..1 + usize::from(names_both)], &report, &Default::default());

        let mut after = World { hosts: later_hosts, has_route_in_back: routes[1], ..before };
        for section in suggestion.other_networks.iter().chain([&suggestion]) {
            let (n, network) = if section.network == front.name { (1, &front) } else { (2, &back) };
            // A client that has one host's address in its configuration needs the proposal.
            let has_literal = calls.iter().any(|call| call.1 == SERVICES.len() + OUTSIDE.len() - 1);
            for SuggestedPolicy { policy, .. } in section.policies.iter().chain(section.proposed.iter().filter(|_| has_literal)) {
                after.policies.push((n, validate::policy(&policy.into(), network).unwrap()));
            }
        }
        let cluster = after.cluster();
        let passes = |flow: &Flow| flow.current_verdict != Some(FlowVerdict::Denied);
        let sections = || suggestion.other_networks.iter().chain([&suggestion]);
        for call @ (from, _, port) in calls {
            let mut report = FlowReport { flows: flows_of(&cluster, call), ..FlowReport::default() };
            judge(&cluster, &mut report);
            let mut omitted = sections().flat_map(|section| &section.omitted);
            let is_named = port.is_none() && omitted.any(|it| it.source == SERVICES[from] && it.ports == ["icmp"]);
            prop_assert!(report.flows.iter().all(passes) || is_named, "{call:?} {suggestion:#?}");
        }
        // Neither network of `api` is a way around the other.
        for (ip, name, port) in OUTSIDE.into_iter().flat_map(|(ip, name)| (79..83).map(move |port| (ip, name, port))) {
            let is_denied = [&front, &back].map(|network| {
                let to = Target::Outside(ip.parse().unwrap());
                let from = replicas(&cluster, network, "api")[0].1;
                ruling(&cluster, network, from, to, name, policy_port("tcp", Some(port))).0 == FlowVerdict::Denied
            });
            prop_assert_eq!(is_denied[0], is_denied[1], "{} {}", ip, port);
            prop_assert!(is_denied[0] || port > 79 || has_wide_allow);
        }
    }
}

/// `proxy` is on the network `front`, `db` on `back`, and `api` on both.
const SERVICES: [&str; 3] = ["proxy", "api", "db"];
const OUTSIDE: [(&str, Option<&str>); 4] = [
    ("203.0.113.7", Some("pay.example")),
    ("198.51.100.7", Some("mail.example")),
    ("198.51.100.8", None),
    (HOST, None),
];

struct World {
    /// The host of each replica of each service.
    hosts: Vec<u8>,
    has_route_in_back: bool,
    /// The policies, each with the number of its network.
    policies: Vec<(u8, Policy)>,
}

impl World {
    fn cluster(&self) -> Cluster {
        let mut cluster = Builder::default().node(1).node(2);
        for (n, network) in (1..).zip(networks()) {
            cluster = cluster.network(1, &network);
            for (s, service) in SERVICES.into_iter().enumerate().skip(usize::from(n) - 1).take(2) {
                for (r, host) in self.hosts.iter().enumerate() {
                    let (name, ip) =
                        (format!("{service}-{host}{r}"), format!("10.{n}.0.{host}{s}{r}"));
                    cluster = cluster.endpoint(*host, &network, &name, &ip);
                    cluster = cluster.change_endpoint(*host, &network, &ip, |endpoint| {
                        endpoint.service = service.parse().ok();
                        endpoint.default_route =
                            service != "api" || self.has_route_in_back == (n == 2);
                    });
                }
            }
            let own = self.policies.iter().enumerate().filter(|(_, (at, _))| *at == n);
            let records = own.map(|(index, (_, policy))| {
                let (name, state) =
                    (Label::standing_for(&format!("p{index}")), Revision::Defined(policy.clone()));
                (
                    name.clone(),
                    PolicyRecord { name, revision: 1, writer: node_id(1), state, history: None },
                )
            });
            cluster = cluster
                .change(1, |member| drop(member.policies.insert(network.id, records.collect())));
        }
        cluster.build()
    }
}

fn networks() -> [Network; 2] {
    [network(1, "front"), network(2, "back")]
}

fn audit() -> Policy {
    fixture::policy(json!({"action": "deny", "audit": true}))
}

/// Returns the containers of `service` on `network`, each with the number of its host.
fn replicas<'a>(cluster: &'a Cluster, network: &Network, service: &str) -> Vec<(u8, &'a Endpoint)> {
    let all =
        cluster.endpoints(network.id).filter(|it| it.endpoint.service == service.parse().ok());
    all.map(|it| (if it.node == node_id(1) { 1 } else { 2 }, it.endpoint)).collect()
}

/// Returns the flows of all replicas of a service to a service, an [`OUTSIDE`] address or their host.
fn flows_of(cluster: &Cluster, (from, to, port): (usize, usize, Option<u16>)) -> Vec<Flow> {
    let mut all = Vec::new();
    for network in &networks() {
        let side = |it: &Endpoint| end(cluster, network, it.ips().next().unwrap(), Some(it));
        for (host, source) in replicas(cluster, network, SERVICES[from]) {
            let own_host = format!("192.0.2.{host}");
            let destinations = match to.checked_sub(SERVICES.len()) {
                None => replicas(cluster, network, SERVICES[to])
                    .iter()
                    .map(|it| (side(it.1), None))
                    .collect(),
                Some(_) if !source.default_route => Vec::new(),
                Some(n) => {
                    let (address, name) = OUTSIDE.get(n).copied().unwrap_or((&own_host, None));
                    vec![(end(cluster, network, ip(address), None), name)]
                }
            };
            all.extend(destinations.into_iter().map(|(destination, name)| Flow {
                network: network.name.clone(),
                network_id: network.id,
                source: side(source),
                destination,
                protocol: port.map_or("icmp", |_| "tcp").into(),
                port,
                verdict: FlowVerdict::Audited,
                policy: None,
                node: format!("h{host}").parse().unwrap(),
                count: 1,
                idle_seconds: 0,
                source_selector: None,
                destination_selector: None,
                domain: name.map(str::to_owned),
                open: 0,
                current_verdict: None,
                current_policy: None,
                remedy: None,
            }));
        }
    }
    all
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
    suggest(
        &snapshot.cluster,
        &[&network(1, "app")],
        &observed(&snapshot, flows),
        &Default::default(),
    )
}

/// Builds a report of flows in the form `FROM TO PORT|icmp [DOMAIN|denied|learnt]`.
pub(super) fn observed(Snapshot { cluster, .. }: &Snapshot, flows: &[&str]) -> FlowReport {
    let app = network(1, "app");
    let side = |text| {
        let mut endpoints = cluster.endpoints(app.id).map(|placed| placed.endpoint);
        end(cluster, &app, ip(text), endpoints.find(|it| it.ips().any(|own| own == ip(text))))
    };
    let mut report = FlowReport::default();
    for words in flows.iter().map(|text| text.split(' ').collect::<Vec<_>>()) {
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
            policy: (note == Some("learnt")).then(weft_desired::NetworkPolicy::learning),
            node: "h1".parse().unwrap(),
            count: 1,
            idle_seconds: 0,
            source_selector: None,
            destination_selector: None,
            domain: note.filter(|note| note.contains('.')).map(str::to_owned),
            open: 0,
            current_verdict: None,
            current_policy: None,
            remedy: None,
        };
        report.flows.push(flow);
    }
    judge(cluster, &mut report);
    report
}

/// Returns the values of each policy's keys.
pub(super) fn lines(suggestion: &Suggestion) -> Vec<String> {
    let line = |suggested: &SuggestedPolicy| {
        let values = of_policy(&PolicyFields::from(&suggested.policy))
            .0
            .into_iter()
            .map(|(_, value)| value.to_string());
        values.into_iter().collect::<Vec<_>>().join(" ").replace(['"', '[', ']'], "")
    };
    suggestion.policies.iter().map(line).collect()
}
