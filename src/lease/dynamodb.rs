//! Leases in a DynamoDB table, which the instances of a consumer share.
//!
//! Read in this order: `write` and `reading` (the calls), `expression` (a conditional write), `row`, `checkpoint` and
//! `attribute` (the format), `keys`, `counters`, `take_id`, `table`, `client` and `mismatch`.
//!
//! **Each step is one conditional call,** and its refusal shows the row. The holder's writes are also conditional on
//! the counter, so a call that was abandoned cannot take effect after a later one. A take stores a random id; after a
//! lost response, the id tells this take from another instance's.
//!
//! **The rows have the attributes of the Kinesis Client Library,** so an application can move from it to this library
//! and back.

use std::{fmt, sync::Arc};

use aws_config::SdkConfig;
use aws_sdk_dynamodb::Client;

mod attribute;
mod checkpoint;
mod client;
mod counter_cache;
mod endpoint_mismatch;
mod expression;
mod kcl_stream;
mod key_format;
mod reading;
mod row;
mod table;
mod take_id;
mod write;

use self::{
    attribute::{OWNER, WANTED_BY, text},
    client::{ClientSource, StandardChain},
    counter_cache::CounterCache,
    kcl_stream::KclStream,
    key_format::KeyFormat,
    table::Table,
};
use crate::{
    aws::config::{self, AwsOverrides},
    error::KinesisError,
    error::service::StoreError,
    lease::{Consistency, Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
    position::Checkpoint,
};

/// Leases in a DynamoDB table. They outlive the process, and the instances of a consumer share them.
///
/// Clones share one connection and one cache of counters. Behind the cargo feature `dynamodb`, off by default.
///
/// ```no_run
/// use kinesis_stream::{DynamoDbLeaseStore, prelude::*};
///
/// # async fn example() -> Result<(), KinesisError> {
/// let leases = DynamoDbLeaseStore::new("quake-leases")?.create_if_missing();
/// let broker = KinesisBroker::new().consumer("quake-archive").lease_store(leases).connect().await?;
/// let quakes = broker.subscribe("quakes").await?;
/// # drop(quakes);
/// # Ok(())
/// # }
/// ```
///
/// # The table
///
/// One table holds the leases of any number of consumers and streams. Its hash key is `leaseKey`, a string; it has no
/// range key, and this library uses no index. [`create_if_missing`](Self::create_if_missing) creates it, or you create
/// it:
///
/// ```text
/// aws dynamodb create-table --table-name quake-leases --billing-mode PAY_PER_REQUEST \
///     --key-schema AttributeName=leaseKey,KeyType=HASH \
///     --attribute-definitions AttributeName=leaseKey,AttributeType=S
/// ```
///
/// Do not set a time to live on it: a row that expires loses its checkpoint.
///
/// # Permissions
///
/// ```json
/// {
///   "Version": "2012-10-17",
///   "Statement": [{
///     "Effect": "Allow",
///     "Action": ["dynamodb:Scan", "dynamodb:GetItem", "dynamodb:UpdateItem", "dynamodb:DeleteItem"],
///     "Resource": "arn:aws:dynamodb:REGION:ACCOUNT:table/quake-leases"
///   }]
/// }
/// ```
///
/// [`create_if_missing`](Self::create_if_missing) also needs `dynamodb:CreateTable` and `dynamodb:DescribeTable` if the
/// table is missing. If it exists, neither is called.
///
/// # What it costs
///
/// Each held shard is written at every renewal or checkpoint, and each instance scans the *whole table* up to once
/// per `renew_interval`. So give a consumer with many shards a separate table. `docs/cost.md` has the figures.
///
/// # Rows
///
/// A row has the attributes of the Kinesis Client Library, the *KCL*, under its names and types: `leaseKey` (S),
/// `leaseOwner` (S, absent while free), `leaseCounter` (N), `checkpoint` (S), `checkpointSubSequenceNumber` (N),
/// `ownerSwitchesSinceCheckpoint` (N), `parentShardId` (SS, absent if there are none). This library adds `epoch` (N),
/// `streamCreated` (N), `wantedBy` (S), `leaseTtlMillis` (N), `takeId` (S), `quietMark` (S), `weight` (N),
/// `weightEpoch` (N), and at most one of these next to `checkpoint = TRIM_HORIZON`:
///
/// | attribute | meaning |
/// |---|---|
/// | `openAtInitialPosition` (BOOL) | no checkpoint: nothing was read |
/// | `openAtSequenceNumber` (S) | [`Checkpoint::At`] |
/// | `openAtTimestamp` (N) | [`Checkpoint::Since`] |
///
/// The library keeps attributes that it does not know, and skips rows whose `entityType` is not `LEASE`.
///
/// # From the KCL and back
///
/// By default a key is `consumer/stream/shard`. With [`bare_shard_ids`](Self::bare_shard_ids) it is the shard alone, as
/// in the table that the KCL makes for an application with one stream; with [`kcl_streams`](Self::kcl_streams) it is as
/// for several streams. So an application can move to this library on its existing table, and back: stop all instances
/// of one, then start the other. Never run both at once. `docs/migrating-from-kcl.md` has the procedure.
///
/// From a checkpoint of the KCL this library continues without losing a record. Both give a checkpoint the same
/// meaning, also inside an aggregated record. `TRIM_HORIZON` is the oldest record. `LATEST` and `AT_TIMESTAMP` are no
/// checkpoint, so the subscription's `initial_position` applies.
///
/// On the way back, the KCL continues after the checkpoints it knows. Where it finds one of this library's attributes,
/// it reads from the horizon: it reads records again and skips none.
///
/// # Under the hood
///
/// Every write is one conditional call, and a refusal shows the row. The holder's writes are conditional on owner,
/// epoch and the counter of the last response, so an abandoned write that arrives late is refused. A take stores a
/// random id, so after a lost response the store recognizes its take, even between two processes with one owner id.
/// Reads are consistent, except for [`LeaseStore::read_stale`]. No clock of any host is written or compared.
///
/// The SDK retries throttling and short outages within a call, and the library retries beyond that. An error names the
/// table, the row, the operation and what to do, and keeps the SDK's error as its `source()`.
#[derive(Clone)]
#[must_use = "a store does nothing until a broker uses it"]
pub struct DynamoDbLeaseStore {
    table: Table,
    keys: KeyFormat,
    counters: Arc<CounterCache>,
}

impl DynamoDbLeaseStore {
    /// Leases in this table, configured by the SDK's standard chain: environment, profile, web identity, container,
    /// instance. The first call loads the chain, so this does no I/O.
    ///
    /// The configuration of the broker does not apply here. If you made that from an `SdkConfig`, make the store with
    /// [`from_config`](Self::from_config).
    ///
    /// The timeout of one attempt is 1 s, and the first pause between attempts is at most 50 ms, because the library
    /// abandons a call after a `renew_interval`, 3 s by default. At a round trip of 350 ms, new connections time out
    /// and slow the start down: set a longer timeout with [`from_config`](Self::from_config).
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the name is not 3 to 255 letters, digits, `_`, `.` and `-`, nor the ARN of a table.
    /// An ARN reaches a table of another account in the same region.
    pub fn new(table: impl Into<Arc<str>>) -> Result<Self, KinesisError> {
        Self::from_source(table.into(), ClientSource::StandardChain(StandardChain::default()))
    }

    /// Leases in this table, with this configuration and its retries and timeouts. If it sets no timeout of an attempt,
    /// that is 1 s.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials) take
    /// precedence over it.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the table's name, as for [`new`](Self::new), or the configuration lacks a region,
    /// credentials or another part that every call needs.
    pub fn from_config(table: impl Into<Arc<str>>, config: SdkConfig) -> Result<Self, KinesisError> {
        config::check(&config, config::DYNAMODB)?;
        Self::from_source(table.into(), ClientSource::from_config(config))
    }

    /// Leases in this table, through this client. Set its timeout of one attempt to about 1 s: the library abandons a
    /// call after a `renew_interval`, 3 s by default. With adaptive retries and no retry partition, the store uses a
    /// copy with a rate limiter of its own.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials) take
    /// precedence over it.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the table's name, as for [`new`](Self::new).
    pub fn from_client(table: impl Into<Arc<str>>, client: Client) -> Result<Self, KinesisError> {
        Self::from_source(table.into(), ClientSource::from_client(client::with_own_rate_limiter(client)))
    }

    fn from_source(table: Arc<str>, source: ClientSource) -> Result<Self, KinesisError> {
        Ok(Self { table: Table::new(table, source)?, keys: KeyFormat::Joined, counters: Arc::default() })
    }

    /// Creates the table at the first call if it is missing, billed on demand. Several instances may do so at once.
    ///
    /// The table takes some seconds to become active. Until then calls fail with an error that says so; a subscription
    /// yields these errors and retries. A table that existed and is missing later is not created again.
    pub fn create_if_missing(mut self) -> Self {
        self.table.create_if_missing = true;
        self
    }

    /// Makes the shard alone the key of a row, as the KCL does for one stream. Use this for a table that the KCL wrote
    /// or will read.
    ///
    /// A table with bare shard ids is for one consumer and one stream. The store refuses every consumer and stream
    /// other than the first that uses it. It cannot see other processes.
    pub fn bare_shard_ids(mut self) -> Self {
        self.keys = KeyFormat::bare();
        self
    }

    /// Makes the keys of rows as the KCL does for an application with several streams. Use this for a table that such
    /// an application wrote or will read. Each stream is given as the application has it in its `StreamIdentifier`:
    ///
    /// ```
    /// # use kinesis_stream::{DynamoDbLeaseStore, KinesisError};
    /// # fn example() -> Result<(), KinesisError> {
    /// let leases = DynamoDbLeaseStore::new("quake-archive")?
    ///     .kcl_streams(["123456789012:quakes:1700000000", "123456789012:tides:1700000001"])?;
    /// # drop(leases);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The last number must be the one that the KCL was given. It is in the keys of the table:
    /// `123456789012:quakes:1700000000:shardId-000000000000`. Such a table is for one consumer. If two accounts have a
    /// stream of one name, subscribe to them by their ARNs.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: a text has another form.
    pub fn kcl_streams<S: AsRef<str>>(mut self, streams: impl IntoIterator<Item = S>) -> Result<Self, KinesisError> {
        let streams = streams.into_iter().map(|stream| KclStream::parse(stream.as_ref()));
        self.keys = KeyFormat::kcl(streams.collect::<Result<Vec<_>, _>>()?);
        Ok(self)
    }

    /// The URL of a server other than AWS, for example `http://127.0.0.1:8000`. Not set by default.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        self.update_access(|access| access.endpoint = Some(url.into()))
    }

    /// The region of the table. By default the one that the standard chain finds.
    pub fn region(self, region: impl Into<String>) -> Self {
        self.update_access(|access| access.region = Some(region.into()))
    }

    /// Fixed fake credentials, for a local server. This also sets the region to `us-east-1` unless one is set.
    pub fn test_credentials(self) -> Self {
        self.update_access(|access| access.test_credentials = true)
    }

    fn update_access(mut self, update: impl FnOnce(&mut AwsOverrides)) -> Self {
        self.table.source = self.table.source.update_access(update);
        self
    }
}

impl LeaseStore for DynamoDbLeaseStore {
    fn leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Vec<Lease>> {
        Box::pin(async move { self.read_leases(consumer, stream).await?.into_rows() })
    }

    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        Box::pin(async move {
            let mut per_stream = self.scan(consumer, &[stream.into()], Consistency::Strong).await?;
            per_stream.pop().unwrap_or_else(|| Ok(Leases::default()))
        })
    }

    fn read_streams<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        Some(Box::pin(self.scan(consumer, streams, Consistency::Strong)))
    }

    fn read_stale<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        Some(Box::pin(self.scan(consumer, streams, Consistency::Eventual)))
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        Box::pin(self.take_lease(take))
    }

    fn renew<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        Box::pin(self.write_as_holder(held, |write| write))
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        Box::pin(self.renew_lease(held, renewal))
    }

    fn keeps_weights(&self) -> bool {
        true
    }

    fn checkpoint<'a>(&'a self, held: &'a Held, checkpoint: &'a Checkpoint) -> StoreFuture<'a, Write> {
        Box::pin(async move { self.renew_lease(held, &Renewal::from_checkpoint(checkpoint)).await })
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        Box::pin(async move {
            let written = self.write_as_holder(held, |write| write.remove([OWNER])).await?;
            self.counters.remove(held);
            Ok(written)
        })
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        Box::pin(self.write_if_unchanged(key, seen, move |write| write.set(WANTED_BY, text(by))))
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        Box::pin(self.write_if_unchanged(key, seen, |write| write.remove([WANTED_BY])))
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        Box::pin(self.delete_if_unchanged(key, seen))
    }
}

impl fmt::Debug for DynamoDbLeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DynamoDbLeaseStore")
            .field("table", &self.table.name)
            .field("source", &self.table.source)
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}

/// Makes a row of the bytes: a name, a type and a short text for each attribute. See [`crate::fuzzing`].
#[cfg(fuzzing)]
pub(crate) fn fuzz_row(mut bytes: &[u8]) {
    use aws_sdk_dynamodb::types::AttributeValue;

    use self::{attribute as name, row::LeaseItem};

    let names = [
        name::OWNER,
        name::COUNTER,
        name::CHECKPOINT,
        name::SUB_SEQUENCE,
        name::PARENTS,
        name::ENTITY_TYPE,
        name::EPOCH,
        name::STREAM_CREATED,
        name::WANTED_BY,
        name::TAKE_ID,
        name::OPEN_AT_SEQUENCE,
        name::OPEN_AT_TIMESTAMP,
        name::OPEN_AT_INITIAL,
        name::QUIET_MARK,
        name::WEIGHT,
        name::WEIGHT_EPOCH,
    ];
    let mut item = name::AttributeMap::new();
    while let [name, kind, length, rest @ ..] = bytes {
        let (text, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        let text = String::from_utf8_lossy(text).into_owned();
        let value = match kind % 4 {
            0 => AttributeValue::S(text),
            1 => AttributeValue::N(text),
            2 => AttributeValue::Ss(text.split(' ').map(str::to_owned).collect()),
            _ => AttributeValue::Bool(text.is_empty()),
        };
        item.insert(names[usize::from(*name) % names.len()].to_owned(), value);
        bytes = rest;
    }
    let row = LeaseItem { table: "leases", item: &item, has_kcl_key: true };
    let _ = (row.is_lease(), row.was_taken_by("take"));
    let _ = row.decode(LeaseKey::new("consumer", "stream", "shard"));
}
