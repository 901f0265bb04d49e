//! A project and three hosts for tests.

use serde_json::{Value, from_value, json};
use weft_api::types::{ProjectContainer, ProjectOnHost};

use crate::containers::compose::{
    hosts::{Host, Readiness},
    project::Project,
    surroundings::Surroundings,
};

pub(super) fn project(mut services: Value) -> Project {
    for service in services.as_object_mut().unwrap().values_mut() {
        service["networks"] = json!({"default": null});
    }
    from_value(json!({
        "name": "p", "services": services,
        "networks": {"default": {"name": "p_default"}}, "volumes": {"data": {"name": "p_data"}},
    }))
    .unwrap()
}

pub(super) fn store() -> Value {
    json!({"volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
}

/// Each host is its network's driver, followed by its services. A `-` marks a stopped one. The container
/// of `db` has the named volume, and that of `cache` an anonymous one.
pub(super) fn cluster(hosts: [&str; 3]) -> Surroundings {
    let container = |word: &str| {
        let service = word.trim_start_matches('-');
        let volume = [("db", "p_data"), ("cache", "0abc")].into_iter().filter(|it| it.0 == service);
        ProjectContainer {
            name: format!("p-{service}-1"),
            service: service.into(),
            state: if word == service { "running" } else { "exited" }.into(),
            networks: ["p_default".into()].into(),
            mounts: volume.map(|it| ("/data".into(), it.1.into())).collect(),
        }
    };
    let host = |(index, text): (u8, &str)| {
        let mut words = text.split_whitespace();
        let mut part = ProjectOnHost { docker: true, ..ProjectOnHost::default() };
        if let Some(driver) = words.next() {
            part.networks.insert("p_default".into(), driver.into());
            part.volumes.insert("p_data".into());
        }
        part.empty_volumes.extend((!text.contains("db")).then(|| "p_data".into()));
        part.containers = words.map(container).collect();
        Host {
            id: [index; 16].into(),
            name: format!("h{index}"),
            is_available: true,
            readiness: Readiness::Ready,
            part,
        }
    };
    let hosts = Vec::from_iter((1..).zip(hosts).map(host));
    Surroundings {
        drivers: Some(hosts[0].part.networks.clone()),
        stored: hosts[0].part.volumes.clone(),
        cluster: Some([9; 16].into()),
        hosts,
        ..Surroundings::default()
    }
}
