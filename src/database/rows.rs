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
    database::blame::{Failed, Fault},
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
const TRIES: u32 = 10;

/// A query over all rows of a table, which makes the row `*` needless.
pub(crate) type Survey<D> = for<'a> fn(&'a D, &'a SinkKey) -> SinkFuture<'a, OtherSinkRows>;

/// What a sink and its clones know about [marks](super::mark).
#[derive(Debug, Default)]
pub(super) struct Marking {
    /// Whether transactions get marks. Not set before that is known.
    pub(super) is_on: OnceLock<bool>,
    /// How often a second `lock` has failed while that was not known.
    pub(super) failures: AtomicU32,
    /// A `lock` has waited without blocking its thread.
    pub(super) has_yielded: AtomicBool,
    /// Another transaction has looked for a mark.
    pub(super) has_looked: AtomicBool,
    pub(super) count: AtomicU64,
}

impl Marking {
    /// For a database that checks its transactions itself.
    #[cfg(feature = "postgres")]
    pub(super) fn off() -> Self {
        Self { is_on: false.into(), ..Self::default() }
    }
}

/// A database, as one sink and its clones use it.
pub(super) struct Rows<D> {
    pub(super) database: Arc<D>,
    /// The random name of the sink.
    pub(super) writer: Arc<str>,
    pub(super) survey: Option<Survey<D>>,
    pub(super) marking: Arc<Marking>,
}

impl<D> Clone for Rows<D> {
    fn clone(&self) -> Self {
        Self {
            database: Arc::clone(&self.database),
            writer: Arc::clone(&self.writer),
            survey: self.survey,
            marking: Arc::clone(&self.marking),
        }
    }
}

impl<D: SinkDatabase> Rows<D> {
    pub(super) fn new(database: D) -> Self {
        Self {
            database: Arc::new(database),
            writer: Uuid::new_v4().simple().to_string().into(),
            survey: None,
            marking: Arc::default(),
        }
    }

    pub(super) fn judge(&self, error: D::Error) -> Failed {
        let fault = self.database.fault(&error);
        let error = error.into();
        fault.unless_answered(&*error).with(error)
    }

    /// Judges the error of a call that writes no rows of the user's.
    pub(super) fn judge_own(&self, error: D::Error) -> Failed {
        self.database.fault(&error).without_rows().with(error.into())
    }

    /// Makes a call that writes no rows of the user's.
    pub(super) async fn call<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<T, D::Error>> + Send,
    ) -> Result<T, Failed> {
        let answer = timeout_with_pool_wait(limit, call).await.map_err(|late| {
            let advice = Some(late.advice()).filter(|advice| !advice.is_empty());
            let advice = advice.unwrap_or(": check the network, the load, and locks on the table");
            Fault::Outage.because(format_args!("the database gave no response in {limit:?}{advice}"))
        })?;
        answer.map_err(|error| self.judge_own(error))
    }

    /// Begins a transaction, and locks the row. The state is none if there is no row.
    pub(super) async fn open(
        &self,
        key: &SinkKey,
        limit: Duration,
    ) -> Result<(D::Transaction, Option<RowState>), Failed> {
        let mut transaction = self.call(limit, self.database.begin(limit)).await?;
        // A shorter limit, because a host that has stalled mostly shows here.
        let text = self.call(limit / 2, self.database.lock(&mut transaction, key)).await?;
        let state = text.map(|text| RowState::parse(&text, key)).transpose();
        Ok((transaction, state.map_err(|problem| unreadable(key, &problem))?))
    }

    pub(super) async fn roll_back(&self, transaction: D::Transaction) -> Result<(), Failed> {
        self.call(STATE_TIMEOUT, self.database.rollback(transaction)).await
    }

    /// Stores a state in the locked row, and commits.
    pub(super) async fn replace(
        &self,
        mut transaction: D::Transaction,
        key: &SinkKey,
        state: &RowState,
    ) -> Result<(), Failed> {
        self.call(STATE_TIMEOUT, self.database.store(&mut transaction, key, &state.text())).await?;
        self.call(STATE_TIMEOUT, self.database.commit(transaction)).await
    }

    /// Stores what `change` makes of the state, if anything. Returns the state afterwards, and whether it is that.
    async fn update(
        &self,
        key: &SinkKey,
        change: impl Fn(&RowState) -> Option<RowState> + Send + Sync,
    ) -> Result<(Option<RowState>, bool), Failed> {
        let mut tries = 1;
        loop {
            let once = async {
                let (transaction, before) = self.open(key, STATE_TIMEOUT).await?;
                match before.as_ref().and_then(&change) {
                    Some(after) if before.as_ref() != Some(&after) => {
                        self.replace(transaction, key, &after).await.map(|()| (Some(after), true))
                    }
                    after => self.roll_back(transaction).await.map(|()| (before, after.is_some())),
                }
            };
            match once.await {
                Err(Failed { fault: Fault::Conflict, .. }) if tries < TRIES => tries += 1,
                outcome => return outcome,
            }
        }
    }

    /// As [`update`](Self::update), in a row that is created if it is missing.
    async fn upsert(
        &self,
        key: &SinkKey,
        change: impl Fn(&RowState) -> Option<RowState> + Send + Sync,
    ) -> Result<RowState, Failed> {
        self.call(2 * STATE_TIMEOUT, self.database.create(key)).await?;
        let (state, _) = self.update(key, change).await?;
        let missing = "`lock` does not find it after `create`: both must use the same table and key";
        state.ok_or_else(|| unreadable(key, missing))
    }

    /// None if there is no row.
    pub(super) async fn read(&self, key: &SinkKey) -> Result<Option<RowState>, Failed> {
        Ok(self.update(key, |_| None).await?.0)
    }

    /// Stores the epoch, unless the row holds a higher one. Returns what the row then holds.
    pub(super) async fn claim_row(&self, key: &SinkKey, epoch: u64) -> Result<RowState, Failed> {
        self.upsert(key, |state| state.claimed(key, epoch, &self.writer)).await
    }

    /// Returns what the row then holds, or none if it is not as this sink left it.
    pub(super) async fn note_row(&self, key: &SinkKey, note: &PositionUpdate) -> Result<Option<SinkProgress>, Failed> {
        if let Some(began) = note.started_at.filter(|began| *began > 0 && self.survey.is_none()) {
            let first = SinkProgress { started_at: Some(began), ..SinkProgress::default() };
            let begin = |state: &RowState| {
                state.progress.started_at.is_none().then(|| RowState { progress: first.clone(), ..state.clone() })
            };
            self.upsert(&of_stream(key), begin).await?;
        }
        let (state, is_noted) = self.update(key, |state| state.noted(note, &self.writer)).await?;
        Ok(state.filter(|_| is_noted).map(|state| state.progress))
    }
}

impl<D: SinkDatabase> ProgressStore for Rows<D> {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        self.claim_row(key, epoch).map_ok(Into::into).map_err(for_resume).boxed()
    }

    fn read<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        self.read(key).map_ok(|state| state.unwrap_or_default().into()).map_err(for_resume).boxed()
    }

    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        note: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        self.note_row(key, note).map_err(for_resume).boxed()
    }

    fn other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        if let Some(survey) = self.survey {
            return survey(&self.database, key);
        }
        Box::pin(async {
            let state = self.read(&of_stream(key)).await.map_err(for_resume)?;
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
                Err(Failed { fault: Fault::Setup, .. }) => Ok(None),
                Err(failed) => Err(for_resume(failed)),
            }
        })
    }
}

/// The key of the row that concerns the whole stream.
pub(super) fn of_stream(key: &SinkKey) -> SinkKey {
    SinkKey { shard: "*".into(), ..key.clone() }
}

pub(crate) fn unreadable(SinkKey { consumer, stream, shard, .. }: &SinkKey, problem: &str) -> Failed {
    Fault::Setup.because(format_args!("the sink's row {consumer}/{stream}/{shard} cannot be read: {problem}"))
}

/// The error of a claim or a note. Its kind says whether only an operator can end the failure.
fn for_resume(failed: Failed) -> SinkError {
    let kind = match failed.fault {
        _ if failed.error.is::<StoreError>() => return failed.error,
        Fault::Setup | Fault::Broken => StoreErrorKind::Unusable,
        Fault::Denied => StoreErrorKind::Credentials,
        _ => StoreErrorKind::Temporary,
    };
    StoreError::new(failed.reason().to_string()).with_kind(kind).into()
}
