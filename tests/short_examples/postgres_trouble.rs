//! One pool of ten connections to PostgreSQL, for the lookups and the writes of a copy of the README's pipeline.

use std::env;

use kinesis_stream_support::programs::connect_postgres;
use tokio::sync::{Mutex, Semaphore};
use tokio_postgres::{Client, types::ToSql};

static PERMITS: Semaphore = Semaphore::const_new(10);
static IDLE: Mutex<Vec<Client>> = Mutex::const_new(Vec::new());

/// Does nothing without the file `lookups-query`.
pub(crate) async fn look_up() -> anyhow::Result<()> {
    if std::fs::exists("lookups-query")? { execute("SELECT pg_sleep(0.04)", &[]).await } else { Ok(()) }
}

pub(crate) async fn insert(rows: Vec<&String>) -> anyhow::Result<()> {
    execute("INSERT INTO archived_quakes SELECT unnest($1::text[])", &[&rows]).await
}

pub(crate) async fn check() -> anyhow::Result<()> {
    execute("SELECT 1", &[]).await
}

/// Does nothing without `DATABASE_URL`. A connection is not used again after an error.
async fn execute(statement: &str, parameters: &[&(dyn ToSql + Sync)]) -> anyhow::Result<()> {
    let Ok(url) = env::var("DATABASE_URL") else { return Ok(()) };
    let _permit = PERMITS.acquire().await?;
    let idle = IDLE.lock().await.pop();
    let client = match idle {
        Some(client) => client,
        None => connect_postgres(&url).await.map_err(anyhow::Error::msg)?,
    };
    client.execute(statement, parameters).await?;
    IDLE.lock().await.push(client);
    Ok(())
}
