//! Input handling for a sink without its own queue. Buffers the items that arrive while the sink is full, or while it
//! has stopped their shard (B10, B11).

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    sync::Mutex,
    task::{Context, Poll, ready},
};

use futures::Stream;

use crate::{
    delivery::{
        Delivery,
        step::{BufferedDelivery, DeliveryPoll, FlowControlHold, MAX_WAITING_ITEMS, StepInput},
    },
    util::mutex::lock,
};

/// Polls the archive's source, and buffers the items that the archive cannot accept yet. Drop the gate before its
/// source.
pub(crate) struct SinkInputGate<'a, T> {
    /// The buffered items, by shard serial number. No queue is empty. Each item applies backpressure to its shard,
    /// which works even if there is a channel upstream.
    waiting: BTreeMap<usize, VecDeque<(BufferedDelivery<T>, FlowControlHold)>>,
    /// The number of items received since the sink last had capacity.
    received_while_full: usize,
    input: &'a Mutex<StepInput>,
}

impl<'a, T> SinkInputGate<'a, T> {
    pub(crate) fn new(input: &'a Mutex<StepInput>) -> Self {
        Self { waiting: BTreeMap::new(), received_while_full: 0, input }
    }

    /// Polls for the archive's next item from a shard that is not stopped, and buffers the items of stopped shards.
    /// `is_stopped` takes a shard's serial number (its index in the subscription), and is true while the shard has a
    /// commit queued behind another commit. `is_full` means that the archive is at its memory limit.
    ///
    /// While `is_full` is set, only errors are returned. Up to `MAX_WAITING_ITEMS` items are buffered meanwhile, and
    /// then `source` is not polled. The caller must poll again when the sink regains capacity or a stopped shard
    /// resumes, because the gate registers no waker for either event.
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
        let mut input = lock(self.input);
        while !input.has_ended && self.received_while_full < MAX_WAITING_ITEMS {
            match ready!(input.poll(is_full, cx, |cx| source.as_mut().poll_next(cx))?) {
                Some(delivery) if is_full || is_stopped(delivery.handle().key().shard) => {
                    self.received_while_full += usize::from(is_full);
                    self.enqueue(delivery, &input);
                }
                Some(delivery) => return Poll::Ready(Some(Ok(delivery))),
                None => input.on_end(),
            }
        }
        if is_full || !self.waiting.is_empty() { Poll::Pending } else { Poll::Ready(None) }
    }

    fn enqueue(&mut self, delivery: Delivery<T>, input: &StepInput) {
        let shard = delivery.handle().clone();
        let buffered = BufferedDelivery::new(delivery);
        let mut hold = FlowControlHold::for_work(&shard);
        hold.stop_shard(&shard, input.stopped_shards());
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
