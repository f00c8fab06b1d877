//! Leases, which record which instance reads a shard and how far the consumer has read it. Every lease store implements
//! [`LeaseStore`].
//!
//! A lease is one row per consumer, stream and shard. The row names an owner (the *holder* of the lease), has an
//! *epoch* that increases with every take, and holds the [`Checkpoint`]. Every write carries its epoch, so the store
//! can refuse late writes from an instance that has lost its lease.
//!
//! - [`MemoryLeaseStore`] keeps leases in memory, so they are lost when the process exits.
//! - `EmbeddedLeaseStore`, with the feature `embedded`, keeps leases in a local file.
//! - `DynamoDbLeaseStore`, with the feature `dynamodb`, keeps leases in a DynamoDB table that instances share.
//! - `PostgresLeaseStore`, with the feature `postgres`, keeps leases in a PostgreSQL table that instances share.
//!
//! The other types are for authors of stores. The `contract` module tests that a store meets the trait's requirements.

// Read the trait first, then `memory`, which is the shortest implementation.
//
// This module only stores leases. Most store calls come from `engine/coordination`, whose `renewer` renews the leases
// and writes the checkpoints. In addition, a subscription reads the leases at startup if its stream is given by ARN,
// and `publishing/relays/successors` reads them too.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::BoxFuture;

use crate::{
    error::service::StoreError,
    position::Checkpoint,
    types::{crash_loop::CrashLoop, id::ShardId},
};

#[cfg(any(test, feature = "contract"))]
pub(crate) mod contract;
mod crash_mark;
#[cfg(feature = "dynamodb")]
mod dynamodb;
#[cfg(feature = "embedded")]
mod embedded;
mod endpoints;
mod memory;
mod next_count;
mod origin;
#[cfg(feature = "postgres")]
mod postgres;
mod quiet_mark;
mod renewal;
mod same_stream;

#[cfg(feature = "dynamodb")]
pub use self::dynamodb::DynamoDbLeaseStore;
#[cfg(all(fuzzing, feature = "dynamodb"))]
pub(crate) use self::dynamodb::fuzz_row as fuzz_dynamodb_row;
#[cfg(feature = "embedded")]
pub use self::embedded::EmbeddedLeaseStore;
#[cfg(all(fuzzing, feature = "embedded"))]
pub(crate) use self::embedded::fuzz_row as fuzz_embedded_row;
#[cfg(feature = "postgres")]
pub use self::postgres::PostgresLeaseStore;
pub(crate) use self::{
    crash_mark::{CrashMark, RecordDigest},
    endpoints::Endpoints,
    memory::InMemory,
    origin::StreamOrigin,
    quiet_mark::{marks, newest_ack},
    same_stream::is_same_stream,
};
pub use self::{memory::MemoryLeaseStore, quiet_mark::QuietMark, renewal::Renewal};

/// The consumer, stream and shard that a lease belongs to. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseKey {
    /// The consumer's name, as set with [`KinesisBroker::consumer`](crate::KinesisBroker::consumer).
    pub consumer: Arc<str>,
    /// The Kinesis stream's name, or its ARN if the subscription was given an ARN.
    pub stream: Arc<str>,
    /// The shard's ID.
    pub shard: ShardId,
}

impl LeaseKey {
    /// Creates the key for a consumer, stream and shard.
    pub fn new(consumer: impl Into<Arc<str>>, stream: impl Into<Arc<str>>, shard: impl Into<ShardId>) -> Self {
        Self { consumer: consumer.into(), stream: stream.into(), shard: shard.into() }
    }
}

impl fmt::Display for LeaseKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.consumer, self.stream, self.shard)
    }
}

/// A snapshot of one row of the lease table.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lease {
    /// The consumer, stream and shard that the row belongs to.
    pub key: LeaseKey,
    /// The instance that holds the lease, or `None` if the lease is free.
    pub owner: Option<Arc<str>>,
    /// The lease's epoch, which increases with every take.
    pub epoch: u64,
    /// The write counter, which every write of any kind increases by one.
    ///
    /// If the counter does not change for the lease's time to live, the owner is presumed dead. The observing instance
    /// measures that time on its own monotonic clock, so clocks are never compared between hosts.
    pub counter: u64,
    /// The consumer's progress in the shard, or `None` if nothing has been read yet.
    pub checkpoint: Option<Checkpoint>,
    /// The shard's parents. They are stored so that the lineage is still available after Kinesis stops listing them.
    pub parents: Vec<ShardId>,
    /// The creation time of the Kinesis stream in Unix milliseconds, or `None` if the service did not report it.
    ///
    /// A stream that is deleted and recreated under the same name is a different stream, and the checkpoint does not
    /// apply to it.
    pub stream_created: Option<i64>,
    /// The instance that has requested a hand-over of this shard, or `None` if there is no request.
    pub wanted_by: Option<Arc<str>>,
    /// Whether the holder is, or may be, another program that uses the same table, such as the Kinesis Client Library.
    ///
    /// Such a program does not support hand-over requests, and may fail on a row that a request has changed, so the
    /// library sends it no requests. `false` by default. Only a store that shares its table with other programs sets
    /// this field.
    pub is_foreign: bool,
    /// How long the last owner's lease stays valid after a write, or `None` if the owner did not store a time to live.
    ///
    /// Instances that are configured with a shorter time to live also wait this long.
    pub ttl: Option<Duration>,
    /// The last mark that [`LeaseStore::renew_with`] stored. `None` by default.
    pub quiet: Option<QuietMark>,
    /// The shard's smoothed throughput in bytes per second, counted as 1 KiB per record if that gives a higher value.
    ///
    /// `None` unless the last owner balances by throughput. A take replaces the weight with [`Take::weight`].
    pub weight: Option<u64>,
    pub(crate) in_memory: InMemory,
}

/// All rows of one consumer and stream, as returned by [`LeaseStore::read_leases`].
///
/// ```
/// use kinesis_stream::{Lease, LeaseKey, Leases, Seen};
///
/// let row = Lease::new(LeaseKey::new("archive", "orders", "shardId-000000000000"), Seen::new(3, 250));
/// let leases: Leases = vec![row].into();
/// assert_eq!((leases.rows.len(), leases.unreadable.len()), (1, 0));
/// ```
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Leases {
    /// The rows, in any order.
    pub rows: Vec<Lease>,
    /// The rows that exist but are malformed, for example after a manual edit. Empty by default.
    ///
    /// The library does not take a shard whose row is unreadable, and the shard's children wait. All other shards
    /// continue. A store that fails the whole call instead stops every shard of the consumer.
    pub unreadable: Vec<UnreadableLease>,
}

/// A lease row that exists but is malformed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct UnreadableLease {
    /// The consumer, stream and shard that the row belongs to.
    pub key: LeaseKey,
    /// The reason why the row cannot be read. The message names the table, the row and the column.
    pub error: StoreError,
}

impl Leases {
    /// Creates a listing of `rows`, with no unreadable rows.
    #[must_use]
    pub fn new(rows: Vec<Lease>) -> Self {
        Self { rows, unreadable: Vec::new() }
    }

    /// Returns the rows, provided that all of them are readable.
    ///
    /// # Errors
    ///
    /// Returns the error of the first unreadable row, if there is such a row.
    pub fn into_rows(self) -> Result<Vec<Lease>, StoreError> {
        match self.unreadable.into_iter().next() {
            Some(row) => Err(row.error),
            None => Ok(self.rows),
        }
    }

    /// Adds the row for `key`: to [`rows`](Self#structfield.rows) if `row` is `Ok`, and to
    /// [`unreadable`](Self#structfield.unreadable) otherwise.
    pub fn push(&mut self, key: LeaseKey, row: Result<Lease, StoreError>) {
        match row {
            Ok(row) => self.rows.push(row),
            Err(error) => self.unreadable.push(UnreadableLease { key, error }),
        }
    }
}

impl From<Vec<Lease>> for Leases {
    fn from(rows: Vec<Lease>) -> Self {
        Self::new(rows)
    }
}

impl FromIterator<Lease> for Leases {
    fn from_iter<I: IntoIterator<Item = Lease>>(rows: I) -> Self {
        Self::new(rows.into_iter().collect())
    }
}

/// A lease that an instance has taken. [`renew`](LeaseStore::renew), [`checkpoint`](LeaseStore::checkpoint) and
/// [`release`](LeaseStore::release) are conditional on its owner and epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// The consumer, stream and shard that the lease is for.
    pub key: LeaseKey,
    /// The instance that holds the lease.
    pub owner: Arc<str>,
    /// The epoch that the lease got when it was taken.
    pub epoch: u64,
}

/// A request to take a lease, passed to [`LeaseStore::take`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Take {
    /// The consumer, stream and shard that the lease is for.
    pub key: LeaseKey,
    /// The instance that takes the lease.
    pub owner: Arc<str>,
    /// Stored in the row as [`Lease::ttl`].
    pub ttl: Option<Duration>,
    /// The state of the row when the instance last read it, or `None` if there was no row. The take is conditional on
    /// this state.
    pub seen: Option<Seen>,
    /// Stored in the row as [`Lease::parents`].
    pub parents: Vec<ShardId>,
    /// Stored in the row as [`Lease::stream_created`].
    pub stream_created: Option<i64>,
    /// Whether to discard the row's checkpoint, because it belongs to another stream of the same name or a seek
    /// replaces it.
    ///
    /// Also set if the row has no checkpoint. The store then writes the "no checkpoint" state again, which overwrites
    /// any value that the Kinesis Client Library may have written.
    pub forget_checkpoint: bool,
    /// The time at which the shard opens, in Unix milliseconds by the service's clock. 0 means the shard's oldest
    /// record.
    ///
    /// The store writes this time as [`Checkpoint::Since`] atomically with the take, so that the next reader opens at
    /// the same position. Set only if the row that was seen has no checkpoint, or if its checkpoint is to be discarded.
    pub since: Option<i64>,
    /// A value that the new epoch must exceed, even in a new row.
    ///
    /// 0 unless the sink of [`resume_from`](crate::KinesisStream::resume_from) holds a higher epoch than the row. See
    /// [`epoch_before`](Self::epoch_before).
    pub epoch_above: u64,
    /// Stored in the row as [`Lease::weight`]. `None` removes the previous owner's weight.
    pub weight: Option<u64>,
}

/// The state of a row that a conditional write expects to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The value of [`Lease::epoch`] when the row was read.
    pub epoch: u64,
    /// The value of [`Lease::counter`] when the row was read.
    pub counter: u64,
}

impl Held {
    /// Creates a `Held` for the lease `key`, which `owner` has taken with `epoch`.
    pub fn new(key: LeaseKey, owner: impl Into<Arc<str>>, epoch: u64) -> Self {
        Self { key, owner: owner.into(), epoch }
    }
}

impl Take {
    /// Creates a take for a row that does not exist yet. Use the `with_*` methods to set the other fields.
    pub fn new(key: LeaseKey, owner: impl Into<Arc<str>>) -> Self {
        let owner = owner.into();
        Self {
            key,
            owner,
            ttl: None,
            seen: None,
            parents: Vec::new(),
            stream_created: None,
            forget_checkpoint: false,
            since: None,
            epoch_above: 0,
            weight: None,
        }
    }

    /// Sets [`ttl`](Self#structfield.ttl).
    #[must_use]
    pub fn with_ttl(self, ttl: Option<Duration>) -> Self {
        Self { ttl, ..self }
    }

    /// Sets [`seen`](Self#structfield.seen).
    #[must_use]
    pub fn with_seen(self, seen: Option<Seen>) -> Self {
        Self { seen, ..self }
    }

    /// Sets [`parents`](Self#structfield.parents).
    #[must_use]
    pub fn with_parents(self, parents: Vec<ShardId>) -> Self {
        Self { parents, ..self }
    }

    /// Sets [`stream_created`](Self#structfield.stream_created).
    #[must_use]
    pub fn with_stream_created(self, stream_created: Option<i64>) -> Self {
        Self { stream_created, ..self }
    }

    /// Sets [`forget_checkpoint`](Self#structfield.forget_checkpoint).
    #[must_use]
    pub fn with_forget_checkpoint(self, forget_checkpoint: bool) -> Self {
        Self { forget_checkpoint, ..self }
    }

    /// Sets [`since`](Self#structfield.since).
    #[must_use]
    pub fn with_since(self, since: Option<i64>) -> Self {
        Self { since, ..self }
    }

    /// Sets [`epoch_above`](Self#structfield.epoch_above).
    #[must_use]
    pub fn with_epoch_above(self, epoch_above: u64) -> Self {
        Self { epoch_above, ..self }
    }

    /// Sets [`weight`](Self#structfield.weight).
    #[must_use]
    pub fn with_weight(self, weight: Option<u64>) -> Self {
        Self { weight, ..self }
    }

    /// Returns the epoch that the store increments: the higher of `row` and
    /// [`epoch_above`](Self#structfield.epoch_above).
    ///
    /// `row` is the row's current epoch, or 0 if there is no row. This is a helper for implementations of
    /// [`LeaseStore::take`].
    #[must_use]
    pub fn epoch_before(&self, row: u64) -> u64 {
        row.max(self.epoch_above)
    }

    /// Returns the row's checkpoint after this take, given the checkpoint `before` it. This is a helper for
    /// implementations of [`LeaseStore::take`].
    #[must_use]
    pub fn checkpoint_after(&self, before: Option<Checkpoint>) -> Option<Checkpoint> {
        before.filter(|_| !self.forget_checkpoint).or_else(|| self.since.map(Checkpoint::Since))
    }

    /// Returns the row after this take, given the row `before` it. `increase` gets the name and the value of the epoch
    /// or the counter, and returns the next value.
    fn row_after<E>(&self, before: Option<&Lease>, increase: impl Fn(&str, u64) -> Result<u64, E>) -> Result<Lease, E> {
        Ok(Lease {
            key: self.key.clone(),
            owner: Some(Arc::clone(&self.owner)),
            epoch: increase("epoch", self.epoch_before(before.map_or(0, |row| row.epoch)))?,
            counter: increase("counter", before.map_or(0, |row| row.counter))?,
            checkpoint: self.checkpoint_after(before.and_then(|row| row.checkpoint.clone())),
            parents: self.parents.clone(),
            stream_created: self.stream_created,
            wanted_by: None,
            is_foreign: false,
            ttl: self.ttl,
            quiet: before.and_then(|row| row.quiet.clone()).filter(|_| !self.forget_checkpoint),
            weight: self.weight,
            in_memory: InMemory(false),
        })
    }
}

impl Seen {
    /// Creates a row state with the given epoch and counter.
    #[must_use]
    pub fn new(epoch: u64, counter: u64) -> Self {
        Self { epoch, counter }
    }
}

impl Lease {
    /// Creates a free row without a checkpoint. Use the `with_*` methods to set the other fields.
    ///
    /// ```
    /// use kinesis_stream::{Checkpoint, Lease, LeaseKey, Seen};
    ///
    /// let key = LeaseKey::new("archive", "orders", "shardId-000000000000");
    /// let lease = Lease::new(key, Seen::new(3, 250))
    ///     .with_owner(Some("instance-1".into()))
    ///     .with_checkpoint(Some(Checkpoint::ShardEnd));
    /// assert!(lease.is_ended());
    /// ```
    #[must_use]
    pub fn new(key: LeaseKey, seen: Seen) -> Self {
        let Seen { epoch, counter } = seen;
        Self {
            key,
            owner: None,
            epoch,
            counter,
            checkpoint: None,
            parents: Vec::new(),
            stream_created: None,
            wanted_by: None,
            is_foreign: false,
            ttl: None,
            quiet: None,
            weight: None,
            in_memory: InMemory(false),
        }
    }

    /// Sets [`owner`](Self#structfield.owner).
    #[must_use]
    pub fn with_owner(self, owner: Option<Arc<str>>) -> Self {
        Self { owner, ..self }
    }

    /// Sets [`checkpoint`](Self#structfield.checkpoint).
    #[must_use]
    pub fn with_checkpoint(self, checkpoint: Option<Checkpoint>) -> Self {
        Self { checkpoint, ..self }
    }

    /// Sets [`parents`](Self#structfield.parents).
    #[must_use]
    pub fn with_parents(self, parents: Vec<ShardId>) -> Self {
        Self { parents, ..self }
    }

    /// Sets [`stream_created`](Self#structfield.stream_created).
    #[must_use]
    pub fn with_stream_created(self, stream_created: Option<i64>) -> Self {
        Self { stream_created, ..self }
    }

    /// Sets [`wanted_by`](Self#structfield.wanted_by).
    #[must_use]
    pub fn with_wanted_by(self, wanted_by: Option<Arc<str>>) -> Self {
        Self { wanted_by, ..self }
    }

    /// Sets [`is_foreign`](Self#structfield.is_foreign).
    #[must_use]
    pub fn with_is_foreign(self, is_foreign: bool) -> Self {
        Self { is_foreign, ..self }
    }

    /// Sets [`ttl`](Self#structfield.ttl).
    #[must_use]
    pub fn with_ttl(self, ttl: Option<Duration>) -> Self {
        Self { ttl, ..self }
    }

    /// Sets [`quiet`](Self#structfield.quiet).
    #[must_use]
    pub fn with_quiet(self, quiet: Option<QuietMark>) -> Self {
        Self { quiet, ..self }
    }

    /// Sets [`weight`](Self#structfield.weight).
    #[must_use]
    pub fn with_weight(self, weight: Option<u64>) -> Self {
        Self { weight, ..self }
    }

    /// Returns whether the row belongs to the stream with the creation time `created` (Unix milliseconds), and not to
    /// another stream of the same name.
    ///
    /// A time in whole seconds matches the same time in milliseconds, and an unknown time matches any time.
    #[must_use]
    pub fn is_of_stream(&self, created: Option<i64>) -> bool {
        is_same_stream(self.stream_created, created)
    }

    /// Returns the time until which the shard is known to have been idle: no record arrived between the checkpoint and
    /// this time. The time is in Unix milliseconds by the service's clock.
    ///
    /// Returns `None` unless [`quiet`](Self#structfield.quiet) was stored with the row's current epoch and checkpoint.
    #[must_use]
    pub fn quiet_until(&self) -> Option<i64> {
        marks(self).quiet_until
    }

    /// Returns the latest time at which the consumer is known to have had no unread record after the checkpoint: while
    /// the shard was idle, or when a [bounded read](crate::KinesisStream::stop_at) stopped. The time is in Unix
    /// milliseconds by the service's clock.
    ///
    /// Unlike [`quiet_until`](Self::quiet_until), it may come from an earlier epoch. Use it to judge whether records
    /// have expired unread, and not as a place to read from.
    #[must_use]
    pub fn caught_up_at(&self) -> Option<i64> {
        quiet_mark::caught_up_at(self)
    }

    /// Returns how often the consumer has ended in this shard without progress, or `None` if the row records no such
    /// end. See [`CrashLoop`].
    #[must_use]
    pub fn crash_loop(&self) -> Option<CrashLoop> {
        CrashMark::of_row(self).map(|mark| mark.state).filter(|state| state.leases > 0)
    }

    /// Returns whether the shard has been read to its end.
    #[must_use]
    pub fn is_ended(&self) -> bool {
        self.checkpoint == Some(Checkpoint::ShardEnd)
    }

    /// Returns the row's epoch and counter, for use as the condition of a write.
    #[must_use]
    pub fn seen(&self) -> Seen {
        Seen { epoch: self.epoch, counter: self.counter }
    }

    fn is_held_by(&self, held: &Held) -> bool {
        self.owner.as_ref() == Some(&held.owner) && self.epoch == held.epoch
    }
}

/// The outcome of a conditional write that reached the store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "stores construct the variants, so the row cannot be boxed")]
pub enum Write<T = ()> {
    /// The write was applied.
    Applied(T),
    /// The condition did not hold, and nothing was written. Contains the current row, or `None` if there is no row.
    Refused(Option<Lease>),
}

/// The consistency of a read. A `Strong` read reflects every write that was applied before it, and an `Eventual` read
/// may not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    Strong,
    Eventual,
}

/// The future that the methods of a [`LeaseStore`] return.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// A table of leases, shared by the instances of a consumer.
///
/// You choose a store or implement your own, and the library calls it. Every method is one atomic operation on one row,
/// except [`read_leases`](Self::read_leases), which may read row by row.
///
/// # What a store must do
///
/// - **Check the condition and apply the write atomically.** Of a hundred concurrent takes of one row, the store
///   applies exactly one.
/// - **Increase [`Lease::counter`] by one with every applied write.** Increase [`Lease::epoch`] only with a take: by
///   one, or to one above [`Take::epoch_above`] if that is higher.
/// - **Do not use a clock.** A store neither expires leases nor reads the time. The instance that reads the rows
///   decides which leases have expired.
/// - **Report a refused write as [`Write::Refused`], not as an [`Err`].** After an `Err`, the write may or may not have
///   been applied. The library retries the write or reads the row again, so a retry must be harmless. A repeated
///   renewal or checkpoint is applied again. A repeated take, ask or release is refused because it has already taken
///   effect, and the refusal contains the row that shows this.
/// - **Apply a holder's calls in the order in which they were made.** An abandoned call must not be applied after a
///   later call, or a stored checkpoint would move back. A store that works over a network therefore also makes each
///   write conditional on the counter from its last response.
/// - **Read consistently.** [`read_leases`](Self::read_leases) and the row in a refusal reflect every write that was
///   applied before the call.
/// - **Isolate malformed rows.** [`read_leases`](Self::read_leases) lists a malformed row as unreadable. A write to
///   such a row changes nothing, and returns a [`StoreError`] of the kind
///   [`UnreadableRow`](crate::StoreErrorKind::UnreadableRow).
/// - **Respond in bounded time.** The library abandons a call after one renewal interval and treats it as failed. A
///   read of all rows may need many round trips, so it gets more time: its timeout doubles after each abandoned call,
///   up to five minutes. The store should therefore put a timeout on each round trip.
///
/// Authors of a store can check these requirements with the test suite `contract::run`, behind the cargo feature
/// `contract`.
///
/// # Cancel safety
///
/// The library may drop a future before it completes. As after an `Err`, the write may or may not have been applied.
pub trait LeaseStore: fmt::Debug + Send + Sync + 'static {
    /// Returns all rows of one consumer and stream, in any order, with the malformed rows listed separately.
    ///
    /// A row in [`Leases::unreadable`] holds back only its own shard, whereas an error stops every shard of the
    /// consumer.
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases>;

    /// Like [`read_leases`](Self::read_leases), but fails if any row cannot be read.
    fn leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Vec<Lease>> {
        Box::pin(async move { self.read_leases(consumer, stream).await?.into_rows() })
    }

    /// Like [`read_leases`](Self::read_leases), but reads several streams of one consumer in one call.
    ///
    /// The future yields one result per stream, in the order of `streams`. If the whole call fails, the error applies
    /// to every stream.
    ///
    /// Implement this method if it costs less than one call per stream, for example because every read scans the table.
    /// The default implementation returns `None`, and the library then reads each stream separately.
    fn read_streams<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        let _ = (consumer, streams);
        None
    }

    /// Like [`read_streams`](Self::read_streams), but eventually consistent: each row may be slightly out of date.
    ///
    /// The library calls this method while no lease is moving in the fleet, to check that this is still the case. It
    /// always does a consistent read before it acts. Implement this method if an eventually consistent read is cheaper.
    /// The default implementation calls `read_streams`.
    fn read_stale<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        self.read_streams(consumer, streams)
    }

    /// Makes `take.owner` the holder, sets the epoch to one above [`Take::epoch_before`], and returns the new row.
    ///
    /// The write is conditional on the row matching `take.seen`, or on the row being absent if `take.seen` is `None`.
    /// It makes no difference whether the lease was held or free.
    ///
    /// - A new row starts with counter 1, and with epoch 1 or one above [`Take::epoch_above`].
    /// - [`Take::checkpoint_after`] computes the checkpoint. An existing row keeps its checkpoint unless
    ///   [`Take::forget_checkpoint`] is set, and a row without a checkpoint gets [`Take::since`].
    /// - [`Lease::wanted_by`] is cleared.
    /// - The parents, the stream's creation time and the time to live are copied from `take`. A store keeps the time to
    ///   live with at least millisecond precision.
    /// - A store that [keeps weights](Self::keeps_weights) stores [`Take::weight`].
    /// - [`Lease::quiet`] should be kept, unless the checkpoint is discarded. If a take removes the mark, the library
    ///   writes it again, but a crash in between loses a seek under [`resume_from`](crate::KinesisStream::resume_from).
    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>>;

    /// Increases the counter to show that the holder is alive, and atomically stores the fields that are set in
    /// `renewal`. Conditional on owner and epoch.
    ///
    /// - The checkpoint replaces any previous value, because only the library can order the positions in a shard. A
    ///   store also keeps the sub-sequence number of [`Checkpoint::After`]. Storing the end of a shard also clears
    ///   [`Lease::wanted_by`], because no instance needs the shard any more.
    /// - The [`QuietMark`] must be stored unchanged. It holds what keeps a later start from skipping records.
    /// - The weight is stored only by a store that [keeps weights](Self::keeps_weights).
    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write>;

    /// Calls [`renew_with`](Self::renew_with) with nothing to store.
    fn renew<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        Box::pin(async move { self.renew_with(held, &Renewal::default()).await })
    }

    /// Calls [`renew_with`](Self::renew_with) with only a checkpoint to store.
    fn checkpoint<'a>(&'a self, held: &'a Held, checkpoint: &'a Checkpoint) -> StoreFuture<'a, Write> {
        Box::pin(async move { self.renew_with(held, &Renewal::from_checkpoint(checkpoint)).await })
    }

    /// Returns whether both [`take`](Self::take) and [`renew_with`](Self::renew_with) store the weight. The default is
    /// `false`, in which case the library sends no weights.
    fn keeps_weights(&self) -> bool {
        false
    }

    /// Releases the lease: removes the owner and keeps everything else. Conditional on owner and epoch, so later writes
    /// with that epoch are refused.
    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write>;

    /// Requests that the holder hand the shard over to the instance `by`, by setting [`Lease::wanted_by`]. Conditional
    /// on the row matching `seen`.
    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write>;

    /// Withdraws a hand-over request: clears [`Lease::wanted_by`] and increases the counter. Conditional on the row
    /// matching `seen`.
    ///
    /// The library calls this method when the requesting instance closes and so does not need the shard any more.
    ///
    /// This method is optional. The default implementation changes nothing and returns `Write::Refused(None)`. The
    /// shard then stays without an owner for two renewal intervals after it is released.
    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        let _ = (key, seen);
        Box::pin(async { Ok(Write::Refused(None)) })
    }

    /// Removes the row of a shard that no longer exists and on which no other row depends. Conditional on the row
    /// matching `seen`.
    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write>;
}

impl<S: LeaseStore + ?Sized> LeaseStore for Arc<S> {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        (**self).read_leases(consumer, stream)
    }

    fn read_streams<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        (**self).read_streams(consumer, streams)
    }

    fn read_stale<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        (**self).read_stale(consumer, streams)
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        (**self).take(take)
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        (**self).renew_with(held, renewal)
    }

    fn keeps_weights(&self) -> bool {
        (**self).keeps_weights()
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        (**self).release(held)
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        (**self).ask(key, seen, by)
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        (**self).withdraw_ask(key, seen)
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        (**self).delete(key, seen)
    }
}
