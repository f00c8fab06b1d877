//! Parallel work that keeps the order of each partition key.
//!
//! [`BufferBy`] polls its source, runs the futures and tells `key_queues` how each one ended. `key_queues` decides
//! which delivery may start next. What becomes of a record after its future ended arrives through its
//! [`TrackedOutcome`]: see `state/settlement.rs`.
//!
//! **A split record is redelivered only once all its parts are settled.** So the waiting parts of a record that has
//! failed are nacked at once, and each leaves a placeholder that keeps the order of its key.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    hash::BuildHasher,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use foldhash::quality::RandomState;
use futures::{
    Stream, StreamExt,
    stream::{FusedStream, FuturesUnordered},
};
use pin_project::{pin_project, pinned_drop};

use super::{
    frontiers::Frontiers,
    key_queues::{KeyQueues, WorkEnd},
    measure::{KeyHash, Measure},
    resequencer::{Resequencer, Scope},
};
use crate::delivery::{
    Delivery,
    holder::{Buffered, Hold, Outcome, OutcomeWatch, TrackedOutcome},
};

/// How many deliveries may wait behind others by default: a page of the default `read_limit`, so that the other keys of
/// a page are found while one key is busy.
const MAX_WAITING: usize = 1_000;

/// What decides which queue a delivery belongs to.
pub(super) enum QueueBy<T> {
    PartitionKey,
    Shard,
    Key(Measure<T, KeyHash>),
}

/// The results of parallel work on deliveries, made by
/// [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) and
/// [`buffer_by_shard`](crate::DeliveryStreamExt::buffer_by_shard).
///
/// It is fused. It is `Unpin` if the source is, whatever the futures are, and `Send` if the source, `f` and the
/// futures are.
#[must_use = "streams do nothing unless polled"]
#[pin_project(PinnedDrop)]
pub struct BufferBy<S, T, F, Fut> {
    // The first field, so it is dropped first: what dropping a delivery means depends on whether its source still
    // lives.
    #[pin]
    source: S,
    work: KeyedWork<T, F, Fut>,
}

#[pinned_drop]
impl<S, T, F, Fut> PinnedDrop for BufferBy<S, T, F, Fut> {
    fn drop(self: Pin<&mut Self>) {
        let work = self.project().work;
        work.admitted.clear();
        work.queues.clear().for_each(drop);
        work.resequencer.clear();
    }
}

/// What waits for its key. Dropping it nacks its delivery.
enum Queued<T> {
    /// It counts against `max_buffered_bytes` meanwhile. An orphan came after the end of its subscription, for example
    /// out of a `collect`: no next owner waits for it, so its handler runs.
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

/// All of a [`BufferBy`] except its source.
struct KeyedWork<T, F, Fut> {
    resequencer: Resequencer<T>,
    ended: bool,
    f: F,
    running: FuturesUnordered<TrackedWork<Fut>>,
    queues: KeyQueues<Queued<T>>,
    frontiers: Frontiers,
    /// Those that found their queue free, until a future can start.
    admitted: VecDeque<(u64, Queued<T>)>,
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
    max_waiting: usize,
}

/// A future with the settlement of its delivery; none for a delivery without a key.
#[pin_project]
struct TrackedWork<Fut> {
    #[pin]
    future: Fut,
    settlement: Option<Arc<TrackedOutcome>>,
    // The last field: the future may nack the record when it is dropped.
    _work: Hold,
}

impl<Fut: Future> Future for TrackedWork<Fut> {
    type Output = (Fut::Output, Option<Arc<TrackedOutcome>>);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let result = ready!(this.future.poll(cx));
        Poll::Ready((result, this.settlement.take()))
    }
}

impl<S, T, F, Fut> BufferBy<S, T, F, Fut> {
    pub(super) fn new(source: S, queue_by: QueueBy<T>, n: usize, f: F) -> Self {
        // Only the order of a whole shard lets a sink store positions.
        let scope = if matches!(queue_by, QueueBy::Shard) { Scope::Resumed } else { Scope::Nothing };
        let work = KeyedWork {
            resequencer: Resequencer::new(scope),
            ended: false,
            f,
            running: FuturesUnordered::new(),
            queues: KeyQueues::new(),
            frontiers: Frontiers::default(),
            admitted: VecDeque::new(),
            awaited: HashMap::new(),
            amid_redelivery: None,
            has_new_wait: false,
            watch: OutcomeWatch::default(),
            queue_by,
            hasher: RandomState::default(),
            n: n.max(1),
            max_waiting: MAX_WAITING,
        };
        Self { source, work }
    }

    /// How many deliveries may wait for their key: 1,000 by default, a page of the default
    /// [`read_limit`](crate::KinesisStream::read_limit); 0 counts as 1. At this bound the source is not polled.
    /// Deliveries that wait behind a record that was given back do not count.
    ///
    /// Raise it if some keys are much more frequent than others: more waiting deliveries mean that more other keys are
    /// found. Each one counts against [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes).
    pub fn max_waiting(mut self, max: usize) -> Self {
        self.work.max_waiting = max.max(1);
        self
    }

    /// The source, for its handles.
    pub fn get_ref(&self) -> &S {
        &self.source
    }
}

impl<T, F, Fut> KeyedWork<T, F, Fut>
where
    F: FnMut(Delivery<T>) -> Fut,
    Fut: Future,
{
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

    fn start_ready(&mut self) {
        while self.running.len() < self.n
            && let Some((queue, queued)) = self.admitted.pop_front().or_else(|| self.queues.next())
        {
            match queued {
                Queued::Placeholder(settlement) => self.finish(&settlement),
                Queued::Delivery { mut buffered, is_orphan } => match buffered.take() {
                    // It comes again, here or at the next owner of its shard, and blocks its queue until then.
                    Some(delivery)
                        if !is_orphan && (delivery.handle().is_suspended() || !self.frontiers.begins(&delivery)) =>
                    {
                        self.nack_unseen(queue, delivery);
                    }
                    Some(delivery) => self.start(Some(queue), delivery),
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

    fn start(&mut self, queue: Option<u64>, mut delivery: Delivery<T>) {
        let settlement = queue.map(|queue| delivery.settlement(&self.watch, queue));
        let work = Hold::of_work(delivery.handle());
        self.running.push(TrackedWork { future: (self.f)(delivery), settlement, _work: work });
    }

    /// Whether another delivery may come.
    fn has_room(&self) -> bool {
        let is_free = self.running.len() < self.n && self.queues.behind_work() < self.max_waiting;
        !self.ended && (is_free || self.amid_redelivery == Some(true))
    }

    /// Admits a delivery if its queue is free, else queues it.
    fn accept(&mut self, delivery: Delivery<T>) {
        let queue = match &self.queue_by {
            QueueBy::Key(key) => Some(key.of(&delivery)[0]),
            QueueBy::PartitionKey => delivery.partition_key_bytes().map(|key| self.hasher.hash_one(key)),
            QueueBy::Shard => Some(self.hasher.hash_one((delivery.stream(), delivery.shard()))),
        };
        let Some(queue) = queue else {
            self.amid_redelivery = self.amid_redelivery.and(Some(false));
            return self.start(None, delivery);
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

impl<S, T, E, R, F, Fut> Stream for BufferBy<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Delivery<T>) -> Fut,
    Fut: Future<Output = Result<R, E>>,
{
    type Item = Result<R, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut this = self.project();
        let work = this.work;
        work.apply_settlements(cx);
        loop {
            work.start_ready();
            if !work.has_room() {
                break;
            }
            match work.resequencer.poll_delivery(this.source.as_mut(), cx) {
                Poll::Ready(Some(Ok(delivery))) => work.accept(delivery),
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => {
                    work.ended = true;
                    // The source may just have settled a record that others wait behind.
                    work.apply_settlements(cx);
                    drop(work.queues.end());
                }
                Poll::Pending => {
                    // A queue may have begun to wait since the last check.
                    if work.apply_settlements(cx) {
                        continue;
                    }
                    break;
                }
            }
        }
        match work.running.poll_next_unpin(cx) {
            Poll::Ready(Some((result, settlement))) => {
                if let Some(settlement) = settlement {
                    work.finish(&settlement);
                    if settlement.outcome() == Outcome::Nacked {
                        work.release_failed_parts();
                    }
                }
                Poll::Ready(Some(result))
            }
            Poll::Ready(None) if work.ended => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// At least the running futures. Waiting deliveries may still be dropped without a result.
    fn size_hint(&self) -> (usize, Option<usize>) {
        let running = self.work.running.len();
        let here = running + self.work.queues.len() + self.work.admitted.len() + self.work.resequencer.len();
        let (_, most) = if self.work.resequencer.has_source() { self.source.size_hint() } else { (0, Some(0)) };
        (running, most.and_then(|most| most.checked_add(here)))
    }
}

impl<S, T, E, R, F, Fut> FusedStream for BufferBy<S, T, F, Fut>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
    F: FnMut(Delivery<T>) -> Fut,
    Fut: Future<Output = Result<R, E>>,
{
    fn is_terminated(&self) -> bool {
        self.work.ended && self.work.running.is_empty()
    }
}

impl<S: fmt::Debug, T, F, Fut> fmt::Debug for BufferBy<S, T, F, Fut> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferBy")
            .field("source", &self.source)
            .field("running", &self.work.running.len())
            .field("waiting", &self.work.queues.len())
            .finish_non_exhaustive()
    }
}
