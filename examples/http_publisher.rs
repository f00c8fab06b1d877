//! Publishes the JSON of `POST /events/KEY` with the caller's trace headers. It answers 204 once the event is stored,
//! 400 if it never can be, or else 503 within 3 s. An event may be stored despite a 503, so a retry can repeat it.
//! Headers travel in this library's envelope, which all consumers of the stream must know.
//!
//! ```toml
//! anyhow = "1"
//! axum = "0.8"
//! kinesis-stream = { path = "../kinesis-stream" }
//! serde_json = "1"
//! tokio = { version = "1", features = ["full"] }
//! tracing = "0.1"
//! tracing-subscriber = "0.3"
//! ```
//!
//! `LISTEN` sets the address. Without AWS, use the variables that `kinesis-stream serve events` prints, and run
//! `curl -i -d '{}' -H "traceparent: 00-$(openssl rand -hex 16)-00f067aa0ba902b7-01" 127.0.0.1:8080/events/ada`.

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use kinesis_stream::{Bytes, prelude::*};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Duration, sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(3);

async fn publish(sink: State<PublishSink>, key: Path<String>, headers: HeaderMap, body: Bytes) -> (StatusCode, String) {
    if let Err(error) = serde_json::from_slice::<serde_json::Value>(&body) {
        return (StatusCode::BAD_REQUEST, format!("malformed JSON: {error}"));
    }
    let trace = headers.iter().filter(|(name, _)| ["traceparent", "tracestate"].contains(&name.as_str()));
    let event = Outgoing::new(key.0, body);
    let event = trace.fold(event, |event, (name, value)| event.header(name.as_str(), value.as_bytes().to_vec()));
    // `delivery_timeout` ends the retries, but waits for a call that hangs.
    let error = match timeout(DEADLINE, sink.publish(event).err_into()).await {
        Ok(Ok(_)) => return (StatusCode::NO_CONTENT, String::new()),
        Ok(Err(bad @ (KinesisError::Invalid { .. } | KinesisError::Refused { .. }))) => {
            tracing::warn!("a bad event: {bad:?}");
            return (StatusCode::BAD_REQUEST, bad.to_string());
        }
        Ok(Err(error)) => anyhow::Error::from(error),
        Err(late) => late.into(),
    };
    tracing::warn!("cannot publish an event: {error:#}");
    (StatusCode::SERVICE_UNAVAILABLE, "try again later".into())
}

async fn serve(broker: &ConnectedKinesisBroker) -> anyhow::Result<()> {
    // In order, a busy key would send one event per round trip. A client that waits for each 204 keeps its order.
    let events = PublishTo::new("events").order(PublishOrder::Relaxed).delivery_timeout(DEADLINE);
    let sink = broker.publisher().sink(events)?;
    let routes = axum::Router::new().route("/events/{key}", axum::routing::post(publish)).with_state(sink);
    #[cfg(unix)]
    let (mut ctrl_c, mut sigterm) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    #[cfg(windows)]
    let (mut ctrl_c, mut sigterm) = (tokio::signal::windows::ctrl_c()?, tokio::signal::windows::ctrl_shutdown()?);
    let stop = async move {
        tokio::select! { _ = ctrl_c.recv() => {}, _ = sigterm.recv() => {} }
    }
    .shared();
    let listener = tokio::net::TcpListener::bind(std::env::var("LISTEN").unwrap_or("127.0.0.1:8080".into())).await?;
    tracing::info!("listening on {}", listener.local_addr()?);
    tokio::select! {
        served = axum::serve(listener, routes).with_graceful_shutdown(stop.clone()) => served?,
        () = stop.then(|()| sleep(2 * DEADLINE)) => tracing::warn!("closing the connections of slow clients"),
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let broker = KinesisBroker::new().connect().await?;
    let served = serve(&broker).await;
    // Each unpublished record belongs to a request that was not answered with a success, so its client sends it again.
    if let Err(error) = broker.shutdown().await {
        eprintln!("{error}");
    }
    served
}
