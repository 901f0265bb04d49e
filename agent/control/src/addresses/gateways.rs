//! The gateway addresses of a network, in the form that the data plane takes.

use weft_desired::Prefix;
use weft_model::{Network, Pool};

/// Returns the gateway address of each subnet of `network`, with the subnet's prefix length.
pub(crate) fn gateways(network: &Network) -> Vec<Prefix> {
    let gateway = |pool: &Pool| Prefix { ip: pool.gateway, len: pool.subnet.prefix_len() };
    network.pools.iter().map(gateway).collect()
}
