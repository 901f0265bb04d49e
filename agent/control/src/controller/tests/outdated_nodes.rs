//! The requests that a cluster accepts while host 2 is more than one release behind.

use std::assert_matches;

use serde_json::json;
use weft_model::{DockerMode, Network, NetworkSettings, Protocol};

use super::{
    hosts::*,
    settings::{set_docker, set_metrics, update},
    *,
};
use crate::request::{ServiceName, ServiceOrder};

#[test]
fn outdated_host_receives_new_and_removed_policies() {
    let (mut hosts, app) = pair();
    downgrade(&mut hosts);

    hosts.ask(1, add_policy("app", json!({"action": "deny"}))).unwrap();
    hosts.ask(1, add_policy("app", json!({"action": "allow", "to": {"name": "db"}}))).unwrap();
    assert_eq!(hosts.cluster(2).policies(app).count(), 2);

    let name = hosts.cluster(1).policies(app).next().unwrap().0.clone();
    hosts.ask(1, Request::RemovePolicy { network: "app".into(), name }).unwrap();
    assert_eq!(hosts.cluster(2).policies(app).count(), 1);
}

#[test]
fn new_services_and_settings_wait_for_the_upgrade() {
    let (mut hosts, _) = pair();
    let requests = || {
        [
            create_service("app", "db", "none"),
            publish("web", "80"),
            update(json!({"label_ports": ["443"]})),
            update(json!({"docker_api": []})),
            set_metrics("app", true),
        ]
    };

    downgrade(&mut hosts);
    for request in requests() {
        let message = hosts.ask(1, request).unwrap_err().message;
        assert!(message.contains("behind on h2 (version 0.2.0); upgrade"), "{message}");
    }

    hosts.outdated.clear();
    hosts.start(2);
    for request in requests() {
        hosts.ask(1, request).unwrap();
    }
}

#[test]
fn removing_the_outdated_host_ends_the_refusal() {
    let (mut hosts, _) = pair();
    downgrade(&mut hosts);

    hosts.remove(2);

    hosts.ask(1, create_service("app", "db", "none")).unwrap();
}

#[test]
fn access_can_still_be_closed() {
    let (mut hosts, app) = pair();
    hosts.ask(1, publish("web", "80")).unwrap();
    hosts.ask(1, create_service("app", "db", "none")).unwrap();
    hosts.ask(1, update(json!({"label_ports": ["443", "8443"], "docker_api": []}))).unwrap();
    hosts.ask(1, set_metrics("app", true)).unwrap();
    downgrade(&mut hosts);

    let name = service_name("web");
    for request in [
        Request::Service(ServiceOrder::Unpublish {
            name,
            port: None,
            target: 80,
            protocol: Protocol::Tcp,
        }),
        remove_service("db"),
        update(json!({"label_ports": ["443"]})),
        update(json!({"docker_api": null})),
        set_metrics("app", false),
        set_docker("app", Some(DockerMode::Gateway)),
    ] {
        hosts.ask(1, request).unwrap();
    }

    let cluster = hosts.cluster(2);
    let mut services = cluster.services(app).filter_map(|service| service.definition());
    assert!(services.all(|service| service.published.is_empty()));
    assert_eq!(json!(cluster.settings(app).label_ports), json!(["443"]));
    assert_eq!(cluster.settings(app).docker_api, None);
    assert_eq!(cluster.metrics_address(app), None);
}

#[test]
fn service_from_labels_can_still_be_declared() {
    let app = Network { creator: node_id(2), lenders: vec![node_id(2)], ..network(1, "app") };
    let settings =
        NetworkSettings { label_ports: vec!["80".parse().unwrap()], ..NetworkSettings::NONE };
    let others = Builder::default()
        .outdated_node(2)
        .network(2, &app)
        .service(2, 1, &settings.to_record(app.id).unwrap())
        .endpoint(2, &app, "web", "10.1.0.8")
        .change_endpoint(2, &app, "10.1.0.8", |endpoint| {
            endpoint.labels.insert("weft.publish".into(), "80".into());
        });
    let mut lab = Lab::new();
    lab.others = ClusterView::clone(&others.view());
    lab.uptime += Duration::from_mins(1);
    lab.publish(Vec::new());
    lab.step(Event::Tick);

    let refusal = lab.ask(1, create_service("app", "db", "none")).unwrap().unwrap_err();
    assert!(refusal.message.contains("more than one release behind"), "{refusal:?}");
    lab.ask(2, create_service("app", "web", "none")).unwrap().unwrap();
}

#[test]
fn containers_still_attach() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.others = ClusterView::clone(&Builder::default().outdated_node(2).view());
    lab.publish(Vec::new());

    assert_matches!(lab.attach("web_"), Some(Ok(Answer::Endpoint(_))));
}

#[test]
fn host_local_network_is_not_affected() {
    let (mut hosts, _) = pair();
    downgrade(&mut hosts);

    hosts.create_network(1, json!({"name": "lan", "driver": "bridge"}));

    hosts.ask(1, set_metrics("lan", true)).unwrap();
}

#[test]
fn old_records_do_not_count_during_the_warm_up() {
    let (mut hosts, _) = pair();
    downgrade(&mut hosts);

    hosts.start(1);
    hosts.ask(1, set_metrics("app", true)).unwrap();

    hosts.idle(10);
    hosts.ask(1, create_service("app", "db", "none")).unwrap_err();
}

/// Returns two hosts with the network `app`.
fn pair() -> (Hosts, NetworkId) {
    let mut hosts = Hosts::new(2);
    let app = hosts.create_network(1, json!({"name": "app"}));
    (hosts, app)
}

fn downgrade(hosts: &mut Hosts) {
    hosts.outdated.insert(2);
    hosts.start(2);
}

fn publish(service: &str, port: &str) -> Request {
    let publication = crate::syntax::publication(port).unwrap();
    Request::Service(ServiceOrder::Publish { name: service_name(service), publication })
}

fn service_name(service: &str) -> ServiceName {
    ServiceName { service: service.parse().unwrap(), network: Some("app".into()) }
}
