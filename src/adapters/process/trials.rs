//! The trials of a sink of the library (B3, Z6): it writes a later record and rolls it back. A success shows that the
//! sink works, while order forbids it to store anything behind the record that fails.

use crate::{
    adapters::batches::batch::Batch,
    delivery::step::{Buffered, RecordKey},
};

/// How many records get a [`TrialStrategy::Last`] after one failure. In an outage each of them is a call in vain.
const MAX_TRIALS_PER_FAILURE: usize = 5;

/// Which of the waiting records get a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrialStrategy {
    /// The last record, which is the farthest from a run of poison records. If it is refused too, more records are
    /// collected, and the last one that is not refused follows.
    Last,
    /// Only the last record, and meanwhile more records are collected.
    Newest,
    /// Each record that has not failed a trial yet, until one succeeds. Meanwhile more records are collected.
    Each,
}

/// How a trial has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrialOutcome {
    Succeeded,
    Refused,
    /// The sink was unavailable, which says nothing of the record.
    Inconclusive,
}

/// The parts of a batch that wait. The next one is the last.
type SubBatchQueue<T> = [Buffered<Batch<T>>];

/// Which record of one batch gets the next trial.
#[derive(Debug, Default)]
pub(super) struct TrialScheduler {
    /// What the last failure has asked for.
    strategy: Option<TrialStrategy>,
    is_due: bool,
    /// With [`TrialStrategy::Each`]: the records up to this one have failed their trials.
    refused_upto: Option<RecordKey>,
    /// With [`TrialStrategy::Last`]: the records that have failed their trials since the last failure.
    refused: Vec<RecordKey>,
    /// A trial is due, and none of the waiting records can get it.
    lacks_record: bool,
    /// Where the record of the running trial belongs: the part, counted from the next one, and the index in it.
    origin: (usize, usize),
}

impl TrialScheduler {
    /// Notes what a call has asked for.
    pub(super) fn request(&mut self, strategy: Option<TrialStrategy>) {
        *self = Self { strategy, is_due: strategy.is_some(), refused_upto: self.refused_upto, ..Self::default() };
    }

    /// Whether the record that failed waits out its pause although more records have joined.
    pub(super) fn keeps_retry_delay(&self) -> bool {
        self.strategy == Some(TrialStrategy::Last)
    }

    /// Whether more records should join this many that wait, if a batch holds `most`.
    pub(super) fn wants_records(&self, waiting: usize, max_items: usize) -> bool {
        match self.strategy {
            None => false,
            Some(TrialStrategy::Last) => self.lacks_record || !self.refused.is_empty() && waiting < max_items,
            Some(TrialStrategy::Newest | TrialStrategy::Each) => waiting < max_items,
        }
    }

    /// Takes the record for the next trial out, if one is due.
    pub(super) fn take_next<T>(&mut self, queued: &mut SubBatchQueue<T>) -> Option<Batch<T>> {
        let strategy = self.strategy.filter(|_| self.is_due)?;
        let sub_batches = queued.iter().rev().enumerate();
        let mut records = sub_batches.flat_map(|(depth, sub_batch)| {
            sub_batch.records.deliveries.iter().map(move |record| (depth, record.handle()))
        });
        let chosen = match strategy {
            TrialStrategy::Last | TrialStrategy::Newest => {
                records.rfind(|(_, shard)| !self.refused.contains(&shard.key()))
            }
            TrialStrategy::Each => {
                records.find(|(_, shard)| self.refused_upto.is_none_or(|last| last.precedes(&shard.key())))
            }
        };
        self.lacks_record = chosen.is_none();
        let (depth, shard) = chosen?;
        if !shard.assignment().allows_delivery() || shard.is_suspended() {
            return None;
        }
        let key = shard.key();
        let sub_batch = &mut queued[queued.len() - 1 - depth].records.deliveries;
        let from = sub_batch.iter().position(|record| record.handle().key() == key)?;
        let len = sub_batch[from..].iter().take_while(|record| record.handle().key() == key).count();
        self.origin = (depth, from);
        let mut trial = Batch::from_deliveries(sub_batch.drain(from..from + len).collect());
        trial.is_trial = true;
        Some(trial)
    }

    /// Puts the record of a trial back.
    pub(super) fn finish<T>(&mut self, trial: Batch<T>, outcome: TrialOutcome, queued: &mut SubBatchQueue<T>) {
        let key = trial.deliveries.first().map(|record| record.handle().key());
        let refused = if outcome == TrialOutcome::Refused { key } else { None };
        self.is_due = match (self.strategy, refused) {
            (Some(TrialStrategy::Each), Some(_)) => {
                self.refused_upto = refused;
                true
            }
            (Some(TrialStrategy::Last), Some(record)) => {
                self.refused.push(record);
                self.refused.len() < MAX_TRIALS_PER_FAILURE
            }
            _ => false,
        };
        let (depth, index) = self.origin;
        queued[queued.len() - 1 - depth].records.deliveries.splice(index..index, trial);
    }
}
