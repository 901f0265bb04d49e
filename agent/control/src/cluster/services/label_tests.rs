//! Services from labels, and the backends that each preference selects.

use std::net::IpAddr;

use proptest::prelude::*;
use serde_json::{from_value, json};
use weft_desired::DesiredServices;
use weft_model::{CheckResult, EngineCheck};

use super::*;
use crate::{
    balancer::projection::ServicesProjection,
    fixture::{Builder, endpoint, host_context, network, node_id, state_with},
    projection::{HostContext, NatSettings},
    request::{PublishedPort, ServiceKey},
    services::labels::ServiceLabels,
    state::LocalState,
};

const PUBLISH: &str = "weft.publish";
const PROJECT: &str = "com.docker.compose.project";
const DRAINING: bool = true;
const SERVING: bool = false;

/// Returns three nodes with `networks`, on which labels may publish the ports 80 to 89.
fn allowing(networks: &[&Network]) -> Builder {
    let settings =
        NetworkSettings { label_ports: vec!["80-89".parse().unwrap()], ..NetworkSettings::NONE };
    networks.iter().fold((1..=3).fold(Builder::default(), Builder::node), |cluster, network| {
        cluster.network(1, network).service(1, 1, &settings.to_record(network.id).unwrap())
    })
}

fn without_label_ports(network: &Network) -> Builder {
    Builder::default().node(1).node(2).network(1, network)
}

/// Returns the states of the backends of `web`, oldest first.
fn states(cluster: &Cluster, on: &Network) -> Vec<&'static str> {
    let service = cluster.service(on.id, &"web".parse().unwrap()).unwrap();
    let mut backends: Vec<_> = service.backends().collect();
    backends.sort_by_key(|backend| backend.endpoint.seq);
    backends.iter().map(|backend| backend.state.as_str()).collect()
}

fn address(network: &Network, n: u8) -> String {
    format!("10.{}.0.{n}", network.id.as_bytes()[0])
}

/// Adds container `n` of `service` on node `n / 10`. Lower numbers are older.
fn with(cluster: Builder, on: &Network, service: &str, n: u8, labels: &[(&str, &str)]) -> Builder {
    let ip = address(on, n);
    cluster.endpoint(n / 10, on, &format!("c{n}"), &ip).change_endpoint(
        n / 10,
        on,
        &ip,
        |endpoint| {
            endpoint.service = service.parse().ok();
            endpoint.seq = n.into();
            endpoint.must_pass_check = true;
            endpoint.labels =
                labels.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        },
    )
}

fn local_state(cluster: &Cluster) -> LocalState {
    let mut state = LocalState::default();
    state.networks.uplinks.extend(cluster.networks().map(|network| network.id).zip(1..));
    state
}

/// Returns each published port with the numbers of its containers.
fn ports_in(desired: &DesiredServices) -> Vec<(u16, Vec<u8>)> {
    let containers = |to: &std::net::SocketAddr| {
        let mut pools = desired.networks.values().flat_map(|network| &network.frontends);
        let (_, pool) =
            pools.find(|(at, _)| (at.ip, at.port) == (to.ip(), Some(to.port()))).unwrap();
        let numbers = pool.backends.values().map(|backend| match backend.ip {
            IpAddr::V4(ip) => ip.octets()[3],
            IpAddr::V6(ip) => panic!("{ip}"),
        });
        numbers.collect::<BTreeSet<_>>().into_iter().collect()
    };
    desired.host.ports.iter().map(|(at, to)| (at.port, containers(to))).collect()
}

fn derive_desired(
    context: HostContext,
    cluster: &Cluster,
    state: &LocalState,
    warming_up: bool,
) -> DesiredServices {
    let mut projection = ServicesProjection::new(context, NatSettings::default(), None);
    projection.update(cluster, state, warming_up, |_| false).clone()
}

fn ports(cluster: &Cluster, node: u8) -> Vec<(u16, Vec<u8>)> {
    let context = HostContext { me: node_id(node), ..host_context() };
    ports_in(&derive_desired(context, cluster, &local_state(cluster), false))
}

fn faults(cluster: &Cluster) -> Vec<String> {
    let shown = |LabelFault { service, kind }| {
        let kind = match kind {
            LabelFaultKind::PortNotAllowed(port) => format!("{} not allowed", port.port),
            LabelFaultKind::PortHeld(port, by) => format!("{} held by {}", port.port, by.name),
            other => format!("{other:?}"),
        };
        format!("{}: {kind}", service.name)
    };
    cluster.label_faults().into_iter().map(shown).collect()
}

fn report(cluster: Builder, on: &Network, n: u8, draining: bool, result: CheckResult) -> Builder {
    let endpoint = endpoint(on, &format!("c{n}"), &address(on, n)).id;
    let verdicts = [("web".parse().unwrap(), result)].into();
    let drain = draining.then_some(weft_model::DrainCause::Container);
    cluster.condition(
        n / 10,
        on,
        Condition { drain, ..crate::fixture::checked(endpoint, verdicts) },
    )
}

#[test]
fn labels_publish_only_allowed_ports() {
    let app = network(1, "app");
    let labels = [(PUBLISH, "80:8080 22 80/udp")];
    let plain = with(without_label_ports(&app), &app, "web", 10, &labels).build();
    assert_eq!(ports(&plain, 1), []);
    assert_eq!(
        faults(&plain),
        ["web: 22 not allowed", "web: 80 not allowed", "web: 80 not allowed"]
    );

    let cluster = with(allowing(&[&app]), &app, "web", 10, &labels).build();
    assert_eq!(ports(&cluster, 3), [(80, vec![10])]);
    assert_eq!(faults(&cluster), ["web: 22 not allowed", "web: 80 not allowed"]);
    assert_eq!(allowing(&[&app]).build().services(app.id).count(), 0);
}

#[test]
fn check_and_preference_need_no_label_ports() {
    let app = network(1, "app");
    let mut cluster = with(without_label_ports(&app), &app, "web", 10, &[("weft.check", "tcp:80")]);
    for n in [20, 21] {
        cluster = with(cluster, &app, "web", n, &[("weft.prefer", "standby")]);
    }

    let cluster = cluster.previous_node(3).build();

    assert_eq!(states(&cluster, &app), ["starting", "ready", "standby"]);
    assert_eq!(faults(&cluster), [""; 0]);
}

#[test]
fn dormant_check_counts_only_with_a_result() {
    let app = network(1, "app");
    let dormant = |cluster| {
        with(cluster, &app, "web", 10, &[("weft.check", "tcp:80")]).change_endpoint(
            1,
            &app,
            &address(&app, 10),
            |endpoint| endpoint.must_pass_check = false,
        )
    };
    let key = ServiceKey { network: app.id, name: "web".parse().unwrap() };

    // Neither new label ports nor `weft publish` may wake it.
    for cluster in [without_label_ports(&app), allowing(&[&app])] {
        let cluster = dormant(cluster).build();
        assert_eq!(states(&cluster, &app), ["ready"]);
        assert!(faults(&cluster)[0].starts_with("web: CheckDormant"));
        assert_eq!(cluster.label_definition(&key).unwrap().unwrap().check, None);
    }

    let failure = CheckResult::Unhealthy("refused".into());
    let woken = report(dormant(without_label_ports(&app)), &app, 10, SERVING, failure).build();
    assert_eq!(states(&woken, &app), ["unhealthy"]);
    assert_eq!(faults(&woken), [""; 0]);
}

#[test]
fn network_without_a_gateway_applies_only_the_engine_check() {
    let lan = Network { driver: weft_model::Driver::Macvlan, ..network(1, "lan") };
    let known = [(lan.id, lan.clone())].into();

    let cluster = with(without_label_ports(&lan), &lan, "web", 10, &[("weft.check", "tcp:80")]);
    let view = with(cluster, &lan, "web", 11, &[("weft.check", "engine")]).view();
    let cluster = Cluster::resolve(view, &known, &BTreeSet::new());

    assert_eq!(states(&cluster, &lan), ["ready", "starting"]);
    assert_eq!(faults(&cluster), ["web: CheckUnusable"]);
}

#[test]
fn unhealthy_backend_is_avoided_only_for_a_healthy_replica() {
    let app = network(1, "app");
    let failed = || Some(EngineCheck::Failed("unhealthy".into()));
    let passed = || Some(EngineCheck::Passed);

    for (label, of_replica, expected) in [
        (("a", "b"), passed(), vec![20]),
        (("weft.prefer", "local"), passed(), vec![20]),
        (("a", "b"), None, vec![10, 20]),
        (("a", "b"), Some(EngineCheck::Pending), vec![10, 20]),
        (("a", "b"), failed(), vec![10, 20]),
        (("weft.check", "tcp:80"), passed(), vec![10, 20]),
        (("weft.prefer", "standby"), passed(), vec![10]),
    ] {
        let mut cluster = allowing(&[&app]);
        for (n, engine) in [(10, failed()), (20, of_replica.clone())] {
            let id = endpoint(&app, &format!("c{n}"), &address(&app, n)).id;
            let results = [("web".parse().unwrap(), CheckResult::Healthy)].into();
            let mut condition = crate::fixture::checked(id, results);
            condition.health.engine = engine;
            cluster = with(cluster, &app, "web", n, &[(PUBLISH, "80"), label]);
            cluster = cluster.condition(n / 10, &app, condition);
        }
        let cluster = cluster.build();

        let service = cluster.services(app.id).next().unwrap();
        let is_avoided = service.backends().any(|backend| service.is_avoided(&backend));
        assert_eq!(is_avoided, expected == [20], "{label:?} {of_replica:?}");
        assert_eq!(ports(&cluster, 1), [(80, expected)], "{label:?} {of_replica:?}");
    }
}

#[test]
fn port_leads_only_to_its_own_containers() {
    let app = network(1, "app");
    let mut cluster = allowing(&[&app]);
    for (n, labels) in [
        (10, &[(PROJECT, "shop"), (PUBLISH, "80")][..]),
        (20, &[(PROJECT, "shop"), (PUBLISH, "80")]),
        (21, &[(PROJECT, "shop")]),
        (22, &[(PROJECT, "shop"), (PUBLISH, "80"), ("com.docker.compose.oneoff", "True")]),
        (23, &[(PROJECT, "shop"), (PUBLISH, "80"), ("weft.check", "tcp:0")]),
        (30, &[(PROJECT, "blog"), (PUBLISH, "80 81")]),
    ] {
        cluster = with(cluster, &app, "web", n, labels);
    }
    let cluster = cluster.build();
    assert_eq!(ports(&cluster, 1), [(80, vec![10, 20]), (81, vec![30])]);
    assert_eq!(faults(&cluster), ["web: 80 held by web"]);
}

#[test]
fn oldest_container_keeps_port_across_networks() {
    let (app, other) = (network(1, "app"), network(2, "other"));
    let newer = || with(allowing(&[&app, &other]), &app, "new", 20, &[(PUBLISH, "80")]);
    let both =
        with(newer(), &other, "old", 10, &[(PUBLISH, "published=80,target=1,host-ip=0.0.0.0")]);
    let both = both.build();
    assert_eq!(ports(&both, 3), [(80, vec![10])]);
    assert_eq!(faults(&both), ["new: 80 held by old"]);
    // No record of `app` changes, but its state must.
    let after = both.renew(newer().view(), &BTreeMap::new(), &BTreeSet::new());
    assert_eq!(ports(&after, 3), [(80, vec![20])]);
    assert!(!after.shares(&both, app.id));
}

#[test]
fn container_on_several_networks_has_no_fault() {
    let [app, other, closed] =
        [(1, "app"), (2, "other"), (3, "closed")].map(|(n, name)| network(n, name));
    let cluster = allowing(&[&app, &other]).network(1, &closed);
    let add = |cluster, on| with(cluster, on, "web", 10, &[(PUBLISH, "80")]);
    let cluster = [&app, &other, &closed].into_iter().fold(cluster, add).build();
    assert_eq!((ports(&cluster, 2), faults(&cluster)), (vec![(80, vec![10])], vec![]));
}

#[test]
fn declarations_and_container_ports_beat_labels() {
    let (app, other) = (network(1, "app"), network(2, "other"));
    let declared = |name: &str, on: &Network, port: u16| {
        let published = json!([{"protocol": "tcp", "port": port, "target": 1}]);
        let bare = Service::bare(name.parse().unwrap(), on.id);
        Service { published: from_value(published).unwrap(), ..bare }
    };
    let labelled = || with(allowing(&[&app, &other]), &app, "web", 10, &[(PUBLISH, "80")]);
    let cluster = labelled().service(2, 1, &declared("api", &other, 80)).build();
    assert_eq!(ports(&cluster, 1), [(80, vec![])]);
    assert_eq!(faults(&cluster), ["web: 80 held by api"]);
    let cluster = labelled().service(2, 1, &declared("web", &app, 81)).build();
    assert_eq!(ports(&cluster, 1), [(81, vec![10])]);
    assert_eq!(faults(&cluster), ["web: Declared"]);

    let cluster = labelled().build();
    let mut state = local_state(&cluster);
    state.endpoints = state_with(&other, "own", "10.2.0.9").endpoints;
    let own = json!({"host_ip": "127.0.0.1", "host_port": 80, "container_port": 1});
    let own: PublishedPort = from_value(own).unwrap();
    state.endpoints.by_id.values_mut().for_each(|local| local.ports = vec![own]);
    let desired = derive_desired(host_context(), &cluster, &state, false);
    assert_eq!(ports_in(&desired), [(80, vec![9])]);
}

#[test]
fn check_label_applies_to_its_own_container() {
    let app = network(1, "app");
    let checked = [(PUBLISH, "80"), ("weft.check", "tcp:80")];
    let cluster = with(allowing(&[&app]), &app, "web", 10, &[(PUBLISH, "80")]);
    let cluster =
        [20, 30].into_iter().fold(cluster, |cluster, n| with(cluster, &app, "web", n, &checked));
    let cluster = report(cluster, &app, 20, SERVING, CheckResult::Healthy).build();
    assert_eq!(ports(&cluster, 1), [(80, vec![10, 20])]);
}

#[test]
fn local_preference_falls_back_to_other_hosts() {
    let app = network(1, "app");
    let labels = [(PUBLISH, "80"), ("weft.check", "tcp:80"), ("weft.prefer", "local")];
    // Container 10 is on node 1, and container 20, which stays healthy, is on node 2.
    let with_first = |draining, result| {
        let cluster = with(allowing(&[&app]), &app, "web", 10, &labels);
        let cluster = with(cluster, &app, "web", 20, &labels);
        let cluster = report(cluster, &app, 20, SERVING, CheckResult::Healthy);
        report(cluster, &app, 10, draining, result).build()
    };

    let healthy = with_first(SERVING, CheckResult::Healthy);
    assert_eq!(ports(&healthy, 1), [(80, vec![10])]);
    assert_eq!(ports(&healthy, 2), [(80, vec![20])]);
    assert_eq!(ports(&healthy, 3), [(80, vec![10, 20])]);

    let draining = with_first(DRAINING, CheckResult::Healthy);
    assert_eq!(ports(&draining, 1), [(80, vec![20])]);

    let unhealthy = with_first(SERVING, CheckResult::Unhealthy(String::new()));
    assert_eq!(ports(&unhealthy, 1), [(80, vec![20])]);

    let in_slow_start = with_first(SERVING, CheckResult::Warming(10));
    assert_eq!(ports(&in_slow_start, 1), [(80, vec![10, 20])]);
}

#[test]
fn restarted_agent_keeps_the_active_backend() {
    let app = network(1, "app");
    let add =
        |cluster, n| with(cluster, &app, "web", n, &[(PUBLISH, "80"), ("weft.prefer", "standby")]);
    let cluster = [10, 20].into_iter().fold(allowing(&[&app]), add);
    let cluster = cluster.change(1, |member| member.liveness = Liveness::Suspect).build();
    let context = HostContext { me: node_id(2), ..host_context() };
    let mut state = local_state(&cluster);
    let active = |state: &LocalState| ports_in(&derive_desired(context, &cluster, state, true));
    assert_eq!(active(&state), [(80, vec![10])]);
    state.services.lost = cluster.lost_standby_nodes();
    assert_eq!(active(&state), [(80, vec![20])]);
}

#[test]
fn most_restrictive_preference_applies_within_a_project() {
    let app = network(1, "app");
    let mut cluster = allowing(&[&app]);
    for (n, project, port, prefer) in [
        (10, "shop", "80", "local"),
        (20, "shop", "80", "standby"),
        (21, "blog", "81", "standby"),
        (30, "blog", "81", "standby"),
    ] {
        let labels = [(PROJECT, project), (PUBLISH, port), ("weft.prefer", prefer)];
        cluster = with(cluster, &app, "web", n, &labels);
    }
    let cluster = cluster.build();
    assert_eq!(ports(&cluster, 2), [(80, vec![10]), (81, vec![21])]);
    assert_eq!(faults(&cluster), ["web: PreferenceDiffers"]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn all_hosts_use_the_oldest_heaviest_ready_backend(
        backends in prop::collection::btree_map(10..40_u8, (1..3_u8, any::<bool>(), any::<bool>()), 1..8),
    ) {
        let app = network(1, "app");
        let web = json!({"name": "web", "network": app.id, "labels": {"weft=prefer": "standby"},
            "published": [{"protocol": "tcp", "port": 80, "target": 80}],
            "check": Check::new(weft_model::Probe::Engine)});
        let mut cluster = allowing(&[&app]).service(1, 1, &from_value(web).unwrap());
        for (&n, &(weight, draining, healthy)) in &backends {
            let result = if healthy { CheckResult::Healthy } else { CheckResult::Unhealthy(String::new()) };
            cluster = with(cluster, &app, "web", n, &[("weft.weight", &weight.to_string())]);
            cluster = report(cluster, &app, n, draining, result);
        }
        let ready = backends.iter().filter(|(_, (_, draining, healthy))| !draining && *healthy);
        let active = ready.min_by_key(|(n, (weight, ..))| (u8::MAX - weight, **n)).map(|(n, _)| *n);
        let cluster = cluster.build();
        for node in 1..=3 {
            prop_assert_eq!(ports(&cluster, node), [(80, active.into_iter().collect::<Vec<_>>())]);
        }
    }
}

/// Returns a cluster in which containers 10 and 20 hold port 80 on `old`, and 11 claims it on `new`.
fn moving(old: &Network, new: &Network, service: &str, labels: &[(&str, &str)]) -> Builder {
    let add =
        |cluster, n| with(cluster, old, "web", n, &[(PUBLISH, "80"), ("weft.check", "tcp:80")]);
    with([10, 20].into_iter().fold(allowing(&[old, new]), add), new, service, 11, labels)
}

fn drain_both(cluster: Builder, on: &Network) -> Builder {
    [10, 20]
        .into_iter()
        .fold(cluster, |cluster, n| report(cluster, on, n, DRAINING, CheckResult::Healthy))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn port_moves_only_when_all_holders_are_drained(
        holders in any::<[(bool, bool); 2]>(),
        is_lost: bool,
    ) {
        let (old, new) = (network(1, "old"), network(2, "new"));
        let mut cluster = moving(&old, &new, "web", &[(PUBLISH, "80")]);
        for (n, (draining, healthy)) in [10, 20].into_iter().zip(holders) {
            let result = if healthy { CheckResult::Healthy } else { CheckResult::Unhealthy(String::new()) };
            cluster = report(cluster, &old, n, draining, result);
        }
        if is_lost {
            cluster = cluster.change(2, |member| member.liveness = Liveness::Suspect);
        }
        let cluster = cluster.build();
        let has_moved = holders.iter().all(|(draining, _)| *draining);
        for node in 1..=3 {
            prop_assert_eq!(ports(&cluster, node) == [(80, vec![11])], has_moved);
        }
        prop_assert!(cluster.has_ingress(old.id));
        prop_assert!(cluster.has_ingress(new.id));
    }
}

#[test]
fn drained_port_moves_only_to_the_same_application() {
    let (old, new) = (network(1, "old"), network(2, "new"));
    for (service, labels) in [
        ("api", &[(PUBLISH, "80")][..]),
        ("web", &[(PUBLISH, "80"), (PROJECT, "staging")]),
        ("web", &[(PUBLISH, "80:8080")]),
    ] {
        let cluster = || drain_both(moving(&old, &new, service, labels), &old);
        assert_eq!(ports(&cluster().build(), 3), [(80, vec![])], "{labels:?}");
        // The successor has the rank of the drained containers, so it also beats an older competitor.
        let cluster = with(cluster(), &new, "web", 30, &[(PUBLISH, "80")]).build();
        assert_eq!(ports(&cluster, 3), [(80, vec![30])], "{labels:?}");
    }
}

#[test]
fn moving_port_has_backends_at_every_step() {
    let (old, new) = (network(1, "old"), network(2, "new"));
    let start = || moving(&old, &new, "web", &[(PUBLISH, "80")]);
    let before = report(start(), &old, 20, SERVING, CheckResult::Healthy).build();
    let after = drain_both(start(), &old).build();
    let mut projection = ServicesProjection::new(host_context(), NatSettings::default(), None);
    let mut update = |cluster: &Cluster, applied: Option<&DesiredServices>| {
        projection.set_applied(applied.map(|applied| Arc::clone(&applied.host)));
        let desired = projection.update(cluster, &local_state(cluster), false, |_| false).clone();
        (desired, projection.is_handing_over())
    };
    // The host's rules and those of the networks change independently.
    let mixed = |host: &DesiredServices, networks: &DesiredServices| {
        ports_in(&DesiredServices { host: Arc::clone(&host.host), ..networks.clone() })
    };
    let (first, _) = update(&before, None);
    let (second, is_moving) = update(&after, Some(&first));
    assert!(is_moving);
    assert_eq!(mixed(&first, &second), [(80, vec![20])]);
    assert_eq!(mixed(&second, &first), [(80, vec![11])]);
    let (third, is_moving) = update(&after, Some(&second));
    assert!(!is_moving);
    assert_eq!(
        (ports_in(&third), mixed(&first, &third)),
        (vec![(80, vec![11])], vec![(80, vec![])])
    );
}

#[test]
fn definition_from_labels_keeps_each_port_on_its_containers() {
    let app = network(1, "app");
    let shop = [(PROJECT, "shop"), (PUBLISH, "80"), ("weft.check", "tcp:80")];
    let cluster = |other: &[(&str, &str)]| {
        let cluster = with(with(allowing(&[&app]), &app, "web", 10, &shop), &app, "web", 20, other);
        report(cluster, &app, 10, SERVING, CheckResult::Healthy)
    };
    let definition = |other: &[(&str, &str)], name| {
        let key =
            ServiceKey { network: app.id, name: QualifiedName::parse_record_name(name).unwrap() };
        cluster(other).build().label_definition(&key).map_err(|refusal| refusal.message)
    };
    let blog = [(PROJECT, "blog"), (PUBLISH, "81")];
    for (other, name) in [(&shop[..], "web"), (&blog, "web.shop")] {
        let service = definition(other, name).unwrap().unwrap();
        assert!(service.check.is_some());
        let declared = cluster(other).service(1, 1, &service).build();
        assert_eq!(ports(&declared, 3), ports(&cluster(other).build(), 3), "{name}");
    }
    assert!(definition(&blog, "web").unwrap_err().contains("web.PROJECT"));
    assert!(definition(&[(PROJECT, "shop")], "web").unwrap_err().contains("deployment"));
    assert_eq!(definition(&blog, "api"), Ok(None));
}

#[test]
fn port_is_closed_once_it_leads_to_none_of_its_containers() {
    let (app, other) = (network(1, "app"), network(2, "other"));
    let start = || {
        let cluster = allowing(&[&app]).network(1, &other);
        let cluster = with(cluster, &other, "api", 10, &[(PUBLISH, "80")]);
        with(cluster, &app, "web", 20, &[(PUBLISH, "80-81")])
    };
    let is_closed =
        |after: Builder| !start().build().label_ports_closed_in(&after.build()).is_empty();
    let declared = |name: &str, ports: &str| {
        let labels = [(PUBLISH.into(), ports.into())].into();
        let published = ServiceLabels::parse(&labels).unwrap().unwrap().published;
        start().service(
            1,
            1,
            &Service { published, ..Service::bare(name.parse().unwrap(), app.id) },
        )
    };
    let allowed = |on: &Network, ports: &str| {
        let label_ports = vec![ports.parse().unwrap()];
        start().service(
            1,
            2,
            &NetworkSettings { label_ports, ..NetworkSettings::NONE }.to_record(on.id).unwrap(),
        )
    };
    assert!(!is_closed(declared("web", "80 81:8081 82")));
    assert!(!is_closed(declared("db", "81/udp")));
    assert!(!is_closed(allowed(&app, "80-81")));
    assert!(is_closed(declared("web", "80")));
    assert!(is_closed(declared("web", "published=80-81,target=80-81,host-ip=127.0.0.1")));
    assert!(is_closed(declared("db", "81")));
    assert!(is_closed(allowed(&app, "80")));
    // The older container's label takes effect.
    assert!(is_closed(allowed(&other, "80")));
}

#[test]
fn alias_of_a_declared_service_closes_only_an_overridden_port() {
    let app = network(1, "app");
    let name = QualifiedName::parse_record_name("admin.shop").unwrap();
    for (overridden, open) in [
        (json!({}), 1),
        (json!({name.as_str(): ["8091"]}), 1),
        (json!({name.as_str(): ["8090"]}), 0),
        (json!({"weft-other-services": ["8000-8199"]}), 0),
    ] {
        let settings = NetworkSettings {
            label_ports: vec!["8090".parse().unwrap()],
            overridden_ports: from_value(overridden).unwrap(),
            ..NetworkSettings::NONE
        };

        let cluster = Builder::default()
            .node(1)
            .network(1, &app)
            .service(1, 1, &settings.to_record(app.id).unwrap())
            .service(1, 1, &Service::bare(name.clone(), app.id))
            .endpoint(1, &app, "c1", "10.1.0.8")
            .change_endpoint(1, &app, "10.1.0.8", |endpoint| {
                endpoint.aliases.push("admin".parse().unwrap());
                endpoint.labels.insert("weft.publish".into(), "8090".into());
                endpoint.labels.insert("com.docker.compose.project".into(), "shop".into());
            })
            .build();

        assert_eq!(cluster.services(app.id).flat_map(|service| service.published()).count(), open);
    }
}
