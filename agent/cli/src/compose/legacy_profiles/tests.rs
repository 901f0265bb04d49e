use serde_json::{Value, from_value, json};
use weft_model::command;

use super::*;
use crate::compose::{
    fixture::{cluster, project, store},
    read::hosts::Readiness,
    write::networks,
};

#[test]
fn numbered_services_stay_together_or_start_in_order() {
    let reader = json!({"volumes": [{"type": "bind", "source": "/srv/a", "read_only": true}]});
    let writer = json!({"volumes": [{"type": "bind", "source": "/srv/a"}]});
    let on_nfs = json!({"volumes": [{"type": "volume", "source": "nfs"}]});
    let after = |condition| json!({"depends_on": {"a2": {"condition": condition}}});

    for (a1, a2, expected) in [
        (after("service_healthy"), json!({}), "h2:a2 h1:a1"),
        (after("service_completed_successfully"), json!({}), "h1:a1,a2"),
        (reader.clone(), reader.clone(), "h1:a1 h2:a2"),
        (reader, writer, "h1:a1,a2"),
        (on_nfs.clone(), on_nfs, "h1:a1,a2"),
        (json!({}), json!({"pid": "service:a1"}), "h1:a1,a2"),
        (json!({}), json!({"links": ["a1:db.example"]}), "h1:a1,a2"),
        (json!({"build": {}, "image": "own"}), json!({"image": "own"}), "h1:a1,a2"),
        (json!({}), json!({"profiles": ["debug"]}), "h1:a1"),
    ] {
        let services = json!({"a1": a1, "a2": a2});
        assert_eq!(spread(&services, &cluster([""; 3]), json!({})), expected, "{services}");
    }
}

#[test]
fn only_the_numbered_services_of_a_new_project_move() {
    let after = json!({"depends_on": {"a1": {}, "a2": {}, "a3": {}}});
    let services = json!({"a1": {}, "a2": {}, "a3": {}, "b1": after, "b2": after, "c": {}});
    let mut hosts = cluster([""; 3]);
    assert_eq!(spread(&services, &hosts, json!({})), "h3:a3 h1:a1,b1,c h2:a2,b2");
    hosts.hosts[1].readiness = Readiness::WithoutDocker;
    assert_eq!(spread(&services, &hosts, json!({})), "h1:a1,a3,b1,c h3:a2,b2");
    assert_eq!(spread(&services, &cluster(["bridge c", "", ""]), json!({})), "h1:a1,a2,a3,b1,b2,c");
}

#[test]
fn data_outranks_an_earlier_proposal() {
    let steps = |here| {
        spread(&json!({"db": store(), "web": {}}), &cluster([here, "", ""]), json!({"db": ["h3"]}))
    };
    assert_eq!(steps(""), "h1:web h3:db");
    assert_eq!(steps("weft"), "h1:db,web");
}

#[test]
fn new_tie_does_not_duplicate_data() {
    let store = json!({"volumes": [{"type": "volume", "target": "/data"}]});
    let services = json!({"a": store, "b": store, "backup": {"volumes_from": ["a", "b"]}});
    assert_eq!(spread(&services, &cluster([""; 3]), json!({"a": ["h2"], "b": ["h3"]})), "refused");
}

#[test]
fn no_network_opens_more_widely() {
    let mut project = project(json!({"a": {}, "b": {}}));
    let host = HostState { binding: Some("127.0.0.1".into()), ..cluster([""; 3]) };
    let text = networks::text(&Layout::new(&project, &host, ""));
    assert!(text.contains(r#"host_binding_ipv4":"127.0.0.1""#), "{text}");

    let options = &mut project.networks.get_mut("default").unwrap().driver_opts;
    options.insert("com.docker.network.bridge.enable_icc".into(), "false".into());
    let layout = Layout::new(&project, &host, "");
    assert_eq!(networks::text(&layout), "");
    assert_eq!(layout.groups().len(), 1);
}

#[test]
fn existing_network_keeps_its_definition_on_any_host() {
    let project = project(json!({"a": {}}));
    let text = |driver, binding: Option<&str>, earlier: &str| {
        let host = HostState { binding: binding.map(Into::into), ..cluster([driver, "", ""]) };
        networks::text(&Layout::new(&project, &host, earlier))
    };

    let new = text("", Some("127.0.0.1"), "");
    let older = text("weft", None, "");

    assert!(new.contains("weft.network") && !older.contains("weft.network"), "{new}{older}");
    assert_eq!(text("weft", None, &new), new);
    assert_eq!(text("weft", Some("127.0.0.1"), &older), older);
}

/// Returns each command as `HOST:SERVICES`.
fn spread(services: &Value, host: &HostState, earlier: Value) -> String {
    let project = project(services.clone());
    let enabled = project.services_where(|_, service| !service.is_placed());
    let layout = Layout::new(&project, host, "");
    let profiles = Profiles::new(&layout, &enabled.join("\n"), &Hosts::new());
    let Ok(hosts) = proposal::choose(&profiles, &from_value(earlier).unwrap()) else {
        return "refused".into();
    };

    let steps = steps::all(&profiles, &hosts, &command!("old"), &command!("new"));
    let starts = steps.iter().map(|step| format!("{}:{}", step.host, step.services.join(",")));
    Vec::from_iter(starts).join(" ")
}
