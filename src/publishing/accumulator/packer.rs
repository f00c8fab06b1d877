//! A request that is being built, and what still fits into it.

use std::collections::HashMap;

use foldhash::fast::RandomState;

use super::{Bundle, QueuedEntry};

/// How many Kinesis records and bytes a request, or a part of it, may have.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestLimits {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// See the module. A `shard` is the number of the predicted shard; without one, an entry shares no aggregate.
#[derive(Debug)]
pub(super) struct RequestPacker<T> {
    pub(super) bundles: Vec<Bundle<T>>,
    /// The number of entries in all bundles.
    pub(super) entries: usize,
    bytes: usize,
    /// How large a bundle may become.
    max_bundle_bytes: usize,
    /// The index of the bundle that takes the next entries of each shard.
    open_bundles: HashMap<usize, usize, RandomState>,
}

impl<T> RequestPacker<T> {
    /// `expected` is the number of bundles to reserve memory for.
    pub(super) fn new(expected: usize, max_bundle_bytes: usize) -> Self {
        Self {
            bundles: Vec::with_capacity(expected),
            entries: 0,
            bytes: 0,
            max_bundle_bytes,
            open_bundles: HashMap::default(),
        }
    }

    /// The bytes that one more Kinesis record may have.
    pub(super) fn remaining_bytes(&self, limits: RequestLimits) -> usize {
        if self.bundles.len() < limits.records { limits.bytes.saturating_sub(self.bytes) } else { 0 }
    }

    /// Whether an entry fits. The first one does with any size.
    #[inline]
    pub(super) fn fits(&self, entry: &QueuedEntry<T>, shard: Option<usize>, limits: RequestLimits) -> bool {
        self.bundles.is_empty() && limits.records > 0
            || entry.size() <= self.remaining_bytes(limits)
            || self.bundle_for(entry, shard, limits).is_some()
    }

    /// Whether it has all its Kinesis records, and some of them may still grow.
    pub(super) fn can_only_extend_bundles(&self, limits: RequestLimits) -> bool {
        self.bundles.len() >= limits.records && !self.open_bundles.is_empty()
    }

    /// Adds an entry that fits.
    #[inline]
    pub(super) fn push(&mut self, mut entry: QueuedEntry<T>, shard: Option<usize>, limits: RequestLimits) {
        entry.attempts += 1;
        self.entries += 1;
        if let Some((index, size)) = shard.and_then(|_| self.bundle_for(&entry, shard, limits)) {
            self.bytes += size - self.bundles[index].size();
            self.bundles[index].add(entry, size);
            return;
        }
        if let Some(shard) = shard {
            // The emptier one stays open, so that a large record does not end a bundle.
            let open = self.open_bundles.entry(shard).or_insert(self.bundles.len());
            if self.bundles.get(*open).is_some_and(|bundle| bundle.size() > entry.size()) {
                *open = self.bundles.len();
            }
        }
        self.bytes += entry.size();
        self.bundles.push(Bundle::new(entry));
    }

    /// The index of the bundle that an entry can join, and its size afterwards.
    fn bundle_for(
        &self,
        entry: &QueuedEntry<T>,
        shard: Option<usize>,
        limits: RequestLimits,
    ) -> Option<(usize, usize)> {
        let index = *self.open_bundles.get(&shard?)?;
        let (before, after) = (self.bundles[index].size(), self.bundles[index].size_with(entry));
        (after <= self.max_bundle_bytes && self.bytes - before + after <= limits.bytes).then_some((index, after))
    }
}
