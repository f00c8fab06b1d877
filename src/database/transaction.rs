//! The transaction of one batch: lock the state, write the rows that its position does not cover, and advance it.
//!
//! **The state is stored last.** In PostgreSQL, a commit succeeds without effect after an error that the user's
//! function has ignored, while that statement fails.
//!
//! **A batch counts as written only after a commit has returned.** Rows that a retry finds may be of a commit that no
//! standby has confirmed. So the retry commits too, although it has nothing to add.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt;
use tokio::time::{Instant, timeout};

use super::{
    SinkDatabase,
    fault::without_connection,
    mark::{MarkOutcome, TransactionMark},
    row_state::RowState,
    rows::Rows,
};
use crate::{
    database::{
        blame::{Failed, Fault},
        write_loop::{BatchWrite, FailedWrite, Reached},
    },
    delivery::{Delivery, step::panic_reason},
    position::resume::SinkKey,
};

/// A transaction that has locked the row of its shard.
struct Locked<'a, D: SinkDatabase, T> {
    rows: &'a Rows<D>,
    key: &'a SinkKey,
    write: &'a BatchWrite<T>,
    limit: Duration,
    transaction: D::Transaction,
    /// The records of a test subscription have no state: they are new each time.
    state: Option<RowState>,
    mark: Option<Box<TransactionMark<'a, D>>>,
}

pub(super) async fn run<D: SinkDatabase, T: Send + Sync>(
    rows: &Rows<D>,
    limit: Duration,
    write: BatchWrite<T>,
    insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
) -> Result<(), FailedWrite> {
    let key = write.shard.sink_key();
    let locked = Locked::open(rows, &key, &write, limit).await.map_err(|failed| Reached::Nothing.with(failed))?;
    locked.finish(insert).await
}

impl<'a, D: SinkDatabase, T: Send + Sync> Locked<'a, D, T> {
    async fn open(
        rows: &'a Rows<D>,
        key: &'a SinkKey,
        write: &'a BatchWrite<T>,
        limit: Duration,
    ) -> Result<Self, Failed> {
        if write.shard.is_ephemeral() {
            let transaction = rows.call(limit, rows.database.begin(limit)).await?;
            return Ok(Self { rows, key, write, limit, transaction, state: None, mark: None });
        }
        loop {
            let began = Instant::now();
            let (transaction, state) = rows.open(key, limit).await?;
            let deleted = "the sink's row of the shard was deleted, so its records are written again as for a new sink";
            let state = state.ok_or_else(|| Fault::Stale.because(deleted))?;
            if !state.is_claimed(write.to.epoch(), &rows.writer) {
                return Err(Fault::Stale.because("the sink no longer holds the claim of this instance"));
            }
            let (transaction, mark) = match TransactionMark::store(rows, key, transaction, &state, began).await? {
                MarkOutcome::With(transaction, mark) => (transaction, Some(mark)),
                MarkOutcome::Without(transaction) => (transaction, None),
                MarkOutcome::RolledBack => continue,
            };
            return Ok(Self { rows, key, write, limit, transaction, state: Some(state), mark });
        }
    }

    async fn finish(
        mut self,
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
    ) -> Result<(), FailedWrite> {
        let Self { rows, write, limit, .. } = self;
        let locked = |failed| Reached::Lock.with(failed);
        let stored = self.state.as_ref().map_or(&write.committed, |state| &state.progress.position);
        let missing = write.rows(stored.as_ref()).map_err(locked)?;
        let Ok(inserted) = timeout(limit, self.insert(missing, insert)).await else {
            let late = format!("the transaction took more than {limit:?}: raise timeout(), or make it faster");
            return Err(locked(Fault::TooLarge.because(late)));
        };
        let broken = match inserted {
            Ok(broken) => broken,
            Err(failed) => {
                if rows.roll_back(self.transaction).await.is_ok() {
                    return Err(locked(failed));
                }
                return Err(Reached::Disconnect.with(Failed { fault: without_connection(failed.fault), ..failed }));
            }
        };
        if write.is_trial {
            return rows.roll_back(self.transaction).await.map_err(locked);
        }
        let committed = self.commit(!missing.is_empty()).await;
        broken.map_or(committed, Err).map_err(locked)
    }

    /// Calls the user's function, and checks that it has not lost the transaction. If it has committed, the rows are
    /// there, and the value is the failure to report once they have their position.
    async fn insert(
        &mut self,
        missing: &[Delivery<T>],
        insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
    ) -> Result<Option<Failed>, Failed> {
        if let Some(first) = missing.first() {
            let inserting = AssertUnwindSafe(async { insert(&mut self.transaction, missing).await });
            match inserting.catch_unwind().await {
                Ok(inserted) => inserted.map_err(|error| self.rows.judge(error))?,
                Err(panic) => return Err(Fault::Panicked.because(panic_reason(first, missing.last(), panic))),
            }
        }
        let Some(mark) = &self.mark else { return Ok(None) };
        // This comes first, because the check would lock the row again.
        let broken = if self.write.is_trial { None } else { mark.find_committed(self.limit / 4).await };
        // Also without rows: a database without locks may compare each `store` with the `lock` before it.
        mark.check(&mut self.transaction).await?;
        Ok(broken)
    }

    /// Stores the state, with the position of the batch if the transaction has rows, and commits.
    async fn commit(self, has_rows: bool) -> Result<(), Failed> {
        let Self { rows, key, write, limit, mut transaction, state, .. } = self;
        if let Some(mut state) = state {
            state.open = None;
            if has_rows {
                state.progress.position = Some(write.to.clone());
            }
            rows.call(limit, rows.database.store(&mut transaction, key, &state.text())).await?;
        }
        let failed = match timeout(limit, rows.database.commit(transaction)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => rows.judge(error),
            Err(_) => Fault::Outage.because(format_args!(
                "the commit gave no response in {limit:?}: check the network, the load, and any synchronous standby"
            )),
        };
        // A record must not become a dead letter beside its row, even if the fault is misjudged.
        if failed.fault.may_be_of_row() && !write.shard.is_ephemeral() {
            let stored = rows.read(key).await?.and_then(|state| state.progress.position);
            if !has_rows || stored.is_some_and(|stored| stored.covers(&write.to)) {
                return Err(Failed { fault: Fault::Outage, ..failed });
            }
        }
        Err(failed)
    }
}
