//! Turns changes of the nodes' addresses into events.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use weft_control::cluster::Cluster;
use weft_model::{NodeId, VtepAddr};

use super::Change;

/// The last known addresses of each node.
///
/// A node behind NAT learns its public address from its peers, so its record lacks that address
/// after each restart. That is no change, and the last known address stays until another appears.
#[derive(Default)]
pub(super) struct KnownAddresses(BTreeMap<NodeId, Addresses>);

#[derive(Eq, PartialEq)]
struct Addresses {
    underlay: VtepAddr,
    public: Vec<IpAddr>,
}

impl KnownAddresses {
    /// Remembers the addresses in `cluster`, and returns an event for each node that has new ones.
    pub(super) fn update(&mut self, cluster: &Cluster) -> Vec<Change> {
        self.0.retain(|id, _| cluster.node(*id).is_some());

        let mut events = Vec::new();
        for member in cluster.members() {
            let Some(node) = &member.node else { continue };
            let mut new = Addresses { underlay: node.vtep, public: node.public_ips().collect() };

            if let Some(old) = self.0.get(&member.id) {
                let has_moved = old.underlay != new.underlay;
                if !has_moved && new.public.is_empty() {
                    new.public.clone_from(&old.public);
                }
                if has_moved || (!old.public.is_empty() && old.public != new.public) {
                    let state = format!("{new} (was {old})");
                    events.push(Change::new("address", node.name.to_string(), &state));
                }
            }
            self.0.insert(member.id, new);
        }
        events
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.underlay)?;
        self.public.iter().try_for_each(|ip| write!(f, ", public {ip}"))
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::Builder;

    use super::*;

    #[test]
    fn only_another_address_is_an_event() {
        let mut known = KnownAddresses::default();
        let mut see = |underlay: &str, public: Option<&str>| -> Vec<String> {
            let cluster = Builder::default().node(2).change_node(2, |node| {
                node.vtep = underlay.parse().unwrap();
                node.public_addresses = public.iter().map(|ip| ip.parse().unwrap()).collect();
            });
            known.update(&cluster.build()).into_iter().map(|change| change.state).collect()
        };

        // The node starts, learns its public address, restarts, and learns it again.
        for public in [None, Some("203.0.113.7"), None, Some("203.0.113.7"), None] {
            assert!(see("10.0.0.2", public).is_empty(), "{public:?}");
        }

        assert_eq!(
            see("10.0.0.2", Some("203.0.113.8")),
            ["10.0.0.2, public 203.0.113.8 (was 10.0.0.2, public 203.0.113.7)"]
        );
        assert_eq!(see("10.0.0.3", None), ["10.0.0.3 (was 10.0.0.2, public 203.0.113.8)"]);
    }
}
