//! Lists the host resources that a service uses, other than volumes and ports. Performs no I/O.

use std::path::Path;

use serde_json::Value;

use super::layout::Layout;
use crate::read::project::{Project, Service};

/// Describes each host resource that the service `name` uses, such as a device, a GPU or a local
/// network. Omits the files and directories, which a deployment copies or compares between the
/// hosts. `directory` is the project's.
pub(super) fn describe(layout: &Layout<'_>, name: &str, directory: &Path) -> Vec<String> {
    let service = &layout.project.services[name];

    let mut resources = Vec::new();
    for path in paths(layout.project, service) {
        let is_device = path.starts_with("/dev/");
        let is_socket = path.ends_with(".sock") && !path.ends_with("/docker.sock");
        if (is_device || is_socket) && !Path::new(path).starts_with(directory) {
            resources.push(path.into());
        }
    }

    let reserved_devices = &service.deploy["resources"]["reservations"]["devices"];
    if !service.gpus.is_null() || reserved_devices.is_array() {
        resources.push("a GPU".into());
    }
    if let Some(runtime) = service.runtime.as_ref().filter(|runtime| *runtime != "runc") {
        resources.push(format!("the runtime {runtime}"));
    }
    if service.use_api_socket {
        resources.push("Docker's registry logins".into());
    }
    resources.extend(log_destination(service));

    for key in service.networks.keys().filter(|key| !layout.spans_hosts(key)) {
        resources.push(format!("the network {key}"));
    }
    if calls_host(service) {
        resources.push("any server that it calls there".into());
    }

    if service.pid.as_deref() == Some("host") || service.ipc.as_deref() == Some("host") {
        resources.push("namespaces".into());
    }
    for reference in service.namespaces().chain(service.volumes_from.iter().map(String::as_str)) {
        if let Some(container) = reference.strip_prefix("container:") {
            resources.push(format!("the container {container}"));
        }
    }
    for link in &service.external_links {
        let container = link.split_once(':').map_or(link.as_str(), |(container, _)| container);
        resources.push(format!("the container {container}"));
    }
    resources
}

/// Returns whether the service is set up to connect to servers on its host.
pub(super) fn calls_host(service: &Service) -> bool {
    service.uses_host_network() || service.extra_hosts.to_string().contains("host-gateway")
}

/// Returns the host paths behind a service's mounts, secrets, configs and devices.
fn paths<'a>(project: &'a Project, service: &'a Service) -> Vec<&'a str> {
    let mut paths = Vec::new();
    for mount in &service.volumes {
        if let Some(volume) = project.volume_of(mount) {
            paths.extend(volume.device().map(String::as_str));
        } else if mount.is_bind() {
            paths.push(&mount.source);
        }
    }

    paths.extend(service.secrets.iter().filter_map(|secret| file_of(secret, &project.secrets)));
    paths.extend(service.configs.iter().filter_map(|config| file_of(config, &project.configs)));
    paths.extend(service.devices.iter().filter_map(device_path));

    // Leave out weft's own paths, which every agent provides.
    paths.retain(|path| !Path::new(path).starts_with("/run/weft"));
    paths
}

/// Returns the file behind a service's reference to a secret or a config.
fn file_of<'a>(reference: &Value, definitions: &'a Value) -> Option<&'a str> {
    definitions[reference["source"].as_str()?]["file"].as_str()
}

/// Returns a device's path on the host. Compose prints a device as `SOURCE:TARGET` or as an object,
/// depending on its release.
fn device_path(device: &Value) -> Option<&str> {
    let mapping = device.get("source").unwrap_or(device).as_str()?;
    mapping.split(':').next()
}

/// Describes where a service sends its logs. Returns `None` if Docker stores or discards them.
fn log_destination(service: &Service) -> Option<String> {
    let options = service.logging["options"].as_object().into_iter().flatten();
    let address = options
        .filter(|(key, _)| key.ends_with("-address") || key.ends_with("-url"))
        .find_map(|(_, value)| value.as_str());
    if let Some(address) = address {
        let without_password = address.rsplit('@').next()?;
        return Some(format!("the log address {without_password}"));
    }

    match service.logging["driver"].as_str()? {
        "json-file" | "local" | "none" => None,
        driver => Some(format!("the {driver} log")),
    }
}
