//! Which drops of deliveries acknowledge nothing under `ack_on_drop()`, because their pipeline is being dropped (A2).
//!
//! A drop of the subscription does not always mean that: `chain`, `select_all` and `for_each_concurrent` drop a stream
//! that has ended, and their calls go on to finish its last deliveries. A pipeline that is dropped runs nothing but
//! destructors. So the *teardown* that a drop begins lasts until the task yields, completes an operation of tokio or
//! reads a payload. Where that is too long, records repeat, and none is lost.

use std::{
    cell::Cell,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use tokio::time::{Duration, Instant};

use crate::util::{coop_snapshot::CoopSnapshot, mutex::lock};

/// The longest time for which the mark of a stream's end is trusted. A task without a budget shows no yield.
const MAX_STREAM_END_AGE: Duration = Duration::from_millis(10);

thread_local! {
    /// The serial number of the last teardown on this thread, and when that began.
    static TEARDOWN: Cell<Option<(u64, CoopSnapshot)>> = const { Cell::new(None) };
}

/// The teardown that is under way on this thread.
fn current_teardown() -> Option<u64> {
    let teardown = TEARDOWN.get().filter(|(_, mark)| mark.is_current());
    // One that is over is forgotten, because a later poll could come to the budget of its mark by chance.
    TEARDOWN.set(teardown);
    teardown.map(|(serial, _)| serial)
}

fn start_teardown() -> u64 {
    static SERIALS: AtomicU64 = AtomicU64::new(0);
    let serial = SERIALS.fetch_add(1, Relaxed);
    TEARDOWN.set(Some((serial, CoopSnapshot::capture())));
    serial
}

/// Notes that the program is still working on its records.
#[inline]
pub(crate) fn end_teardown() {
    TEARDOWN.set(None);
}

/// How a subscription has yielded its end.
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

#[derive(Clone, Copy, Debug, Default)]
enum AbandonedScope {
    #[default]
    Nothing,
    InTeardown(u64),
    All,
}

/// The deliveries of one subscription that nobody will handle.
#[derive(Debug, Default)]
pub(crate) struct AbandonedDeliveries(Mutex<AbandonedScope>);

impl AbandonedDeliveries {
    pub(crate) fn abandon_all(&self) {
        *lock(&self.0) = AbandonedScope::All;
    }

    /// Notes the drop of the subscription, which may not have yielded its end.
    pub(crate) fn on_subscription_drop(&self, end: Option<StreamEnd>) {
        let mut abandoned = lock(&self.0);
        *abandoned = match (*abandoned, end) {
            (AbandonedScope::All, _) | (_, None) => AbandonedScope::All,
            // The combinator that has got the end drops the subscription. That holds only for a bounded read, because
            // one signal may both close a subscription and drop its pipeline.
            (_, Some(StreamEnd::AtStop(time, mark))) if mark.is_current() && time.elapsed() < MAX_STREAM_END_AGE => {
                AbandonedScope::Nothing
            }
            // The subscriptions of one pipeline share its teardown.
            (_, Some(_)) => AbandonedScope::InTeardown(current_teardown().unwrap_or_else(start_teardown)),
        };
    }

    /// Whether a delivery that is dropped now is abandoned.
    pub(crate) fn is_drop_abandoned(&self) -> bool {
        match *lock(&self.0) {
            AbandonedScope::Nothing => false,
            AbandonedScope::InTeardown(serial) => current_teardown() == Some(serial),
            AbandonedScope::All => true,
        }
    }
}
