use serde_json::{Value, from_value, json};
use weft_model::command;

use super::*;

fn host() -> Surroundings {
    Surroundings {
        drivers: Some([].into()),
        hosts: ["h1", "h2", "h3"].map(Into::into).into(),
        ..Surroundings::default()
    }
}

/// Returns the overrides, and each command as `HOST:SERVICES`.
fn spread(
    mut services: Value,
    network: &Value,
    host: &Surroundings,
    earlier: Value,
) -> (String, String) {
    services
        .as_object_mut()
        .unwrap()
        .values_mut()
        .for_each(|it| it["networks"] = json!({"default": null}));
    let volumes = json!({"data": {"name": "p_data"}});
    let project: Project = from_value(
        json!({"services": services, "networks": {"default": network}, "volumes": volumes}),
    )
    .unwrap();
    let enabled = Vec::from_iter(project.services().filter(|it| !it.1.is_placed()).map(|it| it.0));
    let layout = Layout::new(&project, host, &enabled);
    let placement = placement::choose(&layout, &from_value(earlier).unwrap());
    let Ok(placement) = placement else { return (String::new(), "refused".into()) };
    let plan = Plan::new(
        &layout,
        &placement,
        (Path::new(""), Path::new("")),
        [command!("old"), command!("new")],
    );
    let steps = plan.commands.iter().map(|it| format!("{}:{}", it.host, it.services.join(",")));
    (overrides::of(&layout), Vec::from_iter(steps).join(" "))
}

#[test]
fn services_stay_together_or_start_in_order() {
    let mount = |read_only| json!({"volumes": [{"type": "bind", "source": "/srv/a", "read_only": read_only}]});
    let after = |condition| json!({"depends_on": {"a": {"condition": condition}}});
    for (a, b, expected) in [
        (json!({}), after("service_healthy"), "h2:a h1:b"),
        (json!({}), after("service_completed_successfully"), "h1:a,b"),
        (mount(true), mount(true), "h1:b h2:a"),
        (mount(true), mount(false), "h1:a,b"),
        (json!({}), json!({"pid": "service:a"}), "h1:a,b"),
        (json!({}), json!({"links": ["a:db.example"]}), "h1:a,b"),
        (json!({"build": {}, "image": "own"}), json!({"image": "own"}), "h1:a,b"),
        (json!({}), json!({"profiles": ["debug"]}), "h1:a"),
    ] {
        let services = json!({"a": a, "b": b});
        assert_eq!(
            spread(services.clone(), &json!({}), &host(), json!({})).1,
            expected,
            "{services}"
        );
    }
}

#[test]
fn numbered_services_get_separate_hosts() {
    let services = json!({"a1": {}, "a2": {}, "a3": {}, "b1": {}, "b2": {}, "b3": {}});
    assert_eq!(spread(services, &json!({}), &host(), json!({})).1, "h1:a3,b3 h2:a1,b1 h3:a2,b2");
}

#[test]
fn data_outranks_an_earlier_proposal() {
    let services = json!({"db": {"volumes": [{"type": "volume", "source": "data"}]}, "web": {}});
    let steps = |host| spread(services.clone(), &json!({}), &host, json!({"db": ["h3"]})).1;
    assert_eq!(steps(host()), "h1:web h3:db");
    assert_eq!(steps(Surroundings { stored: ["p_data".into()].into(), ..host() }), "h1:db h2:web");
}

#[test]
fn new_tie_does_not_duplicate_data() {
    let store = json!({"volumes": [{"type": "volume", "target": "/data"}]});
    let services = json!({"a": store, "b": store, "backup": {"volumes_from": ["a", "b"]}});
    assert_eq!(
        spread(services, &json!({}), &host(), json!({"a": ["h2"], "b": ["h3"]})).1,
        "refused"
    );
}

#[test]
fn no_network_opens_more_widely() {
    let with = |network, host| spread(json!({"a": {}, "b": {}}), &network, &host, json!({}));
    let (text, steps) =
        with(json!({"driver_opts": {"com.docker.network.bridge.enable_icc": "false"}}), host());
    assert!(!text.contains("driver") && steps == "h1:a,b", "{text}{steps}");
    let (text, _) = with(json!({}), Surroundings { binding: Some("127.0.0.1".into()), ..host() });
    assert!(text.contains(r#"host_binding_ipv4":"127.0.0.1""#), "{text}");
}

#[test]
fn only_an_unedited_file_may_be_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let (path, own) = (directory.path().join("a.yaml"), file::text(&[].into(), "services: {}\n"));
    assert!(file::read(&path).unwrap().is_none());
    for text in [own.clone(), own.clone() + "# mine\n", String::new()] {
        fs::write(&path, &text).unwrap();
        assert_eq!(file::read(&path).is_ok(), text == own);
    }
}
