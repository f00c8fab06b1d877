//! The README's pager, with a handler that panics for one place and whose downstream a test can take away.
//! `text.rs` checks that it differs in nothing else.
mod trouble;

use std::{io::Write, time::Duration};

use kinesis_stream::{DynamoDbLeaseStore, payload, prelude::*};

#[derive(serde::Deserialize)]
struct Quake {
    place: String,
}

async fn notify(quake: &Delivery<Quake>) -> anyhow::Result<()> {
    assert!(quake.payload().place != "Atlantis", "no such place");
    trouble::meet("downstream", "connection refused").await?;
    let place = &quake.payload().place;
    if place.is_empty() {
        return Err(HandlerError::reject("the quake has no place").into());
    }
    // For a service, return `HandlerError::overloaded` at its rate limit.
    Ok(writeln!(std::io::stdout(), "a quake near {place}")?)
}

/// Tells an outage from a bad record. For a service, request its `/health`.
async fn check() -> anyhow::Result<()> {
    trouble::meet("downstream", "connection refused").await?;
    Ok(std::io::stdout().flush()?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let leases = DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("pager").lease_store(leases).close_on_signals().connect().await?;
    let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead"); // Sets aside what keeps failing.
    let quakes = quakes.remember_acks(); // Keeps a deploy from repeating the records behind one that is retried.
    let quakes = broker.subscribe(quakes.sink_check(check)).await?.decode_each(payload::json);
    quakes.handle(32, notify).timeout(Duration::from_secs(10)).await?; // Cancels and retries a call that hangs.
    Ok(())
}
