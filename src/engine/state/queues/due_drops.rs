//! The drops under `ack_on_drop()` that wait for a later poll of the stream (A2).

use std::{collections::VecDeque, fmt, mem, sync::Mutex};

use tokio::time::Instant;

use crate::{types::id::ShardId, util::mutex::lock};

/// A dropped delivery that stays unsettled until it is confirmed. Dropping it nacks its record.
pub(crate) trait HeldDelivery: fmt::Debug + Send {
    fn confirm(self: Box<Self>);
}

#[derive(Debug)]
pub(crate) enum DueDrop {
    /// Records of this shard are settled, and only its checkpoint waits.
    Settled(ShardId),
    Held(Box<dyn HeldDelivery>),
}

#[derive(Debug, Default)]
struct Queue {
    /// In the order in which the drops become due.
    drops: VecDeque<(Instant, DueDrop)>,
    /// Once no poll can follow, the number of held deliveries that were nacked.
    abandoned: Option<u64>,
    has_abandoned_any: bool,
    /// When the last confirmed drop was due.
    #[cfg(feature = "testing")]
    confirmed_until: Option<Instant>,
}

impl Queue {
    fn held_count(&self) -> usize {
        self.drops.iter().filter(|(_, due)| matches!(due, DueDrop::Held(_))).count()
    }
}

#[derive(Debug, Default)]
pub(crate) struct DueDrops(Mutex<Queue>);

impl DueDrops {
    /// Adds a drop that is due `at` this time. Returns `true` if it is the only one, so that the stream has no timer
    /// for it.
    pub(crate) fn push(&self, at: Instant, due: DueDrop) -> bool {
        let mut queue = lock(&self.0);
        queue.drops.push_back((at, due));
        if queue.abandoned.is_none() {
            return queue.drops.len() == 1;
        }
        drop(queue);
        self.abandon();
        false
    }

    pub(crate) fn pop_due(&self, now: Instant) -> Option<DueDrop> {
        let mut queue = lock(&self.0);
        let popped = queue.drops.pop_front_if(|(at, _)| *at <= now)?;
        #[cfg(feature = "testing")]
        queue.confirmed_until.replace(popped.0);
        Some(popped.1)
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        lock(&self.0).drops.front().map(|(at, _)| *at)
    }

    pub(crate) fn last_due(&self) -> Option<Instant> {
        lock(&self.0).drops.back().map(|(at, _)| *at)
    }

    /// Returns the number of held deliveries, whose records count as in flight.
    pub(crate) fn held_count(&self) -> usize {
        lock(&self.0).held_count()
    }

    pub(crate) fn has_unconfirmed(&self) -> bool {
        let queue = lock(&self.0);
        queue.has_abandoned_any || !queue.drops.is_empty()
    }

    /// Leaves all drops unconfirmed, also later ones.
    pub(crate) fn abandon(&self) {
        let mut queue = lock(&self.0);
        let (held, drops) = (queue.held_count(), mem::take(&mut queue.drops));
        *queue.abandoned.get_or_insert(0) += held as u64;
        queue.has_abandoned_any |= !drops.is_empty();
        // A nack takes other locks.
        drop(queue);
        drop(drops);
    }

    /// Returns the number of held deliveries that were nacked because no poll could confirm them.
    pub(crate) fn abandoned_count(&self) -> u64 {
        lock(&self.0).abandoned.unwrap_or(0)
    }

    /// Returns whether a drop at the time `dropped_at` was not confirmed, and no longer can be.
    #[cfg(feature = "testing")]
    pub(crate) fn is_abandoned(&self, dropped_at: Instant) -> bool {
        let queue = lock(&self.0);
        let due_at = dropped_at + crate::config::timing::DROP_CONFIRMATION_DELAY;
        queue.abandoned.is_some() && queue.confirmed_until < Some(due_at)
    }
}
