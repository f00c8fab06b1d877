//! The input of a sink that has no queue of its own for what comes while it is full (B11).

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;

use crate::delivery::{
    Delivery,
    holder::{Buffered, HoldBack, MOST_WAITING},
};

/// See the module. Drop it before its source.
pub(crate) struct Gate<T> {
    /// Each applies backpressure to its shard, which also works behind a channel.
    waiting: VecDeque<Buffered<Option<Delivery<T>>>>,
    hold_back: HoldBack,
    has_ended: bool,
}

impl<T> Gate<T> {
    pub(crate) fn new() -> Self {
        Self { waiting: VecDeque::new(), hold_back: HoldBack::default(), has_ended: false }
    }

    /// The next item. While the sink `is_full`, only errors pass, and the sink has to poll again once it has room.
    #[inline]
    pub(crate) fn poll_next<E>(
        &mut self,
        mut source: Pin<&mut impl Stream<Item = Result<Delivery<T>, E>>>,
        is_full: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Delivery<T>, E>>> {
        if !is_full && let Some(mut first) = self.waiting.pop_front() {
            return Poll::Ready(first.take().map(Ok));
        }
        while !self.has_ended && self.waiting.len() < MOST_WAITING {
            match ready!(self.hold_back.poll(is_full, cx, |cx| source.as_mut().poll_next(cx))) {
                Some(Ok(delivery)) if is_full => self.keep(delivery),
                None => self.has_ended = true,
                item => return Poll::Ready(item),
            }
        }
        if is_full { Poll::Pending } else { Poll::Ready(None) }
    }

    fn keep(&mut self, delivery: Delivery<T>) {
        let shard = delivery.handle().clone();
        let mut kept = Buffered::one(delivery);
        kept.hold.keep_read_open(&shard);
        kept.hold.apply_backpressure(&shard);
        self.waiting.push_back(kept);
    }
}
