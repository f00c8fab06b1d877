//! The connection of one transaction, and whether it may return to the pool.
//!
//! **`BEGIN` is pipelined with the row lock, and `COMMIT` with the position write.** So the sink adds only two round
//! trips to those of the user's function.

use std::{error::Error, time::Duration};

use futures::future::join;
use tokio_postgres::Transaction;

use super::faults;
use crate::{
    client::postgres::pool::ConnectionGuard,
    delivery::Delivery,
    position::resume::SinkKey,
    sinks::database::{
        recovery::{DatabaseFailure, FaultKind},
        row_state::RowState,
    },
};

/// A transaction-local setting that is set when a row is locked. It shows whether the locking transaction is still
/// open.
pub(super) const LOCKED_SETTING: &str = "kinesis_stream.locked";

pub(super) const TRANSACTION_ENDED_MESSAGE: &str = "its function has ended the transaction, so rows may be stored \
                                without their position; remove COMMIT and ROLLBACK from it";

/// The progress of a transaction.
pub(super) enum TransactionStage {
    /// `BEGIN` has not been sent yet.
    New,
    Begun,
    /// The shard's row in the table of positions is locked.
    Locked,
    /// The row's new state, which is sent together with the `COMMIT`.
    Stored(SinkKey, Box<RowState>),
}

/// A transaction of the sink. Dropping it closes the connection, and cancels any running statement.
pub(super) struct OpenTransaction {
    pub(super) connection: ConnectionGuard,
    pub(super) timeout: Duration,
    pub(super) stage: TransactionStage,
    /// Whether the connection may return to the pool. It is false after a failure that may have broken the connection.
    pub(super) is_reusable: bool,
}

impl OpenTransaction {
    /// Returns the driver's transaction, and a future that sends `BEGIN` unless that has already been sent.
    ///
    /// Poll the future before any other statement. It can be joined with that statement, so that both share a round
    /// trip.
    pub(super) async fn ensure_begun(
        &mut self,
    ) -> Result<(&Transaction<'_>, impl Future<Output = Result<(), tokio_postgres::Error>>), tokio_postgres::Error>
    {
        let is_new = matches!(self.stage, TransactionStage::New);
        if is_new {
            self.stage = TransactionStage::Begun;
        }
        let (transaction, has_begun) = self.connection.transaction().await?;
        Ok((transaction, async move {
            if is_new && !has_begun { transaction.batch_execute("BEGIN").await } else { Ok(()) }
        }))
    }

    /// Calls the user's `insert` function in this transaction, and classifies its error. If the function fails after it
    /// has ended the transaction, the fault is `FaultKind::NotAtomic`, because rows may have been stored without their
    /// position.
    pub(super) async fn insert<T: Send + Sync, X: Into<Box<dyn Error + Send + Sync>>>(
        &mut self,
        rows: &[Delivery<T>],
        insert: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X>,
    ) -> Result<(), DatabaseFailure> {
        let is_locked = matches!(self.stage, TransactionStage::Locked);
        let (transaction, begin) = self.ensure_begun().await.map_err(|error| faults::classify_row_error(&error))?;
        begin.await.map_err(|error| faults::classify_row_error(&error))?;
        let classify = |error: X| faults::classify_row_error(&*error.into());
        let Err(failure) = insert(transaction, rows).await.map_err(classify) else { return Ok(()) };
        let failure = if is_locked && has_transaction_ended(transaction).await {
            FaultKind::NotAtomic.with_reason(TRANSACTION_ENDED_MESSAGE)
        } else {
            failure
        };
        self.is_reusable = keeps_connection(failure.fault);
        Err(failure)
    }

    /// Rolls the transaction back, and releases the connection.
    pub(super) async fn roll_back(mut self) -> Result<(), tokio_postgres::Error> {
        let rolled_back = async {
            let (transaction, begin) = self.ensure_begun().await?;
            let (opened, rolled_back) = join(begin, transaction.batch_execute("ROLLBACK")).await;
            opened.and(rolled_back)
        };
        let rolled_back = rolled_back.await;
        self.connection.release(self.is_reusable && rolled_back.is_ok());
        rolled_back
    }
}

/// Returns whether the connection is reused after this fault. Row errors keep the connection, so that halving a batch
/// to find a bad row does not reconnect at every step.
pub(super) fn keeps_connection(fault: FaultKind) -> bool {
    fault.may_be_row_error() || matches!(fault, FaultKind::Conflict | FaultKind::Overloaded(_))
}

/// Returns whether the transaction that locked the row has been committed or rolled back. A transaction in the aborted
/// state counts as still open.
async fn has_transaction_ended(transaction: &Transaction<'_>) -> bool {
    let is_open = format!("SELECT WHERE current_setting('{LOCKED_SETTING}', true) = 'on'");
    transaction.query_typed(&is_open, &[]).await.is_ok_and(|rows| rows.is_empty())
}
