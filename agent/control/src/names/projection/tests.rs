use weft_desired::{Frontend, Pool};
use weft_model::Liveness;
use weft_model::{
    AddressGrant, Condition, EngineCheck, MacAddr, Protocol, Service as Definition, ServicePort,
    ServiceRecord, ServiceState, Source, Spread, Unit,
};

use super::*;
use crate::{
    balancer::projection::ServicesProjection,
    fixture::{Builder, host_context, network, node_id, state_with},
    networks::projection::desired_state,
    projection::NatSettings,
};

/// Returns the sorted addresses that each DNS name resolves to.
fn answers(contents: &Contents) -> BTreeMap<String, BTreeSet<String>> {
    let mut answers: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for entry in &contents.entries {
        for name in &entry.names {
            let ips = entry.addresses.iter().map(ToString::to_string);
            answers.entry(name.to_string()).or_default().extend(ips);
        }
    }
    answers
}

fn set(texts: &[&str]) -> BTreeSet<String> {
    texts.iter().map(ToString::to_string).collect()
}

/// Returns a service definition whose VIP, if any, is delegated individually.
fn definition(network: &Network, name: &str, vip: Option<&str>) -> Definition {
    let bare = serde_json::json!({"name": name, "network": network.id});
    let mut service: Definition = serde_json::from_value(bare).unwrap();
    service.vips = vip
        .map(|ip| ip.parse::<IpAddr>().unwrap())
        .map(|ip| AddressGrant { ip, unit: Unit::Address(ip), seq: 1 })
        .into_iter()
        .collect();
    service
}

fn declared(builder: Builder, service: Definition) -> Builder {
    let network = service.network;
    let record = ServiceRecord {
        name: service.name.clone(),
        revision: 1,
        writer: node_id(1),
        history: None,
        state: ServiceState::Defined(Box::new(service.clone())),
    };
    builder.change(1, |member| {
        for grant in &service.vips {
            let loan = weft_model::Loan { to: node_id(1), seq: 1, except: BTreeSet::new() };
            Arc::make_mut(member.loans.entry(network).or_default()).loans.insert(grant.unit, loan);
            let hold = weft_model::Hold { seq: 1, transferred: BTreeSet::new() };
            Arc::make_mut(member.holds.entry(network).or_default()).held.insert(grant.unit, hold);
        }
        member.services.entry(network).or_default().insert(service.name.clone(), record);
    })
}

/// Builds a cluster with a backend of `web` on each of nodes 1 and 2, plus an endpoint named `web`.
fn cluster(app: &Network) -> Builder {
    let member = |m: &mut weft_model::Member| {
        for endpoint in m.endpoints.get_mut(&app.id).unwrap().values_mut().map(Arc::make_mut) {
            endpoint.labels.insert(PORT_LABEL.into(), "8080".into());
            if endpoint.name.as_str() != "web" {
                endpoint.service = "web".parse().ok();
            }
        }
    };
    Builder::default()
        .node(1)
        .node(2)
        .network(1, app)
        .endpoint(1, app, "one", "10.1.0.8")
        .endpoint(2, app, "two", "10.1.0.9")
        .endpoint(2, app, "web", "10.1.0.10")
        .change(1, member)
        .change(2, member)
}

fn contents(cluster: &Cluster, app: &Network, applied: Option<&AppliedNetwork>) -> Contents {
    let state = &LocalState::default();
    DnsBuilder { me: node_id(1), cluster, state, applied, warming_up: false }
        .contents(app.id, &mut BTreeMap::new())
}

#[test]
fn remote_name_resolves_once_kernel_forwards() {
    let app = network(1, "app");
    let cluster = Builder::default()
        .node(1)
        .node(2)
        .network(1, &app)
        .endpoint(1, &app, "web", "10.1.0.8")
        .endpoint(2, &app, "far", "10.1.0.9")
        .build();
    let state = state_with(&app, "web", "10.1.0.8");
    let desired = desired_state(host_context(), &cluster, &state, false, |_| None);

    let named = |status: &weft_desired::Status| -> Vec<String> {
        let kernel = Kernel { data_plane: status, warming_up: false };
        let found = contents(&cluster, &app, Some(&kernel.applied(app.id)));
        let reached = found.entries.iter().filter(|entry| !entry.addresses.is_empty());
        reached.map(|entry| entry.names[0].to_string()).collect()
    };
    let mut status = weft_desired::Status::default();
    assert_eq!(named(&status), ["web"]);
    status.networks.entry(app.id).or_default().in_force.forwarding =
        Some(Arc::clone(&desired.networks[&app.id]));
    let mut both = named(&status);
    both.sort();
    assert_eq!(both, ["far", "web"]);
    assert_eq!(contents(&cluster, &app, None).entries.len(), 2);
}

#[test]
fn adopted_network_resolves_until_its_first_pass() {
    let app = network(1, "app");
    let built = declared(cluster(&app), definition(&app, "web", Some("10.1.0.200"))).build();
    let state = state_with(&app, "one", "10.1.0.8");
    let mut names = NamesProjection::new("weft.internal".parse().unwrap());
    names.adopted.insert(app.id);
    let mut resolves = |plane: &weft_desired::Status| {
        let kernel = Kernel { data_plane: plane, warming_up: false };
        names.directory(node_id(1), &built, &state, kernel);
        let found = answers(&names.built[&app.id].contents);
        ["two", "web"].map(|name| !found[name].is_empty())
    };
    let mut plane = weft_desired::Status::default();
    assert_eq!(resolves(&plane), [true, true]);

    let desired = desired_state(host_context(), &built, &state, false, |_| None);
    let applied = Some(Arc::clone(&desired.networks[&app.id]));
    plane.networks.entry(app.id).or_default().in_force.forwarding = applied;
    assert_eq!(resolves(&plane), [true, false]);
    assert_eq!(resolves(&weft_desired::Status::default()), [false, false]);
}

#[test]
fn warm_up_resolves_cached_peers_once_applied() {
    let app = network(1, "app");
    let built = declared(cluster(&app), definition(&app, "web", Some("10.1.0.200")));
    let built = built.change(2, |member| member.liveness = Liveness::Suspect).build();
    let state = state_with(&app, "one", "10.1.0.8");
    let directory = |warming_up, plane: &weft_desired::Status| {
        let kernel = Kernel { data_plane: plane, warming_up };
        let mut names = NamesProjection::new("weft.internal".parse().unwrap());
        let directory = names.directory(node_id(1), &built, &state, kernel);
        let contents = &names.built[&app.id].contents;
        (directory.incomplete, answers(contents))
    };
    let mut plane = weft_desired::Status::default();
    let (incomplete, held) = directory(true, &plane);
    assert!(incomplete && held["two"].is_empty() && held["web"].is_empty(), "{held:?}");

    let desired = desired_state(host_context(), &built, &state, true, |_| None);
    let mut balancer = ServicesProjection::new(host_context(), NatSettings::default(), None);
    let services = balancer.update(&built, &state, true, |_| false);
    plane.networks.entry(app.id).or_default().in_force.forwarding =
        Some(Arc::clone(&desired.networks[&app.id]));
    plane.services.networks.entry(app.id).or_default().applied =
        Some(Arc::clone(&services.networks[&app.id]));
    let (_, held) = directory(true, &plane);
    assert_eq!(held["web"], set(&["10.1.0.200"]));
    assert_eq!(held["tasks.web"], set(&["10.1.0.8", "10.1.0.9", "10.1.0.10"]));
    assert_eq!(held["two"], set(&["10.1.0.9"]));
    let (incomplete, cold) = directory(false, &plane);
    assert!(!incomplete && cold["two"].is_empty(), "{cold:?}");
}

#[test]
fn node_without_peers_is_marked_alone() {
    let app = network(1, "app");
    let is_alone = |builder: Builder| {
        let plane = weft_desired::Status::default();
        let kernel = Kernel { data_plane: &plane, warming_up: true };
        let mut names = NamesProjection::new("weft.internal".parse().unwrap());
        let state = LocalState::default();
        names.directory(node_id(1), &builder.build(), &state, kernel).is_alone
    };
    let alone = || Builder::default().node(1).network(1, &app).endpoint(1, &app, "web", "10.1.0.8");
    assert!(is_alone(alone()));
    let suspect = |member: &mut weft_model::Member| member.liveness = Liveness::Suspect;
    assert!(!is_alone(alone().node(2).change(2, suspect)));
}

#[test]
fn only_declared_service_shadows_endpoint_name() {
    let app = network(1, "app");
    let implied = answers(&contents(&cluster(&app).build(), &app, None));
    assert_eq!(implied["web"], set(&["10.1.0.8", "10.1.0.9", "10.1.0.10"]));
    assert_eq!(implied["tasks.web"], set(&["10.1.0.8", "10.1.0.9"]));

    // Once the service is declared, the endpoint named `web` also becomes a backend.
    let all = set(&["10.1.0.8", "10.1.0.9", "10.1.0.10"]);
    for (vip, own) in [(None, all.clone()), (Some("10.1.0.200"), set(&["10.1.0.200"]))] {
        let built = declared(cluster(&app), definition(&app, "web", vip)).build();
        let found = answers(&contents(&built, &app, None));
        assert_eq!(found["web"], own);
        assert_eq!(found["tasks.web"], all);
        assert_eq!(found["one"], set(&["10.1.0.8"]));
    }
}

#[test]
fn unready_backend_is_omitted_but_name_remains() {
    let app = network(1, "app");
    let drained = |builder: Builder| {
        builder.change(1, |member| {
            let id = *member.endpoints[&app.id].keys().next().unwrap();
            let condition = crate::fixture::drained(id);
            member.conditions.entry(app.id).or_default().insert(id, condition);
        })
    };
    let suspect = |b: Builder| b.change(2, |member| member.liveness = Liveness::Suspect);
    let service = || definition(&app, "web", None);
    for is_declared in [false, true] {
        let start = || if is_declared { declared(cluster(&app), service()) } else { cluster(&app) };
        let found = contents(&drained(start()).build(), &app, None);
        assert!(!answers(&found)["tasks.web"].contains("10.1.0.8"), "{found:?}");
        assert!(!answers(&found)["web"].contains("10.1.0.8"), "{found:?}");
        assert_eq!(answers(&found)["one"], set(&["10.1.0.8"]));
        let names: Vec<_> = found.services[0].backends.iter().map(|b| &b.target).collect();
        assert_eq!(names.len(), answers(&found)["tasks.web"].len());

        let none_ready = answers(&contents(&suspect(drained(start())).build(), &app, None));
        assert_eq!((&none_ready["web"], &none_ready["tasks.web"]), (&set(&[]), &set(&[])));
    }
}

#[test]
fn label_service_resolves_to_ready_local_backends() {
    let app = network(1, "app");
    let labelled = |member: &mut weft_model::Member| {
        for endpoint in member.endpoints.get_mut(&app.id).unwrap().values_mut().map(Arc::make_mut) {
            endpoint.labels.insert("weft.prefer".into(), "local".into());
        }
    };
    let label_ports = vec!["80".parse().unwrap()];
    let settings = weft_model::NetworkSettings { label_ports, ..Default::default() }
        .to_record(app.id)
        .unwrap();
    let preferring =
        || cluster(&app).service(1, 1, &settings).change(1, labelled).change(2, labelled);
    let found = contents(&preferring().build(), &app, None);
    assert_eq!(answers(&found)["web"], set(&["10.1.0.8"]));
    assert_eq!(answers(&found)["tasks.web"].len(), 3);
    assert_eq!(found.services[0].backends.len(), 3);

    let drained = preferring().change(1, |member| {
        let id = *member.endpoints[&app.id].keys().next().unwrap();
        let condition = crate::fixture::drained(id);
        member.conditions.entry(app.id).or_default().insert(id, condition);
    });
    let found = answers(&contents(&drained.build(), &app, None));
    assert_eq!(found["web"], set(&["10.1.0.9", "10.1.0.10"]));
}

#[test]
fn avoided_backend_stays_in_tasks_and_srv_answers() {
    let app = network(1, "app");
    for service in [cluster(&app), declared(cluster(&app), definition(&app, "web", None))] {
        let mut reported = service;
        for (node, name, ip, engine) in [
            (1, "one", "10.1.0.8", EngineCheck::Failed("unhealthy".into())),
            (2, "two", "10.1.0.9", EngineCheck::Passed),
        ] {
            let mut condition = Condition::new(crate::fixture::endpoint(&app, name, ip).id);
            condition.health.engine = Some(engine);
            reported = reported.condition(node, &app, condition);
        }

        let found = contents(&reported.build(), &app, None);

        let tasks = &answers(&found)["tasks.web"];
        assert_eq!(answers(&found)["web"], set(&["10.1.0.9", "10.1.0.10"]));
        assert!(tasks.contains("10.1.0.8"), "{tasks:?}");
        assert_eq!(found.services[0].backends.len(), tasks.len());
    }
}

#[test]
fn vip_resolves_once_kernel_translates_it() {
    let app = network(1, "app");
    let built = declared(cluster(&app), definition(&app, "web", Some("10.1.0.200"))).build();
    let state = state_with(&app, "one", "10.1.0.8");
    let desired = desired_state(host_context(), &built, &state, false, |_| None);
    let named = |services: Option<&NetworkBalance>| {
        let applied = &AppliedNetwork {
            overlay: desired.networks.get(&app.id).cloned(),
            services: services.cloned().map(Arc::new),
        };
        answers(&contents(&built, &app, Some(applied)))["web"].clone()
    };
    assert_eq!(named(None), set(&[]));
    let pool = Pool {
        service: "web".parse().unwrap(),
        backends: BTreeMap::new(),
        spread: Spread::Hash,
        affinity: None,
        source: Source::Preserve,
    };
    let ip = "10.1.0.200".parse().unwrap();
    let frontend = Frontend { ip, protocol: Protocol::Tcp, port: Some(80) };
    let balance = NetworkBalance {
        gateway_mac: MacAddr::for_gateway(app.id),
        gateways: BTreeSet::new(),
        frontends: [(frontend, Arc::new(pool))].into(),
        silent: BTreeMap::new(),
    };
    assert_eq!(named(Some(&balance)), set(&["10.1.0.200"]));
}

#[test]
fn backend_ports_fall_back_to_label() {
    let app = network(1, "app");
    let port = |protocol, port, target| BackendPort { protocol, port, target };
    let ports = |builder: Builder| {
        let found = contents(&builder.build(), &app, None);
        found.services[0].backends[0].ports.clone()
    };
    assert_eq!(ports(cluster(&app)), [port(Protocol::Tcp, 8080, 8080)]);
    let mut service = definition(&app, "web", None);
    assert_eq!(ports(declared(cluster(&app), service.clone())), [port(Protocol::Tcp, 8080, 8080)]);
    let number = |n| std::num::NonZeroU16::new(n).unwrap();
    let udp = ServicePort { protocol: Protocol::Udp, port: number(53), target: number(5353) };
    service.ports.push(udp);
    assert_eq!(ports(declared(cluster(&app), service)), [port(Protocol::Udp, 53, 5353)]);
    for (text, protocol) in [("53/udp", Some(Protocol::Udp)), ("53/sctp", None), ("0", None)] {
        assert_eq!(BackendPort::parse(text).map(|port| port.protocol), protocol, "{text}");
    }
}

#[test]
fn service_of_one_project_has_its_own_vip_and_backends() {
    let app = network(1, "app");
    let scoped = || {
        let mut builder = Builder::default().node(1).network(1, &app);
        for (project, ip) in [("prod", "10.1.0.8"), ("staging", "10.1.0.9")] {
            builder = builder.endpoint(1, &app, &format!("{project}-db-1"), ip);
            builder = builder.change_endpoint(1, &app, ip, |own| {
                own.service = "db".parse().ok();
                own.aliases = ["db", &format!("db.{project}")].map(|it| it.parse().unwrap()).into();
                own.labels.insert("com.docker.compose.project".into(), project.into());
            });
        }
        let name = weft_model::QualifiedName::parse_record_name("db.prod").unwrap();
        declared(builder, definition(&app, name.as_str(), Some("10.1.0.200")))
    };
    let state = LocalState::default();
    let names = |cluster: &Cluster, project: Option<&str>| {
        let builder =
            DnsBuilder { me: node_id(1), cluster, state: &state, applied: None, warming_up: false };
        let mut contents = builder.contents(app.id, &mut EndpointEntries::new());
        contents.entries.retain(|entry| entry.project.as_deref() == project);
        answers(&contents)
    };
    let cluster = scoped().build();
    let (prod, staging) = (names(&cluster, Some("prod")), names(&cluster, Some("staging")));
    assert_eq!([&prod["db"], &prod["db.prod"]], [&set(&["10.1.0.200"]); 2]);
    assert_eq!([&prod["tasks.db"], &prod["tasks.db.prod"]], [&set(&["10.1.0.8"]); 2]);
    assert_eq!([&staging["db"], &staging["db.staging"]], [&set(&["10.1.0.9"]); 2]);

    let cluster = declared(scoped(), definition(&app, "db", None)).build();
    assert_eq!(names(&cluster, Some("prod")), prod);
    assert_eq!(names(&cluster, None)["db"], set(&["10.1.0.8", "10.1.0.9"]));
    assert!(!names(&cluster, Some("staging")).contains_key("db"));
}
