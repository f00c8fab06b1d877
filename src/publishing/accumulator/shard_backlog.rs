//! Queues the entries that wait for one throttled shard, and chooses which is sent next. The logic is pure.
//!
//! **Quiet keys and busy keys take turns,** and each group sends its oldest entry. An entry counts as quiet if its key
//! had no other unsettled record when the entry was accepted. So a key with a single record does not wait behind the
//! backlog of a hot key. An entry that has failed twice skips the rotation, because it may be so large that it fits
//! into the quota only if nothing is sent before it.
//!
//! **Waiting here does not count towards the delivery timeout while the shard stores records.** The sink has already
//! accepted many records by the time the first response shows how slow the shard is.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use super::QueuedEntry;

/// The entries that wait for capacity in the window of one throttled shard.
#[derive(Debug)]
pub(super) struct ShardBacklog<T> {
    /// The entries of busy keys (index 0) and of quiet keys (index 1), by serial, each with the time it was queued.
    queues: [BTreeMap<u64, (QueuedEntry<T>, Instant)>; 2],
    /// The index of the queue that had the last turn.
    last_served: usize,
    /// When the shard last stored a record.
    pub(super) last_stored_at: Option<Instant>,
}

impl<T> ShardBacklog<T> {
    pub(super) fn new(last_stored_at: Option<Instant>) -> Self {
        Self { queues: Default::default(), last_served: 0, last_stored_at }
    }

    pub(super) fn push(&mut self, entry: QueuedEntry<T>, now: Instant) {
        self.queues[usize::from(entry.first.route.is_quiet_key)].insert(entry.first.serial, (entry, now));
    }

    /// Removes the next entry for a throttled shard if it `fits`. The queues of busy keys and of quiet keys (with no
    /// other unsettled record) alternate, so that a hot key cannot starve the other keys. But a head entry with two or
    /// more attempts has priority.
    pub(super) fn pop_if(&mut self, fits: impl Fn(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        let next = self.heads().min_by_key(|(queue, entry, _)| (entry.attempts < 2, *queue == self.last_served));
        self.last_served = next.filter(|(_, entry, _)| fits(entry))?.0;
        self.pop(self.last_served)
    }

    /// Removes the head entry of either queue if its delivery timeout has passed.
    pub(super) fn pop_expired(&mut self, timeout: Duration, now: Instant) -> Option<QueuedEntry<T>> {
        let (queue, ..) = self.heads().find(|(.., timeout_start)| *timeout_start + timeout <= now)?;
        self.pop(queue)
    }

    /// Returns the start of the delivery timeout of the entry that expires next.
    pub(super) fn earliest_timeout_start(&self) -> Option<Instant> {
        self.heads().map(|(.., timeout_start)| timeout_start).min()
    }

    pub(super) fn oldest(&self) -> Option<&QueuedEntry<T>> {
        self.heads().map(|(_, entry, _)| entry).min_by_key(|entry| entry.first.serial)
    }

    /// Removes and returns the matching entries from a throttled shard's backlog. Each entry's delivery timeout is
    /// extended by the time that it waited while the shard was still storing records.
    pub(super) fn remove(&mut self, matches: impl Fn(&QueuedEntry<T>) -> bool) -> Vec<QueuedEntry<T>> {
        let mut removed = Vec::new();
        for queue in &mut self.queues {
            removed.extend(queue.extract_if(.., |_, (entry, _)| matches(entry)).map(|(_, waited)| waited));
        }
        // Apply the exemption here too, because the next record of each key inherits the entry's timeout.
        for (entry, queued_at) in &mut removed {
            entry.extend_timeout(self.exempt_wait(*queued_at));
        }
        removed.into_iter().map(|(entry, _)| entry).collect()
    }

    /// Returns, for each non-empty queue of a throttled shard's backlog, its index, its oldest entry, and the effective
    /// start of that entry's delivery timeout, which excludes the time that the entry waited while the shard was still
    /// storing records.
    fn heads(&self) -> impl Iterator<Item = (usize, &QueuedEntry<T>, Instant)> {
        self.queues.iter().enumerate().filter_map(|(queue, entries)| {
            let (entry, queued_at) = entries.values().next()?;
            Some((queue, entry, entry.first.timeout_start + self.exempt_wait(*queued_at)))
        })
    }

    /// Removes the oldest entry of a queue, and extends its delivery timeout by the time that it waited while the
    /// throttled shard was still storing records.
    fn pop(&mut self, queue: usize) -> Option<QueuedEntry<T>> {
        let (_, (mut entry, queued_at)) = self.queues[queue].pop_first()?;
        entry.extend_timeout(self.exempt_wait(queued_at));
        Some(entry)
    }

    /// Returns the part of a wait that does not count towards the delivery timeout: from `queued_at` until the shard
    /// last stored a record.
    fn exempt_wait(&self, queued_at: Instant) -> Duration {
        self.last_stored_at.map_or(Duration::ZERO, |last_stored_at| last_stored_at.saturating_duration_since(queued_at))
    }
}
