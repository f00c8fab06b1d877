//! Runs a future for each delivery: up to `n` at once, and one at a time for each key.
//!
//! [`KeyedWork`] polls a source, runs the futures and tells `key_queues` how each one ended. `key_queues` decides
//! which delivery may start next. What becomes of a record after its future ended arrives through its
//! [`TrackedOutcome`]: see `state/settlement.rs`.
//!
//! **A split record is redelivered only once all its parts are settled.** So the waiting parts of a record that has
//! failed are nacked at once, and each leaves a placeholder that keeps the order of its key.

use std::{
    collections::{HashMap, VecDeque},
    hash::BuildHasher,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use foldhash::quality::RandomState;
use futures::{Stream, StreamExt, stream::FuturesUnordered};
use pin_project::pin_project;

use super::{
    frontiers::Frontiers,
    key_queues::{KeyQueues, WorkEnd},
    measure::{KeyHash, Measure},
    resequencer::{Resequencer, Scope},
};
use crate::delivery::{
    Delivery,
    holder::{Buffered, OpenRead, Outcome, OutcomeWatch, TrackedOutcome},
};

/// How many deliveries may wait behind others by default: a page of the default `read_limit`, so that the other keys of
/// a page are found while one key is busy.
const MAX_WAITING: usize = 1_000;

/// What decides which queue a delivery belongs to.
pub(super) enum QueueBy<T> {
    /// No delivery waits for another.
    Nothing,
    PartitionKey,
    Shard,
    Key(Measure<T, KeyHash>),
}

/// What waits for its key. Dropping it nacks its delivery.
enum Queued<T> {
    /// A waiting delivery, which counts against `max_buffered_bytes` meanwhile. An orphan came after the end of its
    /// subscription, for example out of a `collect`: no next owner waits for it, so its handler runs.
    Delivery { buffered: Buffered<Option<Delivery<T>>>, is_orphan: bool },
    /// The place of a part that was nacked.
    Placeholder(Arc<TrackedOutcome>),
}

impl<T> Queued<T> {
    fn release_if_failed(&mut self, watch: &OutcomeWatch, queue: u64) {
        if let Self::Delivery { buffered, .. } = self
            && let Some(delivery) = &mut buffered.records
            && delivery.has_failed_sibling()
        {
            *self = Self::Placeholder(delivery.settlement(watch, queue));
        }
    }
}

/// See the module.
pub(super) struct KeyedWork<T, Fut> {
    /// Used with [`QueueBy::Shard`]: only the order of a whole shard lets a sink store positions.
    resequencer: Resequencer<T>,
    ended: bool,
    running: FuturesUnordered<TrackedWork<Fut>>,
    queues: KeyQueues<Queued<T>>,
    frontiers: Frontiers,
    /// The entries that found their queue free. They wait here until a future can start.
    admitted: VecDeque<(u64, Queued<T>)>,
    /// A delivery without a key, which waits here until a future can start. It came while the parts of a redelivery
    /// were being taken.
    keyless: Buffered<Option<Delivery<T>>>,
    /// What each queue waits for. A settlement of a part lasts only as long as somebody holds it.
    awaited: HashMap<u64, Arc<TrackedOutcome>>,
    /// Some once a part has arrived: whether the last one was redelivered. Its siblings go before waiting records.
    amid_redelivery: Option<bool>,
    /// A queue has begun to wait for a record since the waiting parts were last searched for those of failed records.
    has_new_wait: bool,
    watch: OutcomeWatch,
    queue_by: QueueBy<T>,
    hasher: RandomState,
    n: usize,
    pub(super) max_waiting: usize,
}

/// The queue that a delivery keeps busy until it is [released](KeyedWork::release). None without a key.
pub(super) type BusyQueue = Option<Arc<TrackedOutcome>>;

/// The output of a future, with the queue of its delivery.
type Finished<Fut> = (<Fut as Future>::Output, BusyQueue);

/// A future with the settlement of its delivery.
#[pin_project]
struct TrackedWork<Fut> {
    #[pin]
    future: Fut,
    settlement: BusyQueue,
    // The last field: the future may nack the record when it is dropped.
    _work: Option<OpenRead>,
}

impl<Fut: Future> Future for TrackedWork<Fut> {
    type Output = Finished<Fut>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let result = ready!(this.future.poll(cx));
        Poll::Ready((result, this.settlement.take()))
    }
}

impl<T, Fut> KeyedWork<T, Fut> {
    pub(super) fn new(queue_by: QueueBy<T>, n: usize) -> Self {
        Self {
            resequencer: Resequencer::new(Scope::Resumed),
            ended: false,
            running: FuturesUnordered::new(),
            queues: KeyQueues::new(),
            frontiers: Frontiers::default(),
            admitted: VecDeque::new(),
            keyless: Buffered::default(),
            awaited: HashMap::new(),
            amid_redelivery: None,
            has_new_wait: false,
            watch: OutcomeWatch::default(),
            queue_by,
            hasher: RandomState::default(),
            n: n.max(1),
            max_waiting: MAX_WAITING,
        }
    }

    /// Makes the deliveries that come from now on wait for their partition key.
    pub(super) fn queue_by_partition_key(&mut self) {
        self.queue_by = QueueBy::PartitionKey;
    }

    /// Nacks the deliveries whose futures have not started. Call it while the source lives.
    pub(super) fn nack_waiting(&mut self) {
        self.admitted.clear();
        self.keyless = Buffered::default();
        self.queues.clear().for_each(drop);
        self.resequencer.clear();
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    /// How many deliveries wait for their key.
    pub(super) fn waiting(&self) -> usize {
        self.queues.len()
    }

    /// Whether another future may start.
    pub(super) fn has_slot(&self) -> bool {
        self.running.len() < self.n
    }

    /// Whether the source has ended and all futures have finished.
    pub(super) fn is_done(&self) -> bool {
        self.ended && self.running.is_empty()
    }

    /// The most futures that may still finish.
    pub(super) fn most(&self, source: &impl Stream) -> Option<usize> {
        let waiting = self.queues.len() + self.admitted.len() + usize::from(self.keyless.records.is_some());
        let here = self.running.len() + waiting + self.resequencer.len();
        let (_, most) = if self.resequencer.has_source() && !self.ended { source.size_hint() } else { (0, Some(0)) };
        most?.checked_add(here)
    }

    /// Starts another future for a delivery whose queue was not released.
    pub(super) fn restart(&mut self, future: Fut, queue: BusyQueue, work: Option<OpenRead>) {
        self.running.push(TrackedWork { future, settlement: queue, _work: work });
    }

    /// The next future that finishes, or the next error of the source. `f` makes the future of a delivery.
    #[inline]
    pub(super) fn poll_finished<E>(
        &mut self,
        mut source: Pin<&mut impl Stream<Item = Result<Delivery<T>, E>>>,
        f: &mut impl FnMut(Delivery<T>) -> Fut,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Finished<Fut>, E>>>
    where
        Fut: Future,
    {
        let has_queues = !matches!(self.queue_by, QueueBy::Nothing);
        if has_queues {
            self.apply_settlements(cx);
        }
        loop {
            if has_queues {
                self.start_ready(f);
            }
            if !self.has_room() {
                break;
            }
            let next = match self.queue_by {
                QueueBy::Shard => self.resequencer.poll_delivery(source.as_mut(), cx),
                _ => source.as_mut().poll_next(cx),
            };
            match next {
                Poll::Ready(Some(Ok(delivery))) if has_queues => self.accept(delivery, f),
                Poll::Ready(Some(Ok(delivery))) => self.start(None, delivery, f),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => {
                    self.ended = true;
                    // The source may just have settled a record that others wait behind.
                    self.apply_settlements(cx);
                    drop(self.queues.end());
                }
                Poll::Pending => {
                    // A queue may have begun to wait since the last check.
                    if self.apply_settlements(cx) {
                        continue;
                    }
                    break;
                }
            }
        }
        match self.running.poll_next_unpin(cx) {
            Poll::Ready(Some(finished)) => Poll::Ready(Some(Ok(finished))),
            Poll::Ready(None) if self.ended => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Lets a queue go on, unless its delivery was nacked.
    #[inline]
    pub(super) fn release(&mut self, queue: BusyQueue) {
        let Some(settlement) = queue else { return };
        self.finish(&settlement);
        if settlement.outcome() == Outcome::Nacked {
            self.release_failed_parts();
        }
    }

    /// Unblocks the queues that wait for a record which was settled or lost elsewhere. False if there is none.
    fn apply_settlements(&mut self, cx: &mut Context<'_>) -> bool {
        if self.queues.is_awaiting() {
            self.watch.register(cx.waker());
        }
        let ended = self.watch.take();
        for settlement in &ended {
            if self.awaited.get(&settlement.queue).is_some_and(|awaited| awaited.record_key == settlement.record_key) {
                self.awaited.remove(&settlement.queue);
            }
            if settlement.outcome() == Outcome::Settled {
                self.queues.settled(settlement.queue, settlement.record_key);
            } else {
                drop(self.queues.lost(settlement.queue, settlement.record_key));
            }
        }
        !ended.is_empty()
    }

    fn start_ready(&mut self, f: &mut impl FnMut(Delivery<T>) -> Fut) {
        if self.keyless.records.is_some() && self.has_slot() {
            self.keyless.take().into_iter().for_each(|delivery| self.start(None, delivery, f));
        }
        while self.has_slot()
            && let Some((queue, queued)) = self.admitted.pop_front().or_else(|| self.queues.next())
        {
            match queued {
                Queued::Placeholder(settlement) => self.finish(&settlement),
                Queued::Delivery { mut buffered, is_orphan } => match buffered.take() {
                    // The record comes again, here or at the next owner of its shard, and blocks its queue until then.
                    Some(delivery)
                        if !is_orphan && (delivery.handle().is_suspended() || !self.frontiers.begins(&delivery)) =>
                    {
                        self.nack_unseen(queue, delivery);
                    }
                    Some(delivery) => self.start(Some(queue), delivery, f),
                    None => {}
                },
            }
        }
        // Otherwise two queues could each hold a part of the record that the other one waits for.
        if self.has_new_wait {
            self.release_failed_parts();
        }
    }

    fn nack_unseen(&mut self, queue: u64, mut delivery: Delivery<T>) {
        let settlement = delivery.settlement(&self.watch, queue);
        delivery.nack_unseen();
        self.finish(&settlement);
    }

    #[inline]
    fn start(&mut self, queue: Option<u64>, mut delivery: Delivery<T>, f: &mut impl FnMut(Delivery<T>) -> Fut) {
        let settlement = queue.map(|queue| delivery.settlement(&self.watch, queue));
        let work = OpenRead::of(delivery.handle());
        self.running.push(TrackedWork { future: f(delivery), settlement, _work: work });
    }

    /// Whether another delivery may come.
    fn has_room(&self) -> bool {
        let is_free = self.has_slot() && self.queues.behind_work() < self.max_waiting;
        !self.ended && (is_free || self.amid_redelivery == Some(true))
    }

    /// Admits a delivery if its queue is free, else queues it.
    fn accept(&mut self, delivery: Delivery<T>, f: &mut impl FnMut(Delivery<T>) -> Fut) {
        let queue = match &self.queue_by {
            QueueBy::Nothing => None,
            QueueBy::Key(key) => Some(key.of(&delivery)[0]),
            QueueBy::PartitionKey => delivery.partition_key_bytes().map(|key| self.hasher.hash_one(key)),
            QueueBy::Shard => Some(self.hasher.hash_one((delivery.stream(), delivery.shard()))),
        };
        let Some(queue) = queue else {
            self.amid_redelivery = self.amid_redelivery.and(Some(false));
            return if self.has_slot() { self.start(None, delivery, f) } else { self.keyless.records = Some(delivery) };
        };
        let (record, again) = (delivery.handle().key(), delivery.is_redelivery());
        self.amid_redelivery = if delivery.is_part() { Some(again) } else { self.amid_redelivery.and(Some(false)) };
        let is_orphan = !delivery.handle().can_settle();
        let mut queued = Queued::Delivery { buffered: Buffered::one(delivery), is_orphan };
        queued.release_if_failed(&self.watch, queue);
        self.admitted.extend(self.queues.arrive(queue, record, again, queued).map(|queued| (queue, queued)));
    }

    /// The future of a delivery has finished and was dropped.
    fn finish(&mut self, settlement: &Arc<TrackedOutcome>) {
        let record = settlement.record_key;
        let end = match settlement.outcome() {
            Outcome::Delivered | Outcome::Settled => WorkEnd::Free,
            Outcome::Redelivered if self.ended => WorkEnd::Free,
            Outcome::Nacked | Outcome::Redelivered if !self.ended => WorkEnd::Back(record),
            Outcome::Nacked | Outcome::Redelivered | Outcome::Lost => WorkEnd::Lost(record),
        };
        match end {
            _ if self.amid_redelivery.is_none() => {}
            WorkEnd::Back(_) => {
                self.awaited.insert(settlement.queue, Arc::clone(settlement));
                self.has_new_wait = true;
            }
            WorkEnd::Free | WorkEnd::Lost(_) => _ = self.awaited.remove(&settlement.queue),
        }
        drop(self.queues.done(settlement.queue, end));
    }

    /// Nacks the waiting parts of records that have failed.
    fn release_failed_parts(&mut self) {
        self.has_new_wait = false;
        if self.amid_redelivery.is_some() {
            self.queues.items_mut().for_each(|(queue, queued)| queued.release_if_failed(&self.watch, queue));
        }
    }
}
