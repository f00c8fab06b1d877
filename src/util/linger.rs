//! How adapters tell the stream that they poll how long they hold its items on purpose.
//!
//! An adapter for any items cannot reach a subscription, so the time travels in a thread-local, as a request to flush
//! does in the other direction. Behind a channel it does not arrive.

use std::{cell::Cell, time::Duration};

thread_local! {
    static TOTAL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Kinesis may keep a record for no longer than this, so a longer wait means that the user has set no limit.
const LONGEST: Duration = Duration::from_hours(24);

/// What counts of a wait that the user has set.
pub(crate) fn intended(wait: Duration) -> Duration {
    if wait <= LONGEST { wait } else { Duration::ZERO }
}

/// The sum of the waits of the adapters that are being polled on this thread.
pub(crate) fn total() -> Duration {
    TOTAL.get()
}

/// Adds an adapter's wait to the [`total`], for the duration of one poll.
#[derive(Debug)]
pub(crate) struct Lingering {
    before: Duration,
}

impl Lingering {
    #[inline]
    pub(crate) fn up_to(wait: Duration) -> Self {
        Self { before: TOTAL.replace(total().saturating_add(intended(wait))) }
    }
}

impl Drop for Lingering {
    #[inline]
    fn drop(&mut self) {
        TOTAL.set(self.before);
    }
}
