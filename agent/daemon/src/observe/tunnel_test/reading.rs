//! Recognises new replies to a tunnel's probes in successive readings. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_api::types::EncryptionStatus;
use weft_model::{CollectTree as _, NetworkId, NodeId};

/// The state of a host's tunnel, as far as every release's status has it.
#[derive(Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct TunnelReading {
    /// Whether the request has started new probes.
    #[serde(default)]
    probing: bool,
    peers: Vec<ProbedPeer>,
    networks: Vec<CarriedNetwork>,
}

#[derive(Debug, Deserialize, JsonSchema, Serialize)]
struct ProbedPeer {
    node_id: NodeId,
    via: Option<String>,
    rtt_ms: Option<f64>,
    fault: Option<String>,
}

#[derive(Debug, Deserialize, JsonSchema, Serialize)]
struct CarriedNetwork {
    network_id: NetworkId,
    fault: Option<String>,
}

impl TunnelReading {
    /// Returns how long to wait for probe replies. The wait is longer if the host started no new
    /// probes, because the test then depends on its periodic ones.
    pub(super) fn reply_timeout(&self) -> Duration {
        Duration::from_secs(if self.probing { 10 } else { 35 })
    }

    /// Checks that the tunnel carries `network`. The error is the reason why it does not.
    pub(super) fn carries(&self, network: NetworkId) -> Result<(), String> {
        let carried = self.networks.iter().find(|carried| carried.network_id == network);
        let carried = carried.ok_or("its agent has not received the change")?;
        carried.fault.clone().map_or(Ok(()), Err)
    }
}

impl From<EncryptionStatus> for TunnelReading {
    fn from(EncryptionStatus { peers, networks, .. }: EncryptionStatus) -> Self {
        let peers = peers.into_iter().map(|peer| ProbedPeer {
            node_id: peer.node_id,
            via: peer.via,
            rtt_ms: peer.rtt_ms,
            fault: peer.fault,
        });
        let networks = networks
            .into_iter()
            .map(|network| CarriedNetwork { network_id: network.network_id, fault: network.fault });
        Self { probing: true, peers: peers.collect(), networks: networks.collect() }
    }
}

/// The result of one host's probes: the peers that it cannot reach, and those that it reaches only
/// through a relay.
#[derive(Default)]
pub(super) struct Paths {
    /// The peers that have not replied, each with the tunnel's reason if it has one.
    pub(super) failed: BTreeMap<NodeId, Option<String>>,
    /// The name of the relay through which each peer has replied.
    pub(super) relayed: BTreeMap<NodeId, String>,
}

/// Tracks the probe replies that are still awaited from each peer. A reading has no reply counter,
/// so a change in the smoothed round-trip time counts as a reply.
pub(super) struct Replies(BTreeMap<NodeId, Awaited>);

struct Awaited {
    /// The number of replies still awaited, each detected as a change in the round-trip time.
    changes: u8,
    last: Option<ProbedPeer>,
}

impl Replies {
    pub(super) fn new(first: TunnelReading, peers: BTreeSet<NodeId>) -> Self {
        // If the host has started new probes, wait for two changes, because the first may come from
        // a reply that arrived just before the first reading. Periodic probes are too rare for
        // that, so one change must do.
        let changes = if first.probing { 2 } else { 1 };
        let awaited = peers.into_iter().map(|peer| (peer, Awaited { changes, last: None }));
        let mut replies = Self(awaited.collect_tree());
        replies.update(first);
        replies
    }

    pub(super) fn update(&mut self, reading: TunnelReading) {
        for peer in reading.peers {
            let Some(Awaited { changes, last }) = self.0.get_mut(&peer.node_id) else { continue };
            let works = peer.fault.is_none() && peer.rtt_ms.is_some();
            let is_new = last.as_ref().is_some_and(|last| last.rtt_ms != peer.rtt_ms);
            if works && is_new {
                *changes = changes.saturating_sub(1);
            }
            *last = Some(peer);
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.0.values().all(|awaited| awaited.changes == 0)
    }

    pub(super) fn finish(self) -> Paths {
        let mut paths = Paths::default();
        for (peer, Awaited { changes, last }) in self.0 {
            let (fault, via) = last.map_or_default(|last| (last.fault, last.via));
            if changes > 0 || fault.is_some() {
                paths.failed.insert(peer, fault);
            } else if let Some(relay) = via {
                paths.relayed.insert(peer, relay);
            }
        }
        paths
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::node_id;

    use super::*;

    #[test]
    fn only_new_replies_prove_a_path() {
        for (probing, times, fault, expected) in [
            (true, [1.0, 1.1, 1.2], None, true),
            (true, [1.0, 1.1, 1.1], None, false),
            (true, [1.0, 1.1, 1.2], Some("no common suite"), false),
            (false, [1.0, 1.0, 1.1], None, true),
            (false, [1.0, 1.0, 1.0], None, false),
        ] {
            let [first, later @ ..] = times.map(|ms| {
                let fault = fault.map(String::from);
                let peers =
                    vec![ProbedPeer { node_id: node_id(2), via: None, rtt_ms: Some(ms), fault }];
                TunnelReading { probing, peers, networks: Vec::new() }
            });
            let mut replies = Replies::new(first, [node_id(2)].into());
            later.into_iter().for_each(|reading| replies.update(reading));
            assert_eq!(replies.is_complete(), expected, "{probing} {times:?} {fault:?}");
        }
    }
}
