//! Lists the established flows that a network's namespace tracks.
//!
//! The rules record only a flow's first packet, so they miss the flows that predate the network's
//! first policy. TCP between endpoints is not listed, because only its two sockets know of it.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use weft_model::{CollectTree as _, Protocol};

use super::NetworkKernel;
use crate::{
    OverlayNetwork,
    reconciler::flow_reading::OpenFlow,
    rules::udp,
    services::conntrack,
    sys::{nft::address_of, reconcile::KernelError},
};

/// The lowest port that Linux picks for a client by default.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The source and destination of a datagram.
type Datagram = (SocketAddr, SocketAddr);

impl NetworkKernel {
    /// Returns the egress of local endpoints, and the UDP flows to them from other endpoints.
    pub(super) fn open_flows(
        &mut self,
        network: &OverlayNetwork,
    ) -> Result<Vec<OpenFlow>, KernelError> {
        let local: BTreeSet<IpAddr> =
            network.ports.values().flat_map(|port| &port.ips).copied().collect_tree();
        let is_inside = |ip: IpAddr| network.subnets().any(|subnet| subnet.contains(&ip));

        // Conntrack has the connections that leave the network.
        let mut egress = conntrack::read(&mut self.nft.socket)?;
        egress.retain(|entry| {
            (entry.established || entry.protocol == Protocol::Udp)
                && local.contains(&entry.client.ip())
                && !is_inside(entry.to.ip())
        });
        let egress = egress.iter().map(|entry| OpenFlow {
            from: entry.client.ip(),
            to: entry.to,
            protocol: entry.protocol,
        });

        // UDP between endpoints is not in conntrack. The policy rules track it in their own sets.
        let mut datagrams = BTreeSet::new();
        for [set, _] in udp::SETS {
            datagrams.extend(self.nft.keys(set)?.iter().filter_map(|key| datagram(key)));
        }
        Ok(egress.chain(served(&datagrams, &local)).collect())
    }
}

/// Returns the flows whose server has one of the `local` addresses.
///
/// `datagrams` holds both directions of a delivered flow, and does not record which came first. The
/// side with an ephemeral port is therefore assumed to be the client. If both sides use the same
/// port, each counts as a server.
fn served<'a>(
    datagrams: &'a BTreeSet<Datagram>,
    local: &'a BTreeSet<IpAddr>,
) -> impl Iterator<Item = OpenFlow> + 'a {
    let requests = datagrams.iter().filter(|(from, to)| {
        let is_to_local_server = local.contains(&to.ip()) && to.port() < FIRST_EPHEMERAL_PORT;
        let is_from_client = from.port() >= FIRST_EPHEMERAL_PORT || from.port() == to.port();
        let reply = (*to, *from);
        is_to_local_server && is_from_client && datagrams.contains(&reply)
    });
    requests.map(|(from, to)| OpenFlow { from: from.ip(), to: *to, protocol: Protocol::Udp })
}

/// Decodes a key of two addresses and two ports. Each port takes four bytes.
fn datagram(key: &[u8]) -> Option<Datagram> {
    let (addresses, [a, b, _, _, c, d, _, _]) = key.split_last_chunk::<8>()?;
    let (from, to) = addresses.split_at(addresses.len() / 2);
    let end = |ip, port| Some(SocketAddr::new(address_of(ip)?, u16::from_be_bytes(port)));
    end(from, [*a, *b]).zip(end(to, [*c, *d]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_has_the_ephemeral_port() {
        let local = BTreeSet::from([IpAddr::from([10, 0, 0, 2])]);
        let servers = |own: u16, other: u16, is_delivered: bool| -> Vec<u16> {
            let (own, other) = (([10, 0, 0, 2], own).into(), ([10, 0, 0, 3], other).into());
            let mut datagrams = BTreeSet::from([(other, own)]);
            datagrams.extend(is_delivered.then_some((own, other)));
            served(&datagrams, &local).map(|flow| flow.to.port()).collect()
        };
        assert_eq!(servers(8125, 40_000, true), [8125]);
        assert_eq!(servers(7946, 7946, true), [7946]);
        for (own, other, is_delivered) in
            [(40_000, 8125, true), (40_000, 51_820, true), (5000, 8125, true), (53, 40_000, false)]
        {
            assert!(servers(own, other, is_delivered).is_empty(), "{own} from {other}");
        }
    }
}
