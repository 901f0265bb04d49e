//! The advice for a service whose domains cannot be listed, such as a feed reader.

use weft_model::{Label, Policy, PolicyPort, command};

use super::verdicts::port_list;
use crate::dns::DNS_PORT;

/// Returns a clause for the end of a remedy, with the command that opens `ports` at every address.
/// It is empty if that command would open all ports, too many for one policy, or outside DNS servers.
pub(super) fn offer(network: &Label, from: &str, ports: &[PolicyPort]) -> String {
    let opens_dns = ports.iter().any(|open| open.port.get() == DNS_PORT);
    if ports.is_empty() || ports.len() > Policy::MAX_PORTS || opens_dns {
        return String::new();
    }

    let allow = command!("weft policy allow {} --from {} --to-cidr 0.0.0.0/0,::/0", network, from)
        .option("port", port_list(ports));
    format!("; if it calls ever new domains, `{allow}` opens all addresses, including private ones")
}
