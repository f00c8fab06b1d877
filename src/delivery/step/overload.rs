//! Backoff for an item that its sink refuses because of overload (B13).
//!
//! **A refusal is not a nack.** The same attempt continues after a backoff, so a refusal affects neither the attempt
//! count nor the circuit breaker. It is reported only to the watchdog, the statistics and the log.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{EARLY_RETRY_INTERVAL, MAX_OVERLOAD_BACKOFF, MAX_RETRY_AFTER},
    },
    delivery::{record::Delivery, shard_handle::ShardHandle},
    engine::state::{
        failures::nack::Nack,
        watchdog::overloads::{OverloadId, RefusedRecord},
    },
    util::{
        backoff::{Jitter, exponential_backoff},
        mutex::lock,
    },
};

/// The backoff state for consecutive refusals of one item or batch. The refusals stay registered with the watchdog
/// until this value is dropped.
#[derive(Debug)]
pub(crate) struct OverloadBackoff {
    shard: ShardHandle,
    id: OverloadId,
    since: Instant,
    initial_delay: Duration,
    /// The number of backoffs so far, which determines the length of the next backoff.
    backoff_count: u32,
    early_retry_at: Instant,
    reason: NackReason,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct OverloadDelay {
    pub(crate) until: Instant,
    /// From this time on, the success of another call may end the backoff early.
    pub(crate) early_retry_at: Instant,
}

impl OverloadBackoff {
    /// Starts tracking the refusals of an item or batch from `shard` by an overloaded sink. Call `on_refusal` for each
    /// refusal, including the first.
    pub(crate) fn start(shard: &ShardHandle, initial_delay: Duration, now: Instant) -> Self {
        let id = lock(&shard.state.context.watchdog.overloads).new_id(shard.state.serial);
        let early_retry_at = now + EARLY_RETRY_INTERVAL;
        Self {
            shard: shard.clone(),
            id,
            since: now,
            initial_delay,
            backoff_count: 0,
            early_retry_at,
            reason: NackReason::Nacked,
        }
    }

    /// Records that an overloaded sink has refused the item or batch, reports the refusal to the watchdog, and returns
    /// when to retry. A refusal uses no attempt.
    ///
    /// `first` is the first refused record. `retry_after` is the delay that the sink requested, or zero if it requested
    /// none.
    pub(crate) fn on_refusal(
        &mut self,
        first: &ShardHandle,
        reason: NackReason,
        retry_after: Duration,
        now: Instant,
    ) -> OverloadDelay {
        let context = &self.shard.state.context;
        let requested = retry_after.min(MAX_RETRY_AFTER);
        self.backoff_count = self.backoff_count.saturating_add(1);
        self.reason = reason.clone();
        let until = now + jittered_delay(self.initial_delay, self.backoff_count, requested, &context.breaker.jitter);
        let record = RefusedRecord { record_id: first.record_id, since: self.since, due_at: until, reason };
        lock(&context.watchdog.overloads).insert(self.id, record);
        OverloadDelay { until, early_retry_at: self.early_retry_at.max(now + requested) }
    }

    /// Reports to the watchdog that the backoff is still in progress. A step that paces its retries can delay a batch
    /// beyond its own backoff.
    pub(crate) fn extend_delay(&self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).extend_backoff(self.id, now);
    }

    pub(crate) fn since(&self) -> Instant {
        self.since
    }

    pub(crate) fn is_for_shard(&self, record: &ShardHandle) -> bool {
        self.shard.shares_shard(record)
    }

    /// Records that another call's success has ended the backoff early. The next early retry is allowed after
    /// `EARLY_RETRY_INTERVAL`.
    pub(crate) fn on_early_retry(&mut self, now: Instant) {
        self.early_retry_at = now + EARLY_RETRY_INTERVAL;
    }

    /// Reports to the watchdog that the sink has accepted the item, or at least some items of the batch.
    pub(crate) fn on_accepted(self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).on_accepted(now - self.since, now);
    }

    /// Returns `true` if no further call may start for now, because the shard is leaving or paused, or its lease has
    /// expired.
    pub(crate) fn is_interrupted(&self) -> bool {
        let status = self.shard.status();
        status.is_suspended || !status.assignment.allows_new_work()
    }

    /// Sets a delivery that an overloaded sink has refused aside, and returns `None`, if it has exceeded `max_age`.
    /// Otherwise returns the delivery, which may be retried.
    pub(crate) fn expire_if_too_old<T>(&self, mut delivery: Delivery<T>, now: Instant) -> Option<Delivery<T>> {
        let delivered = &mut delivery.acker.delivered;
        let shard = &delivered.handle.state;
        let context = &shard.context;
        let Some(action) = context.check_max_age(delivered.record.arrived_at, now) else { return Some(delivery) };
        let reason = context.report_too_old(&shard.id, action, Some(&self.reason));
        delivered.nack(Nack::TooOld(action), reason);
        None
    }
}

impl Drop for OverloadBackoff {
    fn drop(&mut self) {
        lock(&self.shard.state.context.watchdog.overloads).remove(self.id);
    }
}

impl<T> Delivery<T> {
    pub(crate) fn is_too_old(&self, now: Instant) -> bool {
        self.handle().state.context.check_max_age(self.acker.delivered.record.arrived_at, now).is_some()
    }

    /// Decrements the attempt count of an item that is retried in place, so that its last call uses no attempt.
    pub(crate) fn refund_attempt(&mut self) {
        self.acker.delivered.undecided = None;
        self.acker.delivered.attempts = self.attempt().saturating_sub(1);
    }
}

/// Returns the jittered backoff after the `nth` consecutive refusal by an overloaded sink, which is at least the delay
/// that the sink `requested`.
///
/// The requested delay gets jitter too, so that items that were given the same delay are not all retried at the same
/// time.
fn jittered_delay(initial: Duration, nth: u32, requested: Duration, jitter: &Jitter) -> Duration {
    let backoff = jitter.equal_jitter(exponential_backoff(initial, MAX_OVERLOAD_BACKOFF, nth));
    let spread = (requested / 10).min(MAX_OVERLOAD_BACKOFF);
    backoff.max(requested + jitter.equal_jitter(2 * spread).saturating_sub(spread))
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13
    #[test]
    fn pauses_double_with_jitter_and_are_never_shorter_than_asked() {
        // The number of the pause. Then in milliseconds: what the sink has asked for, and the bounds.
        let table = [
            (1, 0, 50, 100),
            (2, 0, 100, 200),
            (7, 0, 2_000, 4_000),
            (u32::MAX, 0, 2_000, 4_000),
            (1, 1_000, 1_000, 1_100),
            (9, 1_000, 2_000, 4_000),
            (1, 300_000, 300_000, 304_000),
        ];
        let jitter = Jitter::new(1);
        for row @ (nth, asked, shortest, longest) in table {
            let draw =
                |_| jittered_delay(Duration::from_millis(100), nth, Duration::from_millis(asked), &jitter).as_millis();
            let mut drawn: Vec<_> = (0..200).map(draw).collect();
            drawn.sort_unstable();
            let tenth = (longest - shortest) / 10;
            assert!((shortest..shortest + tenth).contains(&drawn[0]), "{row:?}: {drawn:?}");
            assert!((longest - tenth..=longest).contains(&drawn[199]), "{row:?}: {drawn:?}");
        }
    }
}
