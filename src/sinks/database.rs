//! Writes rows exactly once to any database that has transactions (Z6).
//!
//! **A [`SinkDatabase`] implementation only stores a text value under a key.** That text holds the epoch, the fencing
//! data and the position, so the library alone decides what a transaction may write.
//!
//! Read in this order: [`SinkDatabase`] (the trait that users implement), [`row_state`] (the stored text, and how
//! claims and position updates change it), [`state_table`] (the database calls for them), [`transaction`] (one batch),
//! [`marker`] and [`sink`]. The [`write_loop`] uses [`fault`] to classify errors, [`recovery`] to decide what happens
//! to a failed batch, and [`throttle`] to limit concurrency and batch size.

use std::{error::Error, time::Duration};

#[cfg(any(test, feature = "contract"))]
pub(crate) mod contract;
pub(crate) mod fault;
mod marker;
pub(crate) mod recovery;
pub(crate) mod row_state;
pub(crate) mod sink;
pub(crate) mod state_table;
mod throttle;
mod transaction;
pub(crate) mod write_loop;

use self::fault::DatabaseFault;
use crate::position::resume::SinkKey;

/// A database with transactions, to which a [`DatabaseSink`](crate::DatabaseSink) writes each item exactly once.
///
/// The database needs a table with one row for each [`SinkKey`]. The row holds a text of up to 4,000 bytes, called its
/// *state*, which only the library reads and writes. Keep this table in the same database as your rows, and back up
/// both together.
///
/// ```sql
/// CREATE TABLE sink_states (consumer text, stream text, shard text, state text NOT NULL,
///                           PRIMARY KEY (consumer, stream, shard))
/// ```
///
/// MySQL and MariaDB need explicit column lengths, case-sensitive columns, and a transactional storage engine:
///
/// ```sql
/// CREATE TABLE sink_states (consumer varbinary(255), stream varbinary(255), shard varbinary(128),
///     state varbinary(4000) NOT NULL, PRIMARY KEY (consumer, stream, shard)) ENGINE = InnoDB
/// ```
///
/// For each batch, the library calls [`begin`](Self::begin), [`lock`](Self::lock), your function that writes the rows,
/// [`store`](Self::store) and [`commit`](Self::commit). To claim a shard, it calls [`create`](Self::create), and then
/// runs the same kind of transaction without rows. The library retries failures, and applies a timeout to each call.
///
/// To detect whether your function has ended the transaction, the library also calls `store` just before your function
/// and `lock` just after it. It omits both calls if that `lock` does not return the state that the same transaction has
/// stored.
///
/// `examples/sqlx.rs`, `examples/mysql.rs` and `examples/sqlite.rs` in the repository are implementations that you can
/// copy. Test your implementation with `contract::run_database`, which needs the cargo feature `contract`.
///
/// # Cancel safety
///
/// The library may drop any of the returned futures. A dropped commit may or may not take effect.
pub trait SinkDatabase: Send + Sync + 'static {
    /// An open transaction, which is passed to your function to write the rows. **Dropping it must roll it back.**
    type Transaction: Send;

    /// The error type of these methods and of your function.
    ///
    /// Its message appears in dead letters and in the log. The log redacts the values that PostgreSQL and MySQL are
    /// known to quote in their messages, but no other values.
    type Error: Into<Box<dyn Error + Send + Sync>> + Send;

    /// Inserts a row for `key` with an empty state, unless the row exists. Another process may insert the same row
    /// concurrently.
    fn create(&self, key: &SinkKey) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Begins a transaction whose commit is durable.
    ///
    /// Configure the server to end the transaction once it has been idle for `timeout`, for example with PostgreSQL's
    /// `idle_in_transaction_session_timeout` or MySQL's `wait_timeout`. Otherwise a host that dies keeps its row locked
    /// for hours, which stalls the shard's next owner. A database without a server, such as SQLite, may ignore
    /// `timeout`.
    ///
    /// On MySQL and MariaDB, also set `autocommit = 0`. Otherwise a statement that follows a deadlock takes effect
    /// outside the transaction.
    fn begin(&self, timeout: Duration) -> impl Future<Output = Result<Self::Transaction, Self::Error>> + Send;

    /// Locks the row for `key` and returns its state, or `None` if there is no such row.
    ///
    /// No other transaction may change the row until this transaction ends, as with `SELECT .. FOR UPDATE`. A database
    /// without locks may instead fail this transaction if the row has changed.
    fn lock(
        &self,
        transaction: &mut Self::Transaction,
        key: &SinkKey,
    ) -> impl Future<Output = Result<Option<String>, Self::Error>> + Send;

    /// Replaces the state of the locked row, as part of `transaction`.
    fn store(
        &self,
        transaction: &mut Self::Transaction,
        key: &SinkKey,
        state: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Commits the transaction. After an error, the library reads the state to find out whether the commit took effect.
    fn commit(&self, transaction: Self::Transaction) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Rolls the transaction back. The default implementation drops it.
    ///
    /// Implement this for a database that is reached over a network. A failed rollback shows that the connection is
    /// lost, so an [unknown](DatabaseFault::UNKNOWN) error from your function then counts as an outage.
    fn rollback(&self, transaction: Self::Transaction) -> impl Future<Output = Result<(), Self::Error>> + Send {
        drop(transaction);
        async { Ok(()) }
    }

    /// Classifies an error. Only errors from your function or from the commit are ever attributed to a record.
    fn fault(&self, error: &Self::Error) -> DatabaseFault;
}
