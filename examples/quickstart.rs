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
#![expect(clippy::unused_async, reason = "`enrich` stands for a call to a service")]

use std::{io::Write, time::Duration};

use kinesis_stream::prelude::*;

async fn enrich(quake: Delivery) -> Result<Delivery<String>, KinesisError> {
    Ok(quake.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("quake-archive").close_on_signals().connect().await?;
    let quakes = KinesisStream::new("quakes").initial_position(KinesisPosition::horizon()).deaggregate();
    let quakes = broker.subscribe(quakes).await?;
    let consumed = quakes
        .tolerant() // Drops the errors that the library logs and handles.
        .map(async |quake| enrich(quake?).await)
        .buffer_unordered(64)
        .chunks_timeout(500, Duration::from_millis(50))
        .map(Ok)
        .try_for_each(async |chunk| {
            let rows = chunk.into_iter().collect::<Result<Vec<_>, KinesisError>>()?;
            rows.iter().try_for_each(|row| writeln!(std::io::stdout(), "{}", row.payload()))?;
            commit_all(rows).await?; // A checkpoint never passes an unsettled record.
            Ok(())
        })
        .await;
    broker.shutdown().await; // Stores the checkpoints and releases the leases, also after an error.
    consumed
}
