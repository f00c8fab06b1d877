//! Holds the items of a batch that wait for a call. Taking a call's items costs only as much as they are many, however
//! many others wait.

use std::collections::VecDeque;

use crate::{
    adapters::batches::batch::Batch,
    delivery::{
        Delivery,
        step::{Buffered, FlowControlHold},
    },
};

/// Items in the order of their calls. Dropping the queue nacks them without using an attempt.
pub(super) struct ItemQueue<T>(Buffered<VecDeque<Delivery<T>>>);

impl<T> Default for ItemQueue<T> {
    fn default() -> Self {
        Self(Buffered::default())
    }
}

impl<T> From<Vec<Delivery<T>>> for ItemQueue<T> {
    fn from(items: Vec<Delivery<T>>) -> Self {
        Self(Buffered::new(items.into()))
    }
}

impl<T> ItemQueue<T> {
    pub(super) fn items(&self) -> &VecDeque<Delivery<T>> {
        &self.0.records
    }

    pub(super) fn items_mut(&mut self) -> &mut VecDeque<Delivery<T>> {
        &mut self.0.records
    }

    pub(super) fn is_empty(&self) -> bool {
        self.items().is_empty()
    }

    pub(super) fn first(&self) -> Option<&Delivery<T>> {
        self.items().front()
    }

    /// Returns how many of the first `max_items` items may share a call. A probe has a call of its own, and items that
    /// have failed alone share a call only with each other, up to `max_retries` of them.
    pub(super) fn call_len(&self, max_items: usize, max_retries: usize) -> usize {
        let Some(first) = self.first() else { return 0 };
        let max_items = match first {
            _ if first.is_probe() => 1,
            _ if first.has_failed_alone() => max_items.min(max_retries),
            _ => max_items,
        };
        let joins = |item: &&Delivery<T>| !item.is_probe() && item.has_failed_alone() == first.has_failed_alone();
        1 + self.items().iter().take(max_items).skip(1).take_while(joins).count()
    }

    /// Returns the length nearest below `len` at which a record ends, or the length of the first record if that is
    /// more.
    pub(super) fn whole_records_len(&self, len: usize) -> usize {
        let items = self.items();
        let ends_record =
            |at: &usize| items.get(*at).is_none_or(|next| next.handle().key() != items[at - 1].handle().key());
        (1..=len).rfind(ends_record).or_else(|| (len + 1..items.len()).find(ends_record)).unwrap_or(items.len())
    }

    pub(super) fn take_front(&mut self, len: usize) -> Batch<T> {
        let items =
            if len < self.items().len() { self.items_mut().drain(..len).collect() } else { self.0.take().into() };
        Batch::from_deliveries(items)
    }

    pub(super) fn push_front(&mut self, items: Vec<Delivery<T>>) {
        if self.is_empty() {
            *self.items_mut() = items.into();
        } else {
            items.into_iter().rev().for_each(|item| self.items_mut().push_front(item));
        }
    }

    /// Adds a probe at the front, since other items wait for what it shows, and any other item at the back. The item
    /// counts towards `max_buffered_bytes`.
    pub(super) fn push(&mut self, item: Delivery<T>) {
        self.0.hold.count_bytes(&item);
        if item.is_probe() { self.items_mut().push_front(item) } else { self.items_mut().push_back(item) }
    }

    /// Counts exactly the present items towards `max_buffered_bytes`, until the queue is dropped or counted again.
    pub(super) fn count_bytes(&mut self) {
        let mut hold = FlowControlHold::default();
        self.items().iter().for_each(|item| hold.count_bytes(item));
        self.0.hold = hold;
    }

    /// Lets `filter` remove any items, and returns whether it did.
    pub(super) fn filter(&mut self, filter: impl FnOnce(&mut Vec<Delivery<T>>)) -> bool {
        let len = self.items().len();
        let mut items = Buffered::new(Vec::from(self.0.take()));
        filter(&mut items.records);
        *self.items_mut() = items.take().into();
        if self.is_empty() {
            self.0.hold = FlowControlHold::default();
        }
        self.items().len() < len
    }
}
