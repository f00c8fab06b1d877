//! The descriptor of a subscription: which stream to read, from which position, and how.
//!
//! The setters are the reference of all settings. Each says its unit, default, reason and limits; `checked` holds them.

use std::{error::Error, ops::RangeInclusive, sync::Arc, time::Duration};

use crate::{
    config::{
        dead_letter_function::DeadLetterFunction,
        fan_out::FanOut,
        limits::{MAX_READ_RECORDS, check_name, check_range},
        max_age::TooOld,
        position_sink::PositionSink,
        redelivery::{DeadLetterFormat, MIN_REJECTION_RUN},
        settings::{AggregateMode, NewSinkStart, OnDrop, Settings},
        stream_arn::{check_stream, is_arn},
    },
    error::KinesisError,
    position::{
        KinesisPosition,
        resume::{ResumeFrom, SinkClaim},
    },
    types::{dead_letter::DeadLetter, id::ShardId},
};

/// The longest pause between two reads of an idle shard: a shard iterator expires after five minutes.
const MAX_POLL_INTERVAL: Duration = Duration::from_mins(4);

/// The `max_attempts` of a reliable subscription that has dead letters and sets no limit.
const RELIABLE_MAX_ATTEMPTS: u32 = 5;

/// A stream to subscribe to, and how to read it. Start with [`reliable`](Self::reliable). The setters state the
/// defaults of [`new`](Self::new), which a `&str` also converts to.
///
/// `subscribe` checks all settings before it sends anything. A setting outside of its limits is a
/// [`KinesisError::Invalid`] that names the setting, the limit and the value.
///
/// - Whose progress it is: [`consumer`](Self::consumer).
/// - Where to begin: [`initial_position`](Self::initial_position), [`start_at`](Self::start_at),
///   [`resume_from`](Self::resume_from), [`create_if_missing`](Self::create_if_missing).
/// - Records of the Kinesis Producer Library: [`deaggregate`](Self::deaggregate),
///   [`discard_foreign_hash_keys`](Self::discard_foreign_hash_keys).
/// - Where to end: [`stop_at_tip`](Self::stop_at_tip), [`stop_at`](Self::stop_at),
///   [`drain_timeout`](Self::drain_timeout).
/// - Records that fail: [`on_drop`](Self::on_drop), [`retry_backoff`](Self::retry_backoff),
///   [`max_attempts`](Self::max_attempts), [`dead_letter`](Self::dead_letter),
///   [`dead_letter_if_missing`](Self::dead_letter_if_missing), [`dead_letter_format`](Self::dead_letter_format),
///   [`dead_letter_with`](Self::dead_letter_with), [`stop_after_rejections`](Self::stop_after_rejections).
/// - Records that are too old: [`max_age`](Self::max_age), [`too_old`](Self::too_old).
/// - Latency and reads: [`fan_out`](Self::fan_out), [`poll_interval`](Self::poll_interval),
///   [`read_limit`](Self::read_limit), [`reads_per_second`](Self::reads_per_second).
/// - Memory: [`max_in_flight`](Self::max_in_flight), [`max_buffered_bytes`](Self::max_buffered_bytes).
/// - Leases: [`checkpoint_interval`](Self::checkpoint_interval), [`renew_interval`](Self::renew_interval),
///   [`lease_ttl`](Self::lease_ttl), [`list_interval`](Self::list_interval), [`max_leases`](Self::max_leases).
/// - Fewer repeats after a deploy: [`remember_acks`](Self::remember_acks).
/// - Failures that only a person can end: [`patience`](Self::patience).
///
/// ```
/// use std::time::Duration;
///
/// use kinesis_stream::KinesisStream;
///
/// let quakes = KinesisStream::reliable("quakes")
///     .dead_letter("quakes-dead")
///     .poll_interval(Duration::from_millis(500))
///     .max_in_flight(2_000);
/// # let _ = quakes;
/// ```
#[derive(Clone, Debug, PartialEq)]
#[must_use = "a descriptor does nothing until it is subscribed to"]
pub struct KinesisStream {
    name: String,
    /// None means the consumer of the broker.
    consumer: Option<Arc<str>>,
    settings: Settings,
}

impl KinesisStream {
    /// The stream with this [name or ARN](Self::new), with safe defaults: **the checkpoint passes a record only after
    /// you have acknowledged it, or its dead letter is written.** The exceptions are
    /// [`ack_on_drop`](Self::ack_on_drop), and the settings that skip records on purpose, such as
    /// [`start_at`](Self::start_at) and [`max_age`](Self::max_age).
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(broker: ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// let quakes = broker.subscribe(KinesisStream::reliable("quakes").dead_letter("quakes-dead")).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Unlike [`new`](Self::new), it starts at the [`horizon`](KinesisPosition::horizon), sets
    /// [`deaggregate`](Self::deaggregate) and [`pause_on_outage`](Self::pause_on_outage), and is
    /// [`tolerant`](crate::Subscription::tolerant). With dead letters, a record gets five
    /// [attempts](Self::max_attempts). The setters override the start and the attempts, and
    /// [`tolerant_with`](crate::Subscription::tolerant_with) still sees the hidden errors. "Reliable subscriptions" in
    /// `docs/semantics.md` has the table of all differences. A rolling deploy can switch between the two constructors.
    ///
    /// **Set dead letters if your program can give a record up.** Without them, such a record is yielded in
    /// [`KinesisError::AttemptsSpent`], which does not settle it, so every start delivers it again. If your program
    /// ignores the error, the shard stalls, and the log and [`health`](crate::SubscriptionStats::health) say so. To
    /// discard such records, use a [`dead_letter_with`](Self::dead_letter_with) that stores nothing. A sink with a
    /// [`resume_from`](Self::resume_from) of your own resumes at the position that it has stored, even if that passes a
    /// record which it has rejected.
    ///
    /// Inferring outages from failures has two prices:
    ///
    /// - A run of poison records looks like an outage: behind 500 in a row, a good record is about 45 s late instead of
    ///   1 s. [`reject`](crate::Delivery::reject) avoids that delay.
    /// - So that bad records cannot block a closed shard or a bounded read forever, their failures use attempts again
    ///   once no new record has failed for 2 min. A longer outage can then make dead letters of good records, even of a
    ///   whole job. [`unavailable`](crate::Delivery::unavailable) avoids that.
    pub fn reliable(stream: impl Into<String>) -> Self {
        let mut stream = Self::new(stream).initial_position(KinesisPosition::horizon()).deaggregate().pause_on_outage();
        stream.settings.is_reliable = true;
        stream
    }

    /// The stream with every setting at its default. **New programs should use [`reliable`](Self::reliable),** because
    /// these defaults can skip records.
    ///
    /// A name has 1 to 128 characters, each a letter, a digit, `_`, `.` or `-`. You can give an ARN instead, which may
    /// belong to another account:
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let theirs = KinesisStream::new("arn:aws:kinesis:eu-west-1:123456789012:stream/quakes");
    /// # let _ = theirs;
    /// ```
    ///
    /// The stream must be in the region of the broker. Its owner must allow the calls in a resource policy: see
    /// "Streams of other accounts" in `docs/permissions.md`.
    ///
    /// **Leases belong to the text that you give here.** They tell the streams of two accounts apart. So a consumer
    /// that has read a stream by its name cannot go on by its ARN: `subscribe` refuses that, because the consumer would
    /// start at its [`initial_position`](Self::initial_position). The other way round it is not noticed.
    pub fn new(stream: impl Into<String>) -> Self {
        Self { name: stream.into(), consumer: None, settings: Settings::default() }
    }

    /// The name of the consumer for this subscription: at least 1 character. The default is the
    /// [consumer of the broker](crate::KinesisBroker::consumer). Leases and checkpoints belong to a consumer, so two
    /// subscriptions with two names both get every record, also over one connection.
    ///
    /// ```no_run
    /// # use kinesis_stream::prelude::*;
    /// # async fn example(broker: ConnectedKinesisBroker) -> Result<(), KinesisError> {
    /// let archive = broker.subscribe(KinesisStream::new("quakes").consumer("archive")).await?;
    /// let alerts = broker.subscribe(KinesisStream::new("quakes").consumer("alerts")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn consumer(mut self, name: impl Into<Arc<str>>) -> Self {
        self.consumer = Some(name.into());
        self
    }

    /// Starts every time at this position, whatever was read before. Not set by default. Most services want
    /// [`initial_position`](Self::initial_position) instead.
    ///
    /// This setting overwrites the checkpoints as a [seek](crate::Seeker::seek) does, and `subscribe` waits up to 30 s
    /// for that. With [`horizon`](KinesisPosition::horizon) or [`timestamp`](KinesisPosition::timestamp), shards that
    /// were read to their end are read again, parents before children. With [`sequence`](KinesisPosition::sequence),
    /// the descendants of that shard are read from their oldest record, and other shards continue. The shards of other
    /// live instances stay where they are. A timestamp that is ahead of the service's clock by a minute or more is
    /// refused.
    ///
    /// ```
    /// # use kinesis_stream::{KinesisPosition, KinesisStream};
    /// let replay = KinesisStream::new("quakes").start_at(KinesisPosition::horizon()).stop_at_tip();
    /// # let _ = replay;
    /// ```
    pub fn start_at(mut self, position: KinesisPosition) -> Self {
        self.settings.start_at = Some(position);
        self
    }

    /// Where to begin in a shard without a checkpoint; a shard with a checkpoint continues there. The default is
    /// [`horizon`](KinesisPosition::horizon) under [`reliable`](Self::reliable), and otherwise
    /// [`latest`](KinesisPosition::latest). The children of a split or merge are read from their first record, or from
    /// the timestamp if that is later. A timestamp that is ahead of the service's clock by a minute or more is refused.
    ///
    /// `latest` and [`ago`](KinesisPosition::ago) count from the consumer's first start. If a later start finds a shard
    /// without a checkpoint, and no lease row has that time any more, the shard opens at its oldest record.
    pub fn initial_position(mut self, position: KinesisPosition) -> Self {
        self.settings.initial_position = Some(position);
        self
    }

    /// Lets your sink say where each shard resumes, so that every record takes effect in it exactly once. Not set by
    /// default: shards resume at the checkpoints of the lease store, which may be a little behind the sink.
    ///
    /// The library calls `claim` with a shard and an epoch whenever this instance opens a shard under a new lease. It
    /// reads nothing of the shard before the answer. `claim` has to do two things in one step:
    ///
    /// 1. **Claim the shard:** store the epoch in the sink, unless the sink holds a higher one.
    /// 2. **Return what the sink holds then:** the epoch, and the position of the last record that took effect.
    ///
    /// Each later transaction writes rows and [position](crate::Batch::sink_positions) together, and only if the sink
    /// still holds the [epoch](crate::Delivery::epoch) of these records. So an instance that was overtaken cannot
    /// write, whatever it believes. `docs/custom-sinks.md` has the protocol, with calls for DynamoDB, and
    /// `PostgresSink` does all this for PostgreSQL.
    ///
    /// ```
    /// use kinesis_stream::prelude::*;
    /// # use kinesis_stream::{SinkClaim, SinkPosition, ShardId};
    /// # #[derive(Clone)] struct Sink;
    /// # impl Sink {
    /// #     async fn claim(&self, _: &ShardId, epoch: u64) -> std::io::Result<(u64, Option<SinkPosition>)> { Ok((epoch, None)) }
    /// #     async fn write(&self, _: &Batch) -> std::io::Result<()> { Ok(()) }
    /// # }
    ///
    /// async fn archive(broker: &ConnectedKinesisBroker, sink: Sink) -> Result<(), KinesisError> {
    ///     let claims = sink.clone();
    ///     let quakes = KinesisStream::new("quakes").resume_from(move |shard, epoch| {
    ///         let sink = claims.clone();
    ///         async move { sink.claim(&shard, epoch).await.map(|(held, position)| SinkClaim::new(held, position)) }
    ///     });
    ///     let batches = broker.subscribe(quakes).await?.tolerant().batches(500)?;
    ///     // One batch of a shard at a time, and none before those ahead of it took effect.
    ///     batches.process(8, async |batch| sink.write(&batch).await).in_order().await
    /// }
    /// ```
    ///
    /// - **Without a position,** the shard opens at the [`initial_position`](Self::initial_position), and the child of
    ///   a split or merge at its first record. [`latest`](KinesisPosition::latest) stays the time at which the consumer
    ///   began. See also [`adopt_checkpoints`](Self::adopt_checkpoints).
    /// - **A parent is finished only if the sink has all of it.** To find that out, the library also calls `claim` at
    ///   the end of a shard, and for shards that it does not open. The epoch is then one that the shard has had, or 0.
    /// - **The lease store** keeps what the sink cannot: when the consumer began, and which records had no rows. If it
    ///   is lost, and `latest` or `ago` would skip records of a shard without a position, the subscription ends with
    ///   [`KinesisError::Invalid`].
    /// - **The position stands for all records before it.** So [`batches`](crate::DeliveryStreamExt::batches) and
    ///   [`buffer_by_shard`](crate::DeliveryStreamExt::buffer_by_shard)
    ///   [resequence](crate::DeliveryStreamExt::resequence) their input. Any steps may stand before
    ///   [`in_order`](crate::Process::in_order) and [`fold_by_shard`](crate::DeliveryStreamExt::fold_by_shard), whose
    ///   positions are exact. Put `resequence()` before a sink that takes positions in another way, and write the
    ///   records of a shard one after another.
    /// - **Records that the handler rejects** are passed by the position of their batch. If none may be lost, write
    ///   them to the sink, too.
    /// - **A [seek](crate::Seeker) or a reset outranks the position** until the sink has a newer one, also over
    ///   restarts and hand-overs.
    ///
    /// `claim` may be called again with the same epoch, and its future may be dropped. If it fails, or does not answer
    /// within 30 s, the stream yields [`KinesisError::Resume`], and the library asks again after a pause that doubles
    /// from 1 s to 30 s. [`start_at`](Self::start_at) would override the answer, so `subscribe` refuses the two
    /// together.
    pub fn resume_from<F, Fut, C, E>(mut self, claim: F) -> Self
    where
        F: Fn(ShardId, u64) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<C, E>> + Send + 'static,
        C: Into<SinkClaim>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        self.settings.resume_from = Some(ResumeFrom::new(claim));
        self.settings.position_sink = PositionSink::User;
        self
    }

    /// Lets an exactly-once sink continue at the checkpoints of this consumer, in the shards where it has no position.
    /// By default such a shard begins at the [`initial_position`](Self::initial_position), with a warning.
    ///
    /// Use this setting to migrate an at-least-once consumer to `PostgresSink`, an `Archive` or
    /// [`resume_from`](Self::resume_from), under the same consumer name and lease store. The sink continues after the
    /// last record that the checkpoint covers, also inside an aggregated record. Without such a sink, the setting has
    /// no effect.
    ///
    /// ```
    /// # use kinesis_stream::prelude::*;
    /// let orders = KinesisStream::new("orders").initial_position(KinesisPosition::horizon()).adopt_checkpoints();
    /// ```
    ///
    /// Stop the old instances first: the sink repeats what one of them writes after taking a shard back. Remove the
    /// setting at the next deploy. If the sink is later emptied, or restored from before the migration, the
    /// subscription ends with [`Invalid`](KinesisError::Invalid), because the checkpoints would skip records.
    pub fn adopt_checkpoints(mut self) -> Self {
        self.settings.new_sink = NewSinkStart::AdoptCheckpoints;
        self
    }

    /// `resume_from` for a sink of the library.
    pub(crate) fn resume_from_built_in(
        mut self,
        store: impl crate::position::resume::ProgressStore + 'static,
        sink: crate::config::position_sink::BuiltInSink,
    ) -> Self {
        self.settings.resume_from = Some(ResumeFrom(Arc::new(store)));
        self.settings.position_sink = PositionSink::BuiltIn(sink);
        self
    }

    /// Creates the stream if it does not exist, with this number of shards in provisioned mode: at least 1. Not set by
    /// default, because a mistyped name should be an error. `subscribe` then waits up to a minute until the stream is
    /// active. The credentials need `kinesis:CreateStream`. The stream must be given by its name, not by its ARN.
    pub fn create_if_missing(mut self, shards: u32) -> Self {
        self.settings.create_if_missing = Some(shards);
        self
    }

    /// Delivers the user records of aggregated records, for streams to which the Kinesis Producer Library (KPL) writes.
    /// [`reliable`](Self::reliable) sets it. Without it, the stream yields [`KinesisError::AggregatedRecord`] for each
    /// aggregated record, because a consumer that does not expect them would handle several records as one.
    ///
    /// Each user record is a [`Delivery`](crate::Delivery) of its own. It has its own partition key,
    /// [`explicit_hash_key`](crate::Delivery::explicit_hash_key) and
    /// [`sub_sequence_number`](crate::Delivery::sub_sequence_number). You settle it separately, and it is redelivered,
    /// counted and written to the dead-letter stream separately. After a restart in the middle of an aggregated record,
    /// no user record comes again that the checkpoint covers. Plain records are delivered as ever.
    ///
    /// If a user record refers to a key that its aggregated record lacks, nobody can tell whose it is. The stream then
    /// yields [`KinesisError::AggregatedRecord`] with all bytes, or makes a [dead letter](Self::dead_letter) of them,
    /// and delivers no part of the record.
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let clicks = KinesisStream::new("clicks").deaggregate();
    /// # let _ = clicks;
    /// ```
    pub fn deaggregate(mut self) -> Self {
        if self.settings.aggregates == AggregateMode::YieldError {
            self.settings.aggregates = AggregateMode::Deliver;
        }
        self
    }

    /// Like [`deaggregate`](Self::deaggregate), and discards every user record whose hash key belongs to another shard.
    /// Off by default. **Use it only if nothing but the KPL writes to the stream;** otherwise it loses records.
    ///
    /// After a split or merge, the KPL may put an aggregated record into a shard that does not own all its hash keys.
    /// It then sends those user records again, to the right shard, so a consumer gets them twice. This setting removes
    /// the copies in the wrong shard. Other aggregators, such as `aws-kinesis-agg`, mix all hash keys in one record and
    /// send nothing again.
    ///
    /// A stream whose record distribution strategy is `AUTO` ignores hash keys. The subscription checks that before it
    /// discards, and discards nothing once it has seen it. **After a switch back it cannot tell:** use `deaggregate`
    /// until the records that were written under `AUTO` have expired.
    ///
    /// [`ShardStats::foreign_hash_keys`](crate::ShardStats::foreign_hash_keys) counts the discarded user records.
    pub fn discard_foreign_hash_keys(mut self) -> Self {
        self.settings.aggregates = AggregateMode::DiscardForeign;
        self
    }

    /// Treats ten different records that fail in a row, with no success between them, as an outage of your sink: a
    /// circuit breaker for handlers that cannot tell an outage from a poison record. [`reliable`](Self::reliable) sets
    /// it. With [`new`](Self::new), set it together with [`max_attempts`](Self::max_attempts), unless your handler
    /// calls [`unavailable`](crate::Delivery::unavailable).
    ///
    /// During an outage, failures spend no attempts and only probes are delivered, at least every 4 s: up to 64 failed
    /// or new records, in turns. A probe that succeeds ends it. Records that still fail then are poison, and spend
    /// their attempts.
    ///
    /// While fewer than ten records have failed, as on a nearly idle stream, a record keeps its last attempt until
    /// the same function succeeds in a call that began after its first failure, or until no record has begun to fail
    /// for twice the longest pause of [`retry_backoff`](Self::retry_backoff): 2 minutes by default. A warning says so,
    /// and the record is retried after growing pauses meanwhile.
    ///
    /// Under `reliable`, that grace period also limits an outage for the records that block a closed shard or the end
    /// of a bounded read, since no later record could end the outage. They then use their attempts.
    ///
    /// ```
    /// let quakes = kinesis_stream::KinesisStream::new("quakes");
    /// let quakes = quakes.max_attempts(5).dead_letter("quakes-dead").pause_on_outage();
    /// ```
    pub fn pause_on_outage(mut self) -> Self {
        self.settings.pause_on_outage = true;
        self
    }

    /// Ends the subscription once a shard has given up this many records in a run, and leaves the others unsettled: at
    /// least 20. Off by default, so that the consumer goes on, and only its log and health report the run.
    ///
    /// A run means that nearly all records are rejected or spend their attempts. That is more often a mistake in the
    /// program, or a changed schema, than bad data. The stream ends with [`KinesisError::Invalid`], which has the last
    /// reason. Running calls may finish within the [`drain_timeout`](Self::drain_timeout).
    ///
    /// A restart may stop at the same run, and write its dead letters again. If the records really are bad, raise the
    /// setting until they have passed. An exactly-once sink reads all behind its position again, so do not redrive the
    /// dead letters of the run there.
    ///
    /// With a [`resume_from`](Self::resume_from) of your own, delivery pauses first, until the dead letters of the run
    /// are written.
    ///
    /// ```
    /// let orders = kinesis_stream::KinesisStream::new("orders");
    /// let orders = orders.dead_letter("orders-dead").stop_after_rejections(100);
    /// ```
    pub fn stop_after_rejections(mut self, records: u32) -> Self {
        self.settings.retries.stop_after_rejections = Some(records);
        self
    }

    /// Ends the stream once everything that is there was read: for replays, backfills and tests. By default the stream
    /// does not end.
    ///
    /// A shard is done once the service says that it was read up to its tip
    /// ([`MillisBehindLatest`](https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html) is 0). A
    /// shard that was read to its end is followed by its children. Records that arrive later are not read. The stream
    /// ends once all of this holds:
    ///
    /// - all shards that this instance reads are done; it does not wait for the shards of other instances, once it has
    ///   seen that these are alive;
    /// - all their records were handed out, also those that are redelivered;
    /// - no handler of [`process`](crate::Batches::process) or
    ///   [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) is at work;
    /// - all [dead letters](Self::dead_letter) are written;
    /// - all deliveries are settled, or none was for 4 s, as in a pipeline that holds them until the stream ends.
    ///
    /// The subscription then [closes](crate::Closer::close): deliveries in flight can be settled for the
    /// [`drain_timeout`](Self::drain_timeout). [`CloseReport::is_complete`](crate::CloseReport::is_complete) says
    /// whether all were. A consumer that is slower than its producer never reaches the tip: use
    /// [`stop_at`](Self::stop_at) with a time.
    ///
    /// Settle as you go. The children of a shard begin once all its records are settled, so a program that collects all
    /// deliveries before it settles any blocks if the stream was resharded.
    pub fn stop_at_tip(self) -> Self {
        self.stop_at(KinesisPosition::latest())
    }

    /// Ends the stream once everything before this position was read: a bounded replay or backfill. By default the
    /// stream does not end. Of several calls, also of [`stop_at_tip`](Self::stop_at_tip), the last one counts.
    ///
    /// | position | each shard is read |
    /// |---|---|
    /// | a time | up to the first record that arrived at or after it |
    /// | [`sequence`](KinesisPosition::sequence), [`after`](KinesisPosition::after) | up to that record or behind it; other shards up to their tip |
    /// | [`latest`](KinesisPosition::latest) | up to its tip, as with [`stop_at_tip`](Self::stop_at_tip) |
    ///
    /// Closed shards and their children are read, too, as far as they lie before the position. A time may lie in the
    /// future: the stream ends a second after the service's clock has reached it. A replay up to a time and another one
    /// that starts at that time have no record in common and leave none out. An aggregated record is read whole or not
    /// at all.
    ///
    /// The subscription then closes as with `stop_at_tip`, and [`CloseReport::read`](crate::CloseReport::read) says up
    /// to where each shard was read. Give a replay its own [`consumer`](Self::consumer), so that it runs beside a live
    /// one:
    ///
    /// ```
    /// # use kinesis_stream::{KinesisError, KinesisPosition, KinesisStream};
    /// // Continues where it stopped if it is started again.
    /// let backfill = KinesisStream::new("quakes")
    ///     .consumer("backfill-may")
    ///     .initial_position("2026-05-01T00:00:00Z".parse()?)
    ///     .stop_at("2026-06-01T00:00:00Z".parse()?);
    /// # let _ = backfill;
    /// # Ok::<(), KinesisError>(())
    /// ```
    pub fn stop_at(mut self, position: KinesisPosition) -> Self {
        self.settings.stop_at = Some(position);
        self.settings.must_reach_stop = true;
        self
    }

    /// What dropping a delivery without settling it means. The default is [`OnDrop::Redeliver`], because reading a
    /// record twice is better than losing it to an early `?`.
    pub fn on_drop(mut self, on_drop: OnDrop) -> Self {
        self.settings.on_drop = on_drop;
        self
    }

    /// Makes dropping a delivery acknowledge it: short for `on_drop(OnDrop::Ack)`. This also acknowledges the
    /// deliveries that an early `?`, `take_while` or a cancelled future drops: see `docs/cookbook.md`.
    pub fn ack_on_drop(self) -> Self {
        self.on_drop(OnDrop::Ack)
    }

    /// The shortest and the longest pause before a record that was nacked is redelivered. The pause doubles with every
    /// attempt. Both are from 1 ms to 24 h; the default is 1 s to 1 min. A second is short enough for failures that
    /// pass, and a minute keeps a failure that does not pass to one attempt a minute.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use kinesis_stream::KinesisStream;
    /// let quakes = KinesisStream::new("quakes").retry_backoff(Duration::from_millis(200)..=Duration::from_secs(10));
    /// # let _ = quakes;
    /// ```
    pub fn retry_backoff(mut self, pauses: RangeInclusive<Duration>) -> Self {
        (self.settings.retries.initial_backoff, self.settings.retries.max_backoff) = pauses.into_inner();
        self
    }

    /// The most attempts of a record: at least 1. Under [`reliable`](Self::reliable) with dead letters, the default is
    /// 5, and `u32::MAX` lifts that limit. Otherwise there is no limit by default, because a record that is given up is
    /// a decision for you to make.
    ///
    /// A record can be delivered more often than this, because a failure during an outage spends no attempt: see
    /// [`unavailable`](crate::Delivery::unavailable). With [`pause_on_outage`](Self::pause_on_outage), the last attempt
    /// is also repeated until something shows that the sink works, for up to 2 minutes by default.
    /// [`attempt`](crate::Delivery::attempt) stays the same meanwhile.
    ///
    /// The attempts of a record are spent once it was nacked this often, by [`nack`](crate::Delivery::nack) or by a
    /// drop that redelivers. [`reject`](crate::Delivery::reject) spends them at once, also without a limit. It then
    /// goes to the [`dead_letter`](Self::dead_letter) stream. Without one, the stream yields
    /// [`KinesisError::AttemptsSpent`], which carries the record. That error is of the class
    /// [`Record`](crate::ErrorClass::Record), so it ends a `try_` pipeline unless the pipeline matches on it.
    ///
    /// [`attempt`](crate::Delivery::attempt) counts the attempts: in this process, under this lease. Attempts start at
    /// 1 again after a restart, after the shard passed to another instance and after a [seek](crate::Seeker), also for
    /// a record whose attempts were spent but that was not yet written or handed out. Two more cases spend no attempt:
    /// a record that waited in [`buffer_by_key`](crate::DeliveryStreamExt::buffer_by_key) or in an unfinished batch and
    /// was dropped there, and a record that is nacked after the subscription closes or was dropped. The next start
    /// delivers the latter again, whatever its attempts.
    ///
    /// The limit on attempts therefore does not stop a record that kills the process: the record is redelivered after
    /// every restart. Only the handler can stop such a record.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.settings.retries.max_attempts = Some(attempts);
        self
    }

    /// The stream that gets the records whose attempts are spent, as dead letters. Not set by default. It must be
    /// another stream than this one. If it does not exist, `subscribe` fails with [`KinesisError::DeadLetterStream`],
    /// unless [`dead_letter_if_missing`](Self::dead_letter_if_missing) creates it. The credentials need
    /// `kinesis:PutRecord` on it, and for this check `kinesis:DescribeStreamSummary`. Without the second permission,
    /// `subscribe` logs a warning and starts without the check.
    ///
    /// Attempts are spent by [`reject`](crate::Delivery::reject), or at [`max_attempts`](Self::max_attempts), which is
    /// 5 under [`reliable`](Self::reliable). With [`new`](Self::new) and no `max_attempts`, the stream gets rejected
    /// records only.
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead");
    /// # let _ = quakes;
    /// ```
    ///
    /// A [`DeadLetter`] holds the record as it was read, where it stood, and why it was given up. It
    /// has the partition key of the record (its sequence number if it had none). It is one JSON object, unless
    /// [`dead_letter_format`](Self::dead_letter_format) says otherwise.
    ///
    /// A task of the library writes the dead letters, whether or not you poll the subscription, and settles a record
    /// only after its dead letter is written. Until then the record holds the checkpoint and the end of its shard; the
    /// other records of the shard continue, up to [`max_in_flight`](Self::max_in_flight). A failed write makes the
    /// stream yield [`KinesisError::DeadLetter`]. The library retries it after 1 s, doubling to 1 min, or after 1 min
    /// at once if the stream does not exist or denies the write. If what is added makes a letter too large for its
    /// stream, it is written [without the payload](DeadLetter::has_payload).
    ///
    /// Closing and handing a shard over wait for a write that is under way, as for any delivery. A record that still
    /// waits to be written stays unsettled; the instance that reads the shard next delivers it again, with its attempts
    /// counted from 1. So a record can have two dead letters: if a write succeeded but its response was lost, or if the
    /// shard passed to another instance before a checkpoint covered the record.
    pub fn dead_letter(mut self, stream: impl Into<Arc<str>>) -> Self {
        self.settings.retries.dead_letter = Some(stream.into());
        self
    }

    /// Stores dead letters with a function of yours: in a table, a queue or a file. Not set by default. It takes the
    /// place of a [`dead_letter`](Self::dead_letter) stream, and gets the same records. `subscribe` fails with
    /// [`KinesisError::Invalid`] if both are set.
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let quakes = KinesisStream::new("quakes").dead_letter_with(async |letter| {
    ///     let record = letter.record();
    ///     let path = format!("dead/{}-{}", record.shard(), record.extended_sequence_number());
    ///     tokio::fs::write(path, record.payload()).await
    /// });
    /// # let _ = quakes;
    /// ```
    ///
    /// A task of the library makes up to 16 calls at a time, in no promised order, and settles a record once its call
    /// has returned `Ok`. It may pass a record twice, so make the write idempotent. `docs/failures.md` has a recipe
    /// for a table.
    ///
    /// If a call fails or takes 30 s, the stream yields [`KinesisError::DeadLetterFunction`], and the library retries
    /// after 1 s, doubling to 1 min, without a limit. To discard a letter, return `Ok`. With
    /// [`max_attempts`](Self::max_attempts), a panic is such a failure. Without it, or for the tenth record in a row, a
    /// panic ends the subscription with [`KinesisError::Interrupted`], and leaves the record unsettled.
    ///
    /// # Cancel safety
    ///
    /// The future of a call is dropped after 30 s, and when the subscription has ended. Closing waits for it up to the
    /// [`drain_timeout`](Self::drain_timeout).
    pub fn dead_letter_with<F, Fut, E>(mut self, write: F) -> Self
    where
        F: Fn(DeadLetter) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>> + 'static,
    {
        self.settings.retries.dead_letter_with = Some(DeadLetterFunction::new(write));
        self
    }

    /// Creates the [`dead_letter`](Self::dead_letter) stream if it does not exist, with this number of shards in
    /// provisioned mode: at least 1. Not set by default, because a mistyped name should be an error. `subscribe` waits
    /// up to a minute until the stream is active. Instances that start together create one stream. The credentials need
    /// `kinesis:CreateStream`. The stream gets the maximum record size of the stream that is read, but is never
    /// encrypted: for encryption, create it yourself.
    ///
    /// One shard takes a thousand dead letters or 1 MiB a second. A new stream keeps records for 24 hours; raise its
    /// retention if nobody looks at dead letters every day.
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead").dead_letter_if_missing(1);
    /// # let _ = quakes;
    /// ```
    pub fn dead_letter_if_missing(mut self, shards: u32) -> Self {
        self.settings.retries.create_dead_letter = Some(shards);
        self
    }

    /// How dead letters are written. The default is [`DeadLetterFormat::Json`], because people have to read them, with
    /// the tools at hand.
    pub fn dead_letter_format(mut self, format: DeadLetterFormat) -> Self {
        self.settings.retries.format = format;
        self
    }

    /// Does not deliver records that are older than this: 1 s to 365 days. There is no limit by default.
    ///
    /// Use it where an old record is worth nothing or does harm: an alert of yesterday, a price of an hour ago. A
    /// consumer that was away then catches up without working through what it missed. What happens to old records says
    /// [`too_old`](Self::too_old).
    ///
    /// The age of a record is the time since the service received it, by the service's clock
    /// ([`arrived_at`](crate::Delivery::arrived_at)). The library looks at it when it hands the record out, also for a
    /// redelivery, and passes a record over only if it is certainly too old. The service does not promise exact times,
    /// so a limit of a few seconds is not exact, either. A record whose arrival is not known is delivered.
    ///
    /// An old record is settled in its place in the order: the checkpoint passes it together with the records before
    /// it. [`ShardStats::too_old`](crate::ShardStats::too_old) counts them, and one warning tells of the first.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use kinesis_stream::{KinesisStream, TooOld};
    /// let alerts = KinesisStream::new("alerts").max_age(Duration::from_secs(900)).too_old(TooOld::Skip);
    /// # let _ = alerts;
    /// ```
    pub fn max_age(mut self, age: Duration) -> Self {
        self.settings.max_age.limit = Some(age);
        self
    }

    /// What happens to records that are older than [`max_age`](Self::max_age). By default they go to the
    /// [`dead_letter`](Self::dead_letter) stream if one is set, and are passed over otherwise.
    ///
    /// Dead letters are written one by one, and hold the checkpoint until then. Choose [`TooOld::Skip`] if a consumer
    /// can have missed very many records.
    pub fn too_old(mut self, becomes: TooOld) -> Self {
        self.settings.max_age.too_old = Some(becomes);
        self
    }

    /// Reads by [enhanced fan-out]: the service pushes records to this consumer, instead of being polled. Not set by
    /// default, because it costs extra.
    ///
    /// - **Latency:** about 70 ms from the put to the delivery, where polling takes most of a
    ///   [`poll_interval`](Self::poll_interval).
    /// - **Throughput:** 2 MiB a second of each shard for this consumer alone. Polling consumers share 2 MiB and five
    ///   reads a second.
    /// - **Cost:** each consumer is billed for each hour of each shard, and for each GiB
    ///   ([pricing](https://aws.amazon.com/kinesis/data-streams/pricing/)). A stream has at most 20 consumers.
    ///
    /// Everything else is as with polling: order, leases, checkpoints, resharding and back pressure. Instances that
    /// poll and instances that do not can share one consumer name and its leases, so a deploy can change this setting
    /// instance by instance.
    ///
    /// `subscribe` registers the consumer if it is missing and waits until it is active. The settings
    /// [`poll_interval`](Self::poll_interval), [`read_limit`](Self::read_limit) and
    /// [`reads_per_second`](Self::reads_per_second) have no effect. Each shard has a connection of its own, which holds
    /// up to 2 MiB of records that are not taken yet, besides [`max_buffered_bytes`](Self::max_buffered_bytes).
    ///
    /// The credentials need `kinesis:SubscribeToShard` and `kinesis:DescribeStreamConsumer` on the consumer, and
    /// `kinesis:RegisterStreamConsumer` on the stream.
    ///
    /// ```
    /// use kinesis_stream::{FanOut, KinesisStream};
    ///
    /// let quakes = KinesisStream::new("quakes").fan_out(FanOut::registered("quake-alerts"));
    /// # let _ = quakes;
    /// ```
    ///
    /// [enhanced fan-out]: https://docs.aws.amazon.com/streams/latest/dev/enhanced-consumers.html
    pub fn fan_out(mut self, fan_out: FanOut) -> Self {
        self.settings.fan_out = Some(fan_out);
        self
    }

    /// The pause after an empty read and after a throttled one: 1 ms to 4 min, 1 s by default. After the last available
    /// records the next read waits for half of it. A shard that lags is polled back to back. The limit is 4 min because
    /// a shard iterator expires after five.
    ///
    /// This pause is most of the latency, and a shorter one costs reads. A shard allows five reads a second, shared by
    /// *all* polling consumers of the stream, whatever library they use. A consumer reads a quiet shard once in an
    /// interval, and a shard with steady records twice, up to [`reads_per_second`](Self::reads_per_second). So `k`
    /// consumers at 200 ms want `5 k` reads a second, and two of them are already throttled. That is why the default is
    /// 1 s: it leaves room for other consumers.
    ///
    /// Below 200 ms a quiet shard spends its five reads early in a second and waits for the rest of it. Use such
    /// intervals only with servers that allow [more reads](Self::reads_per_second). `docs/performance.md` has measured
    /// latencies.
    ///
    /// All consumers also share the 2 MiB a second that a shard can be read at. If a shard is written at its limit of 1
    /// MiB a second, two consumers can read it.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.settings.poll_interval = interval;
        self
    }

    /// The number of records that each read asks for: 1 to 10,000.
    ///
    /// By default, a shard that keeps up asks for 1,000. A shard that lags asks for as many as make a page of about
    /// 1 MiB, up to 10,000, so that it catches up at its quota whatever the size of its records. Such pages shrink
    /// while many shards wait for a slow sink. A limit that you set turns this off.
    ///
    /// [`batches`](crate::Subscription::batches) ask for their size instead, unless they [keep this
    /// limit](crate::Batches::keep_read_limit). After a read that timed out, the next one asks for half as many.
    pub fn read_limit(mut self, records: u32) -> Self {
        self.settings.read_limit = Some(records);
        self
    }

    /// The most reads of one shard in any second: at least 1, by default the 5 that the service allows
    /// ([limits](https://docs.aws.amazon.com/streams/latest/dev/service-sizes-and-limits.html)). Lower it if other
    /// consumers read the stream, too: a read of a shard that lags then grows only to a fifth of 2 MiB, or to the
    /// records that keep up with 1,000 a second if those are more. Raise it for a local server; the 2 MiB a second at
    /// which a shard is read grow with it.
    pub fn reads_per_second(mut self, reads: u32) -> Self {
        self.settings.reads_per_second = reads;
        self
    }

    /// The most unsettled deliveries of one shard: at least 1, 10,000 by default. A shard at the bound
    /// stops reading; the other shards continue. Settled
    /// deliveries behind an unsettled one are bounded as well: by 100,000 records from the oldest unsettled one.
    ///
    /// A pipeline that collects more deliveries than this before it settles any of them blocks without an end.
    /// [`batches`](crate::Subscription::batches) do not block, because a batch goes out after a time; they need a bound
    /// of at least twice their size.
    ///
    /// Each unsettled delivery takes memory besides its payload, partition key and headers: see `docs/performance.md`.
    pub fn max_in_flight(mut self, deliveries: usize) -> Self {
        self.settings.max_in_flight = deliveries;
        self
    }

    /// The most bytes of records that were read and not yet handed out, for the whole subscription: at least 1, by
    /// default 64 MiB, six pages of the largest size. Each record counts with its data, its partition key and 192 bytes
    /// for the rest of it, so that records without data count, too.
    /// [`SubscriptionStats::bytes_held`](crate::SubscriptionStats::bytes_held) shows the current value. At the bound no
    /// read starts, for any number of shards, until something was handed out.
    ///
    /// A read starts once there is room for the bytes that it may bring:
    ///
    /// - For a shard at its tip: as much as its last read brought, plus 1.2 MiB for each second since then, which
    ///   is as much as a shard accepts: 1 MiB, as 1,000 records. It is less if reads of such shards brought less within
    ///   the last five seconds: a 64th part if all are idle.
    /// - For a shard that lags: as much as the records that it asks for take, at the size of its last ones.
    /// - For a shard that was not read yet: a third of the bound and at most 10.2 MiB, until the first such reads have
    ///   shown what they bring. Each small one lowers this, down to 1 MiB.
    ///
    /// The pages of shards that are paused, or wait for the sink, count too. Three things exceed the bound: bytes that
    /// a read brings beyond its reservation, reads that take longer than five seconds, and pages that have not moved
    /// for a second. Other shards are then read beyond the bound, so that a stalled shard does not stop them. That
    /// second doubles with each 8 MiB beyond the bound, up to five minutes. A page that is larger than the bound is
    /// still read. A small bound makes shards wait for each other.
    ///
    /// Records that wait in a batch, behind their key, for a call, for a redelivery or for a dead letter have a
    /// separate bound of the same size. A shard that holds its share of that delivers no new records until fewer wait,
    /// and its unfinished batches go out. The other shards continue, so several together may reach twice the bound.
    ///
    /// The process needs more memory than this, for example to parse pages: see `docs/performance.md`.
    pub fn max_buffered_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_buffered_bytes = bytes;
        self
    }

    /// The longest time until the checkpoint of an acknowledged record is stored: 1 ms to 24 h, 1 s by default. After a
    /// crash, records that were acknowledged within that time are redelivered, and those behind an unsettled one
    /// unless you [`remember_acks`](Self::remember_acks). [`commit`](crate::Delivery::commit) does not wait for it.
    ///
    /// A busy shard costs one write on the lease store in each interval: 60 a minute by default, and no renewals on
    /// top. An interval twice as long costs half as many writes. If it is longer than
    /// [`renew_interval`](Self::renew_interval), renewals come in between.
    pub fn checkpoint_interval(mut self, interval: Duration) -> Self {
        self.settings.checkpoint_interval = interval;
        self
    }

    /// Stores which records after the checkpoint are settled, so that the next reader of the shard does not deliver
    /// them again. Off by default: one record that waits for a retry then makes a deploy repeat all records after it.
    ///
    /// With it, a close or a hand-over repeats no settled record, and a crash repeats those of about one
    /// [`checkpoint_interval`](Self::checkpoint_interval). This is not exactly once. Settled records also repeat:
    ///
    /// - if they do not fit into the lease row: behind about 900 gaps of unsettled records, or 90 after a crash;
    /// - behind the first record of an open [`AckSet`](crate::AckSet) or fold, and behind a record that is given up
    ///   without a written dead letter;
    /// - after a seek, a `reset` or `release` by the tool, an expiry, a change of [`deaggregate`](Self::deaggregate),
    ///   or an owner without this setting;
    /// - under [`ack_on_drop`](Self::ack_on_drop), after a rewind, or if the subscription is dropped before its end;
    /// - if a [`stop_at`](Self::stop_at) lies among them, or if [`pause_on_outage`](Self::pause_on_outage) needs them
    ///   to tell poison from an outage, as when a record of a quiet stream still fails after ten seconds.
    ///
    /// An unsettled record comes after newer records of its key, which do not come again. So it can overwrite a newer
    /// value, unless the last owner kept the order of keys.
    ///
    /// Leave it off if you rely on one unsettled delivery to make the later ones come again: every ack is final, also
    /// that of a cancelled future under [`ack_on_drop`](Self::ack_on_drop). The setting has no effect under
    /// [`resume_from`](Self::resume_from) and the built-in sinks. A shard whose checkpoint stands still while acks go
    /// on costs as many writes as a busy one. A lease store of your own must keep a longer
    /// [`QuietMark`](crate::QuietMark::as_str), which `contract::run_long_mark` tests.
    ///
    /// ```
    /// # use kinesis_stream::KinesisStream;
    /// let quakes = KinesisStream::new("quakes").remember_acks();
    /// # let _ = quakes;
    /// ```
    pub fn remember_acks(mut self) -> Self {
        self.settings.remember_acks = true;
        self
    }

    /// The least time between two checkpoints of a shard: at most 24 h, zero by default. The commits of that time share
    /// one write, so a [`commit`](crate::Delivery::commit) waits up to this long. It also applies to acknowledged
    /// records if it is longer than the [`checkpoint_interval`](Self::checkpoint_interval). A close, a hand-over, a
    /// seek and the end of a shard do not wait for it.
    ///
    /// Without it, a handler that commits each record writes as fast as the lease store answers, which can cost more
    /// than the shard. Prefer [`ack`](crate::Delivery::ack) where nothing has to wait for the checkpoint.
    ///
    /// ```
    /// # use std::time::Duration;
    /// let quakes = kinesis_stream::KinesisStream::new("quakes").min_commit_interval(Duration::from_millis(500));
    /// ```
    pub fn min_commit_interval(mut self, interval: Duration) -> Self {
        self.settings.min_commit_interval = interval;
        self
    }

    /// How long closing waits for deliveries in flight: at most 24 h, 20 s by default; zero does not wait. The steps
    /// and sinks of the library cancel calls that run longer. The whole close takes at most 5 s more, so the default
    /// fits into the 30 s after which Kubernetes and ECS kill a process.
    ///
    /// Deliveries stay valid for this time as well if another instance asked for their shard, or if its reader gave up.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.settings.drain_timeout = timeout;
        self
    }

    /// How long a lease is valid without a renewal: at least three times [`renew_interval`](Self::renew_interval), at
    /// most 72 h, 10 s by default. Where instances differ, the longer value counts. After a crash, another instance
    /// takes the shards over this much later. An instance that cannot reach the store for this long stops handing out
    /// records. A shorter time takes over sooner and tolerates shorter outages of the store. It does not change how
    /// often the store is written to; that is `renew_interval`.
    pub fn lease_ttl(mut self, ttl: Duration) -> Self {
        self.settings.lease_ttl = ttl;
        self
    }

    /// How often this instance renews its leases and reads those of others: 10 ms to 24 h, 3 s by default, so that two
    /// renewals can fail before a lease expires. It is also the timeout of a single call on the lease store. On
    /// DynamoDB it must exceed two round trips, or one lost response can stop a shard.
    ///
    /// In each interval every idle shard costs one write on the lease store, 20 a minute by default, and every instance
    /// costs one read of all leases of the stream. With many shards this is most of what a store costs: see
    /// `docs/cost.md`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use kinesis_stream::KinesisStream;
    /// let quakes =
    ///     KinesisStream::new("quakes").renew_interval(Duration::from_secs(15)).lease_ttl(Duration::from_secs(45));
    /// # let _ = quakes;
    /// ```
    pub fn renew_interval(mut self, interval: Duration) -> Self {
        self.settings.renew_interval = interval;
        self
    }

    /// How often this instance lists the shards of the stream: 10 ms to 24 h, 10 s by default. It bounds how late a
    /// shard is found after a split or merge elsewhere. The children of a shard that this instance reads to its end do
    /// not wait for a listing.
    pub fn list_interval(mut self, interval: Duration) -> Self {
        self.settings.list_interval = interval;
        self
    }

    /// The most shards that this instance reads at the same time: at least 1, without a limit by default. If no
    /// instance has room for a shard, no instance reads it:
    /// [`SubscriptionStats::unowned`](crate::SubscriptionStats::unowned) counts these shards, and a warning is logged.
    ///
    /// A shard without room still gets its lease row, so under [`latest`](KinesisPosition::latest) it begins at the
    /// first start of the consumer, whichever instance reads it later.
    pub fn max_leases(mut self, shards: usize) -> Self {
        self.settings.max_leases = shards;
        self
    }

    /// Shares the shards among the instances by their throughput instead of their number. Off by default.
    ///
    /// The [weight](crate::Lease::weight) of a shard is the bytes a second that were read in about the last ten
    /// [renewal intervals](Self::renew_interval). Renewals and checkpoints store it, so it costs no write. An instance
    /// asks for a shard if its owner has 20 % more load than the instance would have with the shard, and that has
    /// lasted for twenty intervals or an instance has just joined or left. The loads of all streams of the consumer add
    /// up.
    ///
    /// Shards are counted as before while one of their owners lacks this setting, and on a store that keeps no weights,
    /// such as a file.
    ///
    /// ```
    /// use kinesis_stream::KinesisStream;
    ///
    /// let orders = KinesisStream::new("orders").balance_by_throughput();
    /// # let _ = orders;
    /// ```
    pub fn balance_by_throughput(mut self) -> Self {
        self.settings.balance_by_throughput = true;
        self
    }

    /// How long a failure that only a person can end stays a [`Transient`](crate::ErrorClass::Transient) error: 1 s to
    /// 24 h, 2 min by default. Such failures are a missing permission, a missing lease table or dead-letter stream, a
    /// table with another key, and a KMS key that cannot be used. After that the stream yields one
    /// [`KinesisError::Lasting`] per patience, which also a [tolerant](crate::Subscription::tolerant) pipeline gets.
    /// The library keeps trying. Two minutes are longer than a new permission or table takes to be seen everywhere.
    ///
    /// The patience also limits how long a [resequencer](crate::DeliveryStreamExt::resequence) waits for one record
    /// while the shard is at a bound or at its end, though to no less than 10 s. Then the subscription ends with
    /// [`KinesisError::Invalid`].
    pub fn patience(mut self, patience: Duration) -> Self {
        self.settings.patience = patience;
        self
    }

    /// The consumer, if the descriptor names one.
    pub(crate) fn named_consumer(&self) -> Option<&Arc<str>> {
        self.consumer.as_ref()
    }

    /// The name or the ARN, unchecked.
    #[cfg(feature = "object-store")]
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// The name and the settings, if each of them is within its limits. Fills in the defaults that depend on other
    /// settings.
    pub(crate) fn into_validated(mut self) -> Result<(String, Settings), KinesisError> {
        if self.settings.is_reliable && self.settings.retries.has_dead_letters() {
            self.settings.retries.max_attempts.get_or_insert(RELIABLE_MAX_ATTEMPTS);
        }
        check_stream(&self.name)?;
        check_name("consumer", self.consumer.as_deref().unwrap_or("default"))?;
        let settings = &self.settings;
        settings.start_at.as_ref().map_or(Ok(()), |position| position.check("start_at"))?;
        settings.initial_position.as_ref().map_or(Ok(()), |position| position.check("initial_position"))?;
        settings.stop_at.as_ref().map_or(Ok(()), |position| position.check("stop_at"))?;
        if settings.stop_at == Some(KinesisPosition::horizon()) {
            let problem =
                "expected a time, a record or latest(); given: horizon, before which there is nothing to read";
            return Err(KinesisError::invalid("stop_at", problem));
        }
        if settings.start_at.is_some() && settings.resume_from.is_some() {
            let problem = "resume_from says where to resume, and start_at would override it at every start; use \
                           initial_position for a new sink; given: both";
            return Err(KinesisError::invalid("start_at", problem));
        }
        if settings.create_if_missing == Some(0) {
            return Err(KinesisError::invalid("create_if_missing", "expected at least 1 shard; given: 0"));
        }
        check_creatable("create_if_missing", settings.create_if_missing, &self.name)?;
        if let Some(fan_out) = &settings.fan_out {
            fan_out.check(&self.name)?;
        }
        check_range("read_limit", settings.read_limit.unwrap_or(1), 1, MAX_READ_RECORDS)?;
        check_range("reads_per_second", settings.reads_per_second, 1, u32::MAX)?;
        check_range("max_in_flight", settings.max_in_flight, 1, usize::MAX)?;
        check_range("max_buffered_bytes", settings.max_buffered_bytes, 1, usize::MAX)?;
        check_range("max_leases", settings.max_leases, 1, usize::MAX)?;
        let (min_duration, max_duration) = (Duration::from_millis(1), Duration::from_hours(24));
        let min_interval = Duration::from_millis(10);
        check_range("poll_interval", settings.poll_interval, min_duration, MAX_POLL_INTERVAL)?;
        check_range("checkpoint_interval", settings.checkpoint_interval, min_duration, max_duration)?;
        check_range("min_commit_interval", settings.min_commit_interval, Duration::ZERO, max_duration)?;
        check_range("drain_timeout", settings.drain_timeout, Duration::ZERO, max_duration)?;
        check_range("renew_interval", settings.renew_interval, min_interval, max_duration)?;
        check_range("list_interval", settings.list_interval, min_interval, max_duration)?;
        check_range("lease_ttl", settings.lease_ttl, settings.renew_interval * 3, max_duration * 3)?;
        check_range("patience", settings.patience, Duration::from_secs(1), max_duration)?;
        self.check_retries(min_duration, max_duration)?;
        settings.max_age.check(settings.retries.has_dead_letters())?;
        Ok((self.name, self.settings))
    }

    fn check_retries(&self, min_duration: Duration, max_duration: Duration) -> Result<(), KinesisError> {
        let retries = &self.settings.retries;
        check_range("retry_backoff", retries.initial_backoff, min_duration, max_duration)?;
        check_range("retry_backoff", retries.max_backoff, retries.initial_backoff, max_duration)?;
        check_range("max_attempts", retries.max_attempts.unwrap_or(1), 1, u32::MAX)?;
        check_range(
            "stop_after_rejections",
            retries.stop_after_rejections.unwrap_or(MIN_REJECTION_RUN),
            MIN_REJECTION_RUN,
            u32::MAX,
        )?;
        check_range("dead_letter_if_missing", retries.create_dead_letter.unwrap_or(1), 1, u32::MAX)?;
        let Some(dead_letter) = retries.dead_letter.as_deref() else {
            let alone = "it needs dead_letter, which names the stream; given: dead_letter_if_missing alone";
            let is_alone = retries.create_dead_letter.is_some();
            return if is_alone { Err(KinesisError::invalid("dead_letter_if_missing", alone)) } else { Ok(()) };
        };
        let invalid = |problem: String| KinesisError::invalid("dead_letter", problem);
        if retries.dead_letter_with.is_some() {
            return Err(invalid("expected either dead_letter or dead_letter_with; given: both".to_owned()));
        }
        check_stream(dead_letter).map_err(|error| invalid(error.to_string()))?;
        check_creatable("dead_letter_if_missing", retries.create_dead_letter, dead_letter)?;
        if dead_letter == self.name {
            return Err(invalid(format!("expected another stream than the one that is read; given: {dead_letter}")));
        }
        Ok(())
    }
}

/// Refuses to create a stream that is given by its ARN: CreateStream takes a name only, and creates the stream in the
/// account of the caller.
fn check_creatable(setting: &'static str, shards: Option<u32>, stream: &str) -> Result<(), KinesisError> {
    if shards.is_some() && is_arn(stream) {
        return Err(KinesisError::invalid(setting, format!("expected the name of the stream; given: {stream:?}")));
    }
    Ok(())
}

impl From<&str> for KinesisStream {
    fn from(name: &str) -> Self {
        Self::new(name)
    }
}

impl From<String> for KinesisStream {
    fn from(name: String) -> Self {
        Self::new(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARN: &str = "arn:aws:kinesis:eu-west-1:123456789012:stream/quakes";

    fn refusal(stream: KinesisStream) -> String {
        stream.into_validated().expect_err("the setting is refused").to_string()
    }

    // L4, S2
    #[test]
    fn a_setting_outside_of_its_limits_is_refused_with_the_limit_and_the_value() {
        let stream = || KinesisStream::new("s");
        let milli = Duration::from_millis(1);
        let table = vec![
            (KinesisStream::new(""), "stream name", "1 to 128", "0"),
            (KinesisStream::new("a b"), "stream name", "letters", "' '"),
            (stream().consumer(""), "consumer", "1 character", "0"),
            (stream().start_at(KinesisPosition::timestamp(1)), "start_at", "December 2013", "1"),
            (stream().initial_position(KinesisPosition::timestamp(0)), "initial_position", "horizon()", "1970-01-01"),
            (
                stream().start_at(KinesisPosition::horizon()).resume_from(async |_, _| Ok::<_, KinesisError>(None)),
                "start_at",
                "initial_position",
                "both",
            ),
            (stream().stop_at(KinesisPosition::horizon()), "stop_at", "expected a time, a record", "horizon"),
            (stream().stop_at(KinesisPosition::timestamp(1)), "stop_at", "December 2013", "1"),
            (stream().create_if_missing(0), "create_if_missing", "1 shard", "0"),
            (KinesisStream::new(ARN).create_if_missing(1), "create_if_missing", "the name", "arn:aws:"),
            (KinesisStream::new("arn:aws:kinesis"), "stream ARN", "stream/<name>; given", "arn:aws:kinesis"),
            (stream().dead_letter(ARN).dead_letter_if_missing(1), "dead_letter_if_missing", "the name", "arn:aws:"),
            (stream().read_limit(10_001), "read_limit", "10000", "10001"),
            (stream().read_limit(0), "read_limit", "1", "0"),
            (stream().reads_per_second(0), "reads_per_second", "1", "0"),
            (stream().max_in_flight(0), "max_in_flight", "1", "0"),
            (stream().max_buffered_bytes(0), "max_buffered_bytes", "1", "0"),
            (stream().max_leases(0), "max_leases", "1", "0"),
            (stream().retry_backoff(Duration::ZERO..=milli), "retry_backoff", "1ms", "0ns"),
            (stream().retry_backoff(milli..=Duration::MAX), "retry_backoff", "86400s", "18446744073709551615"),
            (stream().retry_backoff(milli * 2..=milli), "retry_backoff", "2ms", "1ms"),
            (stream().max_attempts(0), "max_attempts", "1", "0"),
            (stream().max_attempts(1).dead_letter("a b"), "dead_letter", "letters", "' '"),
            (stream().max_attempts(1).dead_letter("s"), "dead_letter", "another stream", "s"),
            (stream().dead_letter("dead").dead_letter_if_missing(0), "dead_letter_if_missing", "1", "0"),
            (stream().dead_letter("dead").dead_letter_with(async |_| Err("no")), "dead_letter", "either", "both"),
            (stream().dead_letter_if_missing(1), "dead_letter_if_missing", "needs dead_letter", "alone"),
            (stream().max_age(milli * 999), "max_age", "1s", "999ms"),
            (stream().max_age(Duration::MAX), "max_age", "31536000s", "18446744073709551615"),
            (stream().too_old(TooOld::Skip), "too_old", "expected max_age", "alone"),
            (
                stream().max_age(milli * 1_000).too_old(TooOld::DeadLetter),
                "too_old",
                "expected dead_letter",
                "without either",
            ),
            (stream().poll_interval(Duration::ZERO), "poll_interval", "1ms", "0ns"),
            (stream().min_commit_interval(Duration::from_hours(25)), "min_commit_interval", "86400s", "90000s"),
            (stream().checkpoint_interval(Duration::ZERO), "checkpoint_interval", "1ms", "0ns"),
            (stream().drain_timeout(Duration::MAX), "drain_timeout", "86400s", "18446744073709551615"),
            (stream().renew_interval(Duration::ZERO), "renew_interval", "10ms", "0ns"),
            (stream().list_interval(Duration::ZERO), "list_interval", "10ms", "0ns"),
            (stream().stop_after_rejections(19), "stop_after_rejections", "20", "19"),
            (stream().patience(milli * 999), "patience", "1s", "999ms"),
            (stream().lease_ttl(Duration::from_secs(8)), "lease_ttl", "9s", "8s"),
        ];
        for (stream, what, limit, given) in table {
            let refusal = refusal(stream);
            assert!(refusal.contains(what) && refusal.contains(limit) && refusal.contains(given), "{refusal}");
        }
    }

    #[test]
    fn the_defaults_are_within_their_limits() {
        assert!(KinesisStream::from("quakes").into_validated().is_ok());
        assert!(KinesisStream::from("quakes").max_attempts(1).dead_letter("quakes-dead").into_validated().is_ok());
        assert!(KinesisStream::from("quakes").dead_letter("quakes-dead").into_validated().is_ok());
    }

    // L12
    #[test]
    fn only_a_reliable_stream_with_dead_letters_limits_the_attempts_by_default() {
        let reliable = || KinesisStream::reliable("s");
        let table = [
            (reliable(), None),
            (reliable().dead_letter("dead"), Some(5)),
            (reliable().dead_letter_with(async |_| Err("down")), Some(5)),
            (reliable().max_attempts(2).dead_letter("dead"), Some(2)),
            (reliable().dead_letter("dead").max_attempts(u32::MAX), Some(u32::MAX)),
            (KinesisStream::new("s").dead_letter("dead"), None),
        ];
        for (stream, expected) in table {
            let (_, settings) = stream.into_validated().unwrap();
            assert_eq!(settings.retries.max_attempts, expected, "{settings:?}");
        }
    }
}
