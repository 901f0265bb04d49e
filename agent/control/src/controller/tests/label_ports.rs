//! Attaches of containers whose labels claim a host port, and declarations that override labels.

use serde_json::{Value, from_value, json};

use super::{settings::update, *};
use crate::{cluster::LabelSetting, request::ServiceOrder, syntax::publication};

const PROJECT: &str = "com.docker.compose.project";

#[test]
fn label_cannot_claim_the_port_of_another_service() {
    let mut lab = with_label_ports();
    attach(&mut lab, "shop-1", "web", json!({"weft.publish": "81", PROJECT: "shop"})).unwrap();
    declare(&mut lab, "mail", "85");

    for (service, labels, holder) in [
        ("blog", json!({"weft.publish": "81:80"}), "web.shop"),
        ("api", json!({"weft.publish": "80-82", PROJECT: "shop"}), "web.shop"),
        ("web", json!({"weft.publish": "81", PROJECT: "blog"}), "web.shop"),
        ("blog", json!({"weft.publish": "84 85"}), "mail"),
    ] {
        let refusal = attach(&mut lab, "late", service, labels).unwrap_err();
        assert!(refusal.message.contains(&format!("by service {holder} in")), "{refusal}");
        assert_eq!(lab.attached().len(), 1);
    }

    lab.detach("shop-1").unwrap().unwrap();
    attach(&mut lab, "late", "blog", json!({"weft.publish": "81:80"})).unwrap();
}

#[test]
fn replicas_and_labels_without_effect_attach() {
    let mut lab = with_label_ports();
    attach(&mut lab, "web-1", "web", json!({"weft.publish": "81 22"})).unwrap();
    declare(&mut lab, "mail", "85");

    for (name, service, labels) in [
        ("replica", "web", json!({"weft.publish": "81"})),
        ("new-target", "web", json!({"weft.publish": "81:8081"})),
        ("other-protocol", "dns", json!({"weft.publish": "81/udp"})),
        ("not-allowed", "ssh", json!({"weft.publish": "22"})),
        ("overridden", "mail", json!({"weft.publish": "81 85"})),
        ("one-off", "job", json!({"weft.publish": "81", "com.docker.compose.oneoff": "True"})),
    ] {
        attach(&mut lab, name, service, labels).unwrap();
    }
}

#[test]
fn starting_container_reserves_its_port() {
    let mut lab = with_label_ports();
    let mut labels = from_value(json!({"weft.publish": "81"})).unwrap();
    weft_model::Pending::Aliases.mark(&mut labels);
    attach(&mut lab, "web-1", "web", json!(labels)).unwrap();

    attach(&mut lab, "blog-1", "blog", json!({"weft.publish": "81"})).unwrap_err();
    attach(&mut lab, "web-2", "web", json!({"weft.publish": "81"})).unwrap();
}

#[test]
fn existing_conflict_cuts_off_no_container() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    for service in ["shop", "blog"] {
        attach(&mut lab, service, service, json!({"weft.publish": "81"})).unwrap();
    }
    lab.ask(1, update(json!({"label_ports": ["81"]}))).unwrap().unwrap();

    let ports = lab.disk.endpoints.by_id.keys().copied().collect();
    let mut lab = Lab::start(lab.disk.clone(), ports);
    lab.tick_after(20);
    assert_eq!(lab.attached().len(), 2);

    attach(&mut lab, "shop-2", "shop", json!({"weft.publish": "81"})).unwrap();
    attach(&mut lab, "blog-2", "blog", json!({"weft.publish": "81"})).unwrap_err();
}

#[test]
fn declaration_keeps_only_settings_that_it_repeats_or_restricts() {
    let mut lab = with_label_ports();
    let port = "target=81,allow-from=192.0.2.0/24";
    let labels = json!({
        "weft.publish": format!("22 {port}"), "weft.check": "tcp:81", "weft.prefer": "local",
    });
    attach(&mut lab, "web-1", "web", labels).unwrap();
    attach(&mut lab, "db-1", "db", json!({"weft.prefer": "standby"})).unwrap();
    let before = Arc::clone(&lab.node.cache.cluster);
    declare(&mut lab, "web", "89");

    let replaced = before.labels_replaced_in(&lab.node.cache.cluster);
    let [(definition, settings)] = &replaced[..] else { panic!("{replaced:?}") };
    let labels: Vec<_> = settings.iter().map(LabelSetting::label).collect();
    assert_eq!(labels, ["weft.publish", "weft.check", "weft.prefer"]);
    assert!(!settings.iter().any(|setting| setting.is_kept_by(definition)));

    for (new, is_kept) in [
        (port, true),
        ("target=81,allow-from=192.0.2.0/25,mode=host,host-ip=192.0.2.1", true),
        ("81", false),
        ("target=81,allow-from=192.0.2.0/23", false),
        ("published=81,target=82,allow-from=192.0.2.0/24", false),
    ] {
        let published = vec![publication(new).unwrap()];
        let stated = weft_model::Service { published, ..(*definition).clone() };
        assert_eq!(settings[0].is_kept_by(&stated), is_kept, "{new}");
    }
}

fn with_label_ports() -> Lab {
    let mut lab = Lab::new();
    lab.tick_after(20);
    lab.create("app").unwrap();
    let ports = json!({"label_ports": ["80-89", "80-89/udp"]});
    lab.ask(1, update(ports)).unwrap().unwrap();
    lab
}

fn declare(lab: &mut Lab, service: &str, port: &str) {
    let published = [publication(port).unwrap()];
    let request = json!({"name": service, "network": "app", "vip": "none", "published": published});
    let order = ServiceOrder::Create(from_value(request).unwrap());
    lab.ask(1, Request::Service(order)).unwrap().unwrap();
}

/// Attaches a container, and lets a request that waits for its port time out.
fn attach(lab: &mut Lab, name: &str, service: &str, labels: Value) -> Result<Answer, Refusal> {
    let attach = json!({
        "network": "app", "name": name, "sandbox": Sandbox::Pid(7), "service": service,
        "labels": labels,
    });
    let request = AttachRequest {
        attach: from_value(attach).unwrap(),
        sandbox: format!("sandbox-{name}"),
        reserved: Vec::new(),
    };
    lab.ask(2, Request::Attach(request)).unwrap_or_else(|| {
        lab.tick_after(2);
        lab.answers.remove(&2).unwrap()
    })
}
