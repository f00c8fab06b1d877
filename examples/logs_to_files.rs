//! Writes the events of a CloudWatch Logs subscription to compressed files in `archive/logs/data/`, each exactly once.
//! Files appear after a minute, and when the program ends. Malformed records go to the stream `logs-dead`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["cloudwatch-logs", "embedded", "object-store"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve logs` prints, and run:
//!
//! ```sh
//! echo '{"messageType": "DATA_MESSAGE", "owner": "me", "logGroup": "shop", "logStream": "web",
//!     "logEvents": [{"id": "1", "timestamp": 0, "message": "hello"}]}' | kinesis-stream put --whole-file
//! ```

use std::sync::Arc;

use kinesis_stream::{
    EmbeddedLeaseStore,
    archive::{Archive, Files, JsonLines, object_store::local::LocalFileSystem},
    payload::{self, LogEvent},
    prelude::*,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    std::fs::create_dir_all("archive")?;
    let leases = EmbeddedLeaseStore::open("archive/leases.redb")?;
    let broker = KinesisBroker::new().consumer("log-files").lease_store(leases).owner_id("only");
    let broker = broker.close_on_signals().connect().await?;
    // For S3, use `broker.s3_store("bucket")?` and the feature `object-store-aws`.
    let archive = Archive::new(Arc::new(LocalFileSystem::new_with_prefix("archive")?.with_fsync(true)), "logs");
    let files = Files::new(JsonLines::gzip)
        .partition_by("log_group", |event: &Delivery<LogEvent>| event.payload().log_group.to_string());
    let logs = KinesisStream::reliable("logs").dead_letter("logs-dead").dead_letter_if_missing(1);
    let logs = broker.subscribe(archive.resume(logs.stop_after_rejections(100))).await?;
    let written = archive.write(logs.split_each(payload::cloudwatch_logs), files).await;
    broker.shutdown().await?;
    Ok(written?)
}
