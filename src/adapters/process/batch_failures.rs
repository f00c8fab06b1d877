//! What a handler says of a batch, and what follows from it: values and a pure decision.

use std::{collections::BTreeMap, fmt::Display, time::Duration};

use super::trials::{TrialOutcome, TrialStrategy};
use crate::{
    adapters::calls::handler_error::{FailureClass, classify_by_display},
    config::redelivery::NackReason,
    delivery::step::Nack,
};

/// The records of a batch that a handler could not process: the answer of the handler of
/// [`process`](crate::Batches::process) or [`process_chunks`](crate::TryChunksTimeout::process_chunks). It names
/// records by their index in the batch; all others are done.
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
    /// What becomes of all records.
    all: Option<BatchItemOutcome>,
    by_index: BTreeMap<usize, BatchItemOutcome>,
}

/// The answer to one call. A handler of the user's gives only [`BatchFailures`]; a sink of the library can say more.
#[derive(Clone, Debug)]
pub(crate) enum HandlerResponse {
    /// Settle the records like this. These trials precede the retry.
    Settle(BatchFailures, Option<TrialStrategy>),
    /// The same records get another call at once.
    RetryNow,
    /// The whole call has failed, as with an error that has this meaning.
    Failed(FailureClass, NackReason),
}

impl HandlerResponse {
    /// Whether the answer names items by their index.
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

/// What becomes of one record of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchItemOutcome {
    Done,
    Failed(Nack, NackReason),
    /// The next call follows after this time at the earliest.
    Overloaded(NackReason, Duration),
}

impl BatchItemOutcome {
    fn failed(nack: Nack, reason: impl Display) -> Self {
        Self::Failed(nack, NackReason::from_message(reason))
    }
}

/// What follows from the answer of a handler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum BatchAction {
    /// Settle the records like this.
    Settle(Vec<BatchItemOutcome>),
    /// Call the handler with this many records, and then with the rest, because of this error.
    Halve(usize, NackReason),
    /// Call the handler with these records again. The call was no attempt.
    RetryNow,
}

impl BatchAction {
    /// Whether a record is done.
    pub(super) fn has_succeeded(&self) -> bool {
        matches!(self, Self::Settle(item_outcomes) if item_outcomes.contains(&BatchItemOutcome::Done))
    }

    /// What the handler's answer means for a trial.
    pub(super) fn trial_outcome(&self) -> TrialOutcome {
        match self {
            _ if self.has_succeeded() => TrialOutcome::Succeeded,
            Self::Settle(item_outcomes)
                if matches!(item_outcomes[..], [BatchItemOutcome::Failed(Nack::Unavailable, _), ..]) =>
            {
                TrialOutcome::Inconclusive
            }
            _ => TrialOutcome::Refused,
        }
    }

    /// Whether the sink has refused a record for overload.
    pub(super) fn is_overloaded(&self) -> bool {
        matches!(self, Self::Settle(item_outcomes) if item_outcomes.iter().any(|outcome| matches!(outcome, BatchItemOutcome::Overloaded(..))))
    }

    /// Whether a record is rejected.
    pub(super) fn has_rejected(&self) -> bool {
        matches!(self, Self::Settle(item_outcomes) if item_outcomes.iter().any(|outcome| matches!(outcome, BatchItemOutcome::Failed(Nack::Reject, _))))
    }

    /// Whether a record is not done.
    pub(super) fn has_failed(&self) -> bool {
        !matches!(self, Self::Settle(item_outcomes) if item_outcomes.iter().all(|outcome| *outcome == BatchItemOutcome::Done))
    }
}

impl BatchFailures {
    /// All records are done.
    pub fn none() -> Self {
        Self::default()
    }

    /// No record is done, and no smaller batch would help. All records are nacked for this reason and spend an attempt,
    /// as with [`Batch::nack_because`](crate::Batch::nack_because). For an outage, see
    /// [`unavailable`](Self::unavailable).
    pub fn all(reason: impl Display) -> Self {
        Self { all: Some(BatchItemOutcome::failed(Nack::Retry(None), reason)), ..Self::none() }
    }

    /// No record is done, because the sink is unavailable. All records are nacked without spending an attempt, and
    /// delivery pauses, as [`Delivery::unavailable`](crate::Delivery::unavailable) says.
    pub fn unavailable(reason: impl Display) -> Self {
        Self { all: Some(BatchItemOutcome::failed(Nack::Unavailable, reason)), ..Self::none() }
    }

    /// The record at this index failed and is nacked, as [`Delivery::nack_because`](crate::Delivery::nack_because)
    /// does. That spends an attempt, so use [`overloaded`](Self::overloaded) if the sink is merely at its limit.
    pub fn retry(&mut self, index: usize, reason: impl Display) {
        self.by_index.insert(index, BatchItemOutcome::failed(Nack::Retry(None), reason));
    }

    /// The record at this index is rejected, as [`Delivery::reject`](crate::Delivery::reject) does.
    pub fn reject(&mut self, index: usize, reason: impl Display) {
        self.by_index.insert(index, BatchItemOutcome::failed(Nack::Reject, reason));
    }

    /// The sink works, but has refused the item at this index because it exceeds a limit, as with the HTTP status 429.
    /// No attempt is spent, and the refusal counts neither towards an outage nor against the record.
    ///
    /// The handler gets the refused items again before any later batch of their shard, after a pause of up to 0.1 s,
    /// which doubles up to 4 s while nothing is accepted. Meanwhile the batch counts among the `n` calls, which slows
    /// the consumer down to the limit. A batch that keeps being refused goes on in smaller calls, since it may exceed
    /// the burst of the sink.
    ///
    /// Later items that the sink has accepted in the same call overtake a refused one. Where order matters, name those
    /// too. [`HandlerError::overloaded`](crate::HandlerError::overloaded) says what ends the wait.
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

    /// What becomes of each of this many records. An index outside of the batch makes every index doubtful, so then all
    /// records are nacked.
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

/// What is known of the records of a call.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SubBatchInfo {
    pub(super) len: usize,
    pub(super) has_dead_letters: bool,
    pub(super) halves_if_unavailable: bool,
}

/// What follows from the answer to a call (A8). `may_cut` says whether a half may begin at an index.
pub(super) fn decide_batch_action(
    SubBatchInfo { len, has_dead_letters, halves_if_unavailable }: SubBatchInfo,
    result: Result<HandlerResponse, impl Display>,
    can_split_at: impl Fn(usize) -> bool,
) -> BatchAction {
    let (class, reason) = match result {
        Ok(HandlerResponse::Settle(failures, _)) => return BatchAction::Settle(failures.into_outcomes(len)),
        Ok(HandlerResponse::RetryNow) => return BatchAction::RetryNow,
        Ok(HandlerResponse::Failed(class, reason)) => (class, reason),
        Err(error) => classify_by_display(error),
    };
    let split_index = (1..len).filter(|index| can_split_at(*index)).min_by_key(|index| index.abs_diff(len.div_ceil(2)));
    match (class.downgrade_lossy_reject(has_dead_letters), split_index) {
        (FailureClass::Overloaded(retry_after), _) => {
            BatchAction::Settle(vec![BatchItemOutcome::Overloaded(reason, retry_after); len])
        }
        // A batch that is too large for the sink, or one of its records, can look like an outage for ever.
        (FailureClass::Nack(nack), Some(first_half_len)) if nack != Nack::Unavailable || halves_if_unavailable => {
            BatchAction::Halve(first_half_len, reason)
        }
        (FailureClass::Nack(nack), _) => BatchAction::Settle(vec![BatchItemOutcome::Failed(nack, reason); len]),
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
    /// The records at these indices are nacked without a reason.
    fn from_iter<I: IntoIterator<Item = usize>>(failed: I) -> Self {
        let by_index = failed.into_iter().map(|index| (index, NACKED)).collect();
        Self { by_index, ..Self::none() }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, ops::Range};

    use proptest::prelude::*;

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
            (2, Err("poison"), BatchAction::Halve(1, NackReason::from_message("poison"))),
            (5, Err("poison"), BatchAction::Halve(3, NackReason::from_message("poison"))),
            (0, Err("poison"), settled(Vec::new())),
        ];
        for (len, answer, expected) in table {
            assert_eq!(
                decide_batch_action(part(len), answer.clone().map(HandlerResponse::from), |_| true),
                expected,
                "{len}, {answer:?}"
            );
        }
        assert_eq!(
            decide_batch_action(part(9), Err("poison"), |at| at == 1 || at == 7),
            BatchAction::Halve(7, NackReason::from_message("poison"))
        );
        assert_eq!(decide_batch_action(part(2), Err("poison"), |_| false), settled(vec![retry("poison"); 2]));
        for (has_dead_letters, nack) in [(true, Nack::Reject), (false, Nack::Retry(None))] {
            let then = decide_batch_action(
                SubBatchInfo { has_dead_letters, ..part(1) },
                Err(crate::HandlerError::reject("poison")),
                |_| true,
            );
            assert_eq!(
                then,
                settled(vec![BatchItemOutcome::Failed(nack, NackReason::from_message("rejected: poison"))])
            );
        }
        for halves_if_unavailable in [false, true] {
            let then = decide_batch_action(
                SubBatchInfo { halves_if_unavailable, ..part(2) },
                Err(crate::HandlerError::unavailable("down")),
                |_| true,
            );
            assert_eq!(matches!(then, BatchAction::Halve(..)), halves_if_unavailable);
        }
    }

    fn part(len: usize) -> SubBatchInfo {
        SubBatchInfo { len, ..SubBatchInfo::default() }
    }

    /// Which ranges of a batch a handler is called with, if it fails whenever one of the poison records is in it, and
    /// which records then stand alone.
    fn calls(batch: Range<usize>, poison: &BTreeSet<usize>) -> (Vec<Range<usize>>, BTreeSet<usize>) {
        let (mut left, mut calls, mut alone) = (vec![batch], Vec::new(), BTreeSet::new());
        while let Some(range) = left.pop() {
            calls.push(range.clone());
            let answer = if poison.range(range.clone()).next().is_some() { Err("poison") } else { Ok(().into()) };
            match decide_batch_action(part(range.len()), answer, |_| true) {
                BatchAction::Halve(first, _) => {
                    left.extend([range.start + first..range.end, range.start..range.start + first]);
                }
                BatchAction::Settle(ends) if ends.contains(&BatchItemOutcome::Done) => {}
                BatchAction::Settle(_) | BatchAction::RetryNow => alone.extend(range),
            }
        }
        (calls, alone)
    }

    // A8
    #[test]
    fn one_poison_record_costs_two_calls_for_each_halving() {
        let (calls, alone) = calls(0..8, &BTreeSet::from([5]));
        assert_eq!(calls, [0..8, 0..4, 4..8, 4..6, 4..5, 5..6, 6..8]);
        assert_eq!(alone, BTreeSet::from([5]));
    }

    proptest! {
        // A8
        #[test]
        fn exactly_the_poison_records_stand_alone_and_every_record_is_called_in_order(
            len in 1..200_usize,
            poison in prop::collection::btree_set(0..200_usize, 0..8),
        ) {
            let poison: BTreeSet<usize> = poison.into_iter().filter(|index| *index < len).collect();
            let (calls, alone) = calls(0..len, &poison);
            prop_assert_eq!(&alone, &poison);
            let ended = |call: &&Range<usize>| call.len() == 1 || poison.range((*call).clone()).next().is_none();
            let handled: Vec<usize> = calls.iter().filter(ended).cloned().flatten().collect();
            prop_assert_eq!(handled, (0..len).collect::<Vec<_>>());
            let depth = len.next_power_of_two().ilog2() as usize;
            prop_assert!(calls.len() <= 1 + 2 * depth * poison.len());
        }
    }
}
