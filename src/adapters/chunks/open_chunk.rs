//! Collects items until there are enough, or until the first one has waited long enough.

use std::{
    mem,
    task::{Context, Poll, ready},
};

use tokio::time::{Duration, Instant};

use crate::{delivery::step::FlushRequests, util::timer::Timer};

/// The chunk that is being filled.
pub(super) struct OpenChunk<T> {
    items: Vec<T>,
    /// When the chunk is due. None if it is empty, or waits without a limit.
    due: Option<Instant>,
    pub(super) n: usize,
    pub(super) timeout: Duration,
    timer: Timer,
}

impl<T> OpenChunk<T> {
    pub(super) fn new(n: usize, timeout: Duration) -> Self {
        Self { items: Vec::new(), due: None, n: n.max(1), timeout, timer: Timer::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Ends the wait of the items so far by this time.
    pub(super) fn limit_wait(&mut self, until: Instant) {
        if !self.items.is_empty() {
            self.due = Some(self.due.map_or(until, |due| due.min(until)));
        }
    }

    /// Adds an item. Returns the chunk if it is full.
    pub(super) fn add(&mut self, item: T) -> Option<Vec<T>> {
        if self.items.is_empty() {
            self.due = Instant::now().checked_add(self.timeout);
        }
        self.items.push(item);
        if self.items.len() < self.n {
            return None;
        }
        // After a full chunk the next one is likely to fill too, and growing it would copy its items several times.
        let full = self.take();
        self.items.reserve_exact(self.n);
        full
    }

    /// The items so far, if there are any.
    pub(super) fn take(&mut self) -> Option<Vec<T>> {
        self.due = None;
        (!self.items.is_empty()).then(|| mem::take(&mut self.items))
    }

    /// The items so far, once they are due or a subscription waits for their verdicts.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>, flush: FlushRequests) -> Poll<Option<Vec<T>>> {
        match self.due {
            _ if flush.any() && !self.items.is_empty() => {}
            None => return Poll::Pending,
            Some(due) if due <= Instant::now() => {}
            Some(due) => ready!(self.timer.poll(due, cx)),
        }
        Poll::Ready(self.take())
    }

    /// How many chunks come of these items and of as many as the source says.
    pub(super) fn size_hint(&self, (least, most): (usize, Option<usize>)) -> (usize, Option<usize>) {
        let here = self.items.len();
        (least.saturating_add(here).div_ceil(self.n), most.and_then(|most| most.checked_add(here)))
    }
}
