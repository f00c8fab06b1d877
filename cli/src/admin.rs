//! The calls that list and create streams.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use aws_sdk_kinesis::{
    Client,
    error::ProvideErrorMetadata,
    types::{StreamDescriptionSummary, StreamMode, StreamModeDetails},
};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::output;

/// How long a stream may take to become active.
const ACTIVATION_TIMEOUT: Duration = Duration::from_mins(5);

/// The pauses between two questions whether it is. An emulator is ready at once, and the service after some seconds.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The streams of an account in one region.
#[derive(Debug)]
pub(crate) struct Admin(Client);

/// What the service says of a stream.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct StreamSummary {
    pub(crate) stream: String,
    pub(crate) arn: String,
    /// `creating`, `active`, `updating` or `deleting`.
    pub(crate) status: String,
    /// `provisioned` or `on-demand`.
    pub(crate) mode: String,
    /// The open ones.
    pub(crate) shards: i32,
    pub(crate) retention_hours: i32,
}

impl StreamSummary {
    /// For people: `24h`, `36h`, `7d`.
    pub(crate) fn format_retention(&self) -> String {
        let hours = self.retention_hours;
        if hours > 24 && hours % 24 == 0 { format!("{}d", hours / 24) } else { format!("{hours}h") }
    }
}

impl From<StreamDescriptionSummary> for StreamSummary {
    fn from(stream: StreamDescriptionSummary) -> Self {
        let mode = stream.stream_mode_details.map_or(StreamMode::Provisioned, |details| details.stream_mode);
        Self {
            stream: stream.stream_name,
            arn: stream.stream_arn,
            status: stream.stream_status.as_str().to_lowercase(),
            mode: mode.as_str().to_lowercase().replace('_', "-"),
            shards: stream.open_shard_count,
            retention_hours: stream.retention_period_hours,
        }
    }
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self(client)
    }

    /// The names of all streams, in order.
    pub(crate) async fn list_streams(&self) -> Result<Vec<String>> {
        let mut names = Vec::new();
        loop {
            // Not by token: emulators have none.
            let call = self.0.list_streams().limit(100).set_exclusive_start_stream_name(names.last().cloned());
            let page = call.send().await.context("cannot list the streams")?;
            let is_last = !page.has_more_streams || page.stream_names.is_empty();
            names.extend(page.stream_names);
            if is_last {
                return Ok(names);
            }
        }
    }

    /// The stream with this name or ARN.
    pub(crate) async fn describe(&self, stream: &str) -> Result<StreamSummary> {
        let call = self.0.describe_stream_summary();
        let call = if stream.starts_with("arn:") { call.stream_arn(stream) } else { call.stream_name(stream) };
        let problem = || format!("cannot describe the stream {stream}");
        Ok(call.send().await.with_context(problem)?.stream_description_summary.with_context(problem)?.into())
    }

    /// Begins to create a stream: on demand, unless it is given shards. False if it exists.
    pub(crate) async fn create(&self, name: &str, shards: Option<i32>) -> Result<bool> {
        let on_demand = StreamModeDetails::builder().stream_mode(StreamMode::OnDemand).build()?;
        let call = self.0.create_stream().stream_name(name).set_shard_count(shards);
        match call.set_stream_mode_details(shards.is_none().then_some(on_demand)).send().await {
            Err(error) if error.code() == Some("ResourceInUseException") => Ok(false),
            created => created.map(|_| true).with_context(|| format!("cannot create the stream {name}")),
        }
    }

    /// Waits until the stream is active.
    pub(crate) async fn wait_until_active(&self, name: &str) -> Result<StreamSummary> {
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

    pub(crate) async fn raise_retention(&self, name: &str, hours: i32) -> Result<()> {
        let call = self.0.increase_stream_retention_period().stream_name(name).retention_period_hours(hours);
        call.send().await.map(drop).with_context(|| format!("{name} was created, but keeps records for 24h only"))
    }
}
