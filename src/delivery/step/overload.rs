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
    delivery::{delivered_record::RetryPlace, record::Delivery, shard_handle::ShardHandle},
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
pub(crate) struct Overload {
    shard: ShardHandle,
    id: OverloadId,
    since: Instant,
    first_pause: Duration,
    /// How many pauses there were.
    pauses: u32,
    turn_at: Instant,
    reason: NackReason,
}

/// When a refused item gets its next call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OverloadPause {
    pub(crate) until: Instant,
    /// From this time on, the success of another call may end the pause early.
    pub(crate) turn_at: Instant,
}

impl Overload {
    pub(crate) fn begin(shard: &ShardHandle, first_pause: Duration, now: Instant) -> Self {
        let id = lock(&shard.state.context.watchdog.overloads).new_id(shard.state.serial);
        let turn_at = now + EARLY_RETRY_INTERVAL;
        Self { shard: shard.clone(), id, since: now, first_pause, pauses: 0, turn_at, reason: NackReason::Nacked }
    }

    /// Notes a refusal that begins at the record `first`. `retry_after` is zero unless the sink has asked for a pause.
    pub(crate) fn pause(
        &mut self,
        first: &ShardHandle,
        reason: NackReason,
        retry_after: Duration,
        now: Instant,
    ) -> OverloadPause {
        let context = &self.shard.state.context;
        let asked = retry_after.min(MAX_RETRY_AFTER);
        self.pauses = self.pauses.saturating_add(1);
        self.reason = reason.clone();
        let until = now + draw_pause(self.first_pause, self.pauses, asked, &context.breaker.jitter);
        let record = RefusedRecord { record_id: first.ticket, since: self.since, due_at: until, reason };
        lock(&context.watchdog.overloads).insert(self.id, record);
        OverloadPause { until, turn_at: self.turn_at.max(now + asked) }
    }

    /// Tells the watchdog that the pause still lasts. The spacing of a step can keep a batch beyond its own pause.
    pub(crate) fn extend_pause(&self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).extend_backoff(self.id, now);
    }

    /// Makes the next pause as short as the first one.
    pub(crate) fn restart_backoff(&mut self) {
        self.pauses = 0;
    }

    /// Whether the refusals began at a record of the same shard as this record.
    pub(crate) fn is_of_shard(&self, record: &ShardHandle) -> bool {
        self.shard.shares_shard(record)
    }

    /// Notes that a success has ended the pause early.
    pub(crate) fn take_turn(&mut self, now: Instant) {
        self.turn_at = now + EARLY_RETRY_INTERVAL;
    }

    /// Notes that the sink has accepted the item, or some of the batch.
    pub(crate) fn accepted(self, now: Instant) {
        lock(&self.shard.state.context.watchdog.overloads).on_accepted(now - self.since, now);
    }

    /// Whether the shard allows no further call for now: it is leaving or paused, or its lease is in doubt.
    pub(crate) fn is_interrupted(&self) -> bool {
        let standing = self.shard.standing();
        standing.is_suspended || !standing.assignment.allows_new_work()
    }

    /// Gives a refused delivery up if it exceeds `max_age` by now, and otherwise returns it.
    pub(crate) fn unless_expired<T>(&self, mut delivery: Delivery<T>, now: Instant) -> Option<Delivery<T>> {
        let delivered = &mut delivery.acker.delivered;
        let shard = &delivered.handle.state;
        let context = &shard.context;
        let Some(becomes) = context.check_max_age(delivered.record.arrived_at, now) else { return Some(delivery) };
        let reason = context.report_too_old(&shard.id, becomes, Some(&self.reason));
        delivered.nack(Nack::TooOld(becomes), reason, RetryPlace::Stream);
        None
    }
}

impl Drop for Overload {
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
fn draw_pause(first: Duration, nth: u32, asked: Duration, jitter: &Jitter) -> Duration {
    let own = jitter.equal_jitter(exponential_backoff(first, MAX_OVERLOAD_BACKOFF, nth));
    let spread = (asked / 10).min(MAX_OVERLOAD_BACKOFF);
    own.max(asked + jitter.equal_jitter(2 * spread).saturating_sub(spread))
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
                |_| draw_pause(Duration::from_millis(100), nth, Duration::from_millis(asked), &jitter).as_millis();
            let mut drawn: Vec<_> = (0..200).map(draw).collect();
            drawn.sort_unstable();
            let tenth = (longest - shortest) / 10;
            assert!((shortest..shortest + tenth).contains(&drawn[0]), "{row:?}: {drawn:?}");
            assert!((longest - tenth..=longest).contains(&drawn[199]), "{row:?}: {drawn:?}");
        }
    }
}
