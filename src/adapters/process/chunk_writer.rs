//! Runs the handler calls of `process_chunks`, for one chunk at a time (B17).
//!
//! [`SubBatches`] halves the chunk, sizes its calls and settles its rows, as it does for a batch of `process`.

use std::{
    collections::VecDeque,
    fmt::Display,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    batch_failures::HandlerResponse,
    batch_overload::SinkCapacity,
    halving::HalvingThrottle,
    handler_call::{FinishedCall, HandlerCall},
    part_retries::PartRetries,
    shard_gate::ShardGate,
    sub_batches::{SubBatchStep, SubBatches},
};
use crate::{
    adapters::{batches::batch::Batch, chunks::buffer::ChunkBuffer},
    delivery::{
        Delivery,
        step::{CallLimit, RecordKey, StepEvent, StepId, poll_scope},
    },
};

/// The maximum number of rows that are remembered as having timed out alone. The list needs a bound because a row that
/// exhausts its attempts never returns to be removed.
const MAX_TIMED_OUT_ROWS: usize = 64;

/// The state of the work on the current chunk.
enum WriterState<T, Fut> {
    Idle,
    Calling(Pin<Box<HandlerCall<T, Fut>>>),
    /// The chunk is waiting because the sink is overloaded, halving is throttled, or another task still holds the rows
    /// of the last call.
    Delayed {
        sub_batches: Box<SubBatches<T>>,
        until: Instant,
    },
}

/// The event that a poll of a [`ChunkWriter`] has observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterEvent {
    CallSucceeded,
    CallFailed,
    DelayElapsed,
}

/// Calls the handler for the current chunk, and keeps the state that carries over to later chunks, such as retries and
/// the sink's capacity.
pub(super) struct ChunkWriter<T, F, Fut> {
    handler: F,
    id: StepId,
    pub(super) timeout: Option<Duration>,
    state: WriterState<T, Fut>,
    capacity: SinkCapacity,
    halving_throttle: HalvingThrottle,
    retries: PartRetries<T>,
    gate: ShardGate<T>,
    /// The rows that have timed out alone, and get a separate call at their next attempt. Finding such a row again
    /// would cost a timeout for each halving, during which no shard is written.
    timed_out_rows: VecDeque<RecordKey>,
}

impl<T, F, Fut> ChunkWriter<T, F, Fut> {
    /// Creates an idle writer, which calls the `handler` of `process_chunks` for one chunk at a time.
    pub(super) fn new(handler: F) -> Self {
        Self {
            handler,
            id: StepId::unique(),
            timeout: None,
            state: WriterState::Idle,
            capacity: SinkCapacity::default(),
            halving_throttle: HalvingThrottle::default(),
            retries: PartRetries::new(),
            gate: ShardGate::new(),
            timed_out_rows: VecDeque::new(),
        }
    }

    /// Returns whether the writer has a chunk that is not settled yet.
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.state, WriterState::Idle)
    }

    /// Returns whether any rows are waiting for a shard that is paused, or whose lease is in doubt.
    pub(super) fn has_suspended_rows(&self) -> bool {
        self.gate.recheck_at().is_some()
    }

    /// Returns whether any failed parts are waiting for their next attempt.
    pub(super) fn has_retries(&self) -> bool {
        self.retries.due_at().is_some()
    }

    /// Returns whether the call that the writer is waiting for has a timeout, or `None` if it is waiting for no call.
    /// Waiting for another task to drop its clone of the batch counts as a call without a timeout. The step reports
    /// this to the watchdog.
    pub(super) fn pending_call_limit(&self) -> Option<CallLimit> {
        match &self.state {
            WriterState::Idle => None,
            WriterState::Calling(_) if self.timeout.is_some() => Some(CallLimit::Timeout),
            WriterState::Calling(_) => Some(CallLimit::None),
            WriterState::Delayed { sub_batches, .. } => sub_batches.is_held_by_handler().then_some(CallLimit::None),
        }
    }

    /// Returns when the writer next has work to do, apart from polling a running call.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let state_due_at = match &self.state {
            WriterState::Idle => self.gate.recheck_at(),
            WriterState::Calling(_) => None,
            WriterState::Delayed { until, .. } => Some(*until),
        };
        state_due_at.into_iter().chain(self.retries.due_at()).min()
    }

    /// Moves the rows that are due for another call back into the buffer: failed parts whose backoff has elapsed, and
    /// the rows of shards that have resumed.
    pub(super) fn requeue_due_rows<E>(&mut self, buffer: &mut ChunkBuffer<Delivery<T>, E>, now: Instant) {
        let mut has_bounded_read = false;
        self.retries.take_due(now, |part| {
            has_bounded_read |= part.handle().settings().stop_at.is_some();
            buffer.push(part);
        });
        // This retry bypasses the subscription. A bounded read would therefore consider the part abandoned and end
        // immediately (B6), so flush the chunk.
        if has_bounded_read {
            buffer.flush();
        }
        // Wait until the writer is idle. The current chunk may have later rows of a resumed shard, which the gate has
        // to hold back first so that they stay in order.
        if !self.is_busy() {
            buffer.push_front(self.gate.take_resumed(now));
        }
    }

    /// Nacks the rows of draining shards that would have to wait for a backoff or delay, so that no such wait holds up
    /// a close or a hand-over.
    pub(super) fn nack_draining_rows<E>(&mut self, buffer: &mut ChunkBuffer<Delivery<T>, E>) {
        self.retries.nack_leaving();
        let WriterState::Delayed { sub_batches, .. } = &mut self.state else { return };
        sub_batches.filter_queued(|rows| self.gate.nack_leaving(rows));
        buffer.remove_items(|rows| self.gate.nack_leaving(rows));
        // End the delay only if no more rows can follow, because the backoff that the sink requested applies to later
        // rows too.
        if sub_batches.is_done() && (buffer.input.has_ended || buffer.has_failed()) {
            self.state = WriterState::Idle;
        }
    }

    /// Cancels the running call, and nacks all rows without using an attempt.
    pub(super) fn cancel(&mut self) {
        self.state = WriterState::Idle;
        self.retries.clear();
        self.gate = ShardGate::new();
    }
}

impl<T, F, Fut, R, X> ChunkWriter<T, F, Fut>
where
    F: FnMut(Arc<Batch<T>>) -> Fut,
    Fut: Future<Output = Result<R, X>>,
    R: Into<HandlerResponse>,
    X: Display,
{
    /// Starts working on a chunk. The writer must not be busy.
    pub(super) fn start(&mut self, mut chunk: Vec<Delivery<T>>, now: Instant) {
        // A failed call may already have taken a sink position, and its halves need not be in shard order. So mark the
        // rows as regrouped, which lets a position pass only the rows in the same call (Z4).
        chunk.iter_mut().for_each(Delivery::mark_regrouped);
        if let Some(first) = chunk.first() {
            first.handle().report(StepEvent::BatchStarted);
        }
        let mut singles = self.take_timed_out_rows(&mut chunk);
        singles.extend(chunk.extract_if(.., |row| row.is_probe()));
        self.state = self.advance(SubBatches::from_chunk(chunk, singles, self.id), now);
    }

    /// Removes and returns the rows of `chunk` whose last attempt timed out alone, and stops tracking them. Each of
    /// these rows gets a separate call, because finding it again by halving would cost a timeout for each halving.
    fn take_timed_out_rows(&mut self, chunk: &mut Vec<Delivery<T>>) -> Vec<Delivery<T>> {
        if self.timed_out_rows.is_empty() {
            return Vec::new();
        }
        let has_timed_out =
            |row: &mut Delivery<T>| row.is_redelivery() && self.timed_out_rows.contains(&row.handle().key());
        let rows: Vec<_> = chunk.extract_if(.., has_timed_out).collect();
        self.timed_out_rows.retain(|key| !rows.iter().any(|row| row.handle().key() == *key));
        rows
    }

    /// Polls the running call or the current delay, and advances the chunk once that is over. This sets no timer for a
    /// delay: the caller must set one for [`due_at`](Self::due_at).
    pub(super) fn poll_progress(&mut self, cx: &mut Context<'_>) -> Poll<WriterEvent> {
        if let WriterState::Calling(call) = &mut self.state {
            let Poll::Ready(finished) = poll_scope::with_cleared_scope(|| call.as_mut().poll(cx)) else {
                return Poll::Pending;
            };
            self.state = WriterState::Idle;
            return Poll::Ready(finished.map_or(WriterEvent::CallFailed, |finished| self.finish_call(finished)));
        }
        let now = Instant::now();
        match mem::replace(&mut self.state, WriterState::Idle) {
            WriterState::Delayed { mut sub_batches, until } if until <= now => {
                sub_batches.recheck_refused(now);
                self.state = self.advance(*sub_batches, now);
                Poll::Ready(WriterEvent::DelayElapsed)
            }
            unchanged => {
                self.state = unchanged;
                Poll::Pending
            }
        }
    }

    /// Records the result of a finished call for the retries, the timed-out rows and the halving throttle, and then
    /// advances the chunk.
    fn finish_call(&mut self, FinishedCall { sub_batches, has_succeeded }: FinishedCall<T>) -> WriterEvent {
        let now = Instant::now();
        self.retries.on_call_result(has_succeeded, now);
        self.timed_out_rows.extend(sub_batches.timed_out_alone());
        if self.timed_out_rows.len() > MAX_TIMED_OUT_ROWS {
            self.timed_out_rows.pop_front();
        }
        // A sink that rejects a row is not down, so reset the throttle. Otherwise a run of rejected rows would slow
        // down all shards.
        if has_succeeded || sub_batches.has_rejected() {
            self.halving_throttle = HalvingThrottle::default();
        }
        self.state = self.advance(sub_batches, now);
        if has_succeeded { WriterEvent::CallSucceeded } else { WriterEvent::CallFailed }
    }

    /// Settles the chunk's last call, and returns the writer's next state: a call with the next sub-batch, a delay, or
    /// `Idle` if the chunk is finished.
    fn advance(&mut self, mut sub_batches: SubBatches<T>, now: Instant) -> WriterState<T, Fut> {
        let delayed = |sub_batches, until| WriterState::Delayed { sub_batches: Box::new(sub_batches), until };
        if let Some(delay) = sub_batches.settle_call() {
            return delayed(sub_batches, now + delay);
        }
        if let Some((failed, delay)) = sub_batches.take_failed() {
            self.retries.add(failed, delay);
        }
        if let Some(delay) = sub_batches.take_overload_delay(&mut self.capacity, now) {
            return delayed(sub_batches, self.capacity.pacer.retry_time(delay.until));
        }
        sub_batches.filter_next(|rows| {
            if let Some(probe) = rows.pop_if(|row| row.is_outdated_probe() || row.is_probe_for_position_sink()) {
                probe.skip();
            }
            self.gate.admit(rows);
        });
        if sub_batches.is_searching_for_poison()
            && let Err(until) = self.halving_throttle.admit(now)
        {
            return delayed(sub_batches, until);
        }
        match sub_batches.next_step(usize::MAX, &mut self.capacity) {
            SubBatchStep::Call(sub_batch) => {
                let timeout = self.timeout;
                WriterState::Calling(Box::pin(HandlerCall::start(
                    sub_batches,
                    || (self.handler)(sub_batch),
                    timeout,
                    None,
                )))
            }
            SubBatchStep::Delay(delay) => delayed(sub_batches, now + delay),
            SubBatchStep::AwaitEarlier(until) => delayed(sub_batches, until),
            SubBatchStep::Done | SubBatchStep::BlockShard(_) => WriterState::Idle,
        }
    }
}
