//! Direct Kinesis calls on one stream, and an estimate of the service's clock.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result};
use aws_sdk_kinesis::{
    Client,
    config::{ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeDeserializationInterceptorContextRef},
    error::{BoxError, ProvideErrorMetadata, SdkError},
    operation::{
        describe_stream_summary::DescribeStreamSummaryError,
        get_records::{GetRecordsError, GetRecordsOutput},
        get_shard_iterator::GetShardIteratorError,
        list_shards::ListShardsError,
    },
    primitives::{DateTime, DateTimeFormat},
    types::{self, RecordDistributionStrategy, ShardIteratorType},
};
use futures::{FutureExt, StreamExt, stream};
use jiff::Timestamp;
use kinesis_stream::{Checkpoint, ShardId};
use tokio::time::{Instant, sleep};

use crate::{
    expiry::Retention,
    lag_search::{LagSearch, Page, ShardLag},
    lineage::Shard,
};

/// The largest record size that any stream allows.
pub(crate) const MAX_RECORD_BYTES: usize = 10 << 20;

pub(crate) const MAX_CONCURRENT_READS: usize = 32;

/// The interval between two reads of a shard. It leaves two of the shard's five reads per second to the consumers.
pub(crate) const READ_INTERVAL: Duration = Duration::from_millis(334);

/// The delay before each read in [`StreamClient::first_records`], because all consumers of a shard share five reads per
/// second.
const SEARCH_READ_DELAY: Duration = Duration::from_millis(200);

/// The backoff after a throttled read. A shard is throttled for 5 s after a 10 MiB read, and longer if it is busy.
/// Backing off leaves the shard's capacity to its consumers.
const THROTTLE_BACKOFF: Duration = Duration::from_secs(2);
const MAX_THROTTLED_ATTEMPTS: u32 = 30;

#[derive(Debug)]
pub(crate) struct StreamClient {
    client: Client,
    /// The stream's name or ARN.
    name: String,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamInfo {
    /// The stream's creation time, in Unix milliseconds.
    pub(crate) created: Option<i64>,
    pub(crate) clock: ServiceClock,
    pub(crate) retention_hours: Option<i32>,
    /// Whether the record distribution strategy is `AUTO`, so that partition keys do not select the shard.
    pub(crate) ignores_keys: bool,
}

impl StreamInfo {
    /// Returns for how long the stream keeps a record, in milliseconds.
    pub(crate) fn retention_millis(self) -> Option<i64> {
        self.retention_hours.map(|hours| i64::from(hours) * 3_600_000)
    }

    pub(crate) fn retention(self, is_for_kcl: bool) -> Retention {
        let horizon = self.retention_millis().map(|millis| self.clock.now().saturating_sub(millis));
        Retention { horizon, created: self.created, is_for_kcl }
    }
}

/// An estimate of the service's clock, which assigns the arrival times of records. It adds the locally elapsed time to
/// the `Date` header of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServiceClock {
    reported_millis: i64,
    received_at: Instant,
}

impl ServiceClock {
    /// Returns a time that is not earlier than the service's current time, in Unix milliseconds. [`now`](Self::now) can
    /// be up to a second behind, because the service reports whole seconds.
    pub(crate) fn now_upper_bound(self) -> i64 {
        self.now().saturating_add(1_000)
    }

    /// Returns the service's estimated current time, in Unix milliseconds.
    pub(crate) fn now(self) -> i64 {
        self.reported_millis.saturating_add(i64::try_from(self.received_at.elapsed().as_millis()).unwrap_or(i64::MAX))
    }
}

/// The measured lag of each shard, or the error message to show.
pub(crate) type LagByShard = BTreeMap<ShardId, Result<ShardLag, String>>;

/// The state of each shard's lag search, kept so that the next measurement can resume it. A shard iterator expires
/// after five minutes.
pub(crate) type LagSearches = BTreeMap<ShardId, LagSearch>;

impl StreamClient {
    pub(crate) fn new(client: Client, name: String) -> Self {
        Self { client, name }
    }

    /// Returns the `StreamName` and `StreamARN` parameters for a call. Exactly one of them is `Some`.
    fn name_or_arn(&self) -> (Option<String>, Option<String>) {
        let name = Some(self.name.clone());
        if self.name.starts_with("arn:") { (None, name) } else { (name, None) }
    }

    /// Describes the stream, and reads the service's clock from the response's `Date` header. Falls back to the local
    /// clock without that header.
    pub(crate) async fn describe(&self) -> Result<StreamInfo> {
        let date = ResponseDate::default();
        let (name, arn) = self.name_or_arn();
        let call = self.client.describe_stream_summary().set_stream_name(name).set_stream_arn(arn);
        let response = call.customize().interceptor(date.clone()).send().await;
        let response = response.with_context(|| format!("cannot describe the stream {}", self.name))?;
        let summary = response.stream_description_summary;
        let created = summary.as_ref().and_then(|it| to_unix_millis(it.stream_creation_timestamp));
        let retention_hours = summary.as_ref().map(|it| it.retention_period_hours).filter(|hours| *hours > 0);
        let strategy = summary.and_then(|it| it.record_distribution_strategy);
        let ignores_keys = strategy.is_some_and(|it| it != RecordDistributionStrategy::UserPartitionKey);
        let reported_millis = date.get().unwrap_or_else(|| Timestamp::now().as_millisecond());
        let clock = ServiceClock { reported_millis, received_at: Instant::now() };
        Ok(StreamInfo { created, clock, retention_hours, ignores_keys })
    }

    /// Fails if the stream does not exist or cannot be reached. A denied call counts as success, because a producer may
    /// not have permission to describe the stream.
    pub(crate) async fn check_reachable(&self) -> Result<()> {
        let is_denied = |error: &anyhow::Error| {
            let failed = error.downcast_ref::<SdkError<DescribeStreamSummaryError>>();
            failed.and_then(ProvideErrorMetadata::code) == Some("AccessDeniedException")
        };
        self.describe().await.map(drop).or_else(|error| if is_denied(&error) { Ok(()) } else { Err(error) })
    }

    /// Lists all shards of the stream, including closed shards.
    pub(crate) async fn shards(&self) -> Result<Vec<Shard>> {
        let mut shards = Vec::new();
        let mut token = None;
        loop {
            // Kinesis rejects a request that has both a stream name and a pagination token.
            let (name, arn) = if token.is_none() { self.name_or_arn() } else { (None, None) };
            let call = self.client.list_shards().set_stream_name(name).set_stream_arn(arn).set_next_token(token);
            let page = call.send().await.with_context(|| format!("cannot list the shards of {}", self.name))?;
            shards.extend(page.shards.unwrap_or_default().into_iter().map(Shard::from));
            token = page.next_token;
            if token.is_none() {
                return Ok(shards);
            }
        }
    }

    /// Measures how far each checkpoint is behind, with at most `max_reads` reads per shard. Each item of `checkpoints`
    /// has a shard, its checkpoint and the time of its quiet mark, until which the lease row says that no record
    /// followed the checkpoint.
    ///
    /// `searches` keeps the state between calls: a search resumes where it stopped if its checkpoint is unchanged.
    pub(crate) async fn measure_lags<'a>(
        &self,
        checkpoints: impl Iterator<Item = (&'a ShardId, Checkpoint, Option<i64>)>,
        clock: ServiceClock,
        max_reads: u32,
        searches: &mut LagSearches,
    ) -> LagByShard {
        let mut earlier = mem::take(searches);
        let unended = checkpoints.filter(|(_, checkpoint, _)| *checkpoint != Checkpoint::ShardEnd);
        let results = stream::iter(unended).map(|(shard, checkpoint, quiet_until)| {
            let earlier = earlier.remove(shard).filter(|search| search.checkpoint == checkpoint);
            async move {
                let mut search = match earlier {
                    Some(search) => search,
                    None => self.start_search(shard, checkpoint).await?,
                };
                search.quiet_until = quiet_until;
                self.advance_search(shard, search, clock, max_reads).await
            }
            .map(|search| (shard.clone(), search))
        });
        let (mut results, mut lags) = (results.buffer_unordered(MAX_CONCURRENT_READS), LagByShard::new());
        while let Some((shard, search)) = results.next().await {
            let found = search.as_ref().map(|search| search.lag(clock.now()));
            lags.insert(shard.clone(), found.map_err(|error| format!("{error:#}")));
            searches.extend(search.map(|search| (shard, search)));
        }
        lags
    }

    /// Starts a lag search at `checkpoint`, which looks for the first unsettled record. That record's age is the lag.
    ///
    /// Kinesis may reject a checkpoint whose record has expired, as on a shard that was idle for longer than the
    /// retention period. Then none of the retained records has been read, so the search starts at the oldest record.
    async fn start_search(&self, shard: &ShardId, checkpoint: Checkpoint) -> Result<LagSearch> {
        let iterator = match self.shard_iterator(shard, &checkpoint).await {
            Err(error) if is_position_rejected(&error) => self.shard_iterator(shard, &Checkpoint::Since(0)).await?,
            iterator => iterator?,
        };
        Ok(LagSearch::new(checkpoint, iterator))
    }

    /// Continues a lag search, which reads from a checkpoint to the first unsettled record or the tip, until the lag is
    /// exact or `max_reads` reads have been made. A time range that the lease row marks as empty is skipped.
    async fn advance_search(
        &self,
        shard: &ShardId,
        mut search: LagSearch,
        clock: ServiceClock,
        max_reads: u32,
    ) -> Result<LagSearch> {
        for reads_left in (0..max_reads).rev() {
            if let Some(time) = search.skip_target(clock.now()) {
                search.skip_to(self.shard_iterator(shard, &Checkpoint::Since(time)).await?);
            }
            let Some((iterator, limit)) = search.next_read() else { break };
            search.on_page(self.read(shard, Some(iterator), limit).await?.into(), clock.now());
            if reads_left == 0 || !search.lag(clock.now()).is_upper_bound {
                break;
            }
            sleep(READ_INTERVAL).await;
        }
        Ok(search)
    }

    /// Returns a shard iterator at the checkpoint's record or timestamp. For `Checkpoint::After`, the iterator includes
    /// the checkpointed record itself.
    pub(crate) async fn shard_iterator(&self, shard: &ShardId, checkpoint: &Checkpoint) -> Result<Option<String>> {
        let (name, arn) = self.name_or_arn();
        let request =
            self.client.get_shard_iterator().set_stream_name(name).set_stream_arn(arn).shard_id(shard.as_str());
        let at_sequence_number = |number: &str| {
            let request = request.clone().shard_iterator_type(ShardIteratorType::AtSequenceNumber);
            request.starting_sequence_number(number)
        };
        let request = match checkpoint {
            Checkpoint::After(number) => at_sequence_number(number.sequence_number().as_str()),
            Checkpoint::At(number) => at_sequence_number(number.as_str()),
            Checkpoint::Since(millis @ 1..) => {
                let request = request.shard_iterator_type(ShardIteratorType::AtTimestamp);
                request.timestamp(DateTime::from_millis(*millis))
            }
            _ => request.shard_iterator_type(ShardIteratorType::TrimHorizon),
        };
        let response = request.send().await.with_context(|| format!("cannot open {shard} at {checkpoint}"))?;
        Ok(response.shard_iterator)
    }

    /// Returns the first non-empty page of at most `limit` records, starting at `from`. Returns an empty vector if
    /// there is no record.
    pub(crate) async fn first_records(
        &self,
        shard: &ShardId,
        from: &Checkpoint,
        limit: i32,
    ) -> Result<Vec<types::Record>> {
        let mut next_iterator = self.shard_iterator(shard, from).await?;
        while let Some(iterator) = next_iterator {
            sleep(SEARCH_READ_DELAY).await;
            let page = self.read_with_backoff(shard, &iterator, limit).await?;
            if !page.records.is_empty() {
                return Ok(page.records);
            }
            // A page can be empty although more records follow, so continue until the tip.
            next_iterator =
                page.next_shard_iterator.filter(|_| page.millis_behind_latest.is_some_and(|behind| behind > 0));
        }
        Ok(Vec::new())
    }

    pub(crate) async fn read(&self, shard: &ShardId, iterator: Option<String>, limit: i32) -> Result<GetRecordsOutput> {
        // A stream in another account can be read only if the request has its ARN.
        let (_, arn) = self.name_or_arn();
        let read = self.client.get_records().set_stream_arn(arn).set_shard_iterator(iterator).limit(limit).send().await;
        read.with_context(|| format!("cannot read {shard}"))
    }

    /// Like [`read`](Self::read), but retries for about a minute while the shard is throttled.
    pub(crate) async fn read_with_backoff(
        &self,
        shard: &ShardId,
        iterator: &str,
        limit: i32,
    ) -> Result<GetRecordsOutput> {
        let read = || self.read(shard, Some(iterator.to_owned()), limit);
        for _ in 1..MAX_THROTTLED_ATTEMPTS {
            match read().await {
                Err(error) if is_throttled(&error) => sleep(THROTTLE_BACKOFF).await,
                page => return page,
            }
        }
        read().await
    }
}

fn is_throttled(error: &anyhow::Error) -> bool {
    let code = error.downcast_ref::<SdkError<GetRecordsError>>().and_then(ProvideErrorMetadata::code);
    matches!(code, Some("ProvisionedThroughputExceededException" | "KMSThrottlingException"))
}

pub(crate) fn is_stream_not_found(error: &anyhow::Error) -> bool {
    let failed = error.downcast_ref::<SdkError<DescribeStreamSummaryError>>();
    failed.and_then(ProvideErrorMetadata::code) == Some("ResourceNotFoundException")
}

pub(crate) fn is_listing_denied(error: &anyhow::Error) -> bool {
    let failed = error.downcast_ref::<SdkError<ListShardsError>>();
    failed.and_then(ProvideErrorMetadata::code) == Some("AccessDeniedException")
}

/// Returns whether `GetShardIterator` failed because the position is invalid or the shard does not exist.
pub(crate) fn is_position_rejected(error: &anyhow::Error) -> bool {
    let failed = error.downcast_ref::<SdkError<GetShardIteratorError>>();
    failed
        .and_then(SdkError::as_service_error)
        .is_some_and(|refused| refused.is_invalid_argument_exception() || refused.is_resource_not_found_exception())
}

impl From<GetRecordsOutput> for Page {
    fn from(read: GetRecordsOutput) -> Self {
        let behind = u64::try_from(read.millis_behind_latest.unwrap_or_default()).unwrap_or_default();
        let records = read.records.iter().map(|record| (record.sequence_number.clone(), arrived_at(record))).collect();
        Self { behind: Duration::from_millis(behind), records, next_iterator: read.next_shard_iterator }
    }
}

/// Returns a record's approximate arrival time, in Unix milliseconds.
pub(crate) fn arrived_at(record: &types::Record) -> Option<i64> {
    record.approximate_arrival_timestamp.and_then(to_unix_millis)
}

/// Converts an SDK time to Unix milliseconds. It rounds, because the SDK parses `1700000000.123` as the floating-point
/// number just below it.
fn to_unix_millis(time: DateTime) -> Option<i64> {
    let millis = (i64::from(time.subsec_nanos()) + 500_000) / 1_000_000;
    time.secs().checked_mul(1_000)?.checked_add(millis)
}

#[derive(Clone, Debug, Default)]
struct ResponseDate(Arc<Mutex<Option<i64>>>);

impl ResponseDate {
    /// Returns the time in the `Date` header in Unix milliseconds, or `None` if the response had no valid header.
    fn get(&self) -> Option<i64> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Intercept for ResponseDate {
    fn name(&self) -> &'static str {
        "ResponseDate"
    }

    fn read_before_deserialization(
        &self,
        context: &BeforeDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        let date = context.response().headers().get("date");
        let date = date.and_then(|date| DateTime::from_str(date, DateTimeFormat::HttpDate).ok()?.to_millis().ok());
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = date;
        Ok(())
    }
}
