//! The route from which `weft compose check` reads a project's state on each host. It is needed
//! because gossip omits containers that are stopped or on a bridge.

use std::path::Path;

use axum::extract::State;
use schemars::JsonSchema;
use serde::Deserialize;
use weft_api::types::ProjectOnHost;
use weft_host::container::{host_file, naming::PROJECT};
use weft_storage::off_worker;

use super::{Answer, Api, Json, Params, routes::routes};

routes! { Api;
    "/v1/docker/project": get project_on_host;
}

/// The directory trees that hold the host's processes, containers and keys. No project keeps data
/// there.
const PRIVATE_TREES: [&str; 9] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/var/lib/containerd",
    "/var/lib/containers",
    "/var/lib/docker",
    "/var/lib/weft",
    "/var/run",
];

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ProjectParam {
    /// The name of the Compose project.
    name: String,
    /// Absolute paths to test for content, one on each line. Only the first 256 count.
    #[serde(default)]
    paths: String,
}

async fn project_on_host(
    State(api): State<Api>,
    Params(ProjectParam { name, paths }): Params<ProjectParam>,
) -> Answer<ProjectOnHost> {
    let paths = paths.lines().filter(|path| may_reveal(path)).collect::<Vec<_>>().join("\n");
    let mut part = match &api.docker {
        Some(docker) => docker.project(&name, paths).await?,
        None => ProjectOnHost::default(),
    };
    // `deployed` is found by looking for a file with the project's name. Clear it for a name with a
    // slash, or a caller could learn whether an arbitrary path exists.
    part.deployed &= !name.contains('/');

    // Add the ports that weft publishes for other projects' containers. Docker does not list a
    // container's published ports if weft is its gateway.
    let endpoints = api.report.endpoints_here();
    let others = endpoints.iter().filter(|endpoint| endpoint.labels.get(PROJECT) != Some(&name));
    for port in others.flat_map(|endpoint| &endpoint.ports) {
        if port.host_ip.is_none_or(|ip| ip.is_unspecified()) {
            part.taken_ports.insert(format!("{}/{}", port.host_port, port.protocol));
        }
    }

    // Report the range from which the containers' connections appear to come on this host.
    let nat_range = api.report.plane.observed().nat.range;
    part.source_range =
        Some(nat_range.unwrap_or_else(|| api.diagnosis.config.uplink_pool().into()));

    let me = api.report.snapshot().me;
    part.host_file =
        off_worker(move || host_file::names(Path::new(host_file::DIRECTORY), me)).await;
    Ok(Json(part))
}

/// Returns whether a caller, which can be any member, may learn whether `path` has content.
///
/// The host cannot verify that the project mounts the path, because a service's new host does not
/// have the project yet. Instead it refuses its private trees, and any path component that starts
/// with a dot, including `..`.
fn may_reveal(path: &str) -> bool {
    !path.contains("/.") && !PRIVATE_TREES.iter().any(|tree| Path::new(path).starts_with(tree))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_paths_are_not_revealed() {
        for path in ["/home/ann/shop/data", "/opt/one.db", "/runner"] {
            assert!(may_reveal(path), "{path}");
        }
        for path in ["/proc/7/root/data", "//var/lib/weft/a", "/opt/../run", "/home/ann/.config"] {
            assert!(!may_reveal(path), "{path}");
        }
    }
}
