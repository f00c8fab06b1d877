//! One transaction: lock the position, write the rows that it does not cover, and advance it.
//!
//! **The position is advanced last.** `COMMIT` succeeds without effect after an error that the user's function has
//! ignored, while this statement fails.
//!
//! **`BEGIN` is sent together with the lock, and `COMMIT` with the position.** So the sink adds two round trips to
//! those of the function.

use std::{error::Error, time::Duration};

use futures::future::join;
use tokio::time::timeout;
use tokio_postgres::{Transaction, error::SqlState};

use super::{positions::PositionTable, verdict};
use crate::{
    adapters::{
        blame::{Failed, Fault},
        transactions::BatchWrite,
    },
    delivery::Delivery,
    error::chain::Chain,
    postgres::{failure::Failure, pool::Busy},
    types::sink_position::SinkPosition,
    util::queued::within,
};

const ENDED: &str = "its function has ended the transaction, so rows may be stored without their position; remove \
                     COMMIT and ROLLBACK from it";

/// A failure, and whether the connection is idle and sound after it.
enum Aborted {
    Sound(Failed),
    Unsound(Failed),
    /// A statement may still run.
    Abandoned(Failed),
}

pub(super) async fn run<T, X>(
    positions: &PositionTable,
    limit: Duration,
    write: BatchWrite<T>,
    insert: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X>,
) -> Result<(), Failed>
where
    T: Send + Sync,
    X: Into<Box<dyn Error + Send + Sync>>,
{
    let acquired =
        within(limit, positions.table.pool.acquire()).await.unwrap_or_else(|late| Err(Failure::Timeout(late)));
    let mut connection = acquired.map_err(|failure| own(positions, failure))?;
    let outcome = transact(positions, limit, &mut connection, &write, insert).await;
    match outcome {
        Ok(()) | Err(Aborted::Sound(_)) => connection.end(true),
        Err(Aborted::Unsound(_)) => connection.end(false),
        Err(Aborted::Abandoned(_)) => drop(connection),
    }
    outcome.map_err(|(Aborted::Sound(failed) | Aborted::Unsound(failed) | Aborted::Abandoned(failed))| failed)
}

async fn transact<T, X>(
    positions: &PositionTable,
    limit: Duration,
    connection: &mut Busy<'_>,
    write: &BatchWrite<T>,
    insert: impl AsyncFnOnce(&Transaction<'_>, &[Delivery<T>]) -> Result<(), X>,
) -> Result<(), Aborted>
where
    T: Send + Sync,
    X: Into<Box<dyn Error + Send + Sync>>,
{
    // A shorter limit, because a host that has stalled mostly shows here.
    let begun = within(limit / 2, begin(positions, limit, connection, write)).await;
    let begun = begun.map_err(|late| Aborted::Abandoned(own(positions, Failure::Timeout(late))))?;
    let (transaction, stored) = begun.map_err(Aborted::Unsound)?;
    let rows = write.rows(stored.as_ref()).map_err(Aborted::Unsound)?;
    let finish = async move {
        let judge = |error: X| verdict::of_rows(&*error.into());
        let inserted = if rows.is_empty() { Ok(()) } else { insert(transaction, rows).await.map_err(judge) };
        match inserted {
            Ok(()) if rows.is_empty() || write.is_trial => {
                let rolled_back = transaction.batch_execute("ROLLBACK").await;
                rolled_back.map_err(|error| Aborted::Unsound(own(positions, Failure::Statement(error))))
            }
            Ok(()) => commit(positions, transaction, write).await,
            Err(_) if !write.shard.is_ephemeral() && PositionTable::is_unlocked(transaction).await => {
                Err(Aborted::Unsound(Fault::Broken.because(ENDED)))
            }
            Err(failed) => Err(ended(failed, transaction.batch_execute("ROLLBACK").await.is_ok())),
        }
    };
    let late = format!("the transaction took more than {limit:?}: raise timeout(), or make it faster");
    timeout(limit, finish).await.unwrap_or_else(|_| Err(Aborted::Abandoned(Fault::TooLarge.because(late))))
}

/// Returns the stored position. The records of a test subscription have none: they are new each time.
async fn begin<'a, T: Send + Sync>(
    positions: &PositionTable,
    limit: Duration,
    connection: &'a mut Busy<'_>,
    write: &BatchWrite<T>,
) -> Result<(&'a Transaction<'a>, Option<SinkPosition>), Failed> {
    let failed = |error| own(positions, Failure::Statement(error));
    let (transaction, has_begun) = connection.transaction().await.map_err(failed)?;
    let begin = async { if has_begun { Ok(()) } else { transaction.batch_execute("BEGIN").await } };
    if write.shard.is_ephemeral() {
        return begin.await.map(|()| (transaction, write.committed.clone())).map_err(failed);
    }
    let key = write.shard.sink_key();
    let (opened, row) = join(begin, positions.lock(transaction, (&key, write.to.epoch()), limit)).await;
    let row = opened.and(row).map_err(failed)?;
    let row = row.ok_or_else(|| Fault::Stale.because("the sink no longer holds the claim of this instance"))?;
    Ok((transaction, positions.position(&key, &row).map_err(|error| verdict::of_positions(&error))?))
}

/// Advances the position and commits. If the former fails, the `COMMIT` rolls back.
async fn commit<T>(
    positions: &PositionTable,
    transaction: &Transaction<'_>,
    write: &BatchWrite<T>,
) -> Result<(), Aborted> {
    let advance = async {
        if write.shard.is_ephemeral() {
            transaction.batch_execute("SELECT").await
        } else {
            positions.advance(transaction, &write.shard.sink_key(), &write.to).await
        }
    };
    match join(advance, transaction.batch_execute("COMMIT")).await {
        (Ok(()), committed) => committed.map_err(|error| ended(verdict::of_commit(&error), true)),
        (Err(error), rolled_back) => Err(ended(not_advanced(positions, error), rolled_back.is_ok())),
    }
}

fn not_advanced(positions: &PositionTable, error: tokio_postgres::Error) -> Failed {
    match verdict::of_rows(&error).fault {
        _ if error.code() == Some(&SqlState::DIVISION_BY_ZERO) => Fault::Broken.because(ENDED),
        Fault::Unknown => Fault::Unknown
            .because("the function of the sink has ignored an error of the server, or has not finished a COPY"),
        Fault::Setup | Fault::RowOrSetup => Fault::Setup.because(format_args!(
            "the position cannot be stored, as if its function had changed the role or search_path; restore them, or \
             name the schema of the table of positions: {}",
            Chain(&error)
        )),
        _ => own(positions, Failure::Statement(error)),
    }
}

/// A failure after which the transaction was ended. The search for a bad row keeps its connection. Any error is an
/// outage if the connection is gone: the function may have kept only its text.
fn ended(failed: Failed, has_responded: bool) -> Aborted {
    match failed.fault {
        fault if has_responded && (fault.may_be_of_row() || fault == Fault::Conflict) => Aborted::Sound(failed),
        Fault::Unknown | Fault::Setup if !has_responded => Aborted::Unsound(Failed { fault: Fault::Outage, ..failed }),
        _ => Aborted::Unsound(failed),
    }
}

/// Judges a failure of the connection, or of a statement of the sink.
fn own(positions: &PositionTable, failure: Failure) -> Failed {
    // A position that is locked is that of a paused instance, which a narrower sink would not get past.
    let is_conflict = failure.is(&[SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED]);
    let failed = verdict::of_positions(&positions.table.error(failure));
    if is_conflict { Failed { fault: Fault::Conflict, ..failed } } else { failed }
}
