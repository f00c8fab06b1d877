//! The result of a batch handler, and the pure function that turns it into an action.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use super::trials::{TrialOutcome, TrialStrategy};
use crate::{
    adapters::calls::handler_error::{FailureClass, classify_error},
    config::redelivery::NackReason,
    delivery::step::Nack,
    error::function::FunctionError,
};

/// The records of a batch that a handler could not process. The handler of [`process`](crate::Batches::process) or
/// [`process_chunks`](crate::adapters::TryChunksTimeout::process_chunks) returns this type.
///
/// Failed records are identified by their index in the batch. All other records are done.
///
/// ```
/// use kinesis_stream::{Batch, BatchFailures};
///
/// /// The service answers with an HTTP status for each row.
/// async fn insert(batch: &Batch) -> std::io::Result<BatchFailures> {
///     # async fn send(rows: Vec<&[u8]>) -> std::io::Result<Vec<u16>> { Ok(Vec::new()) }
///     let statuses = send(batch.payloads().map(|payload| payload.as_ref()).collect()).await?;
///     let mut failures = BatchFailures::none();
///     for index in 0..batch.len() {
///         match statuses.get(index) {
///             Some(200..300) => {}
///             Some(400) => failures.reject(index, "the row is malformed"),
///             Some(429) => failures.overloaded(index, "too many requests"),
///             Some(status) => failures.retry(index, format!("status {status}")),
///             None => failures.retry(index, "the response lacks the row"),
///         }
///     }
///     Ok(failures)
/// }
/// ```
///
/// A `BatchFailures` converts from `()`, which means that all records are done, and from a `Vec` of the indices to
/// retry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use = "the answer of a handler says which records of a batch failed"]
pub struct BatchFailures {
    /// An outcome for all records. If set, it overrides `by_index`.
    all: Option<BatchItemOutcome>,
    by_index: BTreeMap<usize, BatchItemOutcome>,
}

/// The result of one handler call. A user's handler can only return [`BatchFailures`] or an error, while a built-in
/// sink can use all variants.
#[derive(Clone, Debug)]
pub(crate) enum HandlerResponse {
    /// Settle the records as given. If a trial strategy is set, its trials run before the failed records are retried.
    Settle(BatchFailures, Option<TrialStrategy>),
    /// Call the handler again immediately with the same records.
    RetryNow,
    /// The whole call failed, with an error of the given class.
    Failed(FailureClass, NackReason),
}

/// Interprets the result of a user's handler. An error has the meaning that it has in `handle`.
pub(super) fn interpret<R: Into<BatchFailures>, X: FunctionError<Kind>, Kind>(result: Result<R, X>) -> HandlerResponse {
    match result {
        Ok(failures) => HandlerResponse::from(failures),
        Err(error) => {
            let (class, reason) = classify_error(&*error.into_error());
            HandlerResponse::Failed(class, reason)
        }
    }
}

impl HandlerResponse {
    /// Returns whether the response lists individual failed items, as opposed to applying to the whole call.
    pub(super) fn has_per_item_failures(&self) -> bool {
        matches!(self, Self::Settle(failures, _) if failures.all.is_none() && !failures.by_index.is_empty())
    }
}

impl<R: Into<BatchFailures>> From<R> for HandlerResponse {
    fn from(failures: R) -> Self {
        Self::Settle(failures.into(), None)
    }
}

/// A failure for which the handler gave no reason.
const NACKED: BatchItemOutcome = BatchItemOutcome::Failed(Nack::Retry(None), NackReason::Nacked);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchItemOutcome {
    Done,
    Failed(Nack, NackReason),
    /// The sink refused the item as overloaded. The duration is the minimum delay before the next call.
    Overloaded(NackReason, Duration),
}

impl BatchItemOutcome {
    fn failed(nack: Nack, reason: impl Display) -> Self {
        Self::Failed(nack, NackReason::from_message(reason))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchAction {
    /// Settle the records, with one outcome for each item.
    Settle(Vec<BatchItemOutcome>),
    /// Call the handler again with fewer of the records. The reason is the error that caused this.
    Halve(NackReason),
    /// Call the handler again with the same records. The call does not count as an attempt.
    RetryNow,
}

impl BatchAction {
    /// Returns the outcome of each item, or none if the items get another call.
    fn outcomes(&self) -> &[BatchItemOutcome] {
        if let Self::Settle(outcomes) = self { outcomes } else { &[] }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.outcomes().contains(&BatchItemOutcome::Done)
    }

    /// Interprets this action as the outcome of a trial. A success shows that the sink works, and an unavailable sink
    /// is `Inconclusive`. Anything else is `TrialOutcome::RecordFailed`: the record of the trial was not accepted
    /// either.
    pub(super) fn trial_outcome(&self) -> TrialOutcome {
        match self.outcomes() {
            _ if self.has_succeeded() => TrialOutcome::Succeeded,
            [BatchItemOutcome::Failed(Nack::Unavailable, _), ..] => TrialOutcome::Inconclusive,
            _ => TrialOutcome::RecordFailed,
        }
    }

    /// Returns whether the sink refused at least one record as overloaded. If so, and another task still holds a clone
    /// of the batch, the step keeps waiting for that clone, because dropping the refused records would use an attempt.
    pub(super) fn is_overloaded(&self) -> bool {
        self.outcomes().iter().any(|item| matches!(item, BatchItemOutcome::Overloaded(..)))
    }

    /// Returns whether the handler rejected at least one record. A sink that rejects a record is not down, so
    /// `process_chunks` then resets its halving throttle.
    pub(super) fn has_rejected(&self) -> bool {
        self.outcomes().iter().any(|item| matches!(item, BatchItemOutcome::Failed(Nack::Reject, _)))
    }

    /// Returns whether at least one record did not succeed. Under `in_order`, the step then keeps waiting for any clone
    /// of the batch that another task holds, because later records must not start before the failed records are
    /// retried.
    pub(super) fn has_failed(&self) -> bool {
        !matches!(
            self,
            Self::Settle(outcomes) if outcomes.iter().all(|item| *item == BatchItemOutcome::Done)
        )
    }
}

impl BatchFailures {
    /// Reports that all records are done.
    pub fn none() -> Self {
        Self::default()
    }

    /// Reports that all records failed, and that a smaller batch would not help. All records are nacked with this
    /// reason and use an attempt, as with [`Batch::nack_because`](crate::Batch::nack_because). Only a batch with
    /// a record's last attempt is still halved. For an outage, see [`unavailable`](Self::unavailable).
    pub fn all(reason: impl Display) -> Self {
        Self { all: Some(BatchItemOutcome::failed(Nack::Retry(None), reason)), ..Self::none() }
    }

    /// Reports that all records failed because the sink is unavailable. All records are nacked without using an
    /// attempt, and delivery pauses, as with [`Delivery::unavailable`](crate::Delivery::unavailable).
    pub fn unavailable(reason: impl Display) -> Self {
        Self { all: Some(BatchItemOutcome::failed(Nack::Unavailable, reason)), ..Self::none() }
    }

    /// Marks the record at `index` as failed, so that it is nacked as with
    /// [`Delivery::nack_because`](crate::Delivery::nack_because). That uses an attempt, so use
    /// [`overloaded`](Self::overloaded) if the sink is merely at its limit.
    pub fn retry(&mut self, index: usize, reason: impl Display) {
        self.by_index.insert(index, BatchItemOutcome::failed(Nack::Retry(None), reason));
    }

    /// Marks the record at `index` as rejected, as with [`Delivery::reject`](crate::Delivery::reject).
    pub fn reject(&mut self, index: usize, reason: impl Display) {
        self.by_index.insert(index, BatchItemOutcome::failed(Nack::Reject, reason));
    }

    /// Reports that the sink works, but refused the item at `index` because a limit was exceeded, as with an HTTP 429
    /// response. No attempt is used, and the refusal counts neither towards an outage nor against the record.
    ///
    /// The handler is called with the refused items again before any later batch of their shard. The backoff starts at
    /// up to 0.1 s, and doubles up to 4 s while nothing is accepted. Meanwhile the batch counts among the `n` calls,
    /// which slows the consumer down to the sink's limit. A batch that keeps being refused is sent in smaller calls,
    /// since it may exceed the sink's burst capacity.
    ///
    /// Later items that the sink accepted in the same call overtake a refused item. If order matters, mark the later
    /// items as well. See [`HandlerError::overloaded`](crate::HandlerError::overloaded) for what ends the wait.
    ///
    /// ```
    /// use kinesis_stream::{Batch, BatchFailures};
    ///
    /// /// The answer if the sink has refused the whole request.
    /// fn too_many_requests(batch: &Batch) -> BatchFailures {
    ///     let mut failures = BatchFailures::none();
    ///     (0..batch.len()).for_each(|index| failures.overloaded(index, "too many requests"));
    ///     failures
    /// }
    /// ```
    pub fn overloaded(&mut self, index: usize, reason: impl Display) {
        self.by_index.insert(index, BatchItemOutcome::Overloaded(NackReason::from_message(reason), Duration::ZERO));
    }

    /// Returns the outcome of each item in a batch of `len` items. If any index is out of range, none of the indices
    /// can be trusted, so all items are nacked.
    fn into_outcomes(self, len: usize) -> Vec<BatchItemOutcome> {
        if let Some(outcome) = self.all {
            return vec![outcome; len];
        }
        let mut item_outcomes = vec![BatchItemOutcome::Done; len];
        for (index, outcome) in self.by_index {
            let Some(entry) = item_outcomes.get_mut(index) else {
                let reason = format!("the handler named record {index} in a batch of {len}");
                return vec![BatchItemOutcome::failed(Nack::Retry(None), reason); len];
            };
            *entry = outcome;
        }
        item_outcomes
    }
}

/// The facts about a call's records that [`decide_batch_action`] needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SubBatchInfo {
    pub(super) len: usize,
    /// Whether a smaller call is possible. A sink that stores positions needs all parts of a record in one call.
    pub(super) can_halve: bool,
    pub(super) halves_if_unavailable: bool,
    /// Whether some record is given up if the call fails.
    pub(super) has_last_attempt: bool,
}

/// Decides whether to settle, halve or repeat a call, given the handler's result (A8). A failed call that cannot be
/// halved is settled as a failure of all its items.
pub(super) fn decide_batch_action(
    SubBatchInfo { len, can_halve, halves_if_unavailable, has_last_attempt }: SubBatchInfo,
    result: HandlerResponse,
) -> BatchAction {
    let (class, reason) = match result {
        // A last attempt must not fail because of another record.
        HandlerResponse::Settle(
            BatchFailures { all: Some(BatchItemOutcome::Failed(nack @ Nack::Retry(None), reason)), .. },
            _,
        ) if has_last_attempt => (FailureClass::Nack(nack), reason),
        HandlerResponse::Settle(failures, _) => return BatchAction::Settle(failures.into_outcomes(len)),
        HandlerResponse::RetryNow => return BatchAction::RetryNow,
        HandlerResponse::Failed(class, reason) => (class, reason),
    };
    match class {
        FailureClass::Overloaded(retry_after) => {
            BatchAction::Settle(vec![BatchItemOutcome::Overloaded(reason, retry_after); len])
        }
        // Even `unavailable` can lead to halving: a batch or record that is too large for the sink could otherwise look
        // like an outage forever.
        FailureClass::Nack(nack) if can_halve && (nack != Nack::Unavailable || halves_if_unavailable) => {
            BatchAction::Halve(reason)
        }
        FailureClass::Nack(nack) => BatchAction::Settle(vec![BatchItemOutcome::Failed(nack, reason); len]),
    }
}

impl From<()> for BatchFailures {
    fn from((): ()) -> Self {
        Self::none()
    }
}

impl From<Vec<usize>> for BatchFailures {
    fn from(failed: Vec<usize>) -> Self {
        failed.into_iter().collect()
    }
}

impl FromIterator<usize> for BatchFailures {
    /// Marks the records at these indices as failed, so that they are nacked without a reason.
    fn from_iter<I: IntoIterator<Item = usize>>(failed: I) -> Self {
        let by_index = failed.into_iter().map(|index| (index, NACKED)).collect();
        Self { by_index, ..Self::none() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Answer = Result<BatchFailures, &'static str>;

    fn retry(reason: &str) -> BatchItemOutcome {
        BatchItemOutcome::failed(Nack::Retry(None), reason)
    }

    // A8
    #[test]
    fn an_answer_settles_records_and_an_error_halves_the_batch_until_a_record_stands_alone() {
        let mut mixed = BatchFailures::from(vec![0]);
        mixed.retry(1, "busy");
        mixed.reject(2, "no digit");
        let mut twice = BatchFailures::none();
        twice.retry(0, "busy");
        twice.reject(0, "no digit");
        let outside = "the handler named record 2 in a batch of 2";
        let done = BatchItemOutcome::Done;
        let settled = BatchAction::Settle;
        let table: Vec<(usize, Answer, BatchAction)> = vec![
            (3, Ok(().into()), settled(vec![done.clone(); 3])),
            (3, Ok(vec![1].into()), settled(vec![done.clone(), NACKED, done.clone()])),
            (
                4,
                Ok(mixed),
                settled(vec![NACKED, retry("busy"), BatchItemOutcome::failed(Nack::Reject, "no digit"), done]),
            ),
            (1, Ok(twice), settled(vec![BatchItemOutcome::failed(Nack::Reject, "no digit")])),
            (2, Ok(BatchFailures::all("away")), settled(vec![retry("away"); 2])),
            (2, Ok(vec![0, 2].into()), settled(vec![retry(outside); 2])),
            (1, Err("poison"), settled(vec![retry("poison")])),
            (2, Err("poison"), BatchAction::Halve(NackReason::from_message("poison"))),
            (0, Err("poison"), settled(Vec::new())),
        ];
        for (len, answer, expected) in table {
            assert_eq!(decide_batch_action(part(len), interpret(answer.clone())), expected, "{len}, {answer:?}");
        }
        assert_eq!(
            decide_batch_action(SubBatchInfo { can_halve: false, ..part(2) }, interpret(Err::<(), _>("poison"))),
            settled(vec![retry("poison"); 2])
        );
        assert_eq!(
            decide_batch_action(part(1), interpret(Err::<(), _>(crate::HandlerError::reject("poison")))),
            settled(vec![BatchItemOutcome::Failed(Nack::Reject, NackReason::from_message("poison"))])
        );
        for halves_if_unavailable in [false, true] {
            let then = decide_batch_action(
                SubBatchInfo { halves_if_unavailable, ..part(2) },
                interpret(Err::<(), _>(crate::HandlerError::unavailable("down"))),
            );
            assert_eq!(matches!(then, BatchAction::Halve(..)), halves_if_unavailable);
        }
    }

    fn part(len: usize) -> SubBatchInfo {
        SubBatchInfo { len, can_halve: len > 1, ..SubBatchInfo::default() }
    }
}
