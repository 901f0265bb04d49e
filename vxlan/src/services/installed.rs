//! Tracks the nftables objects of all frontends on a network, and diffs them against the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use weft_desired::{Frontend, NetworkBalance, Pool};
use weft_model::{Family, MacAddr};

use super::{
    INET,
    frontend::{Chain, FrontendObjects, FrontendSet},
    kernel::{Actual, Change, rule_label},
    ranges::{Role, with_roles},
    set::{Element, Kind, Set},
    slots::{SlotDiff, Slots, slots},
};
use crate::sys::nft::{Ruleset, Table};

/// A desired frontend, with its pool and its role in a range.
type Wanted<'a> = (Frontend, &'a Arc<Pool>, Role);

/// The objects of each frontend, with reference counts for shared objects.
///
/// Slot tables are recomputed on demand, because with 10,000 services they would dominate memory
/// use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Installed {
    frontends: BTreeMap<Frontend, Tracked>,
    elements: BTreeMap<Element, u32>,
    collections: BTreeMap<String, u32>,
    chains: BTreeMap<String, u32>,
    /// Elements that no frontend references, kept because existing connections may need them.
    pub(crate) lingering: BTreeSet<Element>,
    gateways: BTreeSet<IpAddr>,
    seed: u32,
}

#[derive(Clone, Debug)]
struct Tracked {
    pool: Arc<Pool>,
    role: Role,
    parts: FrontendObjects,
}

impl Tracked {
    fn slots(&self, frontend: Frontend, seed: u32) -> Slots {
        match self.role {
            Role::Whole | Role::Range => slots(frontend, &self.pool, seed),
            Role::Port => Slots::new(),
        }
    }

    /// Returns whether `pool` in `role` needs the same objects.
    fn is_like(&self, pool: &Arc<Pool>, role: Role) -> bool {
        self.role == role
            && match role {
                Role::Whole | Role::Range => self.pool == *pool,
                Role::Port => self.pool.source == pool.source,
            }
    }
}

impl Installed {
    pub(crate) fn new(seed: u32) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Iterates over the set elements that the kernel should have.
    pub(crate) fn elements(&self) -> impl Iterator<Item = &Element> {
        self.elements.keys().chain(&self.lingering)
    }

    /// Updates the tracked state to `desired` and returns the kernel changes that this requires.
    pub(crate) fn update(&mut self, desired: &NetworkBalance) -> Change {
        // SNAT elements depend on the gateways, so a gateway change rebuilds every frontend.
        let rebuild_all = self.gateways != desired.gateways;
        self.gateways.clone_from(&desired.gateways);
        let mut counts = Counts::default();
        let mut change = Change::default();
        let (gone, changed) = self.differing(desired, rebuild_all);
        for frontend in gone {
            if let Some(tracked) = self.frontends.remove(&frontend) {
                counts.sub(&tracked.parts);
                let before = tracked.slots(frontend, self.seed);
                change.gone_elements.extend(tracked.parts.affinity.map(|affinity| affinity.entry));
                change.slot_diffs.push(SlotDiff::new(frontend, &before, &Slots::new()));
                change.gone_frontends.push(frontend);
            }
        }
        for (frontend, pool, role) in changed {
            let gateway =
                desired.gateways.iter().any(|ip| Family::of(*ip) == Family::of(frontend.ip));
            let parts = FrontendObjects::of(frontend, pool, role, self.seed, gateway);
            counts.add(&parts);
            let tracked = Tracked { pool: Arc::clone(pool), role, parts: parts.clone() };
            let after = tracked.slots(frontend, self.seed);
            let current = self.frontends.insert(frontend, tracked);
            let before = current.as_ref().map(|tracked| tracked.slots(frontend, self.seed));
            let slot_diff = SlotDiff::new(frontend, &before.unwrap_or_default(), &after);
            change.slot_diffs.push(slot_diff);
            let before = current.map(|tracked| tracked.parts);
            if let Some(before) = &before {
                counts.sub(before);
            }
            let entry_chain = |parts: &FrontendObjects| {
                let affinity = parts.affinity.as_ref();
                affinity.map(|affinity| (affinity.entry.clone(), affinity.entry_chain().to_owned()))
            };
            let (before, after) = (before.as_ref().and_then(entry_chain), entry_chain(&parts));
            if before != after {
                change.gone_elements.extend(before.map(|(entry, _)| entry));
                change
                    .new_elements
                    .extend(after.map(|(entry, entry_chain)| (entry, Some(entry_chain))));
            }
        }
        change.slot_diffs.retain(|slot_diff| !slot_diff.is_empty());
        self.apply_counts(counts, &mut change);
        change
    }

    /// Returns the removed frontends and the new or changed frontends. With `rebuild_all`, every frontend
    /// counts as changed.
    ///
    /// Merges both sorted maps in one pass, because there may be tens of thousands of frontends.
    fn differing<'a>(
        &self,
        desired: &'a NetworkBalance,
        rebuild_all: bool,
    ) -> (Vec<Frontend>, Vec<Wanted<'a>>) {
        let (mut gone, mut changed) = (Vec::new(), Vec::new());
        let mut current = self.frontends.iter().peekable();
        for (frontend, pool, role) in with_roles(&desired.frontends) {
            while let Some((before, _)) = current.next_if(|(before, _)| **before < frontend) {
                gone.push(*before);
            }
            let same = current
                .next_if(|(before, _)| **before == frontend)
                .is_some_and(|(_, current)| current.is_like(pool, role));
            if rebuild_all || !same {
                changed.push((frontend, pool, role));
            }
        }
        gone.extend(current.map(|(frontend, _)| *frontend));
        (gone, changed)
    }

    /// Applies reference count deltas, and records objects to create or delete in `change`.
    fn apply_counts(&mut self, counts: Counts, change: &mut Change) {
        let Counts { elements, chains, rules, collections, shapes } = counts;
        for (element, delta) in elements {
            match recount(&mut self.elements, &element, delta) {
                // A lingering element is still in the kernel and must not be added again.
                (0, 1..) if !self.lingering.remove(&element) => {
                    change.new_elements.push((element, None));
                }
                (1.., 0) if element.set.lingers() => {
                    self.lingering.insert(element);
                }
                (1.., 0) => change.gone_elements.push(element),
                _ => {}
            }
        }
        for (name, delta) in chains {
            match recount(&mut self.chains, &name, delta) {
                (0, 1..) => change.new_chains.extend(rules.get(&name).cloned()),
                (1.., 0) => change.gone_chains.push((INET, name)),
                _ => {}
            }
        }
        for (name, delta) in collections {
            match recount(&mut self.collections, &name, delta) {
                (0, 1..) => change.new_collections.extend(shapes.get(&name).cloned()),
                (1.., 0) => change.gone_collections.push((INET, name)),
                _ => {}
            }
        }
    }

    /// Returns the changes that bring `actual` to the tracked state, or `None` if the base ruleset
    /// differs and must be loaded first.
    ///
    /// Unreferenced elements that existing connections may need are kept as lingering.
    pub(crate) fn compare(&mut self, actual: &Actual, base: &Ruleset) -> Option<Change> {
        if !has_base(actual, base) {
            return None;
        }
        let mut change = Change::default();
        let mut chains = BTreeMap::new();
        let mut entries = BTreeMap::new();
        let mut shapes = BTreeMap::new();
        for affinity in self.frontends.values().filter_map(|it| it.parts.affinity.as_ref()) {
            entries.insert(&affinity.entry, affinity.entry_chain());
            chains.extend(affinity.chains.iter().map(|chain| (chain.name.as_str(), chain)));
            shapes.extend(affinity.collections.iter().map(|c| (c.name.as_str(), c)));
        }
        let fixed = base.labels();
        for (chain, labels) in actual.chains.iter().filter(|(key, _)| !fixed.contains_key(key)) {
            let (table, name) = chain;
            let Some(wanted) = chains.get(name.as_str()).filter(|_| *table == INET) else {
                change.gone_chains.push(chain.clone());
                continue;
            };
            let rules = (0..wanted.rules.len()).map(|index| Some(rule_label(name, index)));
            if !rules.eq(labels.iter().cloned()) {
                change.repaired_chains.push((*wanted).clone());
            }
        }
        let present = |name: &str| actual.chains.contains_key(&(INET, name.to_owned()));
        let missing = chains.iter().filter(|(name, _)| !present(name));
        change.new_chains.extend(missing.map(|(_, chain)| (*chain).clone()));

        let key = |name: &str| (INET, name.to_owned());
        let missing = shapes.iter().filter(|(name, _)| !actual.collections.contains(&key(name)));
        change.new_collections.extend(missing.map(|(_, collection)| (*collection).clone()));
        let foreign = |(table, name): &&(Table, String)| {
            *table != INET || !shapes.contains_key(name.as_str())
        };
        change.gone_collections.extend(actual.collections.iter().filter(foreign).cloned());

        self.lingering.clear();
        for (element, entry_chain) in &actual.elements {
            match (entries.get(element), self.elements.contains_key(element)) {
                (Some(wanted), _) if entry_chain.as_deref() == Some(*wanted) => {}
                (None, true) => {}
                (None, false) if element.set.lingers() => {
                    self.lingering.insert(element.clone());
                }
                // The kernel adds client MACs itself, and they expire by timeout.
                (None, false) if element.set.kind == Kind::Clients => {}
                _ => change.gone_elements.push(element.clone()),
            }
        }
        for (element, wanted) in entries {
            let found = actual.elements.get(element);
            if found.and_then(Option::as_deref) != Some(wanted) {
                change.new_elements.push((element.clone(), Some(wanted.to_owned())));
            }
        }
        let missing = self.elements.keys().filter(|e| !actual.elements.contains_key(e));
        change.new_elements.extend(missing.map(|element| (element.clone(), None)));

        let (none, is_unknown) = (Slots::new(), |frontend| !self.frontends.contains_key(frontend));
        let foreign = actual.slots.iter().filter(|(frontend, _)| is_unknown(frontend));
        let gone = foreign.map(|(frontend, found)| SlotDiff::new(*frontend, found, &none));
        let repaired = self.frontends.iter().map(|(frontend, tracked)| {
            let found = actual.slots.get(frontend).unwrap_or(&none);
            SlotDiff::new(*frontend, found, &tracked.slots(*frontend, self.seed))
        });
        change.slot_diffs.extend(gone.chain(repaired).filter(|slot_diff| !slot_diff.is_empty()));
        Some(change)
    }

    /// Returns a change that deletes the lingering elements that are not in `used`.
    pub(crate) fn release_lingering(&mut self, used: &BTreeSet<Element>) -> Change {
        let gone: Vec<_> = self.lingering.difference(used).cloned().collect();
        self.lingering.retain(|element| used.contains(element));
        Change { gone_elements: gone, ..Change::default() }
    }
}

/// Returns the local endpoint MACs that are missing from the `clients` set. Adding them up front
/// avoids waiting for each endpoint's first packet.
pub(crate) fn endpoints(
    macs: &BTreeSet<MacAddr>,
    actual: &Actual,
) -> impl Iterator<Item = (Element, Option<String>)> {
    let wanted = macs.iter().map(|mac| Element::client(*mac));
    wanted.filter(|element| !actual.elements.contains_key(element)).map(|element| (element, None))
}

fn has_base(actual: &Actual, base: &Ruleset) -> bool {
    let labels = base.labels();
    labels.iter().all(|(chain, labels)| actual.chains.get(chain) == Some(labels))
        && Set::all().all(|set| actual.sets.contains(&set))
}

/// Adds `delta` to a reference count and returns the old and new values.
fn recount<K: Clone + Ord>(counts: &mut BTreeMap<K, u32>, key: &K, delta: i32) -> (u32, u32) {
    let current = counts.get(key).copied().unwrap_or_default();
    let count = current.saturating_add_signed(delta);
    match count {
        0 => counts.remove(key),
        _ => counts.insert(key.clone(), count),
    };
    (current, count)
}

/// Reference count deltas for shared objects.
#[derive(Debug, Default)]
struct Counts {
    elements: BTreeMap<Element, i32>,
    chains: BTreeMap<String, i32>,
    rules: BTreeMap<String, Chain>,
    collections: BTreeMap<String, i32>,
    shapes: BTreeMap<String, FrontendSet>,
}

impl Counts {
    fn add(&mut self, parts: &FrontendObjects) {
        for element in &parts.elements {
            *self.elements.entry(element.clone()).or_default() += 1;
        }
        for chain in parts.affinity.iter().flat_map(|affinity| &affinity.chains) {
            *self.chains.entry(chain.name.clone()).or_default() += 1;
            self.rules.insert(chain.name.clone(), chain.clone());
        }
        for collection in parts.affinity.iter().flat_map(|affinity| &affinity.collections) {
            *self.collections.entry(collection.name.clone()).or_default() += 1;
            self.shapes.insert(collection.name.clone(), collection.clone());
        }
    }

    fn sub(&mut self, parts: &FrontendObjects) {
        for element in &parts.elements {
            *self.elements.entry(element.clone()).or_default() -= 1;
        }
        for chain in parts.affinity.iter().flat_map(|affinity| &affinity.chains) {
            *self.chains.entry(chain.name.clone()).or_default() -= 1;
        }
        for collection in parts.affinity.iter().flat_map(|affinity| &affinity.collections) {
            *self.collections.entry(collection.name.clone()).or_default() -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use weft_model::{EndpointId, NetworkId, NodeId, Protocol, Source, Spread};

    use super::*;
    use crate::services::{base::rules, slots::Target};
    use weft_desired::Backend;

    fn any_balance() -> impl Strategy<Value = NetworkBalance> {
        let backends = proptest::collection::btree_map(0..6u8, (0..3u16, any::<bool>()), 0..4);
        let pool =
            (backends, any::<bool>(), any::<bool>()).prop_map(|(backends, random, keep)| Pool {
                service: "web".parse().unwrap(),
                backends: backends
                    .into_iter()
                    .map(|(n, (weight, local))| {
                        let (ip, node) = (IpAddr::from([10, 1, 0, n]), NodeId::from([1; 16]));
                        let port = Some(8080);
                        (EndpointId::from([n; 16]), Backend { ip, port, weight, node, local })
                    })
                    .collect(),
                spread: if random { Spread::Random } else { Spread::Hash },
                affinity: keep.then_some(Duration::from_secs(60)),
                source: Source::Snat,
            });
        let frontend = (0..4u8, any::<bool>()).prop_map(|(n, port)| Frontend {
            ip: IpAddr::from([10, 1, 0, 200 + n]),
            protocol: Protocol::Tcp,
            port: port.then_some(80),
        });
        let entry = (pool, proptest::option::of(1..4u16));
        let frontends =
            proptest::collection::btree_map(frontend, entry, 0..4).prop_map(|entries| {
                let mut all = BTreeMap::new();
                for (frontend, (pool, range)) in entries {
                    match range {
                        Some(count) => all.extend(self::range(frontend.ip, count, pool)),
                        None => drop(all.insert(frontend, Arc::new(pool))),
                    }
                }
                all
            });
        (frontends, any::<bool>()).prop_map(|(frontends, gateway)| NetworkBalance {
            gateway_mac: MacAddr::for_gateway(NetworkId::from([1; 16])),
            gateways: gateway.then(|| IpAddr::from([10, 1, 0, 254])).into_iter().collect(),
            frontends,
            silent: BTreeMap::new(),
        })
    }

    /// Returns the frontends of `count` ports from port 80.
    fn range(ip: IpAddr, count: u16, mut pool: Pool) -> BTreeMap<Frontend, Arc<Pool>> {
        pool.backends.values_mut().for_each(|backend| backend.port = None);
        let pool = Arc::new(pool);
        let frontend = |port| Frontend { ip, protocol: Protocol::Tcp, port: Some(port) };
        (80..80 + count).map(|port| (frontend(port), Arc::clone(&pool))).collect()
    }

    #[test]
    fn rules_and_slots_do_not_grow_with_a_range() {
        let backend = |n| {
            let (ip, node) = (IpAddr::from([10, 1, 0, n]), NodeId::from([1; 16]));
            (EndpointId::from([n; 16]), Backend { ip, port: None, weight: 1, node, local: true })
        };
        for affinity in [None, Some(Duration::from_secs(60))] {
            let size = |count| {
                let pool = Pool {
                    service: "turn".parse().unwrap(),
                    backends: [1, 2, 3].map(backend).into(),
                    spread: Spread::Hash,
                    affinity,
                    source: Source::Preserve,
                };
                let change = Installed::new(1).update(&NetworkBalance {
                    gateway_mac: MacAddr::for_gateway(NetworkId::from([1; 16])),
                    gateways: BTreeSet::new(),
                    frontends: range([10, 119, 0, 2].into(), count, pool),
                    silent: BTreeMap::new(),
                });
                // An element for all ports would expose the backends' other ports.
                let mut kinds = change.new_elements.iter().map(|(element, _)| element.set.kind);
                assert!(kinds.all(|kind| kind != Kind::AddressConnections));
                (change.new_chains, change.new_collections, change.slot_diffs)
            };
            assert_eq!(size(2), size(1000));
        }
    }

    /// A fake kernel that panics on any change that the real kernel would reject.
    #[derive(Clone, Debug)]
    struct Fake(Actual);

    impl Fake {
        fn with(base: &Ruleset) -> Self {
            Self(Actual { chains: base.labels(), sets: Set::all().collect(), ..Actual::default() })
        }

        fn apply(&mut self, change: &Change) {
            let Self(actual) = self;
            let key = |name: &String| (INET, name.clone());
            for collection in &change.new_collections {
                assert!(actual.collections.insert(key(&collection.name)), "{collection:?}");
            }
            for chain in change.new_chains.iter().chain(&change.repaired_chains) {
                let labels = (0..chain.rules.len()).map(|n| Some(rule_label(&chain.name, n)));
                actual.chains.insert(key(&chain.name), labels.collect());
            }
            for element in &change.gone_elements {
                assert!(actual.elements.remove(element).is_some(), "{element:?}");
            }
            for (element, entry_chain) in &change.new_elements {
                if let Some(entry_chain) = entry_chain {
                    assert!(actual.chains.contains_key(&key(entry_chain)), "{entry_chain}");
                }
                let before = actual.elements.insert(element.clone(), entry_chain.clone());
                assert!(before.is_none(), "{element:?}");
            }
            for SlotDiff { frontend, gone, new } in &change.slot_diffs {
                let table = actual.slots.entry(*frontend).or_default();
                let mut slots: BTreeMap<_, _> = table.iter().copied().collect();
                for slot in gone {
                    assert!(slots.remove(slot).is_some(), "{frontend} {slot}");
                }
                for (slot, target) in new {
                    assert!(slots.insert(*slot, *target).is_none(), "{frontend} {slot}");
                }
                *table = slots.into_iter().collect();
            }
            actual.slots.retain(|_, table| !table.is_empty());
            for chain in &change.gone_chains {
                assert!(actual.chains.remove(chain).is_some(), "{chain:?}");
                let led =
                    actual.elements.values().flatten().any(|entry_chain| *entry_chain == chain.1);
                assert!(!led, "{chain:?}");
            }
            for name in &change.gone_collections {
                assert!(actual.collections.remove(name), "{name:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn incremental_updates_match_fresh_install(
            steps in proptest::collection::vec(any_balance(), 1..5),
        ) {
            let base = rules(steps[0].gateway_mac, &BTreeSet::new(), 1);
            let (mut kernel, mut installed) = (Fake::with(&base), Installed::new(1));
            for balance in &steps {
                let change = installed.update(balance);
                kernel.apply(&change);
                // A restarted agent finds nothing to change, even with lingering elements.
                let mut successor = Installed::new(1);
                let whole = successor.update(balance);
                let change = successor.compare(&kernel.0, &base).unwrap();
                prop_assert!(change.is_empty(), "{change:?}");
                prop_assert_eq!(&successor.lingering, &installed.lingering);
                // Its initial change creates everything in an empty kernel.
                let mut empty = Fake::with(&base);
                empty.apply(&whole);
                prop_assert!(successor.compare(&empty.0, &base).unwrap().is_empty());
            }
            kernel.apply(&installed.release_lingering(&BTreeSet::new()));
            let last = steps.last().unwrap();
            let mut fresh = Fake::with(&base);
            fresh.apply(&Installed::new(1).update(last));
            prop_assert_eq!(&kernel.0, &fresh.0);
        }

        #[test]
        fn one_change_converges_from_any_state(
            before in any_balance(),
            after in any_balance(),
        ) {
            let base = rules(after.gateway_mac, &BTreeSet::new(), 1);
            let mut kernel = Fake::with(&base);
            kernel.apply(&Installed::new(1).update(&before));
            let mut installed = Installed::new(1);
            installed.update(&after);
            let change = installed.compare(&kernel.0, &base).unwrap();
            kernel.apply(&change);
            prop_assert!(installed.compare(&kernel.0, &base).unwrap().is_empty());
        }

        #[test]
        fn tampered_slot_is_repaired(
            balance in any_balance(),
            number: prop::sample::Index,
            slot in 0..3u32,
            act in 0..3u8,
        ) {
            let base = rules(balance.gateway_mac, &BTreeSet::new(), 1);
            let (mut kernel, mut installed) = (Fake::with(&base), Installed::new(1));
            kernel.apply(&installed.update(&balance));
            let right = kernel.clone();
            prop_assume!(!kernel.0.slots.is_empty());
            let number = number.index(kernel.0.slots.len());
            let table = kernel.0.slots.values_mut().nth(number).unwrap();
            let other = Target { ip: [192, 0, 2, 1].into(), port: Some(1) };
            match act {
                0 => drop(table.remove(0)),
                1 => table[0].1 = other,
                _ => table.push((1_000_000 + slot, other)),
            }
            let change = installed.compare(&kernel.0, &base).unwrap();
            prop_assert_eq!(change.slot_diffs.len(), 1);
            let SlotDiff { gone, new, .. } = &change.slot_diffs[0];
            prop_assert!(gone.len() + new.len() <= 2, "{change:?}");
            kernel.apply(&change);
            prop_assert_eq!(kernel.0, right.0);
        }
    }
}
