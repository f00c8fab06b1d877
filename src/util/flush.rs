//! How a pending stream asks the adapters that poll it to yield what they hold.
//!
//! `Poll::Pending` carries no value, and the user's combinators stand in between. So the request travels in a
//! thread-local, as tokio's budget does. It is a hint: behind a channel it does not arrive.

use std::{
    cell::Cell,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

thread_local! {
    static REQUESTS: Cell<usize> = const { Cell::new(0) };
}

/// Says that no more items come until those that were yielded are settled. `own` keeps the number of the request, by
/// which an adapter behind merged streams knows whose it is.
pub(crate) fn request(own: &AtomicUsize) {
    REQUESTS.set(REQUESTS.get().wrapping_add(1));
    own.store(REQUESTS.get(), Relaxed);
}

/// Sees the requests within one poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlushRequests(usize);

impl FlushRequests {
    pub(crate) fn from_now() -> Self {
        Self(REQUESTS.get())
    }

    pub(crate) fn any(self) -> bool {
        self.0 != REQUESTS.get()
    }

    /// Whether one of them is that of the stream with this number.
    pub(crate) fn includes(self, own: &AtomicUsize) -> bool {
        (1..=REQUESTS.get().wrapping_sub(self.0)).contains(&own.load(Relaxed).wrapping_sub(self.0))
    }
}
