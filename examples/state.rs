//! Keeps a total and sessions for each customer in PostgreSQL, and joins clicks with purchases, all exactly once. It
//! needs `DATABASE_URL` and the tables in `docs/state.md`, which also shows how to close the sessions. Records that are
//! malformed or keep failing go to the streams `clicks-dead` and `purchases-dead`.
//!
//! ```toml
//! anyhow = "1"
//! kinesis-stream = { path = "../kinesis-stream", features = ["json", "postgres-tls"] }
//! serde = { version = "1", features = ["derive"] }
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use the variables that `kinesis-stream serve clicks purchases` prints, and run
//! `echo '{"customer": "ada", "at": 1700000000}' | kinesis-stream put --stream clicks`.

use anyhow::Context;
use kinesis_stream::tokio_postgres::{Transaction, types::Type};
use kinesis_stream::{PostgresLeaseStore, PostgresSink, payload, prelude::*};

#[derive(serde::Deserialize)]
struct Event {
    customer: String,
    /// Seconds since 1970.
    at: i64,
}

const LOCK: &str = "
    INSERT INTO locks SELECT DISTINCT unnest($1) ORDER BY 1
    ON CONFLICT (customer) DO UPDATE SET customer = excluded.customer";

async fn apply(transaction: &Transaction<'_>, events: &[Delivery<Event>], statements: &[&str]) -> anyhow::Result<()> {
    let customers: Vec<_> = events.iter().map(|event| &event.payload().customer).collect();
    transaction.execute_typed(LOCK, &[(&customers, Type::TEXT_ARRAY)]).await?;
    for Event { customer, at } in events.iter().map(Delivery::payload) {
        for statement in statements {
            transaction.execute_typed(statement, &[(customer, Type::TEXT), (at, Type::INT8)]).await?;
        }
    }
    Ok(())
}

const TOTAL: &str = "INSERT INTO totals VALUES ($1, 1) ON CONFLICT (customer) DO UPDATE SET clicks = totals.clicks + 1";

const SESSION: &str = "
    WITH near AS (
        DELETE FROM sessions WHERE customer = $1 AND last_at >= $2 - 1800 AND first_at <= $2 + 1800 RETURNING *
    )
    INSERT INTO sessions (customer, first_at, last_at, clicks)
    SELECT $1, least(min(first_at), $2), greatest(max(last_at), $2), coalesce(sum(clicks), 0) + 1 FROM near";

const JOIN_CLICK: &str = "
    WITH stored AS (INSERT INTO clicks VALUES ($1, $2))
    INSERT INTO pairs SELECT $1, $2, at FROM purchases WHERE customer = $1 AND at BETWEEN $2 AND $2 + 3600";

const JOIN_PURCHASE: &str = "
    WITH stored AS (INSERT INTO purchases VALUES ($1, $2))
    INSERT INTO pairs SELECT $1, at, $2 FROM clicks WHERE customer = $1 AND at BETWEEN $2 - 3600 AND $2";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().init();
    let url = std::env::var("DATABASE_URL").context("set DATABASE_URL")?;
    // Each statement is a round trip, so small batches keep the locks short.
    let sink = PostgresSink::new(&url, "positions")?.batch_size(100)?;
    let leases = PostgresLeaseStore::new(&url, "leases")?.create_if_missing();
    let broker = KinesisBroker::new().consumer("customer-state").lease_store(leases);
    let broker = broker.close_on_signals().connect().await?;
    let write = async |name: &str, statements: &[&str]| {
        let events = KinesisStream::reliable(name).dead_letter(format!("{name}-dead")).dead_letter_if_missing(1);
        let events = broker.subscribe(sink.resume(events.stop_after_rejections(100))).await?;
        let events = events.decode_each(payload::json);
        sink.write(events, async |transaction, events| apply(transaction, events, statements).await).await
    };
    // If one write fails, the other is dropped, which loses and repeats nothing.
    let written =
        tokio::try_join!(write("clicks", &[TOTAL, SESSION, JOIN_CLICK]), write("purchases", &[JOIN_PURCHASE]));
    broker.shutdown().await?;
    Ok(written.map(drop)?)
}
