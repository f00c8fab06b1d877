//! The entries that may go out, the oldest first.

use std::collections::{BTreeMap, VecDeque};

use super::QueuedEntry;

/// See the module. Most entries come in the order of their tickets, and need no sorting.
#[derive(Debug)]
pub(super) struct Ready<T> {
    in_order: VecDeque<(u64, QueuedEntry<T>)>,
    /// Entries that came after a younger one.
    late: BTreeMap<u64, QueuedEntry<T>>,
    bytes: usize,
}

impl<T> Ready<T> {
    pub(super) fn new() -> Self {
        Self { in_order: VecDeque::new(), late: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.in_order.len() + self.late.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, entry: QueuedEntry<T>) {
        let ticket = entry.first.ticket;
        self.bytes += entry.size();
        if self.in_order.back().is_none_or(|(youngest, _)| *youngest < ticket) {
            self.in_order.push_back((ticket, entry));
        } else {
            self.late.insert(ticket, entry);
        }
    }

    pub(super) fn oldest(&self) -> Option<&QueuedEntry<T>> {
        if self.is_oldest_late() { self.late.values().next() } else { self.in_order.front().map(|(_, entry)| entry) }
    }

    pub(super) fn pop(&mut self) -> Option<QueuedEntry<T>> {
        let (_, entry) = if self.is_oldest_late() { self.late.pop_first() } else { self.in_order.pop_front() }?;
        self.bytes -= entry.size();
        Some(entry)
    }

    pub(super) fn pop_if(&mut self, matches: impl FnOnce(&QueuedEntry<T>) -> bool) -> Option<QueuedEntry<T>> {
        if self.oldest().is_some_and(matches) { self.pop() } else { None }
    }

    fn is_oldest_late(&self) -> bool {
        self.late.first_key_value().is_some_and(|(late, _)| self.in_order.front().is_none_or(|(first, _)| late < first))
    }
}
