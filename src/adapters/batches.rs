//! The stream of batches, and the methods that make one of a subscription.
//!
//! [`Batches`] polls its source. Which record goes into which [`batch`] is decided in [`batch_builder`].
//!
//! **A batch is cut when it is delivered,** not when its page is read. Pages stay whole, so a batch has its exact size
//! even if reads were larger before, or become larger again. Readers look up how much to ask for in one shared cell
//! before each read.
//!
//! **An impossible size is refused by the call** and not by the first value of the stream. So a `?` after the call is
//! enough, and a retry loop never sees the error. Behind other combinators nobody knows the subscription before the
//! first record, so a `max_in_flight` that is too small is a warning there.
//!
//! **An error is yielded at once, except the one that ends the source.** That one comes after the batches. The source's
//! `size_hint` says that nothing follows it. `stream::select_all` has no such hint, so all its errors come at once.

pub(crate) mod batch;
pub(super) mod batch_builder;

use std::{
    fmt,
    hash::Hash,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, stream::FusedStream};
use pin_project::{pin_project, pinned_drop};

use self::{
    batch::Batch,
    batch_builder::{BatchBuilder, BatchSourceStatus, Grouping},
};
use super::{
    closable::Closable,
    delivery_fn::DeliveryFn,
    order::resequencer::{OrderedRecord, ResequenceScope, Resequencer},
};
use crate::{
    config::limits::{MAX_READ_RECORDS, check_range},
    delivery::{
        Delivery,
        step::{
            Buffered, FlushRequests, MAX_WAITING_ITEMS, ResequenceStage, ShardHandle, StepEvent, StepInput, StepRole,
            poll_scope,
        },
    },
    error::KinesisError,
    subscription::{Subscription, Tolerant, read_control::ReadControl},
    util::timer::Timer,
};

/// How long a batch waits for more records by default: a quarter of the 200 ms between two reads of a shard at full
/// pace, so that records that are ready in several shards share a batch.
const DEFAULT_MAX_WAIT: Duration = Duration::from_millis(50);

/// The setting in errors.
const SETTING_NAME: &str = "batch size";

/// A [`Subscription`] in batches, or another stream of deliveries. Made by [`Subscription::batches`],
/// [`DeliveryStreamExt::batches`](crate::DeliveryStreamExt::batches) and the methods like them.
///
/// - **It yields** a [`Batch`] or an error. A batch has at least one and at most `size` deliveries, those of each
///   shard in their order, and redelivered ones where they came. It is yielded as soon as it is full, and at the
///   latest [`max_wait`](Self::max_wait) after its first record. If the stream is polled later than that, the batch
///   also gets the records that are ready by then. It goes out early if its records reach
///   [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes).
/// - **An error** is yielded at once, before the batch that is being filled. That batch loses nothing and continues
///   to fill. Only the error that ends a subscription, of class [`Fatal`](crate::ErrorClass::Fatal), is yielded
///   after the batch. Behind `stream::select_all`, it also comes at once.
/// - **It ends** when its source ends. An unfinished batch is yielded at once before that.
///
/// Under [`resume_from`](crate::KinesisStream::resume_from), it [resequences](crate::DeliveryStreamExt::resequence) its
/// source first.
///
/// Records of an unfinished batch count as in flight. Dropping the stream nacks them without counting an attempt,
/// whatever [`on_drop`](crate::KinesisStream::on_drop) says, and drops the source.
///
/// # Reading
///
/// Batches of a [`Subscription`] or a [`Tolerant`] one set the size of its reads; behind other combinators, reads
/// keep their usual size.
///
/// Each read asks for as many records as a batch holds, so the library reads hardly more than you take. A shard is
/// read at most five times a second. Batches of fewer than 200 records therefore read a shard more slowly than the
/// thousand records a second that it accepts; batches of 10 read fifty records a second from each shard. If a shard
/// falls behind for that reason, one warning says so. [`keep_read_limit`](Self::keep_read_limit) keeps the reads at
/// their usual size.
///
/// # Cancel safety
///
/// `next` is cancel safe: an unfinished batch stays in the stream.
///
/// # Panics
///
/// Polling panics outside of a tokio runtime.
#[must_use = "streams do nothing unless polled"]
#[pin_project(PinnedDrop)]
pub struct Batches<S = Subscription, T = Bytes, E = KinesisError> {
    #[pin]
    source: S,
    state: BatchingState<T, E>,
}

#[pinned_drop]
impl<S, T, E> PinnedDrop for Batches<S, T, E> {
    // No handler saw the records of an unfinished batch, so even `ack_on_drop` does not acknowledge them.
    fn drop(self: Pin<&mut Self>) {
        let state = self.project().state;
        state.builder.nack_matching(|_| true);
        state.resequencer.clear();
        state.received_after_stop = None;
    }
}

/// Whether the step that polls the batches takes one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DownstreamCapacity {
    Available,
    /// All of so many slots are taken.
    Full(usize),
}

/// All of the batches except their source.
struct BatchingState<T, E> {
    resequencer: Resequencer<T>,
    builder: BatchBuilder<T>,
    /// The last item of the source, which comes after the batches.
    error: Option<E>,
    ended: bool,
    timer: Timer,
    /// None behind other combinators.
    read_control: Option<ReadControl>,
    input: StepInput,
    /// Steps before the batches hold or pace records: one has come although the subscription held back, or the source
    /// was pending without asking the subscription.
    has_upstream_steps: bool,
    /// What the source has yielded since [`Batches::stop`]. None unless the source is still polled for that.
    received_after_stop: Option<Buffered<Vec<Delivery<T>>>>,
}

impl<T, E> BatchingState<T, E> {
    /// Looks at a record that has passed the resequencer, or at its first part.
    #[inline]
    fn inspect_record(&self, first: &Delivery<T>) {
        if self.read_control.is_none() && first.handle().settings().max_in_flight / 2 < self.builder.size {
            first.handle().report(StepEvent::MaxInFlightTooSmall(self.builder.size));
        }
        // A handler has kept it and nacked it. Later batches wait for it, so it can have no place before them.
        if first.stage() == ResequenceStage::SINK && first.take_repeat_flag() {
            first.handle().rewind();
        }
    }

    /// Whether to ask the subscription to hold back (B11). Steps in between would run dry then, and leave batches that
    /// are due although they are nearly empty. So behind such steps, a full batch is made for each slot first.
    fn should_hold_back(&self, downstream: DownstreamCapacity, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        match downstream {
            _ if !self.resequencer.is_source_open() => true,
            DownstreamCapacity::Available => false,
            DownstreamCapacity::Full(slots) => !self.has_upstream_steps || self.builder.closed_count(is_free) >= slots,
        }
    }

    /// Tells the subscription whether the next poll follows the last one at once, so that it need not read the clock.
    fn set_filling(&self, is_filling: bool) {
        if let Some(read_control) = &self.read_control {
            read_control.set_filling_batch(is_filling);
        }
    }
}

impl<S, T, E> Batches<S, T, E> {
    /// Batches of any stream of deliveries.
    pub(super) fn from_stream(source: S, size: usize, grouping: Grouping) -> Result<Self, KinesisError> {
        check(size)?;
        Ok(Self::new(source, size, grouping, None))
    }

    /// Batches of a subscription, which set its reads.
    fn from_subscription(source: S, size: usize, grouping: Grouping) -> Result<Self, KinesisError>
    where
        S: Closable,
    {
        let read_control = source.subscription().read_control();
        check(size)?;
        check_max_in_flight(size, read_control.max_in_flight())?;
        read_control.set_limit(u32::try_from(size).unwrap_or(MAX_READ_RECORDS));
        Ok(Self::new(source, size, grouping, Some(read_control)))
    }

    fn new(source: S, size: usize, grouping: Grouping, read_control: Option<ReadControl>) -> Self {
        let input = StepInput::new(StepRole::Collector);
        let builder = BatchBuilder::new(size, DEFAULT_MAX_WAIT, grouping, input.stopped_shards().clone());
        let resequencer = Resequencer::new(ResequenceScope::ResumeFromOnly);
        let state = BatchingState {
            resequencer,
            builder,
            error: None,
            ended: false,
            timer: Timer::default(),
            read_control,
            input,
            has_upstream_steps: false,
            received_after_stop: None,
        };
        Self { source, state }
    }

    /// How long a batch waits for more records after its first one: 50 ms by default, a quarter of the time between two
    /// reads of a busy shard. There is no limit. With zero, a batch holds only the records that are ready now. If this
    /// is more than a second, a batch goes out earlier if its shard ends or moves to another instance.
    ///
    /// This setting does not bound how long a record takes to arrive; that is
    /// [`poll_interval`](crate::KinesisStream::poll_interval).
    pub fn max_wait(mut self, wait: Duration) -> Self {
        self.state.builder.max_wait = wait;
        self
    }

    /// A hard ceiling on the weight of a batch, such as the bytes of a request. No limit by default. A record that
    /// would exceed it begins the next batch, and one that is heavier than `limit` goes alone.
    ///
    /// ```
    /// # use kinesis_stream::prelude::*;
    /// fn requests(quakes: Subscription) -> Result<Batches, KinesisError> {
    ///     Ok(quakes.batches(500)?.max_weight(4 << 20, |quake| quake.payload().len()))
    /// }
    /// ```
    pub fn max_weight(mut self, limit: usize, weigh: impl Fn(&Delivery<T>) -> usize + Send + Sync + 'static) -> Self {
        self.state.builder.weight_limit = Some((limit, DeliveryFn::new(weigh)));
        self
    }

    /// Fills one batch for each key, such as a table, a tenant or an hour. The records of a key keep their order, and
    /// keys have none among each other. With [`process`](Self::process) and `batches_by_shard`, each shard has its own
    /// batches. Keys are told apart by what they feed to a hasher.
    ///
    /// At most `max_groups` batches are open; 0 counts as 1. A further key makes the oldest one go out early, and a
    /// warning says so once. With [`in_order`](crate::Process::in_order) under
    /// [`resume_from`](crate::KinesisStream::resume_from), a batch ends at each change of key instead.
    ///
    /// The circuit breaker covers the whole subscription, so a batch that is `unavailable` delays all other keys. Nack
    /// it instead if only the sink of its key is down.
    ///
    /// ```
    /// # use kinesis_stream::prelude::*;
    /// fn by_tenant(orders: Subscription) -> Result<Batches, KinesisError> {
    ///     Ok(orders.batches(500)?.group_by(100, |order| order.partition_key().map(String::from)))
    /// }
    /// ```
    pub fn group_by<K: Hash>(
        mut self,
        max_groups: usize,
        key: impl Fn(&Delivery<T>) -> K + Send + Sync + 'static,
    ) -> Self {
        self.state.builder.group_by = Some((max_groups, DeliveryFn::hashing(key)));
        self
    }

    /// Makes reads ask for the descriptor's [`read_limit`](crate::KinesisStream::read_limit), whatever the size of a
    /// batch. Use this for small batches of a busy stream. Records that were read wait in their page, within
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes). Behind other combinators this changes nothing.
    pub fn keep_read_limit(self) -> Self {
        if let Some(read_control) = &self.state.read_control {
            read_control.reset_limit();
        }
        self
    }

    /// Sets how the stream groups records into batches.
    pub(super) fn with_grouping(mut self, grouping: Grouping) -> Self {
        self.state.builder.grouping = grouping;
        self
    }

    /// For a sink that takes the batches of a shard one after another, and retries each before the next.
    pub(super) fn mark_feeds_sink(&mut self) {
        self.state.resequencer.feeds_sink = true;
    }

    /// Puts all records in order, and not only those under `resume_from`.
    pub(super) fn resequencing_all(mut self) -> Self {
        self.state.resequencer = Resequencer::new(ResequenceScope::All);
        self
    }

    /// How many batches are being filled, or wait to be taken.
    pub(super) fn pending_batches(&self) -> usize {
        self.state.builder.len()
    }

    pub(super) fn has_source_ended(&self) -> bool {
        self.state.ended
    }

    pub(super) fn holds_records(&self) -> bool {
        self.pending_batches() > 0 || !self.state.resequencer.is_empty()
    }

    /// Takes a part once more, as if it were redelivered.
    pub(super) fn retry(self: Pin<&mut Self>, part: Delivery<T>) {
        let state = self.project().state;
        if let Some(part) = state.resequencer.offer(part) {
            state.builder.add(part);
        }
    }

    /// Takes no more records into batches. Those that are ready still go out. If the source `can_hold_back`, then
    /// [`drive_upstream`](Self::drive_upstream) goes on polling it. Any other source could yield errors, which nobody takes.
    pub(super) fn stop(self: Pin<&mut Self>, can_hold_back: bool) {
        let state = self.project().state;
        if can_hold_back && state.resequencer.is_source_open() {
            state.received_after_stop = Some(Buffered::default());
        }
        state.resequencer.stop();
    }

    /// See [`BatchBuilder::lift_backpressure`].
    pub(super) fn lift_backpressure(self: Pin<&mut Self>, shard: usize) {
        self.project().state.builder.lift_backpressure(shard);
    }

    /// Nacks the batches of shards that are leaving.
    pub(super) fn nack_leaving(self: Pin<&mut Self>) {
        let state = self.project().state;
        state.builder.nack_matching(|shard| !shard.assignment().allows_new_work());
        state.resequencer.nack_leaving();
    }

    /// Returns the source stream, so that you can get its handles.
    pub fn get_ref(&self) -> &S {
        &self.source
    }

    /// Whether [`group_by`](Self::group_by) is set.
    pub(super) fn has_keys(&self) -> bool {
        self.state.builder.group_by.is_some()
    }
}

impl<S, T, E> Batches<S, T, E>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
{
    /// Takes the parts into batches that an error has just overtaken in `split_each`. Those follow the error directly.
    pub(super) fn take_overtaken_parts(mut self: Pin<&mut Self>, cx: &mut Context<'_>) {
        while self.state.resequencer.is_source_open() {
            let this = self.as_mut().project();
            match this.state.input.poll(true, cx, |cx| this.source.poll_next(cx)) {
                Poll::Ready(Some(Ok(part))) if part.handle().is_overtaken_by_error() => self.as_mut().retry(part),
                Poll::Ready(Some(Ok(later))) => return later.nack_unseen(),
                Poll::Ready(Some(Err(_)) | None) => this.state.resequencer.stop(),
                Poll::Pending => return,
            }
        }
    }

    /// Lets the steps before the batches finish their calls after a [`stop`](Self::stop): they may hold what the last
    /// batches need. What they yield is nacked.
    pub(super) fn drive_upstream(self: Pin<&mut Self>, cx: &mut Context<'_>) {
        let mut this = self.project();
        while let Some(received) =
            this.state.received_after_stop.as_mut().filter(|received| received.records.len() < MAX_WAITING_ITEMS)
        {
            match this.state.input.poll(true, cx, |cx| this.source.as_mut().poll_next(cx)) {
                Poll::Ready(Some(Ok(delivery))) => received.push(delivery),
                Poll::Ready(Some(Err(_)) | None) => this.state.received_after_stop = None,
                Poll::Pending => return,
            }
        }
    }

    /// The next batch for whose first record `is_free` holds. The others continue to fill; the caller polls again once
    /// one of them is free. A `taker` that is full gets only errors and the end.
    pub(super) fn poll_next_available(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        downstream: DownstreamCapacity,
        is_shard_free: impl Fn(&Delivery<T>) -> bool,
    ) -> Poll<Option<Result<Batch<T>, E>>> {
        let mut this = self.project();
        let (state, flush) = (this.state, FlushRequests::from_now());
        let _linger_guard = poll_scope::linger(state.builder.max_wait);
        let is_free = |first: &Delivery<T>| downstream == DownstreamCapacity::Available && is_shard_free(first);
        let mut holds_back = state.should_hold_back(downstream, &is_shard_free);
        let mut has_closed = state.builder.has_closed(is_free);
        state.set_filling(false);
        let source_status = loop {
            if state.ended || has_closed {
                break if state.ended { BatchSourceStatus::Ended } else { BatchSourceStatus::Active };
            }
            match state.input.poll(holds_back, cx, |cx| state.resequencer.poll_record(this.source.as_mut(), cx)) {
                Poll::Ready(Some(Ok(record))) => {
                    let closed_batch = match record {
                        OrderedRecord::Single(delivery) => {
                            state.inspect_record(&delivery);
                            // `split_each` holds back what the steps before it yield, which hides them.
                            state.has_upstream_steps |= delivery.is_part();
                            state.builder.add(delivery)
                        }
                        OrderedRecord::Parts(parts) => {
                            state.inspect_record(&parts[0]);
                            state.has_upstream_steps |= parts[0].is_part();
                            state.builder.add_parts(parts)
                        }
                    };
                    has_closed = closed_batch && state.builder.has_closed(is_free);
                    if closed_batch || holds_back {
                        state.has_upstream_steps |= holds_back;
                        holds_back = state.should_hold_back(downstream, &is_shard_free);
                    }
                    state.set_filling(!state.builder.runs_user_code());
                }
                Poll::Ready(Some(Err(error))) => {
                    if this.source.size_hint().1 != Some(0) {
                        return Poll::Ready(Some(Err(error)));
                    }
                    state.error = Some(error);
                    state.resequencer.stop();
                }
                Poll::Ready(None) => state.ended = true,
                Poll::Pending => {
                    // A step such as `throttle` is waiting by itself, so the next batch needs time to fill.
                    state.has_upstream_steps |= state.builder.last_shard().is_some_and(ShardHandle::awaits_next_poll);
                    break BatchSourceStatus::Idle(flush);
                }
            }
        };
        loop {
            if let Some(batch) = state.builder.take_ready(source_status, is_free) {
                return Poll::Ready(Some(Ok(batch)));
            }
            if state.ended && state.builder.len() == 0 {
                return Poll::Ready(state.error.take().map(Err));
            }
            let Some(due) = state.builder.next_deadline(is_free) else { return Poll::Pending };
            ready!(state.timer.poll(due, cx));
        }
    }
}

/// Whether a batch can have this size: no read returns more records.
fn check(size: usize) -> Result<(), KinesisError> {
    check_range(SETTING_NAME, size, 1, MAX_READ_RECORDS as usize)
}

/// Whether a subscription with this `max_in_flight` can fill batches of this size (A5).
fn check_max_in_flight(size: usize, max_in_flight: usize) -> Result<(), KinesisError> {
    if max_in_flight / 2 < size {
        let problem = format!(
            "at most half of max_in_flight, so that one batch is filled while another is worked on: {size} needs a \
             max_in_flight of {}; given: {max_in_flight}",
            size * 2
        );
        return Err(KinesisError::invalid(SETTING_NAME, problem));
    }
    Ok(())
}

impl Subscription {
    /// The records in batches of at most `size`: 1 to 10,000, and at most half of
    /// [`max_in_flight`](crate::KinesisStream::max_in_flight), so that one batch is filled while you work on another.
    /// From its next read on, each shard is asked for `size` records at a time. [`Batches`] says what that means for
    /// small sizes, and how long a batch waits to fill.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// # async fn insert(rows: &[&[u8]]) {}
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     let batches = quakes.tolerant().batches(500)?;
    ///     batches
    ///         .try_for_each_concurrent(4, async |batch| {
    ///             let rows: Vec<&[u8]> = batch.payloads().map(|payload| payload.as_ref()).collect();
    ///             insert(&rows).await;
    ///             Ok(batch.ack())
    ///         })
    ///         .await
    /// }
    /// ```
    ///
    /// If you work on several batches at a time, set `max_in_flight` to hold all of them and one more. A shard at this
    /// bound stops reading, so batches would go out less than full.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if `size` is outside of these limits: it names them and the value. The subscription is
    /// dropped then.
    pub fn batches(self, size: usize) -> Result<Batches, KinesisError> {
        Batches::from_subscription(self, size, Grouping::Mixed)
    }

    /// Like [`batches`](Self::batches), but a batch holds records of one shard only, delivered under one
    /// [`epoch`](crate::Delivery::epoch). The batches of all shards are filled in parallel, each with a deadline, so
    /// many quiet shards do not make many tiny batches. They hold at most `size` records for each shard.
    ///
    /// # Errors
    ///
    /// This method fails as [`batches`](Self::batches) does.
    pub fn batches_by_shard(self, size: usize) -> Result<Batches, KinesisError> {
        Batches::from_subscription(self, size, Grouping::ByShard)
    }
}

impl<F> Tolerant<F> {
    /// [`Subscription::batches`] without the errors that the library handles.
    ///
    /// # Errors
    ///
    /// This method fails as [`Subscription::batches`] does.
    pub fn batches(self, size: usize) -> Result<Batches<Self>, KinesisError> {
        Batches::from_subscription(self, size, Grouping::Mixed)
    }

    /// [`Subscription::batches_by_shard`] without the errors that the library handles.
    ///
    /// # Errors
    ///
    /// This method fails as [`Subscription::batches`] does.
    pub fn batches_by_shard(self, size: usize) -> Result<Batches<Self>, KinesisError> {
        Batches::from_subscription(self, size, Grouping::ByShard)
    }
}

impl<S, T, E> Stream for Batches<S, T, E>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
{
    type Item = Result<Batch<T>, E>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_next_available(cx, DownstreamCapacity::Available, |_| true)
    }
}

impl<S, T, E> FusedStream for Batches<S, T, E>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
{
    fn is_terminated(&self) -> bool {
        self.state.ended && self.state.builder.len() == 0 && self.state.error.is_none()
    }
}

impl<S: fmt::Debug, T, E> fmt::Debug for Batches<S, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batches")
            .field("source", &self.source)
            .field("size", &self.state.builder.size)
            .field("max_wait", &self.state.builder.max_wait)
            .finish_non_exhaustive()
    }
}
