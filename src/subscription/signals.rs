//! The process-wide listener for shutdown signals (L9).
//!
//! **The listener remembers a signal.** A subscription that is registered later closes immediately, so no signal is
//! lost between two calls of `subscribe`.
//!
//! **The listener closes subscriptions from a dedicated thread.** A signal is therefore handled even while a call
//! blocks the program's runtime, and after the runtime that started the listener has shut down.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, LazyLock, Mutex, Weak},
};

use tokio::time::Instant;

use crate::{
    config::timing::SIGNAL_DEBOUNCE,
    engine::state::{context::SubscriptionContext, lifecycle::CloseCause},
    error::KinesisError,
    util::{mutex::lock, signals, watched::Watched},
};

/// The shutdown stage that the signals so far have requested, with the time of the last signal that changed it. The
/// first signal starts the drain, and a later signal ends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownRequest {
    None,
    /// The first signal has arrived: subscriptions close, and wait for their deliveries in flight.
    Drain(Instant),
    /// A later signal has arrived: subscriptions stop waiting for their deliveries in flight.
    EndDrain(Instant),
}

impl ShutdownRequest {
    /// Returns the shutdown state after a signal at `now`: the first signal starts the drain, and a later signal ends
    /// the drain early. Returns `None` if the signal is a duplicate within `SIGNAL_DEBOUNCE`. Duplicates occur when a
    /// platform signals both a script and its child process, and the script also forwards its signal.
    fn after_signal(self, now: Instant) -> Option<Self> {
        match self {
            Self::None => Some(Self::Drain(now)),
            Self::Drain(at) | Self::EndDrain(at) if now < at + SIGNAL_DEBOUNCE => None,
            Self::Drain(_) | Self::EndDrain(_) => Some(Self::EndDrain(now)),
        }
    }

    /// Closes the subscription if a signal was received, and also ends its drain after a second signal. This applies to
    /// a finished subscription too, because its pipeline may still be running.
    fn apply_to(self, context: &SubscriptionContext) {
        if self == Self::None {
            return;
        }
        let (stream, drain) = (&context.stream, context.settings.drain_timeout);
        let ends_drain = matches!(self, Self::EndDrain(_));
        if !context.lifecycle.is_over() {
            log_ignoring_panic(|| {
                if ends_drain {
                    tracing::info!(%stream, "a second signal ends the drain: the next start repeats what is in flight");
                } else {
                    tracing::info!(%stream, ?drain, "closing at a signal; a second one ends the drain at once");
                }
            });
        }
        context.close_because(&CloseCause::Signal);
        if ends_drain {
            context.lifecycle.end_drain();
        }
    }
}

/// Runs a logging closure and ignores any panic. Ctrl-C also kills the reader of a piped log, which can make a
/// `tracing` subscriber panic, and the listener must keep running.
fn log_ignoring_panic(line: impl FnOnce()) {
    _ = catch_unwind(AssertUnwindSafe(line));
}

/// Closes the registered subscriptions when the process receives a shutdown signal, and remembers the signal for later
/// subscriptions.
#[derive(Debug)]
pub(crate) struct ShutdownListener {
    /// Modified only while `subscriptions` is locked, so that `register` cannot miss a signal.
    request: Watched<ShutdownRequest>,
    subscriptions: Mutex<Vec<Weak<SubscriptionContext>>>,
}

impl ShutdownListener {
    pub(crate) fn new() -> Self {
        Self { request: Watched::new(ShutdownRequest::None), subscriptions: Mutex::default() }
    }

    /// Returns the process-wide listener, and installs the signal handlers if they are not installed yet. The listener
    /// receives every signal that arrives after the first successful call.
    pub(crate) fn global() -> Result<&'static Self, KinesisError> {
        static LISTENER: LazyLock<ShutdownListener> = LazyLock::new(ShutdownListener::new);
        static IS_LISTENING: Mutex<bool> = Mutex::new(false);
        let mut is_listening = lock(&IS_LISTENING);
        if !*is_listening {
            signals::listen(|| LISTENER.on_signal()).map_err(|error| {
                KinesisError::invalid("close_on_signals", format!("no signal handler: {error}; use `close_on`"))
            })?;
            *is_listening = true;
        }
        Ok(&LISTENER)
    }

    /// Registers a subscription to be closed on a shutdown signal. Closes it immediately if a signal has already
    /// arrived.
    pub(crate) fn register(&self, context: &Arc<SubscriptionContext>) {
        let mut subscriptions = lock(&self.subscriptions);
        subscriptions.retain(|known| known.strong_count() > 0);
        let added = Arc::downgrade(context);
        if subscriptions.iter().any(|known| known.ptr_eq(&added)) {
            return;
        }
        subscriptions.push(added);
        self.request.read(|request| *request).apply_to(context);
    }

    /// Handles a shutdown signal: the first signal closes all registered subscriptions, and a later signal ends their
    /// drain. Ignores duplicate signals, and warns if no subscription is open.
    pub(crate) fn on_signal(&self) {
        let subscriptions = lock(&self.subscriptions);
        let Some(requested) = self.request.read(|request| request.after_signal(Instant::now())) else { return };
        let alive: Vec<_> = subscriptions.iter().filter_map(Weak::upgrade).collect();
        if alive.iter().all(|context| context.lifecycle.is_over()) {
            log_ignoring_panic(|| {
                tracing::warn!(
                    "a signal asks the process to stop, but no subscription is open: a later one closes at once. The \
                     library never ends the process itself"
                );
            });
        }
        for context in &alive {
            requested.apply_to(context);
        }
        self.request.modify(|request| *request = requested);
    }

    /// Waits for a shutdown signal. Returns immediately if a signal has already arrived.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it changes nothing.
    pub(crate) async fn wait_for_request(&self) {
        self.request.wait_for(|request| (*request != ShutdownRequest::None).then_some(())).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    // L9
    #[test]
    fn signals_within_a_second_of_the_last_request_count_as_one() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let table = [
            (ShutdownRequest::None, 0, Some(ShutdownRequest::Drain(at(0)))),
            (ShutdownRequest::Drain(at(0)), 0, None),
            (ShutdownRequest::Drain(at(0)), 999, None),
            (ShutdownRequest::Drain(at(0)), 1_000, Some(ShutdownRequest::EndDrain(at(1_000)))),
            (ShutdownRequest::EndDrain(at(1_000)), 1_999, None),
            (ShutdownRequest::EndDrain(at(1_000)), 5_000, Some(ShutdownRequest::EndDrain(at(5_000)))),
        ];
        for (stop, millis, expected) in table {
            assert_eq!(stop.after_signal(at(millis)), expected, "{stop:?}, {millis} ms");
        }
    }
}
