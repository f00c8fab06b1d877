//! The sink in PostgreSQL.

use std::sync::{Mutex, PoisonError};

use kinesis_stream::{Batch, Delivery, ShardId, SinkPosition};
use tokio_postgres::{Client, NoTls};

use crate::{
    Failure,
    sink::{Counts, Place, ROWS, Statements, missing, overtaken},
};

/// `events` has no unique key, so that a repeated event shows.
const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS events (shard text NOT NULL, event text NOT NULL);
    CREATE TABLE IF NOT EXISTS positions (shard text PRIMARY KEY, epoch bigint NOT NULL, position text);";

pub(crate) const STATEMENTS: Statements = Statements {
    claim: "INSERT INTO positions AS held (shard, epoch) VALUES ($1, $2)
            ON CONFLICT (shard) DO UPDATE SET epoch = greatest(held.epoch, excluded.epoch) RETURNING epoch, position",
    begin: "BEGIN",
    lock: "SELECT position FROM positions WHERE shard = $1 AND epoch = $2 FOR UPDATE",
    insert: "INSERT INTO events (shard, event) SELECT $1, unnest($2::text[])",
    advance: "UPDATE positions SET epoch = $2, position = $3 WHERE shard = $1",
    commit: "COMMIT",
};

/// The server ends the session of a worker that is paused in a transaction. Otherwise the worker would keep the row of
/// the shard locked, and nobody could claim it.
const SESSION: &str = "SET idle_in_transaction_session_timeout = '2s'";

#[derive(Debug)]
pub(crate) struct Postgres {
    place: Place,
    /// Connections without a transaction. A connection that failed does not come back.
    idle: Mutex<Vec<Client>>,
    pub(crate) statements: Statements,
}

impl Postgres {
    pub(crate) async fn open(place: &Place) -> Result<Self, Failure> {
        let this = Self { place: place.clone(), idle: Mutex::default(), statements: STATEMENTS };
        let client = this.connect().await?;
        // Two workers that create the same table at once would disturb each other.
        client.batch_execute(&format!("BEGIN; SELECT pg_advisory_xact_lock(1); {TABLES} COMMIT")).await?;
        this.keep(client);
        Ok(this)
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let (client, connection) = tokio_postgres::connect(&self.place.database, NoTls).await?;
        // It ends with the client, whose calls return the error.
        tokio::spawn(connection);
        let schema = &self.place.schema;
        let lock = "SELECT pg_advisory_xact_lock(1)";
        let create = format!("BEGIN; {lock}; CREATE SCHEMA IF NOT EXISTS {schema}; COMMIT");
        client.batch_execute(&format!("{create}; SET search_path = {schema}; {SESSION}")).await?;
        Ok(client)
    }

    async fn client(&self) -> Result<Client, Failure> {
        let idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop();
        match idle.filter(|client| !client.is_closed()) {
            Some(client) => Ok(client),
            None => self.connect().await,
        }
    }

    fn keep(&self, client: Client) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(client);
    }

    pub(crate) async fn claim(&self, shard: &ShardId, epoch: i64) -> Result<(i64, Option<String>), Failure> {
        let client = self.client().await?;
        let row = client.query_one(self.statements.claim, &[&shard.as_str(), &epoch]).await?;
        self.keep(client);
        Ok((row.try_get(0)?, row.try_get(1)?))
    }

    pub(crate) async fn write(
        &self,
        batch: &Batch,
        first: &Delivery,
        to: Option<&SinkPosition>,
    ) -> Result<(), Failure> {
        // After an error the connection is dropped, which ends the transaction.
        let client = self.client().await?;
        client.batch_execute(self.statements.begin).await?;
        let (shard, epoch) = (first.shard().as_str(), i64::try_from(first.epoch())?);
        let Some(row) = client.query_opt(self.statements.lock, &[&shard, &epoch]).await? else {
            return Err(overtaken(first));
        };
        let events = missing(batch, row.try_get(0)?)?;
        // An earlier transaction may have taken effect without an answer. The position never moves back.
        if !events.is_empty() {
            client.execute(self.statements.insert, &[&shard, &events]).await?;
            if let Some(to) = to {
                client.execute(self.statements.advance, &[&shard, &epoch, &to.to_string()]).await?;
            }
        }
        client.batch_execute(self.statements.commit).await?;
        self.keep(client);
        Ok(())
    }

    pub(crate) async fn count(&self) -> Result<Counts, Failure> {
        let client = self.client().await?;
        let row = client.query_one("SELECT count(*), count(DISTINCT event) FROM events", &[]).await?;
        self.keep(client);
        Ok(Counts { events: row.try_get(0)?, distinct: row.try_get(1)? })
    }

    pub(crate) async fn rows(&self) -> Result<Vec<String>, Failure> {
        let client = self.client().await?;
        let rows = client.query(ROWS, &[]).await?;
        self.keep(client);
        rows.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Removes the tables.
    pub(crate) async fn remove(&self) -> Result<(), Failure> {
        let drop = format!("DROP SCHEMA {} CASCADE", self.place.schema);
        Ok(self.client().await?.batch_execute(&drop).await?)
    }
}
