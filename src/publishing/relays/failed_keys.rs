//! The partition keys of one source whose records have failed, and the later records that wait for them. Pure.
//!
//! **A record waits only for earlier records of its shard.** So no two records wait for each other, also across keys
//! and sinks.
//!
//! **A part does not wait for a part of its own record,** because that is redelivered only once all parts are settled.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    delivery::relayed::{PartRank, SourceOffset},
    state::progress::tracker::RecordId,
};

/// See the module. The keys are ordered by a random hash, so no result may depend on their order.
#[derive(Debug)]
pub(super) struct FailedKeys<T>(BTreeMap<u64, FailedKey<T>>);

#[derive(Debug)]
struct FailedKey<T> {
    /// The records that were nacked, and have not come back.
    missing: BTreeMap<RecordId, MissingRecord>,
    waiting: BTreeMap<WaitOrder, T>,
}

/// The place of a record in its shard, and then the order of arrival among its parts.
pub(super) type WaitOrder = (RecordId, u64);

#[derive(Debug)]
struct MissingRecord {
    last_failed: SourceOffset,
    parts: BTreeSet<PartRank>,
}

/// The failure that keeps a record from being sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureAhead {
    EarlierRecord,
    Sibling,
}

impl<T> FailedKey<T> {
    /// Removes the waiting records before which nothing is missing.
    fn take_unblocked(&mut self) -> impl Iterator<Item = (WaitOrder, T)> {
        let first_missing = self.missing.keys().next().copied();
        std::iter::from_fn(move || {
            let first = self.waiting.first_entry()?;
            first_missing.is_none_or(|missing| first.key().0 <= missing).then(|| first.remove_entry())
        })
    }
}

impl<T> FailedKeys<T> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes that a record is nacked.
    pub(super) fn mark_missing(&mut self, key: u64, position: SourceOffset) {
        let key = self.0.entry(key).or_insert_with(|| FailedKey { missing: BTreeMap::new(), waiting: BTreeMap::new() });
        let mut parts = key.missing.remove(&position.record_id).map(|missing| missing.parts).unwrap_or_default();
        parts.insert(position.rank);
        key.missing.insert(position.record_id, MissingRecord { last_failed: position, parts });
    }

    pub(super) fn failure_ahead(&self, key: u64, position: &SourceOffset) -> Option<FailureAhead> {
        let missing = &self.0.get(&key)?.missing;
        if missing.get(&position.record_id).is_some_and(|own| own.last_failed.is_sibling_of(position)) {
            return Some(FailureAhead::Sibling);
        }
        missing.range(..position.record_id).next().map(|_| FailureAhead::EarlierRecord)
    }

    /// Keeps a record that has an [earlier one](FailureAhead::EarlierRecord) ahead.
    pub(super) fn enqueue(&mut self, key: u64, order: WaitOrder, record: T) {
        self.0.get_mut(&key).expect("a record of the key is missing").waiting.insert(order, record);
    }

    /// Notes that a record is being sent. Returns those that have waited for it, in order.
    pub(super) fn on_send(&mut self, id: u64, position: &SourceOffset) -> Vec<T> {
        let Some(key) = self.0.get_mut(&id) else { return Vec::new() };
        if let Some(missing) = key.missing.get_mut(&position.record_id) {
            missing.parts.remove(&position.rank);
            if missing.parts.is_empty() {
                key.missing.remove(&position.record_id);
            }
        }
        let unblocked = key.take_unblocked().map(|(_, record)| record).collect();
        if key.missing.is_empty() {
            self.0.remove(&id);
        }
        unblocked
    }

    /// Stops waiting for the records that will not come back. Returns those that have waited for them, in order.
    pub(super) fn forget_missing(&mut self, is_gone: impl Fn(RecordId) -> bool) -> Vec<T> {
        let mut unblocked = BTreeMap::new();
        self.0.retain(|_, key| {
            while key.missing.keys().next().is_some_and(|first| is_gone(*first)) {
                key.missing.pop_first();
            }
            unblocked.extend(key.take_unblocked());
            !key.missing.is_empty()
        });
        unblocked.into_values().collect()
    }

    /// Removes all waiting records, in order. The missing ones stay missing.
    pub(super) fn take_waiting(&mut self) -> Vec<T> {
        let waiting: BTreeMap<_, _> = self.0.values_mut().flat_map(|key| std::mem::take(&mut key.waiting)).collect();
        waiting.into_values().collect()
    }
}
