//! Network settings are replicated like other declarations.

use serde_json::{Value, from_value, json};
use weft_model::NetworkSettings;

use super::{hosts::*, *};

fn update(update: Value) -> Request {
    Request::UpdateNetwork { network: "app".into(), update: from_value(update).unwrap() }
}

#[test]
fn settings_outlive_their_writer_and_keep_the_network() {
    let mut hosts = Hosts::new(3);
    let app = hosts.create_network(1, json!({"name": "app", "options": {"transient": "true"}}));
    hosts.ask(1, update(json!({"label_ports": ["443", "80", "80"]}))).unwrap();
    hosts.ask(2, update(json!({"docker_api": ["traefik."]}))).unwrap();
    hosts.ask(1, Request::EndNetwork(app)).unwrap();
    hosts.remove(2);
    hosts.stop_all();
    hosts.start(3);
    let settings = |hosts: &Hosts| json!(hosts.cluster(3).settings(app));
    assert_eq!(settings(&hosts), json!({"label_ports": ["80", "443"], "docker_api": ["traefik."]}));
    assert_eq!(hosts.cluster(3).services(app).count(), 0);

    let reserved = NetworkSettings::record_name(app);
    hosts.ask(3, create_service("app", reserved.as_str(), "none")).unwrap_err();
    hosts.ask(3, update(json!({"label_ports": [], "docker_api": [""]}))).unwrap_err();
    hosts.ask(3, update(json!({"docker_api": null}))).unwrap();
    assert_eq!(settings(&hosts), json!({"label_ports": ["80", "443"]}));
    hosts.ask(3, update(json!({"label_ports": []}))).unwrap();
    hosts.start(1);
    assert_eq!(hosts.declarations(1), ["app".to_owned()].into());
}

#[test]
fn old_node_blocks_only_new_features() {
    let mut hosts = Hosts::new(1);
    hosts.create_network(1, json!({"name": "app"}));
    hosts.ask(1, update(json!({"label_ports": ["80"], "docker_api": []}))).unwrap();
    hosts.old.insert(2);
    hosts.start(2);
    assert_eq!(crate::capabilities::outdated(&hosts.cluster(1), false).len(), 1);
    hosts.ask(1, update(json!({"label_ports": []}))).unwrap();
    let service = json!({"name": "web", "network": "app", "vip": "none", "prefer": "local"});
    let service = crate::request::ServiceOrder::Create(from_value(service).unwrap());
    for request in [update(json!({"label_ports": ["80"]})), Request::Service(service)] {
        assert!(hosts.ask(1, request).unwrap_err().message.contains("h2"));
    }
}
