//! Input handling for a sink without its own queue. Buffers the items that arrive while the sink is full, or while it
//! has stopped their shard (B10, B11).

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures::Stream;

use crate::delivery::{
    Delivery,
    step::{BufferedDelivery, DeliveryPoll, EndingNeeds, FlowControlHold, MAX_WAITING_ITEMS, StepInput},
};

/// Polls the archive's source, and buffers the items that the archive cannot accept yet. Drop the gate before its
/// source.
pub(crate) struct SinkInputGate<T> {
    /// The buffered items, by shard serial number. No queue is empty. Each item applies backpressure to its shard,
    /// which works even if there is a channel upstream.
    waiting: BTreeMap<usize, VecDeque<(BufferedDelivery<T>, FlowControlHold)>>,
    /// The number of items received since the sink last had capacity.
    received_while_full: usize,
    pub(crate) input: StepInput,
}

impl<T> SinkInputGate<T> {
    /// Creates the gate for a source that yields at most `max_items`, if that is known.
    pub(crate) fn new(max_items: Option<usize>) -> Self {
        let input = StepInput::for_ending(EndingNeeds { stops_probes: true, ..EndingNeeds::default() });
        let input = input.with_length(max_items);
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
