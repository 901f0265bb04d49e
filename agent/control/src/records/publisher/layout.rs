//! Distributes the entries of a group of records over its keys, so that each record fits.
//!
//! A group is the 64 buckets of one kind in one network, or a table and its 64 parts. Readers merge
//! a group's records, so any of its keys may hold any entry.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{
    Bucket, CollectTree as _, EndpointId, HoldRecord, Key, Label, LoanRecord, Record, Table, Unit,
};

use super::Records;
use crate::limits::{MAX_RECORD_BYTES, json_bytes};

/// A record with a single entry.
struct Entry {
    id: EntryId,
    record: Record,
    /// The position of its key among the keys of the group.
    slot: usize,
}

/// Identifies an entry within its group.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum EntryId {
    Endpoint(EndpointId),
    Listing(EndpointId, u8),
    Name(Label),
    Unit(Unit),
    /// A record that cannot be split.
    Whole,
}

/// Returns the first key of the group that `key` belongs to.
pub(super) fn group_of(key: Key) -> Key {
    slot(key, Bucket::FIRST).whole()
}

/// Returns all keys of the group that `key` belongs to.
pub(super) fn slots(key: Key) -> Vec<Key> {
    let buckets = Bucket::all().map(|bucket| slot(key, bucket));
    let mut slots: Vec<Key> = [group_of(key)].into_iter().chain(buckets).collect();
    slots.dedup();
    slots
}

/// Returns the key of `bucket` in the group of `key`. A record that cannot be split has only one
/// key.
fn slot(key: Key, bucket: Bucket) -> Key {
    match key {
        Key::Node | Key::Network(_) | Key::Want(_) => key,
        Key::Endpoints(network, _) => Key::Endpoints(network, bucket),
        Key::Services(network, _) => Key::Services(network, bucket),
        Key::Conditions(network, _) => Key::Conditions(network, bucket),
        Key::Listings(network, _) => Key::Listings(network, bucket),
        Key::Loan(network) => Key::Part(Table::Loan, network, bucket),
        Key::Hold(network) => Key::Part(Table::Hold, network, bucket),
        Key::Drained(network) => Key::Part(Table::Drained, network, bucket),
        Key::Policies(network) => Key::Part(Table::Policies, network, bucket),
        Key::Part(table, network, _) => Key::Part(table, network, bucket),
    }
}

/// Redistributes the entries of the `wanted` records over the keys in `slots`, and returns the
/// resulting records.
///
/// An entry stays under the key that it has in `published` while it fits there. Peers apply writes
/// one at a time, so they may briefly miss an entry that moves. Other entries go to the first key
/// with room, starting at their own. If no key has room, they go to the smallest record, which
/// gossip still accepts if it compresses well.
pub(super) fn lay_out(slots: &[Key], wanted: &Records, published: &Records) -> Records {
    let previous_slots: BTreeMap<EntryId, usize> =
        entries_in(slots, published).map(|entry| (entry.id, entry.slot)).collect_tree();
    let mut entries: Vec<_> = entries_in(slots, wanted).collect();

    // Place the entries that can stay first, so that no other takes their room.
    let mut used_bytes = vec![0; slots.len()];
    let mut unplaced = Vec::new();
    for entry in &mut entries {
        let bytes = json_bytes(&entry.record);
        match previous_slots.get(&entry.id) {
            Some(&slot) if has_room(used_bytes[slot], bytes) => {
                entry.slot = slot;
                used_bytes[slot] += bytes;
            }
            _ => unplaced.push((entry, bytes)),
        }
    }
    for (entry, bytes) in unplaced {
        entry.slot = find_room(&used_bytes, entry.slot, bytes);
        used_bytes[entry.slot] += bytes;
    }

    // Assemble the records. Start with the wanted records that are empty, because no entry would
    // create them.
    let empty = slots.iter().filter(|key| wanted.get(key).is_some_and(is_empty));
    let mut records: Records = empty.map(|key| (*key, wanted[key].clone())).collect_tree();
    for entry in entries {
        let key = slots[entry.slot];
        if let Some(record) = records.get_mut(&key) {
            append(record, entry.record);
        } else {
            records.insert(key, entry.record);
        }
    }
    records
}

/// Returns the entries that `records` has under `slots`.
fn entries_in(slots: &[Key], records: &Records) -> impl Iterator<Item = Entry> {
    slots.iter().enumerate().flat_map(|(slot, key)| {
        let entries = records.get(key).map_or_default(entries);
        entries.into_iter().map(move |(id, record)| Entry { id, record, slot })
    })
}

/// Returns the first slot from `home` on with room for `bytes`, or else the least `used` one.
fn find_room(used: &[usize], home: usize, bytes: usize) -> usize {
    let free = (home..used.len()).chain(0..home).find(|slot| has_room(used[*slot], bytes));
    free.or_else(|| (0..used.len()).min_by_key(|slot| used[*slot])).unwrap_or(home)
}

fn has_room(used: usize, bytes: usize) -> bool {
    used == 0 || used + bytes <= MAX_RECORD_BYTES
}

fn is_empty(record: &Record) -> bool {
    entries(record).is_empty()
}

/// Splits `record` into records with one entry each.
fn entries(record: &Record) -> Vec<(EntryId, Record)> {
    use EntryId::{Endpoint, Name};
    match record {
        Record::Node(_) | Record::Network(_) | Record::Want(_) => {
            vec![(EntryId::Whole, record.clone())]
        }
        Record::Endpoints(items) => listed(items, |item| Endpoint(item.id), Record::Endpoints),
        Record::Conditions(items) => {
            listed(items, |item| Endpoint(item.endpoint), Record::Conditions)
        }
        Record::Listings(items) => {
            listed(items, |item| EntryId::Listing(item.endpoint, item.index), Record::Listings)
        }
        Record::Services(items) => listed(items, |item| Name(item.name.clone()), Record::Services),
        Record::Policies(items) => listed(items, |item| Name(item.name.clone()), Record::Policies),
        Record::Drained(items) => {
            items.iter().map(|id| (Endpoint(*id), Record::Drained([*id].into()))).collect()
        }

        Record::Loan(table) => {
            let entries = table.loans.iter().map(|(unit, loan)| {
                let loans = [(*unit, loan.clone())].into();
                (EntryId::Unit(*unit), Record::Loan(Arc::new(LoanRecord { loans })))
            });
            entries.collect()
        }

        // Put the hold on a block or address and its last release in one entry, so that readers see
        // both or neither.
        Record::Hold(table) => {
            let mut units: BTreeMap<Unit, HoldRecord> = BTreeMap::new();
            for (unit, hold) in &table.held {
                units.entry(*unit).or_default().held.insert(*unit, hold.clone());
            }
            for (unit, seq) in &table.released {
                units.entry(*unit).or_default().released.insert(*unit, *seq);
            }
            let entry = |(unit, item)| (EntryId::Unit(unit), Record::Hold(Arc::new(item)));
            units.into_iter().map(entry).collect()
        }
    }
}

fn listed<T: Clone>(
    items: &[T],
    id: impl Fn(&T) -> EntryId,
    record: impl Fn(Vec<T>) -> Record,
) -> Vec<(EntryId, Record)> {
    items.iter().map(|item| (id(item), record(vec![item.clone()]))).collect()
}

fn append(record: &mut Record, entry: Record) {
    match (record, entry) {
        (Record::Endpoints(existing), Record::Endpoints(added)) => existing.extend(added),
        (Record::Conditions(existing), Record::Conditions(added)) => existing.extend(added),
        (Record::Listings(existing), Record::Listings(added)) => existing.extend(added),
        (Record::Services(existing), Record::Services(added)) => existing.extend(added),
        (Record::Policies(existing), Record::Policies(added)) => existing.extend(added),
        (Record::Drained(existing), Record::Drained(added)) => existing.extend(added),
        (Record::Loan(existing), Record::Loan(added)) => Arc::make_mut(existing).merge(&added),
        (Record::Hold(existing), Record::Hold(added)) => Arc::make_mut(existing).merge(&added),
        _ => unreachable!("the entries of a group have one type, and a whole record has no others"),
    }
}
