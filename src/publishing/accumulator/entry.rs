//! The unit that the accumulator queues and retries: one record, or several aggregated records of one key.

use std::{iter, mem};

use tokio::time::{Duration, Instant};

use crate::{
    client::wire::aggregate::AggregateFormat,
    error::service::{FailureKind, ServiceFailure},
    publishing::{pending_record::PendingRecord, prepared::MIN_RECORD_COST, shard_map::ShardKey},
};

/// A record is sent without aggregation after this many of its aggregates have landed in the wrong shard.
const MAX_MISPLACEMENTS: u8 = 2;

/// The part of a throttled shard's window that an entry occupies while it is in flight or backing off.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowSlot {
    pub(super) shard: ShardKey,
    pub(super) cost: usize,
    /// Whether the entry's lane sends nothing else until this slot is released.
    pub(super) is_exclusive: bool,
}

/// One record, or several aggregated records with the same partition key and explicit hash key.
#[derive(Debug)]
pub(super) struct QueuedEntry<T> {
    /// The serial of the entry's first record.
    pub(super) serial: u64,
    pub(super) first: Box<PendingRecord<T>>,
    /// The size in bytes, as Kinesis counts it.
    size: usize,
    /// How many times the entry was sent.
    pub(super) attempts: u32,
    extras: Option<Box<EntryExtras<T>>>,
}

/// The rarely used fields of an entry. They are boxed because the first attempt of a single record does not need them.
#[derive(Debug)]
struct EntryExtras<T> {
    rest: Vec<Box<PendingRecord<T>>>,
    slot: Option<WindowSlot>,
    history: EntryHistory,
}

/// The retry state of an entry.
#[derive(Clone, Debug, Default)]
pub(super) struct EntryHistory {
    /// The number of failures that count towards the next backoff delay.
    pub(super) backoff_step: u32,
    /// How many responses for the entry could not be parsed. Each of these requests may have stored it.
    pub(super) unreadable_responses: u32,
    /// How many times the entry was stored in an aggregate that landed in the wrong shard, where readers may drop it.
    pub(super) misplacements: u8,
    pub(super) last_failure: Option<ServiceFailure>,
    /// When the retry started to wait for a request. [`QueuedEntry::exempt_wait_until`] advances this past the time
    /// that it has already exempted from the delivery timeout.
    pub(super) ready_at: Option<Instant>,
    /// Whether smaller requests appear to have starved an earlier request with this entry.
    pub(super) was_starved: bool,
    /// The maximum size of a request that starts with this entry, set once the entry has been starved twice.
    pub(super) max_request_bytes: Option<usize>,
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

    pub(super) fn max_request_bytes(&self) -> Option<usize> {
        self.extras.as_ref()?.history.max_request_bytes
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

    /// Returns how much of a shard's quota the entry uses, in bytes.
    pub(super) fn quota_cost(&self) -> usize {
        self.size.max(MIN_RECORD_COST)
    }

    /// Returns the serial of the entry's first record, and the time at which that record was accepted.
    pub(super) fn serial_and_accepted_at(&self) -> (u64, Instant) {
        (self.serial, self.first.accepted_at)
    }

    /// Returns the upper 64 bits of the hash key, which are precise enough for pacing.
    pub(super) fn hash_prefix(&self) -> u64 {
        self.first.route.hash_key.upper
    }

    pub(super) fn hash_key(&self) -> u128 {
        self.first.route.hash_key.into()
    }

    /// Postpones the delivery timeout of every record in the entry.
    pub(super) fn extend_timeout(&mut self, by: Duration) {
        for item in iter::once(&mut self.first).chain(self.extras.iter_mut().flat_map(|extras| &mut extras.rest)) {
            item.timeout_start += by;
        }
    }

    /// Exempts the time that the entry has waited for a request, up to `until`, from its delivery timeout. The time of
    /// earlier attempts and backoffs still counts. The ready queue passes the time at which a record was last stored,
    /// so that entries do not expire in a queue that is making progress.
    #[inline]
    pub(super) fn exempt_wait_until(&mut self, until: Instant) {
        if self.attempts == 0 {
            self.first.timeout_start = self.first.timeout_start.max(until);
        } else if let Some(ready_at) = self.history_mut().ready_at.filter(|ready_at| *ready_at < until) {
            self.history_mut().ready_at = Some(until);
            self.extend_timeout(until - ready_at);
        }
    }

    /// Returns whether the entry's most recent failure was a throttle.
    pub(super) fn is_throttled(&self) -> bool {
        self.last_failure().is_some_and(|failure| failure.kind() == FailureKind::Throttled)
    }

    pub(super) fn aggregate_format(&self) -> AggregateFormat<'_> {
        AggregateFormat::new(self.first.record.partition_key(), self.first.record.explicit_hash_key())
    }

    /// Returns the maximum number of bytes that the entry adds to an aggregate of several keys.
    pub(super) fn size_in_bundle(&self) -> usize {
        self.aggregate_format().max_added_size(self.items().map(|item| item.record.data().len()))
    }

    /// Returns whether the entry may be aggregated, which ends after `MAX_MISPLACEMENTS`. A plain record is valid in
    /// any shard, so this bounds how often a misplaced record is resent.
    pub(super) fn may_aggregate(&self) -> bool {
        self.extras.as_ref().is_none_or(|extras| extras.history.misplacements < MAX_MISPLACEMENTS)
    }

    /// Removes and returns all records except the first.
    pub(super) fn take_rest(&mut self) -> Vec<Box<PendingRecord<T>>> {
        self.size = self.first.record.size();
        mem::take(&mut self.extras_mut().rest)
    }

    /// Returns the number of records.
    pub(super) fn len(&self) -> usize {
        1 + self.rest().len()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &PendingRecord<T>> {
        iter::once(&self.first).chain(self.rest()).map(Box::as_ref)
    }

    /// Returns the bytes of the sink's capacity that the entry's records have reserved.
    pub(super) fn reserved_bytes(&self) -> usize {
        self.rest()
            .iter()
            .fold(self.first.record.reservation_size(), |total, item| total + item.record.reservation_size())
    }

    /// Passes each record to `visit`. For an entry with a single record, an iterator would cost more than all the rest
    /// of its processing.
    #[inline]
    pub(super) fn for_each_item(self, mut visit: impl FnMut(Box<PendingRecord<T>>)) {
        visit(self.first);
        if let Some(extras) = self.extras {
            extras.rest.into_iter().for_each(visit);
        }
    }

    /// Splits the entry before the first record that does not match. Returns the older part and the later part, each
    /// `None` if it is empty. Both parts keep the entry's attempts and history. The accumulator uses this to fail only
    /// the expired records of an aggregate.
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

    /// Returns whether `item` has the entry's partition key and explicit hash key, and whether the aggregate would stay
    /// within `limit` bytes with it.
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

    /// Returns the entry's size after adding `item`, including the overhead of the aggregate format.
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
