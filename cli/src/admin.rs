//! The Kinesis calls that list, describe and create streams.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use aws_sdk_kinesis::{
    Client,
    error::ProvideErrorMetadata,
    types::{EncryptionType, StreamDescriptionSummary, StreamMode, StreamModeDetails},
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::output;

const ACTIVATION_TIMEOUT: Duration = Duration::from_mins(5);

/// The bounds of the interval for polling a stream's status, which doubles after each poll. An emulator is ready
/// immediately, while Kinesis takes several seconds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The KMS key that AWS manages for Kinesis. It needs no set-up, and no permission to use it.
const MANAGED_KEY: &str = "alias/aws/kinesis";

#[derive(Debug)]
pub(crate) struct Admin(Client);

/// A stream's properties, as `DescribeStreamSummary` returns them.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct StreamProperties {
    pub(crate) stream: String,
    pub(crate) arn: String,
    /// `creating`, `active`, `updating` or `deleting`.
    pub(crate) status: String,
    /// `provisioned` or `on-demand`.
    pub(crate) mode: String,
    /// The number of open shards.
    pub(crate) shards: i32,
    pub(crate) retention_hours: i32,
    pub(crate) encrypted: bool,
}

impl StreamProperties {
    /// Formats the retention period for display, such as `24h`, `36h` or `7d`.
    pub(crate) fn format_retention(&self) -> String {
        let hours = self.retention_hours;
        if hours > 24 && hours % 24 == 0 { format!("{}d", hours / 24) } else { format!("{hours}h") }
    }
}

impl From<StreamDescriptionSummary> for StreamProperties {
    fn from(stream: StreamDescriptionSummary) -> Self {
        let mode = stream.stream_mode_details.map_or(StreamMode::Provisioned, |details| details.stream_mode);
        Self {
            stream: stream.stream_name,
            arn: stream.stream_arn,
            status: stream.stream_status.as_str().to_lowercase(),
            mode: mode.as_str().to_lowercase().replace('_', "-"),
            shards: stream.open_shard_count,
            retention_hours: stream.retention_period_hours,
            encrypted: stream.encryption_type == Some(EncryptionType::Kms),
        }
    }
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self(client)
    }

    /// Returns the names of all streams, in order.
    pub(crate) async fn list_streams(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        loop {
            // Paginate by stream name, because emulators return no pagination token.
            let call = self.0.list_streams().limit(100).set_exclusive_start_stream_name(names.last().cloned());
            let page = call.send().await.context("cannot list the streams")?;
            let is_last = !page.has_more_streams || page.stream_names.is_empty();
            names.extend(page.stream_names);
            if is_last {
                return Ok(names);
            }
        }
    }

    pub(crate) async fn describe(&self, stream: &str) -> Result<StreamProperties> {
        let call = self.0.describe_stream_summary();
        let call = if stream.starts_with("arn:") { call.stream_arn(stream) } else { call.stream_name(stream) };
        let problem = || format!("cannot describe the stream {stream}");
        Ok(call.send().await.with_context(problem)?.stream_description_summary.with_context(problem)?.into())
    }

    /// Starts creating a stream, in provisioned mode if `shards` is given and in on-demand mode otherwise. Returns
    /// `false` if the stream already exists.
    pub(crate) async fn create(&self, name: &str, shards: Option<i32>) -> Result<bool> {
        let on_demand = StreamModeDetails::builder().stream_mode(StreamMode::OnDemand).build()?;
        let call = self.0.create_stream().stream_name(name).set_shard_count(shards);
        match call.set_stream_mode_details(shards.is_none().then_some(on_demand)).send().await {
            Err(error) if error.code() == Some("ResourceInUseException") => Ok(false),
            created => created.map(|_| true).with_context(|| format!("cannot create the stream {name}")),
        }
    }

    pub(crate) async fn wait_until_active(&self, name: &str) -> Result<StreamProperties> {
        let (started_at, mut poll_interval) = (Instant::now(), MIN_POLL_INTERVAL);
        loop {
            let stream = self.describe(name).await?;
            if stream.status == "active" {
                return Ok(stream);
            }
            if started_at.elapsed() > ACTIVATION_TIMEOUT {
                let (status, time) = (stream.status, output::format_duration(ACTIVATION_TIMEOUT));
                bail!("the stream {name} is still {status} after {time}; `kinesis-stream streams` shows its status");
            }
            sleep(poll_interval).await;
            poll_interval = MAX_POLL_INTERVAL.min(2 * poll_interval);
        }
    }

    pub(crate) async fn encrypt(&self, name: &str) -> Result<()> {
        self.wait_until_active(name).await?;
        let call = self.0.start_stream_encryption().stream_name(name);
        call.encryption_type(EncryptionType::Kms).key_id(MANAGED_KEY).send().await?;
        ensure!(self.wait_until_active(name).await?.encrypted, "the service accepted the call, but did not apply it");
        Ok(())
    }

    /// Raises the retention period of a newly created stream from the default of 24 hours.
    pub(crate) async fn raise_retention(&self, name: &str, hours: i32) -> Result<()> {
        let call = self.0.increase_stream_retention_period().stream_name(name).retention_period_hours(hours);
        call.send().await.map(drop).with_context(|| format!("{name} was created, but keeps records for 24h only"))
    }
}
