//! Reads the counters and flows that the policy rules record.
//!
//! The rules tag a connection's first packet with a *mark*, which encodes the verdict and a hash of
//! the deciding policy's name. They then count the packet in dynamic nftables sets: by mark in
//! `HITS`, and by addresses, port and mark in the `RECORDED` sets. Each set exists in two tables,
//! one for traffic to the network's endpoints and one for egress.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, SystemTime},
};

use weft_model::{CollectTree as _, Family, Label};

use super::NetworkKernel;
use crate::{
    Decision, Flow, Flows, NetworkPolicy, OverlayNetwork, Verdict,
    reconciler::flow_reading::FlowReading,
    rules::{
        forwarded,
        verdict::{self, HITS, RECORDED, TABLES, UNRECORDED},
    },
    sys::{
        nft::{SetId, address_of, delete_elements, protocol_of},
        reconcile::KernelError,
    },
};

/// The number of counters of unknown policies that are tolerated before they are deleted. Some are
/// kept, because a starting agent may not know all policies yet.
const MAX_STALE_COUNTERS: usize = 256;

/// An element of a dynamic set with counters.
struct Counted {
    packets: u64,
    expires_in: Duration,
}

impl NetworkKernel {
    /// Returns the number of packets that each deny or audit policy has matched, and deletes the
    /// counters of removed policies once they are many.
    pub(crate) fn denied(
        &mut self,
        policy: &NetworkPolicy,
    ) -> Result<BTreeMap<Label, u64>, KernelError> {
        let policy_names = names(policy);
        let mut denied = BTreeMap::new();
        for (table, _) in TABLES {
            // Each key is a mark. A mark that matches no name belongs to a removed policy.
            let mut stale = Vec::new();
            for (key, Counted { packets, .. }) in self.counted((table, HITS))? {
                let mark = key.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes));
                match mark.and_then(|mark| policy_names.get(&mark)) {
                    Some(name) => *denied.entry(name.clone()).or_default() += packets,
                    None => stale.push(key),
                }
            }
            if stale.len() > MAX_STALE_COUNTERS {
                self.nft.commit(&delete_elements(table, HITS, stale.into_iter()))?;
            }
        }
        Ok(denied)
    }

    /// Returns whether flow recording was enabled in the last pass.
    pub(crate) fn is_recording(&self) -> bool {
        self.last_desired.as_ref().is_some_and(|network| network.policy.record)
    }

    /// Reads the flows that the policy rules have recorded. If `lists_open` is set, also lists the
    /// flows that are currently established.
    pub(crate) fn flows(&mut self, lists_open: bool) -> Result<FlowReading, KernelError> {
        let mut open = Vec::new();
        let mut policy_names = BTreeMap::new();
        let mut through_forwarders = Vec::new();
        if let Some(network) = self.last_desired.clone() {
            if lists_open {
                open = self.open_flows(&network)?;
            }
            policy_names = names(&network.policy);
            through_forwarders = self.forwarded_flows(&network, &policy_names)?;
        }

        let at = SystemTime::now();
        let mut recorded = self.recorded_flows(&policy_names)?;
        recorded.flows.extend(through_forwarders);
        Ok(FlowReading { network: self.id, at, recorded, open, is_last: false })
    }

    /// Reads the recorded flows of both tables. `policy_names` translates their marks.
    fn recorded_flows(
        &mut self,
        policy_names: &BTreeMap<u32, Label>,
    ) -> Result<Flows, KernelError> {
        let mut recorded = Flows::default();
        for (table, is_egress) in TABLES {
            // Each address family has one set for allowed flows, and one for all other verdicts.
            for set in RECORDED.into_iter().flatten() {
                for (key, counted) in self.counted((table, set))? {
                    recorded.flows.extend(flow(&key, &counted, is_egress, policy_names));
                }
            }

            // Add the packets that the rules could not record because a set was full.
            for counted in self.counted((table, UNRECORDED))?.values() {
                recorded.unrecorded += counted.packets;
            }
        }
        Ok(recorded)
    }

    /// Reads the flows that endpoints have routed through local forwarders. Each has its forwarder
    /// as the destination.
    fn forwarded_flows(
        &mut self,
        network: &OverlayNetwork,
        policy_names: &BTreeMap<u32, Label>,
    ) -> Result<Vec<Flow>, KernelError> {
        let mut flows = Vec::new();
        if network.forwarders.is_empty() {
            return Ok(flows);
        }

        for set in forwarded::RECORDED.into_iter().flatten() {
            for (key, counted) in self.counted((forwarded::TABLE, set))? {
                if let Some(key) = with_forwarders_address(&key, network) {
                    flows.extend(flow(&key, &counted, false, policy_names));
                }
            }
        }
        Ok(flows)
    }

    /// Reads the counter and expiry of each element in `set`. The result is a map, which removes
    /// the duplicates that a dump can contain while the set is changing.
    fn counted(&mut self, set: SetId) -> Result<BTreeMap<Vec<u8>, Counted>, KernelError> {
        Ok(self.nft.by_key(set, |element| Counted {
            packets: element.counter().packets,
            expires_in: element.expires_in().unwrap_or_default(),
        })?)
    }
}

/// Returns the names of the policies by packet mark.
fn names(policy: &NetworkPolicy) -> BTreeMap<u32, Label> {
    let learning = NetworkPolicy::learning();
    let mut verdicts: BTreeMap<_, _> =
        policy.denied.values().map(|name| (name, Verdict::Denied)).collect_tree();
    verdicts.extend(policy.verdicts.iter().map(|(name, verdict)| (name, *verdict)));
    verdicts.insert(&learning, Verdict::Audited);

    let mark =
        |name: &Label, verdict| verdict::mark(&Decision { verdict, policy: Some(name.clone()) });
    verdicts.into_iter().map(|(name, verdict)| (mark(name, verdict), name.clone())).collect_tree()
}

/// Replaces the MAC address in the key of a forwarded flow with the forwarder's IP address. Returns
/// `None` if the forwarder has left.
fn with_forwarders_address(key: &[u8], network: &OverlayNetwork) -> Option<Vec<u8>> {
    let (addresses, rest) = key.split_last_chunk::<12>()?;
    // The MAC address is padded to eight bytes.
    let (source, [mac @ .., _, _]) = addresses.split_last_chunk::<8>()?;

    let port = network.ports.values().find(|port| port.mac.octets() == *mac)?;
    let family = Family::of(address_of(source)?);
    let destination = match forwarded::own_address(network, port, family)? {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    Some([source, &destination, rest].concat())
}

/// Decodes a recorded flow. The key holds two addresses, then the protocol, port and mark in four
/// bytes each.
fn flow(key: &[u8], counted: &Counted, egress: bool, names: &BTreeMap<u32, Label>) -> Option<Flow> {
    let (addresses, rest) = key.split_last_chunk::<12>()?;
    let [protocol, _, _, _, high, low, _, _, mark @ ..] = *rest;
    let mark = u32::from_ne_bytes(mark);
    let (from, to) = addresses.split_at(addresses.len() / 2);

    Some(Flow {
        from: address_of(from)?,
        to: address_of(to)?,
        protocol,
        port: protocol_of(protocol).map(|_| u16::from_be_bytes([high, low])),
        egress,
        verdict: verdict::of_mark(mark),
        policy: names.get(&mark).cloned(),
        count: counted.packets,
        idle: Flows::RETENTION.saturating_sub(counted.expires_in),
    })
}
