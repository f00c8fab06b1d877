//! The sink that users hold, and its settings.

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
    database::{
        recovery::{DatabaseFailure, FaultKind},
        write_loop::write_all,
    },
    delivery::Delivery,
    error::KinesisError,
    position::resume::SinkKey,
    subscription::descriptor::KinesisStream,
};

const DEFAULT_BATCH_SIZE: usize = 1_000;
const DEFAULT_CONNECTIONS: usize = 8;
const MAX_CONNECTIONS: usize = 1_000;

/// As long as a lease lives by default, so a paused process has lost its locks when another one takes over.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_TIMEOUT: Duration = Duration::from_hours(1);

/// Writes a stream to any [`SinkDatabase`], each item exactly once.
///
/// You write the rows, in a transaction that the sink has begun. The sink stores the position of the shard in the same
/// transaction, fences earlier owners, retries, and isolates rows that the database refuses.
///
/// ```
/// use kinesis_stream::{DatabaseSink, SinkDatabase, prelude::*};
/// # async fn insert<D: SinkDatabase>(_: &mut D::Transaction, _: &[Delivery]) -> Result<(), D::Error> { Ok(()) }
///
/// async fn run<D: SinkDatabase>(broker: &ConnectedKinesisBroker, database: D) -> Result<(), KinesisError> {
///     let sink = DatabaseSink::new(database);
///     let quakes = broker.subscribe(sink.resume("quakes")).await?;
///     sink.write(quakes.tolerant(), async |transaction, quakes| insert::<D>(transaction, quakes).await).await
/// }
/// ```
///
/// The database holds the whole progress, so a single instance needs no lease store. Each program that writes the same
/// stream to the same database needs its own [consumer name](crate::KinesisBroker::consumer). Clones share the
/// database.
#[must_use = "a sink does nothing until it writes"]
pub struct DatabaseSink<D> {
    table: SinkStateTable<D>,
    batch_size: usize,
    connections: usize,
    timeout: Duration,
    sink_handle: BuiltInSink,
}

impl<D: SinkDatabase> DatabaseSink<D> {
    /// A sink in this database. This does no I/O.
    pub fn new(database: D) -> Self {
        let (rows, own) = (SinkStateTable::new(database), BuiltInSink::default());
        Self {
            table: rows,
            batch_size: DEFAULT_BATCH_SIZE,
            connections: DEFAULT_CONNECTIONS,
            timeout: DEFAULT_TIMEOUT,
            sink_handle: own,
        }
    }

    /// The most batches that are written at once, each of another shard; 8 by default. Keep it below the size of your
    /// pool, from which claims take connections too. After a conflict between transactions, the sink writes one shard
    /// at a time, and widens slowly.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not 1 to 1,000.
    pub fn max_connections(self, most: usize) -> Result<Self, KinesisError> {
        check_range("max_connections", most, 1, MAX_CONNECTIONS)?;
        Ok(Self { connections: most, ..self })
    }

    /// The most items of one transaction; 1,000 by default. A record with more [parts](Delivery::split) goes alone.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the number is not 1 to 10,000.
    pub fn batch_size(self, most: usize) -> Result<Self, KinesisError> {
        check_range("batch_size", most, 1, MAX_READ_RECORDS as usize)?;
        Ok(Self { batch_size: most, ..self })
    }

    /// How long your function may take; 10 s by default. A batch that exceeds it is halved.
    /// [`begin`](SinkDatabase::begin) and the commit may each take as long, and [`lock`](SinkDatabase::lock) half as
    /// long.
    ///
    /// # Errors
    ///
    /// [`KinesisError::Invalid`]: the time is not 100 ms to an hour.
    pub fn timeout(self, timeout: Duration) -> Result<Self, KinesisError> {
        check_range("timeout", timeout, MIN_TIMEOUT, MAX_TIMEOUT)?;
        Ok(Self { timeout, ..self })
    }

    /// Sets [`resume_from`](KinesisStream::resume_from), so that each shard resumes after its last transaction and its
    /// previous owner is fenced. Subscribe to the result. One sink may resume several streams.
    ///
    /// While a claim fails, the subscription yields [`KinesisError::Resume`] and retries. If only an operator can end
    /// the failure, it becomes [`Lasting`](KinesisError::Lasting) after the [`patience`](KinesisStream::patience).
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        stream.into().resume_from_built_in(self.table.clone(), self.sink_handle.clone())
    }

    /// Writes and settles the items until their stream ends. Any steps may stand before it: it
    /// [resequences](crate::DeliveryStreamExt::resequence) them.
    ///
    /// `insert` gets a transaction and items of one shard that are not in the database yet, in their order. A clone of
    /// it is called for each transaction, and again with the same items if that fails. It may also get a later record
    /// in a transaction that is rolled back, to tell a poison record from an outage. So it should have no effect
    /// outside of the transaction, and must not commit it. It must return each error of the database, which may have
    /// ended the transaction. [`DatabaseFault`](crate::DatabaseFault) says what follows an error, and when a
    /// [`HandlerError`](crate::HandlerError) decides instead.
    ///
    /// A transaction that outlasts the `drain_timeout` of a close is cancelled, with a warning. That is no error: the
    /// next owner of the shard resumes after the last committed transaction.
    ///
    /// # Errors
    ///
    /// - The first error of `items`, after running transactions have ended. Without
    ///   [dead letters](KinesisStream::dead_letter), a bad row is one.
    /// - [`KinesisError::Invalid`] if the setup is wrong before any transaction has succeeded, if `insert` has ended
    ///   its transaction, or if an item's subscription was not made with [`resume`](Self::resume).
    /// - [`KinesisError::Lasting`] if the setup becomes wrong later, or a single record times out, and that lasts for
    ///   the [`patience`](KinesisStream::patience).
    /// - [`KinesisError::Incomplete`] if a bounded read has ended or was closed with work left.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses and repeats nothing, and spends no attempt.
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

    /// Writes, and ends at once if `check` finds a wrong setup. No item would come then, because every claim fails.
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
        let transact = move |write| transaction::run(&self.table, self.timeout, write, insert.clone());
        select! {
            biased;
            reason = setup_failure => Err(KinesisError::invalid("sink", reason.to_string()).into()),
            written = write_all(items, &self.sink_handle, (self.batch_size, self.connections), transact) => written,
        }
    }
}

#[cfg(feature = "postgres")]
impl<D: Clone> DatabaseSink<D> {
    /// For a database that can list its rows, and that notices itself if the function has ended a transaction.
    pub(crate) fn with_table_scan_and_no_markers(mut self, table_scan: super::state_table::TableScanFn<D>) -> Self {
        self.table.table_scan = Some(table_scan);
        self.table.markers = super::state_table::MarkerState::disabled().into();
        self
    }

    pub(crate) fn database(&self) -> &D {
        &self.table.database
    }

    /// Clones of the sink keep the database as it was.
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
