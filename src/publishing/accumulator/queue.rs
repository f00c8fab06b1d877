//! The records that wait behind the entry of their key, in order.

use crate::publishing::held::PendingRecord;

type Stack<T> = Option<Box<PendingRecord<T>>>;

/// Two stacks that are linked through the records. A key thus allocates nothing, and adding a record touches no other.
#[derive(Debug)]
pub(super) struct Queue<T> {
    /// The oldest record on top.
    front: Stack<T>,
    /// The youngest record on top.
    back: Stack<T>,
}

impl<T> Queue<T> {
    pub(super) fn new() -> Self {
        Self { front: None, back: None }
    }

    pub(super) fn push_back(&mut self, item: Box<PendingRecord<T>>) {
        push(&mut self.back, item);
    }

    pub(super) fn push_front(&mut self, item: Box<PendingRecord<T>>) {
        push(&mut self.front, item);
    }

    /// The record that `pop_front_if` looks at first.
    pub(super) fn top(&self) -> Option<&PendingRecord<T>> {
        self.front.as_deref().or(self.back.as_deref())
    }

    #[inline]
    pub(super) fn pop_front_if(
        &mut self,
        matches: impl FnOnce(&PendingRecord<T>) -> bool,
    ) -> Option<Box<PendingRecord<T>>> {
        if self.front.is_none() {
            while let Some(item) = pop(&mut self.back) {
                push(&mut self.front, item);
            }
        }
        if matches(self.front.as_ref()?) { pop(&mut self.front) } else { None }
    }
}

/// A long stack would overflow the call stack if each record dropped the next one.
impl<T> Drop for Queue<T> {
    fn drop(&mut self) {
        while self.pop_front_if(|_| true).is_some() {}
    }
}

fn push<T>(stack: &mut Stack<T>, mut item: Box<PendingRecord<T>>) {
    item.next = stack.take();
    *stack = Some(item);
}

fn pop<T>(stack: &mut Stack<T>) -> Option<Box<PendingRecord<T>>> {
    let mut item = stack.take()?;
    *stack = item.next.take();
    Some(item)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::publishing::{prepared::Prepared, shard_map::Route};

    // P3
    #[test]
    fn records_keep_their_order_and_a_long_queue_can_be_dropped() {
        let (mut queue, mut model) = (Queue::new(), VecDeque::new());
        for number in 0..200_000 {
            let item = PendingRecord::new(Prepared::default(), Route::default(), number);
            match number % 7 {
                0 | 3 => assert_eq!(queue.pop_front_if(|_| true).map(|item| item.completion), model.pop_front()),
                5 => drop((queue.push_front(item), model.push_front(number))),
                _ => drop((queue.push_back(item), model.push_back(number))),
            }
        }
    }
}
