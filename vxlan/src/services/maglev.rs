//! Maglev consistent hashing with weights (Eisenbud et al., NSDI 2016, §3.4).
//!
//! The lookup table depends only on the backends' ids and weights, so every host computes the same
//! table regardless of the order in which it learnt of the backends.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

use weft_model::EndpointId;

/// Builds a lookup table in which each backend appears in proportion to its weight. The table is
/// empty if all weights are zero.
///
/// A connection with hash `h` goes to `table[h % table.len()]`. Shares are exact to about one slot.
/// Removing one of several equal backends reassigns its slots and few others. The fraction of
/// clients that move is 0.50 with 2 backends, 0.35 with 3, 0.29 with 4, 0.15 with 10 and 0.07 with
/// 30. Most clients move only when the table size changes, which first happens between 4 and 5
/// backends.
pub fn maglev(weights: &BTreeMap<EndpointId, u16>, seed: u32) -> Vec<EndpointId> {
    let mut permutations: Vec<Permutation> = weights
        .iter()
        .filter(|(_, weight)| **weight > 0)
        .map(|(&id, &weight)| Permutation::new(id, weight, seed))
        .collect();
    let size = table_size(permutations.iter().map(|permutation| permutation.weight));
    // Sainte-Laguë apportionment: the next slot goes to the backend with the lowest share relative
    // to its weight.
    let turn = |permutation: &Permutation| {
        Reverse(((2 * permutation.taken + 1) << 20) / u64::from(permutation.weight))
    };
    let mut turns: BinaryHeap<_> = permutations
        .iter()
        .enumerate()
        .map(|(index, permutation)| (turn(permutation), Reverse(index)))
        .collect();
    let mut table: Vec<Option<EndpointId>> = vec![None; size];
    for _ in 0..size {
        let (_, index) = turns.pop().expect("a non-empty table has backends");
        let permutation = &mut permutations[index.0];
        let slot = permutation.next_free(&table);
        table[slot] = Some(permutation.id);
        permutation.taken += 1;
        turns.push((turn(permutation), index));
    }
    table.into_iter().map(|slot| slot.expect("every slot is filled")).collect()
}

/// Returns the table size for backends with the given non-zero weights.
///
/// A single backend gets one slot. Otherwise the size is one of only a few primes, because changing
/// the size remaps most clients. The kernel uses about 150 bytes per slot. The smallest prime gives
/// a 10 KiB table, which is affordable for 10,000 services and exact to 3% for two to four
/// backends.
pub(super) fn table_size(weights: impl Iterator<Item = u16> + Clone) -> usize {
    let total: u64 = weights.clone().map(u64::from).sum();
    let (count, least) = (weights.clone().count(), weights.min().unwrap_or(1).max(1));
    // Size by the equivalent number of backends of the lowest weight.
    let [one, few, some, many, most, all] = SIZES.map(|size| size as usize);
    match (count, total.div_ceil(u64::from(least))) {
        (0, _) => 0,
        (1, _) => one,
        (_, ..=4) => few,
        (_, ..=12) => some,
        (_, ..=40) => many,
        (..=400, _) => most,
        _ => all,
    }
}

/// The possible lookup table sizes.
pub(crate) const SIZES: [u32; 6] = [1, 61, 251, 1_021, 8_191, 65_521];

/// A backend and its position in its Maglev permutation of the slots.
struct Permutation {
    id: EndpointId,
    weight: u16,
    /// The number of slots assigned to the backend so far.
    taken: u64,
    offset: u64,
    skip: u64,
    /// The number of permutation entries consumed so far.
    tried: u64,
}

impl Permutation {
    fn new(id: EndpointId, weight: u16, seed: u32) -> Self {
        let (high, low) = id.as_bytes().split_at(8);
        let half = |bytes: &[u8]| {
            u64::from_be_bytes(bytes.try_into().expect("half an endpoint id is eight bytes"))
        };
        let offset = mix(half(high) ^ mix(half(low) ^ u64::from(seed)));
        Self { id, weight, taken: 0, offset, skip: mix(offset), tried: 0 }
    }

    /// Returns the next free slot in the backend's permutation. The table must not be full.
    fn next_free(&mut self, table: &[Option<EndpointId>]) -> usize {
        let size = table.len() as u64;
        let skip = match size {
            // Avoid a division by zero for a one-slot table.
            1 => 0,
            size => self.skip % (size - 1) + 1,
        };
        loop {
            let slot = (self.offset % size + self.tried * skip) % size;
            self.tried += 1;
            if table[slot as usize].is_none() {
                return slot as usize;
            }
        }
    }
}

/// The splitmix64 finaliser: each input bit affects every output bit.
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(count: usize, salt: u64) -> Vec<EndpointId> {
        let id = |n: u64| {
            let mut bytes = [0; 16];
            bytes[..8].copy_from_slice(&mix(n ^ mix(salt)).to_be_bytes());
            bytes[8..].copy_from_slice(&mix(!n ^ salt).to_be_bytes());
            EndpointId::from(bytes)
        };
        (0..count as u64).map(id).collect()
    }

    fn alike(ids: &[EndpointId]) -> BTreeMap<EndpointId, u16> {
        ids.iter().map(|&id| (id, 1)).collect()
    }

    fn shares(table: &[EndpointId]) -> BTreeMap<EndpointId, usize> {
        let mut shares = BTreeMap::new();
        for &id in table {
            *shares.entry(id).or_default() += 1;
        }
        shares
    }

    proptest! {
        #[test]
        fn shares_follow_weights(
            weights in proptest::collection::vec(0..5u16, 1..40),
            salt: u64,
            seed: u32,
        ) {
            let weights: BTreeMap<_, _> =
                ids(weights.len(), salt).into_iter().zip(weights).collect();
            let total: u64 = weights.values().map(|weight| u64::from(*weight)).sum();
            let table = maglev(&weights, seed);
            let shares = shares(&table);
            for (id, weight) in &weights {
                let found = shares.get(id).copied().unwrap_or_default() as f64;
                if *weight == 0 {
                    prop_assert_eq!(found, 0.0);
                    continue;
                }
                let fair = table.len() as f64 * f64::from(*weight) / total as f64;
                prop_assert!((found - fair).abs() <= 1.5, "{} of {}", found, fair);
            }
        }

        #[test]
        fn table_is_determined_by_seed(salt: u64, seed: u32) {
            let weights = alike(&ids(7, salt));
            prop_assert_eq!(maglev(&weights, seed), maglev(&weights.clone(), seed));
            prop_assert_ne!(maglev(&weights, seed), maglev(&weights, !seed));
        }
    }

    #[test]
    fn removing_backend_moves_few_clients() {
        for (count, bound) in
            [(2, 0.51), (3, 0.40), (4, 0.33), (6, 0.22), (10, 0.19), (30, 0.08), (100, 0.035)]
        {
            let mut moved = 0.0;
            for salt in 0..20 {
                let ids = ids(count, salt);
                let before = maglev(&alike(&ids), 1);
                let after = maglev(&alike(&ids[1..]), 1);
                // The tables may differ in size, so compare by hash, scaled as the kernel does.
                let hashes = 0..10_000u64;
                let differ = hashes.clone().filter(|hash| {
                    let scaled = |table: &[EndpointId]| {
                        table[((u64::from(mix(*hash) as u32) * table.len() as u64) >> 32) as usize]
                    };
                    scaled(&before) != scaled(&after)
                });
                moved += differ.count() as f64 / hashes.count() as f64 / 20.0;
            }
            assert!(moved < bound, "{count} backends: {moved} moved");
        }
    }

    #[test]
    fn trivial_pools_have_trivial_tables() {
        let ids = ids(2, 0);
        assert_eq!(maglev(&alike(&ids[..1]), 1), ids[..1]);
        assert_eq!(maglev(&[(ids[0], 0), (ids[1], 3)].into(), 1), ids[1..]);
        assert_eq!(maglev(&[(ids[0], 0)].into(), 1), []);
        assert_eq!(maglev(&BTreeMap::new(), 1), []);
    }
}
