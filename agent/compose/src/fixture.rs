//! A project and three hosts for tests.

use serde_json::{Value, json};
use weft_api::types::{ProjectContainer, ProjectOnHost};

use super::read::{
    host_state::HostState,
    hosts::{Host, Readiness},
    project::Project,
};

pub(crate) fn project(mut services: Value) -> Project {
    for service in services.as_object_mut().unwrap().values_mut() {
        service["networks"] = json!({"default": null});
    }
    Project::from_document(json!({
        "name": "p", "services": services,
        "networks": {"default": {"name": "p_default"}},
        "volumes": {
            "data": {"name": "p_data"},
            "nfs": {"name": "p_nfs", "driver_opts": {"type": "nfs", "device": ":/media"}},
        },
    }))
    .unwrap()
}

pub(crate) fn store() -> Value {
    json!({"volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
}

/// Describes each host by its network's driver and its services, as in `"weft -db web"`. A `-`
/// marks a stopped service.
pub(crate) fn cluster(descriptions: [&str; 3]) -> HostState {
    let hosts: Vec<_> = (1..).zip(descriptions).map(|(number, text)| host(number, text)).collect();
    HostState {
        drivers: Some(hosts[0].part.networks.clone()),
        stored: hosts[0].part.volumes.clone(),
        cluster: Some([9; 16].into()),
        hosts,
        ..HostState::default()
    }
}

fn host(number: u8, description: &str) -> Host {
    let mut words = description.split_whitespace();
    let mut part = ProjectOnHost { docker: true, ..ProjectOnHost::default() };
    if let Some(driver) = words.next() {
        part.networks.insert("p_default".into(), driver.into());
        part.volumes.insert("p_data".into());
    }
    if !description.contains("db") {
        part.empty_volumes.insert("p_data".into());
    }
    part.containers = words.map(container).collect();

    Host { id: [number; 16].into(), name: format!("h{number}"), readiness: Readiness::Ready, part }
}

/// The container of `db` has the named volume, and that of `cache` an anonymous one.
fn container(word: &str) -> ProjectContainer {
    let service = word.trim_start_matches('-');
    let mounts = match service {
        "db" => [("/data".into(), "p_data".into())].into(),
        "cache" => [("/data".into(), "0abc".into())].into(),
        _ => [].into(),
    };

    ProjectContainer {
        name: format!("p-{service}-1"),
        service: service.into(),
        state: if word == service { "running" } else { "exited" }.into(),
        networks: ["p_default".into()].into(),
        mounts,
    }
}
