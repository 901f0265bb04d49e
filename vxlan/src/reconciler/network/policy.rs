//! Reads the counters and flows that the policy rules record.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use weft_model::{CollectTree as _, Label};

use super::NetworkKernel;
use crate::{
    Decision, Flow, Flows, NetworkPolicy, Verdict,
    reconciler::flow_reading::FlowReading,
    rules::verdict::{self, HITS, RECORDED, TABLES, UNRECORDED},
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
        let names = names(policy);
        let mut denied = BTreeMap::new();
        for (table, _) in TABLES {
            let mut stale = Vec::new();
            for (key, Counted { packets, .. }) in self.counted((table, HITS))? {
                match key.first_chunk().and_then(|mark| names.get(&u32::from_ne_bytes(*mark))) {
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

    /// Reads the recorded flows, and with `lists_open` the established ones.
    pub(crate) fn flows(&mut self, lists_open: bool) -> Result<FlowReading, KernelError> {
        let desired = self.last_desired.clone();
        let open = match &desired {
            Some(network) if lists_open => self.open_flows(network)?,
            _ => Vec::new(),
        };

        let names = desired.as_ref().map(|network| names(&network.policy)).unwrap_or_default();
        let at = SystemTime::now();
        let mut history = Flows::default();
        for (table, egress) in TABLES {
            for set in RECORDED.into_iter().flatten() {
                let recorded = self.counted((table, set))?;
                let flows =
                    recorded.iter().filter_map(|(key, counted)| flow(key, counted, egress, &names));
                history.flows.extend(flows);
            }
            let lost = self.counted((table, UNRECORDED))?;
            history.unrecorded += lost.values().map(|counted| counted.packets).sum::<u64>();
        }
        Ok(FlowReading { network: self.id, at, recorded: history, open, is_last: false })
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
