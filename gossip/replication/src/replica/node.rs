//! Merges the values of one node, and selects those that a peer lacks.
//!
//! Three numbers describe a write:
//!
//! - The incarnation (`number`) identifies one run of the writer.
//! - The `version` counts the writes within an incarnation. Anti-entropy compares versions: a peer
//!   states the version up to which it has every write, and receives the later ones as a delta.
//! - The write number (`ver`) combines both, and decides which of two values for a key is newer.
//!
//! When a new incarnation starts, the stored entries become unconfirmed. They stay visible until
//! the new set of records is complete, and are then dropped unless they were sent again.

use std::{
    collections::{BTreeMap, btree_map},
    net::{Ipv4Addr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::{Duration, Instant},
};

use weft_model::NodeId;

use super::ApplyResult;
use crate::{
    Key, OverBudget, Record, Signer,
    budget::{Resource, Usage},
    sync::{Incarnation, NODE_DELTA_BYTES, NodeDelta, Summary, Value, is_relayable},
    table::{
        CERTIFICATE_KEY, Content, Header, MARK_KEY, Signed, Total, decode, decode_certificate,
        incarnation_of, peek, version_of,
    },
};

/// The replicated records of one node.
///
/// Records are self-authenticating, so a relaying peer does not have to be trusted. Each value is
/// signed by its writer, has a version that increases within the incarnation, and carries a
/// [`Total`] of all live records that reveals omissions.
#[derive(Debug)]
pub(super) struct NodeRecords {
    node: NodeId,
    /// Incarnation number that the versions belong to. Zero until the first value arrives.
    number: u64,
    /// The version up to which this replica has received every write, according to the peers that
    /// sent them.
    version: u64,
    entries: BTreeMap<Arc<str>, Entry>,
    /// Advertised address from the node record, cached because every digest needs it.
    address: Option<SocketAddr>,
    /// Public key that verifies the node's signatures.
    key: Option<[u8; 32]>,
    /// Header of the newest write.
    newest: Header,
    /// Whether the records were incomplete after the last value arrived.
    is_missing_writes: bool,
    refetch: RefetchState,
    usage: Usage,
    /// The quota that the node has exceeded, and the number of writes rejected since.
    over: Option<(Resource, u64)>,
    forgotten: Option<Forgotten>,
    /// The unauthenticated address in the first delta, used until the node record arrives.
    delta_address: Option<SocketAddr>,
}

/// Refetch attempts made since the last new record arrived.
#[derive(Debug, Default)]
struct RefetchState {
    progress: bool,
    count: u8,
}

/// The reason why a value was not stored.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Unverified {
    /// The writer's certificate, or the CA that signed it, has not arrived yet. Anti-entropy sends
    /// the value again.
    Early,
    /// The signature is missing or invalid.
    Forged,
}

#[derive(Debug)]
struct Forgotten {
    /// Highest write number to reject.
    to: u64,
    /// Last time that a peer advertised the forgotten records.
    offered: Instant,
}

#[derive(Debug)]
struct Entry {
    /// The parsed key, or `None` if this version of weft does not recognise it.
    key: Option<Key>,
    text: Arc<str>,
    ver: u64,
    /// Version within the current incarnation. Zero while unconfirmed, which is the case after a
    /// new incarnation or a refetch starts.
    version: u64,
    /// Arrival time, if the entry is a tombstone.
    deleted_at: Option<Instant>,
    content: Content,
}

impl NodeRecords {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            number: 0,
            version: 0,
            entries: BTreeMap::new(),
            address: None,
            key: None,
            newest: Header::default(),
            is_missing_writes: false,
            refetch: RefetchState::default(),
            usage: Usage::default(),
            over: None,
            forgotten: None,
            delta_address: None,
        }
    }

    /// Applies a value received directly from its writer. Skips verification if `signer` is `None`.
    pub(super) fn push(
        &mut self,
        value: Value,
        signer: Option<&dyn Signer>,
        now: Instant,
    ) -> ApplyResult {
        let (ver, changed) = match self.apply_value(value, signer, now) {
            Ok(applied) => applied,
            Err(Unverified::Early) => return ApplyResult::default(),
            Err(Unverified::Forged) => return ApplyResult { changed: false, forged: 1 },
        };

        // Advance the known version only if this write directly follows it, so that anti-entropy
        // still fetches any earlier write whose push was lost.
        if incarnation_of(ver) == self.number && version_of(ver) == self.version + 1 {
            self.version += 1;
        }
        ApplyResult { changed: changed | self.check_total(), forged: 0 }
    }

    /// Applies an anti-entropy delta. A delta that starts after the known version is ignored,
    /// because it would leave a gap.
    pub(super) fn apply(
        &mut self,
        delta: NodeDelta,
        signer: &dyn Signer,
        now: Instant,
    ) -> ApplyResult {
        if delta.from > self.version {
            return ApplyResult::default();
        }

        let mut applied = self.apply_values(delta.values, signer, now);
        self.delta_address.get_or_insert(delta.incarnation.address);
        applied.changed |= self.check_total();
        applied
    }

    /// Verifies and stores the values of a delta, and advances the known version.
    ///
    /// The version stops before the first value that cannot be verified yet, so that peers send
    /// that value again.
    fn apply_values(
        &mut self,
        values: Vec<Value>,
        signer: &dyn Signer,
        now: Instant,
    ) -> ApplyResult {
        let mut applied = ApplyResult::default();
        let mut last_contiguous = 0;
        let mut has_gap = false;
        for value in values {
            match self.apply_value(value, Some(signer), now) {
                Ok((ver, changed)) => {
                    if !has_gap {
                        last_contiguous = ver;
                    }
                    applied.changed |= changed;
                }
                Err(Unverified::Early) => has_gap = true,
                Err(Unverified::Forged) => applied.forged += 1,
            }
        }

        if incarnation_of(last_contiguous) == self.number {
            self.version = self.version.max(version_of(last_contiguous));
        }
        applied
    }

    /// Verifies and stores a value. Returns its write number and whether the records
    /// changed.
    fn apply_value(
        &mut self,
        value: Value,
        signer: Option<&dyn Signer>,
        now: Instant,
    ) -> Result<(u64, bool), Unverified> {
        let header = peek(&value.text);
        // Ignore a write from an earlier run of the writer. The write number `ver` contains the
        // incarnation of its run, and `self.number` is the incarnation that this replica holds.
        let incarnation = incarnation_of(header.ver);
        if incarnation < self.number {
            return Ok((header.ver, false));
        }
        if let Some(old) = self.entries.get_mut(&value.key)
            && old.ver >= header.ver
        {
            // If this is the stored write again, restore the entry's version so that it is not
            // dropped as unconfirmed.
            if old.ver == header.ver {
                old.version = version_of(header.ver);
            }
            return Ok((header.ver, false));
        }

        if let Some(signer) = signer {
            self.key = Some(self.verify(&value, signer)?);
        }

        let is_new_incarnation = incarnation > self.number;
        if is_new_incarnation {
            self.begin(incarnation);
        }
        if header.ver > self.newest.ver {
            self.newest = header;
        }
        self.refetch = RefetchState { progress: true, count: 0 };
        let has_changed = self.set(value, header, now);
        Ok((header.ver, has_changed || is_new_incarnation))
    }

    /// Verifies the signature of `value` and returns the writer's public key.
    fn verify(&self, value: &Value, signer: &dyn Signer) -> Result<[u8; 32], Unverified> {
        let signed = Signed::read(&value.key, &value.text).ok_or(Unverified::Forged)?;
        let check = |key| signed.is_by(&key, signer).then_some(key).ok_or(Unverified::Forged);
        if &*value.key != CERTIFICATE_KEY {
            let known_key = self.key.ok_or(Unverified::Early)?;
            return check(known_key);
        }

        let certificate = decode_certificate(&value.text).ok_or(Unverified::Forged)?;
        match signer.key_of(self.node, &certificate) {
            Some(key) => check(key),
            // The certificate may be from a new CA that this node has not learnt of yet. If the
            // writer's known key has signed the value, retry it later instead of counting it as
            // forged.
            None => match self.key {
                Some(known_key) if signed.is_by(&known_key, signer) => Err(Unverified::Early),
                Some(_) | None => Err(Unverified::Forged),
            },
        }
    }

    /// Starts tracking a new incarnation. Values of the previous incarnation stay visible until the
    /// new set is complete.
    fn begin(&mut self, number: u64) {
        self.number = number;
        self.reset_versions();
    }

    /// Marks every entry as unconfirmed, so that peers send all records again.
    fn reset_versions(&mut self) {
        self.version = 0;
        self.entries.values_mut().for_each(|entry| entry.version = 0);
    }

    /// Stores `value` unless it was forgotten, cannot be relayed or exceeds the quota. Returns
    /// whether the visible records changed.
    fn set(&mut self, value: Value, header: Header, now: Instant) -> bool {
        let Value { key, text, tombstone, .. } = value;
        let ver = header.ver;
        let is_forgotten = self.forgotten.as_ref().is_some_and(|forgotten| ver <= forgotten.to);
        if is_forgotten || !is_relayable(&key, &text) {
            return false;
        }

        let parsed_key = Key::from_str(&key).ok();
        let content = match parsed_key {
            Some(key) => decode(key, &text),
            None if header.is_tombstone(&text) => Content::Tombstone,
            None => Content::Unknown,
        };
        let deleted_at = (tombstone || content == Content::Tombstone).then_some(now);
        let entry =
            Entry { key: parsed_key, text, ver, version: version_of(ver), deleted_at, content };

        if !self.charge_quota(&key, &entry) {
            return false;
        }
        self.insert(key, entry)
    }

    /// Stores `entry` in place of any older entry for `key`. Returns whether the visible records
    /// changed.
    fn insert(&mut self, key: Arc<str>, entry: Entry) -> bool {
        let is_node_record = entry.key == Some(Key::Node);
        let changed = match self.entries.entry(key) {
            btree_map::Entry::Vacant(vacant) => {
                let visible = entry.content != Content::Tombstone;
                vacant.insert(entry);
                visible
            }
            btree_map::Entry::Occupied(mut old) => {
                let changed = entry.content != old.get().content;
                old.insert(entry);
                changed
            }
        };
        if is_node_record {
            self.read_address();
        }
        changed
    }

    /// Updates the usage for storing `entry` under `key`. If that would exceed the quota, counts
    /// the refusal instead and returns `false`.
    fn charge_quota(&mut self, key: &str, entry: &Entry) -> bool {
        let mut usage = self.usage;
        usage.add(entry.usage(key));
        if let Some(old) = self.entries.get(key) {
            usage.remove(old.usage(key));
        }

        if let Some(resource) = usage.exceeded() {
            let refused = self.over.map_or(0, |(_, refused)| refused);
            self.over = Some((resource, refused + 1));
            return false;
        }
        self.usage = usage;
        true
    }

    /// Notes whether the confirmed entries match the writer's total, and drops the unconfirmed ones
    /// if they do. Returns whether that result or the entries have changed.
    fn check_total(&mut self) -> bool {
        // A forgotten node has no entries, so nothing about it is visible.
        if self.entries.is_empty() {
            return false;
        }

        let was_missing_writes = self.is_missing_writes;
        self.is_missing_writes = !self.is_complete();
        if self.is_missing_writes {
            return !was_missing_writes;
        }

        self.over = None;
        let has_dropped = self.entries.values().any(|entry| entry.version == 0)
            && self.retain(|_, entry| entry.version > 0);
        has_dropped || was_missing_writes
    }

    pub(super) fn incarnation(&self) -> u64 {
        self.number
    }

    pub(super) fn is_missing_writes(&self) -> bool {
        self.is_missing_writes
    }

    /// Returns whether the confirmed live entries add up to the total in the writer's newest write.
    fn is_complete(&self) -> bool {
        let live =
            self.entries.values().filter(|entry| entry.version > 0 && entry.deleted_at.is_none());
        Total::of(live.map(|entry| entry.ver)) == self.newest.of
    }

    /// Resets the known version to zero, so that peers resend all records, if the set is incomplete
    /// and no record has arrived since the previous call.
    pub(super) fn refetch_if_incomplete(&mut self) {
        let has_progressed = std::mem::take(&mut self.refetch.progress);
        if has_progressed || self.refetch.count >= MAX_REFETCHES {
            return;
        }

        // Skip the refetch if the records are unverifiable, over the quota or forgotten, because it
        // could not complete the set.
        let can_complete = self.key.is_some() && self.over.is_none() && self.forgotten.is_none();
        if can_complete && !self.is_complete() {
            self.refetch.count += 1;
            self.reset_versions();
        }
    }

    /// Drops the entries that `keep` rejects and releases their quota. Returns whether any entry
    /// was dropped.
    fn retain(&mut self, keep: impl Fn(&str, &Entry) -> bool) -> bool {
        let before = self.entries.len();
        let usage = &mut self.usage;
        self.entries.retain(|key, entry| {
            let kept = keep(key, entry);
            if !kept {
                usage.remove(entry.usage(key));
            }
            kept
        });
        let dropped = self.entries.len() < before;
        if dropped {
            self.read_address();
        }
        dropped
    }

    fn read_address(&mut self) {
        self.address = match self.entries.get(NODE_KEY).map(|entry| &entry.content) {
            Some(Content::Record(record)) => match &**record {
                Record::Node(node) => Some(node.address),
                _ => None,
            },
            Some(_) | None => None,
        };
    }

    /// Returns the node's entry for a digest, without its heartbeat. Returns `None` if its
    /// incarnation is not known yet.
    pub(super) fn summary(&self) -> Option<Summary> {
        let address = self.address().or(self.delta_address);
        let address = address.unwrap_or_else(|| (Ipv4Addr::UNSPECIFIED, 0).into());
        let incarnation = Incarnation { node: self.node, number: self.number, address };
        // Report the records of a forgotten node as dropped, so that peers do not expect them here.
        let dropped_to = if self.forgotten.is_some() { self.version } else { 0 };
        let summary = Summary { incarnation, heartbeat: 0, dropped_to, version: self.version };
        (self.number > 0).then_some(summary)
    }

    /// Returns the values that a peer with the summary `theirs` is missing. Subtracts their size
    /// from the byte budget `left`, and zeroes the budget if a value did not fit.
    pub(super) fn delta(&self, theirs: Option<&Summary>, left: &mut usize) -> Option<NodeDelta> {
        let incarnation = self.summary()?.incarnation;
        let from = self.delta_start(theirs)?;
        let missing = self.entries_after(from);

        let certificate = if from == 0 { self.certificate_to_prepend(&missing) } else { None };
        let overhead = NODE_DELTA_BYTES + certificate.as_ref().map_or(0, Value::encoded_bytes);
        *left = left.saturating_sub(overhead);

        let mut values: Vec<Value> = Vec::with_capacity(missing.len() + 1);
        let mut to = self.version;
        for (key, entry) in missing {
            let value = entry.value(key);
            let bytes = value.encoded_bytes();
            if bytes > *left {
                *left = 0;
                // End the delta at the last value that fits. If none does, send nothing.
                to = values.last()?.version;
                break;
            }
            *left -= bytes;
            values.push(value);
        }

        values.splice(..0, certificate);
        Some(NodeDelta { incarnation, dropped_to: 0, from, to, values })
    }

    /// Returns the version after which a peer with the summary `theirs` needs values, or `None` if
    /// this replica has nothing newer for it.
    fn delta_start(&self, theirs: Option<&Summary>) -> Option<u64> {
        let their_version = match theirs {
            Some(theirs) if theirs.incarnation.number > self.number => return None,
            Some(theirs) if theirs.incarnation.number == self.number => theirs.version,
            Some(_) | None => 0,
        };
        (self.forgotten.is_none() && their_version < self.version).then_some(their_version)
    }

    /// Returns the entries after version `from`, in version order. Stops at `self.version`, because
    /// writes may be missing beyond it.
    fn entries_after(&self, from: u64) -> Vec<(&Arc<str>, &Entry)> {
        let versions = from + 1..=self.version;
        let mut entries: Vec<_> =
            self.entries.iter().filter(|(_, entry)| versions.contains(&entry.version)).collect();
        entries.sort_unstable_by_key(|(_, entry)| entry.version);

        // Drop the versions that a faulty writer has reused, or peers would reject the whole delta.
        entries.dedup_by_key(|(_, entry)| entry.version);
        entries
    }

    /// Returns a copy of the certificate to send ahead of `entries`, to a peer that has none of the
    /// node's values and so cannot verify them yet.
    ///
    /// The certificate is normally the first write. After a renewal it comes later, so the copy
    /// takes version 1, which the first certificate had. Returns `None` if `entries` already starts
    /// with the certificate or with version 1.
    fn certificate_to_prepend(&self, entries: &[(&Arc<str>, &Entry)]) -> Option<Value> {
        let &(first_key, first_entry) = entries.first()?;
        if &**first_key == CERTIFICATE_KEY || first_entry.version <= 1 {
            return None;
        }

        let (key, entry) = self.entries.get_key_value(CERTIFICATE_KEY)?;
        Some(Value { version: 1, ..entry.value(key) })
    }

    /// Drops the tombstones that are older than `grace`.
    pub(super) fn expire(&mut self, now: Instant, grace: Duration) {
        // Keep the newest write even if it is a tombstone, because it carries the current total.
        let newest = self.newest.ver;
        let is_old = |entry: &Entry| {
            let old = entry.deleted_at.is_some_and(|deleted_at| now >= deleted_at + grace);
            old && entry.ver != newest
        };
        self.retain(|_, entry| !is_old(entry));
    }

    pub(super) fn forget(&mut self, now: Instant) {
        let to = self.entries.values().map(|entry| entry.ver).max().unwrap_or(0);
        self.entries.clear();
        self.address = None;
        self.usage = Usage::default();
        self.forgotten = Some(Forgotten { to, offered: now });
    }

    pub(super) fn recall(&mut self) {
        if self.forgotten.take().is_some() {
            self.reset_versions();
        }
    }

    pub(super) fn offered(&mut self, now: Instant) {
        if let Some(forgotten) = &mut self.forgotten {
            forgotten.offered = now;
        }
    }

    /// Returns whether the node is forgotten and no peer has advertised its records for `grace`.
    pub(super) fn is_gone(&self, now: Instant, grace: Duration) -> bool {
        self.forgotten.as_ref().is_some_and(|forgotten| now >= forgotten.offered + grace)
    }

    /// Returns whether the node has no entries and is not marked as forgotten.
    pub(super) fn is_blank(&self) -> bool {
        self.entries.is_empty() && self.forgotten.is_none()
    }

    pub(super) fn has_node_record(&self) -> bool {
        let entry = self.entries.get(NODE_KEY);
        entry.is_some_and(|entry| entry.content != Content::Tombstone)
    }

    /// Returns the address in the node record. For a node without a known key, falls back to the
    /// unauthenticated address from a delta.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        if self.key.is_some() { self.address } else { self.address.or(self.delta_address) }
    }

    pub(super) fn certificate(&self) -> Option<Vec<u8>> {
        decode_certificate(&self.entries.get(CERTIFICATE_KEY)?.text)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (Key, &Record)> {
        self.entries.values().filter_map(|entry| match &entry.content {
            Content::Record(record) => Some((entry.key?, record.as_ref())),
            Content::Tombstone | Content::Undecodable | Content::Unknown => None,
        })
    }

    /// Counts the entries with `content`, other than the certificate and the state marker.
    pub(super) fn count(&self, content: &Content) -> usize {
        let others =
            self.entries.iter().filter(|(key, _)| ![CERTIFICATE_KEY, MARK_KEY].contains(&&***key));
        others.filter(|(_, entry)| entry.content == *content).count()
    }

    pub(super) fn over_budget(&self) -> Option<OverBudget> {
        let (resource, refused) = self.over?;
        Some(OverBudget { node: self.node, resource, refused })
    }
}

impl Entry {
    fn value(&self, key: &Arc<str>) -> Value {
        Value {
            key: Arc::clone(key),
            text: Arc::clone(&self.text),
            version: self.version,
            tombstone: self.deleted_at.is_some(),
        }
    }

    fn usage(&self, key: &str) -> Usage {
        let record = match &self.content {
            Content::Record(record) => Some(&**record),
            Content::Tombstone | Content::Undecodable | Content::Unknown => None,
        };
        Usage::of(key, &self.text, record)
    }
}

const NODE_KEY: &str = "node";
const MAX_REFETCHES: u8 = 3;
