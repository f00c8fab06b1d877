//! Snapshots of a subscription's statistics, for dashboards and health checks.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{
    error::KinesisError,
    monitoring::status::stall::{INFERRED_OUTAGE_ADVICE, OutageKind, StallAssessment},
    position::Checkpoint,
    types::{
        crash_loop::CrashLoop,
        id::{SequenceNumber, ShardId},
    },
};

#[cfg(test)]
pub(crate) mod samples;
#[cfg(feature = "serde")]
mod serialized;

/// A snapshot of one subscription's statistics.
///
/// With the `serde` feature, the snapshot can be serialized, for example as JSON for a status page. The fields keep
/// their names. Times are serialized as seconds, errors as text that includes their causes, and a value paired with its
/// age as an object with the fields `value` and `age`.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct SubscriptionStats {
    /// The stream.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub stream: Arc<str>,
    /// The consumer.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub consumer: Arc<str>,
    /// The owner id of this instance, as it appears in its lease rows.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub owner: Arc<str>,
    /// Whether the subscription is running, closing or has ended.
    pub state: SubscriptionState,
    /// The size in bytes of the pages that have been read but not completely delivered. Each record counts 192 bytes in
    /// addition to its data and partition key. [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes) limits
    /// the sum of these bytes and the reads in flight.
    pub bytes_held: usize,
    /// The size in bytes of the pages that are completely delivered but still in memory, because your program keeps one
    /// of their records.
    ///
    /// A payload is a slice of its page, so one small record can keep up to 10 MiB alive. Copy any data that you keep
    /// for a long time, for example with `Bytes::copy_from_slice`.
    pub bytes_kept: usize,
    /// The size in bytes of the files that an `Archive` has in memory for all shards, whether they are open or being
    /// committed. Zero without an archive.
    pub archive_bytes: usize,
    /// The limit on `archive_bytes`, which is `Files::max_total_bytes`. Zero until an archive starts writing.
    pub max_archive_bytes: usize,
    /// The total time that the pipeline's task has spent computing or blocked, summed over all its steps.
    ///
    /// If this grows by nearly one second per second, a single core is the bottleneck. Work that
    /// [`parallel`](crate::adapters::Handle::parallel) moves to other threads does not count. Zero unless the pipeline
    /// ends in `handle`, `process`, a database sink or an archive.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub busy_time: Duration,
    /// The total time during which some step was running as many concurrent calls as its `n` allows.
    ///
    /// This covers `handle`, `map_retrying`, `process`, the database sinks and the `buffer_by` methods. If it grows by
    /// nearly one second per second, those calls are the bottleneck.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub saturated_time: Duration,
    /// The number of shards that other instances held when the subscription started, and that may still become free.
    pub awaited: usize,
    /// The number of shards that are ready to be read but have no owner, because this instance has reached its
    /// [`max_leases`](crate::KinesisStream::max_leases). These shards are not read until some instance takes them.
    pub unowned: usize,
    /// Counts of the changes in lease ownership.
    pub leases: LeaseCounts,
    /// The work that is currently failing, and for how long. Empty if nothing is failing.
    ///
    /// This covers reading and writing leases, listing shards, and writing dead letters. Reading shards and writing to
    /// a built-in sink are included only if the failure needs an operator, as a missing permission does.
    pub failing: Vec<OngoingFailure>,
    /// The earliest [`ShardStats::delivered_until`] among this instance's shards.
    ///
    /// `None` while the value is unknown for any of these shards, while a shard has no owner, and between the end of a
    /// shard and the start of its children. Delivered records may still be in your own combinators, so use
    /// [`acked_until`](Self::acked_until) to close time windows.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_unix_seconds"))]
    pub delivered_until: Option<SystemTime>,
    /// The watermark for time windows: every record in this instance's shards that arrived before this time is settled
    /// or in an [`AckSet`](crate::AckSet), regardless of the steps in between. `None` whenever `delivered_until` is
    /// `None`.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_unix_seconds"))]
    pub acked_until: Option<SystemTime>,
    /// Set while your sink is unavailable, every record fails, a shard's `AckSet`s keep being nacked, or nearly all of
    /// a shard's records are set aside. If several of these apply, this is the oldest failure.
    pub sink_failure: Option<SinkFailure>,
    /// How long batches and folds intentionally hold a record.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) intended_wait: Duration,
    /// Whether the lag has kept growing for minutes while the sink refused records as overloaded.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) is_falling_behind: bool,
    /// The number of errors of each class so far. Includes the errors that the stream hides, and errors that have not
    /// been taken from it. Monitor [`loss`](ErrorCounts::loss) in particular.
    pub errors: ErrorCounts,
    /// The last error of class [`Loss`](crate::ErrorClass::Loss), and the time since it occurred.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged_error"))]
    pub last_loss: Option<(KinesisError, Duration)>,
    /// The shards that this subscription holds, has held, or would take if they were free, ordered by id.
    pub shards: Vec<ShardStats>,
}

/// The lifecycle state of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// The subscription holds leases, and reads or waits for shards.
    Running,
    /// The subscription has stopped reading. Deliveries in flight may still be settled.
    Closing,
    /// The subscription has ended, and its leases are released.
    Ended,
}

impl SubscriptionState {
    /// Returns the state as one word: `running`, `closing` or `ended`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Closing => "closing",
            Self::Ended => "ended",
        }
    }
}

/// Counts of the leases that this subscription has taken, released and lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LeaseCounts {
    /// Leases that this subscription has taken.
    pub taken: u64,
    /// Leases handed over to instances that requested them.
    pub handed_over: u64,
    /// Leases that other instances took without a hand-over, because they had expired.
    pub lost: u64,
    /// Leases given up because reads of their shards kept failing.
    pub given_up: u64,
}

/// Error counts by [`class`](crate::KinesisError::class).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ErrorCounts {
    /// Errors that the library handles.
    pub transient: u64,
    /// Errors for records that were skipped because the service no longer retains them.
    pub loss: u64,
    /// Errors for failures that need an operator. A failure is counted once per
    /// [`patience`](crate::KinesisStream::patience) interval.
    pub lasting: u64,
    /// Errors for records that are not delivered: the record is aggregated, or it exhausted its attempts and cannot
    /// become a dead letter.
    pub record: u64,
    /// Errors that ended the subscription. At most one.
    pub fatal: u64,
}

/// An ongoing failure in some work of a subscription. The library keeps retrying.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct OngoingFailure {
    /// The last failure.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::error"))]
    pub error: KinesisError,
    /// The time since the first failure. No call of this kind has succeeded since.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub lasted: Duration,
    /// Whether any failure during `lasted` needs an operator, such as a missing permission, table or key. Refused
    /// credentials count only once they cause [`Health::Denied`](crate::Health::Denied).
    pub needs_person: bool,
}

/// An ongoing failure of your sink. `Display` describes it in one line.
///
/// The [check](crate::KinesisStream::sink_check) fails, no record has succeeded since a handler declared its sink
/// [unavailable](crate::Delivery::unavailable), or ten different records have failed in a row.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct SinkFailure {
    /// The error of the check if that fails, and otherwise the reason that the handler gave for the last failure.
    pub reason: String,
    /// The time since the first failure.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub lasted: Duration,
    /// Whether delivery is paused, so that only probes are delivered.
    pub is_paused: bool,
    /// The reason why delivery is paused, if it is.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) outage: Option<OutageKind>,
}

impl fmt::Display for SinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_outage = self.is_paused && self.outage != Some(OutageKind::AwaitingCheck);
        let summary = if is_outage { "paused, the sink has been unavailable" } else { "every record has failed" };
        write!(f, "{summary} for {} s: {:?}", self.lasted.as_secs(), self.reason)?;
        if self.outage == Some(OutageKind::Inferred) {
            write!(f, ". {INFERRED_OUTAGE_ADVICE}")?;
        }
        Ok(())
    }
}

/// The state of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ShardState {
    /// Being read.
    Reading,
    /// Read up to its tip, where [`stop_at_tip`](crate::KinesisStream::stop_at_tip) ends it.
    AtTip,
    /// Read to its end, but some deliveries are unsettled, or `SHARD_END` is not stored yet.
    Ending,
    /// No longer read; deliveries in flight may still be settled.
    Draining,
    /// Read to its end, settled and stored.
    Ended,
    /// Held by another instance, according to the last read of the leases.
    Elsewhere,
    /// Held by no instance.
    Released,
}

impl ShardState {
    /// Returns the state as one word, for labels and logs: `reading`, `at_tip`, `ending`, `draining`, `ended`,
    /// `elsewhere` or `released`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reading => "reading",
            Self::AtTip => "at_tip",
            Self::Ending => "ending",
            Self::Draining => "draining",
            Self::Ended => "ended",
            Self::Elsewhere => "elsewhere",
            Self::Released => "released",
        }
    }
}

/// A snapshot of one shard's statistics.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ShardStats {
    /// The shard.
    pub shard: ShardId,
    /// The state of the shard.
    pub state: ShardState,
    /// The instance that holds the shard. If that is another instance, the value comes from the last read of the
    /// leases, which is at most one [`renew_interval`](crate::KinesisStream::renew_interval) old.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::optional_arc_str"))]
    pub owner: Option<Arc<str>>,
    /// The epoch of the owner's lease.
    pub epoch: Option<u64>,
    /// How far reading is behind the tip of the shard.
    ///
    /// This is the lag that the last response reported
    /// ([`MillisBehindLatest`](https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html)). The age
    /// of that response is added if it exceeds two [`poll_interval`](crate::KinesisStream::poll_interval)s (at least 2
    /// s, or 10 s with enhanced fan-out). The value therefore grows while reads fail, hang or are throttled, and while
    /// the consumer is too slow for reading to continue.
    ///
    /// Zero once reading of the shard has finished and all its records have been delivered. `None` if this instance
    /// does not hold the shard, or the service did not report a lag.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_seconds"))]
    pub behind: Option<Duration>,
    /// The processing lag: the time since the oldest unsettled record arrived in Kinesis, whether or not it has been
    /// delivered.
    ///
    /// This is at least [`behind`](Self::behind), and also grows while reading keeps up but the sink does not, so use
    /// this value for autoscaling. It may be up to a second too low. Zero if the shard is read to its tip and settled.
    /// `None` if this instance does not hold the shard, or has not read it yet.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_seconds"))]
    pub work_lag: Option<Duration>,
    /// The arrival-time watermark: the stream has yielded every record in the shard that arrived before this time, and
    /// none of these records is waiting for a redelivery.
    ///
    /// The watermark advances while the shard is idle at its tip, but never while reads are throttled or paused. It
    /// moves back if records are nacked or read again. `None` if this instance does not hold the shard, or has not read
    /// it yet. Serialized as Unix seconds.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_unix_seconds"))]
    pub delivered_until: Option<SystemTime>,
    /// Whether this instance holds the shard and a [`Pauser`](crate::Pauser) has paused it.
    pub paused: bool,
    /// The time since the last response to a read, including a response without records. `None` before the first
    /// response.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_seconds"))]
    pub last_read: Option<Duration>,
    /// How long the reader has been waiting for a response, measured from the first call that got none. `None` if the
    /// last call got a response.
    ///
    /// A value up to the duration of one call is normal. More than 30 s means that calls are throttled, hang or fail.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::optional_seconds"))]
    pub unanswered: Option<Duration>,
    /// The bytes of this shard that have been read but not delivered. A page counts in full until its last record is
    /// delivered.
    pub bytes_held: usize,
    /// The number of unsettled records: delivered, waiting for a redelivery, or waiting to be written to the
    /// dead-letter stream.
    pub in_flight: usize,
    /// The oldest unsettled record, and the time since its first delivery.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged"))]
    pub oldest: Option<(SequenceNumber, Duration)>,
    /// The part of the age in `oldest` that the record spent queued behind older records that made progress, or in a
    /// paused shard. This time does not count as a stall (L10).
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) oldest_queued_for: Duration,
    /// The watchdog's assessment of the record that holds up the shard. This is the most severe assessment, except that
    /// a record yielded in an error (L12) takes precedence over any assessment that only warns.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) assessment: Option<StallAssessment>,
    /// The state of a search for a record that ends the program.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) crash_search: Option<CrashLoop>,
    /// The length of the current run of rejections, or zero.
    #[cfg_attr(feature = "serde", serde(skip))]
    #[cfg_attr(not(feature = "metrics"), expect(dead_code, reason = "it is for a gauge"))]
    pub(crate) rejection_run: u64,
    /// The checkpoint in the lease row, and the time since it was stored or read.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged"))]
    pub checkpoint: Option<(Checkpoint, Duration)>,
    /// The number of records read. Each user record of an aggregated record counts as one.
    ///
    /// Redeliveries are not counted again, but records that are read again after an expired lease, a seek or a restart
    /// are.
    pub records: u64,
    /// The bytes of the records that were read: data and partition keys, as the service counts them.
    pub bytes: u64,
    /// Deliveries that were acknowledged: by `commit`, `ack` or [`ack_on_drop`](crate::ack_on_drop).
    pub acked: u64,
    /// Deliveries that were nacked, by a call or by a drop.
    pub given_back: u64,
    /// The number of successful reads. With enhanced fan-out, this counts events, including the empty events of an idle
    /// shard.
    pub reads: u64,
    /// Calls that the service throttled.
    pub throttles: u64,
    /// Reads whose shard iterator had expired. A few are normal after a slow consumer has paused reading. A large
    /// number means that responses take longer to arrive than an iterator stays valid.
    pub expired_iterators: u64,
    /// The number of redeliveries.
    pub redeliveries: u64,
    /// Records that exhausted their attempts: see [`max_attempts`](crate::KinesisStream::max_attempts). Includes
    /// records that are not written to the dead-letter stream yet, rejected records, and records that go to the
    /// dead-letter stream because they are [too old](crate::KinesisStream::max_age).
    pub spent: u64,
    /// The number of records in `spent` that were [rejected](crate::Delivery::reject).
    pub rejected: u64,
    /// The number of records in `spent` that were written to the dead-letter stream.
    pub dead_letters: u64,
    /// Records that were older than [`max_age`](crate::KinesisStream::max_age), and were skipped or sent to the
    /// dead-letter stream instead of being delivered. They are not counted in `acked`.
    pub too_old: u64,
    /// User records that [`discard_foreign_hash_keys`](crate::KinesisStream::discard_foreign_hash_keys) discarded.
    pub foreign_hash_keys: u64,
    /// Batches that [`process`](crate::Batches::process) passed to its handler. The halves of a batch are not counted
    /// again.
    pub batches: u64,
    /// The number of times that `process` halved a batch, or a piece of a batch, because the handler returned an error
    /// for all of it.
    pub halvings: u64,
    /// The number of times that the sink refused an item as [overloaded](crate::HandlerError::overloaded). Each item in
    /// a batch counts separately.
    pub overloaded: u64,
    /// The last error that was reported for this shard, and the time since it occurred.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged_error"))]
    pub last_error: Option<(KinesisError, Duration)>,
}
