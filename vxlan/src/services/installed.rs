//! Tracks the nftables objects of all frontends on a network, and diffs them against the kernel.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_desired::{Frontend, NetworkBalance, Pool, Prefix};
use weft_model::CollectTree as _;

use super::{
    INET,
    frontend::{Object, objects},
    kernel::{Actual, Change},
    ranges::{Role, with_roles},
    set::{Element, Set},
    slots::{SlotDiff, Slots, slots},
};
use crate::sys::nft::{self, Objects, Ruleset, Value};

/// A desired frontend, with its pool and its role in a range.
type Wanted<'a> = (Frontend, &'a Arc<Pool>, Role);

/// The objects of each frontend, with reference counts for shared objects.
///
/// A frontend's objects and slot table are recomputed on demand, because with 10,000 services they
/// would dominate memory use. Only large slot tables are kept, which are slow to compute.
#[derive(Clone, Debug, Default)]
pub(crate) struct Installed {
    frontends: BTreeMap<Frontend, Tracked>,
    counts: BTreeMap<Object, u32>,
    /// Elements that no frontend references, kept because existing connections may need them.
    pub(crate) lingering: BTreeSet<Element>,
    gateways: BTreeSet<Prefix>,
    seed: u32,
}

#[derive(Clone, Debug)]
struct Tracked {
    pool: Arc<Pool>,
    role: Role,
    /// Whether the network has a gateway in the frontend's address family.
    gateway: bool,
    /// The slot table, if it has at least [`MIN_KEPT_SLOTS`].
    large_table: Option<Arc<Slots>>,
}

const MIN_KEPT_SLOTS: usize = 8_191;

impl Tracked {
    fn slots(&self, frontend: Frontend, seed: u32) -> Arc<Slots> {
        self.large_table.clone().unwrap_or_else(|| match self.role {
            Role::Whole | Role::Range => Arc::new(slots(frontend, &self.pool, seed)),
            Role::Port => Arc::default(),
        })
    }

    /// Returns whether the frontend would keep its objects if it had `pool` and `role` instead. One
    /// port of a range has no backend objects, so only the pool's SNAT setting matters to it.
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
        let counted = self.counts.keys().filter_map(|object| match object {
            Object::Element(element, _) => Some(element),
            Object::Chain(..) | Object::Set(..) => None,
        });
        counted.chain(&self.lingering)
    }

    /// Updates the tracked state to `desired` and returns the kernel changes that this requires.
    pub(crate) fn update(&mut self, desired: &NetworkBalance) -> Change {
        // SNAT elements depend on the gateways, so a gateway change rebuilds every frontend.
        let rebuild_all = self.gateways != desired.gateways;
        self.gateways.clone_from(&desired.gateways);
        let (gone, changed) = self.differing(desired, rebuild_all);

        let mut deltas = BTreeMap::new();
        let mut slot_diffs = Vec::new();
        for frontend in gone {
            slot_diffs.extend(self.replace(frontend, None, &mut deltas));
        }
        for (frontend, pool, role) in changed {
            let is_of_family = |gateway: &Prefix| gateway.ip.is_ipv4() == frontend.ip.is_ipv4();
            let gateway = desired.gateways.iter().any(is_of_family);
            let tracked = Tracked { pool: Arc::clone(pool), role, gateway, large_table: None };
            slot_diffs.extend(self.replace(frontend, Some(tracked), &mut deltas));
        }
        Change { objects: self.apply_counts(deltas), slot_diffs }
    }

    /// Replaces the tracked state of `frontend` with `after`, or removes it if that is `None`.
    /// Returns the change to its slot table, if there is any.
    ///
    /// In `deltas`, each of its old objects loses a reference and each new one gains a reference.
    /// The objects that it keeps therefore cancel out.
    fn replace(
        &mut self,
        frontend: Frontend,
        after: Option<Tracked>,
        deltas: &mut BTreeMap<Object, i32>,
    ) -> Option<SlotDiff> {
        let before = self.frontends.remove(&frontend);
        let old_slots = self.count_objects(frontend, before.as_ref(), -1, deltas);
        let new_slots = self.count_objects(frontend, after.as_ref(), 1, deltas);
        let slot_diff = SlotDiff::new(frontend, &old_slots, &new_slots);

        if let Some(after) = after {
            let large_table = (new_slots.len() >= MIN_KEPT_SLOTS).then_some(new_slots);
            self.frontends.insert(frontend, Tracked { large_table, ..after });
        }
        (!slot_diff.is_empty()).then_some(slot_diff)
    }

    /// Adds `delta` to `deltas` for each object of a frontend, and returns its slot table.
    fn count_objects(
        &self,
        frontend: Frontend,
        tracked: Option<&Tracked>,
        delta: i32,
        deltas: &mut BTreeMap<Object, i32>,
    ) -> Arc<Slots> {
        let Some(tracked) = tracked else { return Arc::default() };
        for object in objects(frontend, &tracked.pool, tracked.role, self.seed, tracked.gateway) {
            *deltas.entry(object).or_default() += delta;
        }
        tracked.slots(frontend, self.seed)
    }

    /// Returns the removed frontends and the new or changed frontends. With `rebuild_all`, every
    /// frontend counts as changed.
    ///
    /// Merges both sorted maps in one pass, because there may be tens of thousands of frontends.
    fn differing<'a>(
        &self,
        desired: &'a NetworkBalance,
        rebuild_all: bool,
    ) -> (Vec<Frontend>, Vec<Wanted<'a>>) {
        let mut gone = Vec::new();
        let mut changed = Vec::new();
        let mut current = self.frontends.iter().peekable();
        for (frontend, pool, role) in with_roles(&desired.frontends) {
            // Any installed frontend that sorts before this desired one is no longer desired.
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

    /// Applies reference count deltas, and returns the objects to create or delete.
    fn apply_counts(&mut self, deltas: BTreeMap<Object, i32>) -> nft::Change {
        let mut gone = Vec::new();
        let mut new = Vec::new();
        for (object, delta) in deltas {
            let (old_count, new_count) = recount(&mut self.counts, &object, delta);
            if old_count == 0 && new_count > 0 {
                match object {
                    // A lingering element is still in the kernel and must not be added again.
                    Object::Element(element, _) if self.lingering.remove(&element) => {}
                    object => new.push(object),
                }
            } else if old_count > 0 && new_count == 0 {
                match object {
                    Object::Element(element, _) if element.set.lingers() => {
                        self.lingering.insert(element);
                    }
                    object => gone.push(object),
                }
            }
        }
        nft::Change::between(encode(gone), encode(new))
    }

    /// Returns the changes that bring `actual` to the tracked state, or `None` if the base ruleset
    /// differs and must be loaded first.
    ///
    /// Unreferenced elements that existing connections may need are kept as lingering.
    pub(crate) fn compare(&mut self, actual: &Actual, base: &Ruleset) -> Option<Change> {
        let mut wanted = encode(self.counts.keys().cloned());
        // List every set that was read, so that its surplus elements are deleted.
        for set in actual.rules.elements.keys() {
            wanted.elements.entry(set.clone()).or_default();
        }
        // Exempt two kinds of set from that: those whose elements open connections may still need,
        // and the client MACs, which the kernel adds and expires itself.
        let kept = Set::all().filter(|set| set.lingers() || *set == Set::CLIENTS);
        let kept: BTreeSet<_> = kept.map(Set::name).collect_tree();
        let objects = actual.rules.compare(base, wanted, |set| kept.contains(set))?;

        // Record the kept elements that no frontend references, so that a sweep can release them.
        let present = Set::all()
            .filter(|set| set.lingers())
            .flat_map(|set| actual.keys(set).map(move |key| Element { set, key: key.clone() }));
        self.lingering = present
            .filter(|element| {
                !self.counts.contains_key(&Object::Element(element.clone(), Value::None))
            })
            .collect_tree();

        let slot_diffs = self.slot_repairs(actual);
        Some(Change { objects, slot_diffs })
    }

    /// Returns the changes that delete the slots of unknown frontends, and correct all others.
    fn slot_repairs(&self, actual: &Actual) -> Vec<SlotDiff> {
        let none = Slots::new();
        let is_unknown = |frontend| !self.frontends.contains_key(frontend);
        let foreign = actual.slots.iter().filter(|(frontend, _)| is_unknown(frontend));
        let gone = foreign.map(|(frontend, present)| SlotDiff::new(*frontend, present, &none));
        let repaired = self.frontends.iter().map(|(frontend, tracked)| {
            let present = actual.slots.get(frontend).unwrap_or(&none);
            SlotDiff::new(*frontend, present, &tracked.slots(*frontend, self.seed))
        });
        gone.chain(repaired).filter(|slot_diff| !slot_diff.is_empty()).collect()
    }

    /// Returns a change that deletes the lingering elements that are not in `used`.
    pub(crate) fn release_lingering(&mut self, used: &BTreeSet<Element>) -> Change {
        let gone = encode(
            self.lingering
                .difference(used)
                .map(|element| Object::Element(element.clone(), Value::None)),
        );
        self.lingering.retain(|element| used.contains(element));
        Change { objects: nft::Change::between(gone, Objects::default()), ..Change::default() }
    }
}

fn encode(objects: impl IntoIterator<Item = Object>) -> Objects {
    let mut encoded = Objects::default();
    for object in objects {
        match object {
            Object::Element(Element { set, key }, value) => {
                encoded.elements.entry(set.name()).or_default().insert(key, value);
            }
            Object::Chain(name, rules) => drop(encoded.chains.insert((INET, name), rules)),
            Object::Set(name, set) => drop(encoded.sets.insert((INET, name), *set)),
        }
    }
    encoded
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

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use std::time::Duration;

    use proptest::prelude::*;
    use weft_model::{EndpointId, MacAddr, NetworkId, NodeId, Protocol, Source, Spread};

    use super::*;
    use crate::{
        services::{base::rules, set::Kind, slots::Target},
        sys::nft::{ActualRules, Edit, rule_label},
    };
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
                affinity: keep.then_some(Duration::from_mins(1)),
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
        let gateway = Prefix { ip: [10, 1, 0, 254].into(), len: 24 };
        (frontends, any::<bool>()).prop_map(move |(frontends, has_gateway)| NetworkBalance {
            gateway_mac: MacAddr::for_gateway(NetworkId::from([1; 16])),
            gateways: has_gateway.then_some(gateway).into_iter().collect(),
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
        for affinity in [None, Some(Duration::from_mins(1))] {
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
                let all_ports =
                    Set { kind: Kind::AddressConnections, family: weft_model::Family::V4 };
                assert!(!change.objects.edits.contains_key(&all_ports.name()));
                (change.objects.new_chains, change.objects.new_sets, change.slot_diffs)
            };
            assert_eq!(size(2), size(1000));
        }
    }

    /// A fake kernel that panics on any change that the real kernel would reject.
    #[derive(Clone, Debug)]
    struct Fake(Actual);

    impl Fake {
        fn with(base: &Ruleset) -> Self {
            Self(Actual { rules: ActualRules::of(base, &BTreeMap::new()), slots: BTreeMap::new() })
        }

        fn apply(&mut self, change: &Change) {
            let Self(actual) = self;
            let (ActualRules { chains, sets, elements, .. }, objects) =
                (&mut actual.rules, &change.objects);
            for name in objects.new_sets.keys() {
                assert!(sets.insert(name.clone()), "{name:?}");
            }
            for (name, rules) in &objects.new_chains {
                let labels = (0..rules.len()).map(|n| Some(rule_label(&name.1, n)));
                chains.insert(name.clone(), labels.collect());
            }
            for (set, edits) in &objects.edits {
                let contents = elements.entry(set.clone()).or_default();
                for Edit { key, gone, new } in edits {
                    assert_eq!(contents.remove(key).is_some(), *gone, "{set:?} {key:?}");
                    if let Some(Value::Chain(chain)) = new {
                        assert!(chains.contains_key(&(INET, chain.clone())), "{chain}");
                    }
                    contents.extend(new.clone().map(|value| (key.clone(), value)));
                }
            }
            elements.retain(|_, contents| !contents.is_empty());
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
            for chain in &objects.gone_chains {
                assert!(chains.remove(chain).is_some(), "{chain:?}");
                let mut values = elements.values().flat_map(BTreeMap::values);
                assert!(values.all(|value| *value != Value::Chain(chain.1.clone())), "{chain:?}");
            }
            for name in &objects.gone_sets {
                assert!(sets.remove(name), "{name:?}");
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
