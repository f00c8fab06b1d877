//! Detects deliveries that are dropped because their whole pipeline is being dropped. Such a drop must not count as an
//! ack under `ack_on_drop()` (A2).
//!
//! Dropping the subscription does not always mean that the pipeline is being dropped: `chain`, `select_all` and
//! `for_each_concurrent` drop a stream that has ended, and their calls continue to process its last deliveries.
//!
//! A pipeline that is being dropped runs nothing but destructors. So dropping a subscription starts a *teardown*, which
//! lasts until the task yields, completes a tokio operation or reads a payload. If a teardown lasts too long, records
//! are repeated, but none is lost.

use std::{
    cell::Cell,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tokio::time::{Duration, Instant};

use crate::util::{coop_snapshot::CoopSnapshot, mutex::lock};

/// How long the `CoopSnapshot` taken at the end of a stream is trusted. A time limit is needed because the snapshot
/// cannot detect a yield in a task that has no cooperative budget.
const MAX_STREAM_END_AGE: Duration = Duration::from_millis(10);

thread_local! {
    /// The serial number of the last teardown on this thread, and the task's cooperative budget when it started.
    static TEARDOWN: Cell<Option<(u64, CoopSnapshot)>> = const { Cell::new(None) };
}

/// Returns the serial number of the teardown in progress on this thread, if any. A teardown is the period in which a
/// task drops its pipeline. It starts when the subscription is dropped, and ends when the task yields, completes a
/// tokio operation or reads a payload.
fn current_teardown() -> Option<u64> {
    let teardown = TEARDOWN.get().filter(|(_, snapshot)| snapshot.is_current());
    // Clear a teardown that has ended, because a later poll could match its budget snapshot by chance.
    TEARDOWN.set(teardown);
    teardown.map(|(serial, _)| serial)
}

/// Starts a teardown on this thread, and returns its unique serial number. A teardown is the period in which a task
/// drops its pipeline. Deliveries that are dropped during it do not count as acknowledged under `ack_on_drop()`.
fn start_teardown() -> u64 {
    static SERIALS: AtomicU64 = AtomicU64::new(0);
    let serial = SERIALS.fetch_add(1, Relaxed);
    TEARDOWN.set(Some((serial, CoopSnapshot::capture())));
    serial
}

/// Ends any teardown on this thread. Called when the program reads a payload, which shows that it is still processing
/// records.
#[inline]
pub(crate) fn end_teardown() {
    TEARDOWN.set(None);
}

/// Describes how a subscription's stream ended: by a close, or at the stop position of a bounded read. The latter
/// carries the time and the task's cooperative budget at that point.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StreamEnd {
    Closed,
    AtStop(Instant, CoopSnapshot),
}

impl StreamEnd {
    pub(crate) fn now(has_reached_stop: bool) -> Self {
        if has_reached_stop { Self::AtStop(Instant::now(), CoopSnapshot::capture()) } else { Self::Closed }
    }
}

/// Specifies which dropped deliveries count as abandoned: none, only deliveries dropped during the teardown with this
/// serial number, or all.
#[derive(Clone, Copy, Debug, Default)]
enum AbandonedScope {
    #[default]
    Nothing,
    /// Only deliveries that are dropped along with the pipeline, in the teardown with this serial number.
    InTeardown(u64),
    All,
}

/// Tracks which deliveries of one subscription are abandoned, meaning that they are dropped without being handled.
#[derive(Debug, Default)]
pub(crate) struct AbandonedDeliveries(Mutex<AbandonedScope>);

impl AbandonedDeliveries {
    /// Treats every delivery that is dropped from now on as abandoned.
    pub(crate) fn abandon_all(&self) {
        *lock(&self.0) = AbandonedScope::All;
    }

    /// Records that the subscription was dropped, and decides which later drops of deliveries count as abandoned. An
    /// abandoned delivery was dropped along with its pipeline, so `ack_on_drop()` must not acknowledge it.
    ///
    /// `end` describes how the stream ended. It is `None` if the stream was dropped before its end, which abandons all
    /// deliveries.
    pub(crate) fn on_subscription_drop(&self, end: Option<StreamEnd>) {
        let mut abandoned = lock(&self.0);
        *abandoned = match (*abandoned, end) {
            (AbandonedScope::All, _) | (_, None) => AbandonedScope::All,
            // The combinator that just received the end of the stream is dropping the subscription. Assume this only
            // for a bounded read, because one signal may both close a subscription and drop its pipeline.
            (_, Some(StreamEnd::AtStop(time, snapshot)))
                if snapshot.is_current() && time.elapsed() < MAX_STREAM_END_AGE =>
            {
                AbandonedScope::Nothing
            }
            // All subscriptions of one pipeline share the same teardown.
            (_, Some(_)) => AbandonedScope::InTeardown(current_teardown().unwrap_or_else(start_teardown)),
        };
    }

    /// Returns whether a delivery that is dropped now, on this thread, counts as abandoned. If so, it is being dropped
    /// along with its pipeline, and `ack_on_drop()` must not acknowledge it.
    pub(crate) fn is_drop_abandoned(&self) -> bool {
        match *lock(&self.0) {
            AbandonedScope::Nothing => false,
            AbandonedScope::InTeardown(serial) => current_teardown() == Some(serial),
            AbandonedScope::All => true,
        }
    }
}
