//! Prints a stream, a batch at a time. Checkpoints are in memory, so a restart reads everything again.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream" }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve quakes` prints, and run `echo hello | kinesis-stream put`.

use std::io::Write;

use kinesis_stream::prelude::*;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("quake-printer").close_on_signals().connect().await?;
    let quakes = broker.subscribe(KinesisStream::reliable("quakes")).await?;
    let mut batches = quakes.batches(500)?;
    while let Some(batch) = batches.try_next().await? {
        for payload in batch.payloads() {
            writeln!(std::io::stdout(), "{}", String::from_utf8_lossy(payload))?;
        }
        batch.ack();
    }
    broker.shutdown().await?;
    Ok(())
}
