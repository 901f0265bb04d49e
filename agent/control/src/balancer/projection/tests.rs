use std::num::NonZeroU16;

use weft_model::{Check, CheckResult, Label, Liveness, Probe, Service, ServicePort};

use super::*;
use crate::{
    balancer::port_targets::internal_port,
    fixture::{Builder, checked, endpoint, host_context, network, state_with},
    host_port::overlap,
};

fn port(number: u16) -> NonZeroU16 {
    NonZeroU16::new(number).unwrap()
}

fn publication(port: u16, mode: PublishMode) -> Publication {
    Publication {
        protocol: Protocol::Tcp,
        port: self::port(port),
        target: self::port(80),
        mode,
        host_ip: None,
        source: Source::Preserve,
        proxy_protocol: false,
        allow_from: Default::default(),
        count: 1.try_into().unwrap(),
    }
}

fn web(network: &Network) -> Service {
    Service::bare("web".parse().unwrap(), network.id)
}

/// Builds a cluster with an endpoint `web` at 10.1.0.8 on node 1 and at 10.1.0.9 on node 2.
fn two(network: &Network) -> Builder {
    Builder::default()
        .node(1)
        .node(2)
        .network(1, network)
        .endpoint(1, network, "web", "10.1.0.8")
        .endpoint(2, network, "web", "10.1.0.9")
}

fn project(cluster: &Cluster, state: &LocalState, warming_up: bool) -> DesiredServices {
    let mut projection = ServicesProjection::new(host_context(), NatSettings::default(), None);
    projection.update(cluster, state, warming_up, |_| false).clone()
}

fn backends(pool: &Pool) -> Vec<String> {
    let shown = |backend: &Backend| {
        let port = backend.port.map_or_default(|port| format!(":{port}"));
        format!("{}{port}{}", backend.ip, if backend.local { " here" } else { "" })
    };
    let mut all: Vec<_> = pool.backends.values().map(shown).collect();
    all.sort();
    all
}

#[test]
fn vip_forwards_ports_to_ready_backends() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let mut service = web(&app);
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100");
    let desired = project(&cluster.service(1, 1, &service).build(), &state, false);
    let shown: Vec<_> =
        desired.networks[&app.id].frontends.keys().map(ToString::to_string).collect();
    assert_eq!(shown, ["10.1.0.100/tcp", "10.1.0.100/udp"]);
    let pool = desired.networks[&app.id].frontends.values().next().unwrap();
    assert_eq!(backends(pool), ["10.1.0.8 here", "10.1.0.9"]);
    assert!(desired.host.ports.is_empty());
}

#[test]
fn vip_maps_a_declared_port_and_skips_a_drained_backend() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let mut service = web(&app);
    service.ports =
        vec![ServicePort { protocol: Protocol::Udp, port: port(53), target: port(5353) }];
    let drained = endpoint(&app, "web", "10.1.0.9").id;
    let drained = crate::fixture::drained(drained);
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100");
    let cluster = cluster.condition(2, &app, drained).service(1, 1, &service).build();
    let desired = project(&cluster, &state, false);
    let (frontend, pool) = desired.networks[&app.id].frontends.iter().next().unwrap();
    assert_eq!(frontend.to_string(), "10.1.0.100:53/udp");
    assert_eq!(backends(pool), ["10.1.0.8:5353 here"]);
}

#[test]
fn warm_up_keeps_backends_of_unseen_peers() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let mut service = web(&app);
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
    let cluster = cluster.change(2, |member| member.liveness = Liveness::Suspect).build();
    let count = |warming_up| {
        let desired = project(&cluster, &state, warming_up);
        desired.networks[&app.id].frontends.values().next().unwrap().backends.len()
    };
    assert_eq!((count(true), count(false)), (2, 1));
}

#[test]
fn unreachable_backend_uses_service_reset_timeout() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let silent = |reset_after, warming_up| {
        let mut service = Service { reset_after, ..web(&app) };
        let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
        let cluster = cluster.change(2, |member| member.liveness = Liveness::Suspect).build();
        let desired = project(&cluster, &state, warming_up);
        let silent = desired.networks[&app.id].silent.iter();
        silent.map(|(ip, time)| format!("{ip} {time:?}")).collect::<Vec<_>>()
    };
    assert_eq!(silent(None, false), ["10.1.0.9 5s"]);
    assert_eq!(silent(Some(60), false), ["10.1.0.9 60s"]);
    assert!(silent(Some(0), false).is_empty() && silent(None, true).is_empty());
}

#[test]
fn slow_start_reduces_backend_weight() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let weights = |result| {
        let check = Check {
            probe: Probe::Engine,
            interval: 1,
            timeout: 1,
            rise: 1,
            fall: 1,
            slow_start: 60_000,
        };
        let mut service = Service { check: Some(check), ..web(&app) };
        let condition = |ip, result| {
            let endpoint = endpoint(&app, "web", ip).id;
            let verdicts = BTreeMap::from([(service.name.clone(), result)]);
            checked(endpoint, verdicts)
        };
        let (old, new) =
            (condition("10.1.0.8", CheckResult::Healthy), condition("10.1.0.9", result));
        let cluster = two(&app).condition(1, &app, old).condition(2, &app, new);
        let cluster = cluster.vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
        let desired = project(&cluster.build(), &state, false);
        let pool = desired.networks[&app.id].frontends.values().next().unwrap();
        let weights: BTreeMap<IpAddr, u16> =
            pool.backends.values().map(|backend| (backend.ip, backend.weight)).collect();
        weights.into_values().collect::<Vec<_>>()
    };
    assert_eq!(weights(CheckResult::Healthy), [1, 1]);
    assert_eq!(weights(CheckResult::Warming(10)), [10, 1]);
    assert_eq!(weights(CheckResult::Warming(50)), [10, 5]);
}

#[test]
fn ingress_port_reaches_all_backends_via_uplink() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let service = Service { published: vec![publication(8080, PublishMode::Ingress)], ..web(&app) };
    let cluster = two(&app).service(1, 1, &service).build();
    let desired = project(&cluster, &state, false);
    let (at, to) = desired.host.ports.iter().next().unwrap();
    assert_eq!(at.to_string(), "0.0.0.0:8080/tcp");
    assert_eq!(to.ip().to_string(), "169.254.192.7");
    let balance = &desired.networks[&app.id];
    let frontend = Frontend { ip: to.ip(), protocol: Protocol::Tcp, port: Some(to.port()) };
    assert_eq!(backends(&balance.frontends[&frontend]), ["10.1.0.8:80 here", "10.1.0.9:80"]);

    // A host without endpoints still participates in an ingress network.
    let mut bare = LocalState::default();
    bare.networks.uplinks.insert(app.id, 0);
    assert_eq!(carried(&cluster, &bare), BTreeSet::from([app.id]));
}

/// Projects one service for each name and host port in `names`. All have the target port 80.
fn with_nat(
    names: &[(&str, u16)],
    nat: &NatSettings,
    before: Option<&DesiredServices>,
) -> DesiredServices {
    let app = network(1, "app");
    let mut cluster = two(&app);
    for &(name, port) in names {
        let published = vec![publication(port, PublishMode::Ingress)];
        let service = Service { published, ..Service::bare(name.parse().unwrap(), app.id) };
        cluster = cluster.service(1, 1, &service);
    }
    let state = state_with(&app, "web", "10.1.0.8");
    let mut projection = ServicesProjection::new(host_context(), nat.clone(), before.cloned());
    projection.update(&cluster.build(), &state, false, |_| false).clone()
}

fn targets(desired: &DesiredServices) -> Vec<String> {
    desired.host.ports.iter().map(|(at, to)| format!("{} {to}", at.port)).collect()
}

#[test]
fn nat_address_never_passes_from_one_port_to_another() {
    // The network's block is 10.119.0.6/31, and the three names hash to its first address.
    let nat = NatSettings { range: "10.119.0.0/26".parse().ok(), ..NatSettings::default() };
    let first = with_nat(&[("c", 8083)], &nat, None);
    assert_eq!(targets(&first), ["8083 10.119.0.6:80"]);
    let both = with_nat(&[("a", 8081), ("c", 8083)], &nat, Some(&first));
    assert_eq!(targets(&both), ["8081 10.119.0.7:80", "8083 10.119.0.6:80"]);
    let replaced = with_nat(&[("a", 8081)], &nat, Some(&first));
    assert_eq!(targets(&replaced), ["8081 10.119.0.7:80"]);

    let restarted = NatSettings { adopted: both.host.ports.clone(), ..nat };
    let full = with_nat(&[("a", 8081), ("c", 8083), ("e", 8080)], &restarted, None);
    assert_eq!(targets(&full)[1..], targets(&both));
    assert!(targets(&full)[0].starts_with("8080 169.254.192.7:"), "{:?}", targets(&full));
}

#[test]
fn container_ports_share_its_nat_address() {
    let app = network(1, "app");
    let mut state = state_with(&app, "web", "10.1.0.8");
    let own = |host_port| PublishedPort {
        host_ip: None,
        host_port,
        container_port: 80,
        protocol: Protocol::Tcp,
    };
    state.endpoints.by_id.values_mut().for_each(|local| local.ports = vec![own(80), own(8080)]);
    let nat = NatSettings { range: "10.119.0.0/16".parse().ok(), ..NatSettings::default() };
    let desired = ServicesProjection::new(host_context(), nat, None)
        .update(&two(&app).build(), &state, false, |_| false)
        .clone();
    assert_eq!(targets(&desired), ["80 10.119.3.8:80", "8080 10.119.3.8:80"]);
}

#[test]
fn local_only_port_needs_local_backend() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let source = Source::Local;
    for publication in [
        publication(8080, PublishMode::Host),
        Publication { source, ..publication(8080, PublishMode::Ingress) },
    ] {
        let service = Service { published: vec![publication], ..web(&app) };
        let cluster = two(&app).service(1, 1, &service).build();
        let desired = project(&cluster, &state, false);
        let pool = desired.networks[&app.id].frontends.values().next().unwrap();
        assert_eq!(backends(pool), ["10.1.0.8:80 here"]);

        let alone = Builder::default().node(1).node(2).network(1, &app);
        let alone = alone.endpoint(2, &app, "web", "10.1.0.9").service(1, 1, &service);
        let desired = project(&alone.build(), &state, false);
        assert!(desired.host.ports.is_empty());
    }
}

#[test]
fn foreign_default_route_forces_snat() {
    let app = network(1, "app");
    let service = Service { published: vec![publication(8080, PublishMode::Ingress)], ..web(&app) };
    let source = |routed| {
        let cluster = two(&app).service(1, 1, &service);
        let cluster =
            cluster.change_endpoint(2, &app, "10.1.0.9", |own| own.default_route = routed);
        let cluster = cluster.build();
        let view = cluster.service(app.id, &service.name).unwrap();
        source_in_force(&view, &service.published[0])
    };
    assert_eq!(source(true).0, Source::Preserve);
    let (snat, why) = source(false);
    assert_eq!(snat, Source::Snat);
    assert!(why.contains("backend web"), "{why}");
}

#[test]
fn container_port_overrides_service_port() {
    let app = network(1, "app");
    let mut state = state_with(&app, "web", "10.1.0.8");
    let own = PublishedPort {
        host_ip: Some([192, 0, 2, 1].into()),
        host_port: 8080,
        container_port: 7000,
        protocol: Protocol::Tcp,
    };
    state.endpoints.by_id.values_mut().for_each(|local| local.ports = vec![own]);
    let service = Service { published: vec![publication(8080, PublishMode::Ingress)], ..web(&app) };
    let desired = project(&two(&app).service(1, 1, &service).build(), &state, false);
    let shown: Vec<_> = desired.host.ports.keys().map(ToString::to_string).collect();
    assert_eq!(shown, ["192.0.2.1:8080/tcp"]);
    let pool = desired.networks[&app.id].frontends.values().next().unwrap();
    assert_eq!(backends(pool), ["10.1.0.8:7000 here"]);
}

#[test]
fn unchanged_state_reuses_allocation() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let mut service = web(&app);
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
    let cluster = cluster.build();
    let first = project(&cluster, &state, false);
    let mut projection =
        ServicesProjection::new(host_context(), NatSettings::default(), Some(first.clone()));
    let again = projection.update(&cluster, &state, false, |_| false);
    assert!(Arc::ptr_eq(&first.networks[&app.id], &again.networks[&app.id]));
    assert!(Arc::ptr_eq(&first.host, &again.host));
}

#[test]
fn drain_is_acked_once_latest_state_applies() {
    let app = network(1, "app");
    let state = state_with(&app, "web", "10.1.0.8");
    let id = endpoint(&app, "web", "10.1.0.9").id;
    let mut service = web(&app);
    let before = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
    let before = project(&before.build(), &state, false);
    let condition = crate::fixture::drained(id);
    let mut service = web(&app);
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
    let cluster = cluster.condition(2, &app, condition).build();
    let wanted = project(&cluster, &state, false);
    let acknowledged = |applied: &DesiredServices, before: &Drained| {
        let mut status = ServicesStatus::default();
        status.networks.entry(app.id).or_default().applied =
            Some(Arc::clone(&applied.networks[&app.id]));
        let before = Acknowledged { drained: before, held: false };
        drained(&cluster, &BTreeSet::from([app.id]), &wanted, &status, before)
    };
    let gone = Drained::from([(app.id, BTreeSet::from([id]))]);
    assert!(acknowledged(&before, &Drained::new()).is_empty());
    assert_eq!(acknowledged(&wanted, &Drained::new()), gone);
    assert!(acknowledged(&before, &gone).is_empty());
}

#[test]
fn own_port_stays_open_and_does_not_delay_drain() {
    let app = network(1, "app");
    let mut state = state_with(&app, "web", "10.1.0.8");
    let own = PublishedPort {
        host_ip: None,
        host_port: 8080,
        container_port: 80,
        protocol: Protocol::Tcp,
    };
    state.endpoints.by_id.values_mut().for_each(|local| local.ports = vec![own]);
    let id = endpoint(&app, "web", "10.1.0.8").id;
    let condition = crate::fixture::drained(id);
    let cluster = two(&app).condition(1, &app, condition).build();
    let desired = project(&cluster, &state, false);
    let balance = &desired.networks[&app.id];
    assert_eq!(backends(balance.frontends.values().next().unwrap()), ["10.1.0.8:80 here"]);
    let mut status = ServicesStatus::default();
    status.networks.entry(app.id).or_default().applied = Some(Arc::clone(balance));
    let before = Acknowledged { drained: &Drained::new(), held: false };
    let acks = drained(&cluster, &[app.id].into(), &desired, &status, before);
    assert_eq!(acks, Drained::from([(app.id, [id].into())]));
}

#[test]
fn drain_ack_overrides_stale_peer_cache() {
    let app = network(1, "app");
    let mut state = state_with(&app, "web", "10.1.0.8");
    let far = endpoint(&app, "web", "10.1.0.9").id;
    let mut service = web(&app);
    // The cached records predate the drain, so the backend appears ready.
    let cluster = two(&app).vip(1, &app, &mut service, "10.1.0.100").service(1, 1, &service);
    let cached = cluster.change(2, |member| member.liveness = Liveness::Suspect).build();
    let count = |state: &LocalState| {
        let desired = project(&cached, state, true);
        desired.networks[&app.id].frontends.values().next().unwrap().backends.len()
    };
    assert_eq!(count(&state), 2);
    state.services.drained = Drained::from([(app.id, BTreeSet::from([far]))]);
    assert_eq!(count(&state), 1);

    let desired = project(&cached, &state, true);
    let acknowledged = |held| {
        let before = Acknowledged { drained: &state.services.drained, held };
        let status = ServicesStatus::default();
        drained(&cached, &BTreeSet::from([app.id]), &desired, &status, before)
    };
    assert_eq!(acknowledged(true), state.services.drained);
    assert!(acknowledged(false).is_empty());
}

#[test]
fn internal_port_is_hashed_with_linear_probing() {
    let at = |port| host_ports(None, Protocol::Tcp, port).next().unwrap();
    let service: Label = "web".parse().unwrap();
    let first = internal_port(&service, &at(80), |_| true).unwrap();
    assert_eq!(internal_port(&service, &at(80), |port| port != first), Some(first % 65_535 + 1));
    assert_ne!(internal_port(&service, &at(81), |_| true), Some(first));
    assert_eq!(internal_port(&service, &at(80), |_| false), None);
}

#[test]
fn wildcard_port_overlaps_same_family() {
    let at = |ip: Option<&str>, port| {
        let ip = ip.map(|ip| ip.parse().unwrap());
        host_ports(ip, Protocol::Tcp, port).next().unwrap()
    };
    let all = at(None, 80);
    assert!(overlap(&all, &at(Some("127.0.0.1"), 80)));
    assert!(overlap(&all, &at(Some("0.0.0.0"), 80)));
    assert!(!overlap(&all, &at(Some("::"), 80)));
    assert!(!overlap(&at(Some("127.0.0.1"), 80), &at(Some("192.0.2.1"), 80)));
    assert!(!overlap(&all, &at(None, 81)));
}

#[test]
fn range_without_nat_address_keeps_its_ports_and_one_pool() {
    let app = network(1, "app");
    let mut service = web(&app);
    service.published.push(crate::syntax::publication("7000-7002:80-82").unwrap());
    let cluster = two(&app).service(1, 1, &service).build();
    let desired = project(&cluster, &state_with(&app, "web", "10.1.0.8"), false);
    let targets = desired.host.ports.iter().map(|(at, to)| (at.port, to.port()));
    assert_eq!(targets.into_iter().collect::<Vec<_>>(), [(7000, 80), (7001, 81), (7002, 82)]);
    let pools: Vec<_> = desired
        .host
        .ports
        .iter()
        .map(|(at, to)| {
            let frontend = Frontend { ip: to.ip(), protocol: at.protocol, port: Some(to.port()) };
            &desired.networks[&app.id].frontends[&frontend]
        })
        .collect();
    assert!(pools.iter().all(|pool| *pool == pools[0]));
    assert!(!pools[0].backends.is_empty());
    assert!(pools[0].backends.values().all(|backend| backend.port.is_none()));
}
