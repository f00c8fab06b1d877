//! The transaction of one batch: lock the state, write the rows that its position does not cover, and advance it.
//!
//! **The state is stored last.** In PostgreSQL, a commit succeeds without effect after an error that the user's
//! function has ignored, while that statement fails.

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt;
use tokio::time::timeout;

use super::{SinkDatabase, fault::without_connection, rows::Rows};
use crate::{
    adapters::{
        blame::{Failed, Fault},
        transactions::BatchWrite,
    },
    delivery::{Delivery, holder::reason_of_panic},
};

/// How a transaction has ended that has not failed before its commit.
enum Ending {
    Done,
    /// The commit has failed, and may have taken effect.
    InDoubt(Failed),
}

pub(super) async fn run<D: SinkDatabase, T: Send + Sync>(
    rows: &Rows<D>,
    limit: Duration,
    write: BatchWrite<T>,
    insert: impl AsyncFnOnce(&mut D::Transaction, &[Delivery<T>]) -> Result<(), D::Error>,
) -> Result<(), Failed> {
    let (key, write) = (&write.shard.sink_key(), &write);
    // The records of a test subscription have no state: they are new each time.
    let (mut transaction, state) = if write.shard.is_ephemeral() {
        (rows.call(limit, rows.database.begin(limit)).await?, None)
    } else {
        let (transaction, state) = rows.open(key, limit).await?;
        let deleted = "the sink's row of the shard was deleted, so its records are written again as for a new sink";
        let state = Some(state.ok_or_else(|| Fault::Stale.because(deleted))?);
        let state = state.filter(|state| state.is_claimed(write.to.epoch(), &rows.writer));
        let overtaken = || Fault::Stale.because("the sink no longer holds the claim of this instance");
        (transaction, Some(state.ok_or_else(overtaken)?))
    };
    let missing = write.rows(state.as_ref().map_or(&write.committed, |state| &state.progress.position).as_ref())?;
    let finish = async move {
        if let Some(first) = missing.first() {
            let inserting = AssertUnwindSafe(async { insert(&mut transaction, missing).await });
            let inserted = match inserting.catch_unwind().await {
                Ok(inserted) => inserted.map_err(|error| rows.judge(error)),
                Err(panic) => Err(Fault::Panicked.because(reason_of_panic(first, missing.last(), panic))),
            };
            if let Err(Failed { fault, error }) = inserted {
                let is_connected = rows.roll_back(transaction).await.is_ok();
                return Err(Failed { fault: if is_connected { fault } else { without_connection(fault) }, error });
            }
        }
        if missing.is_empty() || write.is_trial {
            return rows.roll_back(transaction).await.map(|()| Ending::Done);
        }
        if let Some(mut state) = state {
            state.progress.position = Some(write.to.clone());
            let stored = rows.database.store(&mut transaction, key, &state.text()).await;
            stored.map_err(|error| rows.judge_own(error))?;
        }
        let committed = rows.database.commit(transaction).await;
        Ok(committed.map_or_else(|error| Ending::InDoubt(rows.judge(error)), |()| Ending::Done))
    };
    let late = |_| {
        Fault::TooLarge
            .because(format_args!("the transaction took more than {limit:?}: raise timeout(), or make it faster"))
    };
    match timeout(limit, finish).await.map_err(late)?? {
        Ending::Done => Ok(()),
        // A record must not become a dead letter beside its row, even if the fault is misjudged.
        Ending::InDoubt(failed) if failed.fault.may_be_of_row() && !write.shard.is_ephemeral() => {
            let stored = rows.read(key).await?.and_then(|state| state.progress.position);
            if stored.is_some_and(|stored| stored.covers(&write.to)) { Ok(()) } else { Err(failed) }
        }
        Ending::InDoubt(failed) => Err(failed),
    }
}
