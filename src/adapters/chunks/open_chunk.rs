//! Collects items until there are enough, the first item has waited long enough, or a shard is waiting for them.

use std::{
    mem,
    task::{Context, Poll, ready},
};

use tokio::time::{Duration, Instant};

use super::flush_schedule::FlushSchedule;
use crate::{
    delivery::step::{FlushRequests, StepInput},
    util::timer::Timer,
};

pub(super) struct OpenChunk<T> {
    items: Vec<T>,
    /// When the first item was added. `None` if the chunk is empty.
    first_item_at: Option<Instant>,
    /// Whether the chunk is due immediately, regardless of its timeout.
    pub(super) is_flush_requested: bool,
    schedule: FlushSchedule,
    pub(super) max_items: usize,
    pub(super) timeout: Duration,
    timer: Timer,
}

impl<T> OpenChunk<T> {
    /// Creates an empty chunk that is full at `n` items (at least one), and due `timeout` after its first item.
    pub(super) fn new(n: usize, timeout: Duration) -> Self {
        Self {
            items: Vec::new(),
            first_item_at: None,
            is_flush_requested: false,
            schedule: FlushSchedule::default(),
            max_items: n.max(1),
            timeout,
            timer: Timer::default(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Marks the chunk as due if a subscription has requested a flush. The request is stored because the subscription
    /// might not repeat it.
    pub(super) fn apply_flush_requests(&mut self, requests: FlushRequests) {
        if requests.any() {
            self.request_flush();
        }
    }

    pub(super) fn request_flush(&mut self) {
        self.is_flush_requested = !self.items.is_empty();
    }

    pub(super) fn on_call_ended(&mut self) {
        self.schedule.on_call_ended(Instant::now());
    }

    /// Adds an item. Returns the chunk if it is full.
    pub(super) fn add(&mut self, item: T) -> Option<Vec<T>> {
        if self.items.is_empty() {
            self.first_item_at = Some(Instant::now());
        }
        self.items.push(item);
        if self.items.len() < self.max_items {
            return None;
        }
        // After a full chunk, the next chunk is likely to fill too, and growing it would copy its items several times.
        let full = self.take();
        self.items.reserve_exact(self.max_items);
        full
    }

    /// Takes the items collected so far, and starts a new chunk. Returns `None` if there are no items.
    pub(super) fn take(&mut self) -> Option<Vec<T>> {
        if self.items.is_empty() {
            return None;
        }
        self.first_item_at = None;
        self.is_flush_requested = false;
        self.schedule.on_chunk_taken(Instant::now());
        Some(mem::take(&mut self.items))
    }

    /// Lets `remove` take items out of the chunk. The remaining items keep their deadline.
    pub(super) fn remove_items(&mut self, remove: impl FnOnce(&mut Vec<T>)) {
        remove(&mut self.items);
        if self.items.is_empty() {
            self.first_item_at = None;
            self.is_flush_requested = false;
        }
    }

    /// Takes the chunk once its timeout has elapsed, a flush was requested, or a shard that feeds `input` is waiting
    /// for its records. Returns `Pending` without setting a timer if the chunk is empty.
    pub(super) fn poll_due(&mut self, input: &mut StepInput, cx: &mut Context<'_>) -> Poll<Option<Vec<T>>> {
        let Some(first_item_at) = self.first_item_at else { return Poll::Pending };
        let timeout_at = first_item_at.checked_add(self.timeout);
        while !self.is_flush_requested {
            let now = Instant::now();
            let drain_flush_at = self.schedule.check_drain(input.poll_drain(cx), now);
            if timeout_at.is_some_and(|at| at <= now) {
                break;
            }
            let check_at =
                drain_flush_at.or_else(|| self.schedule.check_blocked(self.items.len(), first_item_at, input, now));
            let Some(wake_at) = timeout_at.into_iter().chain(check_at).min() else { return Poll::Pending };
            if wake_at <= now {
                break;
            }
            ready!(self.timer.poll(wake_at, cx));
        }
        Poll::Ready(self.take())
    }

    /// Returns bounds on the number of chunks still to come, given the buffered items and the source's size hint.
    pub(super) fn size_hint(&self, (lower, upper): (usize, Option<usize>)) -> (usize, Option<usize>) {
        let buffered = self.items.len();
        (lower.saturating_add(buffered).div_ceil(self.max_items), upper.and_then(|upper| upper.checked_add(buffered)))
    }
}
