//! The local node's records. Numbers, encodes and signs each change before the replicator stores it
//! and pushes it to peers.
//!
//! Each write has an increasing write number (`ver`). It also carries a `Total`, which is a
//! checksum over the write numbers of all live records, so that a peer can tell whether it has them
//! all. An incarnation is one run of write numbers, normally one run of the agent.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{CollectTree as _, NetworkId, Node, NodeState};

use crate::{
    EncodeError, Key, Record, Signer,
    table::{
        CERTIFICATE_KEY, MARK_KEY, Total, WriteClock, encode, encode_certificate, encode_mark,
        sign, tombstone,
    },
};

/// The records published by the local node, with their write numbers and signatures.
#[derive(Debug)]
pub(crate) struct OwnRecords {
    clock: WriteClock,
    signer: Arc<dyn Signer>,
    certificate: (u64, Written),
    mark: Mark,
    records: BTreeMap<Key, Own>,
    total: Total,
}

/// The last persisted state marker and the write that published it. The marker is a counter that
/// reveals a state directory restored from an old backup, because peers then hold a higher one.
#[derive(Debug)]
struct Mark {
    number: u64,
    written: Option<(u64, Written)>,
}

#[derive(Debug)]
struct Own {
    record: Record,
    ver: u64,
    value: Arc<str>,
}

/// One encoded and signed write.
#[derive(Clone, Debug)]
pub(crate) struct Written {
    pub(crate) key: Arc<str>,
    pub(crate) network: Option<NetworkId>,
    pub(crate) value: Arc<str>,
}

/// Result of writing a batch of records.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) written: Vec<Written>,
    pub(crate) refused: Vec<EncodeError>,
}

impl OwnRecords {
    /// Starts an incarnation with `records`. Also returns an error for each record that cannot be
    /// encoded.
    pub(crate) fn new(
        generation: u32,
        mark: u64,
        signer: Arc<dyn Signer>,
        records: BTreeMap<Key, Record>,
    ) -> (Self, Vec<EncodeError>) {
        let nothing = Written { key: CERTIFICATE_KEY.into(), network: None, value: "".into() };
        let mut own = Self {
            clock: WriteClock::new(generation),
            signer,
            certificate: (0, nothing),
            mark: Mark { number: mark, written: None },
            records: BTreeMap::new(),
            total: Total::default(),
        };
        let refused = own.begin(records);
        (own, refused)
    }

    /// Makes the first writes of an incarnation: the certificate, the marker and `records`.
    ///
    /// Each write carries the `Total` of all these writes. With a running total, a peer that has
    /// received only the first few would mistake them for the whole state, and drop the records of
    /// the previous run.
    fn begin(&mut self, records: BTreeMap<Key, Record>) -> Vec<EncodeError> {
        self.total = Total::default();
        let certificate_ver = self.count_write();
        let mark_ver = if self.mark.number > 0 { Some(self.count_write()) } else { None };

        let mut encoded = Vec::new();
        let mut refused = Vec::new();
        // The node record has the lowest key, so `.rev()` makes it the last write. A peer counts
        // this node as a member once that record arrives, and by then has all the others.
        for (key, record) in records.into_iter().rev() {
            match encode(key, &record, self.clock.next()) {
                Ok(value) => encoded.push((key, record, self.count_write(), value)),
                Err(error) => refused.push(error),
            }
        }

        // Sign only now that the total is final.
        self.sign_certificate(certificate_ver);
        if let Some(ver) = mark_ver {
            drop(self.sign_mark(ver));
        }
        for (key, record, ver, value) in encoded {
            let value = sign(&key.to_string(), &value, self.total, &*self.signer).into();
            self.records.insert(key, Own { record, ver, value });
        }
        refused
    }

    /// Returns the next write number, and adds it to the total.
    fn count_write(&mut self) -> u64 {
        let ver = self.clock.next();
        self.clock.tick();
        self.total.add(ver);
        ver
    }

    /// Writes a batch and returns the writes that changed a record.
    ///
    /// The node record comes last, as in [`Self::begin`]. A record that fails to encode keeps its
    /// previous value and does not block the rest of the batch.
    pub(crate) fn write(&mut self, batch: Vec<(Key, Option<Record>)>) -> Outcome {
        let batch: BTreeMap<_, _> = batch.into_iter().collect_tree();
        let mut outcome = Outcome::default();
        for (key, record) in batch.into_iter().rev() {
            if self.records.get(&key).map(|own| &own.record) == record.as_ref() {
                continue;
            }
            match self.set(key, record) {
                Ok(written) => outcome.written.push(written),
                Err(refusal) => outcome.refused.push(refusal),
            }
        }
        outcome
    }

    /// Returns whether write number `ver` is higher than any that this run of the agent has issued,
    /// and so cannot come from this run.
    pub(crate) fn is_foreign(&self, ver: u64) -> bool {
        ver >= self.clock.next()
    }

    /// Publishes `mark` as the state marker that is now persisted on this node.
    pub(crate) fn set_mark(&mut self, mark: u64) -> Written {
        if let Some((old, _)) = self.mark.written.take() {
            self.total.remove(old);
        }
        self.mark.number = mark;
        let ver = self.count_write();
        self.sign_mark(ver)
    }

    fn sign_mark(&mut self, ver: u64) -> Written {
        let value = encode_mark(self.mark.number, ver);
        let value = sign(MARK_KEY, &value, self.total, &*self.signer).into();
        let written = Written { key: MARK_KEY.into(), network: None, value };
        self.mark.written = Some((ver, written.clone()));
        written
    }

    pub(crate) fn generation(&self) -> u32 {
        self.clock.generation()
    }

    /// Starts a new incarnation and rewrites all records. The new write numbers exceed `seen`, a
    /// write number from a previous run of this node.
    pub(crate) fn restart_after(&mut self, seen: u64) {
        self.clock.restart_after(seen);
        self.mark.written = None;
        let records = std::mem::take(&mut self.records).into_iter();
        let refused = self.begin(records.map(|(key, own)| (key, own.record)).collect_tree());
        assert!(refused.is_empty(), "the size check does not depend on the write number");
    }

    /// Returns the local node record with its state set to `Leaving`.
    pub(crate) fn leaving(&self) -> Option<Node> {
        match self.records.get(&Key::Node).map(|own| &own.record) {
            Some(Record::Node(node)) => {
                Some(Node { state: NodeState::Leaving, ..Node::clone(node) })
            }
            Some(_) | None => None,
        }
    }

    /// Returns all published writes. The certificate comes first, because receivers need it to
    /// verify the other writes, and the node record comes last.
    pub(crate) fn all(&self) -> Vec<Written> {
        let records = self.records.iter().rev().map(|(key, own)| Written {
            key: key.to_string().into(),
            network: key.network(),
            value: Arc::clone(&own.value),
        });
        let mark = self.mark.written.iter().map(|(_, written)| written.clone());
        std::iter::once(self.certificate.1.clone()).chain(mark).chain(records).collect()
    }

    /// Publishes the node's current certificate.
    pub(crate) fn write_certificate(&mut self) -> Written {
        self.total.remove(self.certificate.0);
        let ver = self.count_write();
        self.sign_certificate(ver)
    }

    fn sign_certificate(&mut self, ver: u64) -> Written {
        let value = encode_certificate(&self.signer.certificate(), ver);
        let (number, written) = &mut self.certificate;
        *number = ver;
        written.value = sign(CERTIFICATE_KEY, &value, self.total, &*self.signer).into();
        written.clone()
    }

    /// Numbers, signs and stores one write. If `record` is `None`, the write is a tombstone.
    fn set(&mut self, key: Key, record: Option<Record>) -> Result<Written, EncodeError> {
        let ver = self.clock.next();
        let value = match &record {
            Some(record) => encode(key, record, ver)?,
            None => tombstone(ver),
        };
        self.clock.tick();

        if let Some(old) = self.records.remove(&key) {
            self.total.remove(old.ver);
        }
        if record.is_some() {
            self.total.add(ver);
        }

        let text: Arc<str> = key.to_string().into();
        let value: Arc<str> = sign(&text, &value, self.total, &*self.signer).into();
        if let Some(record) = record {
            self.records.insert(key, Own { record, ver, value: Arc::clone(&value) });
        }
        Ok(Written { key: text, network: key.network(), value })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use weft_model::{NetworkId, NetworkRecord, WantRecord};

    use super::*;
    use crate::{Unsigned, table::peek};

    #[test]
    fn invalid_record_is_skipped_and_keeps_old_value() {
        let mut own = records();
        let want = || Some(Record::Want(WantRecord::default().into()));
        let outcome = own.write(vec![(Key::Want(id(1)), want()), (Key::Loan(id(1)), want())]);
        assert_eq!(outcome.written.len(), 1);
        assert_matches!(outcome.refused[..], [EncodeError::Mismatch { key: Key::Loan(_) }]);
        let before = vers(&own);
        assert_eq!(before.len(), 2, "expected the certificate and one record");

        let removed = Some(Record::Network(NetworkRecord::Removed));
        let outcome = own.write(vec![(Key::Want(id(1)), removed)]);
        assert_eq!((outcome.written.len(), outcome.refused.len()), (0, 1));
        assert_eq!(vers(&own), before);
    }

    #[test]
    fn unchanged_record_is_not_rewritten() {
        let mut own = records();
        let batch = || vec![(Key::Network(id(1)), Some(Record::Network(NetworkRecord::Removed)))];
        let mut changes = |batch| own.write(batch).written.len();
        assert_eq!(changes(batch()), 1);
        assert_eq!(changes(batch()), 0);
        assert_eq!(changes(vec![(Key::Network(id(1)), None)]), 1);
        assert_eq!(changes(vec![(Key::Network(id(1)), None)]), 0);
    }

    #[test]
    fn last_write_carries_total_of_live_records() {
        let mut own = records();
        for (network, record) in [(1, true), (2, true), (1, false), (3, true), (2, true)] {
            let record = record.then(|| Record::Want(WantRecord::default().into()));
            let last = own.write(vec![(Key::Want(id(network)), record)]).written;
            let Some(last) = last.last() else { continue };
            assert_eq!(peek(&last.value).of, Total::of(vers(&own).into_iter()));
        }
        own.restart_after(7 << 32);
        let all = own.all();
        assert_eq!(peek(&all.last().unwrap().value).of, Total::of(vers(&own).into_iter()));
    }

    #[test]
    fn restart_renumbers_all_records() {
        let mut own = records();
        own.write(vec![(Key::Want(id(1)), Some(Record::Want(WantRecord::default().into())))]);
        assert!(own.is_foreign(7 << 32));
        let count = vers(&own).len();
        own.restart_after(7 << 32 | 3);
        assert!(count > 0 && vers(&own).len() == count);
        assert!(vers(&own).into_iter().all(|ver| ver > 8 << 32 && !own.is_foreign(ver)));
    }

    fn records() -> OwnRecords {
        OwnRecords::new(1, 0, Arc::new(Unsigned), BTreeMap::new()).0
    }

    fn vers(own: &OwnRecords) -> Vec<u64> {
        own.all().iter().map(|written| peek(&written.value).ver).collect()
    }

    fn id(n: u8) -> NetworkId {
        NetworkId::from([n; 16])
    }
}
