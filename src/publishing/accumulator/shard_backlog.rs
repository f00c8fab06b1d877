//! The entries that wait for one throttled shard, and which of them goes next. Pure.
//!
//! **Quiet keys and busy keys take turns,** each kind with its oldest entry. So a key with one record does not wait
//! for the backlog of a hot key. An entry that failed twice needs no turn: it may be large, and fit into the quota only
//! if nothing goes before it.
//!
//! **Waiting here uses no delivery timeout while the shard stores records.** The sink has accepted many records before
//! the first response tells it how slow the shard is.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use super::QueuedEntry;

/// See the module.
#[derive(Debug)]
pub(super) struct ShardBacklog<T> {
    /// Of busy keys and of quiet keys, by ticket, with the time at which each entry came.
    queues: [BTreeMap<u64, (QueuedEntry<T>, Instant)>; 2],
    /// The queue that had the last turn.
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

    /// Removes the next entry, if it fits.
    pub(super) fn pop_if(&mut self, fits: impl Fn(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        let next = self.heads().min_by_key(|(queue, entry, _)| (entry.attempts < 2, *queue == self.last_served));
        self.last_served = next.filter(|(_, entry, _)| fits(entry))?.0;
        self.pop(self.last_served)
    }

    /// Removes an entry whose delivery timeout is over.
    pub(super) fn pop_expired(&mut self, timeout: Duration, now: Instant) -> Option<QueuedEntry<T>> {
        let (queue, ..) = self.heads().find(|(.., timeout_start)| *timeout_start + timeout <= now)?;
        self.pop(queue)
    }

    /// When the delivery timeout began of the entry that expires next.
    pub(super) fn earliest_timeout_start(&self) -> Option<Instant> {
        self.heads().map(|(.., timeout_start)| timeout_start).min()
    }

    pub(super) fn oldest(&self) -> Option<&QueuedEntry<T>> {
        self.heads().map(|(_, entry, _)| entry).min_by_key(|entry| entry.first.serial)
    }

    pub(super) fn remove(&mut self, matches: impl Fn(&QueuedEntry<T>) -> bool) -> Vec<QueuedEntry<T>> {
        let mut removed = Vec::new();
        for queue in &mut self.queues {
            removed.extend(queue.extract_if(.., |_, (entry, _)| matches(entry)).map(|(_, waited)| waited));
        }
        // The next record of each key inherits the time.
        for (entry, queued_at) in &mut removed {
            entry.extend_timeout(self.exempt_wait(*queued_at));
        }
        removed.into_iter().map(|(entry, _)| entry).collect()
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = QueuedEntry<T>> {
        self.queues.into_iter().flatten().map(|(_, (entry, _))| entry)
    }

    /// Each queue with its oldest entry, and when the delivery timeout of that entry began.
    fn heads(&self) -> impl Iterator<Item = (usize, &QueuedEntry<T>, Instant)> {
        self.queues.iter().enumerate().filter_map(|(queue, entries)| {
            let (entry, queued_at) = entries.values().next()?;
            Some((queue, entry, entry.first.timeout_start + self.exempt_wait(*queued_at)))
        })
    }

    fn pop(&mut self, queue: usize) -> Option<QueuedEntry<T>> {
        let (_, (mut entry, queued_at)) = self.queues[queue].pop_first()?;
        entry.extend_timeout(self.exempt_wait(queued_at));
        Some(entry)
    }

    /// The part of a wait that does not count against the delivery timeout.
    fn exempt_wait(&self, queued_at: Instant) -> Duration {
        self.last_stored_at.map_or(Duration::ZERO, |last_stored_at| last_stored_at.saturating_duration_since(queued_at))
    }
}
