//! A lease store on a PostgreSQL table, which the instances of a consumer share.
//!
//! Read in this order: `table` (the statements) and `row` (the row format). Connections are handled in
//! [`crate::client::postgres`].
//!
//! **Each write is one statement, conditional on epoch and counter.** An abandoned write that arrives after a later
//! write therefore has an outdated counter, and is refused. The store caches the counter of each lease that it has
//! written, so a holder reads its row only after a failure, or after another instance has changed the row.
//!
//! **No transaction spans two round trips,** so a stalled process never holds a lock.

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
    client::postgres::address::Address,
    error::{KinesisError, service::StoreError},
    lease::{Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
    util::mutex::lock,
};

/// The maximum number of attempts for a holder's write while the row's counter keeps changing. The counter changes when
/// another instance requests a hand-over, or when an abandoned write by this holder arrives.
const MAX_WRITE_ATTEMPTS: u32 = 5;

/// A lease store on a PostgreSQL table. The leases outlive the process, and the instances of a consumer share them.
///
/// Clones share one connection pool. Requires the cargo feature `postgres`, which is off by default.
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
/// `DELETE` on the table. Call [`create_if_missing`](Self::create_if_missing), or create the table yourself with
/// `CREATE TABLE leases` followed by:
///
/// ```sql
#[doc = include_str!("postgres/columns.sql")]
/// ```
///
/// `format` is the row's format version. A row with a later version holds back its own shard, and is never written.
///
/// A write must be durable when it is acknowledged, so if `synchronous_commit` is `off`, the store turns it on for its
/// own writes. After a failover to an asynchronous replica, checkpoints may move back and an epoch may be issued twice.
///
/// # TLS
///
/// By default, the store logs in only over TLS, after it has verified the server's certificate and host name. A server
/// on loopback or a Unix socket is exempt. For Amazon RDS, end the URL with `?sslrootcert=global-bundle.pem`. If you
/// set `sslmode`, it has the same meaning as in libpq. [`new`](Self::new) lists all modes.
///
/// TLS needs the cargo feature `postgres-tls`, or [`tls`](Self::tls). Without both, a connection that requires TLS
/// fails before the password is sent.
///
/// # Connections
///
/// Connections are opened on demand, and reopened after a server restart. They hold no state: no prepared statement,
/// setting, lock or open transaction. So PgBouncer works in transaction mode. If PgBouncer is in statement mode, each
/// write fails with an error that says so. A store's first write takes an extra round trip to detect that mode. RDS
/// Proxy pins the connections, because each write calls `set_config`.
///
/// If the connection string lists several hosts, the store uses a host that accepts writes, and first tries the host
/// that accepted them last. `connect_timeout` then limits the whole login on each host.
///
/// A write takes one round trip, and so does a read of all streams of a consumer. A holder's write needs up to three
/// round trips after a failure, or after another instance has requested the shard. A round trip times out after 10 s,
/// and a write waits at most 2 s for a lock. A read that times out or is abandoned is cancelled on the server.
/// PgBouncer may drop that cancellation, so set `lock_timeout` for the role if you use PgBouncer. Otherwise reads pile
/// up while the whole table is locked.
///
/// A write is never cancelled, because it may be waiting for a synchronous standby. While a write is waiting for a
/// standby, calls fail with an error that says so. The first call after any failure takes an extra round trip to check
/// for this.
///
/// Errors and `Debug` output contain no values from the connection string. A message from the server may name the role
/// or the database.
#[derive(Clone)]
#[must_use = "a store does nothing until a broker uses it"]
pub struct PostgresLeaseStore {
    table: SqlTable,
    last_written: Arc<Mutex<WrittenRows>>,
}

/// The owner, epoch and counter of each row after this store's last take or renewal. They save a read before the
/// holder's next write.
type WrittenRows = HashMap<LeaseKey, (Arc<str>, Seen)>;

impl PostgresLeaseStore {
    /// Creates a store for `table` in the database at `connection`. This does no I/O.
    ///
    /// `connection` is a URL such as `postgres://user:password@host/database`, or a list of `key=value` pairs (see
    /// [`Config`]). `table` is `name` or `schema.name`. Both parts are quoted, so they are case-sensitive.
    ///
    /// # Hosts and passwords
    ///
    /// A connection string either resolves to the same host, port, user and database as in libpq, or is refused. For
    /// example, `host` in the query replaces the URL's host, and a second `host=` replaces the first. A store or a sink
    /// warns about such a replacement once, when it is created. To use several hosts, separate them with commas.
    ///
    /// In a password before the host, write `/` as `%2F` and `@` as `%40`. Unlike libpq, the library accepts a `=` in a
    /// query value, a `%` that is not followed by two digits, and a raw `/` in a password if libpq's interpretation
    /// would have no valid port:
    ///
    /// | after `postgres://` | is read as |
    /// |---|---|
    /// | `app:ab/cd@localhost/quakes` | the user `app` with the password `ab/cd`, because `ab` is no port |
    /// | `app:12/cd@localhost/quakes` | the host `app` with the port 12, as in libpq |
    /// | `app:/cd@localhost/quakes` | the host `app` with the default port, as in libpq |
    /// | `app:ab/cd@localhost/quakes?port=6432` | the host `app` with the port 6432, as in libpq |
    ///
    /// In the last three cases, the end of the password becomes the database name. So if that name contains a raw `@`,
    /// a login error omits the server's message, and explains how to encode the password.
    ///
    /// # TLS options
    ///
    /// With the cargo feature `postgres-tls`, `sslmode` has the following values. To verify *the authority* means to
    /// check that the server's certificate is signed by one of your root certificates (*roots*).
    ///
    /// | `sslmode` | encrypts | verifies |
    /// |---|---|---|
    /// | not set | always; on loopback as `prefer` does | as `verify-full` does; on loopback as `prefer` does |
    /// | `disable` | no | nothing |
    /// | `allow` | if the server refuses plain text | the authority, if there are roots |
    /// | `prefer` | unless the server refuses TLS or the handshake fails | as `allow` does |
    /// | `require` | always | as `allow` does |
    /// | `verify-ca` | always | the authority |
    /// | `verify-full` | always | the authority and the host name |
    ///
    /// `sslrootcert` selects the roots. It is either the path of a PEM file, or `system` for the operating system's
    /// roots, which implies `verify-full`. The default is `~/.postgresql/root.crt`, if that file exists. The file is
    /// read again for each new connection, and so is the revocation list `~/.postgresql/root.crl`. A Unix socket never
    /// uses TLS, in any mode.
    ///
    /// A host is *on loopback* if it is `localhost` or a loopback address, and its `hostaddr`, if any, is a loopback
    /// address too. Another name does not count, even if it resolves to one. Each host of a list is judged separately.
    ///
    /// The library differs from libpq in these ways:
    ///
    /// - The default mode is `prefer` only on loopback. Elsewhere it verifies the server, against the system's roots if
    ///   there is neither `sslrootcert` nor `root.crt`.
    /// - If `sslrootcert` names a file that does not exist, that is an error in every mode.
    /// - These certificates are refused, with an error that gives the reason:
    ///   - an X.509 version 1 certificate, if there are roots or the server supports only TLS 1.2;
    ///   - a signed certificate that is marked as an authority (`CA:TRUE`);
    ///   - under `verify-full`, a certificate that has a wildcard only in its common name, or that has an IP address in
    ///     its common name in addition to other names.
    /// - TLS needs a host that is a DNS name or an IP address. For Cloud SQL, pass the address instead of
    ///   `project:instance`, and use `verify-ca`.
    /// - `root.crl` rejects only the certificates that it lists. The list may be expired, and does not have to cover
    ///   every authority.
    /// - Environment variables such as `PGSSLMODE` are not read.
    /// - An unsupported option, such as `sslcert`, causes an error that names the option.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the connection string is malformed, names no host or has an unsupported
    /// option, or if a part of the table name is not 1 to 63 bytes long.
    pub fn new(connection: &str, table: &str) -> Result<Self, KinesisError> {
        Self::from_address(Address::parse(connection)?, table)
    }

    /// Like [`new`](Self::new), but takes a [`Config`] instead of a connection string. If `config` sets no
    /// `connect_timeout`, the store uses 2 s for each host.
    ///
    /// A `Config` cannot tell `SslMode::Prefer` from a mode that is not set, so both select the default, which verifies
    /// a server that is not local. `SslMode::Require` is `sslmode=require`, which verifies nothing without roots. To
    /// use `sslrootcert` or another mode, call `new`.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if `config` names no host, or if the table name is invalid (see `new`).
    pub fn from_config(config: Config, table: &str) -> Result<Self, KinesisError> {
        Self::from_address(config.into(), table)
    }

    fn from_address(address: Address, table: &str) -> Result<Self, KinesisError> {
        Ok(Self { table: SqlTable::new(address, table)?, last_written: Arc::default() })
    }

    /// Makes the store create the table at its first call if the table is missing. Several instances may do so
    /// concurrently.
    ///
    /// The schema must exist, and the role needs `CREATE` on it. If the table existed and goes missing later, it is not
    /// created again.
    pub fn create_if_missing(mut self) -> Self {
        self.table.0.create_if_missing = true;
        self
    }

    /// Replaces the built-in TLS with `connector`, for example from `tokio-postgres-rustls` or `postgres-native-tls`.
    /// Use this to present a client certificate.
    ///
    /// The connector alone decides which servers it trusts, so every call fails if the connection string contains
    /// `sslrootcert`, `verify-ca` or `verify-full`.
    ///
    /// Without `sslmode`, a server that offers no TLS is refused, unless it is on loopback or a Unix socket.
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

    /// Calls `password` to get the password for each new connection, instead of using the password in the connection
    /// string. Use this for a rotating password, or for an Amazon RDS IAM token, which is valid for 15 minutes.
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
    /// If the function fails or does not finish within 10 s, the store call fails with
    /// [`Credentials`](crate::StoreErrorKind::Credentials) and is retried. Open connections are not affected.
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

    /// Sets the maximum number of connections that this store and its clones use. The default is 4.
    ///
    /// Each shard has at most one write in flight. If a call times out while it waits for a connection, its error names
    /// this setting.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the number is not between 1 and 1,000.
    pub fn max_connections(mut self, most: usize) -> Result<Self, KinesisError> {
        self.table.0.pool = self.table.0.pool.with_size(most)?;
        Ok(self)
    }

    /// Returns every pair of consumer and stream that has a row in the table, in sorted order.
    ///
    /// # Errors
    ///
    /// Returns an error if the table cannot be read.
    ///
    /// # Cancel safety
    ///
    /// This call writes no row, so its future may be dropped at any time.
    pub async fn consumers(&self) -> Result<Vec<(String, String)>, StoreError> {
        self.table.consumers().await
    }

    /// Applies `change` to the row, if `held` still holds the lease.
    ///
    /// The write is also conditional on the counter from this store's last write. The cached counter is removed first,
    /// so that the row is read again after a failed or abandoned write. If only the counter differs, the write is
    /// retried with the current counter, for up to [`MAX_WRITE_ATTEMPTS`] attempts in total.
    async fn write_as_holder(&self, held: &Held, change: RowChange<'_>) -> Result<Write, StoreError> {
        let seen_if_held = |row: Option<Lease>| match row {
            Some(row) if row.is_held_by(held) => Ok(row.seen()),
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

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        Box::pin(self.write_as_holder(held, RowChange::Renew(&held.owner, renewal)))
    }

    fn keeps_weights(&self) -> bool {
        true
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
