//! Counts, records and applies the verdict in a packet's mark.
//!
//! The mark's top two bits hold the verdict. The other bits are a hash of the policy's name, so
//! recorded flows keep their meaning when other policies change or the agent restarts.

use sha2::{Digest as _, Sha256};
use weft_model::Policy;

use super::{FAMILIES, PolicyRules};
use crate::{
    Decision, Flows, NetworkPolicy, Verdict,
    rules::{BRIDGE_TABLE, INET},
    sys::nft::{Chain, Declaration, Table},
};

/// The names of the sets of allowed flows and of all other flows, for each address family.
pub(crate) type RecordedSets = [[&'static str; 2]; 2];

/// The address that identifies the destination of a recorded flow.
#[derive(Clone, Copy)]
pub(super) enum Destination {
    Ip,
    Mac,
}

/// Adds the [`DECIDE`] chain to `table`. It drops denied packets and returns for all others.
/// `diversions` are the rules for the flows that another chain records.
pub(super) fn add(
    ruleset: &mut PolicyRules,
    table: Table,
    policy: &NetworkPolicy,
    diversions: Vec<String>,
) {
    let definition = format!("type mark\n\t\tflags dynamic\n\t\tsize {MAX_COUNTED_POLICIES}");
    ruleset.sets.push(Declaration::set((table, HITS), &definition));

    let mut rules: Vec<_> = learning(policy).collect();
    rules.push(format!("meta mark & {VERDICT_BITS:#x} != 0 add @{HITS} {{ meta mark counter }}"));
    if policy.record {
        // Recording has its own chain, so that a full set cannot affect the verdict.
        rules.push(format!("jump {RECORD}"));
        add_recording(ruleset, table, diversions);
    }
    rules.push(format!("meta mark & {DENIED:#x} != 0 drop"));
    ruleset.chains.push(Chain::new(table, DECIDE, rules));
}

/// Builds a rule for each policy with a learning period, which turns the policy's denials into
/// audits until that period ends. The kernel compares the time, so the period ends even while the
/// agent is stopped.
fn learning(policy: &NetworkPolicy) -> impl Iterator<Item = String> {
    let lifted = Decision { verdict: Verdict::Audited, policy: Some(NetworkPolicy::learning()) };
    policy.verdicts.keys().filter_map(move |name| {
        let until = Policy::expiry(name)?;
        let denial = mark(&Decision { verdict: Verdict::Denied, policy: Some(name.clone()) });
        Some(format!(
            "meta mark {denial:#x} meta time < {until} meta mark set {:#x}",
            mark(&lifted)
        ))
    })
}

/// Adds the [`RECORD`] chain, which starts with `rules` and then counts the remaining flows.
fn add_recording(ruleset: &mut PolicyRules, table: Table, mut rules: Vec<String>) {
    rules.extend(counting_rules(ruleset, table, RECORDED, Destination::Ip));
    ruleset.sets.push(recording_set(table, UNRECORDED, "mark"));
    ruleset.chains.push(Chain::new(table, RECORD, rules));
}

/// Declares `sets`, and returns the rules that count each flow in the set for its family and
/// verdict. If that set is full, they count the packet in [`UNRECORDED`].
pub(super) fn counting_rules(
    ruleset: &mut PolicyRules,
    table: Table,
    sets: RecordedSets,
    destination: Destination,
) -> Vec<String> {
    let mut rules = Vec::new();
    for ((ip, address), [allowed, denied]) in FAMILIES.into_iter().zip(sets) {
        let (header, destination_type) = match destination {
            Destination::Ip => (ip, address),
            Destination::Mac => ("ether", "ether_addr"),
        };
        let key = format!("{address} . {destination_type} . inet_proto . inet_service . mark");
        ruleset.sets.push(recording_set(table, allowed, &key));
        ruleset.sets.push(recording_set(table, denied, &key));

        // The verdict bits are zero for an allowed flow, and not zero for a denied or audited one.
        let ends = format!("{ip} saddr . {header} daddr");
        for (comparison, set) in [("==", allowed), ("!=", denied)] {
            let condition = format!("meta mark & {VERDICT_BITS:#x} {comparison} 0");
            rules.extend(recording_rules(&condition, &ends, set));
        }
    }

    // A successful update returns from the chain, so only the packets that found a set full get
    // here.
    rules.push(format!("update @{UNRECORDED} {{ meta mark & {VERDICT_BITS:#x} counter }}"));
    rules
}

/// Declares a set that the rules fill, and whose elements expire after the retention time.
fn recording_set(table: Table, name: &'static str, key: &str) -> Declaration {
    let size = Flows::CAPACITY;
    let timeout = Flows::RETENTION.as_secs();
    let limits = format!("size {size}\n\t\ttimeout {timeout}s\n\t\tgc-interval 1m");
    Declaration::set((table, name), &format!("type {key}\n\t\tflags dynamic,timeout\n\t\t{limits}"))
}

/// Builds the rules that count the packets that match `condition` in `set`, and then return. The
/// key starts with `ends`. It has the destination port for TCP and UDP, and zero in its place for
/// all other protocols.
fn recording_rules(condition: &str, ends: &str, set: &str) -> [String; 2] {
    let update = |port: &str| {
        let key = format!("{ends} . meta l4proto . {port} . meta mark");
        format!("update @{set} {{ {key} counter }} return")
    };
    [
        format!("{condition} meta l4proto {{ tcp, udp }} {}", update("th dport")),
        format!("{condition} meta l4proto != {{ tcp, udp }} {}", update("th dport & 0")),
    ]
}

/// Returns the packet mark for `decision`.
pub(crate) fn mark(Decision { verdict, policy }: &Decision) -> u32 {
    let hash = policy.as_ref().map_or(0, |name| {
        let [a, b, c, d, ..]: [u8; 32] = Sha256::digest(name.as_str()).into();
        u32::from_be_bytes([a, b, c, d]) & !VERDICT_BITS
    });
    match verdict {
        Verdict::Allowed => hash,
        Verdict::Denied => DENIED | hash,
        Verdict::Audited => AUDITED | hash,
    }
}

/// Returns the verdict in a packet mark.
pub(crate) fn of_mark(mark: u32) -> Verdict {
    match mark & VERDICT_BITS {
        0 => Verdict::Allowed,
        AUDITED => Verdict::Audited,
        _ => Verdict::Denied,
    }
}

pub(super) const DECIDE: &str = "decide";
pub(super) const RECORD: &str = "record";

/// The tables that contain the sets below, each with whether it filters egress.
pub(crate) const TABLES: [(Table, bool); 2] = [(BRIDGE_TABLE, false), (INET, true)];
/// The set that counts denied and audited packets by mark.
pub(crate) const HITS: &str = "hits";
/// The sets of recorded flows for each address family. Allowed flows have their own, so that they
/// cannot crowd out denied and audited ones.
pub(crate) const RECORDED: RecordedSets =
    [["flows-allowed4", "flows-denied4"], ["flows-allowed6", "flows-denied6"]];
/// The set that counts the packets that could not be recorded.
pub(crate) const UNRECORDED: &str = "flows-lost";

const DENIED: u32 = 1 << 31;
const AUDITED: u32 = 1 << 30;
const VERDICT_BITS: u32 = DENIED | AUDITED;
const MAX_COUNTED_POLICIES: u32 = 65_536;
