//! The state that all handles of a sink share with its sender task.
//!
//! **A record reserves capacity, in bytes, until it is settled** (see `admission`). If there is no capacity, the record
//! itself is queued in this state, in order. So it is sent later without any future or handle being polled.
//!
//! Each record's completion is notified exactly once, even if the sender task is dropped with its runtime.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures::FutureExt;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{admission::AdmissionWaitId, error::PublishError, prepared::PreparedRecord, stats::PublishStats};
use crate::{
    client::kinesis::Service,
    delivery::relayed::keep_read_open,
    engine::connection::{
        Connection,
        sinks::{FlushFuture, FlushOnShutdown},
    },
    error::{KinesisError, chain::ErrorChain},
    publishing::{
        completion::Completion,
        options::PublishTo,
        record::{Outgoing, Published},
        shared::state::SinkState,
        unreported::HandleId,
    },
    util::{mutex::lock, on_drop::OnDrop, watched::Watched},
};

mod flush;
mod sender_side;
mod state;

pub(super) use crate::publishing::shared::{
    flush::{FailureClaim, SinkFlush},
    sender_side::SenderStep,
};

/// The core of a sink, shared by its handles and its sender: the locked [`SinkState`], and the signals that wake them.
pub(super) struct SinkShared {
    pub(super) stream: Arc<str>,
    pub(super) connection: Arc<Connection>,
    state: Mutex<SinkState>,
    /// The service client, cached at the first record so that accepted records are sent even if the connection closes.
    pub(super) service: OnceLock<Arc<dyn Service>>,
    /// Wakes the sender when there may be something to send.
    sender_notify: Notify,
    /// The serial before which all records are settled. Modifying it wakes flushes, and submitters that wait for
    /// capacity. Never modify it while holding the lock of `state`, because the waiters take that lock.
    settled_watermark: Watched<u64>,
    /// The number of failures that were only logged, because no handle was left to return them.
    unreported_count: AtomicU64,
    /// Whether a shutdown has already counted all unsent records as lost.
    is_written_off: AtomicBool,
}

pub(super) struct Submitted {
    /// Set if the record is waiting for capacity.
    pub(super) wait_id: Option<AdmissionWaitId>,
    /// Whether [`SinkShared::take_failure`] may return a failure for the submitting handle.
    pub(super) has_failures: bool,
}

impl SinkShared {
    /// Validates the settings in `to`, and creates the state that a sink's handles share with its sender. This does not
    /// start the sender.
    pub(super) fn new(connection: Arc<Connection>, to: PublishTo) -> Result<Self, KinesisError> {
        let (name, rules, bytes) = to.validate()?;
        let stream: Arc<str> = name.into();
        Ok(Self {
            state: Mutex::new(SinkState::new(Arc::clone(&stream), rules, bytes)),
            stream,
            connection,
            service: OnceLock::new(),
            sender_notify: Notify::new(),
            settled_watermark: Watched::new(0),
            unreported_count: AtomicU64::new(0),
            is_written_off: AtomicBool::new(false),
        })
    }

    /// Validates a record and adds it to the sink. If there is no capacity, the record is queued: see
    /// [`wait_for_admission`](Self::wait_for_admission).
    ///
    /// Returns the record in the error if it is invalid, the broker is not connected, or the sender has stopped. An
    /// invalid record whose delivery becomes a dead letter is not an error.
    #[inline]
    pub(super) fn submit(
        &self,
        record: Outgoing,
        mut completion: Completion,
        handle: HandleId,
    ) -> Result<Submitted, PublishError> {
        completion.detach();
        // Only a plain record is copied under the lock, into a recycled buffer. Any other record is prepared here,
        // before the lock is taken.
        let prepared = match (!PreparedRecord::is_plain(&record)).then(|| PreparedRecord::new(&record)).transpose() {
            Ok(prepared) => prepared,
            Err(cause) => {
                let refused = PublishError::new(record, 0, cause);
                return completion.fail(refused).map(|()| Submitted { wait_id: None, has_failures: true });
            }
        };
        let (connected, now) = (self.ensure_connected(), Instant::now());
        let mut state = lock(&self.state);
        if connected.is_err() || state.is_sender_stopped {
            drop(state);
            completion.give_back();
            return Err(PublishError::new(record, 0, connected.err().unwrap_or_else(|| self.interrupted_error())));
        }
        let mut item = state.record_pool.take();
        match prepared {
            Some(prepared) => item.record = prepared,
            None => item.record.copy_from(&record),
        }
        item.wants_receipt = matches!(completion, Completion::Caller(_));
        item.context.completion = completion;
        item.context.handle = handle;
        item.context.open_read = item.context.acker().and_then(keep_read_open);
        let (wait_id, should_wake_sender) = state.submit(item, now);
        let has_failures = !state.failures.is_empty() || state.failures.has_copy(handle);
        drop(state);
        if should_wake_sender {
            self.sender_notify.notify_one();
        }
        Ok(Submitted { wait_id, has_failures })
    }

    fn state(&self) -> MutexGuard<'_, SinkState> {
        lock(&self.state)
    }

    /// Returns an error if the broker is not connected or was shut down. Caches the service client on first use.
    #[inline]
    fn ensure_connected(&self) -> Result<(), KinesisError> {
        if self.service.get().is_none() || self.connection.is_closed() {
            let service = self.connection.service(&self.stream)?;
            self.service.get_or_init(|| service);
        }
        Ok(())
    }

    /// Waits until a queued record is no longer waiting for capacity. This is the backpressure that keeps a producer
    /// from exhausting memory.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the record stays in the queue.
    pub(super) async fn wait_for_admission(&self, wait_id: AdmissionWaitId) {
        self.settled_watermark.wait_for(|_| (!self.state().admission.is_waiting(wait_id)).then_some(())).await;
    }

    /// Submits a record immediately, and returns a future for its result.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future withdraws the record if it is still waiting for capacity. Otherwise the record is sent.
    pub(super) fn publish(
        &self,
        record: Outgoing,
    ) -> Result<impl Future<Output = Result<Published, PublishError>>, PublishError> {
        let (caller, outcome) = oneshot::channel();
        let wait_id = self.submit(record, Completion::Caller(caller), HandleId::default())?.wait_id;
        let withdraw_guard = wait_id.map(|wait_id| OnDrop(move || self.withdraw(wait_id)));
        Ok(outcome.map(|outcome| {
            drop(withdraw_guard);
            outcome.expect("the sender resolves every record, also when it is dropped")
        }))
    }

    /// Withdraws the record of a dropped `publish` future, if it is still waiting for capacity.
    fn withdraw(&self, wait_id: AdmissionWaitId) {
        let withdrawn = self.state().withdraw(wait_id, Instant::now());
        if withdrawn.is_some() {
            // The records queued behind the withdrawn record may have been admitted, so wake the sender and the
            // waiters.
            self.sender_notify.notify_one();
            self.settled_watermark.modify(|_| ());
        }
    }

    /// Wakes the sender to send all accepted records without lingering. Returns the serial that the next record will
    /// get.
    fn skip_linger(&self) -> u64 {
        let end_serial = self.state().accumulator.skip_linger();
        self.sender_notify.notify_one();
        end_serial
    }

    /// Waits until all records submitted so far are settled, or are relayed records that are held back for a lease
    /// renewal or a redelivery. It first waits for them to get capacity, and then ends their linger.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: sending continues.
    async fn flush_queued(&self) {
        let end_wait_serial = self.state().admission.next_serial();
        let is_admitted = || self.state().admission.first_waiting_serial() >= end_wait_serial;
        self.settled_watermark.wait_for(|_| is_admitted().then_some(())).await;
        let end_serial = self.skip_linger();
        self.settled_watermark.wait_for(|settled| (*settled >= end_serial).then_some(())).await;
    }

    pub(super) fn take_failure(&self, handle: HandleId) -> Option<PublishError> {
        self.state().failures.take(handle)
    }

    /// Discards the copy of a failure that was kept for `handle`. Called when the handle is dropped.
    pub(super) fn forget_handle(&self, handle: HandleId) {
        self.state().failures.forget_handle(handle);
    }

    /// Marks the sink as closed, once its last handle is dropped or `publish_all` has submitted all records. The sender
    /// sends the remaining records without lingering and then stops. Failures that were not reported yet are logged.
    pub(super) fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        state.accumulator.skip_linger();
        let unreported = state.failures.take_all();
        drop(state);
        self.sender_notify.notify_one();
        self.log_unreported(unreported);
    }

    pub(super) fn stats(&self) -> PublishStats {
        self.state().stats(Instant::now())
    }

    /// Counts a failure that nobody can receive, unless a shutdown has already counted its record as unsent.
    fn count_late_loss(&self, failure: &PublishError) {
        if !self.is_written_off.load(Ordering::Relaxed) {
            self.count_lost(failure);
        }
    }

    fn count_lost(&self, failure: &PublishError) {
        if !failure.is_given_back() {
            self.connection.sinks.count_lost(&self.stream, 1, Some(failure.cause()));
        }
    }

    fn interrupted_error(&self) -> KinesisError {
        KinesisError::Interrupted { stream: Arc::clone(&self.stream) }
    }

    /// Logs failures that no handle is left to report, and leaves them for the shutdown to return. Only the first is
    /// logged as a warning, because an outage fails thousands of records.
    fn log_unreported(&self, failures: impl IntoIterator<Item = PublishError>) {
        for failure in failures {
            self.count_late_loss(&failure);
            let (stream, error) = (&self.stream, ErrorChain(&failure));
            if self.unreported_count.fetch_add(1, Ordering::Relaxed) == 0 {
                tracing::warn!(%stream, %error, "a record was not published, and its sink is dropped");
            } else {
                tracing::debug!(%stream, %error, "another record of a dropped sink was not published");
            }
        }
    }
}

impl FlushOnShutdown for SinkShared {
    fn is_dropped(&self) -> bool {
        self.state().is_closed
    }

    fn send_all(&self) -> FlushFuture<'_> {
        Box::pin(SinkFlush::CLOSE.run(self, None))
    }

    /// Logs the records that are still unpublished when a shutdown reaches its deadline. Relayed records that the next
    /// start reads again get a warning. The other records get an error, because they are lost if the program exits.
    fn report_unsent(&self) {
        self.is_written_off.store(true, Ordering::Relaxed);
        let state = self.state();
        let PublishStats { in_flight, waiting, .. } = state.stats(Instant::now());
        let relayed = state.relays.resumable_count() as u64;
        drop(state);
        let records = (in_flight + waiting as u64).saturating_sub(relayed);
        if records > 0 {
            self.connection.sinks.count_lost(&self.stream, records, None);
            tracing::error!(
                stream = %self.stream, records,
                "the shutdown ends with unpublished records: they are lost if the program ends now. To wait for them, \
                 call `close` on the `PublishSink` or on a clone of it before `shutdown`"
            );
        }
        if relayed > 0 {
            tracing::warn!(
                stream = %self.stream, records = relayed,
                "the shutdown ends before relayed records are published: the next start relays them"
            );
        }
    }

    fn count_failures(&self) {
        self.state().failures.iter().for_each(|failure| self.count_lost(failure));
    }
}

impl Drop for SinkShared {
    /// Logs the total number of failures that no handle was left to return, because only the first was logged as a
    /// warning.
    fn drop(&mut self) {
        let records = *self.unreported_count.get_mut();
        if records > 1 {
            tracing::warn!(stream = %self.stream, records, "a dropped sink has ended with unpublished records");
        }
    }
}

impl fmt::Debug for SinkShared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkShared").field("stream", &self.stream).finish_non_exhaustive()
    }
}
