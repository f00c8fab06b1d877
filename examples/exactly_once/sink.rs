//! The sink: a table of events, and a table with one row for each shard.

use std::{env, fs, path::PathBuf};

use kinesis_stream::{Batch, Delivery, ShardId, SinkClaim, SinkPosition};

use crate::{Failure, postgres::Postgres, sqlite::Sqlite};

/// The statements of the recipe, which differ a little between databases.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Statements {
    /// Stores the epoch of a shard, unless the row holds a higher one. Returns the epoch and the position of the row.
    pub(crate) claim: &'static str,
    pub(crate) begin: &'static str,
    /// Returns the position, if the row holds the epoch. Nobody else changes the row until the transaction ends.
    pub(crate) lock: &'static str,
    pub(crate) insert: &'static str,
    pub(crate) advance: &'static str,
    pub(crate) commit: &'static str,
}

/// Where the tables of a storm are.
#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub(crate) struct Place {
    /// The URL of a PostgreSQL server, or a SQLite file
    #[arg(long)]
    pub(crate) database: String,
    /// The schema, for PostgreSQL
    #[arg(long)]
    pub(crate) schema: String,
}

/// The sink of one process.
#[derive(Debug)]
pub(crate) enum Sink {
    Postgres(Postgres),
    Sqlite(Sqlite),
}

/// One text for each row of a shard.
pub(crate) const ROWS: &str =
    "SELECT shard || ' epoch ' || epoch || ' position ' || coalesce(position, 'none') FROM positions ORDER BY shard";

/// How many events the database holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) events: i64,
    pub(crate) distinct: i64,
}

impl Place {
    /// New tables with this name: in this PostgreSQL server, or else in a SQLite file.
    pub(crate) fn new(postgres: Option<&str>, name: &str) -> Self {
        let file = || env::temp_dir().join(format!("{name}.sqlite")).display().to_string();
        Self { database: postgres.map_or_else(file, ToOwned::to_owned), schema: name.replace('-', "_") }
    }

    pub(crate) fn is_postgres(&self) -> bool {
        self.database.starts_with("postgres")
    }

    /// Removes the tables.
    pub(crate) async fn remove(&self) -> Result<(), Failure> {
        if self.is_postgres() {
            return Postgres::open(self).await?.remove().await;
        }
        for ending in ["", "-wal", "-shm"] {
            let file = PathBuf::from(format!("{}{ending}", self.database));
            if file.exists() {
                fs::remove_file(file)?;
            }
        }
        Ok(())
    }
}

impl Sink {
    pub(crate) async fn open(place: &Place) -> Result<Self, Failure> {
        if place.is_postgres() {
            Ok(Self::Postgres(Postgres::open(place).await?))
        } else {
            Sqlite::open(place).map(Self::Sqlite)
        }
    }

    /// Claims a shard under this epoch: `resume_from` calls it.
    pub(crate) async fn claim(&self, shard: &ShardId, epoch: u64) -> Result<SinkClaim, Failure> {
        let (held, position) = match self {
            Self::Postgres(postgres) => postgres.claim(shard, epoch.try_into()?).await?,
            Self::Sqlite(sqlite) => sqlite.claim(shard, epoch.try_into()?)?,
        };
        Ok(SinkClaim::new(held.try_into()?, parsed(position)?))
    }

    /// Writes a batch of one shard in one transaction. An error if another worker has the shard by now.
    pub(crate) async fn write(&self, batch: &Batch) -> Result<(), Failure> {
        let Some(first) = batch.iter().next() else { return Ok(()) };
        // A batch may have no position, for example if it holds only a part of a record. It must be written anyway.
        let to = batch.sink_positions().pop();
        match self {
            Self::Postgres(postgres) => postgres.write(batch, first, to.as_ref()).await,
            Self::Sqlite(sqlite) => sqlite.write(batch, first, to.as_ref()),
        }
    }

    /// Has the database count the events.
    pub(crate) async fn count(&self) -> Result<Counts, Failure> {
        match self {
            Self::Postgres(postgres) => postgres.count().await,
            Self::Sqlite(sqlite) => sqlite.count(),
        }
    }

    /// The rows of the shards, for people: shard, epoch, position.
    pub(crate) async fn rows(&self) -> Result<Vec<String>, Failure> {
        match self {
            Self::Postgres(postgres) => postgres.rows().await,
            Self::Sqlite(sqlite) => sqlite.rows(),
        }
    }
}

/// The events of a batch that a sink with this position lacks.
pub(crate) fn missing(batch: &Batch, position: Option<String>) -> Result<Vec<&str>, Failure> {
    let position = parsed(position)?;
    let events = batch.not_in_sink(position.as_ref()).map(|event| Ok(str::from_utf8(event.payload())?));
    events.collect()
}

fn parsed(position: Option<String>) -> Result<Option<SinkPosition>, Failure> {
    Ok(position.map(|position| position.parse()).transpose()?)
}

/// The answer to a transaction of a worker that was overtaken.
pub(crate) fn overtaken(event: &Delivery) -> Failure {
    format!("another worker has shard {}: the sink no longer holds epoch {}", event.shard(), event.epoch()).into()
}
