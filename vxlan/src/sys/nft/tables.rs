//! Reconciles nftables tables whose rules are loaded as text and whose sets are updated over
//! netlink.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    sync::Arc,
};

use weft_desired::Table as Reconciled;
use weft_model::{Chain, differences};

use super::{
    ChainLabels, Elements, Nft, Ruleset, SetId, Table, Value, change_elements, elements_of, nested,
    ruleset::{bytes, removal},
    uapi::*,
};
use crate::sys::reconcile::{KernelError, KernelTable};

/// The table contents after the last pass. Valid while the stored count of other programs'
/// transactions is unchanged.
#[derive(Debug, Default)]
pub(crate) struct RulesCache(Option<(u32, Arc<ActualRules>)>);

/// The contents of weft's nftables tables in the kernel.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ActualRules {
    tables: BTreeSet<Table>,
    chains: ChainLabels,
    sets: BTreeSet<(Table, String)>,
    elements: BTreeMap<SetId, Contents>,
}

/// The keys and values of a set, in the kernel's encoding.
type Contents = BTreeMap<Vec<u8>, Vec<u8>>;

impl ActualRules {
    /// Returns the contents of the tables after `ruleset` and `elements` were loaded.
    pub(crate) fn of(ruleset: &Ruleset, elements: &Elements) -> Self {
        let sets = ruleset.set_names().into_iter();
        Self {
            tables: ruleset.tables(),
            chains: ruleset.labels(),
            sets: sets.map(|(table, name)| (table, name.to_owned())).collect(),
            elements: elements.iter().map(|(set, all)| (*set, encode(all))).collect(),
        }
    }

    /// Returns whether none of the tables exists.
    pub(crate) fn is_absent(&self) -> bool {
        self.tables.is_empty()
    }

    /// Iterates over the keys and values of a set or map.
    pub(crate) fn contents(&self, set: SetId) -> impl Iterator<Item = (&[u8], &[u8])> {
        let contents = self.elements.get(&set).into_iter().flatten();
        contents.map(|(key, value)| (key.as_slice(), value.as_slice()))
    }

    /// Returns an `nft -f` script that deletes everything except the sets in `kept`, or `None` if
    /// none of them exists.
    fn clearing(&self, kept: &BTreeSet<(Table, &str)>) -> Option<String> {
        let is_kept = |(table, name): &&(Table, String)| kept.contains(&(*table, name.as_str()));
        let tables: BTreeSet<_> = self.sets.iter().filter(is_kept).map(|set| set.0).collect();
        let mut script = removal(&(&self.tables - &tables));
        for table in &tables {
            // Rules refer to sets and chains, and maps can refer to chains.
            let _ = writeln!(script, "flush table {table}");
            for (_, set) in self.sets.iter().filter(|set| set.0 == *table && !is_kept(set)) {
                let _ = writeln!(script, "delete set {table} {set}");
            }
            for (_, chain) in self.chains.keys().filter(|chain| chain.0 == *table) {
                let _ = writeln!(script, "delete chain {table} {chain}");
            }
        }
        (!tables.is_empty()).then_some(script)
    }
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum RulesOp {
    /// Replace the tables with the desired rules and elements. Dynamic sets and those in `keep`
    /// retain their contents.
    Load { digest: String, keep: Vec<SetId> },
    /// Add and delete set elements in one transaction.
    Change(Vec<SetChange>),
    /// Delete the tables.
    Delete,
}

/// The elements to delete from and add to one set.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SetChange {
    set: SetId,
    gone: Contents,
    new: Contents,
}

impl SetChange {
    /// Returns the change from `found` to `wanted`, if any. Surplus elements stay if `keep` is set.
    fn of(set: SetId, wanted: &Contents, found: &Contents, keep: bool) -> Option<Self> {
        let (mut gone, mut new) = (Contents::new(), Contents::new());
        for (key, old, value) in differences(found, wanted) {
            // A map element cannot be updated in place, so a changed value is deleted and added
            // again.
            let old = old.filter(|_| value.is_some() || !keep);
            gone.extend(old.map(|old| (key.clone(), old.clone())));
            new.extend(value.map(|value| (key.clone(), value.clone())));
        }
        (!new.is_empty() || !gone.is_empty()).then_some(Self { set, gone, new })
    }
}

/// Returns the operations that turn `actual` into `desired`. `None` deletes the tables. Surplus
/// elements of the sets in `keep` are left in place.
pub(crate) fn plan(
    desired: Option<(&Ruleset, &Elements)>,
    actual: &ActualRules,
    keep: &[SetId],
) -> Vec<RulesOp> {
    let Some((ruleset, elements)) = desired else {
        return if actual.tables.is_empty() { Vec::new() } else { vec![RulesOp::Delete] };
    };
    let sets = actual.sets.iter().map(|(table, name)| (*table, name.as_str()));
    if actual.chains != ruleset.labels() || !sets.eq(ruleset.set_names()) {
        return vec![RulesOp::Load { digest: ruleset.digest().to_owned(), keep: keep.to_vec() }];
    }
    let none = Contents::new();
    transaction(elements.iter().filter_map(|(set, wanted)| {
        let found = actual.elements.get(set).unwrap_or(&none);
        SetChange::of(*set, &encode(wanted), found, keep.contains(set))
    }))
}

/// Returns the operations that replace the elements `before` with `after`. The rules and all other
/// elements of `actual` stay.
pub(crate) fn plan_elements(
    before: &Elements,
    after: &Elements,
    actual: &ActualRules,
) -> Vec<RulesOp> {
    transaction(after.iter().filter_map(|(set, wanted)| {
        let wanted = encode(wanted);
        let former = before.get(set).into_iter().flat_map(BTreeMap::keys).map(|key| bytes(key));
        let found = former.chain(wanted.keys().cloned()).filter_map(|key| {
            let value = actual.elements.get(set)?.get(&key)?.clone();
            Some((key, value))
        });
        SetChange::of(*set, &wanted, &found.collect(), false)
    }))
}

fn transaction(changes: impl Iterator<Item = SetChange>) -> Vec<RulesOp> {
    let changes: Vec<_> = changes.collect();
    if changes.is_empty() { Vec::new() } else { vec![RulesOp::Change(changes)] }
}

/// The [`KernelTable`] for the nftables rules of one namespace.
pub(crate) struct KernelRules<'a> {
    pub(crate) nft: &'a mut Nft,
    pub(crate) known: &'a mut RulesCache,
    /// Every table that weft may have created in the namespace.
    pub(crate) tables: BTreeSet<Table>,
    pub(crate) desired: Option<(&'a Ruleset, &'a Elements)>,
}

impl KernelTable for KernelRules<'_> {
    const TABLE: Reconciled = Reconciled::Rules;
    type State = Arc<ActualRules>;
    type Op = RulesOp;

    fn read(&mut self) -> Result<Arc<ActualRules>, KernelError> {
        // Read the count first, so that the next pass detects changes made during this read.
        let foreign = self.nft.foreign_transactions()?;
        if let Some((since, actual)) = &self.known.0
            && *since == foreign
        {
            return Ok(Arc::clone(actual));
        }
        let mut actual =
            ActualRules { tables: self.nft.present(&self.tables)?, ..ActualRules::default() };
        for &table in &actual.tables {
            actual.chains.extend(self.nft.chains(table)?);
            actual.sets.extend(self.nft.sets(table)?.into_keys().map(|name| (table, name)));
        }
        let sets = self.desired.iter().flat_map(|(_, elements)| elements.keys());
        for set in sets.filter(|(table, name)| actual.sets.contains(&(*table, (*name).to_owned())))
        {
            actual.elements.insert(*set, contents(self.nft, *set)?);
        }
        let actual = Arc::new(actual);
        self.known.0 = Some((foreign, Arc::clone(&actual)));
        Ok(actual)
    }

    fn apply(&mut self, ops: &[RulesOp]) -> Vec<Result<(), KernelError>> {
        ops.iter().map(|op| self.apply_one(op)).collect()
    }
}

impl KernelRules<'_> {
    fn apply_one(&mut self, op: &RulesOp) -> Result<(), KernelError> {
        // Taking the cache forces the next pass to reread the kernel if this operation fails.
        let Some((foreign, mut actual)) = self.known.0.take() else { return Ok(()) };
        match (op, self.desired) {
            (RulesOp::Load { keep, .. }, Some((ruleset, elements))) => {
                self.load(ruleset, elements, &actual, keep)?;
                if !keep.is_empty() {
                    // The next pass must read which elements were retained.
                    return Ok(());
                }
                actual = Arc::new(ActualRules::of(ruleset, elements));
            }
            (RulesOp::Change(changes), _) => {
                let requests = |kind, of: fn(&SetChange) -> &Contents| {
                    changes.iter().flat_map(move |change| {
                        let items = of(change).iter().map(|(key, value)| {
                            let value = if value.is_empty() || kind == NFT_MSG_DELSETELEM {
                                Value::None
                            } else {
                                Value::Data(value.clone())
                            };
                            (key.clone(), value)
                        });
                        let (table, name) = change.set;
                        change_elements(kind, table, name, &items.collect::<Vec<_>>())
                    })
                };
                let gone = requests(NFT_MSG_DELSETELEM, |change| &change.gone);
                let new = requests(NFT_MSG_NEWSETELEM, |change| &change.new);
                self.nft.commit(&gone.chain(new).collect::<Vec<_>>())?;
                for SetChange { set, gone, new } in changes {
                    let contents = Arc::make_mut(&mut actual).elements.entry(*set).or_default();
                    for key in gone.keys() {
                        contents.remove(key);
                    }
                    contents.extend(new.clone());
                }
            }
            (RulesOp::Delete | RulesOp::Load { .. }, _) => {
                self.nft.load(&removal(&actual.tables))?;
                actual = Arc::default();
            }
        }
        self.known.0 = Some((foreign, actual));
        Ok(())
    }

    /// Replaces everything except the contents of the dynamic sets and of `keep`, in one transaction.
    fn load(
        &mut self,
        ruleset: &Ruleset,
        elements: &Elements,
        actual: &ActualRules,
        keep: &[SetId],
    ) -> Result<(), KernelError> {
        let mut kept = ruleset.dynamic_sets();
        kept.extend(keep.iter().copied());
        if let Some(clearing) = actual.clearing(&kept) {
            let Err(error) = self.nft.load(&(clearing + &ruleset.script_with(elements))) else {
                return Ok(());
            };
            // Another program may have changed a set's definition.
            tracing::warn!(error = %Chain(&error), "failed to reload nftables rules in place; recreating the tables");
        }
        self.nft.load(&(removal(&self.tables) + &ruleset.replacement(elements)))
    }
}

/// Reads the keys of a dynamic set.
pub(crate) fn keys(nft: &mut Nft, set: SetId) -> Result<Vec<Vec<u8>>, KernelError> {
    Ok(contents(nft, set)?.into_keys().collect())
}

/// Reads the keys and values of a map.
pub(crate) fn contents(nft: &mut Nft, (table, name): SetId) -> Result<Contents, KernelError> {
    let gather = |found: &mut Contents, body: &[u8]| {
        found.extend(super::elements(body).filter_map(|element| {
            let part = |kind| nested(element, &[kind, NFTA_DATA_VALUE]).map(<[u8]>::to_vec);
            Some((part(NFTA_SET_ELEM_KEY)?, part(NFTA_SET_ELEM_DATA).unwrap_or_default()))
        }));
    };
    Ok(nft.socket.gather(&elements_of(table, name), gather)?)
}

fn encode(elements: &BTreeMap<Vec<super::Field>, Vec<super::Field>>) -> Contents {
    elements.iter().map(|(key, value)| (bytes(key), bytes(value))).collect()
}

impl fmt::Display for RulesOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Load { digest, .. } => write!(f, "load all rules ({digest})"),
            Self::Delete => f.write_str("delete the tables"),
            Self::Change(changes) => {
                for (index, SetChange { set: (table, name), gone, new }) in
                    changes.iter().enumerate()
                {
                    let separator = if index == 0 { "" } else { ", " };
                    let (gone, new) = (gone.len(), new.len());
                    write!(f, "{separator}set {table} {name}: -{gone} +{new}")?;
                }
                Ok(())
            }
        }
    }
}
