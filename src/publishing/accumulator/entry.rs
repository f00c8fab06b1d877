//! What one key has under way: a record, or aggregated records.

use std::{iter, mem};

use tokio::time::{Duration, Instant};

use crate::{
    error::service::{FailureKind, ServiceFailure},
    publishing::{pending_record::PendingRecord, prepared::MIN_RECORD_COST, shard_map::ShardKey},
    wire::aggregate::AggregateFormat,
};

/// After this many aggregates in a wrong shard, a record is sent plain.
const MAX_MISPLACEMENTS: u8 = 2;

/// The part of a shard's window that an entry takes while it is in flight or backs off.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowSlot {
    pub(super) shard: ShardKey,
    pub(super) cost: usize,
    /// The shard gets nothing else until this slot is vacated.
    pub(super) is_exclusive: bool,
}

/// One record, or several aggregated records of one key and hash.
#[derive(Debug)]
pub(super) struct QueuedEntry<T> {
    /// That of its first record.
    pub(super) serial: u64,
    pub(super) first: Box<PendingRecord<T>>,
    /// In bytes, as the service counts.
    size: usize,
    /// How many times it was sent.
    pub(super) attempts: u32,
    extras: Option<Box<EntryExtras<T>>>,
}

/// What the first attempt of a single record does not have.
#[derive(Debug)]
struct EntryExtras<T> {
    rest: Vec<Box<PendingRecord<T>>>,
    slot: Option<WindowSlot>,
    history: EntryHistory,
}

/// The failures of an entry.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryHistory {
    /// How many of them count for its next pause.
    pub(super) backoff_step: u32,
    /// How many responses to it could not be read. Each of these requests may have stored it.
    pub(super) unreadable_responses: u32,
    /// How many times it was stored in an aggregate that readers may drop.
    pub(super) misplacements: u8,
    pub(super) last_failure: Option<ServiceFailure>,
    /// Since when its retry waits for a request, apart from the time that is excused.
    pub(super) ready_at: Option<Instant>,
}

impl<T> QueuedEntry<T> {
    pub(super) fn new(first: Box<PendingRecord<T>>) -> Self {
        Self { serial: first.serial, size: first.record.size(), first, attempts: 0, extras: None }
    }

    pub(super) fn slot(&self) -> Option<WindowSlot> {
        self.extras.as_ref()?.slot
    }

    pub(super) fn set_slot(&mut self, slot: Option<WindowSlot>) {
        self.extras_mut().slot = slot;
    }

    pub(super) fn history_mut(&mut self) -> &mut EntryHistory {
        &mut self.extras_mut().history
    }

    pub(super) fn last_failure(&self) -> Option<&ServiceFailure> {
        self.extras.as_ref()?.history.last_failure.as_ref()
    }

    fn extras_mut(&mut self) -> &mut EntryExtras<T> {
        self.extras.get_or_insert_with(|| {
            Box::new(EntryExtras { rest: Vec::new(), slot: None, history: EntryHistory::default() })
        })
    }

    fn rest(&self) -> &[Box<PendingRecord<T>>] {
        self.extras.as_ref().map_or(&[], |extras| &extras.rest)
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// How much of a shard's quota it uses, in bytes.
    pub(super) fn quota_cost(&self) -> usize {
        self.size.max(MIN_RECORD_COST)
    }

    /// The ticket of its first record, and when that was accepted.
    pub(super) fn serial_and_accepted_at(&self) -> (u64, Instant) {
        (self.serial, self.first.accepted_at)
    }

    pub(super) fn hash_prefix(&self) -> u64 {
        self.first.route.hash_key.upper
    }

    pub(super) fn hash_key(&self) -> u128 {
        self.first.route.hash_key.into()
    }

    pub(super) fn extend_timeout(&mut self, by: Duration) {
        for item in iter::once(&mut self.first).chain(self.extras.iter_mut().flat_map(|extras| &mut extras.rest)) {
            item.timeout_start += by;
        }
    }

    /// Keeps the wait for a request up to this time from using up the delivery timeout. Attempts and pauses count.
    #[inline]
    pub(super) fn exempt_wait_until(&mut self, until: Instant) {
        if self.attempts == 0 {
            self.first.timeout_start = self.first.timeout_start.max(until);
        } else if let Some(ready_at) = self.history_mut().ready_at.filter(|ready_at| *ready_at < until) {
            self.history_mut().ready_at = Some(until);
            self.extend_timeout(until - ready_at);
        }
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.last_failure().is_some_and(|failure| failure.kind() == FailureKind::Throttled)
    }

    pub(super) fn aggregate_format(&self) -> AggregateFormat<'_> {
        AggregateFormat::new(self.first.record.partition_key(), self.first.record.explicit_hash_key())
    }

    /// The most bytes that it adds to an aggregate of several keys.
    pub(super) fn size_in_bundle(&self) -> usize {
        self.aggregate_format().max_added_size(self.items().map(|item| item.record.data().len()))
    }

    /// Whether it may be aggregated. A plain record is in the right place in any shard, so this ends all resending.
    pub(super) fn may_aggregate(&self) -> bool {
        self.extras.as_ref().is_none_or(|extras| extras.history.misplacements < MAX_MISPLACEMENTS)
    }

    /// Takes out all records but the first.
    pub(super) fn take_rest(&mut self) -> Vec<Box<PendingRecord<T>>> {
        self.size = self.first.record.size();
        mem::take(&mut self.extras_mut().rest)
    }

    /// The number of records.
    pub(super) fn len(&self) -> usize {
        1 + self.rest().len()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &PendingRecord<T>> {
        iter::once(&self.first).chain(self.rest()).map(Box::as_ref)
    }

    /// The room that its records take in the sink.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.rest()
            .iter()
            .fold(self.first.record.reservation_size(), |total, item| total + item.record.reservation_size())
    }

    /// Hands over each record. An iterator would cost more than all else that happens to a single one.
    #[inline]
    pub(super) fn for_each_item(self, mut visit: impl FnMut(Box<PendingRecord<T>>)) {
        visit(self.first);
        if let Some(extras) = self.extras {
            extras.rest.into_iter().for_each(visit);
        }
    }

    /// Splits before the first record that does not match. The older part comes first.
    pub(super) fn split_at(mut self, matches: impl Fn(&PendingRecord<T>) -> bool) -> (Option<Self>, Option<Self>) {
        let (attempts, history, mut older) = (self.attempts, self.history_mut().clone(), Vec::new());
        self.for_each_item(|item| older.push(item));
        let later = older.split_off(older.iter().position(|item| !matches(item)).unwrap_or(older.len()));
        let entry = |items: Vec<Box<PendingRecord<T>>>| {
            let mut items = items.into_iter();
            let mut entry = Self { attempts, ..Self::new(items.next()?) };
            entry.history_mut().clone_from(&history);
            items.for_each(|item| entry.add(item));
            Some(entry)
        };
        (entry(older), entry(later))
    }

    /// Whether a record has the same key and hash, and fits into an aggregate of this size.
    pub(super) fn can_add(&self, item: &PendingRecord<T>, limit: usize) -> bool {
        let (first, other) = (&self.first.record, &item.record);
        first.partition_key() == other.partition_key()
            && first.explicit_hash_key() == other.explicit_hash_key()
            && self.size_with(item) <= limit
    }

    pub(super) fn add(&mut self, item: Box<PendingRecord<T>>) {
        self.size = self.size_with(&item);
        self.extras_mut().rest.push(item);
    }

    fn size_with(&self, item: &PendingRecord<T>) -> usize {
        let format = self.aggregate_format();
        let current_size = if self.rest().is_empty() {
            self.first.record.partition_key().len()
                + format.empty_size()
                + format.record_size(self.first.record.data().len())
        } else {
            self.size
        };
        current_size.saturating_add(format.record_size(item.record.data().len()))
    }
}
