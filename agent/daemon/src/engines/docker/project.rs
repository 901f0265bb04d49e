//! Summarises Docker's lists of containers, networks and volumes for one Compose project.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::Value;
use weft_api::types::{ProjectContainer, ProjectOnHost};
use weft_host::container::naming::{PROJECT, SERVICE};
use weft_host::container::volumes::is_local_directory;
use weft_model::CollectTree as _;

/// The paths of the lists in Docker's API.
pub(super) const LISTS: [&str; 3] = ["/containers/json?all=1", "/networks", "/volumes"];

/// The host's first process, because the agent may run in a container.
const INIT: &str = "/proc/1";

/// Also looks at the mounted paths and the project's volumes. Blocks.
pub(super) fn read(name: &str, lists: &[Value; 3]) -> ProjectOnHost {
    let mut found = summary(name, lists);
    let on_host = |path: &str| PathBuf::from(format!("{INIT}/root{path}"));
    let is_local = |path: &Path| is_local_directory(Path::new(INIT), path);
    for container in &mut found.containers {
        container.mounts.retain(|_, source| {
            let path = Path::new(source);
            if path.is_relative() || is_local(path) {
                return true;
            }
            // Nothing exists below a file, so this tests only its file system.
            let is_file = is_local(&path.join("-")) && on_host(source).is_file();
            found.files.extend(is_file.then(|| source.clone()));
            is_file
        });
    }
    // A volume with options is mounted only while it is in use.
    let empty = items(&lists[2]["Volumes"]).filter(|it| {
        it["Labels"][PROJECT] == name
            && it["Driver"] == "local"
            && it["Options"].as_object().is_none_or(|it| it.is_empty())
            && fs::read_dir(on_host(&text(&it["Mountpoint"])))
                .is_ok_and(|mut it| it.next().is_none())
    });
    ProjectOnHost { empty_volumes: empty.map(|it| text(&it["Name"])).collect_tree(), ..found }
}

fn summary(name: &str, [containers, networks, volumes]: &[Value; 3]) -> ProjectOnHost {
    let (own, others): (Vec<_>, Vec<_>) =
        items(containers).partition(|it| it["Labels"][PROJECT] == name);
    // An image that Compose has built passes the project's label on to any container.
    let own = own.into_iter().filter(|it| it["Labels"]["com.docker.compose.oneoff"] == "False");
    let ports =
        others.into_iter().flat_map(|it| items(&it["Ports"])).filter(|it| it["IP"] == "0.0.0.0");
    let is_named = |it: &String| it.len() != 64 || !it.bytes().all(|it| it.is_ascii_hexdigit());
    ProjectOnHost {
        docker: true,
        containers: own.map(container).collect(),
        networks: items(networks).map(|it| (text(&it["Name"]), text(&it["Driver"]))).collect_tree(),
        volumes: items(&volumes["Volumes"])
            .map(|it| text(&it["Name"]))
            .filter(is_named)
            .collect_tree(),
        taken_ports: ports
            .map(|it| format!("{}/{}", it["PublicPort"], text(&it["Type"])))
            .collect_tree(),
        ..ProjectOnHost::default()
    }
}

fn container(listed: &Value) -> ProjectContainer {
    let networks = listed["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
    let mounts = items(&listed["Mounts"]).filter_map(|it| match it["Type"].as_str()? {
        "volume" => Some((text(&it["Destination"]), text(&it["Name"]))),
        "bind" => Some((text(&it["Destination"]), text(&it["Source"]))),
        _ => None,
    });
    ProjectContainer {
        name: text(&listed["Names"][0]).trim_start_matches('/').into(),
        service: text(&listed["Labels"][SERVICE]),
        state: text(&listed["State"]),
        networks: networks.map(|it| it.0.clone()).collect_tree(),
        mounts: mounts.collect_tree(),
    }
}

/// Docker writes `null` for an empty list.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
