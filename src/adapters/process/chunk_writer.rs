//! Runs the handler calls of `process_chunks`, one at a time (B17).
//!
//! [`SubBatches`](super::sub_batches::SubBatches) searches a chunk, sizes its calls and settles its rows, as it does
//! for a batch of `process`. The writer decides which [`Chunk`] gets the next call.
//!
//! **A chunk that needs long is parked,** and then takes [`Turns`] with new chunks. It keeps only the shards that its
//! failure concerns. If it has to keep their order, the [`ShardGate`] holds their later rows back.
//!
//! **A refused chunk keeps the call during its backoff,** which slows the step down to the sink's limit. It is parked
//! only once the sink has refused it for so long that its rows may be the cause.

use std::{
    collections::VecDeque,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use foldhash::HashSet;
use tokio::time::Instant;

use super::{
    batch_calls::{AfterCall, BatchCalls},
    chunk::{Chunk, ChunkKind, ChunkProgress},
    handler_call::{Handler, HandlerCall},
    item_queue::ItemQueue,
    search::SearchHistory,
    shard_gate::ShardGate,
    sub_batches::SubBatchStep,
    turns::Turns,
};
use crate::{
    adapters::{batches::batch::Batch, chunks::buffer::ChunkBuffer},
    delivery::{
        Delivery,
        step::{Assignment, CallLimit, Generation, MAX_WAITING_ITEMS, StepEvent, poll_scope},
    },
};

/// The number of refused chunks at which no new chunk starts, because the sink then refuses more than a few shards.
const MAX_REFUSED_CHUNKS: usize = 8;

/// What occupies the single call.
enum WriterState<T, Fut: Future> {
    Idle,
    Calling {
        call: Pin<Box<HandlerCall<T, Fut>>>,
        progress: ChunkProgress,
        started_at: Instant,
    },
    /// No call may start, because the sink is overloaded, or another task still holds the rows of the last call.
    Delayed(Box<WaitingChunk<T>>),
}

struct WaitingChunk<T> {
    chunk: Chunk<T>,
    until: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterEvent {
    CallSucceeded,
    CallFailed,
    DelayElapsed,
}

/// Calls the handler, and holds the chunks and rows that wait for another call.
pub(super) struct ChunkWriter<T, F, Fut: Future> {
    pub(super) calls: BatchCalls<T, F, Fut>,
    chunk_size: usize,
    state: WriterState<T, Fut>,
    /// The parked chunks, in the order of their next turns.
    parked: VecDeque<WaitingChunk<T>>,
    /// The probes, and the rows that have failed alone and are back for their next attempt.
    lone_rows: ItemQueue<T>,
    /// Whether `lone_rows` have had a turn more recently than a parked chunk.
    was_lone_turn: bool,
    turns: Turns,
    /// The duration of the last call, if it has failed.
    last_failure: Option<Duration>,
    history: SearchHistory,
    gate: ShardGate<T>,
}

impl<T, F, Fut: Future> ChunkWriter<T, F, Fut> {
    pub(super) fn new<E>(handler: Handler<F, Fut>, buffer: &ChunkBuffer<Delivery<T>, E>) -> Self {
        Self {
            calls: BatchCalls::new(handler),
            chunk_size: buffer.chunk_size(),
            state: WriterState::Idle,
            parked: VecDeque::new(),
            lone_rows: ItemQueue::default(),
            was_lone_turn: false,
            turns: Turns::default(),
            last_failure: None,
            history: SearchHistory::default(),
            gate: ShardGate::new(buffer.input.stopped_shards().clone()),
        }
    }

    /// Returns whether a call is running, or a delay keeps the next one from starting.
    pub(super) fn is_busy(&self) -> bool {
        !matches!(self.state, WriterState::Idle)
    }

    /// Returns whether any rows have yet to get their call, apart from rows that wait for a retry or for their shard.
    pub(super) fn has_work(&self) -> bool {
        self.is_busy() || !self.lone_rows.is_empty() || self.active_chunks().next().is_some()
    }

    /// Returns whether any rows wait for their shard, or for a retry that later rows wait for.
    pub(super) fn has_blocked_rows(&self) -> bool {
        self.gate.holds_rows() || !self.parked.is_empty()
    }

    pub(super) fn has_retries(&self) -> bool {
        self.calls.retries.len() > 0
    }

    fn active_chunks(&self) -> impl Iterator<Item = &Chunk<T>> {
        self.parked.iter().map(|parked| &parked.chunk).filter(|chunk| !chunk.sub_batches.awaits_retry())
    }

    /// Returns whether a new chunk may start. Without a limit, a backlog in which every chunk has a bad row would all
    /// end up parked. The first chunk does not count, because it alone may exceed the limit.
    fn has_room(&self) -> bool {
        let rows: usize = self.active_chunks().skip(1).map(|chunk| chunk.sub_batches.queued.items().len()).sum();
        let refused = self.active_chunks().filter(|chunk| chunk.progress.kind == ChunkKind::Refused).count();
        rows < MAX_WAITING_ITEMS && refused < MAX_REFUSED_CHUNKS
    }

    /// Returns whether the call that the writer is waiting for has a timeout, or `None` if it is waiting for no call.
    /// Waiting for another task to drop its clone of the batch counts as a call without a timeout. The step reports
    /// this to the watchdog.
    pub(super) fn pending_call_limit(&self) -> Option<CallLimit> {
        match &self.state {
            WriterState::Idle => None,
            WriterState::Calling { .. } if self.calls.handler.timeout.is_some() => Some(CallLimit::Timeout),
            WriterState::Calling { .. } => Some(CallLimit::None),
            WriterState::Delayed(delayed) => delayed.chunk.sub_batches.is_held_by_handler().then_some(CallLimit::None),
        }
    }

    /// Returns when the writer next has work to do, apart from polling a running call.
    pub(super) fn due_at(&self, now: Instant) -> Option<Instant> {
        let state_due_at = match &self.state {
            WriterState::Idle => self.turn_due_at(now).into_iter().chain(self.gate.recheck_at()).min(),
            WriterState::Calling { .. } => None,
            WriterState::Delayed(delayed) => Some(delayed.until),
        };
        state_due_at.into_iter().chain(self.calls.retries.next_wake(true)).min()
    }

    /// Returns when a parked chunk or the lone rows may next have a turn.
    fn turn_due_at(&self, now: Instant) -> Option<Instant> {
        let due_at =
            self.parked.iter().map(|parked| self.parked_due_at(parked)).chain(self.lone_rows_due_at(now)).min()?;
        Some(self.turns.after_rest(due_at))
    }

    fn parked_due_at(&self, parked: &WaitingChunk<T>) -> Instant {
        let is_refused = parked.chunk.progress.kind == ChunkKind::Refused;
        if is_refused {
            self.calls.capacity.pacer.retry_time(parked.until)
        } else {
            self.calls.halving.next_at().map_or(parked.until, |at| at.max(parked.until))
        }
    }

    fn lone_rows_due_at(&self, now: Instant) -> Option<Instant> {
        (!self.lone_rows.is_empty()).then(|| self.calls.halving.next_at().unwrap_or(now))
    }

    fn blocked_generations(&self) -> HashSet<Generation> {
        self.parked.iter().flat_map(|parked| parked.chunk.blocked_generations()).collect()
    }

    /// Moves the failed parts whose backoff has elapsed back into the buffer.
    pub(super) fn requeue_due_parts<E>(&mut self, buffer: &mut ChunkBuffer<Delivery<T>, E>, now: Instant) {
        let mut has_bounded_read = false;
        while let Some((due, ())) = self.calls.retries.pop(true, now) {
            let Some(part) = due else { continue };
            has_bounded_read |= part.handle().settings().stop_at.is_some();
            buffer.push(part);
        }
        // This retry bypasses the subscription. A bounded read would therefore consider the part abandoned and end
        // immediately (B6), so flush the chunk.
        if has_bounded_read {
            buffer.flush();
        }
    }

    /// Nacks the rows of draining shards that would have to wait for a backoff or delay, so that no such wait holds up
    /// a close or a hand-over. `is_draining` is false if only the end of the input suggests a close.
    pub(super) fn skip_waits<E>(&mut self, buffer: &mut ChunkBuffer<Delivery<T>, E>, is_draining: bool, now: Instant) {
        self.turns.end_rest();
        self.calls.retries.recheck_now(now);
        self.requeue_due_parts(buffer, now);
        let is_throttled = self.calls.halving.next_at().is_some_and(|at| at > now);
        for parked in self.parked.iter_mut().filter(|parked| is_throttled || parked.until > now) {
            parked.chunk.nack_leaving(&mut self.gate);
        }
        self.parked.retain(|parked| !parked.chunk.sub_batches.is_done());
        if self.lone_rows_due_at(now).is_some_and(|at| at > now) {
            self.lone_rows.filter(|rows| self.gate.nack_leaving(rows));
        }
        let WriterState::Delayed(delayed) = &mut self.state else { return };
        if delayed.chunk.nack_leaving(&mut self.gate) || is_draining || delayed.chunk.sub_batches.is_done() {
            for parked in &mut self.parked {
                parked.chunk.nack_leaving(&mut self.gate);
            }
            self.parked.retain(|parked| !parked.chunk.sub_batches.is_done());
            self.lone_rows.filter(|rows| self.gate.nack_leaving(rows));
            self.gate.nack_held_leaving();
            buffer.remove_items(|rows| self.gate.nack_leaving(rows));
        }
        // End the delay only if no more rows can follow, because the backoff that the sink requested applies to later
        // rows too.
        if delayed.chunk.sub_batches.is_done() && (buffer.input.has_ended || buffer.has_failed()) {
            self.state = WriterState::Idle;
        }
    }

    /// Ends a chunk's turn, and keeps the chunk for another one at `until`.
    fn park(&mut self, mut chunk: Chunk<T>, until: Instant, now: Instant) -> WriterState<T, Fut> {
        self.turns.on_turn_ended(chunk.progress.turn_since.take().unwrap_or(now), self.last_failure, now);
        match chunk.progress.kind {
            // Lone rows need no search, so they can wait with the others that have arrived meanwhile.
            ChunkKind::Retries => {
                let mut arrived = mem::replace(&mut self.lone_rows, mem::take(&mut chunk.sub_batches.queued));
                self.lone_rows.count_bytes();
                arrived.items_mut().drain(..).for_each(|row| self.lone_rows.push(row));
                return WriterState::Idle;
            }
            ChunkKind::New => chunk.progress.kind = ChunkKind::Failed,
            ChunkKind::Failed | ChunkKind::Refused => {}
        }
        chunk.take_bystanders(now).into_iter().for_each(|row| self.gate.hold(row));
        chunk.sub_batches.queued.count_bytes();
        self.parked.push_back(WaitingChunk { chunk, until });
        WriterState::Idle
    }

    /// Returns whether a chunk has to give up the call. A new chunk does so early if its search has narrowed down to a
    /// shard that has a parked chunk already. Otherwise a run of bad rows would cost a turn for each chunk.
    fn is_turn_over(&self, chunk: &Chunk<T>, now: Instant) -> bool {
        let is_parked = |generation| self.parked.iter().any(|parked| parked.chunk.has_generation(generation));
        let Some(since) = chunk.progress.turn_since else { return false };
        if chunk.progress.kind != ChunkKind::New {
            return Turns::is_over(since, now);
        }
        // If the second half succeeds too, the chunk has kept its order, and later chunks may know their size.
        let may_conclude = self.last_failure.is_none() && chunk.sub_batches.search().is_halving();
        !may_conclude && (Turns::is_over(since, now) || chunk.suspected_generation().is_some_and(is_parked))
    }

    /// Returns whether a new chunk has fewer rows left than the sink is known to take in a call.
    fn is_short_remainder(&self, chunk: &Chunk<T>) -> bool {
        let rows = chunk.sub_batches.queued.items().len();
        chunk.progress.turn_since.is_none() && self.history.limit.fits().is_some_and(|fits| rows < fits)
    }
}

impl<T, F: FnMut(Arc<Batch<T>>) -> Fut, Fut: Future> ChunkWriter<T, F, Fut> {
    /// Gives the call to a new chunk of `buffer`, or to rows that have failed. The writer must not be busy. Returns
    /// `None` if the buffer has no more chunks, and no other rows are due now.
    pub(super) fn poll_start<E>(
        &mut self,
        buffer: &mut ChunkBuffer<Delivery<T>, E>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<()>> {
        let now = Instant::now();
        if self.gate.holds_rows() || self.gate.recheck_at().is_some() {
            buffer.push_front(self.gate.take_free(&self.blocked_generations(), now));
        }
        let is_turn_due = self.turn_due_at(now).is_some_and(|at| at <= now);
        let mut polled = Poll::Pending;
        if (self.turns.prefers_new_chunk() || !is_turn_due) && self.has_room() {
            polled = buffer.poll_chunk(cx).map(|rows| rows.map(|rows| self.start_new_chunk(rows, now)));
        }
        if is_turn_due && polled != Poll::Ready(Some(())) {
            self.start_turn(now);
            return Poll::Ready(Some(()));
        }
        polled
    }

    fn start_new_chunk(&mut self, mut rows: Vec<Delivery<T>>, now: Instant) {
        let (mut is_ordered, mut has_lone_rows) = (false, false);
        let is_lone = |row: &Delivery<T>| row.is_probe() || row.has_failed_alone() && !row.is_resequenced();
        for row in &mut rows {
            // A failed call may already have taken a sink position, and its halves need not be in shard order. So mark
            // the rows as regrouped, which lets a position pass only the rows in the same call (Z4).
            row.mark_regrouped();
            is_ordered |= row.is_resequenced();
            has_lone_rows |= is_lone(row);
        }
        if let Some(first) = rows.first() {
            first.handle().report(StepEvent::BatchStarted);
        }
        if has_lone_rows {
            rows.extract_if(.., |row| is_lone(row)).for_each(|row| self.lone_rows.push(row));
        }
        if self.has_blocked_rows() {
            self.gate.admit_new(&mut rows, &self.blocked_generations());
        }
        let chunk = Chunk::new(rows.into(), ChunkKind::New, self.calls.id, is_ordered.then_some(self.calls.sink_id));
        self.last_failure = None;
        self.state = self.advance(chunk, now);
    }

    /// Starts the turn of the next parked chunk that is due, or of the lone rows. The two alternate.
    fn start_turn(&mut self, now: Instant) {
        let due = self.parked.iter().position(|parked| self.parked_due_at(parked) <= now);
        let due = due.filter(|_| self.was_lone_turn || self.lone_rows_due_at(now).is_none_or(|at| now < at));
        self.was_lone_turn = due.is_none();
        let mut chunk = match due.and_then(|index| self.parked.remove(index)) {
            Some(parked) => parked.chunk,
            None => Chunk::new(mem::take(&mut self.lone_rows), ChunkKind::Retries, self.calls.id, None),
        };
        chunk.sub_batches.recheck_refused(now);
        (chunk.progress.turn_since, self.last_failure) = (Some(now), None);
        self.state = self.advance(chunk, now);
    }

    /// Polls the running call or the current delay, and advances the chunk once that is over. This sets no timer for a
    /// delay: the caller must set one for [`due_at`](Self::due_at).
    pub(super) fn poll_progress(&mut self, cx: &mut Context<'_>) -> Poll<WriterEvent> {
        let finished = match &mut self.state {
            WriterState::Calling { call, .. } => {
                Some(ready!(poll_scope::with_cleared_scope(|| call.as_mut().poll(cx))))
            }
            WriterState::Delayed(delayed) if delayed.until <= Instant::now() => None,
            WriterState::Delayed(_) | WriterState::Idle => return Poll::Pending,
        };
        let now = Instant::now();
        Poll::Ready(match (mem::replace(&mut self.state, WriterState::Idle), finished) {
            (WriterState::Calling { progress, started_at, .. }, Some(sub_batches)) => {
                self.calls.on_call_ended(&sub_batches);
                let has_succeeded = sub_batches.has_succeeded();
                self.last_failure = (!has_succeeded).then(|| now - started_at);
                if has_succeeded {
                    self.turns.on_success();
                } else if let Some(sent) = sub_batches.halved_call() {
                    if progress.turn_since.is_none() {
                        self.turns.on_new_chunk_failed(now - started_at);
                    }
                    // Otherwise each new chunk would repeat the slow halvings of the others, and none would finish.
                    if self.turns.do_new_chunks_stall() {
                        self.history.limit.assume(sent.div_ceil(2));
                    }
                }
                self.state = self.advance(Chunk { sub_batches, progress }, now);
                if has_succeeded { WriterEvent::CallSucceeded } else { WriterEvent::CallFailed }
            }
            (WriterState::Delayed(mut delayed), _) => {
                delayed.chunk.sub_batches.recheck_refused(now);
                self.state = self.advance(delayed.chunk, now);
                WriterEvent::DelayElapsed
            }
            _ => WriterEvent::CallFailed,
        })
    }

    /// Settles the chunk's last call, and returns the writer's next state: a call with the next sub-batch, a delay, or
    /// `Idle` if the chunk is finished or parked.
    fn advance(&mut self, mut chunk: Chunk<T>, now: Instant) -> WriterState<T, Fut> {
        let delayed = |chunk, until| WriterState::Delayed(Box::new(WaitingChunk { chunk, until }));
        let has_called = match self.calls.finish(&mut chunk.sub_batches, &mut self.history, now) {
            AfterCall::Ready { has_called } => has_called,
            AfterCall::Held(until) => return delayed(chunk, until),
            AfterCall::Refused(delay) => {
                let until = self.calls.capacity.pacer.retry_time(delay.until);
                // Keeping the call would also keep the refused chunks that are parked from finding a size that fits.
                let has_refused = self.parked.iter().any(|parked| parked.chunk.progress.kind == ChunkKind::Refused);
                let is_parked = has_refused || chunk.progress.kind == ChunkKind::Refused || chunk.is_long_refused(now);
                if until <= now || !is_parked {
                    return delayed(chunk, until);
                }
                chunk.progress.kind = ChunkKind::Refused;
                return self.park(chunk, delay.until, now);
            }
        };
        chunk.sub_batches.filter_failed(|rows| self.gate.nack_unless(rows, Assignment::allows_delivery));
        if let Some(delay) = chunk.sub_batches.advance_retry() {
            return self.park(chunk, now + delay, now);
        }
        chunk.remove_barred_rows(&mut self.gate);
        if chunk.progress.kind == ChunkKind::New {
            let is_searched = chunk.sub_batches.search().is_active();
            chunk.progress.turn_since = is_searched.then(|| chunk.progress.turn_since.unwrap_or(now));
        }
        // A later row must not overtake a refused row, so a refused chunk keeps its turn.
        let may_yield = !chunk.sub_batches.is_done() && chunk.sub_batches.refused_for(now).is_none();
        if may_yield && self.is_turn_over(&chunk, now) {
            return self.park(chunk, now, now);
        }
        // The rows that a limit on the size has left over would waste a call, so they join the next chunk.
        if may_yield && has_called && self.is_short_remainder(&chunk) {
            chunk.sub_batches.queued.items_mut().drain(..).for_each(|row| self.gate.hold(row));
        }
        match self.calls.next_step(&mut chunk.sub_batches, self.chunk_size, &self.history, now) {
            Err(until) => self.park(chunk, until, now),
            Ok(SubBatchStep::Call(sub_batch)) => {
                let call = Box::pin(self.calls.handler.start(chunk.sub_batches, sub_batch, None));
                WriterState::Calling { call, progress: chunk.progress, started_at: now }
            }
            Ok(SubBatchStep::Delay(delay)) => delayed(chunk, now + delay),
            Ok(SubBatchStep::AwaitEarlier(until)) => delayed(chunk, until),
            Ok(SubBatchStep::Done | SubBatchStep::BlockShard(_)) => {
                match chunk.progress.turn_since.filter(|_| chunk.progress.kind != ChunkKind::New) {
                    Some(since) => self.turns.on_turn_ended(since, self.last_failure, now),
                    None => self.turns.on_new_chunk_ended(now),
                }
                WriterState::Idle
            }
        }
    }
}
