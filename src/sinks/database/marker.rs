//! Detects whether the user's function has ended its transaction (Z6).
//!
//! MySQL implicitly commits a transaction at `CREATE TABLE`, and rolls it back on a deadlock. Later statements then
//! succeed individually. To detect this, each transaction stores a marker in the row's state before it calls the
//! function. Storing the new position removes the marker.
//!
//! | if the marker is | the transaction was |
//! |---|---|
//! | gone after the function returns | rolled back |
//! | visible to another transaction | committed |
//!
//! **Not every `lock` returns the state that its own transaction has stored,** because an implementation may buffer its
//! writes until the commit. A sink's first transactions test for this, and markers are disabled for such a database.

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
    position::resume::SinkKey,
    sinks::database::recovery::{DatabaseFailure, FaultKind},
};

/// The base timeout for the second `lock` in a transaction. Ten times the duration of `begin` and the first `lock` is
/// added. A `lock` that takes longer may be blocked by its own transaction.
const RELOCK_BASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of consecutive failures of the second `lock` after which the database is assumed to be unable to lock a
/// row twice, and markers are disabled.
const MAX_RELOCK_FAILURES: u32 = 3;

/// The maximum time that the first transaction stays open after the user's function returns, while another transaction
/// checks whether the marker is visible.
const COMMIT_CHECK_TIMEOUT: Duration = Duration::from_millis(250);

const ROLLED_BACK_MESSAGE: &str = "its function has gone on after the transaction was rolled back, as by a deadlock, \
                           so later statements may have taken effect alone; return each error of the database from it";

const COMMITTED_MESSAGE: &str = "its function has committed the transaction, so rows may be stored without their \
                         position; remove COMMIT from it, and each statement that commits, such as CREATE TABLE in \
                         MySQL";

pub(super) struct TransactionMarker<'a, D> {
    table: &'a SinkStateTable<D>,
    key: &'a SinkKey,
    /// The row state including the marker, which consists of the sink's writer id and a counter.
    state: RowState,
}

pub(super) enum MarkerOutcome<'a, D: SinkDatabase> {
    /// The transaction has stored this marker, and is still open.
    Marked(D::Transaction, Box<TransactionMarker<'a, D>>),
    /// Markers are disabled for this database, so the transaction continues without a marker.
    Unmarked(D::Transaction),
    /// The marker could not be read back, so the transaction was rolled back. The caller should start a new
    /// transaction, which uses the updated `MarkerState`.
    RolledBack,
}

impl<'a, D: SinkDatabase> TransactionMarker<'a, D> {
    /// Stores a marker in `transaction`, unless markers are disabled. `state` is the row state that the transaction has
    /// locked, and `lock_started_at` is when `begin_and_lock` was called.
    ///
    /// Until it is known whether the database supports markers, this also reads the marker back to find out. Fails with
    /// `NotAtomic` if `state` still has a marker from this sink, which means that the user's function committed an
    /// earlier transaction.
    pub(super) async fn store(
        table: &'a SinkStateTable<D>,
        key: &'a SinkKey,
        mut transaction: D::Transaction,
        state: &RowState,
        lock_started_at: Instant,
    ) -> Result<MarkerOutcome<'a, D>, DatabaseFailure> {
        if state.marker.as_ref().is_some_and(|stale_marker| stale_marker.starts_with(&*table.writer)) {
            // Remove the marker, so that a later `write` with a different function can succeed.
            table.store_and_commit(transaction, key, &RowState { marker: None, ..state.clone() }).await?;
            return Err(FaultKind::NotAtomic.with_reason(COMMITTED_MESSAGE));
        }
        if state.marker.is_some() {
            tracing::warn!(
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
            .call_with_timeout(STATE_TIMEOUT, table.database.store(&mut transaction, key, &marker.state.to_json()))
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
        // If the connection has stalled, the rollback fails, and this attempt is not held against marker support.
        table.roll_back(transaction).await?;
        // Use `fetch_max`, so that concurrent failures count only once.
        table.markers.relock_failures.fetch_max(failures + 1, Relaxed);
        if should_disable && table.markers.is_enabled.set(false).is_ok() {
            tracing::info!(
                "a second `lock` does not return what its transaction has stored, so the sink cannot check that its \
                 function leaves the transaction open"
            );
        }
        Ok(MarkerOutcome::RolledBack)
    }

    /// Locks the row again in `transaction`, and returns whether it still holds the state with this marker, the unique
    /// id that the transaction stored earlier. `false` means that the write was undone, or that the database does not
    /// show a transaction its own writes. Also records whether `lock` yields, which shows that the driver does not
    /// block its thread.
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

    /// Checks, after the user's function has returned, that its transaction still holds the marker (a unique id) that
    /// was stored before the call. Fails with `NotAtomic` if the marker is gone, because the transaction was rolled
    /// back or another transaction has changed the row.
    pub(super) async fn check_still_open(&self, transaction: &mut D::Transaction) -> Result<(), DatabaseFailure> {
        if self.is_visible_in(transaction).await? {
            Ok(())
        } else {
            Err(FaultKind::NotAtomic.with_reason(ROLLED_BACK_MESSAGE))
        }
    }

    /// Checks from a second transaction whether the user's function has committed, which would make the marker (a
    /// unique id stored before the call) visible. Returns the failure to report if it has, and `None` otherwise or if
    /// the check is skipped.
    ///
    /// The check runs only once per sink. It waits at most `limit`, because the second transaction blocks on the row
    /// lock if the first transaction is still open.
    pub(super) async fn detect_early_commit(&self, limit: Duration) -> Option<DatabaseFailure> {
        // Skip the check if the driver may block the only worker thread. It would wait for the lock of a transaction
        // that then cannot continue.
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
