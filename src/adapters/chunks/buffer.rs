//! The chunks that wait for a call, and the polling of the source while a call runs (B15).
//!
//! The items can be of any type, so the buffer cannot nack them. It drops them under [`cancel_calls`] instead, where
//! the drop of a delivery is no ack.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::Stream;

use super::open_chunk::OpenChunk;
use crate::{
    delivery::step::{FlushRequests, MAX_WAITING_ITEMS, StepInput, StepRole, cancel_calls, poll_scope},
    util::yielding::YieldPoint,
};

/// The input side of a step that makes one call for each chunk. The step owns the source, and keeps it after its end
/// and after an error, because dropping a subscription releases its leases.
pub(in crate::adapters) struct ChunkBuffer<T, E> {
    pub(in crate::adapters) input: StepInput,
    is_busy: bool,
    full_chunks: VecDeque<Vec<T>>,
    open_chunk: OpenChunk<T>,
    /// The first error of the source, and what has come after it.
    failure: Option<(E, Vec<Result<T, E>>)>,
}

impl<T, E> ChunkBuffer<T, E> {
    pub(super) fn new(role: StepRole, open_chunk: OpenChunk<T>, error: Option<E>, has_ended: bool) -> Self {
        let mut input = StepInput::new(role);
        input.has_ended = has_ended;
        Self {
            input,
            is_busy: false,
            full_chunks: VecDeque::new(),
            open_chunk,
            failure: error.map(|error| (error, Vec::new())),
        }
    }

    /// How long a chunk waits for more items.
    pub(in crate::adapters) fn timeout(&self) -> Duration {
        self.open_chunk.timeout
    }

    pub(in crate::adapters) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Notes whether the step is still working on earlier items. Call this before [`poll_fill`](Self::poll_fill).
    pub(in crate::adapters) fn set_busy(&mut self, is_busy: bool) {
        self.is_busy = is_busy;
        // A bounded read that is polled during a slow call would end before the call can nack (B6).
        self.input.keep_reads_open(is_busy);
    }

    /// Takes the items that the source has ready. Pending only to yield to other tasks.
    #[inline]
    pub(in crate::adapters) fn poll_fill<S: Stream>(
        &mut self,
        mut source: Pin<&mut Option<S>>,
        as_result: impl Fn(S::Item, &mut StepInput) -> Result<T, E>,
        yield_point: &mut YieldPoint,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let _linger_guard = poll_scope::linger(self.timeout());
        let requests = FlushRequests::from_now();
        loop {
            ready!(yield_point.poll_proceed(cx));
            let Some(item) = self.next_ready_item(source.as_mut(), cx) else { break };
            let item = as_result(item, &mut self.input);
            self.accept(item, source.as_mut());
        }
        self.open_chunk.apply_flush_requests(requests);
        Poll::Ready(())
    }

    /// The next chunk. None once the source has ended or failed, and every earlier item was in a chunk.
    pub(in crate::adapters) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Vec<T>>> {
        match self.full_chunks.pop_front() {
            Some(full) => Poll::Ready(Some(full)),
            None if self.input.has_ended || self.has_failed() => Poll::Ready(self.open_chunk.take()),
            None => self.open_chunk.poll_due(&mut self.input, cx),
        }
    }

    /// Adds an item behind the waiting items.
    #[inline]
    pub(in crate::adapters) fn push(&mut self, item: T) {
        self.full_chunks.extend(self.open_chunk.add(item));
    }

    /// Makes the open chunk due now.
    pub(in crate::adapters) fn flush(&mut self) {
        self.open_chunk.request_flush();
    }

    /// Whether a chunk is only waiting for its call.
    pub(in crate::adapters) fn has_ready_chunk(&self) -> bool {
        !self.full_chunks.is_empty() || self.open_chunk.is_flush_requested
    }

    /// Puts items back before the waiting items, in chunks of their own.
    pub(in crate::adapters) fn push_front(&mut self, mut items: Vec<T>) {
        while !items.is_empty() {
            let last_chunk = items.split_off(items.len().saturating_sub(self.open_chunk.max_items));
            self.full_chunks.push_front(last_chunk);
        }
    }

    /// Lets `remove` take items out of each waiting chunk.
    pub(in crate::adapters) fn remove_items(&mut self, mut remove: impl FnMut(&mut Vec<T>)) {
        self.full_chunks.iter_mut().for_each(&mut remove);
        self.full_chunks.retain(|chunk| !chunk.is_empty());
        self.open_chunk.remove_items(remove);
    }

    /// The first error of the source, if there was one.
    pub(in crate::adapters) fn take_failure(&mut self) -> Result<(), E> {
        let Some((error, later)) = self.failure.take() else { return Ok(()) };
        cancel_calls(|| drop(later));
        Err(error)
    }

    /// Drops the source, runs `drop_call`, and drops the waiting items. That acknowledges nothing.
    pub(in crate::adapters) fn cancel<S>(&mut self, mut source: Pin<&mut Option<S>>, drop_call: impl FnOnce()) {
        cancel_calls(|| {
            // The subscription closes first, so that a panic uses no attempt of the waiting records.
            source.set(None);
            drop_call();
            self.full_chunks.clear();
            self.open_chunk.take();
            self.failure = None;
        });
        self.set_busy(false);
        self.input.watch_chunk_call(None);
    }

    /// The next item of the source, if it has one ready and the step takes it.
    #[inline]
    fn next_ready_item<S: Stream>(&mut self, source: Pin<&mut Option<S>>, cx: &mut Context<'_>) -> Option<S::Item> {
        let has_failed = self.has_failed();
        let holds_back = !self.full_chunks.is_empty() || has_failed;
        if self.input.has_ended || holds_back && !self.should_drive_upstream() {
            return None;
        }
        let source = source.as_pin_mut()?;
        let mut poll = |source: Pin<&mut S>| self.input.poll(holds_back, cx, |cx| source.poll_next(cx));
        // Under `ack_on_drop()`, each further lookup that fails at a `?` would acknowledge its record.
        let polled = if has_failed { cancel_calls(|| poll(source)) } else { poll(source) };
        let Poll::Ready(next) = polled else { return None };
        if next.is_none() {
            self.input.on_end();
        }
        next
    }

    /// Whether to poll the source although the step wants no new record: its calls may hold what a write needs (B11).
    fn should_drive_upstream(&self) -> bool {
        let after_error = self.failure.as_ref().map_or(0, |(_, later)| later.len());
        let waiting =
            self.full_chunks.len().saturating_mul(self.open_chunk.max_items).saturating_add(self.open_chunk.len());
        let after_next_chunk = waiting.saturating_sub(self.open_chunk.max_items);
        let awaits_parts = self.has_failed() && self.input.has_overtaken_parts();
        (self.is_busy || awaits_parts) && after_next_chunk.saturating_add(after_error) < MAX_WAITING_ITEMS
    }

    #[inline]
    fn accept<S>(&mut self, item: Result<T, E>, mut source: Pin<&mut Option<S>>) {
        match (item, &mut self.failure) {
            (Ok(item), None) => self.push(item),
            (Err(error), None) => self.failure = Some((error, Vec::new())),
            // These parts precede the error in their shard. Without them, each start would end at that error (B11).
            (Ok(part), Some((_, later))) if later.is_empty() && self.input.has_overtaken_parts() => self.push(part),
            (item, Some((_, later))) => {
                // Nothing holds back behind a channel, and each further error may have settled a record (A2, A7).
                if item.is_err() && self.input.may_be_channel {
                    cancel_calls(|| source.set(None));
                }
                later.push(item);
            }
        }
    }
}
