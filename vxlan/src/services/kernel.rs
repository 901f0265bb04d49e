//! Passes the service tables to the nftables reconciler. Slots have a compact form of their own,
//! because there may be a million of them.

use std::collections::{BTreeMap, BTreeSet};

use weft_desired::Frontend;
use weft_model::{CollectTree as _, MacAddr};

use super::{
    BRIDGE, INET,
    frontend::counters,
    portable,
    set::{Element, Expiry, Set},
    slots::{self, SlotDiff, Slots},
};
use crate::sys::{
    nft::{self, ActualRules, Contents, Dumped, Edit, Name, Nft, Ruleset, Table, Value},
    reconcile::KernelError,
};

/// The contents of the service tables, as read from the kernel.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Actual {
    /// The chains, sets and elements. For slot maps, this holds only invalid elements, because the
    /// valid ones are in `slots`.
    pub(crate) rules: ActualRules,
    pub(crate) slots: BTreeMap<Frontend, Slots>,
}

/// Changes to the service tables.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Change {
    pub(crate) objects: nft::Change,
    pub(crate) slot_diffs: Vec<SlotDiff>,
}

impl Actual {
    pub(crate) fn keys(&self, set: Set) -> impl Iterator<Item = &Vec<u8>> {
        self.rules.elements.get(&set.name()).into_iter().flat_map(BTreeMap::keys)
    }
}

/// A short-lived handle for reading and updating the service tables.
#[derive(Debug)]
pub(crate) struct Kernel<'a> {
    pub(crate) nft: &'a mut Nft,
    /// The hash seed that assigns each frontend to a slot map shard.
    pub(crate) seed: u32,
}

impl Change {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds the local endpoint MACs that are missing from the `clients` set. Adding them up front
    /// avoids waiting for each endpoint's first packet.
    pub(crate) fn add_clients(&mut self, macs: &BTreeSet<MacAddr>, actual: &Actual) {
        let known: BTreeSet<_> = actual.keys(Set::CLIENTS).collect_tree();
        for key in macs.iter().map(|mac| mac.octets().to_vec()).filter(|key| !known.contains(key)) {
            let edits = self.objects.edits.entry(Set::CLIENTS.name()).or_default();
            edits.push(Edit { key, gone: false, new: Some(Value::None) });
        }
    }
}

impl Kernel<'_> {
    /// Creates or repairs the base ruleset.
    pub(crate) fn install(&mut self, base: &Ruleset) -> Result<(), KernelError> {
        // Try to load in place, and then to recreate only the inet table, which fixes a set of the
        // wrong type. Keep the bridge table if possible: without its sets, replies would skip
        // reverse NAT and clients would reset their connections.
        let attempts = [String::new(), nft::removal(&[INET].into())];
        if attempts.into_iter().any(|first| self.load(first, base).is_ok()) {
            return Ok(());
        }
        // An existing set or hook has an incompatible type, so start from scratch.
        self.reinstall(base)
    }

    /// Deletes both service tables and loads the base ruleset.
    pub(crate) fn reinstall(&mut self, base: &Ruleset) -> Result<(), KernelError> {
        self.load(nft::removal(&TABLES.into()), base)
    }

    /// Runs the script `first` and loads the base ruleset.
    fn load(&mut self, first: String, base: &Ruleset) -> Result<(), KernelError> {
        self.nft.load(&(first + &portable::script(base)))?;
        Ok(self.nft.commit(&portable::requests(base, self.seed))?)
    }

    /// Deletes the service tables, if they exist.
    pub(crate) fn clear(&mut self) -> Result<(), KernelError> {
        let present = self.nft.present(&TABLES.into())?;
        if present.is_empty() { Ok(()) } else { self.nft.load(&nft::removal(&present)) }
    }

    /// Reads the service tables, except the sets whose elements expire within seconds.
    pub(crate) fn read(&mut self) -> Result<Actual, KernelError> {
        let is_plain =
            |set: &Set| !set.has_slots() && !matches!(set.expiry(), Some(Expiry::Seconds(_)));
        let plain: BTreeSet<_> = Set::all().filter(is_plain).map(Set::name).collect_tree();
        let rules = ActualRules::read(self.nft, &TABLES.into(), |set| plain.contains(set))?;

        let mut actual = Actual { rules, slots: BTreeMap::new() };
        for set in Set::all().filter(|set| set.has_slots()) {
            self.read_slots(set, &mut actual)?;
        }
        Ok(actual)
    }

    /// Reads one slot map into `actual`. An element that is malformed or in the wrong shard is
    /// recorded as a plain element, so that the next change deletes it.
    fn read_slots(&mut self, set: Set, actual: &mut Actual) -> Result<(), KernelError> {
        // There may be a million slots, so parse them while dumping instead of keeping the
        // messages.
        let seed = self.seed;
        type Read = (BTreeMap<Frontend, Slots>, Contents);
        let gather = |(slots, malformed): &mut Read, element: Dumped<'_>| {
            let parsed = slots::parse(set, element.key, element.value().data());
            match parsed {
                Some((frontend, slot, target)) if slots::base(frontend, seed).set == set => {
                    slots.entry(frontend).or_default().push((slot, target));
                }
                _ => drop(malformed.insert(element.key.to_vec(), Value::None)),
            }
        };
        let (slots, malformed) = self.nft.gather((set.table(), &set.to_string()), gather)?;

        actual.rules.elements.insert(set.name(), malformed);
        actual.slots.extend(slots.into_iter().map(|(frontend, mut slots)| {
            slots.sort_unstable();
            (frontend, slots)
        }));
        Ok(())
    }

    /// Applies `change` in one transaction. A very large change is split into several, but never
    /// within one frontend's slot table.
    pub(crate) fn apply(&mut self, change: Change) -> Result<(), KernelError> {
        let Change { mut objects, slot_diffs, .. } = change;

        // A frontend receives traffic as soon as its connection counter exists, so that counter
        // must be written after the frontend's slots. Take the new counters out of the other edits.
        let mut new_counters = BTreeSet::new();
        for set in Set::all().filter(|set| set.is_dispatch()) {
            let edits = objects.edits.entry(set.name()).or_default();
            let additions = edits.extract_if(.., |edit| !edit.gone);
            new_counters.extend(additions.map(|Edit { key, .. }| Element { set, key }));
        }

        // Pair each slot change with its frontend's new counter, if it has one.
        let mut frontends = Vec::with_capacity(slot_diffs.len());
        for diff in &slot_diffs {
            let [connections, ..] = counters(diff.frontend);
            frontends.push((diff, new_counters.take(&connections)));
        }

        // Order the steps: all other elements, then each frontend's slots followed by its counter,
        // then the counters of frontends without slot changes.
        let other_steps = objects.edits.iter().flat_map(|(set, edits)| {
            edits.chunks(nft::ELEMENTS_EACH).map(|chunk| (set.clone(), chunk.to_vec()))
        });
        let frontend_steps = frontends.into_iter().flat_map(|(diff, counter)| {
            [slot_edits(diff, self.seed)].into_iter().chain(counter.map(addition))
        });
        let steps = other_steps.chain(frontend_steps).chain(new_counters.into_iter().map(addition));
        Ok(self.nft.apply_in_steps(&objects, steps, MAX_BATCH_ELEMENTS)?)
    }
}

/// Encodes the addition of one set element.
fn addition(Element { set, key }: Element) -> (Name, Vec<Edit>) {
    (set.name(), vec![Edit { key, gone: false, new: Some(Value::None) }])
}

/// Encodes the slot replacements of one frontend, which must stay in one transaction.
fn slot_edits(SlotDiff { frontend, gone, new }: &SlotDiff, seed: u32) -> (Name, Vec<Edit>) {
    let Element { set, key } = slots::base(*frontend, seed);
    let key = |slot: u32| [key.as_slice(), &slots::tail(slot)].concat();
    let gone = gone.iter().map(|slot| Edit { key: key(*slot), gone: true, new: None });
    let new = new.iter().map(|(slot, to)| Edit {
        key: key(*slot),
        gone: false,
        new: Some(Value::Data(to.bytes())),
    });
    (set.name(), gone.chain(new).collect())
}

const TABLES: [Table; 2] = [INET, BRIDGE];
/// Maximum number of elements changed per transaction. The kernel holds a 4 KiB notification for
/// each element until the transaction ends.
const MAX_BATCH_ELEMENTS: usize = 16_384;
