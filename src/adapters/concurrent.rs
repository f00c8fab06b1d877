//! Runs a future for each delivery: up to `n` at once, and one at a time for each key.
//!
//! [`KeyedWork`] polls a source, runs the futures and tells `key_queues` how each one ended. `key_queues` decides
//! whose turn it is within a key, and [`Slots`] decides which shard may start a future. What becomes of a record after
//! its future ended arrives through its [`TrackedOutcome`]: see `state/progress/settlement.rs`.
//!
//! **Finished futures go before an item that would have to wait.** So a step whose futures end at once queues nothing,
//! and gets long runs of one shard. Once its futures are pending, it polls its source however full it is (B11).
//!
//! **A split record is redelivered only once all its parts are settled.** So the waiting parts of a record that has
//! failed are nacked at once, and each leaves a placeholder that keeps the order of its key.

pub(crate) mod buffer_by;
mod frontiers;
mod kept_slot;
mod key_queues;
mod key_room;
pub(super) mod lead;
mod slot_queue;
mod slots;
pub(super) mod standstill;
pub(super) mod waiting;

use std::{
    collections::HashMap,
    hash::BuildHasher,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use foldhash::quality::RandomState;
use futures::{Stream, StreamExt, stream::FuturesUnordered};
use pin_project::pin_project;
use tokio::time::{Duration, Instant};

use self::{
    frontiers::Frontiers,
    key_queues::{KeyQueues, WorkEnd},
    slot_queue::ItemKind,
    slots::{Demand, ShardIndex, Slots},
    standstill::{Awaited, RetryWait, Standstill},
    waiting::{BusyQueue, Queued, Ready, Start, is_orphan},
};
use super::{
    measure::{KeyHash, Measure},
    order::{
        overtaking::Overtaking,
        resequencer::{Resequencer, Scope},
    },
};
use crate::{
    config::timing::LONGEST_RECHECK,
    delivery::{
        Delivery,
        step::{
            BeforeRetries, Buffered, HoldBack, OpenRead, Outcome, OutcomeWatch, Sources, Stage, TrackedOutcome,
            cancel_calls, hold_back,
        },
    },
    util::timer::Timer,
};

/// How many deliveries may wait behind others by default: a page of the default `read_limit`, so that the other keys of
/// a page are found while one key is busy.
const MAX_WAITING: usize = 1_000;

/// What decides which queue a delivery belongs to.
pub(super) enum QueueBy<T> {
    /// No delivery waits for another.
    Nothing,
    /// Only the deliveries that a resequencer has put in order wait for each other, by their shard.
    ResequencedShard,
    PartitionKey,
    Shard,
    Key(Measure<T, KeyHash>),
}

/// Makes the future of a delivery. A retry also gets what the delivery was before its first failure.
pub(super) trait MakeFuture<T, Fut>: FnMut(Delivery<T>, Option<Box<BeforeRetries>>) -> Fut {}

impl<T, Fut, F: FnMut(Delivery<T>, Option<Box<BeforeRetries>>) -> Fut> MakeFuture<T, Fut> for F {}

/// See the module.
pub(super) struct KeyedWork<T, Fut> {
    /// Used with [`QueueBy::Shard`]: only the order of a whole shard lets a sink store positions.
    resequencer: Resequencer<T>,
    ended: bool,
    running: FuturesUnordered<TrackedWork<Fut>>,
    queues: KeyQueues<Queued<T>>,
    frontiers: Frontiers,
    overtaking: Overtaking,
    slots: Slots<Ready<T>>,
    hold_back: HoldBack,
    /// When to check the shards whose waiting deliveries [stay](Ready::stays).
    recheck_at: Option<Instant>,
    timer: Timer,
    /// What each queue waits for. A settlement of a part lasts only as long as somebody holds it.
    awaited: HashMap<u64, Arc<TrackedOutcome>>,
    /// Some once a part has arrived: whether the last one was redelivered. Its siblings go before waiting records.
    amid_redelivery: Option<bool>,
    /// A queue has begun to wait for a record since the waiting parts were last searched for those of failed records.
    has_new_wait: bool,
    watch: OutcomeWatch,
    queue_by: QueueBy<T>,
    hasher: RandomState,
    pub(super) sources: Sources,
    /// How long a future may take, if the caller limits that.
    timeout: Option<Duration>,
    standstill: Standstill,
    standstill_timer: Timer,
    /// The [`Sources::busy_polls`] at the last check of the standstill.
    busy_polls: usize,
    /// How many deliveries were given back behind a failed record of their key since the end of the source.
    blocked: usize,
    pub(super) max_waiting: usize,
}

/// What a poll of the source returns.
type Polled<T, E> = Poll<Option<Result<Delivery<T>, E>>>;

/// The output of a future, with the queue of its delivery.
type Finished<Fut> = (<Fut as Future>::Output, BusyQueue);

/// A future with the settlement of its delivery.
#[pin_project]
struct TrackedWork<Fut> {
    #[pin]
    future: Fut,
    settlement: BusyQueue,
    shard: ShardIndex,
    // The last field: the future may nack the record when it is dropped.
    _work: Option<OpenRead>,
}

impl<Fut: Future> Future for TrackedWork<Fut> {
    type Output = (Finished<Fut>, ShardIndex);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let result = ready!(this.future.poll(cx));
        Poll::Ready(((result, this.settlement.take()), *this.shard))
    }
}

impl<T, Fut> KeyedWork<T, Fut> {
    pub(super) fn new(queue_by: QueueBy<T>, n: usize) -> Self {
        let hold_back = HoldBack::default();
        Self {
            resequencer: Resequencer::new(Scope::Resumed),
            ended: false,
            running: FuturesUnordered::new(),
            queues: KeyQueues::new(),
            frontiers: Frontiers::default(),
            overtaking: Overtaking::default(),
            slots: Slots::new(n.max(1), hold_back.stopped.clone()),
            hold_back,
            recheck_at: None,
            timer: Timer::default(),
            awaited: HashMap::new(),
            amid_redelivery: None,
            has_new_wait: false,
            watch: OutcomeWatch::default(),
            queue_by,
            hasher: RandomState::default(),
            sources: Sources::new(),
            timeout: None,
            standstill: Standstill::default(),
            standstill_timer: Timer::default(),
            busy_polls: 0,
            blocked: 0,
            max_waiting: MAX_WAITING,
        }
    }

    /// Makes the deliveries that come from now on wait for their partition key.
    pub(super) fn queue_by_partition_key(&mut self) {
        self.queue_by = QueueBy::PartitionKey;
    }

    /// Notes that no step follows. With a single slot, it then keeps the order of a resequencer although deliveries
    /// wait here while one of them fails.
    pub(super) fn be_last_step(&mut self) {
        self.overtaking.is_last_step = true;
        self.sources = Sources::of_handle();
        if self.slots.n() == 1 {
            self.queue_by = QueueBy::ResequencedShard;
        }
    }

    /// Notes that the futures have a timeout.
    pub(super) fn note_timeout(&mut self, timeout: Duration) {
        self.timeout = Some(timeout);
        self.slots.has_timeout = true;
    }

    /// Nacks the deliveries whose futures have not started. Call it while the source lives.
    pub(super) fn nack_waiting(&mut self) {
        self.slots.clear();
        self.queues.clear().for_each(drop);
        self.resequencer.clear();
    }

    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    /// How many deliveries wait for their key or for a slot.
    pub(super) fn waiting(&self) -> usize {
        self.queues.len() + self.slots.waiting()
    }

    /// Whether another future of some shard may start. None does while a later step is full.
    #[inline]
    pub(super) fn has_slot(&self) -> bool {
        self.slots.has_free() && !hold_back::is_asked()
    }

    /// Whether neither the step's own input nor that of an earlier step has ended.
    #[inline]
    pub(super) fn has_open_input(&self) -> bool {
        !self.ended && self.sources.has_open_input()
    }

    /// Whether the source has ended and all futures have finished.
    pub(super) fn is_done(&self) -> bool {
        self.ended && self.running.is_empty() && self.waiting() == 0
    }

    /// The most futures that may still finish.
    pub(super) fn most(&self, source: &impl Stream) -> Option<usize> {
        let here = self.running.len() + self.waiting() + self.resequencer.len();
        let (_, most) = if self.resequencer.has_source() && !self.ended { source.size_hint() } else { (0, Some(0)) };
        most?.checked_add(here)
    }

    /// Starts another future for a delivery whose queue was not released, once its shard may have a slot.
    pub(super) fn retry(
        &mut self,
        delivery: Delivery<T>,
        before: BeforeRetries,
        queue: BusyQueue,
        f: &mut impl MakeFuture<T, Fut>,
    ) {
        let shard = self.slots.enter(delivery.handle());
        let start = Start::Retry(Box::new(before), queue);
        if self.slots.allows(shard) && !self.slots.is_awaited_by_others(shard) {
            self.start(shard, delivery, start, f);
        } else {
            self.wait_for_slot(shard, Ready::new(delivery, start));
        }
    }

    /// The next future that finishes, or the next error of the source. `poll_source` may get a resequencer to poll
    /// the source through.
    #[inline]
    pub(super) fn poll_finished<E>(
        &mut self,
        mut poll_source: impl FnMut(Option<&mut Resequencer<T>>, &mut Context<'_>) -> Polled<T, E>,
        f: &mut impl MakeFuture<T, Fut>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Finished<Fut>, E>>>
    where
        Fut: Future,
    {
        if !self.running.is_empty() && self.sources.is_past_drain() {
            return self.poll_overdue(cx).map(|()| None);
        }
        let is_held_back = hold_back::poll_is_asked(cx);
        let has_queues = !matches!(self.queue_by, QueueBy::Nothing);
        if has_queues {
            self.apply_settlements(cx);
        }
        // How many futures ran when they were last found pending.
        let mut pending = None;
        let mut has_input = !self.ended;
        loop {
            if has_queues || self.slots.waiting() > 0 {
                self.start_ready(f);
            }
            let has_room = has_input && !is_held_back && self.has_room_for_the_next();
            let takes_siblings = self.amid_redelivery == Some(true);
            let polls_futures =
                if has_input { pending.is_none() && !takes_siblings } else { pending != Some(self.running.len()) };
            if !has_room && polls_futures {
                let _exempt = is_held_back.then(hold_back::exempt);
                if let Poll::Ready(Some((finished, shard))) = self.running.poll_next_unpin(cx) {
                    self.slots.release(shard);
                    return Poll::Ready(Some(Ok(finished)));
                }
                pending = Some(self.running.len());
            }
            // Nothing says that a sibling of a part has failed in another step, which may wait for their record.
            let has_blocked_parts = self.amid_redelivery.is_some() && self.queues.is_awaiting();
            if !has_input && (self.slots.has_suspended() || has_blocked_parts) {
                ready!(self.poll_recheck(cx));
                self.slots.resume();
                self.release_failed_parts();
                has_input = !self.ended;
                continue;
            }
            if !has_input {
                return self.poll_idle(is_held_back, cx).map(|()| None);
            }
            let demand = if has_room || takes_siblings {
                Demand::NewRecords
            } else {
                self.slots.demand(self.queues.behind_work())
            };
            if demand == Demand::Nothing {
                has_input = false;
                continue;
            }
            let is_full = demand == Demand::WhatStepsHold;
            let resequencer = matches!(self.queue_by, QueueBy::Shard).then_some(&mut self.resequencer);
            let asking = self.sources.ask();
            let next = self.hold_back.poll(is_full, cx, |cx| poll_source(resequencer, cx));
            drop(asking);
            self.sources.collect();
            match next {
                Poll::Ready(Some(Ok(delivery))) => {
                    self.sources.note(delivery.handle());
                    self.standstill.end();
                    if has_room
                        && !has_queues
                        && let Some(shard) = self.slots.last_index(delivery.handle())
                    {
                        self.start(shard, delivery, Start::Keyless, f);
                    } else {
                        self.accept(delivery, is_full, f);
                    }
                }
                Poll::Ready(Some(Err(error))) => {
                    self.keep_what_precedes_an_error();
                    return Poll::Ready(Some(Err(error)));
                }
                Poll::Ready(None) => {
                    self.ended = true;
                    has_input = false;
                    self.sources.note_end_of_input();
                    self.sources.announce_end(self.running.len() + self.waiting());
                    // The source may just have settled a record that others wait behind.
                    self.apply_settlements(cx);
                    self.blocked += self.queues.end().len();
                }
                // A queue may have begun to wait since the last check.
                Poll::Pending => has_input = self.apply_settlements(cx),
            }
        }
    }

    /// Whether the next delivery is likely to find room. Most deliveries are of the same shard as the one before.
    #[inline]
    fn has_room_for_the_next(&self) -> bool {
        let is_crowded = self.slots.waiting() > 0 || self.queues.room.has_stopped_a_shard();
        !is_crowded && self.slots.surely_allows_the_last_shard()
    }

    /// Ready once it is time to check whether the suspended shards may go on, and the blocked parts are wanted.
    #[cold]
    fn poll_recheck(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let at = *self.recheck_at.get_or_insert_with(|| Instant::now() + LONGEST_RECHECK);
        ready!(self.timer.poll(at, cx));
        self.recheck_at = None;
        Poll::Ready(())
    }

    /// An error may close the subscription. What has come before it still gets its future then, or else the next start
    /// would meet the same error.
    #[cold]
    fn keep_what_precedes_an_error(&mut self) {
        for ready in self.slots.items().filter(|ready| !matches!(ready.start, Start::InQueue(_))) {
            if let Some(delivery) = &ready.buffered.records {
                self.frontiers.advance_to(delivery.handle().key());
            }
        }
    }

    /// Waits while the step can start nothing and take nothing. Ready once the step has ended.
    fn poll_idle(&mut self, is_held_back: bool, cx: &mut Context<'_>) -> Poll<()> {
        let has_work = !self.running.is_empty() || is_held_back && self.waiting() > 0;
        if self.ended && !has_work {
            self.sources.announce_end(0);
            if self.blocked > 0 {
                self.sources.warn_of_blocked_items(mem::take(&mut self.blocked));
            }
            return Poll::Ready(());
        }
        self.slots.note_idle(is_held_back);
        self.poll_overdue(cx)
    }

    /// Ready once the step has made no progress for too long after the end of the input. Its futures are cancelled
    /// then, and the step has ended (B9). Call it whenever the step is pending.
    pub(super) fn poll_standstill(&mut self, retries: RetryWait, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_open_input() {
            return Poll::Pending;
        }
        let Some(drain) = self.sources.drain_timeout() else { return Poll::Pending };
        let items = self.running.len() + self.waiting() + retries.items;
        let limit = self.awaited(retries).limit(drain, self.timeout);
        self.sources.announce_end(items);
        self.busy_polls = self.sources.busy_polls();
        while let Some(at) = self.standstill.check(limit, Instant::now()) {
            ready!(self.standstill_timer.poll(at, cx));
        }
        self.sources.warn_of_unfinished_items(items, limit.unwrap_or(drain));
        cancel_calls(|| self.cancel());
        Poll::Ready(())
    }

    fn awaited(&self, retries: RetryWait) -> Awaited {
        if hold_back::is_asked() {
            return Awaited::OtherStep;
        }
        // A step that still takes items does not keep the end of the input from reaching it.
        if !self.ended && self.slots.has_free() && self.waiting() == 0 {
            let is_unwatched = self.overtaking.is_last_step && self.busy_polls == self.sources.busy_polls();
            return if is_unwatched { Awaited::Combinator } else { Awaited::OtherStep };
        }
        // Without a call or a retry, the items wait for a shard that is paused.
        let is_trying = self.running.len() + retries.items > 0;
        if is_trying && retries.is_owed(self.sources.have_max_attempts()) {
            Awaited::OwedRetries
        } else {
            Awaited::OwnCalls
        }
    }

    /// Ready once the futures have outlasted a close. They are cancelled then, and the step has ended (L9).
    fn poll_overdue(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.sources.poll_overdue(!self.running.is_empty(), cx));
        self.cancel();
        Poll::Ready(())
    }

    fn cancel(&mut self) {
        self.running.clear();
        self.nack_waiting();
        self.ended = true;
    }

    /// Lets a queue go on, unless its delivery was nacked.
    #[inline]
    pub(super) fn release(&mut self, queue: BusyQueue) {
        self.standstill.end();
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

    /// Starts what waits and may start.
    #[inline(never)]
    fn start_ready(&mut self, f: &mut impl MakeFuture<T, Fut>) {
        while self.has_slot() {
            if let Some((queue, queued)) = self.queues.next() {
                self.leave_queue(queue, queued, f);
            } else if let Some((shard, ready)) = self.slots.pop(Ready::stays) {
                self.start_or_nack(shard, ready, f);
            } else {
                break;
            }
        }
        // Otherwise two queues could each hold a part of the record that the other one waits for.
        if self.has_new_wait {
            self.release_failed_parts();
        }
        self.queues.room.resume(self.max_waiting, || self.slots.shard_count());
    }

    /// Goes on with an entry whose turn it is in its queue.
    fn leave_queue(&mut self, queue: u64, queued: Queued<T>, f: &mut impl MakeFuture<T, Fut>) {
        let (buffered, is_orphan) = match queued {
            Queued::Placeholder(settlement) => return self.finish(&settlement),
            Queued::Delivery { buffered, is_orphan } => (buffered, is_orphan),
        };
        let Some(delivery) = &buffered.records else { return };
        let shard = self.slots.enter(delivery.handle());
        let ready = Ready { buffered, start: Start::InQueue(queue), is_orphan };
        if self.may_start_at_once(shard) {
            self.start_or_nack(shard, ready, f);
        } else {
            self.wait_for_slot(shard, ready);
        }
    }

    fn may_start_at_once(&self, shard: ShardIndex) -> bool {
        self.slots.waiting() == 0 && !hold_back::is_asked() && self.slots.allows(shard)
    }

    fn wait_for_slot(&mut self, shard: ShardIndex, mut ready: Ready<T>) {
        let Some(delivery) = &ready.buffered.records else { return };
        let kind = if delivery.is_redelivery() { ItemKind::Again } else { ItemKind::New };
        ready.buffered.hold.keep_read_open(delivery.handle());
        self.slots.push(shard, ready, kind);
    }

    /// Starts a delivery that may have waited, unless its record comes again anyway: here, or at the next owner of its
    /// shard. The record then blocks its queue until it does.
    fn start_or_nack(&mut self, shard: ShardIndex, ready: Ready<T>, f: &mut impl MakeFuture<T, Fut>) {
        let Ready { mut buffered, start, is_orphan } = ready;
        let Some(mut delivery) = buffered.take() else { return };
        if !matches!(start, Start::InQueue(_))
            && let Some(record) = self.slots.last_begun(shard)
        {
            self.frontiers.advance_to(record);
        }
        let is_wanted = is_orphan || !delivery.handle().is_suspended() && self.frontiers.begins(&delivery);
        if is_wanted && !delivery.has_failed_sibling() {
            return self.start(shard, delivery, start, f);
        }
        let queue = match start {
            Start::Keyless => None,
            Start::InQueue(queue) => Some(delivery.settlement(&self.watch, queue)),
            Start::Retry(_, queue) => queue,
        };
        delivery.handle().note_left_without_call();
        delivery.nack_unseen();
        self.slots.remove_if_idle(shard);
        if let Some(settlement) = queue {
            self.finish(&settlement);
        }
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy each delivery, and branch on a known `Start`")]
    fn start(&mut self, shard: ShardIndex, mut delivery: Delivery<T>, start: Start, f: &mut impl MakeFuture<T, Fut>) {
        let (settlement, before) = match start {
            Start::Keyless => (None, None),
            Start::InQueue(queue) => {
                self.overtaking.begins(queue, &delivery);
                (Some(delivery.settlement(&self.watch, queue)), None)
            }
            Start::Retry(before, queue) => (queue, Some(before)),
        };
        let work = OpenRead::of(delivery.handle());
        self.slots.take(shard, delivery.handle().key().ticket);
        self.running.push(TrackedWork { future: f(delivery, before), settlement, shard, _work: work });
    }

    fn accept_keyless(&mut self, delivery: Delivery<T>, f: &mut impl MakeFuture<T, Fut>) {
        let shard = self.slots.enter(delivery.handle());
        if self.may_start_at_once(shard) {
            self.start(shard, delivery, Start::Keyless, f);
        } else {
            self.wait_for_slot(shard, Ready::new(delivery, Start::Keyless));
        }
    }

    /// Lets a delivery go on if its queue is free, else queues it. The step may have asked for none, as it `is_full`.
    #[inline(never)]
    fn accept(&mut self, delivery: Delivery<T>, is_full: bool, f: &mut impl MakeFuture<T, Fut>) {
        if !delivery.is_redelivery() {
            self.slots.arrived(delivery.handle(), is_full);
        }
        let of_shard = || self.hasher.hash_one((delivery.stream(), delivery.shard()));
        let queue = match &self.queue_by {
            QueueBy::Nothing => None,
            QueueBy::ResequencedShard => (delivery.stage() > Stage::DELIVERED).then(of_shard),
            QueueBy::Key(key) => match key.of(&delivery) {
                Ok(hash) => Some(hash[0]),
                Err(panicked) => return panicked.nack(delivery),
            },
            QueueBy::PartitionKey => delivery.partition_key_bytes().map(|key| self.hasher.hash_one(key)),
            QueueBy::Shard => Some(of_shard()),
        };
        let Some(queue) = queue else {
            self.amid_redelivery = self.amid_redelivery.and(Some(false));
            return self.accept_keyless(delivery, f);
        };
        let (shard, again) = (delivery.handle().clone(), delivery.is_redelivery());
        self.amid_redelivery = if delivery.is_part() { Some(again) } else { self.amid_redelivery.and(Some(false)) };
        let mut queued = Queued::Delivery { buffered: Buffered::one(delivery), is_orphan: is_orphan(&shard) };
        queued.release_if_failed(&self.watch, queue);
        if let Some(queued) = self.queues.arrive(queue, shard.key(), again, queued) {
            return self.leave_queue(queue, queued, f);
        }
        self.queues.room.stop_if_full(&shard, self.max_waiting, self.slots.shard_count(), &self.hold_back.stopped);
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
        let given_back = self.queues.done(settlement.queue, end).len();
        if self.ended && settlement.outcome() == Outcome::Nacked {
            self.blocked += given_back;
        }
    }

    /// Nacks the waiting parts of records that have failed.
    fn release_failed_parts(&mut self) {
        self.has_new_wait = false;
        if self.amid_redelivery.is_some() {
            self.queues.items_mut().for_each(|(queue, queued)| queued.release_if_failed(&self.watch, queue));
        }
    }
}
