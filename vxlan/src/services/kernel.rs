//! Reads and updates the service tables of one namespace over netlink.

use std::collections::{BTreeMap, BTreeSet};

use weft_desired::Frontend;

use super::{
    BRIDGE, INET,
    frontend::{Chain, FrontendSet, counters},
    messages::{
        drop_chain, drop_collection, empty_chain, fill_chain, fill_collection, make_chain,
        make_collection,
    },
    portable,
    set::{Element, Expiry, Set},
    slots::{self, SlotDiff, Slots},
};
use crate::sys::{
    nft::{
        self, ChainLabels, Item, Nft, Request, Ruleset, Table, Value, attribute, change_elements,
        elements, elements_of, nested, uapi::*,
    },
    reconcile::KernelError,
};

/// The contents of the service tables, as read from the kernel.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Actual {
    /// The rule labels of each chain. A rule without a label was not added by weft.
    pub(crate) chains: ChainLabels,
    /// Sets and maps that the base ruleset does not declare.
    pub(crate) collections: BTreeSet<(Table, String)>,
    pub(crate) sets: BTreeSet<Set>,
    /// Set elements, with the target chain for verdict maps. Slot maps contribute only elements
    /// that are not valid slots.
    pub(crate) elements: BTreeMap<Element, Option<String>>,
    pub(crate) slots: BTreeMap<Frontend, Slots>,
}

/// Changes to the service tables, with fields in the order in which they are applied.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Change {
    pub(crate) new_collections: Vec<FrontendSet>,
    pub(crate) new_chains: Vec<Chain>,
    /// Chains to refill because another program modified their rules.
    pub(crate) repaired_chains: Vec<Chain>,
    pub(crate) gone_elements: Vec<Element>,
    /// Elements to add, with the target chain for verdict maps.
    pub(crate) new_elements: Vec<(Element, Option<String>)>,
    pub(crate) slot_diffs: Vec<SlotDiff>,
    pub(crate) gone_chains: Vec<(Table, String)>,
    pub(crate) gone_collections: Vec<(Table, String)>,
    /// The frontends that this change removes.
    pub(crate) gone_frontends: Vec<Frontend>,
}

/// The packet and byte counter of a set element.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Counter {
    pub(crate) packets: u64,
    pub(crate) bytes: u64,
}

/// A set element as dumped by the kernel.
struct Found {
    key: Vec<u8>,
    chain: Option<String>,
    element_counter: Counter,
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
}

impl Kernel<'_> {
    /// Creates or repairs the base ruleset.
    pub(crate) fn install(&mut self, base: &Ruleset) -> Result<(), KernelError> {
        // If a set has another type, the inet table has to be recreated. The bridge table is kept:
        // without its sets, replies would skip reverse NAT and clients would reset their
        // connections.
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

    pub(crate) fn read(&mut self) -> Result<Actual, KernelError> {
        let mut actual = Actual::default();
        for table in self.nft.present(&TABLES.into())? {
            actual.chains.extend(self.nft.chains(table)?);
            self.read_sets(table, &mut actual)?;
        }
        Ok(actual)
    }

    fn read_sets(&mut self, table: Table, actual: &mut Actual) -> Result<(), KernelError> {
        let sets = Set::named(table);
        for name in self.nft.sets(table)?.into_keys() {
            match sets.get(&name).copied() {
                Some(set) => {
                    actual.sets.insert(set);
                    if set.has_slots() {
                        self.read_slots(set, actual)?;
                    } else if !matches!(set.expiry(), Some(Expiry::Seconds(_))) {
                        for Found { key, chain, .. } in self.read_elements(set)? {
                            actual.elements.insert(Element { set, key }, chain);
                        }
                    }
                }
                None => {
                    actual.collections.insert((table, name));
                }
            }
        }
        Ok(())
    }

    fn read_elements(&mut self, set: Set) -> Result<Vec<Found>, KernelError> {
        let gather = |found: &mut Vec<Found>, body: &[u8]| {
            found.extend(elements(body).filter_map(|element| {
                let key = nested(element, &[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE])?.to_vec();
                let chain =
                    nested(element, &[NFTA_SET_ELEM_DATA, NFTA_DATA_VERDICT, NFTA_VERDICT_CHAIN])
                        .map(nft::text);
                Some(Found { key, chain, element_counter: element_counter(element) })
            }));
        };
        Ok(self.nft.socket.gather(&all_of(set), gather)?)
    }

    fn read_slots(&mut self, set: Set, actual: &mut Actual) -> Result<(), KernelError> {
        // There may be a million slots, so parse them while dumping instead of keeping the
        // messages.
        let seed = self.seed;
        type Read = (BTreeMap<Frontend, Slots>, Vec<Vec<u8>>);
        let gather = |(slots, malformed): &mut Read, body: &[u8]| {
            for element in elements(body) {
                let part = |kind| nested(element, &[kind, NFTA_DATA_VALUE]);
                let Some(key) = part(NFTA_SET_ELEM_KEY) else { continue };
                match slots::parse(set, key, part(NFTA_SET_ELEM_DATA).unwrap_or_default()) {
                    Some((frontend, slot, target)) if slots::base(frontend, seed).set == set => {
                        slots.entry(frontend).or_default().push((slot, target));
                    }
                    _ => malformed.push(key.to_vec()),
                }
            }
        };
        let (slots, malformed) = self.nft.socket.gather(&all_of(set), gather)?;
        actual.elements.extend(malformed.into_iter().map(|key| (Element { set, key }, None)));
        actual.slots.extend(slots.into_iter().map(|(frontend, mut slots)| {
            slots.sort_unstable();
            (frontend, slots)
        }));
        Ok(())
    }

    /// Reads the counter of each element of `set`.
    pub(crate) fn element_counters(
        &mut self,
        set: Set,
    ) -> Result<BTreeMap<Vec<u8>, Counter>, KernelError> {
        let elements = self.read_elements(set)?;
        Ok(elements.into_iter().map(|found| (found.key, found.element_counter)).collect())
    }

    /// Applies `change` in one transaction. A very large change is split into several, but never
    /// within one frontend's slot table.
    pub(crate) fn apply(&mut self, change: &Change) -> Result<(), KernelError> {
        let mut batch = Batch::default();
        // Create chains before the maps that point to them, and fill constant maps before adding
        // the rules that use them.
        batch.requests.extend(change.new_collections.iter().map(make_collection));
        batch.requests.extend(change.new_chains.iter().map(make_chain));
        batch.requests.extend(change.new_collections.iter().flat_map(fill_collection));
        let repaired = change.repaired_chains.iter();
        batch.requests.extend(repaired.map(|chain| empty_chain(INET, &chain.name)));
        let chains = change.new_chains.iter().chain(&change.repaired_chains);
        batch.requests.extend(chains.flat_map(fill_chain));

        // A frontend receives traffic as soon as its connection counter exists, so add its slots
        // first.
        let (mut heads, other): (BTreeMap<_, _>, BTreeMap<_, _>) =
            edits(change).into_iter().partition(|((set, _), edit)| set.is_dispatch() && !edit.gone);
        self.edit(&mut batch, other)?;
        for slot_diffs in change.slot_diffs.chunks(FRONTENDS_PER_CHUNK) {
            self.replace_slots(&mut batch, slot_diffs)?;
            let frontends = slot_diffs.iter().map(|slot_diff| counters(slot_diff.frontend));
            let now = frontends.filter_map(|[head, ..]| heads.remove_entry(&(head.set, head.key)));
            self.edit(&mut batch, now.collect())?;
        }
        self.edit(&mut batch, heads)?;

        // Delete in reverse dependency order.
        let gone = || change.gone_chains.iter();
        batch.requests.extend(gone().map(|(table, name)| empty_chain(*table, name)));
        let collections = change.gone_collections.iter();
        batch.requests.extend(collections.map(|(table, name)| drop_collection(*table, name)));
        batch.requests.extend(gone().map(|(table, name)| drop_chain(*table, name)));
        self.commit(&mut batch)
    }

    /// Queues slot replacements, keeping each frontend's changes in one transaction.
    fn replace_slots(
        &mut self,
        batch: &mut Batch,
        slot_diffs: &[SlotDiff],
    ) -> Result<(), KernelError> {
        let (mut gone, mut new) = (Items::new(), Items::new());
        for slot_diff in slot_diffs {
            let Element { set, key } = slots::base(slot_diff.frontend, self.seed);
            let key = |slot: u32| [key.as_slice(), &slots::tail(slot)].concat();
            let items = slot_diff.gone.iter().map(|slot| (key(*slot), Value::None));
            gone.entry(set).or_default().extend(items);
            let items =
                slot_diff.new.iter().map(|(slot, to)| (key(*slot), Value::Data(to.bytes())));
            new.entry(set).or_default().extend(items);
        }
        self.add(batch, &[(NFT_MSG_DELSETELEM, gone), (NFT_MSG_NEWSETELEM, new)])
    }

    fn edit(
        &mut self,
        batch: &mut Batch,
        edits: BTreeMap<Place, Edit<'_>>,
    ) -> Result<(), KernelError> {
        let edits: Vec<_> = edits.into_iter().collect();
        for edits in edits.chunks(MAX_BATCH_ELEMENTS) {
            let (mut gone, mut new) = (Items::new(), Items::new());
            for ((set, key), edit) in edits {
                if edit.gone {
                    gone.entry(*set).or_default().push((key.clone(), Value::None));
                }
                if let Some(value) = &edit.new {
                    new.entry(*set).or_default().push((key.clone(), value.clone()));
                }
            }
            self.add(batch, &[(NFT_MSG_DELSETELEM, gone), (NFT_MSG_NEWSETELEM, new)])?;
        }
        Ok(())
    }

    fn add(&mut self, batch: &mut Batch, steps: &[(u16, Items<'_>)]) -> Result<(), KernelError> {
        let elements: usize = steps.iter().flat_map(|(_, sets)| sets.values()).map(Vec::len).sum();
        if batch.elements > 0 && batch.elements + elements > MAX_BATCH_ELEMENTS {
            self.commit(batch)?;
        }
        batch.elements += elements;
        for (kind, sets) in steps {
            for (set, items) in sets {
                batch.requests.extend(change_elements(*kind, set.table(), &set.to_string(), items));
            }
        }
        Ok(())
    }

    fn commit(&mut self, batch: &mut Batch) -> Result<(), KernelError> {
        let Batch { requests, .. } = std::mem::take(batch);
        Ok(self.nft.commit(&requests)?)
    }
}

/// The pending nftables transaction.
#[derive(Default)]
struct Batch {
    requests: Vec<Request>,
    /// The number of elements that the transaction adds or deletes.
    elements: usize,
}

type Items<'a> = BTreeMap<Set, Vec<Item<'a>>>;

/// A set and a key within it.
type Place = (Set, Vec<u8>);

/// The deletion, addition or replacement of one set element.
#[derive(Default)]
struct Edit<'a> {
    gone: bool,
    new: Option<Value<'a>>,
}

fn edits(change: &Change) -> BTreeMap<Place, Edit<'_>> {
    let mut edits: BTreeMap<_, Edit<'_>> = BTreeMap::new();
    for Element { set, key } in &change.gone_elements {
        edits.entry((*set, key.clone())).or_default().gone = true;
    }
    for (Element { set, key }, entry_chain) in &change.new_elements {
        let value = entry_chain.as_deref().map_or(Value::None, Value::Chain);
        edits.entry((*set, key.clone())).or_default().new = Some(value);
    }
    edits
}

fn all_of(set: Set) -> Request {
    elements_of(set.table(), &set.to_string())
}

/// Returns the label of rule `index` in a chain whose name ends in its content digest.
pub(crate) fn rule_label(chain: &str, index: usize) -> String {
    let digest = chain.rsplit('-').next().unwrap_or(chain);
    format!("weft {digest} {index}")
}

/// Parses the counter of a set element.
pub(crate) fn element_counter(element: &[u8]) -> Counter {
    // Older kernels send a single expression, newer kernels a list.
    let counter = nested(element, &[NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA])
        .or_else(|| nested(element, &[NFTA_SET_ELEM_EXPRESSIONS, NFTA_LIST_ELEM, NFTA_EXPR_DATA]));
    let count = |kind| counter.and_then(|data| attribute(data, kind)).and_then(nft::long);
    Counter {
        bytes: count(NFTA_COUNTER_BYTES).unwrap_or_default(),
        packets: count(NFTA_COUNTER_PACKETS).unwrap_or_default(),
    }
}

const TABLES: [Table; 2] = [INET, BRIDGE];
/// Maximum number of elements changed per transaction. The kernel holds a 4 KiB notification for
/// each element until the transaction ends.
const MAX_BATCH_ELEMENTS: usize = 16_384;
/// Number of frontends whose slot tables are always changed in the same transaction. The largest
/// table has 65,521 slots.
const FRONTENDS_PER_CHUNK: usize = 16;
