//! Rows in any database with transactions, each exactly once (Z6).
//!
//! **An implementation only stores a text under a key.** Epochs, fencing and positions are all in that text, so the
//! library alone decides what a transaction may write.
//!
//! Read in this order: [`SinkDatabase`] (what the user writes), [`row_state`] (the text, and what a claim or a note
//! changes in it), [`rows`] (their calls), [`transaction`] (one batch), [`mark`] and [`sink`]. The [`write_loop`] asks
//! [`fault`] what an error means, [`blame`] what becomes of its batch, and its [`throttle`] how much to write at once.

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
/// The database has a table with one row for each [`SinkKey`]. The row holds a text of up to 4,000 bytes, its *state*,
/// which only the library reads and writes. Keep the table beside your rows, and back both up together.
///
/// ```sql
/// CREATE TABLE sink_states (consumer text, stream text, shard text, state text NOT NULL,
///                           PRIMARY KEY (consumer, stream, shard))
/// ```
///
/// MySQL and MariaDB need lengths, columns that do not ignore case, and an engine with transactions:
///
/// ```sql
/// CREATE TABLE sink_states (consumer varbinary(255), stream varbinary(255), shard varbinary(128),
///     state varbinary(4000) NOT NULL, PRIMARY KEY (consumer, stream, shard)) ENGINE = InnoDB
/// ```
///
/// For a batch, the library calls [`begin`](Self::begin), [`lock`](Self::lock), your function that writes the rows,
/// [`store`](Self::store) and [`commit`](Self::commit). To claim a shard, it calls [`create`](Self::create), and then
/// makes such a transaction without rows. The library retries what fails, and limits each call in time.
///
/// To notice if your function has ended the transaction, the library also calls `store` just before it and `lock` just
/// after it. It leaves both out if that `lock` does not return what the transaction has stored.
///
/// `examples/sqlx.rs`, `examples/mysql.rs` and `examples/sqlite.rs` in the repository are implementations to copy. Test
/// yours with `contract::run_database`, behind the cargo feature `contract`.
///
/// # Cancel safety
///
/// The library may drop any of the futures. A dropped commit may take effect or not.
pub trait SinkDatabase: Send + Sync + 'static {
    /// An open transaction, which your function gets to write the rows. **Dropping it must roll it back.**
    type Transaction: Send;

    /// The error of these methods, and of your function. Its text goes into dead letters and the log. The log leaves
    /// out the values that PostgreSQL and MySQL are known to quote, and no others.
    type Error: Into<Box<dyn Error + Send + Sync>> + Send;

    /// Inserts the row of this key with an empty state, unless it exists. Another process may do so at the same time.
    fn create(&self, key: &SinkKey) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Begins a transaction whose commit is durable.
    ///
    /// Have the server end the transaction after `timeout` without a statement, as with PostgreSQL's
    /// `idle_in_transaction_session_timeout` or MySQL's `wait_timeout`. Otherwise a host that dies keeps its row locked
    /// for hours, and stalls the next owner of the shard. A database without a server, such as SQLite, may ignore it.
    ///
    /// On MySQL and MariaDB, also set `autocommit = 0`, or a statement after a deadlock takes effect alone.
    fn begin(&self, timeout: Duration) -> impl Future<Output = Result<Self::Transaction, Self::Error>> + Send;

    /// Returns the state of this key, or `None` if it has no row. No other transaction may change the row until this
    /// one ends, as with `SELECT .. FOR UPDATE`. A database without locks may instead fail this transaction if the row
    /// has changed.
    fn lock(
        &self,
        transaction: &mut Self::Transaction,
        key: &SinkKey,
    ) -> impl Future<Output = Result<Option<String>, Self::Error>> + Send;

    /// Replaces the state of the locked row, in this transaction.
    fn store(
        &self,
        transaction: &mut Self::Transaction,
        key: &SinkKey,
        state: &str,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Commits the transaction. After an error, the library reads the state to learn whether it has taken effect.
    fn commit(&self, transaction: Self::Transaction) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Rolls the transaction back; by default, it is dropped. Implement this for a database on a network: an error
    /// shows that the connection is gone, so an [unknown](DatabaseFault::UNKNOWN) error of your function counts as an
    /// outage.
    fn rollback(&self, transaction: Self::Transaction) -> impl Future<Output = Result<(), Self::Error>> + Send {
        drop(transaction);
        async { Ok(()) }
    }

    /// What an error means. Only an error of your function or of the commit is ever blamed on a record.
    fn fault(&self, error: &Self::Error) -> DatabaseFault;
}
