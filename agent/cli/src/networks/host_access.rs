//! Warns that a deny policy for all sources also blocks each destination's own host from connecting
//! to it, whatever the policy's ports are. The list of broken flows cannot show this, because
//! connections from a host are not recorded.

use weft_api::{text::first_names, types::ClosedToHosts};
use weft_model::{DockerMode, Network};
use weft_shell::command;
use weft_terminal::output;

pub(super) fn warn(networks: &[ClosedToHosts]) {
    for closed in networks {
        output::warn(describe(closed));
    }
}

/// Warns if `icc=false`, which acts as a deny policy, blocks the hosts from reaching a new
/// network's containers.
pub(super) fn warn_if_isolated(network: &Network) {
    let is_gateway = DockerMode::of(&network.labels) == Some(DockerMode::Gateway);
    if is_gateway && network.options.isolated {
        warn(&[ClosedToHosts::new(network.name.clone())]);
    }
}

fn describe(ClosedToHosts { network, containers, nodes }: &ClosedToHosts) -> String {
    let containers = if containers.is_empty() {
        "its destinations".to_owned()
    } else {
        first_names(&containers.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let node = match nodes.first() {
        Some(only) if nodes.len() == 1 => only,
        _ => "NODE",
    };

    format!(
        "a deny on network {network} also closes {containers} to the local host, apart from \
         published ports; if a proxy on the host connects there, run `{}` on that host, and \
         allow it with `{}`",
        command!("weft expose {}", network),
        command!("weft policy allow {} --from {} --to SERVICE", network, node)
    )
}
