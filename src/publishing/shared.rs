//! The state that all handles of a sink share with its sender.
//!
//! **A record holds its room, in bytes, until it is settled** (`admission`). While there is no room for a record, the
//! record itself waits in this state, in order. So nobody has to poll anything for it to be sent.
//!
//! Each record's completion is notified exactly once, also if the task is dropped with its runtime.

use std::{
    fmt,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::FutureExt;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{admission::AdmissionWaitId, error::PublishError, prepared::PreparedRecord, stats::PublishStats};
use crate::{
    connection::{
        Connection,
        sinks::{FlushFuture, FlushOnShutdown},
    },
    error::{KinesisError, chain::ErrorChain},
    kinesis::Service,
    publishing::{
        completion::Completion,
        options::PublishTo,
        record::{Outgoing, Published},
        shared::state::SinkState,
        unreported::HandleId,
    },
    util::{mutex::lock, watched::Watched},
};

mod flush;
mod sender_side;
mod state;

pub(super) use crate::publishing::shared::{
    flush::{FailureClaim, SinkFlush},
    sender_side::SenderStep,
};

/// See the module.
pub(super) struct SinkShared {
    pub(super) stream: Arc<str>,
    pub(super) connection: Arc<Connection>,
    state: Mutex<SinkState>,
    /// The service of the first record: accepted records are sent even if the connection closes meanwhile.
    service: OnceLock<Arc<dyn Service>>,
    /// Wakes the sender: there may be something to send.
    sender_notify: Notify,
    /// Wakes flushes and senders that wait for room. Everything before this ticket is settled. No code changes it while
    /// it holds the lock of the state, because those who wait take that lock.
    settled_watermark: Watched<u64>,
    /// How many failed records no handle was left to report.
    unreported_count: AtomicU64,
}

/// A record that the sink took.
pub(super) struct Submitted {
    /// It has no room yet.
    pub(super) wait_id: Option<AdmissionWaitId>,
    /// Whether [`SinkShared::take_failure`] may have one.
    pub(super) has_failures: bool,
}

impl SinkShared {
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
        })
    }

    /// Takes a record, or returns it with the cause. If there is no room for it, the record waits: see
    /// [`admitted`](Self::wait_for_admission).
    #[inline]
    pub(super) fn submit(
        &self,
        record: Outgoing,
        mut completion: Completion,
        handle: HandleId,
    ) -> Result<Submitted, PublishError> {
        completion.detach();
        // Only a plain record is copied under the lock, into the memory that an earlier one left.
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

    /// Whether the connection takes another record.
    #[inline]
    fn ensure_connected(&self) -> Result<(), KinesisError> {
        if self.service.get().is_none() || self.connection.is_closed() {
            let service = self.connection.service(&self.stream)?;
            self.service.get_or_init(|| service);
        }
        Ok(())
    }

    /// Waits until a record has room. Without this wait a sender could fill the memory.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: the record stays where it is.
    pub(super) async fn wait_for_admission(&self, wait_id: AdmissionWaitId) {
        self.settled_watermark.wait_for(|_| (!self.state().admission.is_waiting(wait_id)).then_some(())).await;
    }

    /// Takes a record at once, and returns the wait for its result.
    ///
    /// # Cancel safety
    ///
    /// A dropped future takes its record back if the record still waits for room. Otherwise the record is sent.
    pub(super) fn publish(
        &self,
        record: Outgoing,
    ) -> Result<impl Future<Output = Result<Published, PublishError>>, PublishError> {
        let (caller, outcome) = oneshot::channel();
        let wait_id = self.submit(record, Completion::Caller(caller), HandleId::default())?.wait_id;
        let withdraw_guard = wait_id.map(|wait_id| WithdrawOnDrop { shared: self, wait_id });
        Ok(outcome.map(|outcome| {
            drop(withdraw_guard);
            outcome.expect("the sender resolves every record, also when it is dropped")
        }))
    }

    /// Sends all accepted records without lingering.
    fn skip_linger(&self) -> u64 {
        let end_serial = self.state().accumulator.skip_linger();
        self.sender_notify.notify_one();
        end_serial
    }

    /// Waits until all records submitted so far are settled, or are held back.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: sending continues.
    async fn flush_queued(&self) {
        let submitted = self.state().admission.next_serial();
        let is_admitted = || self.state().admission.first_waiting_serial() >= submitted;
        self.settled_watermark.wait_for(|_| is_admitted().then_some(())).await;
        let end_serial = self.skip_linger();
        self.settled_watermark.wait_for(|settled| (*settled >= end_serial).then_some(())).await;
    }

    /// The next failure that this handle has to report.
    pub(super) fn take_failure(&self, handle: HandleId) -> Option<PublishError> {
        self.state().failures.take(handle)
    }

    /// Discards what was kept for a handle that is dropped.
    pub(super) fn forget_handle(&self, handle: HandleId) {
        self.state().failures.forget_handle(handle);
    }

    /// The last handle is gone.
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

    fn interrupted_error(&self) -> KinesisError {
        KinesisError::Interrupted { stream: Arc::clone(&self.stream) }
    }

    /// Logs failures that no handle can report. Only the first is a warning: an outage fails thousands of records.
    fn log_unreported(&self, failures: impl IntoIterator<Item = PublishError>) {
        for failure in failures {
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

    fn log_unsent(&self) {
        let state = self.state();
        let PublishStats { in_flight, waiting, .. } = state.stats(Instant::now());
        let relayed = state.relays.resumable_count() as u64;
        drop(state);
        let records = (in_flight + waiting as u64).saturating_sub(relayed);
        if records > 0 {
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
}

impl Drop for SinkShared {
    fn drop(&mut self) {
        let records = *self.unreported_count.get_mut();
        if records > 1 {
            tracing::warn!(stream = %self.stream, records, "a dropped sink has ended with unpublished records");
        }
    }
}

/// Takes a record back that still waits for room when its future is dropped.
struct WithdrawOnDrop<'a> {
    shared: &'a SinkShared,
    wait_id: AdmissionWaitId,
}

impl Drop for WithdrawOnDrop<'_> {
    fn drop(&mut self) {
        let withdrawn = self.shared.state().withdraw(self.wait_id, Instant::now());
        if withdrawn.is_some() {
            // The records behind it may have room now.
            self.shared.sender_notify.notify_one();
            self.shared.settled_watermark.modify(|_| ());
        }
    }
}

impl fmt::Debug for SinkShared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SinkShared").field("stream", &self.stream).finish_non_exhaustive()
    }
}
