//! Schedules the trials of a built-in sink (Z6).
//!
//! In a trial, the sink writes a later record and rolls the write back. A success shows that the sink works, even
//! though it must not store any record that comes after the failing record.

use super::item_queue::ItemQueue;
use crate::{
    adapters::batches::batch::Batch,
    delivery::{Delivery, step::RecordKey},
};

/// The maximum number of [`TrialStrategy::BackwardFromLast`] trials after one failure. During an outage, each trial is
/// a wasted call.
const MAX_TRIALS_PER_FAILURE: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrialStrategy {
    /// Try the last record, which is the farthest from a run of poison records. If that is refused too, collect more
    /// records, and try the last record that has not been refused.
    BackwardFromLast,
    /// Try only the last record, and collect more records meanwhile.
    LastOnly,
    /// Try each record that has not failed a trial yet, until a trial succeeds. Collect more records meanwhile.
    Each,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialOutcome {
    Succeeded,
    /// The sink did not accept the trial's record either, for any reason other than being unavailable.
    RecordFailed,
    /// The sink was unavailable, which reveals nothing about the record.
    Inconclusive,
}

/// Chooses which record of a batch gets the next trial.
#[derive(Debug, Default)]
pub(super) struct TrialScheduler {
    /// The strategy that was requested after the last failure.
    strategy: Option<TrialStrategy>,
    is_due: bool,
    /// With [`TrialStrategy::Each`]: all records up to and including this record have failed their trials.
    refused_upto: Option<RecordKey>,
    /// With [`TrialStrategy::BackwardFromLast`]: the records that have failed their trials since the last failure.
    refused: Vec<RecordKey>,
    /// Whether a trial is due, but no queued record is eligible for it.
    lacks_record: bool,
    /// The index in the queue at which to put back the record of the running trial.
    origin: usize,
}

impl TrialScheduler {
    /// Starts a new round of trials with this strategy, or cancels the trials if it is `None`. The progress of
    /// [`TrialStrategy::Each`] is kept.
    pub(super) fn request(&mut self, strategy: Option<TrialStrategy>) {
        *self = Self { strategy, is_due: strategy.is_some(), refused_upto: self.refused_upto, ..Self::default() };
    }

    /// Returns whether the failed record still waits for the rest of its backoff after more records have been appended.
    pub(super) fn keeps_retry_delay(&self) -> bool {
        self.strategy == Some(TrialStrategy::BackwardFromLast)
    }

    /// Returns whether the shard's next batch should be appended to provide records for trials. `waiting` is the number
    /// of queued items, and `max_items` is the maximum size of a call. A trial needs a record that comes after the
    /// failing record, and the current batch may have too few.
    pub(super) fn wants_records(&self, waiting: usize, max_items: usize) -> bool {
        match self.strategy {
            None => false,
            Some(TrialStrategy::BackwardFromLast) => {
                self.lacks_record || !self.refused.is_empty() && waiting < max_items
            }
            Some(TrialStrategy::LastOnly | TrialStrategy::Each) => waiting < max_items,
        }
    }

    /// Removes the record for the next trial from `queued`, with all its adjacent parts, and returns it as a trial
    /// batch. Returns `None` if no trial is due, no record is eligible, or the shard is leaving or suspended.
    pub(super) fn take_next<T>(&mut self, queued: &mut ItemQueue<T>) -> Option<Batch<T>> {
        let strategy = self.strategy.filter(|_| self.is_due)?;
        let mut records = queued.items().iter().map(Delivery::handle);
        let chosen = match strategy {
            TrialStrategy::BackwardFromLast | TrialStrategy::LastOnly => {
                records.rfind(|shard| !self.refused.contains(&shard.key()))
            }
            TrialStrategy::Each => {
                records.find(|shard| self.refused_upto.is_none_or(|last| last.precedes(&shard.key())))
            }
        };
        self.lacks_record = chosen.is_none();
        let shard = chosen?;
        if !shard.assignment().allows_delivery() || shard.is_suspended() {
            return None;
        }
        let key = shard.key();
        let items = queued.items_mut();
        let from = items.iter().position(|record| record.handle().key() == key)?;
        let len = items.range(from..).take_while(|record| record.handle().key() == key).count();
        self.origin = from;
        let mut trial = Batch::from_deliveries(items.drain(from..from + len).collect());
        trial.is_trial = true;
        Some(trial)
    }

    /// Puts the record of a finished trial back into `queued`, and decides from the outcome whether another trial is
    /// due. After a trial whose record failed too, `TrialStrategy::Each` moves on to the next record, and
    /// `TrialStrategy::BackwardFromLast` tries another record, up to `MAX_TRIALS_PER_FAILURE` trials in total. Any
    /// other outcome ends the round.
    pub(super) fn finish<T>(&mut self, trial: Batch<T>, outcome: TrialOutcome, queued: &mut ItemQueue<T>) {
        let key = trial.deliveries.first().map(|record| record.handle().key());
        let refused = if outcome == TrialOutcome::RecordFailed { key } else { None };
        self.is_due = match (self.strategy, refused) {
            (Some(TrialStrategy::Each), Some(_)) => {
                self.refused_upto = refused;
                true
            }
            (Some(TrialStrategy::BackwardFromLast), Some(record)) => {
                self.refused.push(record);
                self.refused.len() < MAX_TRIALS_PER_FAILURE
            }
            _ => false,
        };
        let items = queued.items_mut();
        let mut later = items.split_off(self.origin.min(items.len()));
        items.extend(trial);
        items.append(&mut later);
    }
}
