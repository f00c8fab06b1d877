//! A lease store on a DynamoDB table, which the instances of a consumer share.
//!
//! Read in this order: `write` and `reading` (the calls), `expression` (the builder for conditional writes), `row`,
//! `checkpoint` and `attribute` (the row format), `key_format`, `counter_cache`, `take_id`, `table`, `client` and
//! `endpoint_mismatch`.
//!
//! **Each write is one conditional call,** and a refusal returns the current row. The holder's writes are also
//! conditional on the counter, so an abandoned call cannot take effect after a later call. A take stores a random ID,
//! which distinguishes it from another instance's take after a lost response.
//!
//! **Rows use the attributes of the Kinesis Client Library (KCL),** so an application can migrate from the KCL to this
//! library and back.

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
    client::aws::config::{self, AwsOverrides},
    error::KinesisError,
    error::service::StoreError,
    lease::{Consistency, Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
};

/// A lease store on a DynamoDB table. The leases outlive the process, and the instances of a consumer share them.
///
/// Clones share one client and one cache of lease counters. Requires the cargo feature `dynamodb`, which is off by
/// default.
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
/// One table holds the leases of any number of consumers and streams. Its hash key is the string `leaseKey`. It has no
/// range key, and this library uses no index. Call [`create_if_missing`](Self::create_if_missing), or create the table
/// yourself:
///
/// ```text
/// aws dynamodb create-table --table-name quake-leases --billing-mode PAY_PER_REQUEST \
///     --key-schema AttributeName=leaseKey,KeyType=HASH \
///     --attribute-definitions AttributeName=leaseKey,AttributeType=S
/// ```
///
/// Do not enable time to live on the table: a row that expires loses its checkpoint.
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
/// If the table is missing, [`create_if_missing`](Self::create_if_missing) also needs `dynamodb:CreateTable` and
/// `dynamodb:DescribeTable`. If the table exists, neither operation is called.
///
/// # What it costs
///
/// The row of each held shard is written at every renewal or checkpoint, and each instance scans the *whole table* up
/// to once per `renew_interval`. So give a consumer with many shards a separate table. `docs/cost.md` has the figures.
///
/// # Rows
///
/// A row has the attributes of the Kinesis Client Library (*KCL*), with the same names and types: `leaseKey` (S),
/// `leaseOwner` (S, absent while the lease is free), `leaseCounter` (N), `checkpoint` (S),
/// `checkpointSubSequenceNumber` (N), `ownerSwitchesSinceCheckpoint` (N) and `parentShardId` (SS, absent if there are
/// no parents). This library adds `epoch` (N), `streamCreated` (N), `wantedBy` (S), `leaseTtlMillis` (N), `takeId` (S),
/// `quietMark` (S), `weight` (N) and `weightEpoch` (N). A row with `checkpoint = TRIM_HORIZON` also has at most one of
/// these attributes:
///
/// | attribute | meaning |
/// |---|---|
/// | `openAtInitialPosition` (BOOL) | no checkpoint: nothing was read |
/// | `openAtSequenceNumber` (S) | [`Checkpoint::At`](crate::Checkpoint::At) |
/// | `openAtTimestamp` (N) | [`Checkpoint::Since`](crate::Checkpoint::Since) |
///
/// The library preserves unknown attributes, and skips rows whose `entityType` is not `LEASE`.
///
/// # From the KCL and back
///
/// By default, a row's key is `consumer/stream/shard`. With [`bare_shard_ids`](Self::bare_shard_ids), the key is just
/// the shard ID, as in the table of a single-stream KCL application. With [`kcl_streams`](Self::kcl_streams), the key
/// has the format of a multi-stream KCL application. An application can therefore migrate to this library on its
/// existing table, and back: stop all instances that use one library, then start the instances that use the other.
/// Never run both at the same time. `docs/migrating-from-kcl.md` has the procedure.
///
/// This library resumes from a KCL checkpoint without losing a record. A checkpoint has the same meaning in both
/// libraries, even inside an aggregated record. `TRIM_HORIZON` means the oldest record. `LATEST` and `AT_TIMESTAMP`
/// count as no checkpoint, so the subscription's `initial_position` applies. Under `latest` and `ago`, such a shard
/// opens at its oldest record if other rows have checkpoints.
///
/// After a migration back, the KCL resumes after every checkpoint that is in its own format. Where the checkpoint is in
/// one of this library's attributes, the KCL reads from the trim horizon, so it repeats records but skips none.
///
/// # Under the hood
///
/// Every write is one conditional call, and a refusal returns the current row. The holder's writes are conditional on
/// the owner, the epoch and the counter from the last response, so an abandoned write that arrives late is refused. A
/// take stores a random ID, so the store recognizes its own take after a lost response, even if two processes have the
/// same owner ID. Reads are strongly consistent, except for [`LeaseStore::read_stale`]. The store never writes or
/// compares the clock of any host.
///
/// The SDK retries throttling and short outages within a call, and the library retries beyond that. An error names the
/// table, the row, the operation and the remedy, and keeps the SDK's error as its `source()`.
#[derive(Clone)]
#[must_use = "a store does nothing until a broker uses it"]
pub struct DynamoDbLeaseStore {
    table: Table,
    keys: KeyFormat,
    counters: Arc<CounterCache>,
}

impl DynamoDbLeaseStore {
    /// Creates a store for `table`, configured by the SDK's standard provider chain: environment, profile, web
    /// identity, container and instance.
    ///
    /// The chain is loaded at the store's first call, so this function does no I/O.
    ///
    /// The broker's configuration does not apply to the store. If you created the broker from an `SdkConfig`, create
    /// the store with [`from_config`](Self::from_config).
    ///
    /// Each attempt times out after 1 s, and the first backoff between attempts is at most 50 ms, because the library
    /// abandons a call after one `renew_interval` (3 s by default). At a round-trip time of 350 ms, new connections
    /// time out and slow down startup. In that case, set a longer timeout with [`from_config`](Self::from_config).
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if `table` is neither a name of 3 to 255 letters, digits, `_`, `.` and `-`,
    /// nor a table ARN. An ARN can refer to a table of another account in the same region.
    pub fn new(table: impl Into<Arc<str>>) -> Result<Self, KinesisError> {
        Self::from_source(table.into(), ClientSource::StandardChain(StandardChain::default()))
    }

    /// Creates a store for `table` that uses `config`, including its retry and timeout settings. If `config` sets no
    /// attempt timeout, the store uses 1 s.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials) take
    /// precedence over `config`.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the table name is invalid (see [`new`](Self::new)), or if `config` is
    /// missing a region, credentials or another setting that every call needs.
    pub fn from_config(table: impl Into<Arc<str>>, config: SdkConfig) -> Result<Self, KinesisError> {
        config::check(&config, config::DYNAMODB)?;
        Self::from_source(table.into(), ClientSource::from_config(config))
    }

    /// Creates a store for `table` that uses `client`.
    ///
    /// Set the client's attempt timeout to about 1 s, because the library abandons a call after one `renew_interval`,
    /// which is 3 s by default. If the client has adaptive retries and no retry partition, the store uses a copy of the
    /// client with a separate rate limiter.
    ///
    /// [`endpoint`](Self::endpoint), [`region`](Self::region) and [`test_credentials`](Self::test_credentials) take
    /// precedence over the client's settings.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the table name is invalid (see [`new`](Self::new)).
    pub fn from_client(table: impl Into<Arc<str>>, client: Client) -> Result<Self, KinesisError> {
        Self::from_source(table.into(), ClientSource::from_client(client::with_own_rate_limiter(client)))
    }

    fn from_source(table: Arc<str>, source: ClientSource) -> Result<Self, KinesisError> {
        Ok(Self { table: Table::new(table, source)?, keys: KeyFormat::Joined, counters: Arc::default() })
    }

    /// Makes the store create the table at its first call if the table is missing, with on-demand billing. Several
    /// instances may do so concurrently.
    ///
    /// The table takes a few seconds to become active. Until then, calls fail with an error that says so, and a
    /// subscription yields these errors and retries. If the table existed and goes missing later, it is not created
    /// again.
    pub fn create_if_missing(mut self) -> Self {
        self.table.create_if_missing = true;
        self
    }

    /// Uses just the shard ID as a row's key, as the KCL does for a single stream. Use this for a table that the KCL
    /// wrote or will read.
    ///
    /// A table with bare shard IDs serves one consumer and one stream. The store accepts the first consumer and stream
    /// that use it, and refuses all others. This check cannot detect other processes.
    pub fn bare_shard_ids(mut self) -> Self {
        self.keys = KeyFormat::bare();
        self
    }

    /// Uses the row keys of a multi-stream KCL application. Use this for a table that such an application wrote or will
    /// read.
    ///
    /// Pass each stream as it appears in the application's `StreamIdentifier`:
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
    /// The last number must be the same number that the KCL was given. You can find it in the table's keys:
    /// `123456789012:quakes:1700000000:shardId-000000000000`. Such a table serves one consumer. If two accounts have
    /// streams with the same name, subscribe to both streams by ARN.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if an identifier does not have the form `account:stream:created`.
    pub fn kcl_streams<S: AsRef<str>>(mut self, streams: impl IntoIterator<Item = S>) -> Result<Self, KinesisError> {
        let streams = streams.into_iter().map(|stream| KclStream::parse(stream.as_ref()));
        self.keys = KeyFormat::kcl(streams.collect::<Result<Vec<_>, _>>()?);
        Ok(self)
    }

    /// Sets the URL of a server other than AWS, for example `http://127.0.0.1:8000`. Not set by default.
    pub fn endpoint(self, url: impl Into<String>) -> Self {
        self.update_overrides(|access| access.endpoint = Some(url.into()))
    }

    /// Sets the table's region. The default is the region from the standard provider chain.
    pub fn region(self, region: impl Into<String>) -> Self {
        self.update_overrides(|access| access.region = Some(region.into()))
    }

    /// Uses fixed fake credentials, for a local server. This also sets the region to `us-east-1` unless a region is
    /// set.
    pub fn test_credentials(self) -> Self {
        self.update_overrides(|access| access.test_credentials = true)
    }

    fn update_overrides(mut self, update: impl FnOnce(&mut AwsOverrides)) -> Self {
        self.table.source = self.table.source.update_overrides(update);
        self
    }
}

impl LeaseStore for DynamoDbLeaseStore {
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

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        Box::pin(self.renew_lease(held, renewal))
    }

    fn keeps_weights(&self) -> bool {
        true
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

/// Builds a row from `bytes` and decodes it. The input supplies a name, a type and a short text for each attribute. See
/// [`crate::fuzzing`].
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
