//! Handles the events of `http_publisher.rs` at least once, each in a span with the trace id of its HTTP request.
//! It keeps no order: `in_key_order` does. Events that are malformed or keep failing go to the stream `events-dead`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["embedded", "json"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["full"] }
//! tracing = "0.1"
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve events` prints, and run `http_publisher.rs` beside it.
#![expect(clippy::unused_async, reason = "`work` stands for a call to a service")]

use std::time::Duration;

use kinesis_stream::{EmbeddedLeaseStore, payload, prelude::*};
use tracing::Instrument;

/// With `tracing-opentelemetry`, extract a context from the headers instead, and `set_parent` on `event.span()`.
fn continue_trace<T>(event: &Delivery<T>) -> tracing::Span {
    let header = event.headers().get("traceparent").and_then(|header| str::from_utf8(header).ok());
    let is_id = |id: &&str, digits| id.len() == digits && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let id = |field, digits| header?.split('-').nth(field).filter(|id| is_id(id, digits));
    tracing::info_span!(parent: &event.span(), "event", trace_id = id(1, 32), parent_id = id(2, 16))
}

async fn work(event: &Delivery<serde_json::Value>) -> anyhow::Result<()> {
    tracing::info!("handled {}", event.payload()); // Your work goes here.
    Ok(())
}

async fn check() -> anyhow::Result<()> {
    Ok(()) // Ask the service that `work` calls for its health here, so that its outage makes no dead letters.
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let leases = EmbeddedLeaseStore::open("leases.redb")?;
    let broker = KinesisBroker::new().consumer("event-log").lease_store(leases).owner_id("only");
    let broker = broker.close_on_signals().connect().await?;
    let events = KinesisStream::reliable("events").stop_after_rejections(100);
    let events = events.dead_letter("events-dead").dead_letter_if_missing(1).sink_check(check);
    let events = broker.subscribe(events).await?.decode_each(payload::json);
    let traced = events.handle(64, async |event| work(event).instrument(continue_trace(event)).await);
    Ok(traced.timeout(Duration::from_secs(5)).await?)
}
