//! Tracks the `PublishSink`s of a connection, so that a shutdown can send the records that they have accepted (L7).

use std::{
    collections::BTreeMap,
    fmt, mem,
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
    engine::state::context::SubscriptionContext,
    error::KinesisError,
    util::mutex::lock,
};

/// The future of a sink's flush. It must be `Sync`, because the future of `shutdown` is.
pub(crate) type FlushFuture<'a> = Pin<Box<dyn Future<Output = ()> + Send + Sync + 'a>>;

pub(crate) trait FlushOnShutdown: fmt::Debug + Send + Sync {
    /// Returns whether the program has dropped the sink, and so can no longer flush it.
    fn is_dropped(&self) -> bool;

    /// Sends the records accepted so far, and waits until each is stored or has failed.
    fn send_all(&self) -> FlushFuture<'_>;

    /// Logs the records that are still unsent, and [counts](SinkRegistry::count_lost) those that are lost if the
    /// program exits now.
    fn report_unsent(&self);

    /// Counts the failures that no handle has returned yet as lost. A later call of a handle still returns them.
    fn count_failures(&self);
}

#[derive(Debug, Default)]
pub(crate) struct SinkRegistry {
    sinks: Mutex<Vec<Weak<dyn FlushOnShutdown>>>,
    lost: Mutex<BTreeMap<Arc<str>, LostRecords>>,
}

/// The accepted records of one stream that were not stored, and that no call has reported.
#[derive(Debug, Default)]
struct LostRecords {
    count: u64,
    first_cause: Option<KinesisError>,
}

impl SinkRegistry {
    /// Registers a sink for flushing at shutdown, without keeping it alive.
    pub(crate) fn add(&self, sink: &Arc<impl FlushOnShutdown + 'static>) {
        let mut sinks = lock(&self.sinks);
        // Prune dead entries only when the `Vec` would grow, so that creating a sink per request stays cheap.
        if sinks.len() == sinks.capacity() {
            sinks.retain(|known| known.strong_count() > 0);
        }
        let sink = Arc::downgrade(sink);
        sinks.push(sink);
    }

    /// Records that no call will report the loss of these `records`, so that the next shutdown does.
    pub(crate) fn count_lost(&self, stream: &Arc<str>, records: u64, cause: Option<&KinesisError>) {
        let mut lost = lock(&self.lost);
        let LostRecords { count, first_cause } = lost.entry(Arc::clone(stream)).or_default();
        *count += records;
        if first_cause.is_none() {
            *first_cause = cause.cloned();
        }
    }

    /// Sends the records that the sinks have accepted, until `deadline` completes. Fails if any record is unsent by
    /// then, or has failed without any call reporting that.
    ///
    /// `is_closed` says whether the connection has closed. If it has not, only dropped sinks are flushed, and sinks
    /// that are still in use are left to the broker that closes the connection.
    pub(super) async fn flush_all(
        &self,
        is_closed: bool,
        deadline: impl Future<Output = ()> + Send,
    ) -> Result<(), KinesisError> {
        let mut sinks: Vec<Arc<dyn FlushOnShutdown>> = lock(&self.sinks).iter().filter_map(Weak::upgrade).collect();
        sinks.retain(|sink| is_closed || sink.is_dropped());
        let sends: Vec<_> = sinks.iter().map(|sink| sink.send_all()).collect();
        select! {
            biased;
            _ = join_all(sends) => {}
            () = deadline => {
                for sink in &sinks {
                    sink.report_unsent();
                }
                // Unregister these sinks, or the shutdown of the next clone would wait for them again.
                lock(&self.sinks).retain(|known| !sinks.iter().any(|sink| known.ptr_eq(&Arc::downgrade(sink))));
            }
        }
        for sink in &sinks {
            sink.count_failures();
        }
        let first = mem::take(&mut *lock(&self.lost)).pop_first();
        first.map_or(Ok(()), |(stream, LostRecords { count, first_cause })| {
            Err(KinesisError::Unpublished { stream, records: count, source: first_cause.map(Arc::new) })
        })
    }
}

/// Waits until the deadline of a shutdown that started to close `subscriptions` at `started_at`. This is the latest of
/// their close deadlines (L9), or is based on the default drain timeout if there are no subscriptions. This deadline
/// limits how long the shutdown waits for `PublishSink`s to send their records.
pub(super) async fn wait_for_deadline(subscriptions: &[Arc<SubscriptionContext>], started_at: Instant) {
    if subscriptions.is_empty() {
        sleep_until(started_at + DEFAULT_DRAIN_TIMEOUT + CLOSE_MARGIN).await;
    }
    for context in subscriptions {
        let lifecycle = &context.lifecycle;
        let mut drain_end = started_at + context.settings.drain_timeout;
        // A signal usually starts the close before `shutdown` is called, and the deadline of that close then applies.
        // Ignore a close that ended long ago.
        if let Some(request) = lifecycle.close_request().filter(|request| started_at <= request.deadline + CLOSE_LIMIT)
        {
            // A second signal can end the drain early, so read the deadline again after the wait.
            lifecycle.wait_request_deadline().await;
            drain_end = lifecycle.close_request().map_or(drain_end, |request| request.deadline);
            // Only a signal shows that the close and the shutdown are part of the same stop. After any other close, the
            // sinks get at least `CLOSE_MARGIN` from the start of the shutdown.
            if !request.is_signal {
                drain_end = drain_end.max(started_at);
            }
        }
        sleep_until(drain_end + CLOSE_MARGIN).await;
    }
}
