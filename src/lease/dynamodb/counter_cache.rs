//! Caches the counter of each lease that is held through this store, as of the last response.
//!
//! Each write by a holder is conditional on the cached counter, so an abandoned write that arrives late is refused.

use std::{collections::HashMap, sync::Mutex};

use crate::{
    lease::{Held, LeaseKey},
    util::mutex::lock,
};

/// The holder and the counter of each row, as of the last response.
#[derive(Debug, Default)]
pub(super) struct CounterCache(Mutex<HashMap<LeaseKey, (Held, u64)>>);

impl CounterCache {
    /// Returns the cached counter, if the entry has the owner and epoch of `held`.
    pub(super) fn get(&self, held: &Held) -> Option<u64> {
        lock(&self.0).get(&held.key).filter(|(holder, _)| holder == held).map(|(_, counter)| *counter)
    }

    /// Caches the counter of a newly taken lease, replacing any previous entry for the row.
    pub(super) fn insert(&self, held: &Held, counter: u64) {
        lock(&self.0).insert(held.key.clone(), (held.clone(), counter));
    }

    /// Caches the counter from a response, unless the row's entry has a later epoch than `held`, or the same epoch and
    /// another owner. The holder's next write is conditional on this counter, so a late response for an earlier lease
    /// must not replace it.
    pub(super) fn update(&self, held: &Held, counter: u64) {
        if lock(&self.0).get(&held.key).is_none_or(|(holder, _)| holder == held || holder.epoch < held.epoch) {
            self.insert(held, counter);
        }
    }

    /// Removes the entry of a lease that was released or lost, if the entry has the owner and epoch of `held`.
    pub(super) fn remove(&self, held: &Held) {
        let mut entries = lock(&self.0);
        if entries.get(&held.key).is_some_and(|(holder, _)| holder == held) {
            entries.remove(&held.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(owner: &str, epoch: u64) -> Held {
        let key = LeaseKey { consumer: "c".into(), stream: "s".into(), shard: "x".into() };
        Held { key, owner: owner.into(), epoch }
    }

    #[test]
    fn the_counter_is_that_of_the_last_epoch() {
        let counters = CounterCache::default();
        let (first, second) = (held("a", 1), held("b", 2));
        assert_eq!(counters.get(&first), None);
        counters.insert(&first, 5);
        counters.update(&first, 6);
        assert_eq!((counters.get(&first), counters.get(&second)), (Some(6), None));
        counters.insert(&second, 7);
        counters.update(&first, 9);
        counters.remove(&first);
        assert_eq!((counters.get(&first), counters.get(&second)), (None, Some(7)));
        counters.remove(&second);
        assert_eq!(counters.get(&second), None);
        counters.update(&second, 8);
        assert_eq!(counters.get(&second), Some(8));
    }

    #[test]
    fn a_row_that_was_deleted_and_made_again_starts_over() {
        let counters = CounterCache::default();
        counters.insert(&held("a", 4), 50);
        counters.insert(&held("a", 1), 1);
        assert_eq!(counters.get(&held("a", 1)), Some(1));
    }
}
