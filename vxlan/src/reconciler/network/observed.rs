//! Reads facts learnt from container traffic: the owners of floating IPs, and spoofed source
//! addresses.

use std::{collections::BTreeMap, net::IpAddr};

use netlink_packet_route::neighbour::NeighbourState;
use weft_model::{CollectTree as _, EndpointId, MacAddr};

use crate::{
    OverlayNetwork,
    rules::FOREIGN,
    sys::{
        netlink::{InNetwork, Netlink},
        nft::{Nft, address_of},
        reconcile::KernelError,
    },
    tables::{bridge::BRIDGE, ports::Ports},
};

/// Returns the MAC address that last announced each floating IP, from the gateway's neighbour
/// table.
pub(super) fn floating(
    network: &OverlayNetwork,
    inside: &mut Netlink<InNetwork>,
) -> Result<BTreeMap<IpAddr, MacAddr>, KernelError> {
    if network.floating.is_empty() {
        return Ok(BTreeMap::new());
    }
    let bridge = inside.index(BRIDGE)?;
    let mut entries = inside.neighbours(bridge)?;
    entries.retain(|entry| entry.header.state != NeighbourState::Failed);
    let entries = entries.iter().filter_map(|entry| entry.ip.zip(entry.mac()));
    Ok(entries.filter(|(ip, _)| network.floating.contains_key(ip)).collect_tree())
}

/// Returns the endpoints that recently sent from an address they do not own, each with one such
/// address.
pub(super) fn foreign(
    ports: &Ports,
    nft: &mut Nft,
) -> Result<BTreeMap<EndpointId, IpAddr>, KernelError> {
    let mut found = BTreeMap::new();
    for (set, _) in FOREIGN {
        for key in nft.keys(set)? {
            let Some((index, ip)) = key.split_first_chunk() else { continue };
            let index = u32::from_ne_bytes(*index);
            let port = ports.iter().find(|(_, port)| port.index == index);
            found.extend(port.map(|(endpoint, _)| *endpoint).zip(address_of(ip)));
        }
    }
    Ok(found)
}
