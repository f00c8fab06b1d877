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

use tokio::time::Duration;

use crate::util::{mutex::lock, task_mark::TaskMark};

/// A drop this soon after the end of a stream is that of the combinator which has got the end.
const AT_THE_END: Duration = Duration::from_millis(10);

thread_local! {
    /// The serial number of the last teardown on this thread, and when that began.
    static TEARDOWN: Cell<Option<(u64, TaskMark)>> = const { Cell::new(None) };
}

/// The teardown that is under way on this thread.
fn current_teardown() -> Option<u64> {
    let teardown = TEARDOWN.get().filter(|(_, mark)| mark.is_current());
    // One that is over is forgotten, because a later poll could come to the budget of its mark by chance.
    TEARDOWN.set(teardown);
    teardown.map(|(serial, _)| serial)
}

fn begin_teardown() -> u64 {
    static SERIALS: AtomicU64 = AtomicU64::new(0);
    let serial = SERIALS.fetch_add(1, Relaxed);
    TEARDOWN.set(Some((serial, TaskMark::set())));
    serial
}

/// Notes that the program is still working on its records.
#[inline]
pub(crate) fn end_teardown() {
    TEARDOWN.set(None);
}

#[derive(Clone, Copy, Debug, Default)]
enum Abandoned {
    #[default]
    Nothing,
    InTeardown(u64),
    All,
}

/// The deliveries of one subscription that nobody will handle.
#[derive(Debug, Default)]
pub(crate) struct Abandonment(Mutex<Abandoned>);

impl Abandonment {
    pub(crate) fn abandon_all(&self) {
        *lock(&self.0) = Abandoned::All;
    }

    /// Notes the drop of the subscription, so long after it has yielded its end, if it has.
    pub(crate) fn note_drop(&self, since_end: Option<Duration>, has_reached_stop: bool) {
        let mut abandoned = lock(&self.0);
        *abandoned = match (*abandoned, since_end) {
            (Abandoned::All, _) | (_, None) => Abandoned::All,
            // This holds only for a bounded read: one signal may both end a subscription and drop its pipeline.
            (_, Some(time)) if has_reached_stop && time < AT_THE_END => Abandoned::Nothing,
            // The subscriptions of one pipeline share its teardown.
            (_, Some(_)) => Abandoned::InTeardown(current_teardown().unwrap_or_else(begin_teardown)),
        };
    }

    /// Whether a delivery that is dropped now is abandoned.
    pub(crate) fn covers_drop(&self) -> bool {
        match *lock(&self.0) {
            Abandoned::Nothing => false,
            Abandoned::InTeardown(serial) => current_teardown() == Some(serial),
            Abandoned::All => true,
        }
    }
}
