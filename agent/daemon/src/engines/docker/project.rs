//! Summarises Docker's lists of containers, networks and volumes for one Compose project.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde_json::Value;
use weft_api::types::{ProjectContainer, ProjectOnHost};
use weft_host::container::{
    engine::{ContainerSummary, is_anonymous_volume},
    naming::{PROJECT, SERVICE},
    volumes::{PLACEHOLDER, has_content, is_local_directory, is_on_shared_storage},
};
use weft_model::CollectTree as _;

/// The paths of the lists in Docker's API.
pub(super) const LISTS: [&str; 3] = ["/containers/json?all=1", "/networks", "/volumes"];

/// The host's init process. Paths are resolved through it, because the agent may run in a
/// container.
const INIT: &str = "/proc/1";
/// The directory in which `weft compose deploy` keeps the records of each project.
const DEPLOYMENTS: &str = "/var/lib/weft-deploy";
const MAX_PATHS: usize = 256;

/// The responses to [`LISTS`].
pub(super) struct Lists {
    containers: Vec<ContainerSummary>,
    networks: Value,
    volumes: Value,
}

impl Lists {
    pub(super) fn decode([containers, networks, volumes]: &[Bytes; 3]) -> serde_json::Result<Self> {
        let needed = ["Names", "Labels", "State", "Ports", "Mounts", "NetworkSettings.Networks"];
        Ok(Self {
            containers: ContainerSummary::decode_list(containers, &needed)?,
            networks: serde_json::from_slice(networks)?,
            volumes: serde_json::from_slice(volumes)?,
        })
    }
}

/// Describes this host's part of the Compose project `name`: its containers, the host ports that
/// other containers have taken, and the host's networks and volumes. Also checks which of the host
/// `paths`, one per line, hold data. Blocks.
pub(super) fn read(
    name: &str,
    Lists { containers, networks, volumes }: &Lists,
    paths: &str,
) -> ProjectOnHost {
    let mut part = ProjectOnHost { docker: true, ..ProjectOnHost::default() };
    part.deployed = on_host(&format!("{DEPLOYMENTS}/{name}")).exists();

    for container in containers {
        if container.label(PROJECT) != Some(name) {
            part.taken_ports.extend(public_ports(container));
        } else if container.is_compose_replica() {
            add_container(&mut part, container);
        }
    }

    for network in items(networks) {
        part.networks.insert(text(&network["Name"]), text(&network["Driver"]));
    }

    for volume in items(&volumes["Volumes"]) {
        let volume_name = text(&volume["Name"]);
        if is_anonymous_volume(&volume_name) {
            continue;
        }
        if is_empty(volume) {
            part.empty_volumes.insert(volume_name.clone());
        }
        part.volumes.insert(volume_name);
    }

    for path in paths.lines().take(MAX_PATHS).filter(|path| path.starts_with('/')) {
        add_path(&mut part, path);
    }
    part
}

fn public_ports(container: &ContainerSummary) -> impl Iterator<Item = String> {
    let public = container.ports.iter().filter(|port| port.host_ip == "0.0.0.0");
    public.map(|port| format!("{}/{}", port.public_port, port.protocol))
}

/// Adds a container to `part`, with its volumes and its bind mounts of local directories and files.
fn add_container(part: &mut ProjectOnHost, listed: &ContainerSummary) {
    let mut container = ProjectContainer {
        name: listed.name().unwrap_or_default().into(),
        service: listed.label(SERVICE).unwrap_or_default().into(),
        state: listed.state.clone(),
        networks: listed.networks().map(|(name, _)| name.clone()).collect_tree(),
        ..ProjectContainer::default()
    };

    for mount in &listed.mounts {
        let path = mount.source.clone();
        let source = match mount.kind.as_str() {
            "volume" => mount.name.clone(),
            "bind" if is_local_directory(Path::new(INIT), Path::new(&path)) => path,
            "bind" if is_local_file(&path) => {
                part.files.insert(path.clone());
                path
            }
            _ => continue,
        };
        container.mounts.insert(mount.destination.clone(), source);
    }
    part.containers.push(container);
}

/// Records whether `path` has local data and whether it is a file. Shared storage counts as no
/// data.
fn add_path(part: &mut ProjectOnHost, path: &str) {
    if is_shared(path) {
        part.filled_paths.insert(path.into(), false);
    } else if let Some(is_filled) = has_content(&on_host(path)) {
        part.filled_paths.insert(path.into(), is_filled);
    }

    if is_local_file(path) {
        part.files.insert(path.into());
    }
}

fn is_shared(path: &str) -> bool {
    is_on_shared_storage(Path::new(INIT), Path::new(path))
}

fn is_local_file(path: &str) -> bool {
    !is_shared(path) && on_host(path).is_file()
}

/// Returns whether a volume is known to hold no data.
fn is_empty(volume: &Value) -> bool {
    // `weft compose deploy` leaves a placeholder in the place of a volume whose data it has moved
    // to another host.
    if volume["Options"]["device"] == PLACEHOLDER {
        return true;
    }

    // Trust the mount point only for a local volume without options. Docker mounts other volumes
    // only while they are in use, so their mount point can be empty although they hold data.
    let is_plain = volume["Driver"] == "local"
        && volume["Options"].as_object().is_none_or(|options| options.is_empty());
    let directory = on_host(&text(&volume["Mountpoint"]));
    is_plain && directory.exists() && has_content(&directory) == Some(false)
}

fn on_host(path: &str) -> PathBuf {
    PathBuf::from(format!("{INIT}/root{path}"))
}

/// Iterates over a JSON list, for which Docker writes `null` if it is empty.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}
