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
use tokio::signal::unix::{SignalKind, signal};

async fn enrich(quake: Delivery) -> Result<Delivery<String>, KinesisError> {
    Ok(quake.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

async fn consume(broker: &ConnectedKinesisBroker) -> anyhow::Result<()> {
    let quakes = KinesisStream::new("quakes").initial_position(KinesisPosition::horizon()).deaggregate();
    let quakes = broker.subscribe(quakes).await?;
    let (mut ctrl_c, mut sigterm) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let stop = async move {
        tokio::select! { _ = ctrl_c.recv() => {}, _ = sigterm.recv() => {} }
    };
    let mut chunks = quakes
        .close_on(stop)
        .tolerant() // Drops the errors that the library logs and handles.
        .map(async |quake| enrich(quake?).await)
        .buffer_unordered(64)
        .chunks_timeout(500, Duration::from_millis(50));
    while let Some(chunk) = chunks.next().await {
        let rows = chunk.into_iter().collect::<Result<Vec<_>, KinesisError>>()?;
        rows.iter().try_for_each(|row| writeln!(std::io::stdout(), "{}", row.payload()))?;
        commit_all(rows).await?; // A checkpoint never passes an unsettled record.
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let broker = KinesisBroker::new().consumer("quake-archive").connect().await?;
    let consumed = consume(&broker).await;
    broker.shutdown().await;
    consumed
}
