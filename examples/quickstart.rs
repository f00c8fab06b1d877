//! Prints a stream, with work on 64 records at a time. Checkpoints are in memory, so a restart reads everything again.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream" }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve quakes` prints, and run `echo hello | kinesis-stream put`.
#![expect(clippy::unused_async, reason = "`look_up` and `write` stand for calls to services")]

use std::io::Write;

use anyhow::Context;
use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("quake-archive").close_on_signals().connect().await?;
    let quakes = broker.subscribe(KinesisStream::reliable("quakes")).await?;
    let consumed = quakes
        .map(async |quake| {
            let quake = quake?;
            let row = timeout(Duration::from_secs(5), look_up(&quake)).await.context("the lookup timed out")??;
            anyhow::Ok(quake.map(|_| row))
        })
        .buffer_unordered(64)
        .try_chunks_timeout(500, Duration::from_millis(50))
        .try_for_each_chunk(async |chunk| {
            let rows = Batch::from_iter(chunk);
            write(&rows).await?;
            rows.ack();
            Ok(())
        })
        .await;
    broker.shutdown().await; // Stores the progress, also after an error.
    consumed
}

async fn look_up(quake: &Delivery) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(quake.payload()).into_owned())
}

async fn write(rows: &Batch<String>) -> anyhow::Result<()> {
    Ok(rows.payloads().try_for_each(|row| writeln!(std::io::stdout(), "{row}"))?)
}
