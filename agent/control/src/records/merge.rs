//! Writes and merges the revisions of services, policies and network settings.
//!
//! Any host can change a definition, so two hosts can change the same one concurrently. To keep
//! both changes where possible, a definition is split into [`fields`], which are merged separately.
//!
//! Each field is a multi-value register: a write replaces only the values that its author had seen,
//! and concurrent values stay side by side in the record's [`History`]. The definition in the
//! record combines them in the most restrictive way. A value that differs from that result is a
//! *lost change*, which is reported until a later write replaces it.
//!
//! A record without a history was stored by a release before 0.3.0. It does not show which revisions
//! its author had seen, so the copy with the higher revision wins. Only the extensions (the fields
//! that hold the text of a reserved label) are [restored](restoration) from other copies.
//!
//! A newer release can add an extension that restricts access, and hide the affected fields from
//! the releases that cannot enforce it. A copy with an extension of that kind which this release
//! cannot read is called *closed*. It is never merged here. It applies as it is, until an agent
//! that can read it has merged it.

mod restoration;
mod ranges;
mod restriction;
mod fields;

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{
    CollectTree as _, FieldWrite, History, Label, NetworkId, NodeId, Revised, Revision,
};

pub(crate) use self::fields::{DOCKER, Definition, Field, METRICS};
use self::fields::{Fields, OVERRIDDEN_PORTS};

/// The maximum number of writers in a history. The oldest writers are dropped, and all writes up to
/// their revisions then count as seen.
const MAX_WRITERS: usize = 128;
/// The maximum total size of the history entries which record that a field was unset. If such an
/// entry has to be dropped, a concurrent write that sets the field wins without a conflict.
const MAX_UNSET_BYTES: usize = 8 << 10;
/// The JSON size of the entry for an unset field, without the field's name.
const WRITE_BYTES: usize = 80;

/// A request's change to a service, a policy or the settings of a network.
pub(crate) struct Edit<T> {
    pub(crate) state: Revision<T>,
    /// The fields that the request sets, even if they already have that value.
    pub(crate) confirmed: Vec<Field>,
    /// Whether weft chose the VIPs automatically. If so, a concurrent write that replaces them is
    /// not reported as a lost change.
    pub(crate) auto_vip: bool,
}

/// An accepted value of a field that a concurrent change has overridden.
#[derive(Debug)]
pub(crate) struct Lost {
    pub(crate) field: Field,
    pub(crate) writer: Option<NodeId>,
    pub(crate) wanted: Option<String>,
    pub(crate) actual: Option<String>,
}

impl<T> Edit<T> {
    pub(crate) fn new(state: Revision<T>) -> Self {
        Self { state, confirmed: Vec::new(), auto_vip: false }
    }
}

impl<T: Definition> Edit<T> {
    /// Returns an edit that dismisses the lost changes in `record` by confirming its current
    /// values, or `None` if no change was lost.
    pub(crate) fn dismissal(record: &Revised<T>) -> Option<Self> {
        let confirmed: Vec<_> = lost(record).into_iter().map(|lost| lost.field).collect();
        (!confirmed.is_empty()).then(|| Self { confirmed, ..Self::new(record.state.clone()) })
    }

    /// Returns the record that replaces `before`, written at the Unix time `now`.
    pub(crate) fn apply(
        self,
        name: Label,
        before: Option<&Revised<T>>,
        writer: NodeId,
        now: u64,
    ) -> Revised<T> {
        let revision = next_revision(before.map(|before| before.revision), now);
        let fresh = || Registers::empty(History { created: revision, ..History::default() });
        let mut registers = before.map_or_else(fresh, Registers::of);

        let old = before.map_or_default(|before| fields_of(&before.state));
        let new = fields_of(&self.state);

        let mut written = written_fields(&old, &new, self.confirmed, &registers);
        // Also write the port ranges that overlap a written one, which resolves any conflicts in
        // them.
        ranges::settle(&mut written, &registers.values, &new);

        // Replace all concurrent values of each written field with its new value, which is tagged
        // with the identity of this write (`Dot`).
        let dot = Dot { revision, writer: Some(writer), auto_vip: self.auto_vip };
        for field in written {
            let value = new.get(&field).cloned();
            registers.values.insert(field, [(dot, value)].into());
        }

        registers.context.seen.insert(writer, revision);
        registers.trim();
        Revised { name, revision, writer, history: registers.store(&new), state: self.state }
    }
}

/// Returns the fields that a change from `old` to `new` writes. `confirmed` lists the fields that
/// the request sets explicitly, and `registers` holds the values before the change.
fn written_fields(
    old: &Fields,
    new: &Fields,
    confirmed: Vec<Field>,
    registers: &Registers,
) -> BTreeSet<Field> {
    let changed = old.keys().chain(new.keys()).filter(|field| old.get(field) != new.get(field));
    // Every change writes the object's existence, so that it conflicts with a concurrent removal.
    let existence = new.keys().filter(|field| field.is_existence());
    let mut written: BTreeSet<Field> =
        changed.chain(existence).cloned().chain(confirmed).collect_tree();

    // When a service is created or removed, also write every field that has a value, which
    // resolves any conflicts in those fields.
    if old.get(&Field::Service) != new.get(&Field::Service) {
        let values = registers.values.iter();
        let set = values.filter(|(_, concurrent)| concurrent.values().any(Option::is_some));
        written.extend(set.map(|(field, _)| field.clone()));
    }
    written
}

/// Returns the revision that follows `before`: the current Unix time in seconds, or `before + 1` if
/// that is greater.
///
/// Using the time gives each tombstone an age, and lets a recreated object supersede stale records
/// from a host that was offline for a long time.
pub(crate) fn next_revision(before: Option<u64>, now: u64) -> u64 {
    before.map_or(now, |before| now.max(before + 1))
}

/// Combines the copies of a record, or returns `None` if there are none. The result is borrowed if
/// it equals one of the copies.
///
/// A copy is closed if it has a restriction that this release cannot read, and then it cannot be
/// merged. The closed copy with the highest revision is returned unchanged, unless the merge of the
/// other copies has replaced it.
pub(crate) fn merge<'a, T: Definition>(
    network: NetworkId,
    copies: impl Iterator<Item = &'a Revised<T>> + Clone,
) -> Option<Cow<'a, Revised<T>>> {
    let open = merge_open(network, copies.clone().filter(|copy| !is_closed(copy)));
    let is_replaced = |copy: &Revised<T>| open.as_deref().is_some_and(|open| replaces(open, copy));

    match highest(copies.filter(|copy| is_closed(copy) && !is_replaced(copy))) {
        Some(closed) => Some(Cow::Borrowed(closed)),
        None => open,
    }
}

/// Returns whether `open`, which this release can read fully, supersedes `closed`, which it cannot.
/// That is so if `open` is a later removal, or includes all writes and extensions of `closed`.
fn replaces<T: Definition>(open: &Revised<T>, closed: &Revised<T>) -> bool {
    match open.state {
        Revision::Removed => open.supersedes(closed),
        Revision::Defined(_) => !omits(open, closed) && !restoration::is_erased(open, closed),
    }
}

/// Returns whether [`merge`] had to leave writes of `copy` out of its result `merged`, because this
/// release cannot read all of `merged`.
pub(crate) fn is_unmerged<T: Definition>(merged: &Revised<T>, copy: &Revised<T>) -> bool {
    is_closed(merged) && omits(merged, copy)
}

fn is_closed<T: Definition>(record: &Revised<T>) -> bool {
    record.defined().is_some_and(T::hides_fields)
}

/// Returns whether `copy` has writes that `record` has not seen.
fn omits<T>(record: &Revised<T>, copy: &Revised<T>) -> bool {
    match history(record).zip(history(copy)) {
        Some((seen, written)) => !includes(seen, written),
        None => copy.supersedes(record),
    }
}

/// Returns the first copy with the highest revision. A tie goes to the higher writer ID, and then
/// to a copy with a history.
fn highest<'a, T>(copies: impl Iterator<Item = &'a Revised<T>>) -> Option<&'a Revised<T>> {
    copies.min_by_key(|record| Reverse((record.revision, record.writer, record.history.is_some())))
}

/// Merges the copies that this release can read fully, and restores the extensions that an older
/// agent has erased.
fn merge_open<'a, T: Definition>(
    network: NetworkId,
    mut copies: impl Iterator<Item = &'a Revised<T>> + Clone,
) -> Option<Cow<'a, Revised<T>>> {
    let record = latest(network, copies.clone())?;
    let Some(restored) = restoration::restore(network, &record, copies.clone()) else {
        return Some(record);
    };

    match copies.find(|copy| **copy == restored) {
        Some(equal) => Some(Cow::Borrowed(equal)),
        None => Some(Cow::Owned(restored)),
    }
}

/// Returns the first of `copies` that includes all others, or else a new record that does.
/// The new record supersedes every copy.
fn latest<'a, T: Definition>(
    network: NetworkId,
    copies: impl Iterator<Item = &'a Revised<T>> + Clone,
) -> Option<Cow<'a, Revised<T>>> {
    // A copy without a history cannot be merged, so it wins if it has the highest revision.
    let top = highest(copies.clone())?;
    let Some(top_history) = history(top) else { return Some(Cow::Borrowed(top)) };
    if copies.clone().all(|other| can_stand_for(top, top_history, other)) {
        return Some(Cow::Borrowed(top));
    }

    // Some writes were concurrent. Join the registers of the copies, and resolve each field.
    let mut distinct: Vec<&Revised<T>> = Vec::new();
    for copy in copies.filter(|copy| history(copy).is_some()) {
        if !distinct.contains(&copy) {
            distinct.push(copy);
        }
    }

    let registers = distinct.into_iter().map(Registers::of).reduce(Registers::join)?;
    let definition = T::from_fields(network, &top.name, &registers.resolve());
    let state = definition.map_or(Revision::Removed, Revision::Defined);
    let history = registers.store(&fields_of(&state));
    let revision = top.revision.saturating_add(1);
    Some(Cow::Owned(Revised {
        name: top.name.clone(),
        revision,
        writer: top.writer,
        state,
        history,
    }))
}

/// Returns whether `top`, the copy with the highest revision, already includes `other`, so that the
/// two need no merge. A copy without a history always counts as included.
fn can_stand_for<T>(top: &Revised<T>, top_history: &History, other: &Revised<T>) -> bool {
    let Some(other_history) = history(other) else { return true };
    if !includes(top_history, other_history) {
        return false;
    }
    // A copy without a history is compared only by its revision. `top` must therefore have the higher
    // revision, unless both copies have the same writes.
    top.supersedes(other) || includes(other_history, top_history)
}

/// Returns the changes in `record` that lost a conflict.
pub(crate) fn lost<T: Definition>(record: &Revised<T>) -> Vec<Lost> {
    if !has_conflict(record) {
        return Vec::new();
    }

    let fields = fields_of(&record.state);
    let mut changes = Vec::new();
    for (field, values) in Registers::of(record).values {
        let actual = fields.get(&field);
        for (dot, wanted) in values {
            // Do not report a value that weft chose itself, such as an automatic VIP, because no
            // change by the operator was lost.
            let is_automatic_vip = field == Field::Vip && dot.auto_vip && actual.is_some();
            let is_automatic = is_automatic_vip || field == Field::named(OVERRIDDEN_PORTS);
            if wanted.as_ref() != actual && !is_automatic {
                let field = field.clone();
                let actual = actual.cloned();
                changes.push(Lost { field, writer: dot.writer, wanted, actual });
            }
        }
    }
    changes
}

/// Returns whether the history of `record` holds a value that a concurrent write has overridden.
pub(crate) fn has_conflict<T>(record: &Revised<T>) -> bool {
    history(record).is_some_and(|history| history.writes.iter().any(|write| !write.lost.is_empty()))
}

/// Identifies the write of a value. Later writes sort last.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Dot {
    revision: u64,
    writer: Option<NodeId>,
    auto_vip: bool,
}

impl Dot {
    /// A placeholder for the write of an extension that an older agent has dropped from the
    /// history. Its revision is 0, so every history counts it as seen.
    const UNKNOWN: Self = Self { revision: 0, writer: None, auto_vip: false };
}

/// A record's history in the form used for merging: the concurrent values of each field. A value of
/// `None` means that the write unset the field.
struct Registers {
    /// The part of the history that records which writes have been seen. The writes themselves are
    /// in `values`.
    context: History,
    values: BTreeMap<Field, Values>,
}

/// The concurrent values of one field.
type Values = BTreeMap<Dot, Option<String>>;

impl Registers {
    fn empty(context: History) -> Self {
        Self { context, values: BTreeMap::new() }
    }

    /// Builds the values of each field from the history of `record`. If it has no history, all its
    /// fields count as a single write.
    fn of<T: Definition>(record: &Revised<T>) -> Self {
        let fields = fields_of(&record.state);
        let Some(History { created, floor, seen, writes }) = history(record) else {
            let dot = Dot { revision: record.revision, writer: None, auto_vip: false };
            let values =
                fields.into_iter().map(|(field, value)| (field, [(dot, Some(value))].into()));
            let context = History { floor: record.revision, ..History::default() };
            return Self { context, values: values.collect_tree() };
        };

        let mut registers = Self::empty(History {
            created: *created,
            floor: *floor,
            seen: seen.clone(),
            writes: Vec::new(),
        });
        // A write stores only the names of its `applied` fields, because their values are in the
        // definition. It stores its `lost` fields with their values.
        for write in writes {
            let FieldWrite { revision, writer, auto_vip, .. } = *write;
            let dot = Dot { revision, writer, auto_vip };
            for field in write.applied.iter().filter_map(|name| Field::parse(name)) {
                let value = fields.get(&field).cloned();
                registers.values.entry(field).or_default().insert(dot, value);
            }
            for (name, value) in &write.lost {
                if let Some(field) = Field::parse(name) {
                    registers.values.entry(field).or_default().insert(dot, value.clone());
                }
            }
        }

        // Keep the extensions whose writes an older agent has dropped from the history.
        for (field, value) in fields.into_iter().filter(|(field, _)| field.is_extension()) {
            registers.values.entry(field).or_insert_with(|| [(Dot::UNKNOWN, Some(value))].into());
        }
        registers
    }

    /// Encodes the registers as the history to store in a record. `actual` holds the fields of the
    /// record's definition. A write lists only the field's name if its value is the actual one, and
    /// otherwise keeps the value as a lost change.
    fn store(self, actual: &Fields) -> Option<Arc<History>> {
        let mut writes: BTreeMap<Dot, FieldWrite> = BTreeMap::new();
        for (field, values) in self.values {
            for (dot @ Dot { revision, writer, auto_vip }, value) in values {
                let empty = || FieldWrite { revision, writer, auto_vip, ..FieldWrite::default() };
                let write = writes.entry(dot).or_insert_with(empty);
                if value.as_ref() == actual.get(&field) {
                    write.applied.push(field.to_string());
                } else {
                    write.lost.insert(field.to_string(), value);
                }
            }
        }
        Some(Arc::new(History { writes: writes.into_values().collect(), ..self.context }))
    }

    /// Merges two sets of registers. A value is dropped only if one side has seen its write and has
    /// since replaced it.
    fn join(self, other: Self) -> Self {
        let mut joined = Self::empty(History {
            created: self.context.created.max(other.context.created),
            floor: self.context.floor.max(other.context.floor),
            ..History::default()
        });
        joined.add_surviving(&self, &other);
        joined.add_surviving(&other, &self);
        joined
    }

    /// Adds the writers of `side`, and those of its values that `opposite` has not replaced.
    fn add_surviving(&mut self, side: &Self, opposite: &Self) {
        for (&writer, &revision) in &side.context.seen {
            if revision > self.context.floor {
                let latest = self.context.seen.entry(writer).or_default();
                *latest = revision.max(*latest);
            }
        }

        for (field, values) in &side.values {
            for (dot, value) in values {
                if opposite.has_replaced(field, *dot, value.is_none()) {
                    continue;
                }
                // Two records without a history can share a revision and differ. Keep the lesser value,
                // so that all hosts agree.
                let concurrent = self.values.entry(field.clone()).or_default();
                let kept = concurrent.entry(*dot).or_insert_with(|| value.clone());
                *kept = kept.take().min(value.clone());
            }
        }
    }

    /// Returns whether these registers have seen the write `dot` to `field`, and no longer hold its
    /// value.
    fn has_replaced(&self, field: &Field, dot: Dot, is_removal: bool) -> bool {
        // A removal that is older than the object's creation counts as seen. The history of an
        // object that was created again may not include that removal, because its tombstone may
        // have expired.
        let is_obsolete = is_removal && dot.revision < self.context.created;
        let is_seen = is_obsolete || has_seen(&self.context, dot.writer, dot.revision);
        let is_held = self.values.get(field).is_some_and(|values| values.contains_key(&dot));
        is_seen && !is_held
    }

    /// Combines the concurrent values of each field into the most restrictive one.
    fn resolve(&self) -> Fields {
        let mut fields = Fields::new();
        for (field, values) in &self.values {
            let combined = values
                .values()
                .cloned()
                .reduce(|earlier, later| restriction::combine(field, earlier, later));
            if let Some(value) = combined.flatten() {
                fields.insert(field.clone(), value);
            }
        }

        ranges::narrow(&mut fields, &self.values);
        fields
    }

    /// Limits the size of the history by dropping the oldest writers and some unset fields.
    fn trim(&mut self) {
        // Keep the latest `MAX_WRITERS` writers. The floor replaces the others: every write up to
        // that revision counts as seen.
        let mut revisions: Vec<u64> = self.context.seen.values().copied().collect();
        revisions.sort_unstable();
        if let Some(&floor) = revisions.iter().rev().nth(MAX_WRITERS) {
            self.context.floor = self.context.floor.max(floor);
            self.context.seen.retain(|_, revision| *revision > floor);
        }

        // List the unset fields, each with its latest write, and keep as many as fit in
        // `MAX_UNSET_BYTES`.
        let unset = self.values.iter().filter(|(_, values)| values.values().all(Option::is_none));
        let mut unset: Vec<_> =
            unset.map(|(field, values)| (field.clone(), values.keys().last().copied())).collect();
        // Sort the fields to keep to the front: extensions, then ordinary fields, then labels. Within
        // each kind, the latest write comes first.
        unset.sort_by_key(|(field, dot)| {
            (matches!(field, Field::Label(_)), !field.is_extension(), Reverse(*dot))
        });

        let mut bytes = 0;
        for (field, _) in unset {
            bytes += field.to_string().len() + WRITE_BYTES;
            if bytes > MAX_UNSET_BYTES {
                self.values.remove(&field);
            }
        }
    }
}

/// Returns the history of `record`, unless it claims writes that are later than the record. Such a
/// forgery would hide all future changes.
fn history<T>(record: &Revised<T>) -> Option<&History> {
    let history = record.history.as_deref()?;
    let mut revisions = history.seen.values().chain([&history.created, &history.floor]);
    if revisions.any(|revision| *revision > record.revision) {
        return None;
    }

    let covers_own_writes =
        history.writes.iter().all(|write| has_seen(history, write.writer, write.revision));
    covers_own_writes.then_some(history)
}

/// Returns whether `history` includes the write that `writer` made at `revision`.
fn has_seen(history: &History, writer: Option<NodeId>, revision: u64) -> bool {
    let latest = writer.and_then(|writer| history.seen.get(&writer));
    revision <= history.floor || latest.is_some_and(|latest| revision <= *latest)
}

/// Returns whether `own` has seen every write that `other` has seen.
fn includes(own: &History, other: &History) -> bool {
    other.floor <= own.floor
        && other.seen.iter().all(|(writer, revision)| has_seen(own, Some(*writer), *revision))
}

fn fields_of<T: Definition>(state: &Revision<T>) -> Fields {
    match state {
        Revision::Defined(definition) => definition.fields(),
        Revision::Removed => Fields::new(),
    }
}

#[cfg(test)]
mod tests;
