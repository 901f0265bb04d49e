//! Finds containers that were attached before this host lost its state directory.

use std::{collections::BTreeMap, path::Path};

use weft_control::{request::Sandbox, state::Orphan};
use weft_host::{sandbox::Locate, text_file};
use weft_model::{CollectTree as _, EndpointId};
use weft_vxlan::{DataPlane, FoundPort, KernelError};

/// Returns an orphan for each container that is attached to a weft bridge in the kernel. Call this
/// only if the node has no stored state, because containers that the agent knows would be reported
/// too.
///
/// # Errors
///
/// Fails if the ports cannot be listed.
pub async fn found(plane: &DataPlane) -> Result<BTreeMap<EndpointId, Orphan>, KernelError> {
    let ports = plane.found_ports().await?;
    if !ports.is_empty() {
        tracing::warn!(
            ports = ports.len(),
            "found attached containers that are missing from the state directory; they keep \
             running, and `weft status` lists them"
        );
    }

    let orphan = |port: FoundPort| {
        let container = port.sandbox.as_deref().map_or_else(|| "unknown".to_owned(), describe);
        // Ignore a sandbox that cannot be identified. Its container has just exited, so the kernel
        // will delete its port.
        let sandbox = port.sandbox.and_then(|path| Sandbox::Path(path).identify().ok());
        (
            port.endpoint,
            Orphan { network: port.network, mac: port.mac, ips: port.ips, sandbox, container },
        )
    };
    Ok(ports.into_iter().map(orphan).collect_tree())
}

/// Describes a namespace path for users: `process 4711 (nginx)` for a `/proc` path, otherwise the
/// path itself.
fn describe(path: &Path) -> String {
    let process = path.strip_prefix("/proc").ok().and_then(|rest| rest.iter().next()?.to_str());
    let Some(process) = process else { return path.display().to_string() };
    let command = text_file::read_lossy(format!("/proc/{process}/comm")).unwrap_or_default();
    format!("process {process} ({})", command.trim().escape_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describe_names_process_or_mount() {
        let own = std::process::id();
        let text = describe(Path::new(&format!("/proc/{own}/ns/net")));
        assert!(text.starts_with(&format!("process {own} (")) && !text.ends_with("()"), "{text}");
        assert_eq!(
            describe(Path::new("/run/docker/netns/8940ce25c163")),
            "/run/docker/netns/8940ce25c163"
        );
    }
}
