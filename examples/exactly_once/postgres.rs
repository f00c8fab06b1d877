//! The sink in PostgreSQL, and what happens to its server.

use std::{env, fs, path::PathBuf, time::Duration};

use kinesis_stream::{
    Delivery, PostgresConfig, PostgresLeaseStore, PostgresSink,
    tokio_postgres::{self, Client, NoTls, Transaction},
};
use kinesis_stream_support::Rng;
use tokio::{process::Command, time::sleep};

use crate::{
    Failure, SERVER_VARIABLE,
    sink::{Counts, Place, ROWS},
};

/// The role that needs a password on the server of `with-postgres`.
const ROLE: &str = "guarded";

/// A worker that is paused in a transaction keeps its shard for this long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The tables of a storm.
#[derive(Debug)]
pub(crate) struct Postgres(pub(crate) Place);

impl Postgres {
    /// `events` has no unique key, so that a repeated event shows.
    pub(crate) async fn create(place: &Place) -> Result<Self, Failure> {
        let (this, schema) = (Self(place.clone()), &place.schema);
        let create = format!("CREATE SCHEMA {schema}; CREATE TABLE events (shard text NOT NULL, event text NOT NULL)");
        this.connect().await?.batch_execute(&create).await?;
        if this.control().is_some() {
            let role = format!("DO 'BEGIN CREATE ROLE {ROLE}; EXCEPTION WHEN duplicate_object THEN END'");
            this.connect().await?.batch_execute(&format!("{role}; ALTER ROLE {ROLE} LOGIN SUPERUSER")).await?;
            this.change_password("first").await?;
        }
        Ok(this)
    }

    pub(crate) fn sink(&self) -> Result<PostgresSink, Failure> {
        let sink = PostgresSink::from_config(self.login()?, &format!("{}.positions", self.0.schema))?;
        let (sink, file) = (sink.batch_size(50)?.timeout(TIMEOUT)?, self.password_file());
        Ok(if self.control().is_some() { sink.password(move || tokio::fs::read(file.clone())) } else { sink })
    }

    pub(crate) fn leases(&self) -> Result<PostgresLeaseStore, Failure> {
        let leases = PostgresLeaseStore::from_config(self.login()?, &format!("{}.leases", self.0.schema))?;
        let (leases, file) = (leases.create_if_missing(), self.password_file());
        Ok(if self.control().is_some() { leases.password(move || tokio::fs::read(file.clone())) } else { leases })
    }

    pub(crate) async fn insert(&self, transaction: &Transaction<'_>, events: &[Delivery]) -> Result<(), Failure> {
        let texts = events.iter().map(|event| str::from_utf8(event.payload())).collect::<Result<Vec<_>, _>>()?;
        let insert = format!("INSERT INTO {}.events SELECT $1, unnest($2::text[])", self.0.schema);
        transaction.execute(&insert, &[&events[0].shard().as_str(), &texts]).await?;
        Ok(())
    }

    /// Changes the password and crashes the server, at random times. Returns whether it may do so.
    pub(crate) async fn upset(&self, mut rng: Rng) -> Result<bool, Failure> {
        let Some(control) = self.control() else { return Ok(false) };
        sleep(Duration::from_millis(1_000 + rng.below(3_000))).await;
        self.change_password("second").await?;
        sleep(Duration::from_millis(rng.below(3_000))).await;
        let crash = format!("{control} stop --mode=immediate && sleep 0.{} && {control} start", rng.below(10));
        if Command::new("bash").args(["-c", &crash]).status().await?.success() {
            Ok(true)
        } else {
            Err("the server did not restart".into())
        }
    }

    /// The command that stops and starts the server. Only that of `with-postgres` is disturbed.
    fn control(&self) -> Option<String> {
        let is_own = env::var(SERVER_VARIABLE).is_ok_and(|url| url == self.0.database);
        env::var(format!("{SERVER_VARIABLE}_CTL")).ok().filter(|_| is_own)
    }

    async fn change_password(&self, password: &str) -> Result<(), Failure> {
        let end_sessions = format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{ROLE}'");
        let change = format!("ALTER ROLE {ROLE} PASSWORD '{password}'; COMMIT; {end_sessions}");
        self.connect().await?.batch_execute(&change).await?;
        Ok(fs::write(self.password_file(), password)?)
    }

    fn password_file(&self) -> PathBuf {
        env::temp_dir().join(format!("{}.password", self.0.schema))
    }

    fn login(&self) -> Result<PostgresConfig, Failure> {
        let mut config: PostgresConfig = self.0.database.parse()?;
        self.control().map(|_| config.user(ROLE));
        Ok(config)
    }

    async fn connect(&self) -> Result<Client, Failure> {
        let (client, connection) = tokio_postgres::connect(&self.0.database, NoTls).await?;
        // It ends with the client, whose calls return the error.
        tokio::spawn(connection);
        client.batch_execute(&format!("SET search_path = {}", self.0.schema)).await?;
        Ok(client)
    }

    pub(crate) async fn count(&self) -> Result<Counts, Failure> {
        let row = self.connect().await?.query_one("SELECT count(*), count(DISTINCT event) FROM events", &[]).await?;
        Ok(Counts { events: row.try_get(0)?, distinct: row.try_get(1)? })
    }

    pub(crate) async fn rows(&self) -> Result<Vec<String>, Failure> {
        self.connect().await?.query(ROWS, &[]).await?.iter().map(|row| Ok(row.try_get(0)?)).collect()
    }

    /// Removes the tables.
    pub(crate) async fn remove(&self) -> Result<(), Failure> {
        drop(fs::remove_file(self.password_file()));
        Ok(self.connect().await?.batch_execute(&format!("DROP SCHEMA {} CASCADE", self.0.schema)).await?)
    }
}
