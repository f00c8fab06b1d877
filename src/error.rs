//! Defines [`KinesisError`], which has one variant for each error that a caller handles differently.
//!
//! - [`service`]: failures of single calls to Kinesis or the lease store, which errors carry as their source.
//! - [`chain`]: formats an error and its causes on one line, for logs.
//! - [`function`]: the errors that the user's functions may return.
//! - [`work`]: classifies errors by the work that they interrupt, and by whether they can clear without an operator.

use std::{fmt, sync::Arc, time::Duration};

use bytes::Bytes;

use crate::{
    error::{
        chain::ErrorChain,
        service::{Action, FailureKind, ServiceFailure, StoreError, printable_source},
    },
    types::{
        close_report::CloseReport,
        id::{SequenceNumber, ShardId},
        record::Record,
    },
    util::{escape::escape, redacted::redact_values},
};

pub(crate) mod chain;
pub(crate) mod function;
pub(crate) mod service;
pub(crate) mod work;

/// The error type of every call and every stream in this crate.
///
/// An error that a subscription yields does not end its stream, unless the class is [`Fatal`](ErrorClass::Fatal). Use
/// [`class`](Self::class) to find out whether the library already handles the error. An error that a call returns is
/// final for that call.
///
/// The error is cheap to clone. Its message says what failed. Its [`source`](std::error::Error::source) is the cause,
/// and the chain of sources leads to the SDK's own error. To show why something failed, print the sources as well.
///
/// `Debug` shows the messages of the error and its causes, and no record data, so a `main` that returns this error
/// prints a readable line. Messages escape control characters, while fields such as a `reason` keep them.
#[derive(Clone, thiserror::Error)]
#[non_exhaustive]
pub enum KinesisError {
    /// A setting or an argument is outside its limits. Nothing was sent.
    #[error("invalid {what}: {}", escape(problem))]
    #[non_exhaustive]
    Invalid {
        /// The name of the setting or argument in the API.
        what: &'static str,
        /// A description of the limit and the value that was given.
        problem: String,
    },

    /// The broker is not connected yet, or was shut down.
    #[error("not connected: the broker has not been connected yet, or was shut down")]
    NotConnected,

    /// This consumer already reads the stream through another live subscription on the same connection. Give each
    /// subscription its own [`consumer`](crate::KinesisStream::consumer) if both are to see every record.
    #[error(
        "consumer {consumer} already reads stream {stream} through another subscription of this broker; close that one \
         first, or name another consumer"
    )]
    #[non_exhaustive]
    AlreadySubscribed {
        /// The consumer.
        consumer: Arc<str>,
        /// The stream.
        stream: Arc<str>,
    },

    /// The stream does not exist, or did not become active in time.
    #[error("stream {stream} cannot be used")]
    #[non_exhaustive]
    Stream {
        /// The stream.
        stream: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// The credentials are missing, wrong or expired, or do not allow this call.
    #[error("{}", denied_message(*action, stream, source))]
    #[non_exhaustive]
    Denied {
        /// The permission that is missing.
        action: Action,
        /// The stream.
        stream: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// The [`dead_letter`](crate::KinesisStream::dead_letter) stream does not exist, is being deleted, or did not
    /// become active in time. Returned by `subscribe`.
    #[error(
        "stream {stream}: its dead-letter stream {dead_letter} cannot be used; correct the name, create the stream, or \
         set dead_letter_if_missing"
    )]
    #[non_exhaustive]
    DeadLetterStream {
        /// The stream that the subscription reads.
        stream: Arc<str>,
        /// The dead-letter stream.
        dead_letter: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// The registered consumer for [`fan_out`](crate::KinesisStream::fan_out) cannot be used. Returned by `subscribe`.
    #[error("stream {stream}: the consumer {consumer} of enhanced fan-out cannot be used; {}", fan_out_remedy(source))]
    #[non_exhaustive]
    FanOut {
        /// The stream.
        stream: Arc<str>,
        /// The name or the ARN of the consumer.
        consumer: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// A Kinesis call that is not part of reading a shard failed for a reason that no other variant covers, such as an
    /// unreachable endpoint.
    #[error("stream {stream}: a call on Kinesis failed")]
    #[non_exhaustive]
    Service {
        /// The stream.
        stream: Arc<str>,
        /// The failed call and its cause.
        source: ServiceFailure,
    },

    /// Listing the shards failed. Reading continues. The library retries after at most one
    /// [`list_interval`](crate::KinesisStream::list_interval).
    #[error("stream {stream}: the shards could not be listed; the library retries")]
    #[non_exhaustive]
    List {
        /// The stream.
        stream: Arc<str>,
        /// The failed call and its cause.
        source: ServiceFailure,
    },

    /// A read from one shard failed. No record is lost.
    ///
    /// The reader retries after one second. After eleven consecutive failures, or a minute of failures, it gives up the
    /// shard if another instance can take it. Otherwise it keeps retrying with increasing backoff.
    ///
    /// This error is also reported if the server keeps signaling the end of a shard that is listed as open. In that
    /// case the reader keeps the shard.
    #[error(
        "stream {stream}, shard {shard}: a read failed ({failures} in a row; {})",
        if *.gave_up { "the reader gave up; a new one starts at the next listing" } else { "the reader retries" }
    )]
    #[non_exhaustive]
    Read {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The number of consecutive failed reads, including this read.
        failures: u32,
        /// Whether the reader gave up after this failure.
        gave_up: bool,
        /// The failed call and its cause.
        source: ServiceFailure,
    },

    /// A call to the lease store failed.
    ///
    /// The library retries, and the class is [`Transient`](ErrorClass::Transient). When `subscribe` returns this error,
    /// it is final, and the class is [`Fatal`](ErrorClass::Fatal). If a lease cannot be renewed for its whole time to
    /// live, its shard delivers no records until a renewal succeeds.
    #[error("stream {stream}{}: the lease store failed while {action}", shard.as_ref().map(|s| format!(", shard {s}")).unwrap_or_default())]
    #[non_exhaustive]
    Store {
        /// The stream.
        stream: Arc<str>,
        /// The shard whose lease the call was for. `None` if the call read all leases of the stream.
        shard: Option<ShardId>,
        /// A description of the operation that failed.
        action: &'static str,
        /// The store's own error.
        source: StoreError,
    },

    /// The function passed to [`resume_from`](crate::KinesisStream::resume_from) failed, so the shard's resume position
    /// is unknown.
    ///
    /// The library calls the function again after a backoff that doubles from 1 s to 30 s, and reads nothing from the
    /// shard in the meantime. At the end of a shard, its children wait for the sink in the same way.
    #[error(
        "stream {stream}, shard {shard}: the sink did not say where to resume under epoch {epoch}; the library asks again"
    )]
    #[non_exhaustive]
    Resume {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The epoch of the lease under which the shard is opened.
        epoch: u64,
        /// The number of consecutive failures, including this failure.
        failures: u32,
        /// The error from the function.
        source: Arc<dyn std::error::Error + Send + Sync>,
    },

    /// Another instance has taken the shard, or its lease row was deleted. The next owner redelivers the records in
    /// flight, and committing them on this instance returns [`Commit::Superseded`](crate::Commit::Superseded).
    #[error("stream {stream}, shard {shard}: the lease of epoch {epoch} is lost, {}", match owner {
        Some(owner) => format!("{} holds the shard now", escape(owner)),
        None => "no instance holds the shard now".to_owned(),
    })]
    #[non_exhaustive]
    LeaseLost {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The epoch of the lost lease.
        epoch: u64,
        /// The shard's current owner, if it has one.
        owner: Option<Arc<str>>,
    },

    /// A [`seek`](crate::Seeker::seek) could not reposition some shards. These shards continue at their old position,
    /// and all other shards were repositioned.
    #[error(
        "stream {stream}: {} could not be moved; reading continues at their old position",
        shards.iter().map(|shard| format!("shard {shard}")).collect::<Vec<_>>().join(", ")
    )]
    #[non_exhaustive]
    Seek {
        /// The stream.
        stream: Arc<str>,
        /// The shards that stayed at their old position.
        shards: Vec<ShardId>,
        /// The reason why the first of these shards could not be repositioned.
        source: ServiceFailure,
    },

    /// A [`seek`](crate::Seeker::seek) could not store its position in the lease rows of some shards. These shards may
    /// continue at either the old or the new position, and all other shards were repositioned. Retry the seek.
    #[error(
        "stream {stream}: the position of {} may not be stored; repeat the seek",
        shards.iter().map(|shard| format!("shard {shard}")).collect::<Vec<_>>().join(", ")
    )]
    #[non_exhaustive]
    Reset {
        /// The stream.
        stream: Arc<str>,
        /// The shards that may not have been repositioned.
        shards: Vec<ShardId>,
        /// The reason why the position could not be stored for one of these shards.
        source: StoreError,
    },

    /// A [`seek`](crate::Seeker::seek) named a shard that this subscription is not reading: another instance holds it,
    /// it was read to its end, or it does not exist.
    #[error("stream {stream}: shard {shard} is not being read by this subscription")]
    #[non_exhaustive]
    NotHeld {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
    },

    /// Two live subscriptions use the same `owner_id`. The other subscription has fenced this subscription, which
    /// stops.
    #[error(
        "stream {stream}, shard {shard}: another live process uses the owner id {} (it took epoch {epoch}); \
         give every process its own owner id",
        escape(owner)
    )]
    #[non_exhaustive]
    DuplicateOwner {
        /// The stream.
        stream: Arc<str>,
        /// The shard that both subscriptions tried to hold.
        shard: ShardId,
        /// The owner id that both subscriptions use.
        owner: Arc<str>,
        /// The epoch of the other process.
        epoch: u64,
    },

    /// The shard contains a record in which the Kinesis Producer Library aggregated several user records.
    ///
    /// The library does not deliver the record as data. It yields this error at the record's position in the shard. As
    /// with [`AttemptsSpent`](Self::AttemptsSpent), the record stays unsettled.
    ///
    /// Under [`refuse_aggregates`](crate::KinesisStream::refuse_aggregates), every aggregated record causes this error.
    /// Otherwise it means that the producer is faulty: a user record refers to a key that is missing from the
    /// aggregated record, or a key has more than 1,024 bytes. If [dead letters](crate::KinesisStream::dead_letter) are
    /// configured, such a record becomes a dead letter instead.
    #[error(
        "stream {stream}, shard {shard}, sequence number {sequence_number}: a record aggregated by the Kinesis Producer \
         Library ({} bytes) {}. The next start reads the record again",
        data.len(),
        if *lacks_keys { "has a key of over 1024 bytes, or lacks the keys of its user records; correct its producer, \
                          and set `dead_letter`" }
        else { "is not split into its user records; remove `refuse_aggregates()` to read them" }
    )]
    #[non_exhaustive]
    AggregatedRecord {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The record's sequence number.
        sequence_number: SequenceNumber,
        /// The partition key of the aggregate. Each user record inside has its own key.
        partition_key: Option<Arc<str>>,
        /// The record's bytes, including the magic number and the trailer.
        data: Bytes,
        /// Whether a user record refers to a key that is missing from the aggregate, or a key is too long, so that the
        /// aggregate cannot be split.
        lacks_keys: bool,
    },

    /// A record exhausted its [`max_attempts`](crate::KinesisStream::max_attempts) or was
    /// [rejected](crate::Delivery::reject), and it cannot become a dead letter. The library does not redeliver the
    /// record, and instead yields this error, which carries it.
    ///
    /// The error does not settle the record. The next start delivers the record again, and if your program ignores the
    /// error, the shard stalls.
    #[error(
        "stream {}, shard {}, sequence number {}: {} attempt {attempts}: {}; {}. The next start delivers the record \
         again",
        record.stream(), record.shard(), record.sequence_number(),
        if *rejected { "rejected in" } else { "given up after" },
        escape(&redact_values(reason)),
        if source.is_some() { "it cannot be a dead letter either" }
        else if *rejected { "set `dead_letter` to keep such records and continue" }
        else { "set `dead_letter` to keep such records and continue, and `sink_check` to wait out an outage" }
    )]
    #[non_exhaustive]
    AttemptsSpent {
        /// The record as it was read, with its position.
        record: Arc<Record>,
        /// How many times this process delivered the record.
        attempts: u32,
        /// Whether the record was [rejected](crate::Delivery::reject). `false` if it exhausted its attempts, or if it
        /// was [too old](crate::KinesisStream::max_age) and its dead letter could not be written.
        rejected: bool,
        /// The reason why the last attempt failed: the text passed to [`nack_because`](crate::Delivery::nack_because)
        /// or [`reject`](crate::Delivery::reject), or one of `given back`, `dropped`, `dropped by a panic`,
        /// `panicked: ..` and `older than ..`. The error message redacts the values that serde and PostgreSQL quote,
        /// but this field keeps them.
        reason: Arc<str>,
        /// The service's refusal of the dead letter. `None` if no [`dead_letter`](crate::KinesisStream::dead_letter)
        /// stream is set.
        source: Option<ServiceFailure>,
    },

    /// A record that exhausted its attempts could not be written to the dead-letter stream. The library retries. Until
    /// the write succeeds, the record stays unsettled and the checkpoint stays before it. Delivery of the shard's other
    /// records continues.
    #[error(
        "stream {stream}, shard {shard}, sequence number {sequence_number}: the record could not be written to the \
         dead-letter stream {dead_letter}; the library retries"
    )]
    #[non_exhaustive]
    DeadLetter {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The record's sequence number.
        sequence_number: SequenceNumber,
        /// The dead-letter stream.
        dead_letter: Arc<str>,
        /// The failed call and its cause.
        source: ServiceFailure,
    },

    /// The service no longer accepts a checkpoint's position, because the record is older than the retention period or
    /// belongs to another shard. Reading restarts at the oldest available record, and the records in between are lost.
    ///
    /// A [bounded read](crate::KinesisStream::stop_at) processes the remaining records, and then fails with this error.
    #[error(
        "stream {stream}, shard {shard}: the checkpoint {checkpoint} no longer points to an available record; reading \
         restarts at the oldest one. Restore any expired records from their source, raise the retention, and keep the \
         leases in a durable store"
    )]
    #[non_exhaustive]
    CheckpointLost {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The sequence number in the checkpoint. If the consumer has not received any record from the shard, this is
        /// the checkpoint's timestamp instead, as in `since 1767225600000 ms`.
        checkpoint: SequenceNumber,
        /// The service's response. `None` if the service accepted the checkpoint, but then either continued at its
        /// oldest record, or returned nothing for a minute while it reported a lag of the whole retention period.
        source: Option<ServiceFailure>,
    },

    /// A shard was removed from the stream before it was read to its end, because its records are older than the
    /// retention period. The library releases its lease and reads its children. A bounded read fails with this error at
    /// its end, as with [`CheckpointLost`](Self::CheckpointLost).
    #[error(
        "stream {stream}, shard {shard} is gone before it was read to its end; its children start without it. Restore \
         its records from their source, and raise the retention"
    )]
    #[non_exhaustive]
    ShardGone {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
    },

    /// The stream was deleted and recreated under the same name. The library ignores the old stream's checkpoints, and
    /// reads the new stream from its oldest record.
    #[error("stream {stream} was deleted and created again; the new one is read from its start")]
    #[non_exhaustive]
    StreamRecreated {
        /// The stream.
        stream: Arc<str>,
    },

    /// A failure that needs an operator has persisted for the subscription's
    /// [`patience`](crate::KinesisStream::patience).
    ///
    /// The possible causes are:
    ///
    /// - a missing permission, or credentials that do not load
    /// - a missing lease table, dead-letter stream or enhanced fan-out consumer
    /// - a table with a different key
    /// - a KMS key that cannot be used
    /// - a wrong schema for a `PostgresSink`
    /// - a shard whose `AckSet`s fail while other shards commit
    /// - a bounded read whose records keep failing while no other record succeeds
    ///
    /// The last of these ends the subscription, and leaves the records to the next run. In the other cases, the library
    /// keeps retrying, and yields this error once per `patience` interval.
    /// [`SubscriptionStats::failing`](crate::stats::SubscriptionStats::failing) shows the failure as soon as it starts.
    #[error("stream {stream}: a failure has lasted for {} s, and only a person can end it", lasted.as_secs())]
    #[non_exhaustive]
    Lasting {
        /// The stream.
        stream: Arc<str>,
        /// The time since the first such failure. No call of this kind has succeeded since.
        lasted: Duration,
        /// The last failure: [`Read`](Self::Read), [`List`](Self::List), [`Store`](Self::Store),
        /// [`Resume`](Self::Resume), [`DeadLetter`](Self::DeadLetter) or [`Sink`](Self::Sink).
        source: Arc<Self>,
    },

    /// The service refuses this record permanently, for example because it is too large for the stream. It was sent
    /// alone, so no other record is affected.
    #[error("stream {stream}: the service refuses the record")]
    #[non_exhaustive]
    Refused {
        /// The stream.
        stream: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// The sink retried a record until it ran out of time or attempts.
    ///
    /// If a response was lost or unreadable, the record may be in the stream anyway. The sink gives up early after
    /// three unreadable responses, because each of these requests may have stored the record.
    #[error("stream {stream}: a record could not be published in {attempts} attempts and {waited:?}")]
    #[non_exhaustive]
    GaveUp {
        /// The stream.
        stream: Arc<str>,
        /// How many times the record was sent. Zero if it was never sent.
        attempts: u32,
        /// The time since the sink accepted the record.
        waited: Duration,
        /// The last failure. `None` if the record was never sent.
        source: Option<ServiceFailure>,
    },

    /// A subscription's tasks ended before it was closed, because their runtime was shut down, or the lease store or
    /// the dead-letter function panicked. The subscription ends after this error, and its leases expire.
    ///
    /// For a record sent to a sink, this error means that the runtime shut down before the service confirmed the
    /// record.
    #[error(
        "stream {stream}: the tasks that worked on it ended: their runtime was shut down, or the lease store or the \
         dead-letter function panicked"
    )]
    #[non_exhaustive]
    Interrupted {
        /// The stream.
        stream: Arc<str>,
    },

    /// The Kinesis stream was deleted. The subscription ends after this error.
    #[error("stream {stream} is gone")]
    #[non_exhaustive]
    StreamGone {
        /// The stream.
        stream: Arc<str>,
        /// The service's response.
        source: ServiceFailure,
    },

    /// The function passed to [`dead_letter_with`](crate::KinesisStream::dead_letter_with) failed or timed out. The
    /// library retries, and the checkpoint stays before the record in the meantime, as with
    /// [`DeadLetter`](Self::DeadLetter).
    #[error(
        "stream {stream}, shard {shard}, sequence number {sequence_number}: the function of dead_letter_with did not \
         store the record; the library retries"
    )]
    #[non_exhaustive]
    DeadLetterFunction {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The record's sequence number.
        sequence_number: SequenceNumber,
        /// The error that the function returned, or a timeout error.
        source: Arc<dyn std::error::Error + Send + Sync>,
    },

    /// A shard's [`AckSet`s](crate::AckSet) or folds are nacked repeatedly while other shards commit, a `PostgresSink`
    /// cannot write the shard's records until an operator acts, or the last records of a bounded read keep failing. A
    /// subscription yields this error only as the source of [`Lasting`](Self::Lasting).
    #[error(
        "stream {stream}, shard {shard}: its records were given back {failures} times in a row: {}",
        escape(reason)
    )]
    #[non_exhaustive]
    Sink {
        /// The stream.
        stream: Arc<str>,
        /// The shard.
        shard: ShardId,
        /// The number of consecutive failures.
        failures: u32,
        /// The reason for the last failure, as passed to [`AckSet::nack_because`](crate::AckSet::nack_because).
        reason: Arc<str>,
    },

    /// A [bounded read](crate::KinesisStream::stop_at) ended with work left, or a step after `take` left a failed
    /// record behind. Nothing is lost. The message says why the job ended, and what to do before you run it again.
    #[error("the job is incomplete: {} ({report})", report.advice())]
    #[non_exhaustive]
    Incomplete {
        /// The close report, which lists the unfinished work.
        report: Arc<CloseReport>,
    },

    /// A [bounded read](crate::KinesisStream::stop_at) wrote dead letters, and acknowledged no record apart from
    /// skipped ones. The next run continues after these records.
    #[error(
        "the job has written dead letters, and no record has succeeded: look for a changed schema or a mistake in the \
         program, and then redrive the dead letters ({report})"
    )]
    #[non_exhaustive]
    NothingSucceeded {
        /// The close report, which has the number of dead letters.
        report: Arc<CloseReport>,
    },

    /// A [`PublishSink`](crate::PublishSink) accepted records that were not stored, and no other call has returned
    /// their failure. Only [`shutdown`](crate::ConnectedKinesisBroker::shutdown) returns this error.
    #[error(
        "stream {stream}: {records} records that a sink had accepted were not published; publish them again. To wait \
         for records and get their failures, `close` the sink before `shutdown`"
    )]
    #[non_exhaustive]
    Unpublished {
        /// The stream. If several streams have lost records, the log names the others.
        stream: Arc<str>,
        /// The number of records. Some of them may be in the stream, if only the response is missing.
        records: u64,
        /// The first failure. `None` if the records were still being sent or retried at the deadline of the shutdown.
        source: Option<Arc<Self>>,
    },
}

/// Returns the message for [`KinesisError::Denied`]. Missing credentials get their own message, so that they are not
/// mistaken for a missing permission.
fn denied_message(action: Action, stream: &str, source: &ServiceFailure) -> String {
    if source.lacks_credentials() {
        format!(
            "no credentials were found for stream {stream}: log in to AWS, set AWS_PROFILE or AWS_ACCESS_KEY_ID and \
             AWS_SECRET_ACCESS_KEY, or give the program a role. For an emulator, call `test_credentials()`"
        )
    } else {
        format!("access denied: {action} on stream {stream}")
    }
}

fn fan_out_remedy(source: &ServiceFailure) -> String {
    match (source.kind(), source.action()) {
        (FailureKind::Denied, action) => format!("allow {action}, or name a registered consumer by FanOut::arn"),
        (FailureKind::Throttled, Action::RegisterStreamConsumer) => {
            "a stream has at most 20 consumers: deregister one that nobody uses, or have the quota raised".to_owned()
        }
        (FailureKind::ConsumerNotFound, _) => {
            "the ARN changes when a consumer is registered anew: correct it, or use FanOut::registered".to_owned()
        }
        (FailureKind::NotReady, _) => "subscribe again in a minute".to_owned(),
        _ => "FanOut::or_polling would poll instead".to_owned(),
    }
}

/// The severity of an error, from the point of view of the code that consumes a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorClass {
    /// The library handles the error, and no record is lost. The error is logged when it happens. The stream yields it
    /// only with [`yield_handled_errors`](crate::KinesisStream::yield_handled_errors).
    Transient,
    /// The library skipped records that the service no longer retains, and continues reading. The error is logged at
    /// ERROR, and counted in [`SubscriptionStats::errors`](crate::stats::SubscriptionStats::errors). The stream yields
    /// it only with [`yield_handled_errors`](crate::KinesisStream::yield_handled_errors), or as the last item of a
    /// [bounded read](crate::KinesisStream::stop_at).
    Loss,
    /// The failure needs an operator, and has persisted for the subscription's
    /// [`patience`](crate::KinesisStream::patience). The library keeps retrying.
    Lasting,
    /// The library will not deliver this record, or did not publish it.
    Record,
    /// The subscription ends after this error, or the call failed permanently.
    Fatal,
}

impl fmt::Debug for KinesisError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KinesisError::{:?}({})", self.class(), escape(&ErrorChain(self).to_string()))
    }
}

impl KinesisError {
    /// Returns the error's class, which indicates whether you need to act.
    ///
    /// ```
    /// use kinesis_stream::{ErrorClass, KinesisError};
    ///
    /// assert_eq!(KinesisError::NotConnected.class(), ErrorClass::Fatal);
    /// ```
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Store { source, .. } if source.is_start_failure() => ErrorClass::Fatal,
            Self::List { .. }
            | Self::Read { .. }
            | Self::Store { .. }
            | Self::Resume { .. }
            | Self::LeaseLost { .. }
            | Self::Seek { .. }
            | Self::Reset { .. }
            | Self::NotHeld { .. }
            | Self::DeadLetter { .. }
            | Self::Sink { .. }
            | Self::DeadLetterFunction { .. } => ErrorClass::Transient,
            Self::CheckpointLost { .. } | Self::ShardGone { .. } | Self::StreamRecreated { .. } => ErrorClass::Loss,
            Self::Lasting { .. } => ErrorClass::Lasting,
            Self::AggregatedRecord { .. } | Self::AttemptsSpent { .. } | Self::Refused { .. } | Self::GaveUp { .. } => {
                ErrorClass::Record
            }
            Self::Invalid { .. }
            | Self::NotConnected
            | Self::AlreadySubscribed { .. }
            | Self::Stream { .. }
            | Self::DeadLetterStream { .. }
            | Self::FanOut { .. }
            | Self::Denied { .. }
            | Self::Service { .. }
            | Self::DuplicateOwner { .. }
            | Self::Interrupted { .. }
            | Self::Incomplete { .. }
            | Self::NothingSucceeded { .. }
            | Self::Unpublished { .. }
            | Self::StreamGone { .. } => ErrorClass::Fatal,
        }
    }

    /// Returns whether the library handles this error itself, so that a pipeline can ignore it and continue.
    pub(crate) fn is_handled(&self) -> bool {
        matches!(self.class(), ErrorClass::Transient | ErrorClass::Loss)
    }

    /// Converts the failure of a stream-level call, as opposed to a shard read, into the variant that matches its kind.
    pub(crate) fn from_stream_call(stream: &str, source: ServiceFailure) -> Self {
        let stream = Arc::from(stream);
        match source.kind() {
            FailureKind::NotFound | FailureKind::NotReady => Self::Stream { stream, source },
            FailureKind::Denied | FailureKind::Credentials => Self::Denied { action: source.action(), stream, source },
            _ => Self::Service { stream, source },
        }
    }

    /// Replaces `source` if its message is unfit to print.
    pub(crate) fn resume(
        stream: Arc<str>,
        shard: ShardId,
        epoch: u64,
        failures: u32,
        source: Box<dyn std::error::Error + Send + Sync>,
    ) -> Self {
        Self::Resume { stream, shard, epoch, failures, source: printable_source(source.into()) }
    }

    pub(crate) fn invalid(what: &'static str, problem: impl Into<String>) -> Self {
        Self::Invalid { what, problem: problem.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // X3
    #[test]
    fn debug_shows_the_text_and_its_causes_and_no_data_of_a_record() {
        let aggregated = KinesisError::AggregatedRecord {
            stream: "s".into(),
            shard: "a".into(),
            sequence_number: "5".into(),
            partition_key: Some("secret".into()),
            data: vec![b'x'; 1 << 20].into(),
            lacks_keys: false,
        };
        let debug = format!("{aggregated:?}");
        assert!(debug.starts_with("KinesisError::Record(stream s, shard a, sequence number 5"), "{debug}");
        assert!(debug.len() < 300 && !debug.contains("secret") && !debug.contains("xxx"), "{debug}");
        let source = ServiceFailure::new(Action::GetRecords, FailureKind::Other, "out of order");
        let refused = KinesisError::from_stream_call("s", source);
        assert!(format!("{refused:?}").ends_with("out of order)"), "{refused:?}");
    }
}
