//! Queues the chunks that are waiting for a call, and keeps polling the source while a call runs (B15).
//!
//! The items can be of any type, so the buffer cannot nack them. Instead they are dropped inside [`cancel_calls`],
//! where dropping a delivery never acknowledges it.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;

use super::open_chunk::OpenChunk;
use crate::{
    delivery::step::{FlushRequests, MAX_WAITING_ITEMS, StepInput, cancel_calls, poll_scope},
    util::yielding::YieldPoint,
};

/// The input side of a step that makes one call for each chunk.
///
/// The step owns the source, and keeps it even after it has ended or failed, because dropping a subscription releases
/// its leases.
pub(in crate::adapters) struct ChunkBuffer<T, E> {
    pub(in crate::adapters) input: StepInput,
    is_busy: bool,
    full_chunks: VecDeque<Vec<T>>,
    open_chunk: OpenChunk<T>,
    /// The first error from the source, and the items that arrived after it.
    failure: Option<(E, Vec<Result<T, E>>)>,
}

impl<T, E> ChunkBuffer<T, E> {
    pub(super) fn new(mut input: StepInput, open_chunk: OpenChunk<T>, error: Option<E>, has_ended: bool) -> Self {
        input.has_ended = has_ended;
        Self {
            input,
            is_busy: false,
            full_chunks: VecDeque::new(),
            open_chunk,
            failure: error.map(|error| (error, Vec::new())),
        }
    }

    pub(in crate::adapters) fn chunk_size(&self) -> usize {
        self.open_chunk.max_items
    }

    pub(in crate::adapters) fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Sets whether the step is still working on earlier items. While it is, bounded reads stay open, and the source is
    /// polled even if a full chunk is waiting. Call this before [`poll_fill`](Self::poll_fill).
    pub(in crate::adapters) fn set_busy(&mut self, is_busy: bool) {
        if self.is_busy && !is_busy {
            self.open_chunk.on_call_ended();
        }
        self.is_busy = is_busy;
        // A bounded read that is polled during a slow call would otherwise end before the call can nack its records
        // (B6).
        self.input.keep_reads_open(is_busy);
    }

    /// Moves ready items from the source into the buffer, until `next_ready_item` returns `None`. Returns `Pending`
    /// only to yield to other tasks, not when the source has no item ready.
    #[inline]
    pub(in crate::adapters) fn poll_fill<S: Stream<Item = Result<T, E>>>(
        &mut self,
        mut source: Pin<&mut S>,
        on_item: impl Fn(&T, &mut StepInput),
        yield_point: &mut YieldPoint,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let _linger_guard = poll_scope::linger(self.open_chunk.timeout);
        let requests = FlushRequests::from_now();
        loop {
            ready!(yield_point.poll_proceed(cx));
            let Some(item) = self.next_ready_item(source.as_mut(), cx) else { break };
            if let Ok(item) = &item {
                on_item(item, &mut self.input);
            }
            self.accept(item);
        }
        self.open_chunk.apply_flush_requests(requests);
        Poll::Ready(())
    }

    /// Polls for the next chunk that is full or due. Returns `None` once the source has ended or failed, and all
    /// earlier items have been returned.
    pub(in crate::adapters) fn poll_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Option<Vec<T>>> {
        match self.full_chunks.pop_front() {
            Some(full) => Poll::Ready(Some(full)),
            None if self.input.has_ended || self.has_failed() => Poll::Ready(self.open_chunk.take()),
            None => self.open_chunk.poll_due(&mut self.input, cx),
        }
    }

    #[inline]
    pub(in crate::adapters) fn push(&mut self, item: T) {
        self.full_chunks.extend(self.open_chunk.add(item));
    }

    pub(in crate::adapters) fn flush(&mut self) {
        self.open_chunk.request_flush();
    }

    /// Returns whether a chunk is full or flushed, and only waiting for its call.
    pub(in crate::adapters) fn has_ready_chunk(&self) -> bool {
        !self.full_chunks.is_empty() || self.open_chunk.is_flush_requested
    }

    /// Puts items back in front of the waiting items, as separate chunks of at most the chunk size. `process_chunks`
    /// returns the rows that it has held back this way, so that later rows do not overtake them. Items
    /// that do not fill a chunk join the next full one instead, which the step then splits into calls.
    pub(in crate::adapters) fn push_front(&mut self, mut items: Vec<T>) {
        let max_items = self.chunk_size();
        if let Some(next) = self.full_chunks.front_mut().filter(|next| next.len() <= max_items)
            && (1..max_items).contains(&items.len())
        {
            next.splice(..0, items);
            return;
        }
        while !items.is_empty() {
            let last_chunk = items.split_off(items.len().saturating_sub(max_items));
            self.full_chunks.push_front(last_chunk);
        }
    }

    /// Calls `remove` on each waiting chunk, including the open chunk, and discards the chunks that become empty.
    /// `process_chunks` uses this to nack the rows of shards that are leaving.
    pub(in crate::adapters) fn remove_items(&mut self, mut remove: impl FnMut(&mut Vec<T>)) {
        self.full_chunks.iter_mut().for_each(&mut remove);
        self.full_chunks.retain(|chunk| !chunk.is_empty());
        self.open_chunk.remove_items(remove);
    }

    /// Takes the first error from the source, if there was any, and drops the items that arrived after it without
    /// acknowledging them.
    pub(in crate::adapters) fn take_failure(&mut self) -> Result<(), E> {
        let Some((error, later)) = self.failure.take() else { return Ok(()) };
        cancel_calls(|| drop(later));
        Err(error)
    }

    /// Polls the source once, and asks it to hold back if a full chunk is waiting or an error has occurred. Returns
    /// `None` if no item is ready, the source has ended, or the source should not be polled at the moment.
    #[inline]
    fn next_ready_item<S: Stream>(&mut self, source: Pin<&mut S>, cx: &mut Context<'_>) -> Option<S::Item> {
        let has_failed = self.has_failed();
        let holds_back = !self.full_chunks.is_empty() || has_failed;
        if self.input.has_ended || holds_back && !self.should_drive_upstream() {
            return None;
        }
        let mut poll = |source: Pin<&mut S>| self.input.poll(holds_back, cx, |cx| source.poll_next(cx));
        // After an error, poll inside `cancel_calls`. The pipeline is ending, so a record that a further upstream
        // lookup drops with `?` must neither use an attempt nor be left to an `ack_on_drop` around this step.
        let polled = if has_failed { cancel_calls(|| poll(source)) } else { poll(source) };
        let Poll::Ready(next) = polled else { return None };
        if next.is_none() {
            self.input.on_end();
        }
        next
    }

    /// Returns whether to keep polling the source although the step needs no new records. Upstream calls may hold a
    /// resource, such as a connection, that the running write needs (B11). Polling stops at `MAX_WAITING_ITEMS` surplus
    /// items.
    fn should_drive_upstream(&self) -> bool {
        let after_error = self.failure.as_ref().map_or(0, |(_, later)| later.len());
        let waiting =
            self.full_chunks.len().saturating_mul(self.open_chunk.max_items).saturating_add(self.open_chunk.len());
        let after_next_chunk = waiting.saturating_sub(self.open_chunk.max_items);
        let awaits_parts = self.has_failed() && self.input.has_overtaken_parts();
        (self.is_busy || awaits_parts) && after_next_chunk.saturating_add(after_error) < MAX_WAITING_ITEMS
    }

    /// Stores an item from the source. Items go into the open chunk until the first error, and later items are kept
    /// with that error and get no call. The exception is the parts that the error overtook in `split_each`.
    #[inline]
    fn accept(&mut self, item: Result<T, E>) {
        match (item, &mut self.failure) {
            (Ok(item), None) => self.push(item),
            (Err(error), None) => self.failure = Some((error, Vec::new())),
            // These parts precede the error in their shard. Unless they are written, every restart would end at the
            // same error (B11).
            (Ok(part), Some((_, later))) if later.is_empty() && self.input.has_overtaken_parts() => self.push(part),
            (item, Some((_, later))) => later.push(item),
        }
    }
}
