//! One transaction: lock the position, write the rows that it does not cover, and advance it.
//!
//! **The position is advanced last.** `COMMIT` succeeds without effect after an error that the user's function has
//! ignored, while this statement fails.

use std::{error::Error, time::Duration};

use tokio::time::timeout;
use tokio_postgres::Transaction;

use super::{positions::PositionTable, verdict};
use crate::{
    adapters::transactions::{BatchWrite, Failed, Fault},
    delivery::Delivery,
    error::chain::Chain,
    postgres::{failure::Failure, pool::Busy},
    types::sink_position::SinkPosition,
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
    X: Into<Box<dyn Error + Send + Sync>>,
{
    let acquired = timeout(limit, positions.table.pool.acquire()).await.unwrap_or(Err(Failure::Timeout(limit)));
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
    X: Into<Box<dyn Error + Send + Sync>>,
{
    // A shorter limit, because a host that has stalled mostly shows here.
    let begun = timeout(limit / 2, begin(positions, limit, connection, write)).await;
    let begun = begun.map_err(|_| Aborted::Abandoned(own(positions, Failure::Timeout(limit / 2))))?;
    let (transaction, stored) = begun.map_err(Aborted::Unsound)?;
    let rows = write.rows(stored.as_ref()).map_err(Aborted::Unsound)?;
    let finish = async move {
        let unsound = |error| Aborted::Unsound(own(positions, Failure::Statement(error)));
        if rows.is_empty() {
            return transaction.rollback().await.map_err(unsound);
        }
        let inserted = insert(&transaction, rows).await.map_err(|error| verdict::of_rows(&*error.into()));
        let advanced = match inserted {
            Ok(()) if write.is_trial => return transaction.rollback().await.map_err(unsound),
            Ok(()) => advance(positions, &transaction, write).await,
            Err(_) if !write.shard.is_ephemeral() && PositionTable::is_unlocked(&transaction).await => {
                Err(Fault::Broken.because(ENDED))
            }
            failed => failed,
        };
        match advanced {
            Ok(()) => transaction.commit().await.map_err(|error| judged(verdict::of_commit(&error))),
            Err(failed) => Err(roll_back(transaction, failed).await),
        }
    };
    let late = format!("the transaction took more than {limit:?}: raise timeout(), or make it faster");
    timeout(limit, finish).await.unwrap_or_else(|_| Err(Aborted::Abandoned(Fault::Slow.because(late))))
}

/// Returns the stored position. The records of a test subscription have none: they are new each time.
async fn begin<'a, T>(
    positions: &PositionTable,
    limit: Duration,
    connection: &'a mut Busy<'_>,
    write: &BatchWrite<T>,
) -> Result<(Transaction<'a>, Option<SinkPosition>), Failed> {
    let transaction = connection.client().transaction().await;
    let transaction = transaction.map_err(|error| own(positions, Failure::Statement(error)))?;
    if write.shard.is_ephemeral() {
        return Ok((transaction, write.committed.clone()));
    }
    let key = write.shard.sink_key();
    let row = positions.lock(&transaction, (&key, write.to.epoch()), limit).await;
    let row = row.map_err(|error| verdict::of_positions(&error))?;
    let row = row.ok_or_else(|| Fault::Stale.because("the sink no longer holds the claim of this instance"))?;
    Ok((transaction, positions.position(&key, &row).map_err(|error| verdict::of_positions(&error))?))
}

async fn advance<T>(
    positions: &PositionTable,
    transaction: &Transaction<'_>,
    write: &BatchWrite<T>,
) -> Result<(), Failed> {
    let advanced = if write.shard.is_ephemeral() {
        transaction.batch_execute("SELECT").await.map(|()| true)
    } else {
        positions.advance(transaction, &write.shard.sink_key(), &write.to).await
    };
    match advanced {
        Ok(true) => Ok(()),
        Ok(false) => Err(Fault::Broken.because(ENDED)),
        Err(error) => Err(match verdict::of_rows(&error).fault {
            Fault::Unknown => Fault::Unknown
                .because("the function of the sink has ignored an error of the server, or has not finished a COPY"),
            Fault::Setup => Fault::Setup.because(format_args!(
                "the position cannot be stored, as if its function had changed the role or search_path; restore \
                 them, or name the schema of the table of positions: {}",
                Chain(&error)
            )),
            _ => own(positions, Failure::Statement(error)),
        }),
    }
}

/// Any error is an outage if the connection is gone: the function may have kept only its text.
async fn roll_back(transaction: Transaction<'_>, failed: Failed) -> Aborted {
    match transaction.rollback().await {
        Ok(()) => judged(failed),
        Err(_) if matches!(failed.fault, Fault::Unknown | Fault::Setup) => {
            Aborted::Unsound(Failed { fault: Fault::Outage, ..failed })
        }
        Err(_) => Aborted::Unsound(failed),
    }
}

/// The search for a bad row keeps its connection.
fn judged(failed: Failed) -> Aborted {
    if matches!(failed.fault, Fault::Row | Fault::Unknown) { Aborted::Sound(failed) } else { Aborted::Unsound(failed) }
}

fn own(positions: &PositionTable, failure: Failure) -> Failed {
    verdict::of_positions(&positions.table.error(failure))
}
