//! The write loop of a [`DatabaseSink`](crate::DatabaseSink), independent of the database. Each batch and its position
//! are written in one transaction (Z6).
//!
//! The loop is `in_order` with a handler that carries out the decisions of [`choose_recovery`], within the limits of a
//! [`ConflictThrottle`].

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, Stream};
use tokio::time::{Duration, Instant};

use super::{
    recovery::{
        BatchFailureHistory, DatabaseFailure, FaultKind, RecoveryAction, RecoveryContext, ShardFailureTracker,
        TransactionAttempt, choose_recovery,
    },
    throttle::ConflictThrottle,
};
use crate::{
    adapters::{
        batches::batch::Batch,
        calls::handler_error::FailureClass,
        delivery_stream_ext::DeliveryStreamExt,
        process::{
            batch_failures::{BatchFailures, HandlerResponse},
            sub_batches::WriteLimits,
        },
    },
    config::{
        position_sink::{BuiltInSink, PositionSink},
        redelivery::NackReason,
    },
    delivery::{
        Delivery,
        step::{Assignment, Nack, ShardHandle},
    },
    error::KinesisError,
    types::sink_position::SinkPosition,
    util::{escape::escape, mutex::lock},
};

const CONNECTION_LOST_MESSAGE: &str = "the connection is lost each time that one record is written, so that may exceed \
                                a limit of the server, such as max_allowed_packet";

pub(crate) struct BatchWrite<T> {
    batch: Arc<Batch<T>>,
    pub(crate) shard: ShardHandle,
    /// The position to store with the rows.
    pub(crate) position: SinkPosition,
    /// The last position that was committed in this generation of the shard.
    pub(crate) committed: Option<SinkPosition>,
    /// Whether to roll back after writing the rows. A trial only tests whether the user's function works (Z6).
    pub(crate) is_trial: bool,
}

impl<T> BatchWrite<T> {
    /// Returns the batch's items that come after the `stored` position. The result is empty on a retry after a commit
    /// whose response was lost.
    ///
    /// Fails with `Stale` if `stored` is behind the last committed position, which means that the database has lost
    /// transactions.
    pub(crate) fn missing_rows(&self, stored: Option<&SinkPosition>) -> Result<&[Delivery<T>], DatabaseFailure> {
        if self.committed.as_ref().is_some_and(|committed| stored.is_none_or(|stored| !stored.covers(committed))) {
            return Err(FaultKind::Stale.with_reason("the sink has lost committed transactions, as in a failover"));
        }
        let (all, missing) = (self.batch.deliveries(), self.batch.not_in_sink(stored).count());
        Ok(&all[all.len() - missing..])
    }
}

pub(crate) struct FailedWrite {
    failure: DatabaseFailure,
    phase: TransactionPhase,
}

/// How far a transaction got before it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionPhase {
    /// The transaction failed while it was being opened, before it could call the user's function.
    BeforeLock,
    /// The transaction had started and locked the row.
    AfterLock,
    /// The row was locked, and the connection was then lost during the user's function.
    Disconnected,
}

impl TransactionPhase {
    pub(crate) fn with_failure(self, failure: DatabaseFailure) -> FailedWrite {
        FailedWrite { failure, phase: self }
    }
}

/// The sink's state for one generation of a shard.
struct ShardWriteState {
    shard: ShardHandle,
    /// The last position that the sink has committed.
    committed: Option<SinkPosition>,
    failures: ShardFailureTracker,
}

/// The state that all transactions of one `write` call share.
struct WriteLoopState {
    /// The state of each shard, by shard serial number.
    shards: HashMap<usize, ShardWriteState>,
    started_count: u64,
    /// The highest number of any successful transaction, or 0 if none has succeeded.
    last_success: u64,
    throttle: ConflictThrottle,
    /// A shared copy of the throttle's limits, which the `process` adapter reads.
    limits: Arc<Mutex<WriteLimits>>,
    logged_faults: Vec<FaultKind>,
    /// The error that aborted the writes. It is kept here so that it is returned even if a pipeline step drops errors.
    fatal_error: Option<KinesisError>,
}

impl WriteLoopState {
    /// Creates the shared state for one `write` call of a database sink. `limits` are the configured concurrency and
    /// batch size, which conflicts lower temporarily.
    fn new(limits: WriteLimits) -> Self {
        Self {
            shards: HashMap::new(),
            started_count: 0,
            last_success: 0,
            throttle: ConflictThrottle::new(limits),
            limits: Arc::new(Mutex::new(limits)),
            logged_faults: Vec::new(),
            fatal_error: None,
        }
    }

    /// Prepares and numbers the transaction for `batch`, and creates the shard's state if this is the first batch of
    /// its generation.
    ///
    /// Returns `Err` with the handler's result if no transaction should run: the batch is empty or has no position, or
    /// the sink has aborted. A batch from a subscription that was not resumed from this sink aborts the sink.
    fn start_write<T>(
        &mut self,
        batch: Arc<Batch<T>>,
        sink_handle: &BuiltInSink,
    ) -> Result<(BatchWrite<T>, TransactionAttempt), BatchFailures> {
        let shard = batch.iter().next().ok_or_else(BatchFailures::none)?.handle().clone();
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::BuiltIn(sink) if sink == sink_handle);
        if !is_resumed && !shard.is_ephemeral() {
            let problem = "the sink has not claimed their shard; subscribe to `sink.resume(..)`";
            self.abort(&shard, KinesisError::invalid("items", problem));
        }
        if let Some(error) = &self.fatal_error {
            return Err(BatchFailures::unavailable(error));
        }
        let is_trial = batch.is_trial;
        let position =
            if is_trial { batch.iter().next().map(Delivery::unchecked_position) } else { batch.sink_positions().pop() };
        let position = position.ok_or_else(|| BatchFailures::unavailable("the batch has no position"))?;
        let state = self.shard_state(&shard).map(|state| state.committed.clone());
        let committed = state.unwrap_or_else(|| {
            self.shards.retain(|_, state| state.shard.assignment() != Assignment::Revoked);
            let new =
                ShardWriteState { shard: shard.clone(), committed: None, failures: ShardFailureTracker::default() };
            self.shards.insert(shard.key().shard, new);
            None
        });
        self.started_count += 1;
        let (first, last) = (shard.key(), batch.deliveries().last().map_or(&shard, Delivery::handle).key());
        let attempt = TransactionAttempt { number: self.started_count, first, last, last_success: self.last_success };
        Ok((BatchWrite { batch, shard, position, committed, is_trial }, attempt))
    }

    fn shard_state(&mut self, shard: &ShardHandle) -> Option<&mut ShardWriteState> {
        self.shards.get_mut(&shard.key().shard).filter(|state| state.shard.shares_generation(shard))
    }

    /// Records a successful transaction. `stored` is the committed position, or `None` for a trial, which stores no
    /// position. A successful trial is evidence that the shard's failing record is at fault, and not the database.
    fn on_success(&mut self, shard: &ShardHandle, attempt: &TransactionAttempt, stored: Option<SinkPosition>) {
        self.last_success = self.last_success.max(attempt.number);
        self.throttle.on_success(Instant::now());
        *lock(&self.limits) = self.throttle.limits();
        if let Some(position) = &stored {
            shard.on_sink_commit(position);
        }
        match self.shard_state(shard) {
            Some(state) if stored.is_some() => state.committed = stored,
            Some(state) => state.failures.on_trial_success(),
            None => {}
        }
    }

    /// Records a failed transaction with `items` items, and carries out the action that `choose_recovery` selects.
    ///
    /// Returns the handler's result for the batch. A failure of the class `Nack` makes the adapter halve the batch, or
    /// count an attempt if the batch is a single record.
    fn on_failure(
        &mut self,
        shard: &ShardHandle,
        attempt: &TransactionAttempt,
        items: usize,
        FailedWrite { failure, phase }: FailedWrite,
    ) -> HandlerResponse {
        let (mut fault, mut reason, started_count) = (failure.fault, failure.reason(), self.started_count);
        // An overload is no evidence about the records, so it must not reset the batch's failure count.
        if let FaultKind::Overloaded(retry_after) = fault {
            return HandlerResponse::Failed(FailureClass::Overloaded(retry_after), reason);
        }
        if fault == FaultKind::Conflict {
            self.throttle.on_conflict(attempt.number, started_count, Instant::now());
            *lock(&self.limits) = self.throttle.limits();
        }
        self.log_advice_once(shard, fault, &reason);
        let state = self.shard_state(shard).map(|state| {
            state.failures.record_failure(attempt, fault, phase != TransactionPhase::BeforeLock, started_count)
        });
        let history = state.unwrap_or(BatchFailureHistory::FIRST_FAILURE);
        let has_max_attempts = shard.settings().retries.max_attempts.is_some();
        let (is_single_record, has_written) = (attempt.first == attempt.last, self.last_success > 0);
        if fault == FaultKind::Outage
            && phase == TransactionPhase::Disconnected
            && is_single_record
            && history.rules_out_outage()
        {
            fault = FaultKind::TooLarge;
            reason = NackReason::from_message(format!("{CONNECTION_LOST_MESSAGE}: {reason}"));
        }
        let trial = match choose_recovery(
            fault,
            RecoveryContext { is_single_record, history, has_written, has_max_attempts },
        ) {
            RecoveryAction::HalveOrCountAttempt => {
                let nack = if fault == FaultKind::Panicked { Nack::Panicked } else { Nack::Retry(None) };
                return HandlerResponse::Failed(FailureClass::Nack(nack), reason);
            }
            RecoveryAction::Reject => {
                shard.clear_sink_denied();
                let mut rejected = BatchFailures::none();
                (0..items).for_each(|part| rejected.reject(part, &reason));
                return rejected.into();
            }
            RecoveryAction::RetryNow => {
                shard.on_call_failure(&reason);
                return HandlerResponse::RetryNow;
            }
            RecoveryAction::RetryLater(trial) => trial,
            RecoveryAction::RetryAndAlert(trial) => {
                shard.on_sink_denied(&reason);
                trial
            }
            RecoveryAction::Rewind => {
                tracing::warn!(
                    stream = %shard.stream(), shard = %shard.id(), %reason,
                    "the shard is claimed again"
                );
                shard.on_call_failure(&reason);
                shard.rewind();
                None
            }
            RecoveryAction::Abort => {
                self.abort(shard, KinesisError::invalid("sink", reason.redacted()));
                None
            }
        };
        HandlerResponse::Settle(BatchFailures::unavailable(&reason), trial)
    }

    fn log_advice_once(&mut self, shard: &ShardHandle, fault: FaultKind, reason: &NackReason) {
        let message = match fault {
            FaultKind::Conflict => {
                "transactions conflict, so the sink writes fewer shards and rows at once: sort the rows of each \
                 statement by key, or set max_connections(1)"
            }
            FaultKind::RepeatedKey => {
                "a statement meets several rows where it expects one, so the sink halves its batches: give an upsert \
                 each key once, as with DISTINCT ON"
            }
            _ => return,
        };
        if !self.logged_faults.contains(&fault) {
            self.logged_faults.push(fault);
            tracing::warn!(stream = %shard.stream(), error = %escape(&reason.redacted()), "{message}");
        }
    }

    /// Fails the shard's subscription with `error`, and prevents further transactions. `write_all` returns the first
    /// such error.
    fn abort(&mut self, shard: &ShardHandle, error: KinesisError) {
        shard.fail(error.clone());
        self.fatal_error.get_or_insert(error);
    }
}

/// Writes the items until their stream ends, calling `transact` for each batch. Batches are limited to `batch_size`
/// items, and up to `max_shards` shards are written concurrently. `transact` limits the user's function to `timeout`.
pub(crate) async fn write_all<T, E, Fut>(
    items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
    sink_handle: &BuiltInSink,
    (batch_size, max_shards): (usize, usize),
    timeout: Duration,
    mut transact: impl FnMut(BatchWrite<T>) -> Fut + Send,
) -> Result<(), E>
where
    T: Send + Sync,
    E: From<KinesisError> + Send,
    Fut: Future<Output = Result<(), FailedWrite>>,
{
    let state = &Mutex::new(WriteLoopState::new(WriteLimits { max_shards, max_items: batch_size }));
    let limits = Arc::clone(&lock(state).limits);
    let handler = move |batch: Arc<Batch<T>>| {
        let (items, is_trial) = (batch.len(), batch.is_trial);
        let started = lock(state).start_write(batch, sink_handle);
        let (shard, position, attempt, transaction) = match started {
            Ok((write, attempt)) => (write.shard.clone(), write.position.clone(), attempt, transact(write)),
            Err(call_result) => return std::future::ready(HandlerResponse::from(call_result)).left_future(),
        };
        let call_result = move |outcome: Result<(), FailedWrite>| match outcome {
            Ok(()) => {
                lock(state).on_success(&shard, &attempt, (!is_trial).then_some(position));
                HandlerResponse::from(BatchFailures::none())
            }
            Err(failure) if !is_trial => lock(state).on_failure(&shard, &attempt, items, failure),
            Err(FailedWrite { failure, .. }) if failure.fault.may_be_row_error() => {
                HandlerResponse::Failed(FailureClass::Nack(Nack::Retry(None)), failure.reason())
            }
            Err(FailedWrite { failure, .. }) => BatchFailures::unavailable(failure.reason()).into(),
        };
        transaction.map(call_result).right_future()
    };
    let written = items.batches(batch_size)?.process_for_builtin_sink(limits, timeout, handler).await;
    let fatal_error = lock(state).fatal_error.take();
    fatal_error.map_or(written, |error| Err(error.into()))
}
