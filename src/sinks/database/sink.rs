//! The public [`DatabaseSink`] and its settings.

use std::{fmt, future::pending, time::Duration};

use futures::{Stream, TryFutureExt};
use tokio::select;

use super::{
    SinkDatabase,
    state_table::{SinkStateTable, stream_row_key},
    transaction,
};
use crate::{
    config::{
        limits::{MAX_READ_RECORDS, check_range},
        position_sink::BuiltInSink,
    },
    delivery::Delivery,
    error::KinesisError,
    position::resume::SinkKey,
    sinks::database::{
        recovery::{DatabaseFailure, FaultKind},
        write_loop::write_all,
    },
    subscription::descriptor::KinesisStream,
};

const DEFAULT_BATCH_SIZE: usize = 1_000;
const DEFAULT_CONNECTIONS: usize = 8;
const MAX_CONNECTIONS: usize = 1_000;

/// Equal to the default lease duration, so that a paused process has lost its locks by the time another process takes
/// over.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_TIMEOUT: Duration = Duration::from_hours(1);

/// Writes a stream to any [`SinkDatabase`], each item exactly once.
///
/// You write the rows in a transaction that the sink has started. The sink stores the shard's position in the same
/// transaction, fences earlier owners, retries failures, and isolates the rows that the database refuses.
///
/// ```
/// use kinesis_stream::{DatabaseSink, SinkDatabase, prelude::*};
/// # async fn insert<D: SinkDatabase>(_: &mut D::Transaction, _: &[Delivery]) -> Result<(), D::Error> { Ok(()) }
///
/// async fn run<D: SinkDatabase>(broker: &ConnectedKinesisBroker, database: D) -> Result<(), KinesisError> {
///     let sink = DatabaseSink::new(database);
///     let quakes = broker.subscribe(sink.resume("quakes")).await?;
///     sink.write(quakes, async |transaction, quakes| insert::<D>(transaction, quakes).await).await
/// }
/// ```
///
/// The database holds all progress, so a single instance needs no lease store. Each program that writes the same stream
/// to the same database needs its own [consumer name](crate::KinesisBroker::consumer). Clones share the database.
#[must_use = "a sink does nothing until it writes"]
pub struct DatabaseSink<D> {
    table: SinkStateTable<D>,
    batch_size: usize,
    connections: usize,
    timeout: Duration,
    sink_handle: BuiltInSink,
}

impl<D: SinkDatabase> DatabaseSink<D> {
    /// Creates a sink that writes to `database`. This does no I/O.
    pub fn new(database: D) -> Self {
        let (table, sink_handle) = (SinkStateTable::new(database), BuiltInSink::default());
        Self {
            table,
            batch_size: DEFAULT_BATCH_SIZE,
            connections: DEFAULT_CONNECTIONS,
            timeout: DEFAULT_TIMEOUT,
            sink_handle,
        }
    }

    /// Sets the maximum number of batches that are written concurrently, each from a different shard. The default is 8.
    ///
    /// Keep it below the size of your connection pool, because claims take connections from the pool too. After a
    /// conflict between transactions, the sink writes one shard at a time, and then slowly increases the concurrency
    /// again.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the number is not between 1 and 1,000.
    pub fn max_connections(self, most: usize) -> Result<Self, KinesisError> {
        check_range("max_connections", most, 1, MAX_CONNECTIONS)?;
        Ok(Self { connections: most, ..self })
    }

    /// Sets the maximum number of items in a transaction. The default is 1,000.
    ///
    /// A record with more [parts](Delivery::split) than this limit is written alone, in a single transaction.
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the number is not between 1 and 10,000.
    pub fn batch_size(self, most: usize) -> Result<Self, KinesisError> {
        check_range("batch_size", most, 1, MAX_READ_RECORDS as usize)?;
        Ok(Self { batch_size: most, ..self })
    }

    /// Sets how long your function may take. The default is 10 s. A batch that exceeds the timeout is halved.
    ///
    /// The same timeout applies separately to [`begin`](SinkDatabase::begin) and to the commit, and half of it applies
    /// to [`lock`](SinkDatabase::lock).
    ///
    /// # Errors
    ///
    /// Returns [`KinesisError::Invalid`] if the timeout is not between 100 ms and one hour.
    pub fn timeout(self, timeout: Duration) -> Result<Self, KinesisError> {
        check_range("timeout", timeout, MIN_TIMEOUT, MAX_TIMEOUT)?;
        Ok(Self { timeout, ..self })
    }

    /// Sets [`resume_from`](KinesisStream::resume_from) on `stream`, so that each shard resumes after its last
    /// transaction and its previous owner is fenced. Subscribe to the returned stream. One sink may resume several
    /// streams.
    ///
    /// While a claim fails, the subscription reports [`KinesisError::Resume`] and retries. If only an operator can fix
    /// the failure, it becomes [`Lasting`](KinesisError::Lasting) once the [`patience`](KinesisStream::patience) has
    /// elapsed.
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        stream.into().resume_from_built_in(self.table.clone(), self.sink_handle.clone())
    }

    /// Writes and settles the items until their stream ends. You may use any steps upstream, because the sink
    /// [resequences](crate::DeliveryStreamExt::resequence) the items.
    ///
    /// `insert` receives a transaction and, in order, items from one shard that are not in the database yet. The sink
    /// calls a clone of `insert` for each transaction, and calls it again with the same items if the transaction fails.
    /// To distinguish a poison record from an outage, the sink may also pass a later record in a transaction that it
    /// rolls back.
    ///
    /// So `insert` should have no effects outside the transaction, and must not commit it. It must return every
    /// database error, because the error may have ended the transaction. [`DatabaseFault`](crate::DatabaseFault)
    /// describes how each error is handled, and when a [`HandlerError`](crate::HandlerError) determines the handling
    /// instead.
    ///
    /// A transaction that exceeds the `drain_timeout` of a close is cancelled, with a warning. This is not an error:
    /// the shard's next owner resumes after the last committed transaction.
    ///
    /// # Errors
    ///
    /// - The first error from `items`, returned after the running transactions have ended. Without [dead
    ///   letters](KinesisStream::dead_letter), a bad row causes such an error.
    /// - [`KinesisError::Invalid`] if the setup is wrong before any transaction has succeeded, if `insert` has ended
    ///   its transaction, or if an item's subscription was not created with [`resume`](Self::resume).
    /// - [`KinesisError::Lasting`] if the setup becomes wrong later or a single record times out, and the failure
    ///   persists for the [`patience`](KinesisStream::patience).
    /// - The error of a [job](crate::KinesisStream::stop_at_tip) that has not processed its whole range.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future neither loses nor duplicates items, and does not count as an attempt.
    pub async fn write<T, E>(
        &self,
        items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error> + Clone + Send,
    ) -> Result<(), E>
    where
        T: Send + Sync,
        E: From<KinesisError> + Send,
    {
        let dummy_key =
            stream_row_key(&SinkKey { consumer: "-".into(), stream: "-".into(), arn: None, shard: "".into() });
        self.write_with_setup_check(items, insert, Box::pin(self.table.read(&dummy_key)).map_ok(drop)).await
    }

    /// Writes the items while running `check` concurrently, and fails immediately if `check` reports a setup error.
    /// With a wrong setup every claim fails, so no item would arrive to reveal the error.
    pub(crate) async fn write_with_setup_check<T, E>(
        &self,
        items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error> + Clone + Send,
        check: impl Future<Output = Result<(), DatabaseFailure>> + Send,
    ) -> Result<(), E>
    where
        T: Send + Sync,
        E: From<KinesisError> + Send,
    {
        let setup_failure = async {
            match check.await {
                Err(failure) if failure.fault == FaultKind::Setup => failure.reason(),
                _ => pending().await,
            }
        };
        let limits = (self.batch_size, self.connections);
        let transact = move |write| transaction::run(&self.table, self.timeout, write, insert.clone());
        select! {
            biased;
            reason = setup_failure => Err(KinesisError::invalid("sink", reason.to_string()).into()),
            written = write_all(items, &self.sink_handle, limits, self.timeout, transact) => written,
        }
    }
}

#[cfg(feature = "postgres")]
impl<D: Clone> DatabaseSink<D> {
    /// Configures the sink for a database that can list its state rows with `table_scan`, and that needs no markers
    /// because it detects when the user's function has ended a transaction.
    pub(crate) fn with_table_scan_and_no_markers(mut self, table_scan: super::state_table::TableScanFn<D>) -> Self {
        self.table.table_scan = Some(table_scan);
        self.table.markers = super::state_table::MarkerState::disabled().into();
        self
    }

    pub(crate) fn database(&self) -> &D {
        &self.table.database
    }

    /// Returns the database for modification. If it is shared, it is cloned first, so clones of the sink are not
    /// affected.
    pub(crate) fn database_mut(&mut self) -> &mut D {
        std::sync::Arc::make_mut(&mut self.table.database)
    }
}

impl<D> Clone for DatabaseSink<D> {
    fn clone(&self) -> Self {
        Self { table: self.table.clone(), sink_handle: self.sink_handle.clone(), ..*self }
    }
}

impl<D> fmt::Debug for DatabaseSink<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseSink")
            .field("batch_size", &self.batch_size)
            .field("max_connections", &self.connections)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}
