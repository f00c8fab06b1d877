//! The `process_chunks` adapter, which ends a pipeline. It calls a handler for each chunk, and settles the rows
//! according to the handler's result (B17).
//!
//! [`ProcessChunks`] moves chunks from a [`ChunkBuffer`] to a [`ChunkWriter`], and decides when the pipeline ends.

use std::{
    fmt,
    ops::DerefMut,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::Stream;
use pin_project::pin_project;
use tokio::time::Instant;

use super::{
    batch_failures::{BatchFailures, interpret},
    chunk_writer::{ChunkWriter, WriterEvent},
    handler_call::Handler,
};
use crate::{
    adapters::{
        batches::batch::Batch,
        chunks::{TryChunksTimeout, buffer::ChunkBuffer},
        ending::{Calls, Ending},
    },
    config::timing::MAX_CHUNK_PROBE_RECORDS,
    delivery::{
        Delivery,
        step::{EndingNeeds, StepInput},
    },
    error::{KinesisError, function::FunctionError},
    util::{timer::Timer, yielding::YieldPoint},
};

impl<S, T, E> TryChunksTimeout<S, Delivery<T>, E>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
{
    /// Calls `handler` for one chunk at a time, and settles the rows according to its result. A chunk can have rows
    /// from any shards, and from merged subscriptions. During a call, the upstream steps keep running and the next
    /// chunk fills.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn look_up(quake: Delivery) -> anyhow::Result<Delivery<String>> { Ok(quake.map(|_| String::new())) }
    /// # async fn insert(rows: &Batch<String>) -> anyhow::Result<()> { Ok(()) }
    ///
    /// async fn archive(quakes: Subscription) -> anyhow::Result<()> {
    ///     quakes
    ///         .map(async |quake| look_up(quake?).await)
    ///         .buffer_unordered(64)
    ///         .try_chunks_timeout(500, Duration::from_millis(50))
    ///         .process_chunks(async |rows| insert(&rows).await)
    ///         .timeout(Duration::from_secs(30))
    ///         .await
    /// }
    /// ```
    ///
    /// The handler and its results work as in [`process`](crate::Batches::process):
    ///
    /// | the handler returns | what happens |
    /// |---|---|
    /// | `Ok(())` | all rows are acknowledged |
    /// | `Ok` with [`BatchFailures`] | the listed rows are retried or rejected, and the other rows are acknowledged |
    /// | [`HandlerError::unavailable`](crate::HandlerError::unavailable) | delivery pauses until a call succeeds, and no attempt is used |
    /// | [`HandlerError::overloaded`](crate::HandlerError::overloaded) | the rows get another call after a backoff, in smaller calls if needed, and no attempt is used |
    /// | any other error | the chunk is halved until the failing row is alone, and only that row uses an attempt |
    ///
    /// A row that has failed alone is redelivered through the earlier steps, and gets a call of its own. After
    /// [`max_attempts`](crate::KinesisStream::max_attempts), it becomes a
    /// [dead letter](crate::KinesisStream::dead_letter). Each call should write all its rows or none, because the rows
    /// of a failed call are written again.
    ///
    /// All shards share a single call. Failed rows keep it for a second at a time, or for one slow call, and new chunks
    /// then get as much time. A refusal as overloaded slows all shards down, unless the sink refuses a chunk for 10 s:
    /// the other shards then go on without it.
    ///
    /// # Order
    ///
    /// Later rows can overtake the rows of a failed call. Behind [`resequence`](crate::DeliveryStreamExt::resequence),
    /// they cannot: a failed row is retried in place, and the later rows of its shard wait until it has succeeded or is
    /// set aside, as with [`in_order`](crate::adapters::Process::in_order). Other shards continue.
    ///
    /// # Blocking calls
    ///
    /// The handler runs in the same task as the upstream steps, so move a blocking write to `spawn_blocking`. To share
    /// a connection between calls, keep it in a `tokio::sync::Mutex`.
    ///
    /// # When a shard leaves or is paused
    ///
    /// At a close or a hand-over, the open chunk is flushed, and the handler is still called for the delivered rows.
    /// Rows that would have to wait for a backoff or delay are left to the next owner instead. A close cancels a call
    /// that outlasts [`drain_timeout`](crate::KinesisStream::drain_timeout), and the future completes. If `take_until`
    /// or `take_while` ends the source of an unbounded read, the call is cancelled and the future completes once no
    /// call has succeeded for `drain_timeout`.
    ///
    /// The rows of a [paused](crate::Pauser) shard, or of a shard whose lease is in doubt, wait while the other rows
    /// continue.
    ///
    /// # Errors
    ///
    /// Returns the first error from the source. The handler is first called for the rows that preceded the error, for
    /// at most `drain_timeout`. If the error carries a record, that record stays unsettled, and is delivered again
    /// after a restart. If the rows come through a channel, the error also closes the subscriptions.
    ///
    /// The future completes only once a subscription that it owns has closed. It then fails as
    /// [`handle`](crate::DeliveryStreamExt::handle) does: for a [job](crate::KinesisStream::stop_at_tip) that has not
    /// processed its whole range, a subscription that has failed, or a last checkpoint that may not be stored.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels the running call, and drops the source and the waiting rows. No record is
    /// acknowledged by this, even inside [`ack_on_drop`](crate::ack_on_drop), and no attempt is used.
    ///
    /// # Panics
    ///
    /// Polling panics outside of a tokio runtime. A panic of the handler is treated as in
    /// [`process`](crate::Batches::process).
    pub fn process_chunks<R, X, Kind, F, Fut>(self, handler: F) -> ProcessChunks<S, T, E, F, Fut>
    where
        F: FnMut(Arc<Batch<T>>) -> Fut,
        Fut: Future<Output = Result<R, X>>,
        R: Into<BatchFailures>,
        X: FunctionError<Kind>,
        E: From<KinesisError>,
    {
        let needs =
            EndingNeeds { stops_probes: true, max_probe_records: MAX_CHUNK_PROBE_RECORDS, ..EndingNeeds::default() };
        let (source, buffer) = self.into_buffer(needs);
        let writer = ChunkWriter::new(Handler::new(handler, interpret), &buffer);
        ProcessChunks(Ending::new(ChunkHandlerCalls { source, writer, buffer, timer: Timer::default() }))
    }
}

/// The future returned by [`process_chunks`](TryChunksTimeout::process_chunks). It is `Send` if the source, the handler
/// and its futures are.
#[must_use = "futures do nothing unless you `.await` or poll them"]
#[pin_project]
pub struct ProcessChunks<S, T, E, F, Fut: Future>(#[pin] Ending<ChunkHandlerCalls<S, T, E, F, Fut>, E>);

#[pin_project(project = PinnedProcessChunks)]
struct ChunkHandlerCalls<S, T, E, F, Fut: Future> {
    // Declared first so that it is dropped first. Once the subscription is gone, a panic uses no attempt of the rows.
    #[pin]
    source: S,
    writer: ChunkWriter<T, F, Fut>,
    buffer: ChunkBuffer<Delivery<T>, E>,
    timer: Timer,
}

impl<S, T, E, F, Fut: Future> ProcessChunks<S, T, E, F, Fut> {
    /// Sets how long a single call may take. There is no limit by default.
    ///
    /// A call that exceeds the limit is cancelled, and its chunk is halved as after an error. For a row that times out
    /// alone, the rule of [`Handle::timeout`](crate::adapters::Handle::timeout) applies: the row's last attempt counts
    /// only once the sink is known to work.
    ///
    /// Nothing can cancel a blocking write. If such a write still holds the batch at the timeout, the next call waits
    /// until the write has dropped it.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// use kinesis_stream::prelude::*;
    /// # async fn insert(rows: &Batch) -> std::io::Result<()> { Ok(()) }
    ///
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     let chunks = quakes.try_chunks_timeout(500, Duration::from_millis(50));
    ///     chunks.process_chunks(async |rows| insert(&rows).await).timeout(Duration::from_secs(30)).await
    /// }
    /// ```
    pub fn timeout(mut self, timeout: Duration) -> Self {
        if let Some(ChunkHandlerCalls { writer, buffer, .. }) = &mut self.0.calls {
            writer.calls.handler.timeout = Some(timeout);
            buffer.input.drain_policy.call_timeout = Some(timeout);
        }
        self
    }
}

impl<S, T, E, F, Fut> Calls<E> for ChunkHandlerCalls<S, T, E, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Arc<Batch<T>>) -> Fut,
    Fut: Future,
{
    fn input(self: Pin<&mut Self>) -> impl DerefMut<Target = StepInput> {
        &mut self.project().buffer.input
    }

    fn poll_calls(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        let mut this = self.project();
        let polled = this.poll_phases(cx);
        this.buffer.input.set_saturated(this.writer.is_busy());
        polled.map(|()| this.buffer.take_failure())
    }
}

impl<S, T, E, F, Fut> PinnedProcessChunks<'_, S, T, E, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Arc<Batch<T>>) -> Fut,
    Fut: Future,
{
    /// Runs the numbered phases below, and repeats them as long as they make progress. Returns `Ready` once the step
    /// has to end.
    fn poll_phases(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut yield_point = YieldPoint::within_poll();
        loop {
            ready!(yield_point.poll_proceed(cx));
            // 1. Check the deadline of a close first, because polling a call that blocks its thread would delay it
            //    (L9).
            if self.writer.is_busy() && self.buffer.input.is_drain_expired() {
                return self.buffer.input.poll_drain_expired(true, cx);
            }
            // 2. A finished call frees the writer for the next chunk, and its acks let the shards deliver more records.
            let has_progressed = self.poll_writer(cx);
            // 3. Poll the source even during a call, so that upstream calls keep running (B11).
            ready!(self.poll_source(&mut yield_point, cx));
            // 4. A drain waits for calls, but not for backoffs. If the subscription holds no lease, no shard drains,
            //    and a close is visible only as the end of the input.
            let is_draining = self.buffer.input.poll_drain(cx).is_some();
            if is_draining || self.buffer.input.has_ended || self.buffer.has_failed() {
                self.writer.skip_waits(self.buffer, is_draining, Instant::now());
            }
            // 5. An idle writer starts its next call. After an error, the step waits for no retry and no shard.
            if !self.writer.is_busy() {
                match self.writer.poll_start(self.buffer, cx) {
                    Poll::Ready(Some(())) => continue,
                    Poll::Ready(None) if self.writer.has_work() => {}
                    Poll::Ready(None) if self.buffer.has_failed() || !self.writer.has_blocked_rows() => {
                        return Poll::Ready(());
                    }
                    Poll::Ready(None) | Poll::Pending => {}
                }
            }
            // 6. Check the deadline in every round, because a sink that fails immediately always counts as progress
            //    here.
            let is_busy = self.writer.has_work() || self.writer.has_blocked_rows();
            let wait = self.buffer.input.wait_for_batches(is_busy, &*self.source);
            if self.buffer.input.poll_deadlines(wait, self.writer.is_busy(), None, cx).is_ready() {
                return Poll::Ready(());
            }
            let is_due = self.writer.due_at(Instant::now()).is_some_and(|at| self.timer.poll(at, cx).is_ready());
            if !is_due && !has_progressed {
                return Poll::Pending;
            }
        }
    }

    /// Polls the writer's running call or delay, reports the call's state to the watchdog, and requeues the parts that
    /// are due. Returns whether the call or delay has ended.
    fn poll_writer(&mut self, cx: &mut Context<'_>) -> bool {
        let polled = self.writer.poll_progress(cx);
        if let Poll::Ready(WriterEvent::CallSucceeded | WriterEvent::CallFailed) = polled {
            self.buffer.input.watch_chunk_call(None);
        }
        if polled == Poll::Ready(WriterEvent::CallSucceeded) {
            self.buffer.input.no_progress.reset();
        }
        self.buffer.input.watch_chunk_call(self.writer.pending_call_limit());
        self.writer.requeue_due_parts(self.buffer, Instant::now());
        polled.is_ready()
    }

    /// Fills the buffer from the source, and records the time of the source's first error. Returns `Pending` only to
    /// yield to other tasks.
    fn poll_source(&mut self, yield_point: &mut YieldPoint, cx: &mut Context<'_>) -> Poll<()> {
        let has_waiting_rows =
            self.writer.has_blocked_rows() || self.writer.has_retries() || self.buffer.has_ready_chunk();
        self.buffer.set_busy(self.writer.has_work() || has_waiting_rows);
        // If the rows come through a channel, the input has no other way to discover their subscription.
        let register_row = |row: &Delivery<T>, input: &mut StepInput| input.on_item(row.handle());
        let filled = self.buffer.poll_fill(self.source.as_mut(), register_row, yield_point, cx);
        if self.buffer.has_failed() {
            self.buffer.input.on_error();
            self.buffer.input.close_behind_channel();
        }
        filled
    }
}

impl<S, T, E, F, Fut> Future for ProcessChunks<S, T, E, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Arc<Batch<T>>) -> Fut,
    Fut: Future,
    E: From<KinesisError>,
{
    type Output = Result<(), E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.project().0.poll(cx)
    }
}

impl<S: fmt::Debug, T, E, F, Fut: Future> fmt::Debug for ProcessChunks<S, T, E, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let calls = self.0.calls.as_ref();
        f.debug_struct("ProcessChunks")
            .field("source", &calls.map(|calls| &calls.source))
            .field("timeout", &calls.and_then(|calls| calls.writer.calls.handler.timeout))
            .finish_non_exhaustive()
    }
}
