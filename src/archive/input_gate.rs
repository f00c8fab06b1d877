//! The input of a sink that has no queue of its own for what comes while it is full, or has stopped a shard (B10, B11).

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;

use crate::delivery::{
    Delivery,
    step::{BufferedDelivery, DeliveryPoll, FlowControlHold, MAX_WAITING_ITEMS, StepInput, StepRole},
};

/// The items that have come although the archive could not take them. Drop it before its source.
pub(crate) struct SinkInputGate<T> {
    /// By the serial number of the shard. No queue is empty. Each item applies backpressure to its shard, which also
    /// works behind a channel.
    waiting: BTreeMap<usize, VecDeque<(BufferedDelivery<T>, FlowControlHold)>>,
    /// How many items have come since the sink last had room.
    received_while_full: usize,
    pub(crate) input: StepInput,
}

impl<T> SinkInputGate<T> {
    pub(crate) fn new() -> Self {
        Self { waiting: BTreeMap::new(), received_while_full: 0, input: StepInput::new(StepRole::Worker) }
    }

    /// The next item of a shard that is not stopped. While the sink `is_full`, only errors pass. The sink has to poll
    /// again once either of these ends.
    #[inline]
    pub(crate) fn poll_next<E>(
        &mut self,
        mut source: Pin<&mut impl Stream<Item = Result<Delivery<T>, E>>>,
        is_full: bool,
        is_stopped: impl Fn(usize) -> bool,
        cx: &mut Context<'_>,
    ) -> DeliveryPoll<T, E> {
        if !is_full
            && !self.waiting.is_empty()
            && let Some(delivery) = self.dequeue(&is_stopped)
        {
            return Poll::Ready(Some(Ok(delivery)));
        }
        if !is_full {
            self.received_while_full = 0;
        }
        while !self.input.has_ended && self.received_while_full < MAX_WAITING_ITEMS {
            match ready!(self.input.poll(is_full, cx, |cx| source.as_mut().poll_next(cx))?) {
                Some(delivery) if is_full || is_stopped(delivery.handle().key().shard) => {
                    self.received_while_full += usize::from(is_full);
                    self.enqueue(delivery);
                }
                Some(delivery) => return Poll::Ready(Some(Ok(delivery))),
                None => self.input.on_end(),
            }
        }
        if is_full || !self.waiting.is_empty() { Poll::Pending } else { Poll::Ready(None) }
    }

    fn enqueue(&mut self, delivery: Delivery<T>) {
        let shard = delivery.handle().clone();
        let buffered = BufferedDelivery::new(delivery);
        let mut hold = FlowControlHold::for_work(&shard);
        hold.stop_shard(&shard, self.input.stopped_shards());
        self.waiting.entry(shard.key().shard).or_default().push_back((buffered, hold));
    }

    fn dequeue(&mut self, is_stopped: impl Fn(usize) -> bool) -> Option<Delivery<T>> {
        let (&shard, queue) = self.waiting.iter_mut().find(|(shard, _)| !is_stopped(**shard))?;
        let first = queue.pop_front();
        if queue.is_empty() {
            self.waiting.remove(&shard);
        }
        let (mut buffered, _hold) = first?;
        buffered.delivery.take()
    }
}
