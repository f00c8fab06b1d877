//! What one key has under way: a record, or aggregated records.

use std::{iter, mem};

use tokio::time::{Duration, Instant};

use crate::{
    error::service::{FailureKind, ServiceFailure},
    publishing::{
        prepared::{LEAST_COST, Prepared},
        shard_map::{Route, ShardKey},
    },
    wire::aggregate::AggregateFormat,
};

/// After this many aggregates in a wrong shard, a record is sent plain.
const MISPLACED_LIMIT: u8 = 2;

/// An accepted record. It is boxed because it moves through several collections.
#[derive(Debug)]
pub(super) struct AcceptedRecord<T> {
    /// Grows with every accepted record.
    pub(super) ticket: u64,
    pub(super) record: Prepared,
    pub(super) route: Route,
    pub(super) accepted: Instant,
    /// Since when it may be sent: since it was accepted, or since the service stored or refused the record before it in
    /// its key. The delivery timeout counts from then on. Waiting for a shard that stores others postpones it.
    pub(super) since: Instant,
    pub(super) completion: T,
}

/// The part of a shard's window that an entry takes while it is in flight or backs off.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) shard: ShardKey,
    pub(super) cost: usize,
    /// The shard gets nothing else until this slot is vacated.
    pub(super) is_exclusive: bool,
}

/// One record, or several aggregated records of one key and hash.
#[derive(Debug)]
pub(super) struct QueuedEntry<T> {
    /// None if no order is kept.
    pub(super) queue_id: Option<u64>,
    pub(super) first: Box<AcceptedRecord<T>>,
    rest: Vec<Box<AcceptedRecord<T>>>,
    /// In bytes, as the service counts.
    size: usize,
    /// How many times it was sent.
    pub(super) attempts: u32,
    /// How many of its failures count for its next pause.
    pub(super) backoff_step: u32,
    pub(super) slot: Option<Slot>,
    /// How many responses to it could not be read. Each of these requests may have stored it.
    pub(super) unreadable: u32,
    /// How many times it was stored in an aggregate that readers may drop.
    pub(super) misplaced: u8,
    /// The last failure.
    pub(super) last: Option<Box<ServiceFailure>>,
}

impl<T> QueuedEntry<T> {
    pub(super) fn new(queue_id: Option<u64>, first: Box<AcceptedRecord<T>>) -> Self {
        Self {
            queue_id,
            size: first.record.size(),
            first,
            rest: Vec::new(),
            attempts: 0,
            backoff_step: 0,
            slot: None,
            unreadable: 0,
            misplaced: 0,
            last: None,
        }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// How much of a shard's quota it uses, in bytes.
    pub(super) fn cost(&self) -> usize {
        self.size.max(LEAST_COST)
    }

    /// The ticket of its first record, and when that was accepted.
    pub(super) fn age(&self) -> (u64, Instant) {
        (self.first.ticket, self.first.accepted)
    }

    pub(super) fn hash(&self) -> u64 {
        self.first.route.hash_key.upper
    }

    pub(super) fn hash_key(&self) -> u128 {
        self.first.route.hash_key.into()
    }

    pub(super) fn extend_timeout(&mut self, by: Duration) {
        for item in iter::once(&mut self.first).chain(&mut self.rest) {
            item.since += by;
        }
    }

    pub(super) fn is_throttled(&self) -> bool {
        self.last.as_ref().is_some_and(|failure| failure.kind() == FailureKind::Throttled)
    }

    pub(super) fn format(&self) -> AggregateFormat<'_> {
        AggregateFormat::new(self.first.record.partition_key(), self.first.record.explicit_hash_key())
    }

    /// The most bytes that it adds to an aggregate of several keys.
    pub(super) fn size_in_bundle(&self) -> usize {
        self.format().among_others(self.items().map(|item| item.record.data().len()))
    }

    /// Whether it may be aggregated. A plain record is in the right place in any shard, so this ends all resending.
    pub(super) fn may_aggregate(&self) -> bool {
        self.misplaced < MISPLACED_LIMIT
    }

    /// Takes out all records but the first.
    pub(super) fn take_rest(&mut self) -> Vec<Box<AcceptedRecord<T>>> {
        self.size = self.first.record.size();
        mem::take(&mut self.rest)
    }

    /// The number of records.
    pub(super) fn len(&self) -> usize {
        1 + self.rest.len()
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &AcceptedRecord<T>> {
        iter::once(&self.first).chain(&self.rest).map(Box::as_ref)
    }

    pub(super) fn into_items(self) -> impl Iterator<Item = Box<AcceptedRecord<T>>> {
        iter::once(self.first).chain(self.rest)
    }

    /// Splits before the first record that does not match. The older part comes first.
    pub(super) fn split_at(self, matches: impl Fn(&AcceptedRecord<T>) -> bool) -> (Option<Self>, Option<Self>) {
        let Self { queue_id, attempts, backoff_step, unreadable, misplaced, .. } = self;
        let last = self.last.clone();
        let mut older: Vec<_> = self.into_items().collect();
        let later = older.split_off(older.iter().position(|item| !matches(item)).unwrap_or(older.len()));
        let entry = |items: Vec<Box<AcceptedRecord<T>>>| {
            let mut items = items.into_iter();
            let first = Self::new(queue_id, items.next()?);
            let mut entry = Self { attempts, backoff_step, unreadable, misplaced, last: last.clone(), ..first };
            items.for_each(|item| entry.add(item));
            Some(entry)
        };
        (entry(older), entry(later))
    }

    /// Whether a record has the same key and hash, and fits into an aggregate of this size.
    pub(super) fn can_add(&self, item: &AcceptedRecord<T>, limit: usize) -> bool {
        let (mine, other) = (&self.first.record, &item.record);
        mine.partition_key() == other.partition_key()
            && mine.explicit_hash_key() == other.explicit_hash_key()
            && self.size_with(item) <= limit
    }

    pub(super) fn add(&mut self, item: Box<AcceptedRecord<T>>) {
        self.size = self.size_with(&item);
        self.rest.push(item);
    }

    fn size_with(&self, item: &AcceptedRecord<T>) -> usize {
        let format = self.format();
        let so_far = if self.rest.is_empty() {
            self.first.record.partition_key().len() + format.empty() + format.record(self.first.record.data().len())
        } else {
            self.size
        };
        so_far.saturating_add(format.record(item.record.data().len()))
    }
}
