//! The rows of states in a database: the calls on it with their time limits, and the claims and notes of a sink.
//!
//! **The row `*` of a stream keeps when its consumer first began.** A start that has ended before it came to a shard
//! has left nothing in the row of that shard, and the trait has no way to list the others.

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
    database::recovery::{DatabaseFailure, FaultKind},
    error::service::{StoreError, StoreErrorKind},
    position::{
        resume::{OtherSinkRows, ProgressStore, SinkClaim, SinkError, SinkFuture, SinkKey},
        sink::progress::{PositionUpdate, SinkProgress},
    },
    util::pool_wait::timeout_with_pool_wait,
};

/// The timeout of a transaction without rows of the user's.
pub(super) const STATE_TIMEOUT: Duration = Duration::from_secs(6);

/// How often a transaction without rows of the user's is tried if it conflicts with another transaction.
const MAX_CONFLICT_ATTEMPTS: u32 = 10;

/// A query over all rows of a table, which makes the row `*` needless.
pub(crate) type TableScanFn<D> = for<'a> fn(&'a D, &'a SinkKey) -> SinkFuture<'a, OtherSinkRows>;

/// What a sink and its clones know about [marks](super::mark).
#[derive(Debug, Default)]
pub(super) struct MarkerState {
    /// Whether transactions get marks. Not set before that is known.
    pub(super) is_enabled: OnceLock<bool>,
    /// How often a second `lock` has failed while that was not known.
    pub(super) relock_failures: AtomicU32,
    /// A `lock` has waited without blocking its thread.
    pub(super) has_lock_yielded: AtomicBool,
    /// Another transaction has looked for a mark.
    pub(super) has_checked_commit: AtomicBool,
    pub(super) next_id: AtomicU64,
}

impl MarkerState {
    /// For a database that checks its transactions itself.
    #[cfg(feature = "postgres")]
    pub(super) fn disabled() -> Self {
        Self { is_enabled: false.into(), ..Self::default() }
    }
}

/// A database, as one sink and its clones use it.
pub(super) struct SinkStateTable<D> {
    pub(super) database: Arc<D>,
    /// The random name of the sink.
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
    pub(super) fn new(database: D) -> Self {
        Self {
            database: Arc::new(database),
            writer: Uuid::new_v4().simple().to_string().into(),
            table_scan: None,
            markers: Arc::default(),
        }
    }

    pub(super) fn classify_write_error(&self, error: D::Error) -> DatabaseFailure {
        let fault = self.database.fault(&error);
        let error = error.into();
        fault.refine_by_handler_error(&*error).into_failure(error)
    }

    /// Judges the error of a call that writes no rows of the user's.
    pub(super) fn classify_state_error(&self, error: D::Error) -> DatabaseFailure {
        self.database.fault(&error).for_state_call().into_failure(error.into())
    }

    /// Makes a call that writes no rows of the user's.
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

    /// Begins a transaction, and locks the row. The state is none if there is no row.
    pub(super) async fn begin_and_lock(
        &self,
        key: &SinkKey,
        limit: Duration,
    ) -> Result<(D::Transaction, Option<RowState>), DatabaseFailure> {
        let mut transaction = self.call_with_timeout(limit, self.database.begin(limit)).await?;
        // A shorter limit, because a host that has stalled mostly shows here.
        let text = self.call_with_timeout(limit / 2, self.database.lock(&mut transaction, key)).await?;
        let state = text.map(|text| RowState::parse(&text, key)).transpose();
        Ok((transaction, state.map_err(|problem| unreadable_row_error(key, &problem))?))
    }

    pub(super) async fn roll_back(&self, transaction: D::Transaction) -> Result<(), DatabaseFailure> {
        self.call_with_timeout(STATE_TIMEOUT, self.database.rollback(transaction)).await
    }

    /// Stores a state in the locked row, and commits.
    pub(super) async fn store_and_commit(
        &self,
        mut transaction: D::Transaction,
        key: &SinkKey,
        state: &RowState,
    ) -> Result<(), DatabaseFailure> {
        self.call_with_timeout(STATE_TIMEOUT, self.database.store(&mut transaction, key, &state.text())).await?;
        self.call_with_timeout(STATE_TIMEOUT, self.database.commit(transaction)).await
    }

    /// Stores what `change` makes of the state, if anything. Returns the state afterwards, and whether it is that.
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

    /// As [`update`](Self::update), in a row that is created if it is missing.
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

    /// None if there is no row.
    pub(super) async fn read(&self, key: &SinkKey) -> Result<Option<RowState>, DatabaseFailure> {
        Ok(self.update(key, |_| None).await?.0)
    }

    /// Stores the epoch, unless the row holds a higher one. Returns what the row then holds.
    pub(super) async fn claim_row(&self, key: &SinkKey, epoch: u64) -> Result<RowState, DatabaseFailure> {
        self.upsert(key, |state| state.after_claim(key, epoch, &self.writer)).await
    }

    /// Returns what the row then holds, or none if it is not as this sink left it.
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

    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        update: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        self.write_position_update(key, update).map_err(to_resume_error).boxed()
    }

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

    fn read_stream_alias<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, Option<SinkClaim>> {
        Box::pin(async {
            match self.read(key).await {
                Ok(state) => Ok(state.filter(|state| state.arn.is_some()).map(Into::into)),
                // The row of a stream in another region or account cannot be read with this key.
                Err(DatabaseFailure { fault: FaultKind::Setup, .. }) => Ok(None),
                Err(failure) => Err(to_resume_error(failure)),
            }
        })
    }
}

/// The key of the row that concerns the whole stream.
pub(super) fn stream_row_key(key: &SinkKey) -> SinkKey {
    SinkKey { shard: "*".into(), ..key.clone() }
}

pub(crate) fn unreadable_row_error(
    SinkKey { consumer, stream, shard, .. }: &SinkKey,
    problem: &str,
) -> DatabaseFailure {
    FaultKind::Setup.with_reason(format_args!("the sink's row {consumer}/{stream}/{shard} cannot be read: {problem}"))
}

/// The error of a claim or a note. Its kind says whether only an operator can end the failure.
fn to_resume_error(failure: DatabaseFailure) -> SinkError {
    let kind = match failure.fault {
        _ if failure.error.is::<StoreError>() => return failure.error,
        FaultKind::Setup | FaultKind::NotAtomic => StoreErrorKind::Unusable,
        FaultKind::Denied => StoreErrorKind::Credentials,
        _ => StoreErrorKind::Temporary,
    };
    StoreError::new(failure.reason().to_string()).with_kind(kind).into()
}
