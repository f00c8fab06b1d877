//! The README's pipeline, with a lookup and a write that a test can disturb.
//! `text.rs` checks that it differs in nothing else.
mod postgres_trouble;
mod trouble;

use std::io::Write;

use anyhow::Context;
use kinesis_stream::{DynamoDbLeaseStore, prelude::*};
use tokio::time::{Duration, timeout};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let leases = DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("archive").lease_store(leases).close_on_signals().connect().await?;
    let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead"); // Sets aside what keeps failing.
    let quakes = broker.subscribe(quakes.sink_check(check).remember_acks()).await?;
    let consumed = quakes
        .map(async |quake| {
            let quake = quake?;
            match timeout(Duration::from_secs(5), look_up(&quake)).await.context("the lookup timed out").flatten() {
                Ok(row) => return anyhow::Ok(Some(quake.map(|_| row))),
                Err(error) => quake.nack_because(error), // Delivers the record again, after a pause.
            }
            Ok(None)
        })
        .buffer_unordered(64)
        .try_filter_map(future::ok) // Leaves out the failed lookups.
        .try_chunks_timeout(500, Duration::from_millis(50))
        .process_chunks(async |rows| write(&rows).await)
        .timeout(Duration::from_secs(30)) // Cancels and retries a write that hangs.
        .await;
    broker.shutdown().await?; // Stores the progress, also after an error.
    consumed
}

async fn look_up(quake: &Delivery) -> anyhow::Result<String> {
    trouble::meet(quake.partition_key().unwrap_or_default(), "no such place").await?;
    postgres_trouble::look_up().await?;
    Ok(String::from_utf8_lossy(quake.payload()).into_owned())
}

async fn write(rows: &Batch<String>) -> anyhow::Result<()> {
    // Make the write idempotent, as with `ON CONFLICT DO NOTHING`, because a crash repeats the last records.
    // The library only repeats the call, so your client must reconnect after an outage, as a pool does.
    trouble::meet("write", "the disk is full").await?;
    postgres_trouble::insert(rows.payloads().collect()).await?;
    Ok(rows.payloads().try_for_each(|row| writeln!(std::io::stdout(), "{row}"))?)
}

/// Tells an outage from a bad record, so it tests all that `look_up` and `write` call, as with `SELECT 1`.
async fn check() -> anyhow::Result<()> {
    trouble::meet("write", "the disk is full").await?;
    postgres_trouble::check().await?;
    Ok(std::io::stdout().flush()?)
}
