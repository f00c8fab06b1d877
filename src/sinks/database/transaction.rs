//! The transaction for one batch: locks the shard's state, writes the rows after the stored position, and advances the
//! position.
//!
//! **The state is stored last.** If the user's function ignores an error in PostgreSQL, the commit reports success but
//! has no effect. The statement that stores the state does fail, which reveals the error.
//!
//! **A batch counts as written only after a commit has returned.** If a retry finds the rows already present, they may
//! come from a commit that no standby has confirmed. So the retry commits too, although it has no rows to add.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt;
use tokio::time::{Instant, timeout};

use super::{
    SinkDatabase,
    fault::fault_after_failed_rollback,
    marker::{MarkerOutcome, TransactionMarker},
    row_state::RowState,
    state_table::SinkStateTable,
};
use crate::{
    delivery::{Delivery, step::panic_reason},
    position::resume::SinkKey,
    sinks::database::{
        recovery::{DatabaseFailure, FaultKind},
        write_loop::{BatchWrite, FailedWrite, TransactionPhase},
    },
};

/// A transaction that has locked the row of its shard.
struct LockedTransaction<'a, D: SinkDatabase, T> {
    table: &'a SinkStateTable<D>,
    key: &'a SinkKey,
    write: &'a BatchWrite<T>,
    time_limit: Duration,
    transaction: D::Transaction,
    /// The locked row's state. `None` for a test subscription, whose records are new on every run.
    state: Option<RowState>,
    marker: Option<Box<TransactionMarker<'a, D>>>,
}

/// Runs the transaction for one batch: begins it, locks the shard's row, calls `insert`, and commits or, for a trial,
/// rolls back. A failure includes the phase that the transaction had reached.
pub(super) async fn run<D: SinkDatabase, T: Send + Sync>(
    table: &SinkStateTable<D>,
    time_limit: Duration,
    write: BatchWrite<T>,
    insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
) -> Result<(), FailedWrite> {
    let key = write.shard.sink_key();
    let locked = LockedTransaction::open(table, &key, &write, time_limit)
        .await
        .map_err(|failure| TransactionPhase::BeforeLock.with_failure(failure))?;
    locked.execute(insert).await
}

impl<'a, D: SinkDatabase, T: Send + Sync> LockedTransaction<'a, D, T> {
    /// Begins a transaction, locks the shard's row, and stores a marker if markers are enabled. The marker is a unique
    /// id that later shows whether the user's function has ended the transaction. Fails with `Stale` if the row is
    /// missing or this sink does not hold its claim, so that the shard is claimed again.
    ///
    /// An ephemeral (test) subscription has no row, so its transaction locks nothing.
    async fn open(
        table: &'a SinkStateTable<D>,
        key: &'a SinkKey,
        write: &'a BatchWrite<T>,
        time_limit: Duration,
    ) -> Result<Self, DatabaseFailure> {
        if write.shard.is_ephemeral() {
            let transaction = table.call_with_timeout(time_limit, table.database.begin(time_limit)).await?;
            return Ok(Self { table, key, write, time_limit, transaction, state: None, marker: None });
        }
        loop {
            let lock_started_at = Instant::now();
            let (transaction, state) = table.begin_and_lock(key, time_limit).await?;
            let deleted = "the sink's row of the shard was deleted, so its records are written again as for a new sink";
            let state = state.ok_or_else(|| FaultKind::Stale.with_reason(deleted))?;
            if !state.is_claimed_by(write.position.epoch(), &table.writer) {
                return Err(FaultKind::Stale.with_reason("the sink no longer holds the claim of this instance"));
            }
            let (transaction, marker) =
                match TransactionMarker::store(table, key, transaction, &state, lock_started_at).await? {
                    MarkerOutcome::Marked(transaction, marker) => (transaction, Some(marker)),
                    MarkerOutcome::Unmarked(transaction) => (transaction, None),
                    MarkerOutcome::RolledBack => continue,
                };
            return Ok(Self { table, key, write, time_limit, transaction, state: Some(state), marker });
        }
    }

    /// Calls `insert` with the items that the database does not have yet, and commits. Rolls back instead if `insert`
    /// fails or the write is a trial.
    ///
    /// A timeout of `insert` counts as `TooLarge`, so that the batch is halved, but a timeout of the commit counts as
    /// `Outage`. If the rollback fails too after a failed `insert`, the connection is assumed to be lost.
    async fn execute(
        mut self,
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
    ) -> Result<(), FailedWrite> {
        let Self { table, write, time_limit, .. } = self;
        let after_lock = |failure| TransactionPhase::AfterLock.with_failure(failure);
        let stored = self.state.as_ref().map_or(&write.committed, |state| &state.progress.position);
        let missing = write.missing_rows(stored.as_ref()).map_err(after_lock)?;
        let Ok(inserted) = timeout(time_limit, self.insert(missing, insert)).await else {
            let message = format!("the transaction took more than {time_limit:?}: raise timeout(), or make it faster");
            return Err(after_lock(FaultKind::TooLarge.with_reason(message)));
        };
        let early_commit = match inserted {
            Ok(early_commit) => early_commit,
            Err(failure) => {
                if table.roll_back(self.transaction).await.is_ok() {
                    return Err(after_lock(failure));
                }
                return Err(TransactionPhase::Disconnected
                    .with_failure(DatabaseFailure { fault: fault_after_failed_rollback(failure.fault), ..failure }));
            }
        };
        if write.is_trial {
            return table.roll_back(self.transaction).await.map_err(after_lock);
        }
        let committed = self.commit(!missing.is_empty()).await;
        early_commit.map_or(committed, Err).map_err(after_lock)
    }

    /// Calls the user's function with the `missing` items, if there are any, and checks that the function has not ended
    /// the transaction.
    ///
    /// Returns `Ok(Some(failure))` if the function committed the transaction. Its rows are then stored, so the caller
    /// must store their position before it reports the failure.
    async fn insert(
        &mut self,
        missing: &[Delivery<T>],
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
    ) -> Result<Option<DatabaseFailure>, DatabaseFailure> {
        if let Some(first) = missing.first() {
            let inserting = AssertUnwindSafe(async { insert(&mut self.transaction, missing).await });
            match inserting.catch_unwind().await {
                Ok(inserted) => inserted.map_err(|error| self.table.classify_write_error(error))?,
                Err(panic) => return Err(FaultKind::Panicked.with_reason(panic_reason(first, missing.last(), panic))),
            }
        }
        let Some(marker) = &self.marker else { return Ok(None) };
        // Do this before `check_still_open`, which would lock the row again and block the second transaction.
        let early_commit =
            if self.write.is_trial { None } else { marker.detect_early_commit(self.time_limit / 4).await };
        // Check even if there were no rows: a database without locks may compare each `store` with the preceding
        // `lock`.
        marker.check_still_open(&mut self.transaction).await?;
        Ok(early_commit)
    }

    /// Stores the shard's state without its marker (the id of the open transaction), and commits. If `has_rows` is set,
    /// the stored position advances to the batch's position.
    ///
    /// If the commit fails with an error that could be blamed on a record, but the position is stored anyway or the
    /// transaction had no rows, the failure becomes `Outage`. The batch is then retried, and no record is rejected.
    async fn commit(self, has_rows: bool) -> Result<(), DatabaseFailure> {
        let Self { table, key, write, time_limit, mut transaction, state, .. } = self;
        if let Some(mut state) = state {
            state.marker = None;
            if has_rows {
                state.progress.position = Some(write.position.clone());
            }
            table.call_with_timeout(time_limit, table.database.store(&mut transaction, key, &state.to_json())).await?;
        }
        let failure = match timeout(time_limit, table.database.commit(transaction)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => table.classify_write_error(error),
            Err(_) => FaultKind::Outage.with_reason(format_args!(
                "the commit gave no response in {time_limit:?}: check the network, the load, and any synchronous \
                 standby"
            )),
        };
        // Check whether the commit took effect after all. A record whose row is stored must not become a dead letter,
        // even if the error is misclassified.
        if failure.fault.may_be_row_error() && !write.shard.is_ephemeral() {
            let stored = table.read(key).await?.and_then(|state| state.progress.position);
            if !has_rows || stored.is_some_and(|stored| stored.covers(&write.position)) {
                return Err(DatabaseFailure { fault: FaultKind::Outage, ..failure });
            }
        }
        Err(failure)
    }
}
