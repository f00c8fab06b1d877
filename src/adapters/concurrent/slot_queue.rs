//! What one shard has waiting for the slots of a step (B10, B11).

use std::collections::VecDeque;

use crate::delivery::step::{FlowControlHold, ShardHandle, StoppedShards};

/// Whether an item comes for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ItemKind {
    New,
    /// A redelivery or a retry. Backpressure does not stop these, and they are bounded where they come from.
    Again,
}

/// A queue in which new and repeated items alternate, so that records which keep failing do not stop the others.
#[derive(Debug)]
pub(super) struct SlotQueue<I> {
    new: VecDeque<I>,
    again: VecDeque<I>,
    last: ItemKind,
    hold: FlowControlHold,
    has_backpressure: bool,
}

impl<I> SlotQueue<I> {
    pub(super) fn new() -> Self {
        let hold = FlowControlHold::default();
        Self { new: VecDeque::new(), again: VecDeque::new(), last: ItemKind::New, hold, has_backpressure: false }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.new.is_empty() && self.again.is_empty()
    }

    pub(super) fn has_backpressure(&self) -> bool {
        self.has_backpressure
    }

    #[inline]
    pub(super) fn push(&mut self, item: I, kind: ItemKind) {
        match kind {
            ItemKind::New => self.new.push_back(item),
            ItemKind::Again => self.again.push_back(item),
        }
    }

    pub(super) fn peek(&self) -> Option<&I> {
        match self.next() {
            ItemKind::New => self.new.front(),
            ItemKind::Again => self.again.front(),
        }
    }

    #[inline]
    pub(super) fn pop(&mut self) -> Option<I> {
        self.last = self.next();
        match self.last {
            ItemKind::New => self.new.pop_front(),
            ItemKind::Again => self.again.pop_front(),
        }
    }

    fn next(&self) -> ItemKind {
        let is_turn_of_again = self.last == ItemKind::New || self.new.is_empty();
        if is_turn_of_again && !self.again.is_empty() { ItemKind::Again } else { ItemKind::New }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &I> {
        self.again.iter().chain(&self.new)
    }

    /// Stops the shard once more new items wait than its `lead` and its `held` slots together, and lets it go on at its
    /// lead. Each stop sets a page aside, so the two differ.
    #[inline]
    pub(super) fn regulate(
        &mut self,
        shard: &ShardHandle,
        stopped: &StoppedShards,
        held: usize,
        lead: impl FnOnce() -> usize,
    ) {
        let waiting = self.new.len();
        if self.has_backpressure {
            if waiting <= lead() {
                self.hold.lift_backpressure();
                self.has_backpressure = false;
            }
        } else if waiting > held && waiting > held + lead() {
            self.hold.stop_shard(shard, stopped);
            self.has_backpressure = true;
        }
    }
}
