//! The one way in which this instance leaves a shard: stop reading, discard what was not delivered, and keep open
//! deliveries valid until a deadline. The renewer then stores the last checkpoint and releases the lease.

use tokio::time::Instant;

use crate::state::shard::inner::{Shard, ShardInner};

/// Why a shard is left, and how long its open deliveries stay valid.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LeaveReason {
    /// The subscription closes, or the coordinator gives the lease up.
    Drain { until: Instant },
    /// Another instance asked for the lease of this epoch.
    HandOver { epoch: u64, until: Instant },
    /// The reader of this generation gave up. The shard is taken again only after a listing.
    ReaderGaveUp { generation: u64, until: Instant },
    /// At once, without a drain: a set of this generation was nacked, or the sink holds a higher epoch.
    Release { generation: u64 },
}

impl LeaveReason {
    /// When the lease is released at the latest. None if the exit concerns another lease or generation.
    fn deadline(self, inner: &ShardInner, now: Instant) -> Option<Instant> {
        let term = inner.term.as_ref()?;
        let is_current = |generation| generation == inner.tracker.generation();
        match self {
            Self::Drain { until } => Some(until),
            Self::HandOver { epoch, until } => (epoch == term.held.epoch && !term.is_leaving()).then_some(until),
            Self::ReaderGaveUp { generation, until } => is_current(generation).then_some(until),
            Self::Release { generation } => is_current(generation).then_some(now),
        }
    }
}

impl Shard {
    /// Leaves the shard. False if that has no effect: the lease or the generation is over, or a hand-over finds the
    /// shard draining already.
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
        // The coordinator repeats a hand-over at each pass while the shard drains.
        if left.is_none() && matches!(reason, LeaveReason::HandOver { .. }) {
            return false;
        }
        self.drop_stale_records();
        if let LeaveReason::Release { .. } = reason {
            self.context.wakeups.wake_renewer(&self.id);
        }
        self.wake();
        self.context.pipeline.waiting_shards.wake_listeners();
        left.is_some()
    }
}
