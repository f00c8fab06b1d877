//! The HTTP server of a worker.
//!
//! | path | status | for |
//! |---|---|---|
//! | `/` | 200 | people: the status page |
//! | `/metrics` | 200 | Prometheus |
//! | `/health` | 200 while all is well, otherwise 503; the body says what is wrong | people, uptime checks |
//! | `/ready` | 200 while it consumes, otherwise 503 | the readiness probe: a rolling deploy waits for it |
//! | `/live` | 200 | the liveness probe |
//!
//! Do not use `/health` as the liveness probe. A restart fixes neither a missing permission nor a lag, and moves
//! leases.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{Router, extract::State, http::StatusCode, response::Html, routing::get};
use kinesis_stream::SubscriptionState;
use kinesis_stream_support::programs::{Failure, Monitor};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use tokio::{net::TcpListener, time::sleep};

/// The buckets of the histograms in seconds, as OpenTelemetry has them.
const BUCKETS: [f64; 14] = [0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0];

/// Gauges that nobody sets any longer disappear after this time: those of shards that other instances have now.
const IDLE: Duration = Duration::from_mins(1);

/// Installs the recorder of metrics, and serves the pages from now on. Returns the address.
pub(crate) async fn start(address: SocketAddr, monitor: Arc<Monitor>) -> Result<SocketAddr, Failure> {
    let metrics = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &BUCKETS)?
        .idle_timeout(MetricKindMask::GAUGE, Some(IDLE))
        .install_recorder()?;
    tokio::spawn(keep_small(metrics.clone()));
    let router = Router::new()
        .route("/", get(async |State(monitor): State<Arc<Monitor>>| Html(monitor.page())))
        .route("/metrics", get(async move || metrics.render()))
        .route("/health", get(health))
        .route("/ready", get(ready))
        .route("/live", get(async || "alive"))
        .with_state(monitor);
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(address)
}

/// Histograms keep every value until they are read or tidied up.
async fn keep_small(metrics: PrometheusHandle) {
    loop {
        sleep(Duration::from_secs(5)).await;
        metrics.run_upkeep();
    }
}

async fn health(State(monitor): State<Arc<Monitor>>) -> (StatusCode, String) {
    match monitor.stats().map(|stats| stats.health()) {
        Some(health) if health.is_ok() => (StatusCode::OK, health.to_string()),
        Some(health) => (StatusCode::SERVICE_UNAVAILABLE, health.to_string()),
        None => (StatusCode::SERVICE_UNAVAILABLE, "starting".to_owned()),
    }
}

async fn ready(State(monitor): State<Arc<Monitor>>) -> (StatusCode, &'static str) {
    match monitor.stats() {
        Some(stats) if stats.state != SubscriptionState::Running => (StatusCode::SERVICE_UNAVAILABLE, "closing"),
        // The shards are known once the lease table has been read.
        Some(stats) if !stats.shards.is_empty() => (StatusCode::OK, "consuming"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
    }
}
