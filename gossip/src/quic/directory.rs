use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tokio::time::Instant;
use weft_model::{CollectTree as _, NodeId};

use super::relay::node_behind;

pub(super) type PublicAddresses = BTreeMap<NodeId, Vec<SocketAddr>>;

/// Maps addresses to node IDs, based on advertised addresses and completed handshakes.
#[derive(Debug, Default)]
pub(super) struct Directory {
    /// Advertised address of each member.
    introduced: BTreeMap<NodeId, SocketAddr>,
    /// Reverse index of the advertised addresses. Nodes behind different NATs can advertise the
    /// same address.
    claims: BTreeMap<SocketAddr, BTreeSet<NodeId>>,
    /// Public addresses of the members that are behind NAT.
    public: PublicAddresses,
    /// The node that last authenticated at each address, and the time of that handshake.
    authenticated: BTreeMap<SocketAddr, (NodeId, Instant)>,
}

impl Directory {
    /// Replaces all advertised addresses and returns the entries that are new or changed.
    pub(super) fn introduce(
        &mut self,
        introduced: BTreeMap<NodeId, SocketAddr>,
    ) -> Vec<(NodeId, SocketAddr)> {
        let new = introduced
            .iter()
            .filter(|(node, address)| self.introduced.get(node) != Some(address))
            .map(|(&node, &address)| (node, address))
            .collect();
        self.claims.clear();
        for (&node, &address) in &introduced {
            self.claims.entry(address).or_default().insert(node);
        }
        self.introduced = introduced;
        new
    }

    /// Replaces all public addresses and returns the nodes whose addresses changed.
    pub(super) fn set_public(&mut self, public: PublicAddresses) -> BTreeSet<NodeId> {
        let before = std::mem::replace(&mut self.public, public);
        let nodes = before.keys().chain(self.public.keys());
        nodes.filter(|node| before.get(node) != self.public.get(node)).copied().collect_tree()
    }

    pub(super) fn public(&self, node: NodeId) -> Vec<SocketAddr> {
        self.public.get(&node).cloned().unwrap_or_default()
    }

    /// Returns the advertised address of `node`.
    pub(super) fn claim(&self, node: NodeId) -> Option<SocketAddr> {
        self.introduced.get(&node).copied()
    }

    pub(super) fn record_handshake(&mut self, address: SocketAddr, node: NodeId, now: Instant) {
        evict_if_full(&mut self.authenticated, |(_, at)| *at);
        self.authenticated.insert(address, (node, now));
    }

    /// Resolves `address` to a node. The first match wins:
    ///
    /// 1. The node encoded in a virtual relay address.
    /// 2. The node that authenticated at the address, if it is still `connected`.
    /// 3. A node that advertises the address. A disconnected node is preferred, because dialling
    ///    the address is the only way to reach it.
    /// 4. The node that last authenticated at the address, unless it now advertises another one.
    ///    That node's task may no longer dial the address, to which a member can have moved since.
    pub(super) fn node_at(
        &self,
        address: SocketAddr,
        connected: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let authenticated = self.authenticated.get(&address).map(|(node, _)| *node);
        let claimants = || {
            let public = self.public.iter().filter(|(_, addresses)| addresses.contains(&address));
            let advertising = self.claims.get(&address).into_iter().flatten();
            advertising.chain(public.map(|(node, _)| node)).copied()
        };
        node_behind(address)
            .or_else(|| authenticated.filter(|node| connected(*node)))
            .or_else(|| claimants().find(|node| !connected(*node)))
            .or_else(|| claimants().next())
            .or_else(|| authenticated.filter(|node| self.claim(*node).is_none()))
    }
}

/// Evicts the oldest entry if `map` is full, so that unknown peers cannot exhaust memory.
pub(super) fn evict_if_full<K: Copy + Ord, V, T: Ord>(
    map: &mut BTreeMap<K, V>,
    timestamp: impl Fn(&V) -> T,
) {
    if map.len() < MAX_ENTRIES {
        return;
    }
    let oldest = map.iter().min_by_key(|(_, value)| timestamp(value)).map(|(key, _)| *key);
    if let Some(key) = oldest {
        map.remove(&key);
    }
}

const MAX_ENTRIES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::relay::virtual_address;

    #[test]
    fn connected_peer_overrides_advertised_address() {
        let mut directory = Directory::default();
        assert_eq!(directory.node_at(address(1), |_| true), None);
        assert_eq!(directory.introduce([(node(1), address(1))].into()), [(node(1), address(1))]);
        assert_eq!(directory.introduce([(node(1), address(1))].into()), []);
        assert_eq!(directory.node_at(address(1), |_| false), Some(node(1)));

        directory.record_handshake(address(1), node(2), Instant::now());
        assert_eq!(directory.node_at(address(1), |_| true), Some(node(2)));
        assert_eq!(directory.node_at(address(1), |_| false), Some(node(1)));
        assert_eq!(directory.claim(node(1)), Some(address(1)));
        assert_eq!(directory.claim(node(2)), None);
    }

    #[test]
    fn shared_address_resolves_to_disconnected_node() {
        let mut directory = Directory::default();
        directory.introduce([(node(1), address(1)), (node(2), address(1))].into());
        for lost in [1, 2] {
            let found = directory.node_at(address(1), |other| other != node(lost));
            assert_eq!(found, Some(node(lost)));
        }
    }

    #[test]
    fn former_address_of_a_lost_node_is_dialled_again() {
        let mut directory = Directory::default();
        directory.record_handshake(address(1), node(1), Instant::now());
        assert_eq!(directory.node_at(address(1), |_| false), Some(node(1)));

        directory.introduce([(node(1), address(2))].into());
        assert_eq!(directory.node_at(address(1), |_| true), Some(node(1)));
        assert_eq!(directory.node_at(address(1), |_| false), None);
    }

    #[test]
    fn virtual_address_cannot_be_claimed() {
        let mut directory = Directory::default();
        let virtually = virtual_address(node(1));
        directory.introduce([(node(2), virtually)].into());
        directory.record_handshake(virtually, node(3), Instant::now());
        assert_eq!(directory.node_at(virtually, |_| true), Some(node(1)));
    }

    #[test]
    fn address_table_is_bounded() {
        let mut directory = Directory::default();
        let begin = Instant::now();
        for n in 0..5000_u16 {
            let at = begin + std::time::Duration::from_millis(n.into());
            directory.record_handshake(([10, 0, 0, 1], n).into(), node(1), at);
        }
        assert_eq!(directory.authenticated.len(), MAX_ENTRIES);
        assert_eq!(directory.node_at(([10, 0, 0, 1], 4999).into(), |_| true), Some(node(1)));
    }

    fn node(n: u8) -> NodeId {
        NodeId::from([n; 16])
    }

    fn address(n: u8) -> SocketAddr {
        ([192, 0, 2, n], 6790).into()
    }
}
