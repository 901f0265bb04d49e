use proptest::{prelude::*, sample::subsequence};
use serde_json::{from_value, json};
use weft_desired::{Decision, EgressConnection, PortBlock};
use weft_model::{
    Egress, Labels, Pending, PolicyPorts, PolicyRecord, PolicyTarget, Protocol, Revision, Service,
};

use super::*;
use crate::{
    fixture::{Builder, endpoint, network, node_id, policy, state_with},
    policies::host_access::with_host_access,
    request::Sandbox,
    state::Orphan,
};

/// A container: its `role` label (`None` while its identity is pending), and whether it may claim
/// the floating address.
type Container = (Option<&'static str>, bool);

/// Node 1 of a cluster in which it has the first two containers, and node 2 the others.
struct Scene {
    app: Network,
    cluster: Cluster,
    state: LocalState,
    endpoints: Vec<Endpoint>,
}

impl Scene {
    /// Containers with the role `db` back a service whose port 80 is published on port 8080.
    fn new(containers: &[Container], policies: &[Policy]) -> Self {
        let mut app = network(1, "app");
        app.pools[0].aux.insert("floating".into(), ip(FLOATING));
        let published = json!([{"protocol": "tcp", "port": 8080, "target": 80, "mode": "ingress"}]);
        let published = from_value(published).unwrap();
        let db = Service { published, ..Service::bare("db".parse().unwrap(), app.id) };
        let mut cluster = Builder::default().node(1).node(2).network(1, &app).service(1, 1, &db);
        let (mut state, mut endpoints) = (LocalState::default(), Vec::new());
        for (n, (role, floats)) in containers.iter().enumerate() {
            let (name, ip) = (format!("c{n}"), format!("10.1.0.{}", 10 + n));
            let mut own = endpoint(&app, &name, &ip);
            match role {
                Some(role) => drop(own.labels.insert("role".into(), (*role).into())),
                None => Pending::All.mark(&mut own.labels),
            }
            own.labels.extend(floats.then(|| ("weft.floating".into(), FLOATING.into())));
            if *role == Some(EXPOSED) {
                own.sandbox = Sandbox::HOST_ID.into();
            }
            own.service = (*role == Some("db")).then(|| db.name.clone());
            let node = if n < LOCAL { 1 } else { 2 };
            cluster = cluster.endpoint(node, &app, &name, &ip);
            cluster = cluster.change_endpoint(node, &app, &ip, |it| it.clone_from(&own));
            if node == 1 {
                let mut local = state_with(&app, &name, &ip).endpoints.by_id;
                local.values_mut().for_each(|it| it.endpoint.clone_from(&own));
                state.endpoints.by_id.extend(local);
            }
            endpoints.push(own);
        }
        let cluster = cluster.change(2, |member| {
            let record = |(n, policy): (usize, &Policy)| {
                let name = match policy.target {
                    PolicyTarget::Learning { until } => format!("learn-{n}-until-{until}"),
                    PolicyTarget::Containers(_) | PolicyTarget::Outside(_) => format!("p{n}"),
                };
                let name: Label = name.parse().unwrap();
                let state = Revision::Defined(policy.clone());
                (
                    name.clone(),
                    PolicyRecord { name, revision: 1, writer: node_id(2), state, history: None },
                )
            };
            member.policies.insert(app.id, policies.iter().enumerate().map(record).collect());
        });
        Self { app, cluster: cluster.build(), state, endpoints }
    }

    fn compile(&self) -> NetworkPolicy {
        network_policy(node_id(1), &self.cluster, &self.state, &self.app)
    }
}

/// Looks up a connection to a local address as the kernel does.
fn inbound(
    compiled: &NetworkPolicy,
    from: IpAddr,
    to: IpAddr,
    port: Option<PolicyPort>,
) -> Verdict {
    let group = compiled.groups.get(&from).copied().unwrap_or(NetworkPolicy::UNKNOWN);
    let decisions = compiled.decisions();
    look_up(port, |tag, port| decisions.get(&Connection { group: group ^ tag, to, port }))
}

/// Looks up an egress connection as the kernel does.
fn outbound(
    compiled: &NetworkPolicy,
    from: &Endpoint,
    to: IpAddr,
    port: Option<PolicyPort>,
) -> Verdict {
    let egress = &compiled.egress;
    let group = egress.groups.get(&from.mac).copied().unwrap_or(NetworkPolicy::UNKNOWN);
    let covering = egress.classes.iter().filter(|(prefix, _)| prefix.contains(&to));
    let class = covering.max_by_key(|(prefix, _)| prefix.prefix_len()).map_or(0, |(_, it)| *it);
    look_up(port, |tag, port| {
        egress.decisions.get(&EgressConnection { group, class: class ^ tag, port })
    })
}

/// Tries each block of `port` and then no port, before any learning policy has expired.
fn look_up<'a>(
    port: Option<PolicyPort>,
    entry: impl Fn(u32, Option<PolicyPort>) -> Option<&'a Decision>,
) -> Verdict {
    let of_block = |block: PortBlock| {
        let first = (port?.port.get() & block.mask()).try_into().ok()?;
        entry(block.tag, Some(PolicyPort { port: first, ..port? }))
    };
    match PortBlock::ALL.into_iter().find_map(of_block).or_else(|| entry(0, None)) {
        Some(Decision { policy: Some(name), verdict }) if Policy::expiry(name).is_some() => {
            assert_eq!(*verdict, Verdict::Denied);
            Verdict::Audited
        }
        found => found.map_or(Verdict::Allowed, |it| it.verdict),
    }
}

/// The reference model. `to` is a role, or an address outside the network.
fn expected(
    policies: &[Policy],
    from: Option<&str>,
    to: Result<Option<&str>, IpAddr>,
    port: Option<PolicyPort>,
) -> Verdict {
    let is_match = |policy: &&Policy| {
        let selects = |selector: &Selector, role: Option<&str>| match selector.labels.get("role") {
            Some(wanted) => role.map_or(policy.action == PolicyAction::Deny, |role| role == wanted),
            None => true,
        };
        let reaches = match to {
            Ok(role) if policy.is_learning() => selects(&policy.from, role),
            Ok(role) => policy.to().is_some_and(|to| selects(to, role)),
            Err(to) => {
                policy.covers_address(to)
                    || policy.is_learning()
                    || policy.is_to_host() && to == ip(HOST)
            }
        };
        reaches && selects(&policy.from, from) && policy.ports.covers(port)
    };
    let (learning, others): (Vec<_>, Vec<_>) =
        policies.iter().filter(is_match).partition(|it| it.is_learning());
    let is_lifted = |it: &Policy| it.audit || it.is_default_deny() && !learning.is_empty();
    if others.is_empty() || others.iter().any(|it| it.action == PolicyAction::Allow) {
        Verdict::Allowed
    } else if others.into_iter().all(is_lifted) {
        Verdict::Audited
    } else {
        Verdict::Denied
    }
}

fn worst(verdicts: impl Iterator<Item = Verdict>) -> Verdict {
    verdicts.filter(|it| *it != Verdict::Allowed).min().unwrap_or(Verdict::Allowed)
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn tcp(number: u16) -> PolicyPort {
    PolicyPort { protocol: Protocol::Tcp, port: number.try_into().unwrap() }
}

fn selector(role: Option<&str>) -> Selector {
    let labels: Labels = role.map(|role| ("role".into(), role.into())).into_iter().collect();
    Selector { name: None, labels }
}

fn any_role() -> impl Strategy<Value = Option<&'static str>> {
    prop::sample::select(vec![None, Some("api"), Some("db"), Some("web")])
}

fn any_policy() -> impl Strategy<Value = Policy> {
    let cidrs = vec!["0.0.0.0/0", "192.0.0.0/8", "192.0.2.0/24", "192.0.2.2", "2001:db8::/32"];
    let cidrs = prop_oneof![Just(Vec::new()), subsequence(cidrs, 1..3)];
    let ports = vec!["80", "81", "8080", "60-130", "8000-8200", "1000-2100", "1-65535/udp"];
    let ports = prop_oneof![Just(Vec::new()), subsequence(ports, 1..3)];
    (0..7, any_role(), any_role(), ports, cidrs).prop_map(|(kind, from, to, ports, cidrs)| {
        let given: PolicyTarget = if cidrs.is_empty() {
            selector(to).into()
        } else {
            Egress::Ranges(cidrs.iter().map(|cidr| cidr.parse().unwrap()).collect()).into()
        };
        let mut policy = match kind {
            0 => Policy::new(PolicyAction::Allow, selector(from), given),
            1 => Policy::new(PolicyAction::Allow, selector(from), Egress::Host),
            2 => return learning(from),
            3 | 4 => Policy::new(PolicyAction::Deny, selector(from), given),
            5 => return to_ranges(PolicyAction::Deny, "0.0.0.0/0 ::/0"),
            _ => return Policy::between_all(PolicyAction::Deny),
        };

        // Only an allow policy can have all UDP ports.
        let ports = ports.iter().filter(|text| kind < 2 || !text.ends_with("udp"));
        policy.ports = PolicyPorts::new(Vec::new(), ports.map(|text| text.parse().unwrap()));
        policy.audit = kind == 4;
        policy
    })
}

/// Traffic without ports, and ports at the edges of the policies' ranges and of their blocks.
fn probes() -> impl Iterator<Item = Option<PolicyPort>> {
    let ports = [9, 59, 80, 81, 100, 130, 131, 1500, 2048, 2101, 8080].map(tcp);
    let udp = PolicyPort { protocol: Protocol::Udp, ..tcp(65535) };
    ports.into_iter().chain([udp]).map(Some).chain([None])
}

#[test]
fn unreadable_deny_closes_its_kind_despite_learning() {
    let containers = [(Some("api"), false), (Some("web"), false)];
    let learning = learning(None);
    for (labels, to_container, to_outside) in [
        (json!({"weft=egress": "eu-west"}), Verdict::Allowed, Verdict::Denied),
        (json!({"role": "db", "weft=future": "1"}), Verdict::Denied, Verdict::Allowed),
    ] {
        let deny = from_value(json!({"action": "deny", "to": {"labels": labels}})).unwrap();
        let scene = Scene::new(&containers, &[deny, learning.clone()]);
        let (compiled, port) = (scene.compile(), Some(tcp(80)));
        assert_eq!(inbound(&compiled, ip("10.1.0.10"), ip("10.1.0.11"), port), to_container);
        assert_eq!(outbound(&compiled, &scene.endpoints[0], ip("8.8.8.8"), port), to_outside);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn compiled_verdicts_match_reference_model(
        containers in prop::collection::vec((any_role(), any::<bool>()), 4),
        policies in prop::collection::vec(any_policy(), 0..7),
    ) {
        let scene = Scene::new(&containers, &policies);
        let Scene { app, cluster, endpoints, .. } = &scene;
        let compiled = scene.compile();
        prop_assert_eq!(compiled.record, !policies.is_empty());
        // The addresses of the first `count` containers, each with the roles that may use it.
        let holders = |count| {
            let mut all: BTreeMap<IpAddr, Vec<Option<&str>>> = BTreeMap::new();
            for (endpoint, (role, _)) in endpoints.iter().zip(&containers).take(count) {
                endpoint.usable_ips(app).for_each(|ip| all.entry(ip).or_default().push(*role));
            }
            all
        };
        let mut sources = holders(containers.len());
        sources.insert(ip("10.1.0.99"), vec![None]);
        for port in probes() {
            let model = |from, to| expected(&policies, from, to, port);
            for (to, targets) in holders(LOCAL) {
                for (from, senders) in &sources {
                    let pairs = senders.iter().flat_map(|a| targets.iter().map(move |b| (*a, *b)));
                    let verdict = worst(pairs.map(|(from, to)| model(from, Ok(to))));
                    prop_assert_eq!(inbound(&compiled, *from, to, port), verdict);
                }
                prop_assert_eq!(inbound(&compiled, ip("10.1.0.1"), to, port), Verdict::Allowed);
            }
            for (n, (from, (role, _))) in endpoints.iter().zip(&containers).enumerate().take(LOCAL) {
                let decided = |to| {
                    decide(cluster, app, from, to, port).map_or(Verdict::Allowed, |it| it.verdict)
                };
                for (to, (other, _)) in endpoints.iter().zip(&containers) {
                    prop_assert_eq!(decided(Target::Endpoint(to)), model(*role, Ok(*other)));
                }
                let is_backend = |(m, it): (usize, &Container)| m != n && it.0 == Some("db");
                let has_backend = containers.iter().enumerate().any(is_backend);
                for to in ["8.8.8.8", "192.1.0.1", "192.0.2.1", "192.0.2.2", "192.0.2.3", "2001:db8::1"] {
                    let is_host = ["192.0.2.1", "192.0.2.2"].contains(&to);
                    let published = (is_host && has_backend && port == Some(tcp(8080)))
                        .then(|| expected(&policies, *role, Ok(Some("db")), Some(tcp(80))));
                    let direct = model(*role, Err(ip(to)));
                    prop_assert_eq!(decided(Target::Outside(ip(to))), direct);
                    let verdict = worst(published.into_iter().chain([direct]));
                    prop_assert_eq!(outbound(&compiled, from, ip(to), port), verdict, "{}", to);
                }
            }
        }
    }

    /// Node 1 is exposed as `c0`, and node 2 as `c3`. Each has one container.
    #[test]
    fn exposed_host_matches_reference_model(
        roles in [any_role(), any_role()],
        mut policies in prop::collection::vec(any_policy(), 0..7),
        named_from in prop::option::of(any_role()),
    ) {
        // The model's selectors have only roles, so an allow for `c0` gets the role too.
        let to_host = Selector { name: "c0".parse().ok(), ..selector(Some(EXPOSED)) };
        let naming = named_from.map(|from| Policy::new(PolicyAction::Allow, selector(from), to_host));
        policies.extend(naming.clone());
        let sources = [Some(EXPOSED), roles[0], roles[1], Some(EXPOSED)];
        let scene = Scene::new(&sources.map(|role| (role, false)), &policies);
        let Scene { app, cluster, endpoints, .. } = &scene;
        let compiled = scene.compile();

        for (n, (from, role)) in endpoints.iter().zip(sources).enumerate().skip(1) {
            // The connection must also pass as egress to the host's underlay address.
            let mut egress = policies.clone();
            egress.retain(|policy| n < LOCAL || !policy.is_to_host());
            egress.extend(naming.iter().map(|allow| {
                Policy::new(PolicyAction::Allow, Selector::clone(&allow.from), Egress::everywhere())
            }));

            // Skip the published port, which has further restrictions.
            for port in probes().filter(|port| *port != Some(tcp(8080))) {
                let mut verdicts = vec![expected(&policies, role, Ok(Some(EXPOSED)), port)];
                if role != Some(EXPOSED) {
                    verdicts.push(expected(&egress, role, Err(ip(HOST)), port));
                }
                let verdict = worst(verdicts.into_iter());

                let ruling = decide(cluster, app, from, Target::Endpoint(&endpoints[0]), port);
                prop_assert_eq!(ruling.map_or(Verdict::Allowed, |ruling| ruling.verdict), verdict);
                let source = from.ips().next().unwrap();
                prop_assert_eq!(inbound(&compiled, source, ip("10.1.0.10"), port), verdict);
            }
        }
    }

    #[test]
    fn allow_policy_never_stops_a_connection(
        containers in prop::collection::vec((any_role(), any::<bool>()), 4),
        mut policies in prop::collection::vec(any_policy(), 0..7),
        added in prop_oneof![
            4 => any_policy().prop_filter("a deny policy", |it| it.action == PolicyAction::Allow),
            1 => Just(allow_domain("api")),
        ],
    ) {
        let before = Scene::new(&containers, &policies).compile();
        policies.push(added);
        let scene = Scene::new(&containers, &policies);
        let (after, Scene { app, endpoints, .. }) = (scene.compile(), &scene);
        let ips = |count| endpoints.iter().take(count).flat_map(|it| it.usable_ips(app));
        let stops = |verdict: &dyn Fn(&NetworkPolicy) -> Verdict| {
            verdict(&after) == Verdict::Denied && verdict(&before) != Verdict::Denied
        };
        for port in probes() {
            for (from, to) in ips(4).flat_map(|from| ips(LOCAL).map(move |to| (from, to))) {
                prop_assert!(!stops(&|it| inbound(it, from, to, port)), "{from} {to} {port:?}");
            }
            for to in ["8.8.8.8", HOST, "192.0.2.2", "2001:db8::1"].map(ip) {
                for from in &endpoints[..LOCAL] {
                    prop_assert!(!stops(&|it| outbound(it, from, to, port)), "{to} {port:?}");
                }
            }
        }
    }
}

#[test]
fn any_range_needs_few_entries() {
    let allow = policy(json!({"action": "allow", "port_ranges": ["1-65534"]}));
    let compiled = Scene::new(&[(Some("db"), false)], &[allow]).compile();
    let group = compiled.groups[&ip("10.1.0.10")];
    let own = compiled.allowed.iter().filter(|it| it.group & !PortBlock::TAGS == group);
    assert_eq!(own.count(), 31 + 31 + 62 + 31 + 31);
}

#[test]
fn learning_resolves_all_names_unless_a_deny_is_explicit() {
    let all = to_ranges(PolicyAction::Deny, "0.0.0.0/0");
    let explicit = Policy::new(PolicyAction::Deny, selector(Some("api")), all.target.clone());
    for (deny, is_refused) in [(explicit, true), (all, false)] {
        let policies = [allow_domain("api"), deny, learning(Some("api"))];
        let Scene { app, cluster, endpoints, .. } = Scene::new(&[(Some("api"), false)], &policies);
        assert_eq!(
            refusing_name(&cluster, &app, &endpoints[0], "example.org").is_some(),
            is_refused
        );
    }
}

#[test]
fn ruling_names_policy_and_reports_incomplete_identity() {
    let deny = Policy::new(PolicyAction::Deny, selector(Some("web")), selector(None));
    let Scene { app, cluster, endpoints, .. } =
        Scene::new(&[(Some("db"), false), (Some("web"), false), (None, false)], &[deny]);
    let ruling = |from| decide(&cluster, &app, from, Target::Endpoint(&endpoints[0]), None);
    let denied = |is_certain| {
        Some(Ruling { verdict: Verdict::Denied, policy: "p0".parse().unwrap(), is_certain })
    };
    assert_eq!(
        endpoints.iter().map(ruling).collect::<Vec<_>>(),
        [None, denied(true), denied(false)]
    );
}

#[test]
fn published_port_is_denied_on_exposed_addresses() {
    let deny = Policy::new(PolicyAction::Deny, selector(None), selector(Some("db")));
    let allow = Policy::new(PolicyAction::Allow, selector(Some("api")), selector(None));
    let containers = ["web", "db", "web", "api"].map(|role| (Some(role), false));
    let mut scene = Scene::new(&containers, &[deny, allow]);
    let (here, elsewhere) = ("10.1.0.50", "10.2.0.50");
    for (network, ip) in [(&scene.app, here), (&network(2, "other"), elsewhere)] {
        let mut exposed = state_with(network, "h1", ip).endpoints.by_id;
        exposed.values_mut().for_each(|local| local.sandbox = Sandbox::Host);
        scene.state.endpoints.by_id.extend(exposed);
    }
    let compiled = scene.compile();
    let to_host = |from, port| inbound(&compiled, ip(from), ip(here), Some(tcp(port)));
    // A local client, a remote one and an unknown one.
    for from in ["10.1.0.10", "10.1.0.12", "10.1.0.99"] {
        assert_eq!([8080, 22].map(|port| to_host(from, port)), [Verdict::Denied, Verdict::Allowed]);
    }
    // The only backend and the allowed client.
    assert_eq!(["10.1.0.11", "10.1.0.13"].map(|from| to_host(from, 8080)), [Verdict::Allowed; 2]);
    let routed = |port| outbound(&compiled, &scene.endpoints[0], ip(elsewhere), Some(tcp(port)));
    assert_eq!([8080, 22].map(routed), [Verdict::Denied, Verdict::Allowed]);
}

fn allow_domain(role: &str) -> Policy {
    let from = selector(Some(role));
    policy(
        json!({"action": "allow", "from": from, "to_domain": ["*.example.com"], "ports": [tcp(443)]}),
    )
}

fn to_ranges(action: PolicyAction, ranges: &str) -> Policy {
    let ranges = ranges.split(' ').map(|range| range.parse().unwrap()).collect();
    Policy::new(action, selector(None), Egress::Ranges(ranges))
}

fn learning(role: Option<&str>) -> Policy {
    Policy::new(PolicyAction::Allow, selector(role), PolicyTarget::Learning { until: 1000 })
}

#[test]
fn domain_policy_is_granted_to_its_sources_and_never_reaches_a_host() {
    let containers = [(Some("api"), false), (None, false)];
    let scene =
        Scene::new(&containers, &[allow_domain("api"), to_ranges(PolicyAction::Deny, "0.0.0.0/0")]);
    let (egress, api) = (scene.compile().egress, &scene.endpoints[0]);
    let granted = |endpoint: &Endpoint| {
        let all = egress.domain_decisions(egress.groups[&endpoint.mac]);
        all.map(|(port, decision)| (port, decision.policy.clone())).collect::<Vec<_>>()
    };
    assert_eq!(granted(api), [(Some(tcp(443)), "p0".parse().ok())]);
    assert_eq!(granted(&scene.endpoints[1]), []);
    assert!(egress.hosts().any(|host| host == ip("192.0.2.2")));

    for (to, name, port, expected) in [
        ("198.51.100.7", "api.example.com", 443, Verdict::Allowed),
        ("198.51.100.7", "api.example.com", 80, Verdict::Denied),
        ("198.51.100.7", "api.example.org", 443, Verdict::Denied),
        ("192.0.2.2", "api.example.com", 443, Verdict::Denied),
        ("169.254.169.254", "api.example.com", 443, Verdict::Denied),
    ] {
        let to = (ip(to), &[name.to_owned()][..]);
        let ruling = decide_named(&scene.cluster, &scene.app, api, to, Some(tcp(port)));
        assert_eq!(ruling.unwrap().verdict, expected, "{to:?} {port}");
    }
}

#[test]
fn domains_limit_names_only_with_a_complete_deny() {
    let deny = |ranges| to_ranges(PolicyAction::Deny, ranges);
    let allow = |ranges| to_ranges(PolicyAction::Allow, ranges);
    let all = || deny("0.0.0.0/0");
    for (role, others, is_refused) in [
        (Some("api"), vec![all()], true),
        (Some("api"), vec![deny("0.0.0.0/1"), deny("128.0.0.0/1"), allow("10.0.0.0/8")], true),
        (None, vec![all()], true),
        (Some("api"), vec![], false),
        (
            Some("api"),
            vec![policy(json!({"action": "deny", "to_cidr": ["0.0.0.0/0"], "audit": true}))],
            false,
        ),
        (
            Some("api"),
            vec![policy(json!({"action": "deny", "to_cidr": ["0.0.0.0/0"], "ports": [tcp(25)]}))],
            false,
        ),
        (Some("api"), vec![deny("0.0.0.0/1 ::/0")], false),
        (Some("api"), vec![all(), allow("0.0.0.0/0")], false),
    ] {
        let policies = [vec![allow_domain("api")], others].concat();
        let Scene { app, cluster, endpoints, .. } = Scene::new(&[(role, false)], &policies);
        let refuses = |name| refusing_name(&cluster, &app, &endpoints[0], name).is_some();
        assert_eq!(refuses("example.org"), is_refused, "{role:?} {policies:?}");
        assert_eq!(refuses("api.example.com"), role.is_none(), "{role:?} {policies:?}");
    }
}

#[test]
fn names_are_refused_without_any_egress() {
    let allow = |target: PolicyTarget| Policy::new(PolicyAction::Allow, selector(None), target);
    let lookups = |name: &str| Egress::Lookups(vec![name.parse().unwrap()]).into();
    for (allowed, is_refused) in [
        (allow(selector(None).into()), true),
        (allow_domain("api"), true),
        (allow(lookups("other.example")), true),
        (allow(lookups("example.org")), false),
        (allow(Egress::Host.into()), false),
        (to_ranges(PolicyAction::Allow, "198.51.100.0/24"), false),
    ] {
        let policies = [to_ranges(PolicyAction::Deny, "0.0.0.0/0"), allowed];
        let Scene { app, cluster, endpoints, .. } = Scene::new(&[(Some("db"), false)], &policies);

        let refusing = refusing_name(&cluster, &app, &endpoints[0], "example.org");

        assert_eq!(refusing.is_some(), is_refused, "{:?}", policies[1]);
    }
}

#[test]
fn isolation_drops_multicast_until_an_allow_between_containers() {
    let drops = |isolated, policies: &[Policy]| {
        let mut scene = Scene::new(&[(Some("db"), false)], policies);
        scene.app.options.isolated = isolated;
        scene.compile().drops_multicast
    };

    assert!(drops(true, &[]));
    assert!(drops(true, &[allow_domain("api"), Policy::between_all(PolicyAction::Deny)]));
    assert!(!drops(true, &[Policy::between_all(PolicyAction::Allow)]));
    assert!(!drops(true, &[learning(Some("api"))]));
    assert!(!drops(false, &[Policy::between_all(PolicyAction::Deny)]));
}

#[test]
fn remote_address_names_its_endpoint() {
    let scene = Scene::new(&[(Some("db"), false); 3], &[Policy::between_all(PolicyAction::Deny)]);
    assert_eq!(scene.compile().owners[&ip("10.1.0.12")], scene.endpoints[2].id);
}

#[test]
fn port_is_protected_from_attach_until_deletion() {
    let mut scene = Scene::new(&[(Some("db"), false), (Some("db"), false)], &[]);
    scene.app.options.isolated = true;
    let endpoints = &mut scene.state.endpoints;
    let states = [EndpointState::Attaching, EndpointState::Detaching];
    endpoints.by_id.values_mut().zip(states).for_each(|(local, state)| local.state = state);
    let ips = vec![ip("10.1.0.12")];
    let orphan =
        Orphan { network: scene.app.id, mac: None, ips, sandbox: None, container: String::new() };
    endpoints.orphans.insert([9; 16].into(), orphan);
    let compiled = scene.compile();
    assert_eq!(compiled.guarded(), ["10.1.0.10", "10.1.0.11", "10.1.0.12"].map(ip).into());
    assert!(!compiled.denied.is_empty());
    assert!(compiled.denied.values().all(|name| name.as_str() == ISOLATION));
}

#[test]
fn host_reaches_local_containers_that_no_deny_might_select() {
    let open = |role, policies: &[Policy], change: fn(&mut Scene)| {
        let mut scene = Scene::new(&[(Some("db"), true), (role, false), (role, false)], policies);
        scene.app.host_access = true;
        change(&mut scene);
        let (before, Scene { cluster, state, app, .. }) = (scene.compile(), &scene);
        let after = with_host_access(before.clone(), cluster, state, app);
        assert_eq!(after.decisions(), before.decisions());
        assert_eq!(after.has_policies(), before != NetworkPolicy::default());
        let open: Vec<_> =
            (0..255).filter(|n| after.admits_host_to([10, 1, 0, *n].into())).collect();
        assert_eq!(after.admits_host(), !open.is_empty());
        open
    };
    let web = Some("web");
    let deny = Policy::new(PolicyAction::Deny, selector(None), selector(Some("db")));
    let audit = policy(json!({"action": "deny", "to": selector(Some("db")), "audit": true}));
    let egress = Policy::new(PolicyAction::Deny, selector(None), Egress::everywhere());
    let overridden = [deny, Policy::between_all(PolicyAction::Allow)];
    assert_eq!(open(web, &[], |_| ()), [1, 10, 11]);
    assert_eq!(open(web, &[audit, egress], |_| ()), [1, 10, 11]);
    let from_web = Policy::new(PolicyAction::Deny, selector(web), selector(None));
    assert_eq!(open(web, &[from_web], |_| ()), [1, 10, 11]);
    assert_eq!(open(web, &overridden, |_| ()), [1, 11]);
    assert_eq!(open(None, &overridden, |_| ()), [1]);
    assert_eq!(open(web, &[], |it| it.app.options.isolated = true), [1]);
    assert!(open(web, &[], |it| it.app.host_access = false).is_empty());
    let expose = |it: &mut Scene| {
        it.state.endpoints.by_id.values_mut().next().unwrap().sandbox = Sandbox::Host;
    };
    assert!(open(web, &[], expose).is_empty());
}

/// The number of containers on node 1.
const LOCAL: usize = 2;
/// The role of an endpoint that belongs to its host, as after `weft expose`.
const EXPOSED: &str = "exposed";
const HOST: &str = "192.0.2.1";
const FLOATING: &str = "10.1.0.200";
