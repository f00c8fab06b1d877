//! Leases in a PostgreSQL table, which the instances of a consumer share.
//!
//! Read in this order: `table` (the statements) and `row` (the format). Connections are in [`crate::postgres`].
//!
//! **Each write is one statement, conditional on epoch and counter.** An abandoned write that arrives after a later
//! one thus names an old counter, and is refused. The store remembers the counter of each lease that it has written, so
//! a holder reads its row only after a failure, or after another instance has changed the row.
//!
//! **No transaction spans two round trips,** so a process that stalls holds no lock.

use std::{
    collections::HashMap,
    error::Error,
    fmt,
    sync::{Arc, Mutex},
};

use tokio_postgres::{
    Config, Socket,
    tls::{MakeTlsConnect, TlsConnect},
};

mod row;
mod table;

use self::table::{RowChange, SqlTable};
use crate::{
    error::{KinesisError, service::StoreError},
    lease::{Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
    position::Checkpoint,
    postgres::address::Address,
    util::mutex::lock,
};

/// How often a holder's write is tried on a row whose counter changes: another instance asks for the shard, or an
/// abandoned write of this holder arrives.
const MAX_WRITE_ATTEMPTS: u32 = 5;

/// Leases in a PostgreSQL table. They outlive the process, and the instances of a consumer share them.
///
/// Clones share one pool of connections. Behind the cargo feature `postgres`, off by default.
///
/// ```no_run
/// use kinesis_stream::{PostgresLeaseStore, prelude::*};
///
/// # async fn example() -> Result<(), KinesisError> {
/// let leases = PostgresLeaseStore::new("postgres://archive@localhost/quakes", "leases")?.create_if_missing();
/// let broker = KinesisBroker::new().consumer("quake-archive").lease_store(leases).connect().await?;
/// let quakes = broker.subscribe("quakes").await?;
/// # drop(quakes);
/// # Ok(())
/// # }
/// ```
///
/// # The table
///
/// One table holds the leases of any number of consumers and streams. The role needs `SELECT`, `INSERT`, `UPDATE` and
/// `DELETE` on it. [`create_if_missing`](Self::create_if_missing) creates it, or you do, with `CREATE TABLE leases`
/// and:
///
/// ```sql
#[doc = include_str!("postgres/columns.sql")]
/// ```
///
/// `format` is the version of a row. A row of a later version holds back its own shard, and is never written.
///
/// A write must be durable when it is acknowledged, so the store raises `synchronous_commit` from `off` for its own.
/// After a failover to an asynchronous replica, checkpoints may move back and an epoch may be given out twice.
///
/// # TLS
///
/// With the cargo feature `postgres-tls`, `sslmode` and `sslrootcert` mean what they mean in libpq. For Amazon RDS, end
/// the URL with `?sslmode=verify-full&sslrootcert=global-bundle.pem`. The default, `prefer`, verifies nothing unless
/// there are root certificates, and also accepts a server without TLS. [`new`](Self::new) lists all modes. Without the
/// feature and without [`tls`](Self::tls), connections are not encrypted, and a mode that demands TLS fails.
///
/// # Connections
///
/// Connections open on demand, and again after the server restarted. They hold no state: no prepared statement,
/// setting, lock or open transaction. So PgBouncer works in transaction mode. RDS Proxy pins them, because each write
/// calls `set_config`. In statement mode, each write fails with an error that says so. The first write of a store takes
/// another round trip to find that out.
///
/// If the connection string lists several hosts, the store uses one that accepts writes, and begins with the one that
/// did so last. `connect_timeout` then limits the whole login on each host.
///
/// A write, and a read of all streams of a consumer, are one round trip each. A holder needs up to three after a
/// failure, or after another instance has asked for the shard. A round trip times out after 10 s, and the wait of a
/// write for a lock after 2 s. A read that times out or is abandoned is cancelled on the server. PgBouncer may drop
/// that cancellation: there, set `lock_timeout` for the role, or reads pile up while the whole table is locked.
///
/// A write is never cancelled, because it may be waiting for a synchronous standby. While one does, calls fail with an
/// error that says so. The first call after any failure takes another round trip to find that out.
///
/// Errors and `Debug` show no value of the connection string. A message of the server may name the role or the
/// database.
#[derive(Clone)]
#[must_use = "a store does nothing until a broker uses it"]
pub struct PostgresLeaseStore {
    table: SqlTable,
    last_written: Arc<Mutex<WrittenRows>>,
}

/// The owner and the state of each row that a take or a renewal has left behind.
type WrittenRows = HashMap<LeaseKey, (Arc<str>, Seen)>;

impl PostgresLeaseStore {
    /// Leases in this table of this database. This does no I/O.
    ///
    /// `connection` is a URL such as `postgres://user:password@host/database`, or `key=value` pairs: see [`Config`].
    /// `table` is `name` or `schema.name`. Both parts are quoted, so case matters.
    ///
    /// # Hosts and passwords
    ///
    /// A connection string leads to the same host, port, user and database as in libpq, or it is refused. For example,
    /// `host` in the query replaces the host of the URL, and a second `host=` replaces the first. A store or a sink
    /// warns of that once, when it is made. To use several hosts, list them with commas.
    ///
    /// In a password before the host, write `/` as `%2F` and `@` as `%40`. Unlike libpq, the library accepts a `=` in a
    /// value of the query, a `%` without two digits, and a raw `/` in a password where libpq's reading has no valid
    /// port:
    ///
    /// | after `postgres://` | is read as |
    /// |---|---|
    /// | `app:ab/cd@localhost/quakes` | the user `app` with the password `ab/cd`, because `ab` is no port |
    /// | `app:12/cd@localhost/quakes` | the host `app` with the port 12, as in libpq |
    /// | `app:/cd@localhost/quakes` | the host `app` with the default port, as in libpq |
    /// | `app:ab/cd@localhost/quakes?port=6432` | the host `app` with the port 6432, as in libpq |
    ///
    /// In the last three, the end of the password becomes the name of the database. So if that name has a raw `@`, the
    /// error of a login leaves out the server's message, and says how to encode the password.
    ///
    /// # TLS options
    ///
    /// With the cargo feature `postgres-tls`, `sslmode` has these values. To verify *the authority* is to check that
    /// the server's certificate is signed by one of your root certificates, or *roots*.
    ///
    /// | `sslmode` | encrypts | verifies |
    /// |---|---|---|
    /// | `disable` | no | nothing |
    /// | `allow` | if the server refuses plain text | the authority, if there are roots |
    /// | `prefer`, the default | unless the server refuses TLS or the handshake fails | as `allow` does |
    /// | `require` | always | as `allow` does |
    /// | `verify-ca` | always | the authority |
    /// | `verify-full` | always | the authority and the host name |
    ///
    /// `sslrootcert` names the roots. It is either the path of a PEM file, or `system` for those of the operating
    /// system, which implies `verify-full`. The default is `~/.postgresql/root.crt`, if that file exists. The file is
    /// read again for each new connection, and so is `~/.postgresql/root.crl`, which revokes certificates. A Unix
    /// socket uses no TLS, in any mode.
    ///
    /// The library differs from libpq in these ways:
    ///
    /// - If `sslrootcert` names a file that does not exist, that is an error in every mode.
    /// - These certificates are refused, with an error that names the reason:
    ///   - one of X.509 version 1, if there are roots or the server has only TLS 1.2;
    ///   - a signed one that is marked as an authority (`CA:TRUE`);
    ///   - under `verify-full`, one that has a wildcard only in its common name, or an IP address there beside other
    ///     names.
    /// - TLS needs a host that is a DNS name or an IP address. In place of `project:instance` for Cloud SQL, give the
    ///   address, with `verify-ca`.
    /// - `root.crl` refuses only the certificates that it lists. It may be expired, and need not cover every authority.
    /// - Environment variables such as `PGSSLMODE` are not read.
    /// - An unsupported option, such as `sslcert`, causes an error that names the option.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the connection string is malformed, names no host or has an option that is not
    /// supported, or a part of the table's name is not 1 to 63 bytes long.
    pub fn new(connection: &str, table: &str) -> Result<Self, KinesisError> {
        Self::from_address(Address::parse(connection)?, table)
    }

    /// Makes a store as [`new`](Self::new) does, with this configuration. If it sets no `connect_timeout`, that is 2 s
    /// for each host.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the configuration names no host, or the table's name is wrong as for `new`.
    pub fn from_config(config: Config, table: &str) -> Result<Self, KinesisError> {
        Self::from_address(config.into(), table)
    }

    fn from_address(address: Address, table: &str) -> Result<Self, KinesisError> {
        Ok(Self { table: SqlTable::new(address, table)?, last_written: Arc::default() })
    }

    /// Creates the table at the first call if it is missing. Several instances may do so at once. The schema must
    /// exist, and the role needs `CREATE` on it. A table that existed and is missing later is not created again.
    pub fn create_if_missing(mut self) -> Self {
        self.table.0.create_if_missing = true;
        self
    }

    /// Replaces the built-in TLS by this connector, such as that of `tokio-postgres-rustls` or `postgres-native-tls`.
    /// Use it for a client certificate. The connector alone decides which servers it trusts, so each call fails if the
    /// connection string has `sslrootcert`, `verify-ca` or `verify-full`.
    ///
    /// Add `sslmode=require` to the connection string: the default, `prefer`, also accepts a server without TLS.
    pub fn tls<T>(mut self, connector: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send + Sync,
        T::TlsConnect: Send + Sync,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        self.table.0.pool = self.table.0.pool.with_login(|login| login.with_tls(connector));
        self
    }

    /// Verifies the certificate of the server in every mode, against the roots of the system unless `sslrootcert` names
    /// others. The command-line tool needs this; a program sets `sslmode=verify-full`.
    #[cfg(feature = "postgres-tls")]
    #[doc(hidden)]
    pub fn always_verify(mut self) -> Self {
        self.table.0.pool = self.table.0.pool.with_login(crate::postgres::connector::LoginConfig::always_verifying);
        self
    }

    /// Asks this function for the password of each new connection, in place of that in the connection string. Use it
    /// for a password that rotates, or for an IAM token of Amazon RDS, which lasts 15 minutes.
    ///
    /// ```
    /// use kinesis_stream::PostgresLeaseStore;
    ///
    /// let leases = PostgresLeaseStore::new("postgres://archive@localhost/quakes", "leases")?.password(async || {
    ///     let file = tokio::fs::read_to_string("/run/secrets/postgres").await?;
    ///     std::io::Result::Ok(file.trim_end_matches(['\r', '\n']).to_owned())
    /// });
    /// # Ok::<(), kinesis_stream::KinesisError>(())
    /// ```
    ///
    /// If the function fails or takes 10 s, the call fails with [`Credentials`](crate::StoreErrorKind::Credentials) and
    /// is retried. Open connections are not affected.
    pub fn password<F, Fut, P, E>(mut self, password: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<P, E>> + Send + 'static,
        P: AsRef<[u8]>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        self.table.0.pool = self.table.0.pool.with_login(|login| login.with_password(password));
        self
    }

    /// The most connections of this store and its clones; 4 by default. Each shard has one write under way at most.
    /// If a call times out while it waits for a connection, its error names this setting.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not 1 to 1,000.
    pub fn max_connections(mut self, most: usize) -> Result<Self, KinesisError> {
        self.table.0.pool = self.table.0.pool.with_size(most)?;
        Ok(self)
    }

    /// Each pair of consumer and stream that has a row in the table, sorted.
    ///
    /// # Errors
    ///
    /// The table cannot be read.
    ///
    /// # Cancel safety
    ///
    /// This call writes no row, so its future may be dropped at any time.
    pub async fn consumers(&self) -> Result<Vec<(String, String)>, StoreError> {
        self.table.consumers().await
    }

    /// A write of the holder.
    async fn write_as_holder(&self, held: &Held, change: RowChange<'_>) -> Result<Write, StoreError> {
        let seen_if_held = |row: Option<Lease>| match row {
            Some(row) if row.owner.as_ref() == Some(&held.owner) && row.epoch == held.epoch => Ok(row.seen()),
            other => Err(Box::new(other)),
        };
        let written = lock(&self.last_written).remove(&held.key);
        let mut known = match written.filter(|(owner, seen)| *owner == held.owner && seen.epoch == held.epoch) {
            Some((_, seen)) => Ok(seen),
            None => seen_if_held(self.table.get_lease(&held.key).await?),
        };
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let seen = match known {
                Ok(seen) => seen,
                Err(row) => return Ok(Write::Refused(*row)),
            };
            if let Write::Refused(current) = self.table.write(&held.key, seen, change).await? {
                known = seen_if_held(current);
                continue;
            }
            let next = Seen::new(seen.epoch, seen.counter + 1);
            if matches!(change, RowChange::Renew(_, renewal) if !renewal.ends_shard()) && next.counter < row::MAX_BIGINT
            {
                lock(&self.last_written).insert(held.key.clone(), (Arc::clone(&held.owner), next));
            }
            return Ok(Write::Applied(()));
        }
        Err(StoreError::new(format!(
            "{}: it changed {MAX_WRITE_ATTEMPTS} times during one write",
            self.table.0.name.row_label(&held.key)
        )))
    }
}

impl LeaseStore for PostgresLeaseStore {
    fn leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Vec<Lease>> {
        Box::pin(async move { self.read_leases(consumer, stream).await?.into_rows() })
    }

    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        Box::pin(async move { Ok(self.table.read(consumer, &[stream.into()]).await?.pop().unwrap_or_default()) })
    }

    fn read_streams<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        Some(Box::pin(async move { Ok(self.table.read(consumer, streams).await?.into_iter().map(Ok).collect()) }))
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        Box::pin(async move {
            let taken = self.table.take(take).await?;
            if let Write::Applied(row) = &taken {
                lock(&self.last_written).insert(take.key.clone(), (Arc::clone(&take.owner), row.seen()));
            }
            Ok(taken)
        })
    }

    fn renew<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        Box::pin(async move { self.renew_with(held, &Renewal::default()).await })
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        Box::pin(self.write_as_holder(held, RowChange::Renew(&held.owner, renewal)))
    }

    fn keeps_weights(&self) -> bool {
        true
    }

    fn checkpoint<'a>(&'a self, held: &'a Held, checkpoint: &'a Checkpoint) -> StoreFuture<'a, Write> {
        Box::pin(async move { self.renew_with(held, &Renewal::from_checkpoint(checkpoint)).await })
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        Box::pin(self.write_as_holder(held, RowChange::Release(&held.owner)))
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        Box::pin(self.table.write(key, seen, RowChange::WantedBy(Some(by))))
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        Box::pin(self.table.write(key, seen, RowChange::WantedBy(None)))
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        Box::pin(self.table.write(key, seen, RowChange::Delete))
    }
}

impl fmt::Debug for PostgresLeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresLeaseStore")
            .field("table", &format_args!("{}", self.table.0.name))
            .finish_non_exhaustive()
    }
}
