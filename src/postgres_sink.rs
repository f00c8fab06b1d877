//! Rows in PostgreSQL, each exactly once (Z6).
//!
//! The sink is a [`DatabaseSink`]. Read in this order: `positions` (its database), `transaction` (the connection of one
//! transaction), and `verdict` (what an error means).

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
    database::sink::DatabaseSink,
    delivery::Delivery,
    error::KinesisError,
    postgres::{address::Address, connector::LoginConfig},
    subscription::descriptor::KinesisStream,
};

/// Writes a stream to PostgreSQL, each item exactly once. Behind the cargo feature `postgres`, off by default.
///
/// You write the rows, in a transaction of the sink. The sink stores the position of the shard in the same transaction,
/// fences earlier owners, reconnects, and isolates rows that the server refuses. For another driver or database, use
/// [`DatabaseSink`].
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
///     sink.write(quakes.tolerant(), insert).await
/// }
/// ```
///
/// # The table
///
/// One table holds the positions of any number of consumers and streams. The role needs `SELECT`, `INSERT` and `UPDATE`
/// on it. The sink creates it if it is missing, or you do, with `CREATE TABLE positions` and:
///
/// ```sql
#[doc = include_str!("postgres_sink/columns.sql")]
/// ```
///
/// `format` is the version of a row. `stream` is the name or the ARN, as the subscription gives it. A stream of the
/// same name in another region or account is refused. `writer` names the process that has the claim, and also keeps
/// where the shard began and whether it has ended. Back the table up and restore it together with your rows.
///
/// `consumer` is `default` unless you [name it](crate::KinesisBroker::consumer). Each program that writes the same
/// stream needs its own name, or its own table of positions.
///
/// # Connections
///
/// Clones share one pool, which is apart from that of a [`PostgresLeaseStore`](crate::PostgresLeaseStore). TLS, hosts,
/// failover and PgBouncer work as described there. Errors and `Debug` show no value of the connection string.
///
/// A transaction takes two round trips besides those of your function: `execute_typed` takes one, and `execute` two.
/// Its commit is durable: the sink raises `synchronous_commit` from `off` to `on` for it.
#[derive(Clone)]
#[must_use = "a sink does nothing until it writes"]
pub struct PostgresSink(DatabaseSink<PositionTable>);

impl PostgresSink {
    /// A sink in this database, which keeps its positions in this table. This does no I/O.
    ///
    /// `connection` is a URL such as `postgres://user:password@host/database`, or `key=value` pairs: see [`Config`].
    /// `positions` is `name` or `schema.name`. Both parts are quoted, so case matters.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the connection string is malformed, names no host or has an option that is not
    /// supported, or a part of the table's name is not 1 to 63 bytes long.
    pub fn new(connection: &str, positions: &str) -> Result<Self, KinesisError> {
        Self::from_address(Address::parse(connection)?, positions)
    }

    /// Makes a sink as [`new`](Self::new) does, with this configuration.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the configuration names no host, or the table's name is wrong as for `new`.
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

    /// Replaces the built-in TLS, as [`PostgresLeaseStore::tls`](crate::PostgresLeaseStore::tls) does.
    pub fn tls<T>(self, connector: T) -> Self
    where
        T: MakeTlsConnect<Socket> + Clone + Send + Sync + 'static,
        T::Stream: Send + Sync,
        T::TlsConnect: Send + Sync,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        self.with_login(|login| login.with_tls(connector))
    }

    /// Asks this function for the password of each new connection, as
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

    /// The most connections of this sink and its clones, and so the most shards that are written at once; 8 by default.
    /// After a conflict between transactions, the sink writes one shard at a time, and widens slowly. If the server
    /// refuses further connections, the shards share those that the sink has.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not 1 to 1,000.
    pub fn max_connections(mut self, most: usize) -> Result<Self, KinesisError> {
        let table = &mut self.0.database_mut().table;
        table.pool = table.pool.with_size(most)?;
        self.0.max_connections(most).map(Self)
    }

    /// The most items of one transaction; 1,000 by default. A record with more [parts](Delivery::split) goes alone.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not 1 to 10,000.
    pub fn batch_size(self, most: usize) -> Result<Self, KinesisError> {
        self.0.batch_size(most).map(Self)
    }

    /// How long your function may take, and then the commit; 10 s by default. A batch whose function exceeds it is
    /// halved. A commit is never cancelled. The wait for a lock is limited to a third of this time. A process that is
    /// paused in a transaction, or a host that stalls, delays its shard for this long.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the time is not 100 ms to an hour.
    pub fn timeout(self, timeout: Duration) -> Result<Self, KinesisError> {
        self.0.timeout(timeout).map(Self)
    }

    /// Sets [`resume_from`](KinesisStream::resume_from), so that each shard resumes after its last transaction and its
    /// previous owner is fenced. Subscribe to the result. One sink may resume several streams.
    ///
    /// While a claim fails, the subscription yields [`KinesisError::Resume`] and retries. If only a person can end the
    /// failure, it becomes [`Lasting`](KinesisError::Lasting) after the [`patience`](KinesisStream::patience).
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        self.0.resume(stream)
    }

    /// Writes and settles the items until their stream ends. Any steps may stand before it: it
    /// [resequences](crate::DeliveryStreamExt::resequence) them.
    ///
    /// `insert` gets a transaction and items of one shard that are not in the database yet, in their order. A clone of
    /// it is called for each transaction, and again with the same items if that fails. It may also get a
    /// later record in a transaction that is rolled back, to tell a poison record from an outage or a wrong schema. So
    /// it should have no effect outside of the transaction. Its error may wrap that of the server, as long as that
    /// remains a [`source`](Error::source).
    ///
    /// | failure | what happens |
    /// |---|---|
    /// | a bad row: a constraint, a value, `RAISE EXCEPTION` | The batch is halved, and the record is [rejected](Delivery::reject) with the server's message. |
    /// | an error of your own, a foreign key | The same, but the record is retried up to [`max_attempts`](KinesisStream::max_attempts). |
    /// | a deadlock, a lock that is held | The batch is retried, and the sink writes less at once. No attempt is spent. |
    /// | an outage | Delivery pauses and the batch is retried. No attempt is spent. |
    /// | a wrong schema, statement or permission, a missing partition | The same, until this returns one of the errors below. |
    ///
    /// The page `docs/exactly-once.md` of the repository has each SQLSTATE.
    ///
    /// # Errors
    ///
    /// - The first error of `items`, after running transactions have ended. Without
    ///   [dead letters](KinesisStream::dead_letter), a bad row is one.
    /// - [`KinesisError::Invalid`] if schema, statements or permissions are wrong before any transaction has succeeded,
    ///   if `insert` ends the transaction, or if an item's subscription was not made with [`resume`](Self::resume).
    /// - [`KinesisError::Lasting`] if they become wrong later and stay so for the
    ///   [`patience`](KinesisStream::patience), or if one of these lasts as long: a refused login, a missing partition,
    ///   a read-only server, a full disk, or a single record that times out.
    /// - [`KinesisError::Incomplete`] if a bounded read has ended or was closed with work left.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses and repeats nothing, and spends no attempt.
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
