//! Groups entries into the Kinesis records of a request.
//!
//! **A bundle lasts for one attempt.** Its entries back off, are paced and expire individually. The next attempt
//! bundles them again, using the shard map at that time.

use std::iter;

use bytes::Bytes;

use super::QueuedEntry;
use crate::client::{kinesis::BatchWriter, wire::aggregate::AggregateFormat};

/// One Kinesis record of a request: a single entry, or entries of several keys that are predicted to go to the same
/// shard. It is sent with the partition key and the explicit hash key of its first entry.
#[derive(Debug)]
pub(super) struct Bundle<T> {
    pub(super) first: QueuedEntry<T>,
    rest: Vec<QueuedEntry<T>>,
    /// The size in bytes, as Kinesis counts it. With several entries, this is an upper bound.
    size: usize,
}

impl<T> Bundle<T> {
    pub(super) fn new(first: QueuedEntry<T>) -> Self {
        Self { size: first.size(), first, rest: Vec::new() }
    }

    pub(super) fn size(&self) -> usize {
        self.size
    }

    pub(super) fn has_several_keys(&self) -> bool {
        !self.rest.is_empty()
    }

    pub(super) fn is_aggregate(&self) -> bool {
        self.has_several_keys() || self.first.len() > 1
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &QueuedEntry<T>> + Clone {
        iter::once(&self.first).chain(&self.rest)
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = QueuedEntry<T>> {
        iter::once(self.first).chain(self.rest)
    }

    /// Passes each entry to `visit`. Like [`QueuedEntry::for_each_item`], it avoids the cost of an iterator.
    #[inline]
    pub(super) fn for_each_entry(self, mut visit: impl FnMut(QueuedEntry<T>)) {
        visit(self.first);
        if !self.rest.is_empty() {
            self.rest.into_iter().for_each(visit);
        }
    }

    /// Returns an upper bound for the bundle's size after adding `entry`, including the overhead of the aggregate
    /// format.
    pub(super) fn size_with(&self, entry: &QueuedEntry<T>) -> usize {
        let current_size = if self.rest.is_empty() {
            self.first.first.record.partition_key().len()
                + self.first.aggregate_format().empty_size()
                + self.first.size_in_bundle()
        } else {
            self.size
        };
        current_size + entry.size_in_bundle()
    }

    /// Adds an entry. `size` must be the result of [`size_with`](Self::size_with) for that entry.
    pub(super) fn add(&mut self, entry: QueuedEntry<T>, size: usize) {
        self.size = size;
        self.rest.push(entry);
    }

    /// Splits the entries into two bundles, keeping their order. A bundle with one entry yields only itself. The halves
    /// of a refused aggregate are resent separately, to isolate the record that caused the refusal.
    pub(super) fn halves(self) -> impl Iterator<Item = Self> {
        let mut older: Vec<_> = self.into_entries().collect();
        let later = older.split_off(older.len() / 2);
        [older, later].into_iter().filter_map(|entries| {
            let mut entries = entries.into_iter();
            let mut bundle = Self::new(entries.next()?);
            for entry in entries {
                let size = bundle.size_with(&entry);
                bundle.add(entry, size);
            }
            Some(bundle)
        })
    }

    /// Appends the bundle to a request as one Kinesis record, encoded as an aggregate if it holds several records.
    #[inline]
    pub(super) fn write(&self, request: &mut BatchWriter) {
        let aggregate = self.is_aggregate().then(|| self.aggregate());
        let record = &self.first.first.record;
        let data = aggregate.as_deref().unwrap_or_else(|| record.data());
        request.push(record.partition_key(), record.explicit_hash_key(), data);
    }

    /// Encodes the records of all entries as one aggregated record in the KPL format.
    fn aggregate(&self) -> Bytes {
        let keys = self.entries().map(|entry| (entry.aggregate_format(), entry.items().map(|item| item.record.data())));
        AggregateFormat::encode_all(keys, self.size)
    }
}
