//! Access to a sink's state table: database calls with timeouts, claims, and position updates.
//!
//! **A stream's `*` row stores the time at which its consumer first started.** A run that ends before it reaches a
//! shard leaves nothing in that shard's row, and [`SinkDatabase`] has no way to list the other shards' rows.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64},
    },
    time::Duration,
};

use futures::{FutureExt, TryFutureExt};
use uuid::Uuid;

use super::{SinkDatabase, row_state::RowState};
use crate::{
    error::service::{StoreError, StoreErrorKind},
    position::{
        resume::{OtherSinkRows, ProgressStore, SinkClaim, SinkError, SinkFuture, SinkKey},
        sink::progress::{PositionUpdate, SinkProgress},
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::pool_wait::timeout_with_pool_wait,
};

/// The timeout for transactions that write only the state, and no user rows.
pub(super) const STATE_TIMEOUT: Duration = Duration::from_secs(6);

/// The maximum number of attempts for a state-only transaction that conflicts with other transactions.
const MAX_CONFLICT_ATTEMPTS: u32 = 10;

/// A query over all rows of the state table. A database that provides it does not need the `*` row.
pub(crate) type TableScanFn<D> = for<'a> fn(&'a D, &'a SinkKey) -> SinkFuture<'a, OtherSinkRows>;

/// The state for [transaction markers](super::marker), shared by a sink and its clones.
#[derive(Debug, Default)]
pub(super) struct MarkerState {
    /// Whether transactions store markers. Unset until the sink has determined whether the database supports them.
    pub(super) is_enabled: OnceLock<bool>,
    /// The number of times that a transaction's second `lock` has failed while `is_enabled` was unset.
    pub(super) relock_failures: AtomicU32,
    /// Whether a `lock` call has returned `Pending`, which shows that the driver does not block its thread.
    pub(super) has_lock_yielded: AtomicBool,
    /// Whether the one-time check in `TransactionMarker::detect_early_commit` has run.
    pub(super) has_checked_commit: AtomicBool,
    pub(super) next_id: AtomicU64,
}

impl MarkerState {
    /// Returns a state with markers disabled, for a database that detects ended transactions itself.
    #[cfg(feature = "postgres")]
    pub(super) fn disabled() -> Self {
        Self { is_enabled: false.into(), ..Self::default() }
    }
}

/// A handle to the state table in a database, shared by a sink and its clones.
pub(super) struct SinkStateTable<D> {
    pub(super) database: Arc<D>,
    /// The sink's random id, which is stored with each claim.
    pub(super) writer: Arc<str>,
    pub(super) table_scan: Option<TableScanFn<D>>,
    pub(super) markers: Arc<MarkerState>,
}

impl<D> Clone for SinkStateTable<D> {
    fn clone(&self) -> Self {
        Self {
            database: Arc::clone(&self.database),
            writer: Arc::clone(&self.writer),
            table_scan: self.table_scan,
            markers: Arc::clone(&self.markers),
        }
    }
}

impl<D: SinkDatabase> SinkStateTable<D> {
    /// Creates the handle to a database sink's state table, with a new random writer id. Each claim stores the id,
    /// which fences another process with the same epoch.
    pub(super) fn new(database: D) -> Self {
        Self {
            database: Arc::new(database),
            writer: Uuid::new_v4().simple().to_string().into(),
            table_scan: None,
            markers: Arc::default(),
        }
    }

    /// Classifies an error from the user's function or from a batch's commit. A record may have caused such an error,
    /// and a `HandlerError` inside it may override the classification.
    pub(super) fn classify_write_error(&self, error: D::Error) -> DatabaseFailure {
        let fault = self.database.fault(&error);
        let error = error.into();
        fault.refine_by_handler_error(&*error).into_failure(error)
    }

    /// Classifies an error from a call that writes no user rows, so that no record can have caused it.
    pub(super) fn classify_state_error(&self, error: D::Error) -> DatabaseFailure {
        self.database.fault(&error).for_state_call().into_failure(error.into())
    }

    /// Awaits a database call that writes no user rows, and classifies its error. Exceeding `limit` counts as an
    /// outage.
    pub(super) async fn call_with_timeout<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, D::Error>> + Send,
    ) -> Result<T, DatabaseFailure> {
        let result = timeout_with_pool_wait(limit, call).await.map_err(|timed_out| {
            let advice = Some(timed_out.advice()).filter(|advice| !advice.is_empty());
            let advice = advice.unwrap_or(": check the network, the load, and locks on the table");
            FaultKind::Outage.with_reason(format_args!("the database gave no response in {limit:?}{advice}"))
        })?;
        result.map_err(|error| self.classify_state_error(error))
    }

    /// Begins a transaction and locks the row for `key`. Returns the transaction and the row's state, which is `None`
    /// if there is no row.
    pub(super) async fn begin_and_lock(
        &self,
        key: &SinkKey,
        limit: Duration,
    ) -> Result<(D::Transaction, Option<RowState>), DatabaseFailure> {
        let mut transaction = self.call_with_timeout(limit, self.database.begin(limit)).await?;
        // Use a shorter timeout, because a stalled host usually shows up at this call.
        let text = self.call_with_timeout(limit / 2, self.database.lock(&mut transaction, key)).await?;
        let state = text.map(|text| RowState::parse(&text, key)).transpose();
        Ok((transaction, state.map_err(|problem| unreadable_row_error(key, &problem))?))
    }

    pub(super) async fn roll_back(&self, transaction: D::Transaction) -> Result<(), DatabaseFailure> {
        self.call_with_timeout(STATE_TIMEOUT, self.database.rollback(transaction)).await
    }

    /// Stores `state` in the locked row, and commits the transaction.
    pub(super) async fn store_and_commit(
        &self,
        mut transaction: D::Transaction,
        key: &SinkKey,
        state: &RowState,
    ) -> Result<(), DatabaseFailure> {
        self.call_with_timeout(STATE_TIMEOUT, self.database.store(&mut transaction, key, &state.to_json())).await?;
        self.call_with_timeout(STATE_TIMEOUT, self.database.commit(transaction)).await
    }

    /// Locks the row and stores the state that `change` returns, retrying on conflicts. Writes nothing if there is no
    /// row, or if `change` returns `None` or an unchanged state. Reads, claims and position updates of the sink's state
    /// table all use this transaction.
    ///
    /// Returns the row's state afterwards (`None` if there is no row), and whether `change` returned a state.
    async fn update(
        &self,
        key: &SinkKey,
        change: impl Fn(&RowState) -> Option<RowState> + Send + Sync,
    ) -> Result<(Option<RowState>, bool), DatabaseFailure> {
        let mut attempts = 1;
        loop {
            let transaction_once = async {
                let (transaction, before) = self.begin_and_lock(key, STATE_TIMEOUT).await?;
                match before.as_ref().and_then(&change) {
                    Some(after) if before.as_ref() != Some(&after) => {
                        self.store_and_commit(transaction, key, &after).await.map(|()| (Some(after), true))
                    }
                    after => self.roll_back(transaction).await.map(|()| (before, after.is_some())),
                }
            };
            match transaction_once.await {
                Err(DatabaseFailure { fault: FaultKind::Conflict, .. }) if attempts < MAX_CONFLICT_ATTEMPTS => {
                    attempts += 1;
                }
                outcome => return outcome,
            }
        }
    }

    /// Creates the row if it is missing, then applies `change` as [`update`](Self::update) does. Returns the row's
    /// state afterwards.
    async fn upsert(
        &self,
        key: &SinkKey,
        change: impl Fn(&RowState) -> Option<RowState> + Send + Sync,
    ) -> Result<RowState, DatabaseFailure> {
        self.call_with_timeout(2 * STATE_TIMEOUT, self.database.create(key)).await?;
        let (state, _) = self.update(key, change).await?;
        let missing = "`lock` does not find it after `create`: both must use the same table and key";
        state.ok_or_else(|| unreadable_row_error(key, missing))
    }

    /// Reads the row's state under its lock. Returns `None` if there is no row.
    pub(super) async fn read(&self, key: &SinkKey) -> Result<Option<RowState>, DatabaseFailure> {
        Ok(self.update(key, |_| None).await?.0)
    }

    /// Claims the row with `epoch`, unless it holds a higher epoch. Returns the row's state afterwards.
    pub(super) async fn claim_row(&self, key: &SinkKey, epoch: u64) -> Result<RowState, DatabaseFailure> {
        self.upsert(key, |state| state.after_claim(key, epoch, &self.writer)).await
    }

    /// Applies `update` to the shard's row, and returns the new progress. Returns `None` if the row is missing, has
    /// another claim, or is behind the position that it was known to hold.
    ///
    /// If `update` has a positive `started_at` and the database has no table scan, this first stores that time in the
    /// stream's `*` row, unless that row already has a start time. The `*` row stands for the whole stream, so that
    /// other shards can find out when the consumer first started.
    pub(super) async fn write_position_update(
        &self,
        key: &SinkKey,
        update: &PositionUpdate,
    ) -> Result<Option<SinkProgress>, DatabaseFailure> {
        if let Some(started_at) = update.started_at.filter(|started_at| *started_at > 0 && self.table_scan.is_none()) {
            let first = SinkProgress { started_at: Some(started_at), ..SinkProgress::default() };
            let set_start_time = |state: &RowState| {
                state.progress.started_at.is_none().then(|| RowState { progress: first.clone(), ..state.clone() })
            };
            self.upsert(&stream_row_key(key), set_start_time).await?;
        }
        let (state, is_applied) = self.update(key, |state| state.after_position_update(update, &self.writer)).await?;
        Ok(state.filter(|_| is_applied).map(|state| state.progress))
    }
}

impl<D: SinkDatabase> ProgressStore for SinkStateTable<D> {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        self.claim_row(key, epoch).map_ok(Into::into).map_err(to_resume_error).boxed()
    }

    fn read<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        self.read(key).map_ok(|state| state.unwrap_or_default().into()).map_err(to_resume_error).boxed()
    }

    /// Stores a shard's progress in the state table without writing user rows. Returns `None` if this sink no longer
    /// holds the claim, or the row has lost a confirmed position.
    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        update: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        self.write_position_update(key, update).map_err(to_resume_error).boxed()
    }

    /// Returns what the state table holds outside this shard's row. A reader requests this for a shard that has no
    /// progress yet, mainly for the time at which the consumer first started. Without a table scan, that time comes
    /// from the `*` row, which stands for the whole stream.
    fn other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        if let Some(table_scan) = self.table_scan {
            return table_scan(&self.database, key);
        }
        Box::pin(async {
            let state = self.read(&stream_row_key(key)).await.map_err(to_resume_error)?;
            Ok(OtherSinkRows {
                started_at: state.and_then(|state| state.progress.started_at),
                ..OtherSinkRows::default()
            })
        })
    }

    /// Reads the state row under `key`, which names the stream in its other form: by ARN instead of by name, or the
    /// reverse. This detects progress that was stored under that other form. Returns `None` unless the row exists and
    /// stores this stream's ARN.
    fn read_stream_alias<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, Option<SinkClaim>> {
        Box::pin(async {
            match self.read(key).await {
                Ok(state) => Ok(state.filter(|state| state.arn.is_some()).map(Into::into)),
                // Parsing fails if the row belongs to a stream in another region or account. Such a row is not an
                // alias.
                Err(DatabaseFailure { fault: FaultKind::Setup, .. }) => Ok(None),
                Err(failure) => Err(to_resume_error(failure)),
            }
        })
    }
}

/// Returns the key of the `*` row, which holds the state for the whole stream.
pub(super) fn stream_row_key(key: &SinkKey) -> SinkKey {
    SinkKey { shard: "*".into(), ..key.clone() }
}

/// Returns the `Setup` failure for a row of the sink's state table that is missing or cannot be parsed. The message
/// names the row's key.
pub(crate) fn unreadable_row_error(
    SinkKey { consumer, stream, shard, .. }: &SinkKey,
    problem: &str,
) -> DatabaseFailure {
    FaultKind::Setup.with_reason(format_args!("the sink's row {consumer}/{stream}/{shard} cannot be read: {problem}"))
}

/// Converts the failure of a claim, a read or a position update to a `StoreError`, whose kind shows whether only an
/// operator can fix it.
fn to_resume_error(failure: DatabaseFailure) -> SinkError {
    let kind = match failure.fault {
        _ if failure.error.is::<StoreError>() => return failure.error,
        FaultKind::Setup | FaultKind::NotAtomic => StoreErrorKind::Unusable,
        FaultKind::Denied => StoreErrorKind::Credentials,
        _ => StoreErrorKind::Temporary,
    };
    StoreError::new(failure.reason().to_string()).with_kind(kind).into()
}
