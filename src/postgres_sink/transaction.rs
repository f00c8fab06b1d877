//! The connection of one transaction, and whether it may go back into the pool.
//!
//! **`BEGIN` is sent together with the lock, and `COMMIT` with the position.** So the sink adds two round trips to
//! those of the function.

use std::{error::Error, time::Duration};

use futures::future::join;
use tokio_postgres::Transaction;

use super::faults;
use crate::{
    database::{
        recovery::{DatabaseFailure, FaultKind},
        row_state::RowState,
    },
    delivery::Delivery,
    position::resume::SinkKey,
    postgres::pool::ConnectionGuard,
};

/// A setting that lasts as long as the transaction that has locked a row.
pub(super) const LOCKED_SETTING: &str = "kinesis_stream.locked";

pub(super) const TRANSACTION_ENDED_MESSAGE: &str = "its function has ended the transaction, so rows may be stored without their position; \
                                remove COMMIT and ROLLBACK from it";

/// How far a transaction has come.
pub(super) enum TransactionStage {
    /// `BEGIN` is not sent yet.
    New,
    Begun,
    Locked,
    /// The state is sent with the `COMMIT`.
    Stored(SinkKey, Box<RowState>),
}

/// Dropping it closes the connection, and cancels a statement that still runs.
pub(super) struct OpenTransaction {
    pub(super) connection: ConnectionGuard,
    pub(super) timeout: Duration,
    pub(super) stage: TransactionStage,
    /// No failure has cast doubt on the connection.
    pub(super) is_reusable: bool,
}

impl OpenTransaction {
    /// The transaction of the driver, and a future that begins it unless that is done. Poll the future first.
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

    /// Calls the user's function.
    pub(super) async fn insert<T: Send + Sync, X: Into<Box<dyn Error + Send + Sync>>>(
        &mut self,
        rows: &[Delivery<T>],
        insert: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X>,
    ) -> Result<(), DatabaseFailure> {
        let is_locked = matches!(self.stage, TransactionStage::Locked);
        let (transaction, begin) = self.ensure_begun().await.map_err(|error| faults::classify_row_error(&error))?;
        begin.await.map_err(|error| faults::classify_row_error(&error))?;
        let classify = |error: X| faults::classify_row_error(&*error.into());
        let Err(failed) = insert(transaction, rows).await.map_err(classify) else { return Ok(()) };
        let failed = if is_locked && has_transaction_ended(transaction).await {
            FaultKind::NotAtomic.with_reason(TRANSACTION_ENDED_MESSAGE)
        } else {
            failed
        };
        self.is_reusable = keeps_connection(failed.fault);
        Err(failed)
    }

    /// Ends the transaction without effect.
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

/// Whether the connection is used again after this fault. The search for a bad row keeps its connection.
pub(super) fn keeps_connection(fault: FaultKind) -> bool {
    fault.may_be_row_error() || matches!(fault, FaultKind::Conflict | FaultKind::Overloaded(_))
}

/// Whether the transaction that has locked the row has ended. One that has failed has not.
async fn has_transaction_ended(transaction: &Transaction<'_>) -> bool {
    let is_open = format!("SELECT WHERE current_setting('{LOCKED_SETTING}', true) = 'on'");
    transaction.query_typed(&is_open, &[]).await.is_ok_and(|rows| rows.is_empty())
}
