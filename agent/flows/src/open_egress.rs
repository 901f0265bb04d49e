//! Builds the advice for a service that contacts too many different domains to list them in a
//! policy, such as a feed reader.

use weft_control::cluster::Cluster;
use weft_model::{Egress, Network, Policy, PolicyPort};
use weft_shell::command;

use crate::{
    DNS_PORT,
    exception::{port_list, removal_before},
};

/// Returns a clause to append to a remedy, which offers a command that allows `ports` at every
/// address. The clause is empty if the command would open all ports, would list more ports than a
/// policy can hold, would allow external DNS servers, or would cancel a deny.
pub(crate) fn offer(
    cluster: &Cluster,
    network: &Network,
    from: &str,
    ports: &[PolicyPort],
) -> String {
    let opens_dns = ports.iter().any(|open| open.port.get() == DNS_PORT);
    if ports.is_empty() || ports.len() > Policy::MAX_PORTS || opens_dns {
        return String::new();
    }
    if removal_before(cluster, network, from, Egress::everywhere().into(), ports).is_some() {
        return String::new();
    }

    let network = &network.name;
    let allow = command!("weft policy allow {} --from {} --to-cidr 0.0.0.0/0,::/0", network, from)
        .option("port", port_list(ports));
    format!(
        "; if it calls ever new domains, `{allow}` opens all addresses despite any deny, including private and metadata ones"
    )
}
