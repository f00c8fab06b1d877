//! The mark that shows whether the user's function has ended its transaction (Z6).
//!
//! MySQL commits a transaction at `CREATE TABLE`, and rolls it back at a deadlock. Later statements then succeed one by
//! one. So a transaction stores a mark in its state before the function, and the new position replaces it.
//!
//! | the mark is | so the transaction was |
//! |---|---|
//! | gone after the function | rolled back |
//! | found by another transaction | committed |
//!
//! **Not every `lock` returns what its transaction has stored:** an implementation may send its writes with the commit.
//! The first transactions of a sink find that out, and such a database gets no marks.

use std::{pin::pin, sync::atomic::Ordering::Relaxed, time::Duration};

use futures::future::poll_immediate;
use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};

use super::{
    SinkDatabase,
    row_state::RowState,
    state_table::{STATE_TIMEOUT, SinkStateTable},
};
use crate::{
    database::recovery::{DatabaseFailure, FaultKind},
    position::resume::SinkKey,
};

/// Users filter logs by target, so the target does not follow the path of this module.
const LOG_TARGET: &str = "kinesis_stream::database::mark";

/// How long a second `lock` may take besides ten times the first one. After that it may wait for its own transaction.
const RELOCK_BASE_TIMEOUT: Duration = Duration::from_secs(1);

/// A database in which the second `lock` has failed so often, one after another, cannot lock a row twice.
const MAX_RELOCK_FAILURES: u32 = 3;

/// How long the first transaction stays open after its function, so that another one can look for its mark.
const COMMIT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);

const ROLLED_BACK_MESSAGE: &str = "its function has gone on after the transaction was rolled back, as by a deadlock, so later \
                           statements may have taken effect alone; return each error of the database from it";

const COMMITTED_MESSAGE: &str = "its function has committed the transaction, so rows may be stored without their position; \
                         remove COMMIT from it, and each statement that commits, such as CREATE TABLE in MySQL";

/// The mark of one transaction.
pub(super) struct TransactionMarker<'a, D> {
    table: &'a SinkStateTable<D>,
    key: &'a SinkKey,
    /// The state with the mark, which is the name of the sink and a number.
    state: RowState,
}

/// What has become of a transaction that was to get a mark.
pub(super) enum MarkerOutcome<'a, D: SinkDatabase> {
    Marked(D::Transaction, Box<TransactionMarker<'a, D>>),
    Unmarked(D::Transaction),
    /// The transaction has not returned its mark, and is rolled back. The next one knows more.
    RolledBack,
}

impl<'a, D: SinkDatabase> TransactionMarker<'a, D> {
    /// Stores a mark in a transaction that has locked this state. The lock was asked for at `began`.
    pub(super) async fn store(
        table: &'a SinkStateTable<D>,
        key: &'a SinkKey,
        mut transaction: D::Transaction,
        state: &RowState,
        lock_started_at: Instant,
    ) -> Result<MarkerOutcome<'a, D>, DatabaseFailure> {
        if state.marker.as_ref().is_some_and(|stale_marker| stale_marker.starts_with(&*table.writer)) {
            // The mark is removed, so that a write with another function can follow.
            table.store_and_commit(transaction, key, &RowState { marker: None, ..state.clone() }).await?;
            return Err(FaultKind::NotAtomic.with_reason(COMMITTED_MESSAGE));
        }
        if state.marker.is_some() {
            tracing::warn!( target: LOG_TARGET,
                stream = key.stream(),
                shard = key.shard(),
                "the function of an earlier process has committed its transaction: the rows of one batch may be \
                 written twice"
            );
        }
        let is_enabled = table.markers.is_enabled.get().copied();
        if is_enabled == Some(false) {
            return Ok(MarkerOutcome::Unmarked(transaction));
        }
        let marker_id = format!("{}.{}", table.writer, table.markers.next_id.fetch_add(1, Relaxed));
        let marker = Box::new(Self { table, key, state: RowState { marker: Some(marker_id), ..state.clone() } });
        let relock_timeout = (RELOCK_BASE_TIMEOUT + 10 * lock_started_at.elapsed()).min(STATE_TIMEOUT);
        table
            .call_with_timeout(STATE_TIMEOUT, table.database.store(&mut transaction, key, &marker.state.text()))
            .await?;
        if is_enabled == Some(true) {
            return Ok(MarkerOutcome::Marked(transaction, marker));
        }
        let failures = table.markers.relock_failures.load(Relaxed);
        let should_disable = match timeout(relock_timeout, marker.is_visible_in(&mut transaction)).await {
            Ok(Ok(true)) => {
                _ = table.markers.is_enabled.set(true);
                return Ok(MarkerOutcome::Marked(transaction, marker));
            }
            Ok(Ok(false)) => true,
            Ok(Err(_)) | Err(_) => failures + 1 >= MAX_RELOCK_FAILURES,
        };
        // If the connection has stalled, the rollback fails, and nothing is concluded.
        table.roll_back(transaction).await?;
        // The transactions that fail at the same time count as one.
        table.markers.relock_failures.fetch_max(failures + 1, Relaxed);
        if should_disable && table.markers.is_enabled.set(false).is_ok() {
            tracing::info!( target: LOG_TARGET,
                "a second `lock` does not return what its transaction has stored, so the sink cannot check that its \
                 function leaves the transaction open"
            );
        }
        Ok(MarkerOutcome::RolledBack)
    }

    async fn is_visible_in(&self, transaction: &mut D::Transaction) -> Result<bool, DatabaseFailure> {
        let mut lock = pin!(self.table.database.lock(transaction, self.key));
        let text = if let Some(text) = poll_immediate(&mut lock).await {
            text
        } else {
            self.table.markers.has_lock_yielded.store(true, Relaxed);
            lock.await
        };
        let text = text.map_err(|error| self.table.classify_state_error(error))?;
        Ok(text.is_some_and(|text| RowState::parse(&text, self.key).as_ref() == Ok(&self.state)))
    }

    /// Fails if the transaction was rolled back, or another one has changed the row.
    pub(super) async fn check_still_open(&self, transaction: &mut D::Transaction) -> Result<(), DatabaseFailure> {
        if self.is_visible_in(transaction).await? {
            Ok(())
        } else {
            Err(FaultKind::NotAtomic.with_reason(ROLLED_BACK_MESSAGE))
        }
    }

    /// The failure of a transaction that was committed. Only the first call of a sink looks for that, and waits at most
    /// `limit`: if the transaction is open, the other one waits for its lock.
    pub(super) async fn detect_early_commit(&self, limit: Duration) -> Option<DatabaseFailure> {
        // A driver that blocks the only thread would wait for a transaction that cannot go on.
        let may_block =
            !self.table.markers.has_lock_yielded.load(Relaxed) && Handle::current().metrics().num_workers() == 1;
        if may_block || self.table.markers.has_checked_commit.swap(true, Relaxed) {
            return None;
        }
        let (table, key) = (self.table.clone(), self.key.clone());
        let check = tokio::spawn(async move {
            let (transaction, state) = table.begin_and_lock(&key, STATE_TIMEOUT).await.ok()?;
            table.roll_back(transaction).await.ok()?;
            state
        });
        let found = timeout(limit.min(COMMIT_CHECK_TIMEOUT), check).await.ok()?.ok()??;
        (found.marker == self.state.marker).then(|| FaultKind::NotAtomic.with_reason(COMMITTED_MESSAGE))
    }
}
