//! Checks whether an existing network can be encrypted, as far as the cluster's records can show.

use std::collections::BTreeSet;

use weft_model::{Network, NodeId, command};

use super::projection::fitting_mtu;
use crate::{
    cluster::{Cluster, is_mistakable},
    refusal::{Refusal, refuse},
};

/// Returns the definition of `network` with encryption.
///
/// # Errors
///
/// Fails for a host-local network, a network in a conflict, or a fixed MTU that would not fit.
pub fn encrypted(cluster: &Cluster, network: &Network) -> Result<Network, Refusal> {
    let after = Network { encrypted: true, ..network.clone() };
    if network.encrypted {
        return Ok(after);
    }

    let message = |why: &str| format!("cannot encrypt network {}: {why}", network.name);
    if network.driver.is_local() {
        return refuse("driver", message("its traffic never passes between hosts"));
    }

    // Refuse if the name, VNI or tag conflicts with another network. An encrypted network wins such
    // a conflict, so the change could disable the other network.
    let mut others = cluster.networks().filter(|other| other.id != network.id);
    if let Some(other) =
        others.find(|other| other.name == after.name || is_mistakable(other, &after))
    {
        let remove = command!("weft network rm {}", other.id.short());
        let why = format!(
            "it conflicts with network {} ({}); remove one of them first, as with `{remove}`",
            other.name,
            other.id.short()
        );
        return Err(Refusal::conflict("network", message(&why)));
    }

    // A fixed MTU must leave room for the encryption overhead on every participating host, or on
    // every member if none participates yet.
    let hosts = hosts(cluster, network);
    let members = cluster.members().filter(|member| hosts.is_empty() || hosts.contains(&member.id));
    let nodes = members.filter_map(|member| member.node.as_ref());
    let narrowest = nodes.map(|node| (fitting_mtu(&after, node), &node.name)).min();

    match network.options.mtu.zip(narrowest) {
        Some((fixed, (max_mtu, host))) if fixed > max_mtu => {
            let why = format!(
                "its MTU is fixed at {fixed}, but only {max_mtu} bytes fit on {host} with \
                 encryption; move the containers to a new network without the mtu option"
            );
            Err(Refusal::conflict("network", message(&why)))
        }
        _ => Ok(after),
    }
}

/// Returns the members whose kernel may carry traffic of `network`, whether or not their agent
/// runs. If every host serves the network's published ports, this includes the members from which
/// no records have arrived.
pub fn hosts(cluster: &Cluster, network: &Network) -> BTreeSet<NodeId> {
    let mut hosts = cluster.carriers(network.id);
    if cluster.is_entered_everywhere(network.id) {
        let is_absent =
            |id: &NodeId| cluster.member(*id).is_none() && !cluster.is_node_removed(*id);
        hosts.extend(cluster.listed_nodes().filter(is_absent));
    }
    hosts
}
