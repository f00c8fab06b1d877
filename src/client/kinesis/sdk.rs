//! Implements the Kinesis calls with the AWS SDK.
//!
//! **Retries.** SDK retries are disabled for GetRecords, PutRecord and PutRecords. The reader paces and retries its own
//! reads. The publisher's accumulator tracks which records failed and how long to retry them, whereas the SDK would
//! resend all records of a request.
//!
//! **Timeouts.** Each attempt of a call has a timeout (`call_timeout`, 30 s by default), unless the user's
//! configuration sets a different timeout. A call waits for credentials before its first attempt starts.

use std::{env, error::Error, sync::Arc, time::Duration};

use aws_config::SdkConfig;
use aws_sdk_kinesis::{
    Client,
    config::{Builder, SharedInterceptor, http::HttpResponse, retry::RetryConfig},
    error::{ProvideErrorMetadata, SdkError},
    primitives::DateTime,
    types::{self, EncryptionType, RecordDistributionStrategy, ShardIteratorType, StartingPosition},
};

use crate::{
    client::{
        aws::{
            classify::{missing_field_failure, to_service_failure},
            config::{self, timeouts},
            credentials::{self, BackgroundCredentials, LoadError},
            dead_connections::DeadConnections,
            destination::Destination,
            http_clients::{CALL_SILENCE_THRESHOLD, DefaultClientFactory},
            proxy,
        },
        kinesis::{
            FetchedPage, ListedPage, ListedShard, ListingCursor, PutBatch, PutEntry, PutReceipt, PutResults, Service,
            ServiceFuture, ShardIteratorResponse, StreamSize, StreamStatus, StreamSummary, StreamUpdate,
            cbor::FormatNegotiator, date_header::ResponseTime, malformed::MalformedLog, spare_buffers::SpareBuffers,
        },
        wire::hash_keys::ShardHashRange,
    },
    config::{stream_arn::is_arn, wire_format::WireFormat},
    error::service::{Action, CallTarget, FailureKind, NO_CREDENTIALS, ServiceFailure},
    position::Origin,
    types::id::{SequenceNumber, ShardId},
    util::timer::notify_if_slow,
};

#[cfg(any(test, fuzzing))]
pub(super) mod differential;
mod events;
mod fan_out;
mod records;

/// The timeout for one attempt of a call, unless the user set a different timeout. The SDK has no default for it, and a
/// connection whose peer is gone can hang forever. A 10 MiB page takes 5 seconds at a shard's throughput limit.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

const CREDENTIALS_WAIT: Duration = Duration::from_secs(30);

/// How long DescribeStreamSummary may wait for a response before a warning is logged. A subscription starts with this
/// call, which by default takes 90 s to fail if no response arrives (L4).
const DESCRIBE_WARNING_DELAY: Duration = Duration::from_secs(10);

/// The maximum number of shards that `ListShards` returns per page.
const LIST_LIMIT: i32 = 1_000;

/// All calls share the connections and the credentials.
#[derive(Debug)]
pub(crate) struct SdkService {
    client: Client,
    /// Like `client`, but with retries disabled, for the calls that carry records. It is a separate client because a
    /// configuration override would be resolved again for each call.
    no_retry_client: Client,
    /// Creates the dedicated HTTP clients for shard subscriptions.
    http_clients: DefaultClientFactory,
    /// The credentials, loaded in a background task. `None` if the configuration has no provider.
    credentials: Option<BackgroundCredentials>,
    /// A description of the proxy used to reach the service, if any, for errors and warnings.
    proxy: Option<String>,
    target: Arc<CallTarget>,
    /// Selects CBOR or JSON for the calls that carry records.
    format: FormatNegotiator,
    malformed_log: MalformedLog,
    /// Reusable buffers for GetRecords responses.
    buffers: SpareBuffers,
}

impl SdkService {
    /// Creates the service without doing any I/O. The configuration must have passed
    /// [`check`](crate::client::aws::config::check), or this may panic.
    pub(crate) fn new(config: &SdkConfig, format: WireFormat) -> Self {
        let endpoint = config::endpoint(config, config::KINESIS);
        let uses_default_http_client = config.http_client().is_none();
        let proxy =
            proxy::describe_proxy(endpoint.as_deref(), |name| env::var(name).ok()).filter(|_| uses_default_http_client);
        let target = Arc::new(CallTarget {
            region: config.region().map(ToString::to_string).unwrap_or_default(),
            endpoint: endpoint.as_deref().map(config::redact_endpoint),
        });
        let config = proxy::bypass_for_loopback(config.clone(), endpoint.as_deref());
        let http_clients = DefaultClientFactory::new(&config);
        let (config, credentials) = credentials::with_background_loading(&config);
        let timeouts = timeouts(&config, ATTEMPT_TIMEOUT);
        let mut builder = Builder::from(&config).timeout_config(timeouts);
        builder.push_interceptor(SharedInterceptor::permanent(DeadConnections));
        if let Some(pool) = http_clients.new_pool(CALL_SILENCE_THRESHOLD) {
            builder = builder.http_client(pool);
        }
        let client = Client::from_conf(builder.clone().build());
        let no_retry_client = Client::from_conf(builder.retry_config(RetryConfig::disabled()).build());
        let (format, malformed_log) = (FormatNegotiator::new(format), MalformedLog::default());
        Self {
            client,
            no_retry_client,
            http_clients,
            credentials,
            proxy,
            target,
            format,
            malformed_log,
            buffers: SpareBuffers::default(),
        }
    }

    /// Converts an SDK error into a failure that names the region and the endpoint, and also the proxy if no response
    /// arrived. If the credentials were the problem, also schedules their refresh.
    fn classify_error<E>(&self, action: Action, error: SdkError<E, HttpResponse>) -> ServiceFailure
    where
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
    {
        let failure = to_service_failure(action, error).with_target(&self.target);
        if failure.kind() == FailureKind::Credentials || failure.has_unknown_credentials() {
            self.credentials.iter().for_each(BackgroundCredentials::on_auth_failure);
        }
        match &self.proxy {
            Some(proxy) if failure.kind() == FailureKind::Unreachable => failure.with_proxy(proxy),
            _ => failure,
        }
    }

    fn incomplete_response(&self, action: Action, missing: &str) -> ServiceFailure {
        missing_field_failure(action, missing).with_target(&self.target)
    }

    fn warn_no_response(&self, stream: &str, endpoint: Option<&str>) {
        tracing::warn!(
            stream, endpoint, proxy = self.proxy.as_deref(), waited = ?DESCRIBE_WARNING_DELAY,
            "Kinesis has not answered: check the endpoint, and that no firewall or proxy drops the calls to it"
        );
    }

    /// Waits for credentials before a call starts, so that a slow load does not count towards the call's timeouts.
    async fn wait_for_credentials(&self, action: Action) -> Result<(), ServiceFailure> {
        let Some(credentials) = &self.credentials else { return Ok(()) };
        let to_failure = |error: LoadError| {
            let failure = ServiceFailure::new(action, FailureKind::Credentials, NO_CREDENTIALS);
            failure.with_target(&self.target).caused_by(error.into_cause())
        };
        credentials.ready(CREDENTIALS_WAIT).await.map_err(to_failure)
    }
}

impl Service for SdkService {
    fn region(&self) -> Option<&str> {
        Some(&self.target.region)
    }

    fn endpoint(&self) -> Option<&str> {
        self.target.endpoint.as_deref()
    }

    fn describe<'a>(&'a self, stream: &'a str) -> ServiceFuture<'a, StreamSummary> {
        Box::pin(async move {
            self.wait_for_credentials(Action::DescribeStreamSummary).await?;
            let (time, StreamParams { name, arn }) = (ResponseTime::default(), StreamParams::new(stream));
            let call = self.client.describe_stream_summary().set_stream_name(name).set_stream_arn(arn);
            let destination = Destination::default();
            let call = call.customize().interceptor(time.clone()).interceptor(destination.clone());
            let warn = || self.warn_no_response(stream, destination.get());
            let output = notify_if_slow(DESCRIBE_WARNING_DELAY, Box::pin(call.send()), warn).await;
            let output = output.map_err(|error| self.classify_error(Action::DescribeStreamSummary, error))?;
            let Some(summary) = output.stream_description_summary else {
                return Err(self.incomplete_response(Action::DescribeStreamSummary, "stream description"));
            };
            // The SDK reports a missing timestamp as zero.
            let created_at = unix_millis(&summary.stream_creation_timestamp).filter(|created_at| *created_at > 0);
            let hours = u64::try_from(summary.retention_period_hours).ok().filter(|hours| *hours > 0);
            let (status, retention) = (convert_stream_status(&summary.stream_status), hours.map(Duration::from_hours));
            // Assume that an unknown strategy ignores keys too.
            let strategy = summary.record_distribution_strategy;
            let ignores_keys = strategy.is_some_and(|it| it != RecordDistributionStrategy::UserPartitionKey);
            let (arn, max_record_kib) = (summary.stream_arn.into(), summary.max_record_size_in_kib);
            let is_encrypted = summary.encryption_type == Some(EncryptionType::Kms);
            Ok(StreamSummary {
                status,
                is_updating: summary.stream_status == types::StreamStatus::Updating,
                arn,
                created_at,
                retention,
                ignores_keys,
                max_record_kib,
                kms_key: if is_encrypted { summary.key_id.map(Arc::from) } else { None },
                service_time: time.get(),
            })
        })
    }

    fn create<'a>(&'a self, stream: &'a str, size: StreamSize) -> ServiceFuture<'a, ()> {
        Box::pin(async move {
            self.wait_for_credentials(Action::CreateStream).await?;
            let call = self.client.create_stream().stream_name(stream).shard_count(saturating_i32(size.shards));
            let call = call.set_max_record_size_in_kib(size.max_record_kib);
            call.send().await.map_err(|error| self.classify_error(Action::CreateStream, error))?;
            Ok(())
        })
    }

    fn update<'a>(&'a self, stream: &'a str, update: &'a StreamUpdate) -> ServiceFuture<'a, ()> {
        Box::pin(async move {
            let action = update.action();
            self.wait_for_credentials(action).await?;
            let StreamParams { name, arn } = StreamParams::new(stream);
            match update {
                StreamUpdate::Encrypt(key) => {
                    let call = self.client.start_stream_encryption().set_stream_name(name).set_stream_arn(arn);
                    let call = call.encryption_type(EncryptionType::Kms).key_id(&**key);
                    call.send().await.map_err(|error| self.classify_error(action, error))?;
                }
                StreamUpdate::RaiseRetention(retention) => {
                    let hours = i32::try_from(retention.as_secs() / 3_600).unwrap_or(i32::MAX);
                    let call = self.client.increase_stream_retention_period().set_stream_name(name).set_stream_arn(arn);
                    let call = call.retention_period_hours(hours);
                    call.send().await.map_err(|error| self.classify_error(action, error))?;
                }
            }
            Ok(())
        })
    }

    fn list<'a>(&'a self, from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage> {
        Box::pin(async move {
            self.wait_for_credentials(Action::ListShards).await?;
            let call = self.client.list_shards().max_results(LIST_LIMIT);
            let call = match from {
                ListingCursor::Stream(stream) => {
                    let StreamParams { name, arn } = StreamParams::new(stream);
                    call.set_stream_name(name).set_stream_arn(arn)
                }
                // The service rejects a stream name or ARN in combination with a token.
                ListingCursor::Token(token) => call.next_token(token),
            };
            let time = ResponseTime::default();
            let call = call.customize().interceptor(time.clone());
            let output = call.send().await.map_err(|error| self.classify_error(Action::ListShards, error))?;
            let shards = output.shards.unwrap_or_default().into_iter().map(convert_shard).collect();
            Ok(ListedPage { shards, service_time: time.get(), next_token: output.next_token })
        })
    }

    fn get_shard_iterator<'a>(
        &'a self,
        stream: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse> {
        Box::pin(async move {
            self.wait_for_credentials(Action::GetShardIterator).await?;
            let (time, StreamParams { name, arn }) = (ResponseTime::default(), StreamParams::new(stream));
            let call = self.client.get_shard_iterator().set_stream_name(name).set_stream_arn(arn);
            let StartingPosition { r#type, sequence_number, timestamp, .. } = starting_position(origin);
            let call = call.shard_id(shard.as_str()).shard_iterator_type(r#type);
            let call = call.set_starting_sequence_number(sequence_number).set_timestamp(timestamp);
            let call = call.customize().interceptor(time.clone());
            let output = call.send().await.map_err(|error| self.classify_error(Action::GetShardIterator, error))?;
            let Some(iterator) = output.shard_iterator else {
                return Err(self.incomplete_response(Action::GetShardIterator, "shard iterator"));
            };
            Ok(ShardIteratorResponse { iterator, service_time: time.get() })
        })
    }

    fn read<'a>(&'a self, stream: &'a str, iterator: &'a str, limit: u32) -> ServiceFuture<'a, FetchedPage> {
        Box::pin(self.get_records(stream, iterator, limit))
    }

    fn put<'a>(&'a self, stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt> {
        Box::pin(self.put_record(stream, entry, None))
    }

    fn put_after<'a>(
        &'a self,
        stream: &'a str,
        entry: PutEntry,
        previous: &'a SequenceNumber,
    ) -> ServiceFuture<'a, PutReceipt> {
        Box::pin(self.put_record(stream, entry, Some(previous)))
    }

    fn put_all<'a>(&'a self, stream: &'a str, batch: PutBatch) -> ServiceFuture<'a, PutResults> {
        Box::pin(self.put_records(stream, batch))
    }
}

/// The `StreamName` and `StreamARN` request parameters. Exactly one of them is set.
struct StreamParams {
    name: Option<String>,
    arn: Option<String>,
}

impl StreamParams {
    fn new(stream: &str) -> Self {
        let (name, arn) =
            if is_arn(stream) { (None, Some(stream.to_owned())) } else { (Some(stream.to_owned()), None) };
        Self { name, arn }
    }
}

/// Converts the SDK's stream status. An active or updating stream is usable, and so is a stream with an unknown status.
fn convert_stream_status(status: &types::StreamStatus) -> StreamStatus {
    match status {
        types::StreamStatus::Creating => StreamStatus::Creating,
        types::StreamStatus::Deleting => StreamStatus::Deleting,
        _ => StreamStatus::Usable,
    }
}

fn convert_shard(shard: types::Shard) -> ListedShard {
    ListedShard {
        id: shard.shard_id.into(),
        parents: shard.parent_shard_id.into_iter().chain(shard.adjacent_parent_shard_id).map(ShardId::from).collect(),
        closed: shard.sequence_number_range.is_some_and(|range| range.ending_sequence_number.is_some()),
        hash_keys: shard.hash_key_range.as_ref().and_then(convert_hash_keys),
    }
}

fn convert_hash_keys(range: &types::HashKeyRange) -> Option<ShardHashRange> {
    ShardHashRange::parse(&range.starting_hash_key, &range.ending_hash_key)
}

/// Converts an entry of `ChildShards`. The child is reported as open, because a shard named in its parent's last page
/// is new.
fn convert_child_shard(shard: types::ChildShard) -> ListedShard {
    let parents = shard.parent_shards.into_iter().map(ShardId::from).collect();
    let hash_range = shard.hash_key_range.as_ref().and_then(convert_hash_keys);
    ListedShard { id: shard.shard_id.into(), parents, closed: false, hash_keys: hash_range }
}

/// Returns `origin` as SubscribeToShard takes it. GetShardIterator takes the same three values.
fn starting_position(origin: &Origin) -> StartingPosition {
    let position = StartingPosition::builder();
    let position = match origin {
        Origin::Horizon => position.r#type(ShardIteratorType::TrimHorizon),
        Origin::Latest => position.r#type(ShardIteratorType::Latest),
        Origin::Timestamp(millis) => {
            position.r#type(ShardIteratorType::AtTimestamp).timestamp(DateTime::from_millis(*millis))
        }
        Origin::At(number) => {
            position.r#type(ShardIteratorType::AtSequenceNumber).sequence_number(number.sequence_number().as_str())
        }
        Origin::After(number) => {
            position.r#type(ShardIteratorType::AfterSequenceNumber).sequence_number(number.as_str())
        }
    };
    position.build().expect("the type is set")
}

/// Converts an SDK timestamp to Unix milliseconds, or returns `None` on overflow. Rounds instead of truncating, because
/// the SDK parses `1700000000.123` as a floating-point number just below that value.
pub(super) fn unix_millis(time: &DateTime) -> Option<i64> {
    let millis = (i64::from(time.subsec_nanos()) + 500_000) / 1_000_000;
    time.secs().checked_mul(1_000)?.checked_add(millis)
}

/// Converts a count to the API's `i32`, saturating at `i32::MAX`. The service then rejects that value like any other
/// number that is too large.
fn saturating_i32(count: u32) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use aws_sdk_kinesis::config::timeout::TimeoutConfig;
    use tokio::time::Instant;

    use super::*;
    use crate::error::chain::ErrorChain;
    use crate::{
        client::{
            aws::canned::{Canned, DATE_MILLIS},
            kinesis::ServiceTime,
        },
        types::extended_sequence_number::ExtendedSequenceNumber,
    };

    const NOW: Option<ServiceTime> = Some(ServiceTime(DATE_MILLIS));
    pub(super) const THROTTLED: (u16, &str) =
        (400, r#"{"__type":"ProvisionedThroughputExceededException","message":"slow"}"#);

    fn service(canned: &Canned) -> SdkService {
        SdkService::new(&canned.config().build(), WireFormat::Json)
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_not_reused_after_a_timeout() {
        let canned = Canned::new([]);
        let late = service(&canned).read("s", "iterator", 1).await.unwrap_err();
        assert_eq!((late.kind(), canned.is_poisoned()), (FailureKind::Unreachable, true));
        let canned = Canned::new([(200, r#"{"NextShardIterator":"next","Records":[]}"#)]);
        service(&canned).read("s", "iterator", 1).await.unwrap();
        assert!(!canned.is_poisoned());
    }

    // A5
    #[tokio::test(start_paused = true)]
    async fn a_read_is_abandoned_at_the_length_of_a_body_that_is_not_admitted() {
        let page = r#"{"NextShardIterator":"next","Records":[]}"#;
        let service = service(&Canned::new([(200, page); 2]));
        for (room, expected) in [(page.len() - 1, Err(page.len())), (page.len(), Ok(true))] {
            let read = crate::client::kinesis::body::with_body_admission(
                move |bytes| bytes <= room,
                service.read("s", "iterator", 1),
            );
            assert_eq!(read.await.map(|fetched| fetched.is_ok()), expected);
        }
    }

    #[tokio::test]
    async fn a_stream_is_described_with_its_age_and_the_time_of_the_service() {
        let summary = |fields: &str| {
            let required = r#""StreamName":"s","StreamARN":"a","RetentionPeriodHours":24,"EnhancedMonitoring":[],"OpenShardCount":1"#;
            format!(r#"{{"StreamDescriptionSummary":{{{required},{fields}}}}}"#)
        };
        let table = [
            (r#""StreamStatus":"CREATING","StreamCreationTimestamp":1.5"#, StreamStatus::Creating, Some(1_500)),
            (
                r#""StreamStatus":"ACTIVE","StreamCreationTimestamp":1700000000.123"#,
                StreamStatus::Usable,
                Some(1_700_000_000_123),
            ),
            (r#""StreamStatus":"UPDATING","StreamCreationTimestamp":1.5"#, StreamStatus::Usable, Some(1_500)),
            (r#""StreamStatus":"DELETING""#, StreamStatus::Deleting, None),
        ];
        for (fields, status, created) in table {
            let canned = Canned::new([(200, summary(fields).as_str())]);
            let described = service(&canned).describe("orders").await.unwrap();
            assert_eq!((described.status, described.created_at, described.service_time), (status, created, NOW));
            assert_eq!(canned.requests(), [r#"DescribeStreamSummary {"StreamName":"orders"}"#]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_an_answer_names_the_proxy() {
        let proxy = "http://proxy:1 (from ALL_PROXY)";
        let service = SdkService { proxy: Some(proxy.to_owned()), ..service(&Canned::new([])) };
        let failed = service.read("s", "i", 1).await.unwrap_err().to_string();
        assert!(failed.contains(proxy), "{failed}");
    }

    #[tokio::test]
    async fn a_stream_is_created_with_the_given_size() {
        for (max_record_kib, more) in [(None, ""), (Some(4_096), r#","MaxRecordSizeInKiB":4096"#)] {
            let canned = Canned::new([(200, "")]);
            service(&canned).create("orders", StreamSize { shards: 3, max_record_kib }).await.unwrap();
            assert_eq!(canned.requests(), [format!(r#"CreateStream {{"StreamName":"orders","ShardCount":3{more}}}"#)]);
        }
    }

    #[tokio::test]
    async fn a_listing_has_parents_and_closed_shards_and_its_token_is_sent_without_a_stream() {
        let shards = r#"{"NextToken":"more","Shards":[
            {"ShardId":"a","HashKeyRange":{"StartingHashKey":"0","EndingHashKey":"9"},"SequenceNumberRange":{"StartingSequenceNumber":"1"}},
            {"ShardId":"b","ParentShardId":"x","HashKeyRange":{"StartingHashKey":"0","EndingHashKey":"9"},
             "SequenceNumberRange":{"StartingSequenceNumber":"1","EndingSequenceNumber":"2"}},
            {"ShardId":"c","ParentShardId":"x","AdjacentParentShardId":"y","HashKeyRange":{"StartingHashKey":"0","EndingHashKey":"9"},
             "SequenceNumberRange":{"StartingSequenceNumber":"3"}}]}"#;
        let canned = Canned::new([(200, shards), (200, "{}")]);
        let service = service(&canned);

        let first = service.list(ListingCursor::Stream("orders")).await.unwrap();
        let shard = |id: &str, parents: &[&str], closed| {
            let parents = parents.iter().map(|parent| ShardId::from(*parent)).collect();
            ListedShard { id: id.into(), parents, closed, hash_keys: ShardHashRange::parse("0", "9") }
        };
        assert_eq!(first.shards, [shard("a", &[], false), shard("b", &["x"], true), shard("c", &["x", "y"], false)]);
        assert_eq!(first.next_token.as_deref(), Some("more"));

        let last = service.list(ListingCursor::Token("more")).await.unwrap();
        assert_eq!((last.shards, last.next_token), (Vec::new(), None));
        let asked = [
            r#"ListShards {"StreamName":"orders","MaxResults":1000}"#,
            r#"ListShards {"NextToken":"more","MaxResults":1000}"#,
        ];
        assert_eq!(canned.requests(), asked);
    }

    // R2
    #[tokio::test]
    async fn each_origin_is_one_iterator_type() {
        let table = [
            (Origin::Horizon, r#""ShardIteratorType":"TRIM_HORIZON""#),
            (Origin::Latest, r#""ShardIteratorType":"LATEST""#),
            (Origin::Timestamp(1_700_000_000_123), r#""ShardIteratorType":"AT_TIMESTAMP","Timestamp":1700000000.123"#),
            (
                Origin::At(ExtendedSequenceNumber::new("7", 0)),
                r#""ShardIteratorType":"AT_SEQUENCE_NUMBER","StartingSequenceNumber":"7""#,
            ),
            (Origin::After("7".into()), r#""ShardIteratorType":"AFTER_SEQUENCE_NUMBER","StartingSequenceNumber":"7""#),
        ];
        for (origin, asked) in table {
            let canned = Canned::new([(200, r#"{"ShardIterator":"i"}"#)]);
            let placed = service(&canned).get_shard_iterator("orders", &"shard".into(), &origin).await.unwrap();
            assert_eq!((placed.iterator.as_str(), placed.service_time), ("i", NOW));
            let asked = format!(r#"GetShardIterator {{"StreamName":"orders","ShardId":"shard",{asked}}}"#);
            assert_eq!(canned.requests(), [asked]);
        }
    }

    #[tokio::test]
    async fn a_response_without_the_requested_value_is_a_failure() {
        let canned = Canned::new([(200, "{}")]);
        let failed = service(&canned).get_shard_iterator("orders", &"shard".into(), &Origin::Latest).await.unwrap_err();
        assert_eq!(failed.kind(), FailureKind::Unreadable);
        assert_eq!(
            failed.to_string(),
            "kinesis:GetShardIterator failed in us-east-1: the answer holds no shard iterator"
        );
    }

    // X3
    #[tokio::test]
    async fn a_failed_call_names_the_region_and_the_endpoint_without_its_password() {
        let canned = Canned::new([(400, "{}"), (400, "{}")]);
        let failed = service(&canned).list(ListingCursor::Stream("s")).await.unwrap_err();
        assert_eq!((failed.region(), failed.endpoint()), (Some("us-east-1"), None));
        let config = canned.config().endpoint_url("https://user:secret@kinesis.test/path?token=secret").build();
        let failed = SdkService::new(&config, WireFormat::Json).list(ListingCursor::Stream("s")).await.unwrap_err();
        assert_eq!(failed.endpoint(), Some("https://kinesis.test/path"));
        let text = failed.to_string();
        assert!(
            text.starts_with("kinesis:ListShards failed at https://kinesis.test/path (us-east-1): HTTP 400"),
            "{text}"
        );
    }

    // R9
    #[tokio::test(start_paused = true)]
    async fn a_throttled_read_is_sent_once_and_other_calls_as_often_as_the_user_configured() {
        let canned = Canned::new([THROTTLED; 9]);
        let service = SdkService::new(
            &canned.config().retry_config(RetryConfig::standard().with_max_attempts(5)).build(),
            WireFormat::Json,
        );
        assert_eq!(service.read("s", "i", 1).await.unwrap_err().kind(), FailureKind::Throttled);
        assert_eq!(canned.requests().len(), 1);
        service.list(ListingCursor::Stream("orders")).await.unwrap_err();
        assert_eq!(canned.requests().len(), 1 + 5);
    }

    // A connection can hang without an end.
    #[tokio::test(start_paused = true)]
    async fn a_call_without_a_response_fails_after_the_attempt_timeout() {
        let canned = Canned::new([]);
        let start = Instant::now();
        let failed = service(&canned).read("s", "i", 1).await.unwrap_err();
        assert_eq!(failed.kind(), FailureKind::Unreachable);
        assert_eq!(start.elapsed().as_secs(), ATTEMPT_TIMEOUT.as_secs());
        assert!(ErrorChain(&failed).to_string().contains("timeout"), "{}", ErrorChain(&failed));
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_of_the_user_are_respected() {
        let theirs = TimeoutConfig::builder().operation_attempt_timeout(Duration::from_secs(90)).build();
        let canned = Canned::new([]);
        let service = SdkService::new(&canned.config().timeout_config(theirs).build(), WireFormat::Json);
        let start = Instant::now();
        service.read("s", "i", 1).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs(), 90);

        let connect = TimeoutConfig::builder().connect_timeout(Duration::from_secs(1)).build();
        let merged = timeouts(&canned.config().timeout_config(connect).build(), ATTEMPT_TIMEOUT);
        assert_eq!(merged.connect_timeout(), Some(Duration::from_secs(1)));
        assert_eq!(merged.operation_attempt_timeout(), Some(ATTEMPT_TIMEOUT));
        let disabled = timeouts(&canned.config().timeout_config(TimeoutConfig::disabled()).build(), ATTEMPT_TIMEOUT);
        assert_eq!(disabled.operation_attempt_timeout(), None);
    }
}
