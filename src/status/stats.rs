//! A snapshot of a subscription for dashboards and health checks.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{
    error::KinesisError,
    position::Checkpoint,
    status::stall::{INFERRED_OUTAGE_ADVICE, OutageKind, StallAssessment},
    types::id::{SequenceNumber, ShardId},
};

#[cfg(test)]
pub(crate) mod samples;
#[cfg(feature = "serde")]
mod serialized;

/// A snapshot of one subscription.
///
/// With the feature `serde` it can be serialized, for example as JSON for a status page. The fields keep their names.
/// Times are seconds, errors are text with their causes, and a value with its age is an object of `value` and `age`.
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
    /// This instance: the owner in its lease rows.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::arc_str"))]
    pub owner: Arc<str>,
    /// Whether the subscription runs.
    pub state: SubscriptionState,
    /// The bytes of the pages that are read and not completely delivered, with 192 bytes for each record besides its
    /// data and its partition key.
    /// [`max_buffered_bytes`](crate::KinesisStream::max_buffered_bytes) bounds these together with the reads under way.
    pub bytes_held: usize,
    /// The bytes of the pages that are completely delivered and still in memory, because your program keeps a record of
    /// them. A payload is a slice of its page: one small record holds up to 10 MiB. Copy what you keep for long, for
    /// example with `Bytes::copy_from_slice`.
    pub bytes_kept: usize,
    /// The bytes of the files that an `Archive` has in memory for all shards: open, or being committed. Zero without
    /// an archive.
    pub archive_bytes: usize,
    /// The bound of `archive_bytes`, which is `Files::max_total_bytes`. Zero until an archive writes.
    pub max_archive_bytes: usize,
    /// The total time that the pipeline's task has spent computing or blocked, in all its steps together. If this grows
    /// by nearly a second each second, one core is the limit. Work that [`parallel`](crate::Handle::parallel) moves to
    /// other threads does not count. Zero unless the pipeline ends in `handle`, `process`, a database sink or an
    /// archive.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub busy_time: Duration,
    /// The total time for which some step has run all the calls that its `n` allows: `handle`, `map_retrying`,
    /// `process`, a database sink, or a `buffer_by` method. If this grows by nearly a second each second, those calls
    /// are the limit.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub saturated_time: Duration,
    /// Shards whose leases other instances held when the subscription started, and which may still become free.
    pub awaited: usize,
    /// Shards that are ready to be read and unowned, because this instance is at its
    /// [`max_leases`](crate::KinesisStream::max_leases). No instance reads them until one takes them.
    pub unowned: usize,
    /// How often leases changed hands.
    pub leases: LeaseCounts,
    /// Work that fails, and for how long: reading or writing leases, listing shards, writing dead letters. Reading
    /// shards and writing to a sink of the library are in it if only a person can end the failure, such as a missing
    /// permission. Empty while all is well.
    pub failing: Vec<OngoingFailure>,
    /// The earliest [`ShardStats::delivered_until`] of this instance's shards. None while that of one is not known,
    /// while a shard has no owner, and between the end of a shard and the start of its children. Records may still be
    /// in your own combinators: close windows by [`acked_until`](Self::acked_until).
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_time"))]
    pub delivered_until: Option<SystemTime>,
    /// The watermark for windows: every record of this instance's shards that arrived before this time is settled or
    /// in an [`AckSet`](crate::AckSet), whatever steps lie in between. None when `delivered_until` is.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_time"))]
    pub acked_until: Option<SystemTime>,
    /// Set while your sink is unavailable, while every record fails, while the `AckSet`s of a shard keep being nacked,
    /// or while nearly all records of a shard are given up. The oldest of these failures.
    pub sink_failure: Option<SinkFailure>,
    /// How long batches and folds hold a record on purpose.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) intended_wait: Duration,
    /// Whether the lag has kept growing for minutes while the sink refused records as overloaded.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) is_falling_behind: bool,
    /// How many errors of each class there were, also those that [`tolerant`](crate::Subscription::tolerant) hides and
    /// those that nobody has taken from the stream. Watch [`loss`](ErrorCounts::loss).
    pub errors: ErrorCounts,
    /// The last error of class [`Loss`](crate::ErrorClass::Loss), and the time since then.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged_error"))]
    pub last_loss: Option<(KinesisError, Duration)>,
    /// The shards that this subscription holds, has held, or would take if they were free, ordered by id.
    pub shards: Vec<ShardStats>,
}

/// Whether a subscription runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum SubscriptionState {
    /// The subscription holds leases, and reads or waits for shards.
    Running,
    /// The subscription no longer reads. Deliveries in flight may be settled.
    Closing,
    /// The subscription is over: its leases are released.
    Ended,
}

impl SubscriptionState {
    /// One word: `running`, `closing` or `ended`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Closing => "closing",
            Self::Ended => "ended",
        }
    }
}

/// How often this subscription took, gave and lost leases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct LeaseCounts {
    /// Takes.
    pub taken: u64,
    /// Leases handed over to instances that asked for them.
    pub handed_over: u64,
    /// Leases that other instances took without a hand-over, because they had expired.
    pub lost: u64,
    /// Leases given up because reads of their shards kept failing.
    pub given_up: u64,
}

/// Errors by their [`class`](crate::KinesisError::class).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ErrorCounts {
    /// Errors that the library handles.
    pub transient: u64,
    /// Records were skipped, because the service no longer keeps them.
    pub loss: u64,
    /// Only a person can end a failure. Counted once per [`patience`](crate::KinesisStream::patience).
    pub lasting: u64,
    /// A record is not delivered: aggregated, or its attempts are spent and no dead-letter stream is set.
    pub record: u64,
    /// The subscription ended. At most one.
    pub fatal: u64,
}

/// Work of a subscription that fails. The library keeps trying.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct OngoingFailure {
    /// The last failure.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::error"))]
    pub error: KinesisError,
    /// The time since the first one. No call of this kind has succeeded since.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub lasted: Duration,
    /// Whether a failure since then was one that only a person can end: a missing permission, table or key.
    pub needs_person: bool,
}

/// No record has succeeded since a handler declared its sink [unavailable](crate::Delivery::unavailable), or ten
/// different records have failed in a row. With [`pause_on_outage`](crate::KinesisStream::pause_on_outage), one record
/// that fails its last attempt is enough. `Display` is one line that says so.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct SinkFailure {
    /// The reason of the last failure, as the handler gave it.
    pub reason: String,
    /// The time since the first failure.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::seconds"))]
    pub lasted: Duration,
    /// Whether only probes are delivered. Otherwise records spend their attempts: see
    /// [`pause_on_outage`](crate::KinesisStream::pause_on_outage).
    pub is_paused: bool,
    /// Why only probes are delivered.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) outage: Option<OutageKind>,
}

impl fmt::Display for SinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summary = if self.is_paused { "paused, the sink has been unavailable" } else { "every record has failed" };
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
    /// One word, for labels and logs: `reading`, `at_tip`, `ending`, `draining`, `ended`, `elsewhere` or `released`.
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

/// A snapshot of one shard.
#[derive(Clone, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ShardStats {
    /// The shard.
    pub shard: ShardId,
    /// The state of the shard.
    pub state: ShardState,
    /// The instance that holds the shard: this one, or another one according to the last read of the leases, which is
    /// at most one [`renew_interval`](crate::KinesisStream::renew_interval) old.
    #[cfg_attr(feature = "serde", serde(serialize_with = "crate::util::serialized::optional_arc_str"))]
    pub owner: Option<Arc<str>>,
    /// The epoch of the owner's lease.
    pub epoch: Option<u64>,
    /// How far reading is behind the tip of the shard: what the last response said
    /// ([`MillisBehindLatest`](https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html)), and the
    /// time since that response if it is older than two [`poll_interval`](crate::KinesisStream::poll_interval)s (at
    /// least 2 s; 10 s with enhanced fan-out). So it
    /// grows while reads fail, hang or are throttled, and while the consumer is too slow to read on. Zero once nothing
    /// more is read of the shard and all its records were delivered. None if this
    /// instance does not hold the shard, or the service did not say.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_seconds"))]
    pub behind: Option<Duration>,
    /// The lag of the work: the time since the oldest unsettled record arrived in Kinesis, whether it is delivered or
    /// not. It is at least [`behind`](Self::behind), and also grows while reading keeps up and the sink does not, so
    /// autoscale on this one. Zero if the shard is read to its tip and settled. It may be up to a second too low. None
    /// if this instance does not hold the shard, or has not read it yet.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_seconds"))]
    pub work_lag: Option<Duration>,
    /// The watermark of arrival times: the stream has yielded every record of the shard that arrived before this time,
    /// and none of them waits for a redelivery. It advances while the shard is idle at its tip, and never while reads
    /// are throttled or paused. It goes back if records are nacked or read again. None if this instance does not hold
    /// the shard, or has not read it yet. It is serialized as Unix seconds.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_time"))]
    pub delivered_until: Option<SystemTime>,
    /// Whether this instance holds the shard and a [`Pauser`](crate::Pauser) has paused it.
    pub paused: bool,
    /// The time since the last response of a read, also one without records. None before the first one.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_seconds"))]
    pub last_read: Option<Duration>,
    /// The time since the first call of the reader that no response followed. None if the last call was answered. The
    /// time of one call is normal. More than 30 s means that calls are throttled, hang or fail.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::some_seconds"))]
    pub unanswered: Option<Duration>,
    /// Bytes of this shard that are read and not delivered. A page counts in full until its last record is delivered.
    pub bytes_held: usize,
    /// Unsettled records: delivered, waiting for a redelivery, or waiting to be written to the dead-letter stream.
    pub in_flight: usize,
    /// The oldest unsettled record, and the time since its first delivery.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged"))]
    pub oldest: Option<(SequenceNumber, Duration)>,
    /// The part of that time in which the record was queued behind older ones that advanced. It is no stall (L10).
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) oldest_queued_for: Duration,
    /// What the watchdog makes of the unsettled records.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub(crate) judgement: Option<StallAssessment>,
    /// The length of the current run of rejections, or zero.
    #[cfg_attr(feature = "serde", serde(skip))]
    #[cfg_attr(not(feature = "metrics"), expect(dead_code, reason = "it is for a gauge"))]
    pub(crate) rejection_run: u64,
    /// The checkpoint in the lease row, and the time since it was stored or read.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged"))]
    pub checkpoint: Option<(Checkpoint, Duration)>,
    /// Records that were read; with [`deaggregate`](crate::KinesisStream::deaggregate), user records. Redeliveries do
    /// not count again; what is read again after an expired lease, a seek or a
    /// restart does.
    pub records: u64,
    /// The bytes of the records that were read: data and partition keys, as the service counts them.
    pub bytes: u64,
    /// Deliveries that were acknowledged: by `commit`, `ack`, or by a drop if
    /// [`ack_on_drop`](crate::KinesisStream::ack_on_drop) is set.
    pub acked: u64,
    /// Deliveries that were nacked, by a call or by a drop.
    pub given_back: u64,
    /// Successful reads. With enhanced fan-out: events, also the empty ones of an idle shard.
    pub reads: u64,
    /// Calls that the service throttled.
    pub throttles: u64,
    /// Reads whose shard iterator had expired. A few are normal after a pause of a slow consumer. Many mean that
    /// responses come later than an iterator lives.
    pub expired_iterators: u64,
    /// Redeliveries.
    pub redeliveries: u64,
    /// Records that used up their attempts: see [`max_attempts`](crate::KinesisStream::max_attempts). Includes those
    /// that are not written to the dead-letter stream yet, those that were rejected, and those that go to the
    /// dead-letter stream because they are [too old](crate::KinesisStream::max_age).
    pub spent: u64,
    /// How many spent records were [rejected](crate::Delivery::reject).
    pub rejected: u64,
    /// How many spent records were written to the dead-letter stream.
    pub dead_letters: u64,
    /// Records that were older than [`max_age`](crate::KinesisStream::max_age) and were not delivered: passed over, or
    /// given to the dead-letter stream. They count here and not in `acked`.
    pub too_old: u64,
    /// User records that [`discard_foreign_hash_keys`](crate::KinesisStream::discard_foreign_hash_keys) discarded.
    pub foreign_hash_keys: u64,
    /// Batches that [`process`](crate::Batches::process) gave to its handler; halves of a batch do not count again.
    pub batches: u64,
    /// How often a batch of `process`, or a piece of one, was halved because the handler returned an error for all of
    /// it.
    pub halvings: u64,
    /// How often the sink has refused an item as [overloaded](crate::HandlerError::overloaded). Each item of a batch
    /// counts.
    pub overloaded: u64,
    /// The last error that was reported for this shard, and the time since then.
    #[cfg_attr(feature = "serde", serde(serialize_with = "serialized::aged_error"))]
    pub last_error: Option<(KinesisError, Duration)>,
}
