//! The merged stream of all shards, as the user polls it.
//!
//! The stream looks at three places, in this order: the events (errors, redeliveries, the end), the page whose records
//! it delivers, and the pages that the readers have ready. The last two are its [`Merge`]. It registers its waker with
//! all of them before it returns pending.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    pin::Pin,
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{Stream, stream::FusedStream};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    config::settings::OnDrop,
    delivery::{
        Delivery,
        step::poll_scope::{self, StepRegistration},
    },
    error::{ErrorClass, KinesisError},
    reading::read_ahead::PageStream,
    state::{
        context::SubscriptionContext,
        failures::{nack::Nack, probes::DeliveryFilter},
        lifecycle::{CloseCause, abandoned_deliveries::StreamEnd},
        queues::events::{NackedRecord, Redelivery, SubscriptionEvent},
        shard::{ClockReading, DeliveryDecision, Recipient, Shard, Shards, UnsettledSummary},
        watchdog::subscription_watch::IntendedWaits,
    },
    status::stats::SubscriptionStats,
    subscription::{
        close::Closer,
        coop_yield::CoopYield,
        final_settle_wait::{FinalSettleWait, ReadEndAction},
        merge::{Item, Merge},
        pause::Pauser,
        read_control::ReadControl,
        seek::Seeker,
        stats_handle::StatsHandle,
    },
    types::close_report::CloseReport,
    types::id::ShardId,
    util::timer::Timer,
};

/// The records of all shards that this instance reads, merged into one stream. Made by
/// [`ConnectedKinesisBroker::subscribe`](crate::ConnectedKinesisBroker::subscribe).
///
/// - **It yields** a [`Delivery`] or an error. Deliveries keep the order of their shard. Shards take turns: the
///   records of one read come one after another, for at most 100 ms if another shard has records ready.
/// - **An error does not end the stream.** [`KinesisError::class`] says whether the library already handles it.
///   A [`reliable`](crate::KinesisStream::reliable) or [`tolerant`](Self::tolerant) subscription hides those errors.
/// - **It ends** once the subscription was closed, once the broker was shut down, after an error of class
///   [`Fatal`](crate::ErrorClass::Fatal), or once everything was read if
///   [`stop_at_tip`](crate::KinesisStream::stop_at_tip) is set. A subscription that currently holds no shard is
///   pending; it has not ended.
///
/// [`batches`](Self::batches) yields many records at a time.
///
/// Each shard is read one page ahead, and reading slows down when the user does. Leases and checkpoints do not depend
/// on the stream being polled.
///
/// Dropping the stream stops reading at once. Settled records are stored as checkpoints, the leases are released, and
/// records in flight are redelivered to the instance that reads the shard next. [`close`](Self::close) waits for
/// records in flight first.
///
/// # Cancel safety
///
/// `next` is cancel safe: a record leaves the subscription only when `next` returns it.
///
/// # Panics
///
/// Polling panics outside of a tokio runtime.
#[must_use = "streams do nothing unless polled"]
pub struct Subscription {
    context: Arc<SubscriptionContext>,
    shards: Arc<Shards>,
    seeker: Seeker,
    merge: Merge,
    /// When to look at the events again, and the timer that wakes the stream then.
    check_events_at: Option<Instant>,
    timer: Timer,
    /// The last record was a redelivery. Then a new one goes first, if there is any: records that keep failing must not
    /// stop the others.
    has_redelivered: bool,
    /// The class of the last item if that was an error. Then the stream is pending once, so that a combinator that
    /// looks ahead, such as `buffer_unordered`, returns this error before it takes the next one. That one may carry a
    /// settled record, which a pipeline that ends at the first error would lose.
    last_error: Option<ErrorClass>,
    /// The losses that a bounded read yields after its records, one for each shard (H7).
    final_losses: BTreeMap<ShardId, KinesisError>,
    /// The losses that a start has found, each with the time at which it is yielded (H6).
    deferred_losses: VecDeque<(Instant, KinesisError)>,
    coop: CoopYield,
    /// When the last item was delivered, if that was a record of the current page.
    delivered_at: Option<Instant>,
    final_wait: FinalSettleWait,
    /// The longest time for which the adapters that poll it have said that they hold a record.
    declared_linger: Duration,
    registration: StepRegistration,
    end: Option<StreamEnd>,
}

impl Subscription {
    pub(crate) fn new(
        context: Arc<SubscriptionContext>,
        shards: Arc<Shards>,
        opened: mpsc::UnboundedReceiver<PageStream>,
        seeker: Seeker,
    ) -> Self {
        Self {
            context,
            shards,
            seeker,
            merge: Merge::new(opened),
            check_events_at: None,
            timer: Timer::default(),
            has_redelivered: false,
            last_error: None,
            final_losses: BTreeMap::new(),
            deferred_losses: VecDeque::new(),
            coop: CoopYield::default(),
            delivered_at: None,
            final_wait: FinalSettleWait::default(),
            declared_linger: Duration::ZERO,
            registration: StepRegistration::default(),
            end: None,
        }
    }

    /// A snapshot of every shard. It takes one short lock for each.
    #[must_use]
    pub fn stats(&self) -> SubscriptionStats {
        self.stats_handle().snapshot()
    }

    /// A handle that takes [`stats`](Self::stats) from inside a pipeline.
    #[must_use]
    pub fn stats_handle(&self) -> StatsHandle {
        StatsHandle::new(Arc::clone(&self.context), Arc::clone(&self.shards))
    }

    /// A handle that repositions the subscription while it runs.
    #[must_use]
    pub fn seeker(&self) -> Seeker {
        self.seeker.clone()
    }

    /// A handle that pauses and resumes delivery.
    #[must_use]
    pub fn pauser(&self) -> Pauser {
        Pauser::new(Arc::clone(&self.context), Arc::clone(&self.shards))
    }

    /// A handle that closes the subscription while a pipeline owns it. For Ctrl-C and SIGTERM, see
    /// [`close_on_signals`](crate::KinesisBroker::close_on_signals).
    #[must_use]
    pub fn closer(&self) -> Closer {
        Closer::new(Arc::clone(&self.context))
    }

    /// Closes a subscription that no pipeline owns: see [`Closer::close`].
    ///
    /// # Cancel safety
    ///
    /// Once this was polled, closing continues without it. A dropped future loses the report, and drops the
    /// subscription, after which no drop of a delivery acknowledges it.
    pub async fn close(self) -> CloseReport {
        self.closer().close().await
    }

    pub(crate) fn read_control(&self) -> ReadControl {
        ReadControl(Arc::clone(&self.context))
    }

    pub(crate) fn context(&self) -> &Arc<SubscriptionContext> {
        &self.context
    }

    /// The next value, without the errors for which `hides` returns true.
    ///
    /// A value has some 160 bytes, so this writes it once, to where the caller wants it.
    pub(super) fn poll_item(
        &mut self,
        cx: &mut Context<'_>,
        mut hides: impl FnMut(&KinesisError) -> bool,
    ) -> Poll<Option<Item>> {
        self.registration.register(&self.context);
        if self.end.is_some() {
            return Poll::Ready(None);
        }
        // Not at the end of the stream, because a second `handle` returns before it has got that far.
        if matches!(self.context.lifecycle.cause(), Some(CloseCause::HandleEnded)) {
            self.context.warn_of_read_after_handle();
        }
        self.context.pipeline.awaits_next_poll.store(false, Ordering::Relaxed);
        // A subscription that closes has only its error and its end to yield, and a full step needs both.
        if poll_scope::poll_held_back(cx) && self.context.lifecycle.is_running() {
            return Poll::Pending;
        }
        if self.last_error.take_if(|class| *class != ErrorClass::Fatal).is_some() {
            self.merge.error_records.check_error_dropped();
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        loop {
            let reading = self.read_clock();
            let now = reading.time();
            ready!(self.coop.poll_proceed(now, cx));
            if self.has_redelivered && !self.merge.has_page() {
                _ = self.merge.poll_page(now, cx);
            }
            let admitted = self.context.breaker.delivery_filter(now);
            let mut ran_user_callback = false;
            let mut hides = |error: &KinesisError| {
                ran_user_callback = true;
                hides(error)
            };
            if let Poll::Ready(event) = self.poll_event(now, admitted, &mut hides) {
                let event = Poll::Ready(event);
                self.on_yield(&event, admitted);
                return event;
            }
            // That may have taken longer than the lease lasts.
            if ran_user_callback {
                continue;
            }
            if self.merge.has_page() && admitted.allows_new {
                self.merge.rotate_if_due(now, cx);
                if let record @ Poll::Ready(_) = self.merge.poll_record(reading) {
                    self.has_redelivered = false;
                    self.on_yield(&record, admitted);
                    self.delivered_at = Some(now).filter(|_| self.merge.has_page() && self.last_error.is_none());
                    return record;
                }
                continue;
            }
            if !self.merge.has_page() && self.merge.poll_page(now, cx).is_ready() {
                continue;
            }
            if let Some(lost) = ready!(self.poll_idle(cx, admitted, now)) {
                let item = Poll::Ready(Some(Err(lost)));
                self.on_yield(&item, admitted);
                return item;
            }
        }
    }

    /// The records of a page that go into a batch in one go share one reading.
    #[inline]
    fn read_clock(&mut self) -> ClockReading {
        let shared =
            self.delivered_at.take().filter(|_| self.context.pipeline.is_filling_batch.load(Ordering::Relaxed));
        shared.map_or_else(|| ClockReading::New(Instant::now()), ClockReading::Shared)
    }

    /// Waits until there may be something to yield, and ends a bounded read that is done. Before that end, it
    /// returns each of the last losses.
    fn poll_idle(
        &mut self,
        cx: &mut Context<'_>,
        admitted: DeliveryFilter,
        now: Instant,
    ) -> Poll<Option<KinesisError>> {
        let is_all_delivered = self.merge.is_empty() && self.context.is_finished();
        if is_all_delivered && self.shards.all().iter().filter(|shard| shard.take_rewind()).count() > 0 {
            // The coordinator may have decided just before the rewind, so it decides again.
            self.context.events.set_finishing(false);
            self.context.wakeups.request_pass();
            return Poll::Ready(None);
        }
        let unsettled = is_all_delivered.then(|| self.unsettled());
        let end_action = unsettled.map(|unsettled| self.final_wait.next_action(unsettled, now));
        let recheck_at = match end_action {
            Some(ReadEndAction::End) => {
                // At an error, a job would drop the records that it holds. They would expire, and cause the next loss.
                let holds_records = unsettled.is_some_and(|unsettled| unsettled.records > 0);
                if !holds_records && let Some((_, lost)) = self.final_losses.pop_first() {
                    return Poll::Ready(Some(lost));
                }
                self.context.close_because(&CloseCause::ReachedStop);
                return Poll::Ready(None);
            }
            Some(ReadEndAction::Wait(until) | ReadEndAction::Flush(until)) => Some(until),
            None => None,
        };
        self.context.events.register(cx.waker());
        // An outage that ended just now has woken nobody.
        if self.context.events.has_changed() || admitted != self.context.breaker.delivery_filter(now) {
            return Poll::Ready(None);
        }
        self.coop = CoopYield::default();
        if self.declared_linger < poll_scope::total_linger() {
            self.declared_linger = poll_scope::total_linger();
            self.context
                .watchdog
                .register_intended_waits(IntendedWaits { batches: self.declared_linger, ..IntendedWaits::default() });
        }
        if admitted.next_probe_at.is_some() || matches!(end_action, Some(ReadEndAction::Flush(_))) {
            poll_scope::request_flush(&self.context);
        }
        let times = [self.check_events_at.filter(|_| admitted.allows_redeliveries), admitted.next_probe_at, recheck_at];
        times.into_iter().flatten().min().map_or(Poll::Pending, |at| self.timer.poll(at, cx).map(|()| None))
    }

    fn unsettled(&self) -> UnsettledSummary {
        let stage = self.context.last_stage();
        self.shards.all().iter().map(|shard| shard.unsettled_summary(stage)).fold(
            UnsettledSummary::default(),
            |all, one| UnsettledSummary {
                records: all.records + one.records,
                arrivals: all.arrivals + one.arrivals,
                has_gap: all.has_gap || one.has_gap,
            },
        )
    }

    /// Notes an item that the stream yields.
    fn on_yield(&mut self, item: &Poll<Option<Item>>, admitted: DeliveryFilter) {
        self.final_wait = FinalSettleWait::default();
        self.context.pipeline.awaits_next_poll.store(true, Ordering::Relaxed);
        match item {
            Poll::Ready(None) => {
                self.end = Some(StreamEnd::now(self.context.lifecycle.has_reached_stop()));
            }
            Poll::Ready(Some(Err(error))) => {
                self.last_error = Some(error.class());
                // The error may carry a record, which a later poll settles.
                self.check_events_at = Some(Instant::now());
            }
            // Leftovers are likely to fail again, so a probe goes on to the first record behind them.
            Poll::Ready(Some(Ok(delivery)))
                if admitted.next_probe_at.is_some() && !delivery.is_new_inherited_unsettled() =>
            {
                self.context.breaker.on_probe_delivered();
                // The shards take turns in a probe.
                self.merge.set_aside();
            }
            _ => {}
        }
    }

    /// The next event that is due: an error, a redelivery or the end.
    fn poll_event(
        &mut self,
        now: Instant,
        admitted: DeliveryFilter,
        hides: &mut impl FnMut(&KinesisError) -> bool,
    ) -> Poll<Option<Item>> {
        if self.context.events.take_changed() {
            self.check_events_at = Some(now);
        }
        if self.check_events_at.is_none_or(|at| now < at) {
            return Poll::Pending;
        }
        self.merge.error_records.settle_handled(&self.shards, now);
        let may_redeliver =
            admitted.allows_redeliveries && !(self.has_redelivered && admitted.allows_new && self.merge.has_page());
        while let Some(event) = self.context.events.take(now, may_redeliver) {
            match event {
                // It was logged when it happened.
                SubscriptionEvent::Error(error) | SubscriptionEvent::DeferredError(_, error) if hides(&error) => {}
                SubscriptionEvent::DeferredError(at, error) => self.deferred_losses.push_back((at, error)),
                // `StreamRecreated` must precede the records, because a program may clear its state at that error.
                SubscriptionEvent::Error(
                    ref lost @ (KinesisError::CheckpointLost { ref shard, .. }
                    | KinesisError::ShardGone { ref shard, .. }),
                ) if self.context.settings.yields_loss_last() => {
                    self.final_losses.entry(shard.clone()).or_insert_with(|| lost.clone());
                }
                SubscriptionEvent::Error(error) => return Poll::Ready(Some(Err(error))),
                SubscriptionEvent::Redelivery(redelivery) => {
                    if let Some(item) = self.redeliver(redelivery, now) {
                        self.has_redelivered = true;
                        return Poll::Ready(Some(item));
                    }
                }
                SubscriptionEvent::End => {
                    self.merge.clear();
                    return Poll::Ready(None);
                }
            }
        }
        if let Some((_, lost)) = self.deferred_losses.pop_front_if(|(at, _)| *at <= now) {
            return Poll::Ready(Some(Err(lost)));
        }
        let next_due = if may_redeliver { self.context.events.next_due() } else { Some(now) };
        let next_loss = self.deferred_losses.front().map(|(at, _)| *at);
        self.check_events_at = [next_due, next_loss, self.merge.error_records.due_at()].into_iter().flatten().min();
        Poll::Pending
    }

    /// Delivers a record that is due. None if its generation is over, if it has to wait longer, or if it is too old.
    fn redeliver(&mut self, redelivery: Redelivery, now: Instant) -> Option<Item> {
        let nacked = redelivery.record();
        let shard = self.shards.get(&nacked.shard)?;
        let (expiry, recipient) = match &redelivery {
            Redelivery::Retry(_) => match self.context.check_max_age(nacked.record.arrived_at, now) {
                None => (None, Recipient::User),
                expiry => (expiry, Recipient::Stream),
            },
            Redelivery::Exhausted(_) => (None, Recipient::Stream),
        };
        match (shard.dequeue(nacked.record_id, recipient, now), redelivery) {
            (DeliveryDecision::Granted(_, epoch), Redelivery::Retry(nacked)) => {
                let Some(action) = expiry else { return Some(Ok(Delivery::from_nacked(shard, epoch, nacked))) };
                let reason = self.context.report_too_old(&shard.id, action, Some(&nacked.reason));
                shard.nack(NackedRecord { reason, ..nacked }, Nack::TooOld(action));
                None
            }
            (DeliveryDecision::Granted(..), Redelivery::Exhausted(exhausted)) => {
                Some(Err(self.attempts_spent_error(shard, exhausted)))
            }
            (DeliveryDecision::NotNow, redelivery) => {
                shard.postpone_redelivery(redelivery, now);
                None
            }
            (DeliveryDecision::Stale | DeliveryDecision::AlreadyAcked | DeliveryDecision::AckMarkMismatch, _) => None,
        }
    }

    /// Makes the error that carries a record whose attempts are spent.
    fn attempts_spent_error(&mut self, shard: Arc<Shard>, exhausted: NackedRecord) -> KinesisError {
        let NackedRecord {
            record_id,
            shard: id,
            record,
            attempts,
            is_rejected: rejected,
            reason,
            dead_letter_error,
            settlement,
            ..
        } = exhausted;
        let record = Arc::new(record.into_record(Arc::clone(&self.context.stream), id));
        let (reason, source) = (reason.to_string().into(), dead_letter_error.map(|failure| *failure));
        let is_skipped = self.merge.error_records.track(shard, record_id, settlement, &reason);
        let error = KinesisError::AttemptsSpent { record, attempts, rejected, reason, source, is_skipped };
        self.context.count_error(&error);
        error
    }
}

impl Stream for Subscription {
    type Item = Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Item>> {
        let is_tolerant = self.context.settings.is_reliable;
        self.get_mut().poll_item(cx, |error| is_tolerant && error.is_handled())
    }

    /// Nothing more once the stream has yielded the error that ends it.
    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, (self.end.is_some() || self.last_error == Some(ErrorClass::Fatal)).then_some(0))
    }
}

impl FusedStream for Subscription {
    fn is_terminated(&self) -> bool {
        self.end.is_some()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.context.pipeline.abandonment.on_subscription_drop(self.end);
        // `handle` and the steps that write chunks live on with the last deliveries, so the close has a drain.
        let cause = if self.registration.is_polled_by_terminal_step() {
            CloseCause::InputMovedOn
        } else {
            // A program that nacks a record and breaks off has also dropped the unwritten rest of its chunk (A17).
            if self.end.is_none() && self.context.settings.on_drop == OnDrop::Ack {
                self.shards.all().iter().for_each(|shard| shard.withdraw_acks());
            }
            CloseCause::Dropped { unsettled: self.unsettled().records }
        };
        self.context.close_because(&cause);
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").field("stream", &self.context.stream).finish_non_exhaustive()
    }
}
