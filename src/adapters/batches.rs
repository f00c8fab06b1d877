//! The [`Batches`] stream, and the methods that create it from a subscription.
//!
//! [`Batches`] polls its source, and [`batch_builder`] decides which [`batch`] each record goes into.
//!
//! **Batches are formed at delivery time,** not when a page is read. Pages stay whole, so a batch has its exact size
//! even if earlier or later reads are larger. Before each read, a reader loads the current read limit from a shared
//! cell.
//!
//! **An invalid size is an error of the constructor,** not the first item of the stream. A `?` after the call therefore
//! handles it, and a retry loop never sees it. After other combinators, the subscription is unknown until the first
//! record arrives, so a `max_in_flight` that is too small only causes a warning there.
//!
//! **Errors are yielded immediately, except for an error that ends the source,** which is yielded after the remaining
//! batches. That error is recognized by the source's `size_hint`, whose upper bound is then zero. `stream::select_all`
//! gives no such hint, so all its errors are yielded immediately.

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
            Buffered, FlushRequests, MAX_WAITING_ITEMS, ResequenceStage, ShardHandle, ShieldEnd, ShieldStart,
            StepEvent, StepInput, StepRole, poll_scope,
        },
    },
    error::KinesisError,
    subscription::{Subscription, Tolerant, read_control::ReadControl},
    util::timer::Timer,
};

/// How long a batch waits for more records by default. This is a quarter of the 200 ms between two reads of a busy
/// shard, so that records that are ready in several shards share a batch.
const DEFAULT_MAX_WAIT: Duration = Duration::from_millis(50);

const SETTING_NAME: &str = "batch size";

/// A stream that groups the deliveries of a [`Subscription`], or of another stream, into batches. Created by
/// [`Subscription::batches`], [`DeliveryStreamExt::batches`](crate::DeliveryStreamExt::batches) and similar methods.
///
/// - **It yields** a [`Batch`] or an error. A batch has between one and `size` deliveries. The deliveries of each shard
///   are in order, except that redeliveries appear where they arrived. A batch is yielded as soon as it is full, and at
///   the latest [`max_wait`](Self::max_wait) after its first record. If the stream is polled later than that, the batch
///   also includes the records that are ready by then. A batch is yielded early if its records reach
///   [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes).
/// - **An error** is yielded immediately, before the batch that is being filled. That batch keeps its records and
///   continues to fill. Only the error that ends a subscription, of class [`Fatal`](crate::ErrorClass::Fatal), is
///   yielded after the batch. If the source is a `stream::select_all`, even that error is yielded immediately.
/// - **It ends** when its source ends. An unfinished batch is yielded first, without waiting.
///
/// Under [`resume_from`](crate::KinesisStream::resume_from), it [resequences](crate::DeliveryStreamExt::resequence) its
/// source first.
///
/// The records in an unfinished batch count as in flight. Dropping the stream drops the source, and nacks these records
/// without using an attempt.
///
/// # Reading
///
/// If the source is a [`Subscription`] or a [`Tolerant`] subscription, the batch size also sets the size of its reads.
/// After other combinators, reads keep their usual size.
///
/// Each read requests as many records as a batch holds, so the library reads little more than you consume. A shard is
/// read at most five times a second. With batches of fewer than 200 records, a shard is therefore read more slowly than
/// the thousand records a second that it accepts: batches of 10 read fifty records a second from each shard. If a shard
/// falls behind for this reason, a warning is logged once. [`keep_read_limit`](Self::keep_read_limit) keeps the reads
/// at their usual size.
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
    _shield_start: ShieldStart,
    #[pin]
    source: S,
    state: BatchingState<T, E>,
    _shield_end: ShieldEnd,
}

#[pinned_drop]
impl<S, T, E> PinnedDrop for Batches<S, T, E> {
    // No handler has seen the records of an unfinished batch, so they use no attempt.
    fn drop(self: Pin<&mut Self>) {
        let state = self.project().state;
        state.builder.nack_matching(|_| true);
        state.resequencer.clear();
        state.received_after_stop = None;
    }
}

/// Whether the downstream step, which polls the batches, can accept another batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DownstreamCapacity {
    Available,
    /// All slots of the step are taken. Holds the number of slots.
    Full(usize),
}

struct BatchingState<T, E> {
    resequencer: Resequencer<T>,
    builder: BatchBuilder<T>,
    /// The error that ended the source. It is yielded after the remaining batches.
    error: Option<E>,
    ended: bool,
    timer: Timer,
    /// Controls the subscription's reads. `None` if other combinators sit between the subscription and this stream.
    read_control: Option<ReadControl>,
    input: StepInput,
    /// Whether upstream steps appear to buffer or pace records. Set once a record arrives despite a hold-back request,
    /// the source returns `Pending` without polling the subscription, or a part of a split record arrives.
    has_upstream_steps: bool,
    /// The deliveries that the source has yielded since [`Batches::stop`], which are nacked on drop. `Some` only while
    /// [`Batches::drive_upstream`] should keep polling the source.
    received_after_stop: Option<Buffered<Vec<Delivery<T>>>>,
}

impl<T, E> BatchingState<T, E> {
    /// Checks a record that has passed the resequencer: warns if `max_in_flight` is too small for the batch size, and
    /// rewinds the shard if the record has reached an exactly-once sink before. `first` is the record or its first
    /// part.
    #[inline]
    fn inspect_record(&self, first: &Delivery<T>) {
        if self.read_control.is_none() && first.handle().settings().max_in_flight / 2 < self.builder.size {
            first.handle().report(StepEvent::MaxInFlightTooSmall(self.builder.size));
        }
        // A handler kept this record beyond its call and then nacked it. Later batches are waiting for the record, but
        // it cannot be queued ahead of them, so the shard has to be read again.
        if first.stage() == ResequenceStage::SINK && first.take_repeat_flag() {
            first.handle().rewind();
        }
    }

    /// Returns whether to ask the subscription to hold back new records (B11).
    ///
    /// Holding back starves any upstream steps, and the next batches would then become due while nearly empty. So if
    /// there are upstream steps, this waits until a closed batch is ready for every downstream slot. `is_free` receives
    /// the first record of a batch, and returns whether that batch could be taken.
    fn should_hold_back(&self, downstream: DownstreamCapacity, is_free: impl Fn(&Delivery<T>) -> bool) -> bool {
        match downstream {
            _ if !self.resequencer.is_source_open() => true,
            DownstreamCapacity::Available => false,
            DownstreamCapacity::Full(slots) => !self.has_upstream_steps || self.builder.closed_count(is_free) >= slots,
        }
    }

    /// Signals to the subscription whether the next poll follows the previous poll immediately, in which case the
    /// subscription can skip reading the clock. `is_filling` is `true` between two records of a batch, unless a key or
    /// weight function of the user runs in between.
    fn set_filling(&self, is_filling: bool) {
        if let Some(read_control) = &self.read_control {
            read_control.set_filling_batch(is_filling);
        }
    }
}

impl<S, T, E> Batches<S, T, E> {
    /// Creates batches from any stream of deliveries, without changing the read limit.
    pub(super) fn from_stream(source: S, size: usize, grouping: Grouping) -> Result<Self, KinesisError> {
        check_batch_size(size)?;
        Ok(Self::new(source, size, grouping, None))
    }

    /// Creates batches directly from a subscription, and sets its read limit to the batch size.
    fn from_subscription(source: S, size: usize, grouping: Grouping) -> Result<Self, KinesisError>
    where
        S: Closable,
    {
        let read_control = source.subscription().read_control();
        check_batch_size(size)?;
        check_max_in_flight(size, read_control.max_in_flight())?;
        read_control.set_limit(u32::try_from(size).unwrap_or(MAX_READ_RECORDS));
        Ok(Self::new(source, size, grouping, Some(read_control)))
    }

    /// The caller has validated `size`. `read_control` is `Some` only if `source` is the subscription itself, or its
    /// `Tolerant` wrapper.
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
        Self { source, state, _shield_start: ShieldStart, _shield_end: ShieldEnd }
    }

    /// Sets how long a batch waits for more records after its first record. The default is 50 ms, a quarter of the time
    /// between two reads of a busy shard.
    ///
    /// The value has no upper limit. With zero, a batch holds only the records that are already available. With more
    /// than a second, a batch is yielded early if its shard ends or moves to another instance.
    ///
    /// This setting does not bound how long a record takes to arrive. For that, see
    /// [`poll_interval`](crate::KinesisStream::poll_interval).
    pub fn max_wait(mut self, wait: Duration) -> Self {
        self.state.builder.max_wait = wait;
        self
    }

    /// Sets a hard limit on the weight of a batch, such as the bytes of a request. There is no limit by default. A
    /// record that would exceed the limit starts the next batch, and a record that is heavier than `limit` gets a batch
    /// to itself.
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

    /// Fills a separate batch for each key, such as a table, a tenant or an hour.
    ///
    /// The records of a key keep their order, but there is no order between keys. With [`process`](Self::process) and
    /// `batches_by_shard`, each shard has its own batches. Keys are compared by the data that they feed to a hasher.
    ///
    /// At most `max_groups` batches are open at a time; 0 counts as 1. An additional key causes the oldest open batch
    /// to be yielded early, and a warning is logged once. In [`process`](Self::process) under
    /// [`resume_from`](crate::KinesisStream::resume_from), a batch ends at each change of key instead.
    ///
    /// The circuit breaker covers the whole subscription, so reporting a batch as `unavailable` delays all other keys.
    /// If only the sink for that batch's key is down, nack the batch instead, or return
    /// [`BatchFailures::all`](crate::BatchFailures::all). Such failures pause delivery only once ten keys have
    /// failed in a row, unless [attempts are limited](crate::KinesisStream::max_attempts).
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

    /// Makes each read request the descriptor's [`read_limit`](crate::KinesisStream::read_limit), regardless of the
    /// batch size.
    ///
    /// Use this for small batches of a busy stream. Records that have been read wait in their page, within
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes). After other combinators, this method has no
    /// effect.
    pub fn keep_read_limit(self) -> Self {
        if let Some(read_control) = &self.state.read_control {
            read_control.reset_limit();
        }
        self
    }

    /// Marks the stream as feeding a sink that processes a shard's resequenced batches one after another, and finishes
    /// the retries of each batch before it takes the next. Each batch then holds the records of a single shard.
    pub(super) fn mark_feeds_sink(&mut self) {
        self.state.builder.grouping = Grouping::ByShard;
        self.state.resequencer.feeds_sink = true;
    }

    /// Makes the stream also resequence the records that `map_retrying` has reordered.
    pub(super) fn resequence_shuffled(&mut self) {
        if self.state.resequencer.scope == ResequenceScope::ResumeFromOnly {
            self.state.resequencer.scope = ResequenceScope::ResumeFromOrShuffled;
        }
    }

    /// Makes the stream resequence all records. By default it resequences only under `resume_from`.
    pub(super) fn resequencing_all(mut self) -> Self {
        self.state.resequencer = Resequencer::new(ResequenceScope::All);
        self
    }

    pub(super) fn pending_batches(&self) -> usize {
        self.state.builder.len()
    }

    pub(super) fn has_source_ended(&self) -> bool {
        self.state.ended
    }

    pub(super) fn holds_records(&self) -> bool {
        self.pending_batches() > 0 || !self.state.resequencer.is_empty()
    }

    /// Feeds a part of a split record back through the resequencer and into a batch, as if it had been redelivered.
    /// `process` calls this once the backoff of a failed part has elapsed.
    pub(super) fn retry(self: Pin<&mut Self>, part: Delivery<T>) {
        let state = self.project().state;
        if let Some(part) = state.resequencer.offer(part) {
            state.builder.add(part);
        }
    }

    /// Stops adding records from the source to batches. Records that are ready are still yielded. `process` calls this
    /// after an error from the source.
    ///
    /// If `can_hold_back` is true, the source honors hold-back requests, and [`drive_upstream`](Self::drive_upstream)
    /// keeps polling it. Any other source is not polled again, because it could yield errors that nothing would
    /// receive.
    pub(super) fn stop(self: Pin<&mut Self>, can_hold_back: bool) {
        let state = self.project().state;
        if can_hold_back && state.resequencer.is_source_open() {
            state.received_after_stop = Some(Buffered::default());
        }
        state.resequencer.stop();
    }

    /// Lets the shard with this serial number deliver again although it has full batches waiting. See
    /// [`BatchBuilder::lift_backpressure`].
    pub(super) fn lift_backpressure(self: Pin<&mut Self>, shard: usize) {
        self.project().state.builder.lift_backpressure(shard);
    }

    pub(super) fn nack_leaving(self: Pin<&mut Self>) {
        let state = self.project().state;
        state.builder.nack_matching(|shard| !shard.assignment().allows_new_work());
        state.resequencer.nack_leaving();
    }

    /// Returns the source stream, so that you can get its handles.
    pub fn get_ref(&self) -> &S {
        &self.source
    }

    pub(super) fn has_keys(&self) -> bool {
        self.state.builder.group_by.is_some()
    }
}

impl<S, T, E> Batches<S, T, E>
where
    S: Stream<Item = Result<Delivery<T>, E>>,
{
    /// Adds to the batches the parts that an error has just overtaken in `split_each`. The source yields these parts
    /// directly after the error. The first delivery that is not such a part is nacked. `process` calls this before it
    /// stops its input: these parts precede the error in their shard, so unless they are written, every restart would
    /// end at the same error.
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

    /// Keeps polling the source after [`stop`](Self::stop), so that upstream steps can finish their calls. The upstream
    /// calls may hold a resource, such as a connection, that the last batches need. Any deliveries that arrive are
    /// eventually nacked.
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

    /// Polls for the next batch whose first record satisfies `is_shard_free`.
    ///
    /// Other batches continue to fill, and the caller must poll again once one of their shards becomes free. While
    /// `downstream` is full, this returns only errors and the end of the stream.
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
        let mut has_closed = state.builder.has_closed_batch(is_free);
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
                            // `split_each` honors hold-back requests, which hides any steps before it, so assume that
                            // there are such steps.
                            state.has_upstream_steps |= delivery.is_part();
                            state.builder.add(delivery)
                        }
                        OrderedRecord::Parts(parts) => {
                            state.inspect_record(&parts[0]);
                            state.has_upstream_steps |= parts[0].is_part();
                            state.builder.add_parts(parts)
                        }
                    };
                    has_closed = closed_batch && state.builder.has_closed_batch(is_free);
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
                    // If the subscription was not polled, a step such as `throttle` is delaying records, so the next
                    // batch needs time to fill.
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

fn check_batch_size(size: usize) -> Result<(), KinesisError> {
    check_range(SETTING_NAME, size, 1, MAX_READ_RECORDS as usize)
}

/// Checks that a subscription with this `max_in_flight` can fill a batch of `size` records while another batch is being
/// processed (A5).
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
    /// Groups the records into batches of at most `size`.
    ///
    /// `size` must be between 1 and 10,000, and at most half of [`max_in_flight`](crate::KinesisStream::max_in_flight),
    /// so that one batch can fill while you work on another. Starting with its next read, each shard is read `size`
    /// records at a time. See [`Batches`] for what that means for small sizes, and for how long a batch waits to fill.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    ///
    /// # async fn insert(rows: &[&[u8]]) {}
    /// async fn archive(quakes: Subscription) -> Result<(), KinesisError> {
    ///     let batches = quakes.batches(500)?;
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
    /// If you work on several batches concurrently, set `max_in_flight` high enough for all of them plus one more. A
    /// shard stops reading at this bound, so batches would otherwise be yielded before they are full.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`], with the limits and the given value, if `size` is outside these limits. In
    /// that case the subscription is dropped.
    pub fn batches(self, size: usize) -> Result<Batches, KinesisError> {
        Batches::from_subscription(self, size, Grouping::Mixed)
    }

    /// Like [`batches`](Self::batches), but each batch holds records from a single shard, delivered under a single
    /// [`epoch`](crate::Delivery::epoch).
    ///
    /// The batches of all shards fill concurrently, each with its own deadline, so many quiet shards do not produce
    /// many tiny batches. They hold at most `size` records for each shard.
    ///
    /// # Errors
    ///
    /// This method fails as [`batches`](Self::batches) does.
    pub fn batches_by_shard(self, size: usize) -> Result<Batches, KinesisError> {
        Batches::from_subscription(self, size, Grouping::ByShard)
    }
}

impl<F> Tolerant<F> {
    /// Like [`Subscription::batches`], but without the errors that the library handles.
    ///
    /// # Errors
    ///
    /// This method fails as [`Subscription::batches`] does.
    pub fn batches(self, size: usize) -> Result<Batches<Self>, KinesisError> {
        Batches::from_subscription(self, size, Grouping::Mixed)
    }

    /// Like [`Subscription::batches_by_shard`], but without the errors that the library handles.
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
