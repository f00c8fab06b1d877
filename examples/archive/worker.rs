//! The consumer. `archive` is the part to copy into your program.

use std::time::Duration;

use kinesis_stream::{
    DynamoDbLeaseStore,
    archive::{Archive, Encoder, Files, JsonLines},
    payload::{self, LogEvent},
    prelude::*,
};
use kinesis_stream_support::programs::{Failure, samples::looked_up, short_times};

use crate::place::Place;

/// The name of the stream.
pub(crate) const STREAM: &str = "logs";

#[cfg(feature = "parquet")]
const SCHEMA: &str = "message event {
    required binary owner (STRING);
    required binary logGroup (STRING);
    required binary logStream (STRING);
    required binary id (STRING);
    required int64 timestamp (TIMESTAMP(MILLIS, true));
    required binary message (STRING);
    optional group extractedFields (MAP) {
        repeated group key_value { required binary key (STRING); optional binary value (STRING); }
    }
}";

/// Writes all log events but those of level `DEBUG` to compressed files, by log group and hour.
async fn archive(
    broker: &ConnectedKinesisBroker,
    logs: KinesisStream,
    archive: Archive,
    format: Files<LogEvent, impl Encoder<LogEvent>>,
) -> Result<(), KinesisError> {
    let events = broker
        .subscribe(archive.resume(logs))
        .await?
        .split_each(payload::cloudwatch_logs)
        .filter_acking(|event| !event.payload().message.starts_with("DEBUG"));
    let files = format
        .partition_by("log_group", |event| event.payload().log_group.to_string())
        .time_by(|event| event.payload().timestamp)
        // Small files, so that a short run has many commits. The defaults are 64 MiB and 60 s.
        .max_bytes(32 << 10)
        .max_wait(Duration::from_millis(500));
    archive.write(looked_up(events), files).await
}

/// What a worker needs to know.
#[derive(Debug, clap::Args)]
pub(crate) struct Work {
    /// The endpoint of Kinesis
    kinesis: String,
    /// The endpoint of DynamoDB
    dynamodb: String,
    #[command(flatten)]
    place: Place,
    /// The name of the worker
    #[arg(long)]
    owner: String,
    /// End once every record is archived
    #[arg(long)]
    stop_at_tip: bool,
}

pub(crate) async fn run(work: Work) -> Result<(), Failure> {
    let Work { kinesis, dynamodb, place, owner, stop_at_tip } = work;
    let leases = DynamoDbLeaseStore::new("leases")?.endpoint(dynamodb).test_credentials().create_if_missing();
    let broker = KinesisBroker::new()
        .consumer("default")
        .endpoint(kinesis)
        .test_credentials()
        .owner_id(owner)
        .lease_store(leases);
    let broker = broker.connect().await?;
    let logs = short_times(KinesisStream::reliable(STREAM));
    let logs = if stop_at_tip { logs.stop_at_tip() } else { logs };
    let target = Archive::new(place.open()?, place.prefix);
    let archived = match place.parquet {
        #[cfg(feature = "parquet")]
        true => {
            let empty = kinesis_stream::archive::Parquet::new(SCHEMA)?;
            archive(&broker, logs, target, Files::new(move || empty.clone())).await
        }
        _ => archive(&broker, logs, target, Files::new(JsonLines::gzip)).await,
    };
    broker.shutdown().await?;
    Ok(archived?)
}
