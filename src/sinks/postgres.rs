//! An exactly-once sink that writes rows to PostgreSQL (Z6).
//!
//! The sink wraps a [`DatabaseSink`]. Read in this order: `positions` (its `SinkDatabase`), `transaction` (the
//! connection of one transaction), and `faults` (error classification).

use std::{error::Error, fmt, time::Duration};

use futures::Stream;
use tokio_postgres::{
    Config, Socket, Transaction,
    tls::{MakeTlsConnect, TlsConnect},
};

mod faults;
mod positions;
mod transaction;

use self::{positions::PositionTable, transaction::OpenTransaction};
use crate::{
    client::postgres::{address::Address, connector::LoginConfig},
    delivery::Delivery,
    error::KinesisError,
    sinks::database::sink::DatabaseSink,
    subscription::descriptor::KinesisStream,
};

/// Writes a stream to PostgreSQL, each item exactly once. Requires the cargo feature `postgres`, which is off by
/// default.
///
/// You write the rows, in a transaction that the sink provides. The sink stores the shard's position in the same
/// transaction, fences previous owners, reconnects, and isolates rows that the server refuses. For another driver or
/// database, use [`DatabaseSink`].
///
/// ```no_run
/// use kinesis_stream::{PostgresSink, prelude::*};
/// use kinesis_stream::tokio_postgres::{Transaction, types::Type};
///
/// async fn insert(transaction: &Transaction<'_>, quakes: &[Delivery]) -> anyhow::Result<()> {
///     let data: Vec<&[u8]> = quakes.iter().map(|quake| quake.payload().as_ref()).collect();
///     let insert = "INSERT INTO quakes (data) SELECT unnest($1)";
///     transaction.execute_typed(insert, &[(&data, Type::BYTEA_ARRAY)]).await?;
///     Ok(())
/// }
///
/// async fn run(broker: &ConnectedKinesisBroker) -> Result<(), KinesisError> {
///     let sink = PostgresSink::new("postgres://archive@localhost/quakes", "positions")?;
///     let quakes = broker.subscribe(sink.resume("quakes")).await?;
///     sink.write(quakes, insert).await
/// }
/// ```
///
/// # The table
///
/// One table holds the positions of any number of consumers and streams. The role needs `SELECT`, `INSERT` and `UPDATE`
/// on it. The sink creates the table if it is missing. To create it yourself, use `CREATE TABLE positions` followed by:
///
/// ```sql
#[doc = include_str!("postgres/columns.sql")]
/// ```
///
/// `format` is the version of the row format. `stream` is the name or the ARN, as it was given to the subscription. A
/// stream with the same name in another region or account is rejected. `writer` identifies the process that holds the
/// claim, and also stores where reading of the shard started and whether the shard has ended. Back up and restore the
/// table together with your rows.
///
/// `consumer` is the [consumer's name](crate::KinesisBroker::consumer). Each program that writes the same stream needs
/// its own consumer name, or its own table of positions.
///
/// # Connections
///
/// Clones share one connection pool, which is separate from the pool of a
/// [`PostgresLeaseStore`](crate::PostgresLeaseStore). TLS, hosts, failover and PgBouncer work as described for that
/// store. Errors and `Debug` output show no value from the connection string.
///
/// A transaction takes two round trips in addition to your function's, where `execute_typed` takes one round trip and
/// `execute` takes two. Commits are durable: the sink raises `synchronous_commit` from `off` to `on` for its
/// transactions.
#[derive(Clone)]
#[must_use = "a sink does nothing until it writes"]
pub struct PostgresSink(DatabaseSink<PositionTable>);

impl PostgresSink {
    /// Creates a sink that writes to the database at `connection`, and stores its positions in the table `positions`.
    /// This does no I/O.
    ///
    /// `connection` is a URL such as `postgres://user:password@host/database`, or `key=value` pairs: see [`Config`].
    /// `positions` is `name` or `schema.name`. Both parts are quoted, so case matters.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the connection string is malformed, names no host or has an unsupported option, or a
    /// part of the table name is not 1 to 63 bytes long.
    pub fn new(connection: &str, positions: &str) -> Result<Self, KinesisError> {
        Self::from_address(Address::parse(connection)?, positions)
    }

    /// Creates a sink like [`new`](Self::new), from a configuration instead of a connection string. Its SSL mode works
    /// as in [`PostgresLeaseStore::from_config`](crate::PostgresLeaseStore::from_config).
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the configuration names no host, or the table name is invalid as described for `new`.
    pub fn from_config(config: Config, positions: &str) -> Result<Self, KinesisError> {
        Self::from_address(config.into(), positions)
    }

    fn from_address(address: Address, positions: &str) -> Result<Self, KinesisError> {
        Ok(Self(
            DatabaseSink::new(PositionTable::new(address, positions)?)
                .with_table_scan_and_no_markers(PositionTable::read_other_rows),
        ))
    }

    fn with_login(mut self, change: impl FnOnce(LoginConfig) -> LoginConfig) -> Self {
        let table = &mut self.0.database_mut().table;
        table.pool = table.pool.with_login(change);
        self
    }

    /// Replaces the built-in TLS connector, as [`PostgresLeaseStore::tls`](crate::PostgresLeaseStore::tls) does.
    pub fn tls<T>(self, connector: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send + Sync,
        T::TlsConnect: Send + Sync,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        self.with_login(|login| login.with_tls(connector))
    }

    /// Sets a function that provides the password for each new connection, as
    /// [`PostgresLeaseStore::password`](crate::PostgresLeaseStore::password) does.
    pub fn password<F, Fut, P, E>(self, password: F) -> Self
    where
        F: Fn() -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<P, E>> + Send + 'static,
        P: AsRef<[u8]>,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        self.with_login(|login| login.with_password(password))
    }

    /// Sets the maximum number of connections for this sink and its clones, which is also the maximum number of shards
    /// that are written concurrently. The default is 8.
    ///
    /// After a conflict between transactions, the sink writes one shard at a time, and then slowly raises its
    /// concurrency. If the server refuses further connections, the shards share the connections that the sink already
    /// has.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not between 1 and 1,000.
    pub fn max_connections(mut self, most: usize) -> Result<Self, KinesisError> {
        let table = &mut self.0.database_mut().table;
        table.pool = table.pool.with_size(most)?;
        self.0.max_connections(most).map(Self)
    }

    /// Sets the maximum number of items in one transaction. The default is 1,000.
    ///
    /// A record with more [parts](Delivery::split) than this is written in a separate transaction.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not between 1 and 10,000.
    pub fn batch_size(self, most: usize) -> Result<Self, KinesisError> {
        self.0.batch_size(most).map(Self)
    }

    /// Sets how long your function may take, and then how long the commit may take. The default is 10 s.
    ///
    /// If your function times out, its batch is halved. A commit is never cancelled. The wait for a lock is limited to
    /// a third of the timeout. A process that is paused during a transaction, or a host that stalls, delays its shard
    /// for the length of the timeout.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the timeout is not between 100 ms and one hour.
    pub fn timeout(self, timeout: Duration) -> Result<Self, KinesisError> {
        self.0.timeout(timeout).map(Self)
    }

    /// Sets [`resume_from`](KinesisStream::resume_from), so that each shard resumes after its last transaction and its
    /// previous owner is fenced. Subscribe to the result. One sink may resume several streams.
    ///
    /// While a claim fails, the subscription reports [`KinesisError::Resume`] and retries. If only an operator can fix
    /// the failure, the error becomes [`Lasting`](KinesisError::Lasting) after the
    /// [`patience`](KinesisStream::patience).
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        self.0.resume(stream)
    }

    /// Writes and settles the items until their stream ends. Any steps may precede this call, because it
    /// [resequences](crate::DeliveryStreamExt::resequence) the items.
    ///
    /// `insert` receives a transaction, and items from one shard that are not in the database yet, in order. A clone of
    /// `insert` is called for each transaction, and again with the same items if the transaction fails. It may also
    /// receive a later record in a transaction that is rolled back, to distinguish a poison record from an outage or a
    /// wrong schema. It should therefore have no side effects outside the transaction. Its error may wrap the server's
    /// error, as long as the server's error remains a [`source`](Error::source).
    ///
    /// | failure | what happens |
    /// |---|---|
    /// | a bad row: a constraint, a value, `RAISE EXCEPTION` | The batch is halved, and the record is [rejected](Delivery::reject) with the server's message. |
    /// | your own error, a foreign key | The batch is halved, and the record is retried up to [`max_attempts`](KinesisStream::max_attempts). |
    /// | a deadlock, a lock that is held | The batch is retried, and the sink writes less at a time. No attempt is counted. |
    /// | an outage | Delivery pauses and the batch is retried. No attempt is counted. |
    /// | a wrong schema, statement or permission, a missing partition | As for an outage, until this method returns one of the errors below. |
    ///
    /// `docs/exactly-once.md` in the repository lists how each SQLSTATE is handled.
    ///
    /// # Errors
    ///
    /// - The first error from `items`, after the running transactions have ended. Without [dead
    ///   letters](KinesisStream::dead_letter), a bad row causes such an error.
    /// - [`KinesisError::Invalid`] if the schema, statements or permissions are wrong before any transaction has
    ///   succeeded, if `insert` ends the transaction, or if an item's subscription was not created with
    ///   [`resume`](Self::resume).
    /// - [`KinesisError::Lasting`] if the schema, statements or permissions become wrong later and stay wrong for the
    ///   [`patience`](KinesisStream::patience), or if any of these lasts that long: a refused login, a missing
    ///   partition, a read-only server, a full disk, or a single record that times out.
    /// - The error of a [job](crate::KinesisStream::stop_at_tip) that has not processed its whole range.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses and repeats nothing, and does not count as an attempt.
    pub async fn write<T, E, X>(
        &self,
        items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
        insert: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X> + Clone + Send,
    ) -> Result<(), E>
    where
        T: Send + Sync,
        E: From<KinesisError> + Send,
        X: Into<Box<dyn Error + Send + Sync>>,
    {
        let insert = async move |open: &mut OpenTransaction, rows: &[Delivery<T>]| open.insert(rows, insert).await;
        self.0.write_with_setup_check(items, insert, self.0.database().check()).await
    }
}

impl fmt::Debug for PostgresSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let positions = format_args!("{}", self.0.database().table.name);
        f.debug_struct("PostgresSink").field("positions", &positions).finish_non_exhaustive()
    }
}
