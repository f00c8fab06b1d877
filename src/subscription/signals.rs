//! The one listener of the process for requests to stop (L9).
//!
//! **It remembers a request.** A subscription that is added later closes at once, so no request is lost between two
//! calls of `subscribe`.
//!
//! **It closes the subscriptions from a thread of its own.** A request is then heard while a call blocks the runtime of
//! the program, and after the runtime that began to listen has ended.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, LazyLock, Mutex, Weak},
};

use tokio::time::Instant;

use crate::{
    config::timing::SIGNAL_DEBOUNCE,
    error::KinesisError,
    state::{context::SubscriptionContext, lifecycle::CloseCause},
    util::{mutex::lock, signals, watched::Watched},
};

/// What the signals so far have asked for, and when the last one that counted came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownRequest {
    None,
    Drain(Instant),
    EndDrain(Instant),
}

impl ShutdownRequest {
    /// None if a signal at this time belongs to the last request: a platform may signal both a script and its child,
    /// and the script passes its own signal on.
    fn after_signal(self, now: Instant) -> Option<Self> {
        match self {
            Self::None => Some(Self::Drain(now)),
            Self::Drain(at) | Self::EndDrain(at) if now < at + SIGNAL_DEBOUNCE => None,
            Self::Drain(_) | Self::EndDrain(_) => Some(Self::EndDrain(now)),
        }
    }

    /// A subscription that is over may still have a pipeline that runs.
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

/// Ctrl-C also ends the reader of a piped log, and a subscriber may then panic. The listener has to go on.
fn log_ignoring_panic(line: impl FnOnce()) {
    _ = catch_unwind(AssertUnwindSafe(line));
}

/// See the module.
#[derive(Debug)]
pub(crate) struct ShutdownListener {
    /// Changes only under the lock of `subscriptions`.
    request: Watched<ShutdownRequest>,
    subscriptions: Mutex<Vec<Weak<SubscriptionContext>>>,
}

impl ShutdownListener {
    pub(crate) fn new() -> Self {
        Self { request: Watched::new(ShutdownRequest::None), subscriptions: Mutex::default() }
    }

    /// The listener of the process. It hears each signal that comes after the first call has returned.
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

    /// Closes this subscription at a request to stop, also at one that has come already.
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

    /// Waits for a request to stop.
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
