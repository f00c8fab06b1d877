//! A pipeline of plain combinators that nacks what fails, as many programs do. A test can disturb its lookup and its
//! write. The files `ack-on-drop` and `dead-letters` select those features. Without dead letters, each start ends at
//! the first malformed record.
mod trouble;

use std::io::Write;

use kinesis_stream::prelude::*;
use tokio::time::{Duration, timeout};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let table = kinesis_stream::DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("quake-archive").lease_store(table).close_on_signals().connect().await?;
    let mut quakes = KinesisStream::reliable("quakes");
    if std::fs::exists("dead-letters")? {
        quakes = quakes.dead_letter("quakes-dead").dead_letter_if_missing(1);
        quakes = quakes.sink_check(|| trouble::meet("write", "the disk is full"));
    }
    let (quakes, acks_on_drop) = (broker.subscribe(quakes).await?, std::fs::exists("ack-on-drop")?);
    let consumed = quakes
        .decode_each(kinesis_stream::payload::json)
        .map(async |quake| Ok(enrich(quake?).await))
        .buffer_unordered(64)
        .try_filter_map(future::ok) // Leaves out the failed lookups.
        .try_chunks_timeout(500, Duration::from_millis(50))
        .try_for_each(async |chunk| {
            let rows = Batch::from_iter(chunk);
            if acks_on_drop {
                _ = ack_on_drop(async move { write(&rows).await }).await;
                return Ok(());
            }
            match write(&rows).await {
                Ok(()) => rows.ack(),
                Err(error) => rows.nack_because(error), // Logs the error, and delivers the records again.
            }
            Ok(())
        })
        .await;
    broker.shutdown().await?; // Stores the progress, also after an error.
    consumed
}

async fn enrich(quake: Delivery<u32>) -> Option<Delivery<String>> {
    match timeout(Duration::from_secs(5), look_up(&quake)).await {
        Ok(Ok(row)) => return Some(quake.map(|_| row)),
        Ok(Err(error)) => quake.nack_because(error),
        Err(_) => quake.nack_because("the lookup timed out"),
    }
    None
}

async fn look_up(quake: &Delivery<u32>) -> anyhow::Result<String> {
    trouble::meet(quake.partition_key().unwrap_or_default(), "no such place").await?;
    Ok(quake.payload().to_string())
}

async fn write(rows: &Batch<String>) -> anyhow::Result<()> {
    trouble::meet("write", "the disk is full").await?;
    Ok(rows.payloads().try_for_each(|row| writeln!(std::io::stdout(), "{row}"))?)
}
