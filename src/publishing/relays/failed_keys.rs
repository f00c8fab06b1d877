//! Tracks the partition keys of one source that have failed records, and holds the later records of these keys until
//! the failed records are redelivered. The logic is pure.
//!
//! **A record waits only for earlier records of its shard.** So two records never wait for each other, even across keys
//! and sinks.
//!
//! **A part does not wait for a failed part of its own record,** because the record is redelivered only after all of
//! its parts are settled.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    delivery::relayed::{PartRank, SourceOffset},
    engine::state::progress::tracker::RecordId,
};

/// The keys of one source that are blocked by failed records, by key id. The ids are random hashes, so no result may
/// depend on the map's order.
#[derive(Debug)]
pub(super) struct FailedKeys<T>(BTreeMap<u64, FailedKey<T>>);

/// The failed records of one key, and the records that wait for their redelivery.
#[derive(Debug)]
struct FailedKey<T> {
    /// The records that were nacked and have not been resubmitted yet.
    missing: BTreeMap<RecordId, MissingRecord>,
    waiting: BTreeMap<WaitOrder, T>,
}

/// The sort key of a waiting record: its position in the shard, and then the arrival order among its parts.
pub(super) type WaitOrder = (RecordId, u64);

/// A nacked record, with the parts of it that still have to be resubmitted.
#[derive(Debug)]
struct MissingRecord {
    last_failed: SourceOffset,
    parts: BTreeSet<PartRank>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureAhead {
    /// An earlier record of the same key has failed, and has not been resubmitted yet.
    EarlierRecord,
    /// Another part of the same delivery has failed.
    PartOfSameDelivery,
}

impl<T> FailedKey<T> {
    /// Removes and yields, in order, the waiting records that have no missing record before them.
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

    /// Records that the record or part at `position` was nacked, which blocks the later records of `key`. It counts as
    /// missing until its redelivery is sent, or until `forget_missing` removes it.
    pub(super) fn mark_missing(&mut self, key: u64, position: SourceOffset) {
        // A probe is not redelivered.
        if position.record_id.is_probe() {
            return;
        }
        let key = self.0.entry(key).or_insert_with(|| FailedKey { missing: BTreeMap::new(), waiting: BTreeMap::new() });
        let mut parts = key.missing.remove(&position.record_id).map(|missing| missing.parts).unwrap_or_default();
        parts.insert(position.rank);
        key.missing.insert(position.record_id, MissingRecord { last_failed: position, parts });
    }

    pub(super) fn failure_ahead(&self, key: u64, position: &SourceOffset) -> Option<FailureAhead> {
        // A probe precedes the failed records of its key, whatever its id.
        let missing = &self.0.get(&key).filter(|_| !position.record_id.is_probe())?.missing;
        if missing.get(&position.record_id).is_some_and(|own| own.last_failed.is_sibling_of(position)) {
            return Some(FailureAhead::PartOfSameDelivery);
        }
        missing.range(..position.record_id).next().map(|_| FailureAhead::EarlierRecord)
    }

    /// Holds a record that is blocked by an [earlier record](FailureAhead::EarlierRecord) of its key.
    pub(super) fn enqueue(&mut self, key: u64, order: WaitOrder, record: T) {
        self.0.get_mut(&key).expect("a record of the key is missing").waiting.insert(order, record);
    }

    /// Records that the record at `position` of the key `id` is being sent. If it had failed before, it is no longer
    /// missing, so the later records of its key need not wait for its redelivery. Returns the records that this
    /// unblocks, in order.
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

    /// Stops waiting for each key's oldest missing records (failed records that await a redelivery) while `is_gone`
    /// reports that they will not be redelivered. Returns the later records that this unblocks, in order.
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

    /// Removes and returns all waiting records, in order. The missing records continue to block their keys.
    pub(super) fn take_waiting(&mut self) -> Vec<T> {
        let waiting: BTreeMap<_, _> = self.0.values_mut().flat_map(|key| std::mem::take(&mut key.waiting)).collect();
        waiting.into_values().collect()
    }
}
