//! Generates weft's firewall rules and set elements for the host and network namespaces.
//!
//! These are pure functions of the desired state. The [`reconciler`](crate::reconciler) loads the
//! result through [`sys::nft`](crate::sys::nft).

mod host;
mod network;
pub(crate) mod connection_limit;
mod gateway;
mod host_access;
mod ingress;
mod policy;
pub(crate) mod unreachable;

use ipnet::IpNet;

pub(crate) use host::{Confinement, HostState, host_tables, of_host};
pub(crate) use network::{FOREIGN, NetworkRules, has_egress, network_tables, targets_collide};
pub(crate) use policy::{admitted, block_decisions, forwarded, has_policies, udp, verdict};

use crate::sys::nft::Table;

/// The `weft` tables. The host's namespace and each network's namespace have their own.
const INET: Table = Table::inet("weft");
const BRIDGE_TABLE: Table = Table::bridge("weft");

fn ip(net: &IpNet) -> &'static str {
    match net {
        IpNet::V4(_) => "ip",
        IpNet::V6(_) => "ip6",
    }
}

/// Converts rule literals to owned strings.
fn rules<const N: usize>(rules: [&str; N]) -> Vec<String> {
    rules.map(String::from).into()
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use weft_model::{MacAddr, NetworkId, Vni};

    use crate::{OverlayNetwork, Port, Transport, Uplink};

    pub(crate) fn vnis(numbers: &[u32]) -> BTreeSet<Vni> {
        numbers.iter().map(|&vni| Vni::try_from(vni).unwrap()).collect()
    }

    pub(crate) fn network(internal: bool) -> OverlayNetwork {
        let id = NetworkId::from([1; 16]);
        OverlayNetwork {
            id,
            name: "app".parse().unwrap(),
            transport: Transport::Vxlan {
                vni: Vni::try_from(4097).unwrap(),
                local: "192.0.2.1".parse().unwrap(),
                port: 4789,
                dont_fragment: false,
            },
            mtu: 1450,
            gateway_mac: MacAddr::for_gateway(id),
            gateways: Vec::new(),
            vips: BTreeSet::new(),
            internal,
            multicast: false,
            policy: Default::default(),
            provisional: false,
            remotes: BTreeMap::new(),
            forwarders: BTreeSet::new(),
            floating: BTreeMap::new(),
            flood: BTreeMap::new(),
            ports: BTreeMap::new(),
            uplink: Some(Uplink::default()),
            ingress: None,
        }
    }

    pub(crate) fn port(ips: &[&str]) -> Port {
        Port {
            mac: "02:00:00:00:00:07".parse().unwrap(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        }
    }
}
