//! The single path by which this instance leaves a shard: stop reading, discard the undelivered records, and keep the
//! open deliveries valid until a deadline. The renewer then stores the last checkpoint and releases the lease.

use tokio::time::Instant;

use crate::engine::state::shard::inner::{Shard, ShardInner};

/// The reason for leaving a shard, and the time until which its open deliveries stay valid.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaveReason {
    /// The subscription is closing, or the coordinator gives the lease up.
    Drain { until: Instant },
    /// Another instance has requested the lease with this epoch.
    HandOver { epoch: u64, until: Instant },
    /// The reader of this generation gave up. The shard is taken again only after the next listing.
    ReaderGaveUp { generation: u64, until: Instant },
    /// The lease is released immediately, without a drain, as when an `AckSet` of this generation was nacked or the
    /// sink holds a higher epoch.
    ReleaseNow { generation: u64 },
}

impl LeaveReason {
    /// Returns the latest time at which the lease is released. Returns `None` if this reason refers to another lease or
    /// generation, or is a hand-over of a shard that is already draining. `LeaveReason::ReleaseNow` allows no time for
    /// a drain.
    fn deadline(self, inner: &ShardInner, now: Instant) -> Option<Instant> {
        let term = inner.term.as_ref()?;
        let is_current = |generation| generation == inner.tracker.generation();
        match self {
            Self::Drain { until } => Some(until),
            Self::HandOver { epoch, until } => (epoch == term.held.epoch && !term.is_leaving()).then_some(until),
            Self::ReaderGaveUp { generation, until } => is_current(generation).then_some(until),
            Self::ReleaseNow { generation } => is_current(generation).then_some(now),
        }
    }
}

impl Shard {
    /// Starts to leave the shard: stops reading, discards the undelivered records, and sets the deadline for the
    /// release.
    ///
    /// Returns `false` if the call has no effect, because the lease or the generation has ended, or because `reason` is
    /// a hand-over and the shard is already draining.
    pub(crate) fn leave(&self, reason: LeaveReason) -> bool {
        let now = Instant::now();
        let left = self.with_lock_and_wake(|inner| {
            let until = reason.deadline(inner, now)?;
            let term = inner.term.as_mut()?;
            term.leave(until);
            term.drain = Some(self.context.pipeline.waiting_shards.start_drain());
            inner.parked_page = None;
            if let LeaveReason::ReaderGaveUp { .. } = reason {
                inner.reader_gave_up = true;
                inner.counts.on_reader_gave_up(now);
            }
            Some(())
        });
        // The coordinator repeats a hand-over at each pass while the shard drains, so skip the wake-ups for a repeat.
        if left.is_none() && matches!(reason, LeaveReason::HandOver { .. }) {
            return false;
        }
        self.drop_stale_records();
        if let LeaveReason::ReleaseNow { .. } = reason {
            self.context.wakeups.wake_renewer(&self.id);
        }
        self.wake();
        self.context.pipeline.waiting_shards.wake_listeners();
        left.is_some()
    }
}
