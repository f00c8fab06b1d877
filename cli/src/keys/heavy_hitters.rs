//! Finds the heaviest keys among any number of keys, in bounded memory. Does no I/O.
//!
//! This is a weighted Misra-Gries summary. When the table is full, the lighter half of the keys is evicted. Each
//! eviction discounts the same weight from at least half of the table, so all evictions together undercount a key by at
//! most `2 / capacity` of the total weight. A key that is never evicted has its exact weight.

use std::{cmp::Reverse, collections::HashMap};

use serde::Serialize;

/// A table of the approximate weights of at most `capacity` keys.
#[derive(Debug)]
pub(super) struct HeavyHitters {
    capacity: usize,
    counters: HashMap<Box<str>, Counter>,
    /// An upper bound on the weight of any key that is not in the table.
    max_evicted_weight: u64,
}

#[derive(Clone, Copy, Debug)]
struct Counter {
    /// The weight counted since the key entered the table.
    counted: u64,
    /// An upper bound on the key's weight before it entered the table.
    max_missed: u64,
}

/// A key whose true weight is between `count` and `at_most`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct HeavyKey {
    pub(super) key: String,
    pub(super) count: u64,
    pub(super) at_most: u64,
}

impl HeavyHitters {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, counters: HashMap::new(), max_evicted_weight: 0 }
    }

    /// Adds `weight` to `key`. If the key is new and the table is full, first evicts the keys at or below the median
    /// weight.
    pub(super) fn add(&mut self, key: &str, weight: u64) {
        if let Some(counter) = self.counters.get_mut(key) {
            counter.counted += weight;
            return;
        }
        if self.counters.len() >= self.capacity {
            let mut weights: Vec<_> = self.counters.values().map(|it| it.counted + it.max_missed).collect();
            let median = *weights.select_nth_unstable(self.capacity / 2).1;
            self.counters.retain(|_, it| it.counted + it.max_missed > median);
            self.max_evicted_weight = median;
        }
        self.counters.insert(key.into(), Counter { counted: weight, max_missed: self.max_evicted_weight });
    }

    /// Returns the maximum amount by which a key's count can be too low.
    pub(super) fn error_bound(&self) -> u64 {
        self.max_evicted_weight
    }

    /// Returns up to `max_keys` keys, heaviest first. Omits any key that may be lighter than an evicted key.
    pub(super) fn heaviest(&self, max_keys: usize) -> Vec<HeavyKey> {
        let mut keys: Vec<_> = self.counters.iter().filter(|(_, it)| it.counted > self.max_evicted_weight).collect();
        keys.sort_unstable_by_key(|(key, it)| (Reverse(it.counted), *key));
        let heavy = |(key, it): (&str, &Counter)| HeavyKey {
            key: key.to_owned(),
            count: it.counted,
            at_most: it.counted + it.max_missed,
        };
        keys.into_iter().take(max_keys).map(|(key, it)| heavy((key, it))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::load_counter::hash_key;

    #[test]
    fn the_bounds_hold_against_exact_counts() {
        for seed in 0..40_u64 {
            let (mut heavy, mut exact, mut total) = (HeavyHitters::new(32), HashMap::<String, u64>::new(), 0);
            for step in 0..2_000 {
                let random = hash_key(&format!("{seed} {step}"));
                // Few keys or many, some far more frequent than others, and some only late.
                let key = (random % (1 << ((random >> 64) % u128::from(1 + seed % 16))) + step / 1_500 * 3).to_string();
                let weight = u64::try_from((random >> 96) % u128::from(1 + seed % 3 * 500)).unwrap() + 1;
                heavy.add(&key, weight);
                *exact.entry(key).or_default() += weight;
                total += weight;
                assert!(heavy.counters.len() <= 32);
            }
            assert!(
                heavy.error_bound() <= 2 * total / 32 && (exact.len() > 32 || heavy.error_bound() == 0),
                "seed {seed}"
            );
            let shown = heavy.heaviest(32);
            for (key, weight) in exact {
                let bounds = shown
                    .iter()
                    .find(|it| it.key == key)
                    .map_or(0..=2 * heavy.error_bound(), |it| it.count..=it.at_most);
                assert!(bounds.contains(&weight), "seed {seed}: {key} has {weight}, not {bounds:?}");
            }
            assert!(shown.iter().all(|it| it.at_most - it.count <= heavy.error_bound()), "seed {seed}");
        }
    }
}
