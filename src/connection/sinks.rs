//! The `PublishSink`s of a connection, whose accepted records a shutdown sends (L7).

use std::{
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, Weak},
};

use futures::future::join_all;
use tokio::{
    select,
    time::{Instant, sleep_until},
};

use crate::{
    config::timing::{CLOSE_LIMIT, CLOSE_MARGIN, DEFAULT_DRAIN_TIMEOUT},
    state::context::SubscriptionContext,
    util::mutex::lock,
};

/// `Sync`, as the future of `shutdown` is.
pub(crate) type FlushFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + Sync + 'a>>;

/// What a shutdown needs of a sink.
pub(crate) trait FlushOnShutdown: fmt::Debug + Send + Sync {
    /// Whether the program has no handle left with which it could flush.
    fn is_dropped(&self) -> bool;

    /// Sends the records that were accepted so far, and waits until each is stored or has failed.
    fn send_all(&self) -> FlushFuture<'_>;

    /// Logs the records that are still unsent, if there are any.
    fn log_unsent(&self);
}

#[derive(Debug, Default)]
pub(crate) struct SinkRegistry(Mutex<Vec<Weak<dyn FlushOnShutdown>>>);

impl SinkRegistry {
    pub(crate) fn add(&self, sink: &Arc<impl FlushOnShutdown + 'static>) {
        let mut sinks = lock(&self.0);
        // Pruning only before the list grows keeps a sink for each request cheap.
        if sinks.len() == sinks.capacity() {
            sinks.retain(|known| known.strong_count() > 0);
        }
        let sink = Arc::downgrade(sink);
        sinks.push(sink);
    }

    /// Sends accepted records until the `deadline`. Unless the connection `is_closed`, the sinks that are still in use
    /// are left to the broker that closes it.
    pub(super) async fn flush_all(&self, is_closed: bool, deadline: impl Future<Output = ()> + Send) {
        let mut sinks: Vec<Arc<dyn FlushOnShutdown>> = lock(&self.0).iter().filter_map(Weak::upgrade).collect();
        sinks.retain(|sink| is_closed || sink.is_dropped());
        let sends: Vec<_> = sinks.iter().map(|sink| sink.send_all()).collect();
        select! {
            biased;
            _ = join_all(sends) => return,
            () = deadline => {}
        }
        for sink in &sinks {
            sink.log_unsent();
        }
        // The shutdown of the next clone would wait for these sinks all over again.
        lock(&self.0).retain(|known| !sinks.iter().any(|sink| known.ptr_eq(&Arc::downgrade(sink))));
    }
}

/// Waits for the deadline of a shutdown that has `begun` to close these subscriptions: the last of theirs (L9).
pub(super) async fn wait_for_deadline(subscriptions: &[Arc<SubscriptionContext>], started_at: Instant) {
    if subscriptions.is_empty() {
        sleep_until(started_at + DEFAULT_DRAIN_TIMEOUT + CLOSE_MARGIN).await;
    }
    for context in subscriptions {
        let lifecycle = &context.lifecycle;
        let mut drain_end = started_at + context.settings.drain_timeout;
        // A signal has usually begun the close before the shutdown. A close that is long over sets no deadline.
        if let Some(request) = lifecycle.close_request().filter(|request| started_at <= request.deadline + CLOSE_LIMIT)
        {
            // A second signal brings the end of the drain forward.
            lifecycle.wait_request_deadline().await;
            drain_end = lifecycle.close_request().map_or(drain_end, |request| request.deadline);
            // Only a signal shows that the close and the shutdown belong to one stop.
            if !request.is_signal {
                drain_end = drain_end.max(started_at);
            }
        }
        sleep_until(drain_end + CLOSE_MARGIN).await;
    }
}
