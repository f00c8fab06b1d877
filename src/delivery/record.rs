//! A delivered record with its payload.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use tokio::time::Instant;
use tracing::Span;

use crate::{
    config::{max_age::TooOld, position_sink::PositionSink, redelivery::NackReason},
    dead_letters::dead_letter::DeadLetter,
    delivery::{
        acker::{Acker, StageArrival},
        delivered_record::{DeliveredRecord, DeliveryUnit, RetryLocation, SplitRecord},
        lease_handle::LeaseToken,
        part_stages::PartRank,
        shard_handle::ShardHandle,
    },
    error::KinesisError,
    position::KinesisPosition,
    state::{
        failures::{
            evidence::{FailureHistory, UserFunction},
            nack::{Disposition, Nack},
        },
        lifecycle::abandoned_deliveries::end_teardown,
        progress::{
            settlement::{OutcomeWatch, SettlementNotifier, TrackedOutcome},
            stage::{ResequenceStage, StepId},
            tracker::RecordId,
        },
        queues::events::NackedRecord,
        shard::Shard,
        traces,
    },
    types::{
        commit::Commit,
        extended_sequence_number::ExtendedSequenceNumber,
        id::{SequenceNumber, ShardId},
        record::{AggregateInfo, Headers, Record, RetainedRecord, system_time},
        sink_position::SinkPosition,
    },
    util::{mutex::lock, redacted::HiddenPayload},
};

/// A delivered record, and the duty to settle it. `T` is the type of the payload: the record's bytes, or a
/// [mapped](Self::map) value.
///
/// | call | meaning |
/// |---|---|
/// | [`commit().await`](Self::commit) | done; wait until the lease store holds the checkpoint |
/// | [`ack()`](Self::ack) | done; the next checkpoint tells the store |
/// | [`nack()`](Self::nack) | not done; redeliver after a pause |
/// | [`nack_because(reason)`](Self::nack_because) | like `nack()`; a dead letter or an error states the reason |
/// | [`nack_after(pause)`](Self::nack_after) | like `nack()`, with this pause |
/// | [`unavailable(reason)`](Self::unavailable) | the sink is down: no attempt is spent, and delivery pauses |
/// | [`reject(reason)`](Self::reject) | never to be done: a dead letter or an error, without another attempt |
/// | drop | as [`on_drop`](crate::KinesisStream::on_drop) says: by default like `nack()` |
///
/// You may settle the deliveries of a shard in any order. The shard's checkpoint advances over the longest settled run
/// from the front, so it never passes an unsettled record.
#[must_use = "dropping a delivery gives its record back for a redelivery; commit or ack it"]
pub struct Delivery<T = Bytes> {
    payload: Payload<T>,
    pub(super) acker: Acker,
}

/// The payload of a delivery.
enum Payload<T> {
    /// The bytes in the acker's record, where `T` is bytes. The first clone of those bytes allocates, so the delivery
    /// clones them only on demand.
    Original {
        view: fn(&Bytes) -> &T,
        clone: fn(&Bytes) -> T,
    },
    Mapped(T),
}

impl Payload<Bytes> {
    const ORIGINAL: Self = Self::Original { view: |bytes| bytes, clone: Bytes::clone };
}

impl<T> Payload<T> {
    fn view<'a>(&'a self, original: &'a Bytes) -> &'a T {
        end_teardown();
        match self {
            Self::Original { view, .. } => view(original),
            Self::Mapped(payload) => payload,
        }
    }

    fn take(self, original: &Bytes) -> T {
        end_teardown();
        match self {
            Self::Original { clone, .. } => clone(original),
            Self::Mapped(payload) => payload,
        }
    }
}

impl Delivery {
    #[inline]
    pub(crate) fn new(
        shard: Arc<Shard>,
        record_id: RecordId,
        epoch: u64,
        record: RetainedRecord,
        attempts: u32,
    ) -> Self {
        let handle = ShardHandle { state: shard, record_id, epoch };
        let mut delivered = Box::new(DeliveredRecord::new(handle, DeliveryUnit::Whole(record), attempts));
        delivered.open_verdict();
        Self { payload: Payload::ORIGINAL, acker: Acker { delivered } }
    }

    /// A redelivery of this record.
    pub(crate) fn from_nacked(shard: Arc<Shard>, epoch: u64, nacked: NackedRecord) -> Self {
        let NackedRecord { record_id, record, attempts, history, settlement, .. } = nacked;
        if let Some(settlement) = &settlement {
            settlement.mark_redelivered();
        }
        let mut delivery = Self::new(shard, record_id, epoch, record, attempts.saturating_add(1));
        let delivered = &mut delivery.acker.delivered;
        delivered.is_redelivery = true;
        delivered.history = history;
        delivered.settlement = settlement;
        delivered.refresh_history();
        delivery
    }

    /// Gives up a record that is too old for its first delivery (A8).
    pub(crate) fn expire(mut self, action: TooOld, reason: NackReason) {
        self.acker.delivered.nack(Nack::TooOld(action), reason, RetryLocation::Stream);
    }
}

impl<T> Delivery<T> {
    /// The payload.
    pub fn payload(&self) -> &T {
        self.payload.view(&self.acker.delivered.record.payload)
    }

    /// The headers; empty if the producer set none.
    pub fn headers(&self) -> &Headers {
        &self.acker.delivered.record.headers
    }

    /// The partition key. `None` if the server distributes the records over the shards and the producer set no key.
    pub fn partition_key(&self) -> Option<&str> {
        self.acker.delivered.record.partition_key()
    }

    /// The partition key as bytes, without a check for UTF-8.
    pub(crate) fn partition_key_bytes(&self) -> Option<&[u8]> {
        self.acker.delivered.record.partition_key.as_deref()
    }

    /// The name of the stream that the record was read from.
    pub fn stream(&self) -> &str {
        &self.acker.delivered.handle.state.context.stream
    }

    /// The shard that the record was read from.
    pub fn shard(&self) -> &ShardId {
        &self.acker.delivered.handle.state.id
    }

    /// The sequence number: the position of the record in its shard. The user records of one aggregated record share
    /// it, so it identifies a record only together with the [`sub_sequence_number`](Self::sub_sequence_number).
    pub fn sequence_number(&self) -> &SequenceNumber {
        &self.acker.delivered.record.sequence_number
    }

    /// The index of the record in its aggregated record, from 0. None for a plain record: see
    /// [`KinesisStream::deaggregate`](crate::KinesisStream::deaggregate).
    pub fn sub_sequence_number(&self) -> Option<u64> {
        Some(self.aggregated()?.sub_sequence_number)
    }

    /// The sequence number and the sub-sequence number: the position that no other record of the shard has. A
    /// checkpoint holds it. Store it in your own sink, and use it to recognize repeats.
    pub fn extended_sequence_number(&self) -> ExtendedSequenceNumber {
        self.acker.delivered.record.extended_sequence_number()
    }

    /// The explicit hash key that the producer set for this record in an aggregated one: a decimal number of 128 bits.
    /// Kinesis does not return that of a plain record.
    pub fn explicit_hash_key(&self) -> Option<&str> {
        self.aggregated()?.explicit_hash_key.as_deref()
    }

    /// Whether the record came in a record that the Kinesis Producer Library aggregated.
    pub fn is_aggregated(&self) -> bool {
        self.aggregated().is_some()
    }

    fn aggregated(&self) -> Option<&AggregateInfo> {
        self.acker.delivered.record.aggregated.as_deref()
    }

    /// A position that starts reading *at* this record, also inside an aggregated one.
    pub fn position(&self) -> KinesisPosition {
        KinesisPosition::user_record(self.shard().clone(), self.extended_sequence_number())
    }

    /// The approximate time at which Kinesis stored the record: see [`Record::arrived_at`].
    pub fn arrived_at(&self) -> Option<SystemTime> {
        system_time(self.acker.delivered.record.arrived_at?)
    }

    /// How often this process has delivered the record, this delivery included: 1 for the first one. The count lives in
    /// this process and lasts as long as the lease of the shard: after a restart, a seek or a change of the shard's
    /// owner it starts at 1. Attempts during an [outage](Self::unavailable) do not count.
    pub fn attempt(&self) -> u32 {
        self.acker.delivered.attempts
    }

    /// The epoch of the lease under which the record was delivered. Every change of owner increases it. A sink that
    /// keeps the highest epoch of each shard can therefore fence an instance that has lost the shard: it rejects writes
    /// with a lower epoch.
    ///
    /// Epochs count the takes of one lease row. They begin again at 1 if the row is lost: with
    /// [`MemoryLeaseStore`](crate::MemoryLeaseStore) at every start of the process, otherwise only if a person deletes
    /// rows. With [`resume_from`](crate::KinesisStream::resume_from) they grow in this case, too, because the library
    /// learns the epoch that your sink holds. Without it, fence with a store that lasts, and delete the epochs of your
    /// sink together with the rows.
    pub fn epoch(&self) -> u64 {
        self.acker.delivered.handle.epoch
    }

    /// The position to store in your sink, in the transaction that writes the effect of this record: see
    /// [`resume_from`](crate::KinesisStream::resume_from). A [part](Self::split) has the position of its whole record,
    /// so do not store that: see [`Batch::sink_positions`](crate::Batch::sink_positions).
    ///
    /// The position stands for all earlier records of the shard, so take it behind
    /// [`buffer_by_shard`](crate::DeliveryStreamExt::buffer_by_shard) or
    /// [`resequence`](crate::DeliveryStreamExt::resequence). Elsewhere, an error in the log says once if a record comes
    /// too late.
    pub fn sink_position(&self) -> SinkPosition {
        // A single delivery has no other position to fall back on, so a wrong one can only be reported.
        let shard = &self.handle().state;
        if self.bypasses_resequencer() && shard.on_position_taken(self.handle().record_id) {
            shard.context.warn_of_late_record(&shard.id);
        }
        self.unchecked_position()
    }

    /// Whether the user stores its position, although it has passed no resequencer.
    pub(super) fn bypasses_resequencer(&self) -> bool {
        self.stage() == ResequenceStage::DELIVERED
            && self.handle().state.context.settings.position_sink == PositionSink::User
    }

    /// The lease under which the record was delivered. Long work can ask it whether this instance still holds the
    /// shard.
    pub fn lease(&self) -> LeaseToken {
        self.acker.lease()
    }

    /// A span for the work on this record, below the current one: `process`, with the fields that
    /// [OpenTelemetry](https://opentelemetry.io/docs/specs/semconv/messaging/messaging-spans/) gives to messaging, and
    /// `epoch` and `attempt`. Its target is `kinesis_stream::trace`, its level INFO.
    ///
    /// ```
    /// # use kinesis_stream::{Delivery, KinesisError};
    /// # async fn insert(_: &[u8]) -> Result<(), KinesisError> { Ok(()) }
    /// use tracing::Instrument;
    ///
    /// async fn work(delivery: Delivery) -> Result<(), KinesisError> {
    ///     let span = delivery.span();
    ///     async {
    ///         insert(delivery.payload()).await?;
    ///         delivery.ack();
    ///         Ok(())
    ///     }
    ///     .instrument(span)
    ///     .await
    /// }
    /// ```
    ///
    /// "Traces" in `docs/monitoring.md` shows how a trace goes on from the producer, through the headers.
    pub fn span(&self) -> Span {
        let delivered = &self.acker.delivered;
        traces::process(
            &delivered.handle.state,
            delivered.handle.epoch,
            &delivered.record.sequence_number,
            delivered.attempts,
        )
    }

    /// Settles the record and waits until the lease store holds a checkpoint that covers it, or until it is clear that
    /// no checkpoint will cover it for now: [`Commit`] says which. Concurrent commits of one shard share one write.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Store`] if the lease store fails five times in a row. This takes about 1.5 seconds if the store
    /// returns errors, and half a minute if it does not respond. The record stays settled, and the library keeps
    /// retrying the write. So a service should go on after this error, as the example of
    /// [`commit_all`](crate::commit_all) does, and not pass it on with `?`.
    ///
    /// # Cancel safety
    ///
    /// The first poll settles the record. The library then writes its checkpoint even if you drop the future. Dropping
    /// the future before its first poll drops the delivery.
    pub async fn commit(self) -> Result<Commit, KinesisError> {
        self.acker.commit().await
    }

    /// Settles the record without waiting. The next checkpoint covers it, at most
    /// [`checkpoint_interval`](crate::KinesisStream::checkpoint_interval) after this record and all records before it
    /// are settled. Needs no runtime.
    pub fn ack(self) {
        self.acker.ack();
    }

    /// Like [`ack`](Self::ack), for a record that you leave out. It did not reach your sink, so it does not end an
    /// [outage](Self::unavailable).
    pub fn skip(self) {
        self.acker.skip();
    }

    /// Nacks the record: the library redelivers it after a pause that doubles with every attempt, from one second to
    /// one minute unless [`retry_backoff`](crate::KinesisStream::retry_backoff) says otherwise. The other records of
    /// its shard do not wait for it, so later records may arrive before it. This delivery counts as an attempt for
    /// [`max_attempts`](crate::KinesisStream::max_attempts). Needs no runtime.
    pub fn nack(self) {
        self.acker.nack();
    }

    /// Like [`nack`](Self::nack), with a reason. When the record has used up its attempts, its
    /// [dead letter](crate::KinesisStream::dead_letter) or [`KinesisError::AttemptsSpent`] states the reason of the
    /// last attempt, cut to 1,024 bytes. The first failure of each reason is logged, so keep payloads out of it.
    ///
    /// The reason is formatted with `{:#}`, which prints the causes of an error of `anyhow` or `eyre`. Wrap any other
    /// error in one of these to keep its [`source`](std::error::Error::source).
    ///
    /// ```
    /// # use kinesis_stream::Delivery;
    /// # async fn insert(_: &[u8]) -> Result<(), std::io::Error> { Ok(()) }
    /// async fn work(delivery: Delivery) {
    ///     match insert(delivery.payload()).await {
    ///         Ok(()) => delivery.ack(),
    ///         Err(failed) => delivery.nack_because(failed),
    ///     }
    /// }
    /// ```
    pub fn nack_because(self, reason: impl fmt::Display) {
        self.acker.nack_because(reason);
    }

    /// Like [`nack`](Self::nack), with this pause before the redelivery instead of the usual one, for example the
    /// `Retry-After` of an HTTP response. At most 24 h; a longer pause counts as 24 h. Zero redelivers at once. This
    /// delivery counts as an attempt: if it was the last one, the pause has no effect.
    ///
    /// The record holds the checkpoint of its shard until it is settled, so after a crash the records behind it are
    /// redelivered as well.
    pub fn nack_after(self, pause: Duration) {
        self.acker.nack_after(pause);
    }

    /// Nacks the record because your sink is unavailable. This spends no attempt, so an outage makes no dead letters.
    /// Needs no runtime.
    ///
    /// The whole subscription then holds its records back and keeps its leases. It delivers one record as a probe,
    /// after pauses that double from 0.1 s to at most 4 s, with jitter. The first acknowledgement ends the outage.
    /// [`health`](crate::SubscriptionStats::health) shows the reason, cut to 1,024 bytes.
    ///
    /// If your handler cannot tell an outage from a poison record, set
    /// [`pause_on_outage`](crate::KinesisStream::pause_on_outage).
    ///
    /// ```
    /// # use std::io::ErrorKind;
    /// # async fn insert(_: &[u8]) -> std::io::Result<()> { Ok(()) }
    /// async fn work(delivery: kinesis_stream::Delivery) {
    ///     match insert(delivery.payload()).await {
    ///         Ok(()) => delivery.ack(),
    ///         Err(error) if error.kind() == ErrorKind::ConnectionRefused => delivery.unavailable(error),
    ///         Err(error) => delivery.nack_because(error),
    ///     }
    /// }
    /// ```
    pub fn unavailable(self, reason: impl fmt::Display) {
        self.acker.unavailable(reason);
    }

    /// Gives the record up at once, because no other attempt would help: it is malformed, or its subject is unknown.
    /// This is what is called a poison record. It spends all its attempts, also if their number has no limit: the
    /// record goes to the [`dead_letter`](crate::KinesisStream::dead_letter) stream, or without one the stream yields
    /// [`KinesisError::AttemptsSpent`]. Both carry the record and the reason, cut to 1,024 bytes. Needs no runtime.
    ///
    /// The record is settled once its dead letter is written, or once the stream has yielded the error. In
    /// [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) its key goes on at once.
    ///
    /// Without an effect if the record was superseded: after a seek, or when its shard has moved to another instance.
    /// After the subscription began to close, the record stays unsettled and the next start delivers it again. With
    /// [`resume_from`](crate::KinesisStream::resume_from) it still becomes a dead letter, and closing waits for that.
    ///
    /// ```
    /// # use kinesis_stream::{Delivery, KinesisError};
    /// # async fn insert(_: &str) -> Result<(), KinesisError> { Ok(()) }
    /// async fn work(delivery: Delivery) -> Result<(), KinesisError> {
    ///     match str::from_utf8(delivery.payload()) {
    ///         Ok(row) => insert(row).await?,
    ///         Err(malformed) => return Ok(delivery.reject(malformed)),
    ///     }
    ///     delivery.ack();
    ///     Ok(())
    /// }
    /// ```
    pub fn reject(self, reason: impl fmt::Display) {
        self.acker.reject(reason);
    }

    /// Converts the payload and keeps the duty to settle. A redelivery has the original payload.
    ///
    /// ```
    /// # use kinesis_stream::Delivery;
    /// fn count(delivery: Delivery) -> Delivery<usize> {
    ///     delivery.map(|bytes| bytes.len())
    /// }
    /// ```
    pub fn map<U>(self, map: impl FnOnce(T) -> U) -> Delivery<U> {
        let payload = self.payload.take(&self.acker.delivered.record.payload);
        Delivery { payload: Payload::Mapped(map(payload)), acker: self.acker }
    }

    /// Decodes the payload and keeps the duty to settle. A redelivery has the original payload.
    ///
    /// ```
    /// # use kinesis_stream::Delivery;
    /// fn decode(delivery: Delivery) -> Option<Delivery<String>> {
    ///     delivery
    ///         .try_map(|bytes| String::from_utf8(bytes.to_vec()))
    ///         .inspect_err(|failed| eprintln!("{failed}"))
    ///         .map_err(|failed| failed.delivery.ack())
    ///         .ok()
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// The error of `map`, together with the unchanged delivery.
    pub fn try_map<U, E>(self, map: impl FnOnce(&T) -> Result<U, E>) -> Result<Delivery<U>, TryMapError<T, E>> {
        match map(self.payload()) {
            Ok(payload) => Ok(Delivery { payload: Payload::Mapped(payload), acker: self.acker }),
            Err(source) => Err(TryMapError { delivery: self, source }),
        }
    }

    /// Makes one delivery of each item: the `flat_map` of deliveries. Each of the deliveries that a record was split
    /// into is called a *part*. The parts have the key, headers and position of the record, and go through every
    /// adapter, into other tasks, or into different sinks.
    ///
    /// The record is settled once all parts are. If any part was rejected, the record is rejected; otherwise, if any
    /// part was nacked, the record is nacked. **A redelivery repeats the whole record,** so also the parts that
    /// succeeded, unless a [resequencer](crate::DeliveryStreamExt::resequence) has held them back.
    /// [`process`](crate::Batches::process) retries a part alone. A record without parts is [skipped](Self::skip).
    /// `commit` on a part returns [`Commit::Deferred`] while others are open or have failed.
    ///
    /// ```
    /// # use kinesis_stream::Delivery;
    /// fn lines(text: Delivery<String>) -> Vec<Delivery<String>> {
    ///     text.split(|text| text.lines().map(String::from).collect::<Vec<_>>())
    /// }
    /// ```
    #[must_use]
    pub fn split<I: IntoIterator>(self, split: impl FnOnce(T) -> I) -> Vec<Delivery<I::Item>> {
        // All items come first: if making one panics, the whole record is nacked.
        let items: Vec<_> = split(self.payload.take(&self.acker.delivered.record.payload)).into_iter().collect();
        let parts = self.acker.split(items.len()).into_iter().zip(items);
        parts.map(|(acker, item)| Delivery { payload: Payload::Mapped(item), acker }).collect()
    }

    /// Like [`split`](Self::split), with a decoder that can fail.
    ///
    /// # Errors
    ///
    /// The error of `split`, together with the unchanged delivery.
    pub fn try_split<I: IntoIterator, E>(
        self,
        split: impl FnOnce(&T) -> Result<I, E>,
    ) -> Result<Vec<Delivery<I::Item>>, TryMapError<T, E>> {
        Ok(self.try_map(split)?.split(|items| items))
    }

    /// Splits the delivery into the record and the duty to settle it.
    pub fn into_parts(self) -> (Record<T>, Acker) {
        let Self { payload, acker } = self;
        let record = Record {
            payload: payload.take(&acker.delivered.record.payload),
            headers: acker.delivered.record.headers.clone(),
            partition_key: acker.delivered.record.partition_key().map(Box::from),
            stream: Arc::clone(&acker.delivered.handle.state.context.stream),
            shard: acker.delivered.handle.state.id.clone(),
            sequence_number: acker.delivered.record.sequence_number.clone(),
            arrived_at: acker.delivered.record.arrived_at,
            aggregated: acker.delivered.record.aggregated.clone(),
        };
        (record, acker)
    }

    /// The whole record, with its payload as Kinesis returned it.
    fn original_record(&self) -> Record {
        let shard = &self.handle().state;
        self.acker.delivered.record.clone().into_record(Arc::clone(&shard.context.stream), shard.id.clone())
    }

    /// The bytes of the record as Kinesis returned it, or a part's share of them.
    pub(crate) fn bytes(&self) -> usize {
        self.acker.split_record().map_or_else(|| self.acker.delivered.record.bytes(), |split| split.bytes_per_part)
    }

    /// How many deliveries of this record are not settled. None if one has failed.
    pub(super) fn open_parts(&self) -> Option<usize> {
        self.acker.split_record().map(Arc::as_ref).map_or(Some(1), SplitRecord::open_parts)
    }

    pub(super) fn is_regrouped(&self) -> bool {
        self.acker.delivered.is_regrouped
    }
}

// For the holders of records: see `step.rs`.
impl<T> Delivery<T> {
    /// The handle of the delivery's shard and subscription.
    #[inline]
    pub(crate) fn handle(&self) -> &ShardHandle {
        &self.acker.delivered.handle
    }

    /// The [position](Self::sink_position) of the delivery, only for comparisons.
    pub(crate) fn unchecked_position(&self) -> SinkPosition {
        let delivered = &self.acker.delivered;
        delivered.handle.state.sink_position(
            delivered.handle.epoch,
            (delivered.handle.record_id, delivered.record.extended_sequence_number()),
        )
    }

    /// Whether the record was delivered before.
    pub(crate) fn is_redelivery(&self) -> bool {
        self.acker.delivered.is_redelivery
    }

    /// Whether this is the first delivery of a record that an earlier owner has left among settled ones (A17).
    pub(crate) fn is_new_inherited_unsettled(&self) -> bool {
        !self.is_redelivery() && self.handle().state.is_inherited_unsettled(self.handle().record_id)
    }

    /// Whether the record is probably poison.
    pub(crate) fn is_suspect(&self) -> bool {
        self.acker
            .delivered
            .history
            .is_some_and(|history| self.handle().state.context.breaker.is_suspected_poison(history))
    }

    /// Notes that the record is probably poison, so that its failures spend attempts (B3).
    pub(crate) fn mark_suspect(&mut self, step: StepId) {
        let history = Some(FailureHistory::for_poison(step));
        match self.acker.split_record() {
            Some(split) => lock(&split.outcomes).history = history,
            None => self.acker.delivered.history = history,
        }
    }

    /// The same delivery with another payload.
    #[inline]
    pub(crate) fn with_payload<U>(self, payload: U) -> Delivery<U> {
        Delivery { payload: Payload::Mapped(payload), acker: self.acker }
    }

    pub(crate) fn is_part(&self) -> bool {
        self.acker.split_record().is_some()
    }

    /// Whether another part of the delivery's record was nacked.
    pub(crate) fn has_failed_sibling(&self) -> bool {
        self.open_parts().is_none()
    }

    /// Orders the parts of a record.
    pub(crate) fn rank(&self) -> PartRank {
        self.acker.rank()
    }

    pub(crate) fn stage(&self) -> ResequenceStage {
        self.acker.delivered.stage
    }

    /// Moves the delivery to the stage of a resequencer, or back to an earlier one.
    #[inline]
    pub(crate) fn move_to_stage(&mut self, stage: ResequenceStage) -> StageArrival {
        self.acker.move_to_stage(stage)
    }

    /// Notes that a fold is about to take it. Returns whether its record is whole then, or none if the record comes
    /// again anyway.
    #[inline]
    pub(crate) fn enter_fold(&self, stores_position: bool) -> Option<bool> {
        let context = &self.handle().state.context;
        context.register_stage(ResequenceStage::SINK);
        let is_whole = self.acker.split_record().map_or(Some(true), |split| split.enter_fold(stores_position))?;
        if is_whole {
            self.acker.delivered.on_stage_reached(ResequenceStage::SINK);
        }
        Some(is_whole)
    }

    /// Whether an earlier attempt of its record has reached the sink, of which it warns. Only the first delivery of an
    /// attempt says so.
    #[inline]
    pub(crate) fn take_repeat_flag(&self) -> bool {
        let ShardHandle { state: shard, record_id, .. } = self.handle();
        let repeats = self.is_redelivery() && shard.take_reached_sink(*record_id);
        if repeats {
            shard.context.warn_of_repeated_parts(&shard.id);
        }
        repeats
    }

    /// Notes that the delivery leaves the order of its shard.
    pub(crate) fn mark_regrouped(&mut self) {
        self.acker.delivered.is_regrouped = true;
    }

    /// Nacks a record that no handler received, so that this delivery does not count as an attempt.
    pub(crate) fn nack_unseen(self) {
        self.acker.nack_unseen();
    }

    /// Nacks the delivery. If the record waits with its holder, returns the delivery, and the pause before its next
    /// attempt.
    pub(crate) fn nack_in_place(
        mut self,
        step: StepId,
        nack: Nack,
        reason: NackReason,
        location: RetryLocation,
    ) -> Option<(Self, Duration)> {
        let disposition = self.acker.delivered.nack_in_function(UserFunction::Step(step), nack, reason, location);
        let delay = if let Disposition::Redeliver(delay) = disposition { delay } else { Duration::ZERO };
        (!self.acker.delivered.settled).then_some((self, delay))
    }

    /// Begins the next attempt of a record that has waited with its holder. One that is too old by now goes to the
    /// stream instead, which gives it up.
    pub(crate) fn redeliver_in_place(mut self, now: Instant) -> Option<Self> {
        let delivered = &mut *self.acker.delivered;
        if delivered.handle.state.context.check_max_age(delivered.record.arrived_at, now).is_some() {
            self.nack_after(Duration::ZERO);
            return None;
        }
        (delivered.attempts, delivered.is_redelivery) = (delivered.attempts.saturating_add(1), true);
        delivered.handle.state.update_counts(|counts| {
            counts.given_back += 1;
            counts.redeliveries += 1;
        });
        self.acker.delivered.open_verdict();
        self.acker.delivered.refresh_history();
        Some(self)
    }

    /// Attaches a settlement, through which the watch learns the outcome of the record. A redelivery still has the
    /// settlement of its first delivery.
    pub(crate) fn track_outcome(&mut self, watch: &OutcomeWatch, queue: u64) -> Arc<TrackedOutcome> {
        let record_key = self.handle().key();
        let part = self.rank().id();
        SettlementNotifier::attach(&mut self.acker.delivered.settlement, watch, queue, record_key, part)
    }
}

impl<T> TryFrom<&Delivery<T>> for DeadLetter {
    type Error = KinesisError;

    /// The dead letter in a delivery of a dead-letter stream.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`] if the record is no dead letter.
    fn try_from(delivery: &Delivery<T>) -> Result<Self, KinesisError> {
        Self::try_from(&delivery.original_record())
    }
}

impl<T> From<Delivery<T>> for Acker {
    fn from(delivery: Delivery<T>) -> Self {
        delivery.acker
    }
}

impl<T: fmt::Debug> fmt::Debug for Delivery<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delivery").field("payload", &HiddenPayload(self.payload())).field("acker", &self.acker).finish()
    }
}

/// The payload could not be decoded. The error holds the delivery, which you still have to settle; dropping the error
/// drops the delivery.
#[derive(thiserror::Error)]
#[non_exhaustive]
#[error("stream {}, shard {}, sequence number {}: the payload cannot be decoded", delivery.stream(), delivery.shard(), delivery.sequence_number())]
pub struct TryMapError<T, E> {
    /// The unchanged delivery.
    pub delivery: Delivery<T>,
    /// The error of the decoder.
    pub source: E,
}

/// Shows the message of the decoder's error. Its own `Debug` may hold the whole payload, as that of `FromUtf8Error`
/// does.
impl<T: fmt::Debug, E: fmt::Display> fmt::Debug for TryMapError<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let source = format_args!("{}", self.source);
        f.debug_struct("TryMapError").field("delivery", &self.delivery).field("source", &source).finish()
    }
}

impl<T, E: fmt::Display> TryMapError<T, E> {
    /// [Rejects](Delivery::reject) the delivery, with the error of the decoder as the reason.
    ///
    /// ```
    /// # use kinesis_stream::Delivery;
    /// fn decode(delivery: Delivery) -> Option<Delivery<String>> {
    ///     delivery.try_map(|bytes| String::from_utf8(bytes.to_vec())).map_err(|malformed| malformed.reject()).ok()
    /// }
    /// ```
    pub fn reject(self) {
        self.delivery.reject(self.source);
    }
}
