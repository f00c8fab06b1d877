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
    rows::{Rows, STATE_TIMEOUT},
};
use crate::{
    database::blame::{Failed, Fault},
    position::resume::SinkKey,
};

/// How long a second `lock` may take besides ten times the first one. After that it may wait for its own transaction.
const SELF_LOCK_WAIT: Duration = Duration::from_secs(1);

/// A database in which the second `lock` has failed so often, one after another, cannot lock a row twice.
const TRIES: u32 = 3;

/// How long the first transaction stays open after its function, so that another one can look for its mark.
const LOOK_WAIT: Duration = Duration::from_millis(250);

const ROLLED_BACK: &str = "its function has gone on after the transaction was rolled back, as by a deadlock, so later \
                           statements may have taken effect alone; return each error of the database from it";

const COMMITTED: &str = "its function has committed the transaction, so rows may be stored without their position; \
                         remove COMMIT from it, and each statement that commits, such as CREATE TABLE in MySQL";

/// The mark of one transaction.
pub(super) struct TransactionMark<'a, D> {
    rows: &'a Rows<D>,
    key: &'a SinkKey,
    /// The state with the mark, which is the name of the sink and a number.
    state: RowState,
}

/// What has become of a transaction that was to get a mark.
pub(super) enum MarkOutcome<'a, D: SinkDatabase> {
    With(D::Transaction, Box<TransactionMark<'a, D>>),
    Without(D::Transaction),
    /// The transaction has not returned its mark, and is rolled back. The next one knows more.
    RolledBack,
}

impl<'a, D: SinkDatabase> TransactionMark<'a, D> {
    /// Stores a mark in a transaction that has locked this state. The lock was asked for at `began`.
    pub(super) async fn store(
        rows: &'a Rows<D>,
        key: &'a SinkKey,
        mut transaction: D::Transaction,
        state: &RowState,
        began: Instant,
    ) -> Result<MarkOutcome<'a, D>, Failed> {
        if state.open.as_ref().is_some_and(|left| left.starts_with(&*rows.writer)) {
            // The mark is removed, so that a write with another function can follow.
            rows.replace(transaction, key, &RowState { open: None, ..state.clone() }).await?;
            return Err(Fault::Broken.because(COMMITTED));
        }
        if state.open.is_some() {
            tracing::warn!(
                stream = key.stream(),
                shard = key.shard(),
                "the function of an earlier process has committed its transaction: the rows of one batch may be \
                 written twice"
            );
        }
        let is_on = rows.marking.is_on.get().copied();
        if is_on == Some(false) {
            return Ok(MarkOutcome::Without(transaction));
        }
        let open = format!("{}.{}", rows.writer, rows.marking.count.fetch_add(1, Relaxed));
        let mark = Box::new(Self { rows, key, state: RowState { open: Some(open), ..state.clone() } });
        let wait = (SELF_LOCK_WAIT + 10 * began.elapsed()).min(STATE_TIMEOUT);
        rows.call(STATE_TIMEOUT, rows.database.store(&mut transaction, key, &mark.state.text())).await?;
        if is_on == Some(true) {
            return Ok(MarkOutcome::With(transaction, mark));
        }
        let failures = rows.marking.failures.load(Relaxed);
        let is_off = match timeout(wait, mark.is_in(&mut transaction)).await {
            Ok(Ok(true)) => {
                _ = rows.marking.is_on.set(true);
                return Ok(MarkOutcome::With(transaction, mark));
            }
            Ok(Ok(false)) => true,
            Ok(Err(_)) | Err(_) => failures + 1 >= TRIES,
        };
        // If the connection has stalled, the rollback fails, and nothing is concluded.
        rows.roll_back(transaction).await?;
        // The transactions that fail at the same time count as one.
        rows.marking.failures.fetch_max(failures + 1, Relaxed);
        if is_off && rows.marking.is_on.set(false).is_ok() {
            tracing::info!(
                "a second `lock` does not return what its transaction has stored, so the sink cannot check that its \
                 function leaves the transaction open"
            );
        }
        Ok(MarkOutcome::RolledBack)
    }

    async fn is_in(&self, transaction: &mut D::Transaction) -> Result<bool, Failed> {
        let mut lock = pin!(self.rows.database.lock(transaction, self.key));
        let text = if let Some(text) = poll_immediate(&mut lock).await {
            text
        } else {
            self.rows.marking.has_yielded.store(true, Relaxed);
            lock.await
        };
        let text = text.map_err(|error| self.rows.judge_own(error))?;
        Ok(text.is_some_and(|text| RowState::parse(&text, self.key).as_ref() == Ok(&self.state)))
    }

    /// Fails if the transaction was rolled back, or another one has changed the row.
    pub(super) async fn check(&self, transaction: &mut D::Transaction) -> Result<(), Failed> {
        if self.is_in(transaction).await? { Ok(()) } else { Err(Fault::Broken.because(ROLLED_BACK)) }
    }

    /// The failure of a transaction that was committed. Only the first call of a sink looks for that, and waits at most
    /// `limit`: if the transaction is open, the other one waits for its lock.
    pub(super) async fn find_committed(&self, limit: Duration) -> Option<Failed> {
        // A driver that blocks the only thread would wait for a transaction that cannot go on.
        let may_block = !self.rows.marking.has_yielded.load(Relaxed) && Handle::current().metrics().num_workers() == 1;
        if may_block || self.rows.marking.has_looked.swap(true, Relaxed) {
            return None;
        }
        let (rows, key) = (self.rows.clone(), self.key.clone());
        let look = tokio::spawn(async move {
            let (transaction, state) = rows.open(&key, STATE_TIMEOUT).await.ok()?;
            rows.roll_back(transaction).await.ok()?;
            state
        });
        let found = timeout(limit.min(LOOK_WAIT), look).await.ok()?.ok()??;
        (found.open == self.state.open).then(|| Fault::Broken.because(COMMITTED))
    }
}
