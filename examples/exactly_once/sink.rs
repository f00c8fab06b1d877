//! The sink: a table of events, and a table with one row for each shard.

use std::{env, fs, path::PathBuf};

use crate::{Failure, postgres::Postgres, sqlite::Sqlite};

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

/// The tables of a storm.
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
            return Postgres(self.clone()).remove().await;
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
    pub(crate) async fn create(place: &Place) -> Result<Self, Failure> {
        if place.is_postgres() {
            Ok(Self::Postgres(Postgres::create(place).await?))
        } else {
            Sqlite::open(place).map(Self::Sqlite)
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
