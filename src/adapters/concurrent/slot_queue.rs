//! The queue of one shard's items that wait for a slot of a step (B10, B11).

use std::collections::VecDeque;

use crate::delivery::step::{FlowControlHold, ShardHandle, StoppedShards};

/// Whether a queued item is new or repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ItemKind {
    New,
    /// A redelivery or a retry. Backpressure does not stop such items, which are bounded at their origin instead.
    Retry,
}

/// A queue that alternates between new items and retries, so that records that keep failing do not starve the other
/// records.
#[derive(Debug)]
pub(super) struct SlotQueue<I> {
    new_items: VecDeque<I>,
    retries: VecDeque<I>,
    last_kind: ItemKind,
    /// Set while the shard is stopped.
    backpressure: Option<FlowControlHold>,
}

impl<I> SlotQueue<I> {
    /// Creates the empty queue for one shard's items that wait for a slot.
    pub(super) fn new() -> Self {
        Self { new_items: VecDeque::new(), retries: VecDeque::new(), last_kind: ItemKind::New, backpressure: None }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.new_items.is_empty() && self.retries.is_empty()
    }

    pub(super) fn has_backpressure(&self) -> bool {
        self.backpressure.is_some()
    }

    /// Queues an item that waits for a slot. New items and retries queue separately, so that they can alternate.
    #[inline]
    pub(super) fn push(&mut self, item: I, kind: ItemKind) {
        match kind {
            ItemKind::New => self.new_items.push_back(item),
            ItemKind::Retry => self.retries.push_back(item),
        }
    }

    /// Returns the waiting item that gets the shard's next slot, without removing it.
    pub(super) fn peek(&self) -> Option<&I> {
        match self.next_kind() {
            ItemKind::New => self.new_items.front(),
            ItemKind::Retry => self.retries.front(),
        }
    }

    /// Removes the waiting item that gets the shard's next slot. New items and retries alternate, so that records that
    /// keep failing do not starve the other records.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<I> {
        self.last_kind = self.next_kind();
        match self.last_kind {
            ItemKind::New => self.new_items.pop_front(),
            ItemKind::Retry => self.retries.pop_front(),
        }
    }

    /// Returns which kind of item to take next. New items and retries alternate while both kinds are waiting.
    fn next_kind(&self) -> ItemKind {
        let prefers_retry = self.last_kind == ItemKind::New || self.new_items.is_empty();
        if prefers_retry && !self.retries.is_empty() { ItemKind::Retry } else { ItemKind::New }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &I> {
        self.retries.iter().chain(&self.new_items)
    }

    /// Applies backpressure to the shard once more than `prefetch() + held_slots` new items are waiting, and lifts it
    /// once at most `prefetch()` are left.
    ///
    /// The two thresholds differ to avoid frequent stops, each of which makes the subscription park the rest of a page.
    #[inline]
    pub(super) fn update_backpressure(
        &mut self,
        shard: &ShardHandle,
        stopped: &StoppedShards,
        held_slots: usize,
        prefetch: impl FnOnce() -> usize,
    ) {
        let waiting = self.new_items.len();
        if self.has_backpressure() {
            if waiting <= prefetch() {
                self.backpressure = None;
            }
        } else if waiting > held_slots && waiting > held_slots + prefetch() {
            self.backpressure.get_or_insert_default().stop_shard(shard, stopped);
        }
    }
}
