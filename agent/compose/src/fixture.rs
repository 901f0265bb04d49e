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

/// Builds a tree from words such as `conf/`, `conf/a=text` and `link->target`. A prefix such as
/// `600:` sets the mode, which is otherwise 644.
pub(crate) fn from_words(words: &str) -> weft_executor::tree::Tree {
    use weft_executor::{
        paths::dotted,
        tree::{Content, Entry, Tree},
    };

    let mut tree = Tree::new();
    for word in words.split_whitespace() {
        let (mode, word) = word.split_once(':').unwrap_or(("644", word));
        let (path, content) = match (word.split_once('='), word.split_once("->")) {
            (Some((path, text)), _) => (path, Content::File(text.into())),
            (_, Some((path, target))) => (path, Content::Link(target.into())),
            _ => (word, Content::Directory),
        };
        let mode = u32::from_str_radix(mode, 8).unwrap();
        tree.insert(dotted(path), Entry { content, mode, ..Entry::default() });
    }
    tree
}
