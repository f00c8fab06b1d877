//! An item that its sink refuses for overload (B13).
//!
//! **A refusal is no nack.** The attempt goes on after a pause, so neither the count of attempts nor the circuit
//! breaker hears of a refusal. The watchdog, a counter and the log do.

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{EARLY_RETRY_INTERVAL, MAX_OVERLOAD_BACKOFF, MAX_RETRY_AFTER},
    },
    delivery::{delivered_record::RetryLocation, record::Delivery, shard_handle::ShardHandle},
    state::{
        failures::nack::Nack,
        watchdog::overloads::{OverloadId, RefusedRecord},
    },
    util::{
        backoff::{Jitter, exponential_backoff},
        mutex::lock,
    },
};

/// The refusals of one item or batch in a row. The watchdog knows of them until this is dropped.
#[derive(Debug)]
pub(crate) struct OverloadBackoff {
    shard: ShardHandle,
    id: OverloadId,
    since: Instant,
    initial_delay: Duration,
    /// How many pauses there were.
    backoff_count: u32,
    early_retry_at: Instant,
    reason: NackReason,
}

/// When a refused item gets its next call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverloadDelay {
    pub(crate) until: Instant,
    /// From this time on, the success of another call may end the pause early.
    pub(crate) early_retry_at: Instant,
}

impl OverloadBackoff {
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

    /// Notes a refusal that begins at the record `first`. `retry_after` is zero unless the sink has asked for a pause.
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

    /// Tells the watchdog that the pause still lasts. The spacing of a step can keep a batch beyond its own pause.
    pub(crate) fn extend_delay(&self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).extend_backoff(self.id, now);
    }

    /// Makes the next pause as short as the first one.
    pub(crate) fn restart_backoff(&mut self) {
        self.backoff_count = 0;
    }

    /// Whether the refusals began at a record of the same shard as this record.
    pub(crate) fn is_for_shard(&self, record: &ShardHandle) -> bool {
        self.shard.shares_shard(record)
    }

    /// Notes that a success has ended the pause early.
    pub(crate) fn on_early_retry(&mut self, now: Instant) {
        self.early_retry_at = now + EARLY_RETRY_INTERVAL;
    }

    /// Notes that the sink has accepted the item, or some of the batch.
    pub(crate) fn on_accepted(self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).on_accepted(now - self.since, now);
    }

    /// Whether the shard allows no further call for now: it is leaving or paused, or its lease is in doubt.
    pub(crate) fn is_interrupted(&self) -> bool {
        let status = self.shard.status();
        status.is_suspended || !status.assignment.allows_new_work()
    }

    /// Gives a refused delivery up if it exceeds `max_age` by now, and otherwise returns it.
    pub(crate) fn expire_if_too_old<T>(&self, mut delivery: Delivery<T>, now: Instant) -> Option<Delivery<T>> {
        let delivered = &mut delivery.acker.delivered;
        let shard = &delivered.handle.state;
        let context = &shard.context;
        let Some(action) = context.check_max_age(delivered.record.arrived_at, now) else { return Some(delivery) };
        let reason = context.report_too_old(&shard.id, action, Some(&self.reason));
        delivered.nack(Nack::TooOld(action), reason, RetryLocation::Stream);
        None
    }
}

impl Drop for OverloadBackoff {
    fn drop(&mut self) {
        lock(&self.shard.state.context.watchdog.overloads).remove(self.id);
    }
}

impl<T> Delivery<T> {
    /// Whether the record exceeds `max_age`.
    pub(crate) fn is_too_old(&self, now: Instant) -> bool {
        self.handle().state.context.check_max_age(self.acker.delivered.record.arrived_at, now).is_some()
    }

    /// Takes the current attempt back, for a refused item that is retried together with failed ones.
    pub(crate) fn refund_attempt(&mut self) {
        self.acker.delivered.attempts = self.attempt().saturating_sub(1);
    }
}

/// The `nth` pause in a row. The items that were `asked` to wait for one time must not all come back at once.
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
