//! The tables of a storm in PostgreSQL or SQLite, and what happens to the server of `with-postgres`.

use std::{env, fs, path::PathBuf, time::Duration};

use kinesis_stream::{Lease, LeaseStore};
use tokio::{process::Command, time::sleep};
use tokio_postgres::{Client, Config, NoTls};

use super::Failure;
use crate::{Rng, unique};

/// The environment variable with the URL of a PostgreSQL server.
pub const SERVER_VARIABLE: &str = "EXACTLY_ONCE_POSTGRES";

/// The environment variable with the command that stops and starts the server of `with-postgres`.
const CONTROL_VARIABLE: &str = "EXACTLY_ONCE_POSTGRES_CTL";

/// The role that needs a password on the server of `with-postgres`.
const ROLE: &str = "guarded";

/// Connects without TLS.
pub async fn connect_postgres(url: &str) -> Result<Client, tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    // It ends with the client, whose calls return the error.
    tokio::spawn(connection);
    Ok(client)
}

/// Runs `pg_ctl` for the server of `with-postgres`, as in `stop` or `start`.
pub async fn control_postgres(action: &str) -> Result<(), Failure> {
    let command = format!("{} {action}", env::var(CONTROL_VARIABLE)?);
    let status = Command::new("bash").args(["-c", &command]).status().await?;
    if status.success() { Ok(()) } else { Err(format!("`pg_ctl {action}` ended with {status}").into()) }
}

/// Where the tables `events` and `positions` are.
#[derive(Clone, Debug, clap::Args)]
pub struct Tables {
    /// The URL of a PostgreSQL server, or a SQLite file
    #[arg(long)]
    pub database: String,
    /// The schema, for PostgreSQL
    #[arg(long)]
    pub schema: String,
}

impl Tables {
    /// A place for new tables: in this PostgreSQL server, or else in a SQLite file.
    #[must_use]
    pub fn new(postgres: Option<&str>) -> Self {
        let name = unique("exactly_once");
        let file = || env::temp_dir().join(format!("{name}.sqlite")).display().to_string();
        Self { database: postgres.map_or_else(file, ToOwned::to_owned), schema: name.replace('-', "_") }
    }

    /// Whether they are in PostgreSQL.
    #[must_use]
    pub fn is_postgres(&self) -> bool {
        self.database.starts_with("postgres")
    }

    /// Creates the schema in PostgreSQL. `events` has no unique key, so that a repeated event shows.
    pub async fn create_schema(&self) -> Result<(), Failure> {
        let events = "CREATE TABLE events (shard text NOT NULL, event text NOT NULL)";
        self.execute(&format!("CREATE SCHEMA {}; {events}", self.schema)).await?;
        if self.password_file().is_some() {
            let role = format!("DO 'BEGIN CREATE ROLE {ROLE}; EXCEPTION WHEN duplicate_object THEN END'");
            self.execute(&format!("{role}; ALTER ROLE {ROLE} LOGIN SUPERUSER")).await?;
            self.change_password("first").await?;
        }
        Ok(())
    }

    /// How a worker logs in to PostgreSQL.
    pub fn login(&self) -> Result<Config, Failure> {
        let mut config: Config = self.database.parse()?;
        if self.password_file().is_some() {
            config.user(ROLE);
        }
        Ok(config)
    }

    /// The file with the current password of the workers, if the server is that of `with-postgres`.
    #[must_use]
    pub fn password_file(&self) -> Option<PathBuf> {
        let is_own = env::var(SERVER_VARIABLE).is_ok_and(|url| url == self.database);
        let file = env::temp_dir().join(format!("{}.password", self.schema));
        (is_own && env::var_os(CONTROL_VARIABLE).is_some()).then_some(file)
    }

    /// Changes the password and crashes the server at random times, if it is that of `with-postgres`. Returns whether
    /// it did.
    pub async fn upset(&self, mut rng: Rng) -> Result<bool, Failure> {
        if self.password_file().is_none() {
            return Ok(false);
        }
        sleep(Duration::from_millis(1_000 + rng.below(3_000))).await;
        self.change_password("second").await?;
        sleep(Duration::from_millis(rng.below(3_000))).await;
        control_postgres("stop --mode=immediate").await?;
        sleep(Duration::from_millis(100 * rng.below(10))).await;
        control_postgres("start").await.map(|()| true)
    }

    async fn change_password(&self, password: &str) -> Result<(), Failure> {
        let end_sessions = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{ROLE}'");
        self.execute(&format!("ALTER ROLE {ROLE} PASSWORD '{password}'; COMMIT; {end_sessions}")).await?;
        Ok(self.password_file().map_or(Ok(()), |file| fs::write(file, password))?)
    }

    /// The text of each row of `events`.
    pub async fn events(&self) -> Result<Vec<String>, Failure> {
        self.texts("SELECT event FROM events").await
    }

    /// The rows that the sink keeps for itself, for people.
    async fn positions(&self) -> Result<Vec<String>, Failure> {
        if !self.is_postgres() {
            return self.texts("SELECT shard || ' ' || state FROM sink_states").await;
        }
        self.texts("SELECT shard || ' epoch ' || epoch || ' position ' || coalesce(position, 'none') FROM positions")
            .await
    }

    /// What the database and the lease table know of each shard. It shows where events are missing.
    pub async fn state(&self, leases: &dyn LeaseStore, stream: &str) -> Result<String, Failure> {
        let mut lines = self.positions().await?;
        for Lease { key, epoch, owner, checkpoint, .. } in leases.leases("default", stream).await? {
            lines.push(format!("{} lease epoch {epoch} owner {owner:?} checkpoint {checkpoint:?}", key.shard));
        }
        lines.sort();
        Ok(lines.join("\n"))
    }

    /// Removes the tables.
    pub async fn remove(&self) -> Result<(), Failure> {
        if self.is_postgres() {
            drop(self.password_file().map(fs::remove_file));
            return self.execute(&format!("DROP SCHEMA {} CASCADE", self.schema)).await;
        }
        let files = ["", "-wal", "-shm"].map(|ending| PathBuf::from(format!("{}{ending}", self.database)));
        Ok(files.iter().filter(|file| file.exists()).try_for_each(fs::remove_file)?)
    }

    async fn texts(&self, query: &str) -> Result<Vec<String>, Failure> {
        if self.is_postgres() {
            return self.begin().await?.query_typed(query, &[]).await?.iter().map(|row| Ok(row.try_get(0)?)).collect();
        }
        let file = rusqlite::Connection::open(&self.database)?;
        file.busy_timeout(Duration::from_secs(10))?;
        Ok(file.prepare(query)?.query_map((), |row| row.get(0))?.collect::<Result<_, _>>()?)
    }

    async fn execute(&self, statements: &str) -> Result<(), Failure> {
        Ok(self.begin().await?.batch_execute(&format!("{statements}; COMMIT")).await?)
    }

    /// Begins a transaction in the schema. Through PgBouncer, a setting lasts no longer.
    async fn begin(&self) -> Result<Client, Failure> {
        let client = connect_postgres(&self.database).await?;
        client.batch_execute(&format!("BEGIN; SET LOCAL search_path = {}", self.schema)).await?;
        Ok(client)
    }
}
