//! Packs entries into a request within its record and byte limits.

use std::collections::HashMap;

use foldhash::fast::RandomState;

use super::{Bundle, QueuedEntry};

/// The maximum number of Kinesis records and bytes in a request, or in a part of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestLimits {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// A request that is being built.
///
/// In its methods, `shard` is the index of the entry's predicted shard. An entry without a predicted shard never shares
/// an aggregate with other entries.
#[derive(Debug)]
pub(super) struct RequestPacker<T> {
    pub(super) bundles: Vec<Bundle<T>>,
    /// The number of entries in all bundles.
    pub(super) entries: usize,
    bytes: usize,
    /// The maximum size to which a bundle may grow.
    max_bundle_bytes: usize,
    /// For each shard, the index of the bundle that its next entries join.
    open_bundles: HashMap<usize, usize, RandomState>,
}

impl<T> RequestPacker<T> {
    /// Creates an empty request, with memory preallocated for `expected` bundles.
    pub(super) fn new(expected: usize, max_bundle_bytes: usize) -> Self {
        Self {
            bundles: Vec::with_capacity(expected),
            entries: 0,
            bytes: 0,
            max_bundle_bytes,
            open_bundles: HashMap::default(),
        }
    }

    /// Returns the maximum size of one more Kinesis record, or zero if the record limit is reached.
    pub(super) fn remaining_bytes(&self, limits: RequestLimits) -> usize {
        if self.bundles.len() < limits.records { limits.bytes.saturating_sub(self.bytes) } else { 0 }
    }

    /// Returns whether an entry fits into the request, as a new Kinesis record or in the open bundle (the aggregate
    /// being filled) of its predicted `shard`. The first entry of a request is exempt from the byte limit.
    #[inline]
    pub(super) fn fits(&self, entry: &QueuedEntry<T>, shard: Option<usize>, limits: RequestLimits) -> bool {
        self.bundles.is_empty() && limits.records > 0
            || entry.size() <= self.remaining_bytes(limits)
            || self.bundle_for(entry, shard, limits).is_some()
    }

    /// Returns whether the request has reached its record limit, but has open bundles that further entries may join.
    pub(super) fn can_only_extend_bundles(&self, limits: RequestLimits) -> bool {
        self.bundles.len() >= limits.records && !self.open_bundles.is_empty()
    }

    /// Adds an entry that [`fits`](Self::fits) to the request, and counts the attempt. The entry joins the open bundle
    /// (the aggregate being filled) of its predicted `shard` if possible, and otherwise starts a new bundle, which is
    /// one Kinesis record.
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
            // Keep the smaller of the two bundles open, so that one large record does not close a bundle that has space
            // left.
            let open = self.open_bundles.entry(shard).or_insert(self.bundles.len());
            if self.bundles.get(*open).is_some_and(|bundle| bundle.size() > entry.size()) {
                *open = self.bundles.len();
            }
        }
        self.bytes += entry.size();
        self.bundles.push(Bundle::new(entry));
    }

    /// Returns the index of the open bundle (the aggregate being filled for `shard`) that an entry can join, and the
    /// size of that bundle with the entry. Returns `None` if there is no such bundle, or if the bundle or the request
    /// would grow too large.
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
