//! The trials of a sink of the library (B3, Z6): it writes a later record and rolls it back. A success shows that the
//! sink works, while order forbids it to store anything behind the record that fails.

use crate::{
    adapters::batches::batch::Batch,
    delivery::step::{Buffered, RecordKey},
};

/// How many records get a [`Trial::Last`] after one failure. In an outage each of them is a call in vain.
const MOST_TRIALS: usize = 5;

/// Which of the waiting records get a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trial {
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
pub(super) enum TrialEnd {
    Succeeded,
    Refused,
    /// The sink was unavailable, which says nothing of the record.
    Void,
}

/// The parts of a batch that wait. The next one is the last.
type Rest<T> = [Buffered<Batch<T>>];

/// Which record of one batch gets the next trial.
#[derive(Debug, Default)]
pub(super) struct Trials {
    /// What the last failure has asked for.
    asked: Option<Trial>,
    is_due: bool,
    /// With [`Trial::Each`]: the records up to this one have failed their trials.
    refused_upto: Option<RecordKey>,
    /// With [`Trial::Last`]: the records that have failed their trials since the last failure.
    refused: Vec<RecordKey>,
    /// A trial is due, and none of the waiting records can get it.
    lacks_record: bool,
    /// Where the record of the running trial belongs: the part, counted from the next one, and the index in it.
    place: (usize, usize),
}

impl Trials {
    /// Notes what a call has asked for.
    pub(super) fn ask(&mut self, trial: Option<Trial>) {
        *self = Self { asked: trial, is_due: trial.is_some(), refused_upto: self.refused_upto, ..Self::default() };
    }

    /// Whether the record that failed waits out its pause although more records have joined.
    pub(super) fn keeps_pause(&self) -> bool {
        self.asked == Some(Trial::Last)
    }

    /// Whether more records should join this many that wait, if a batch holds `most`.
    pub(super) fn wants_records(&self, waiting: usize, most: usize) -> bool {
        match self.asked {
            None => false,
            Some(Trial::Last) => self.lacks_record || !self.refused.is_empty() && waiting < most,
            Some(Trial::Newest | Trial::Each) => waiting < most,
        }
    }

    /// Takes the record for the next trial out, if one is due.
    pub(super) fn take<T>(&mut self, rest: &mut Rest<T>) -> Option<Batch<T>> {
        let asked = self.asked.filter(|_| self.is_due)?;
        let parts = rest.iter().rev().enumerate();
        let mut records =
            parts.flat_map(|(depth, part)| part.records.deliveries.iter().map(move |record| (depth, record.handle())));
        let chosen = match asked {
            Trial::Last | Trial::Newest => records.rfind(|(_, shard)| !self.refused.contains(&shard.key())),
            Trial::Each => records.find(|(_, shard)| self.refused_upto.is_none_or(|last| last.precedes(&shard.key()))),
        };
        self.lacks_record = chosen.is_none();
        let (depth, shard) = chosen?;
        if !shard.assignment().allows_delivery() || shard.is_suspended() {
            return None;
        }
        let key = shard.key();
        let part = &mut rest[rest.len() - 1 - depth].records.deliveries;
        let from = part.iter().position(|record| record.handle().key() == key)?;
        let len = part[from..].iter().take_while(|record| record.handle().key() == key).count();
        self.place = (depth, from);
        let mut trial = Batch::of(part.drain(from..from + len).collect());
        trial.is_trial = true;
        Some(trial)
    }

    /// Puts the record of a trial back.
    pub(super) fn end<T>(&mut self, trial: Batch<T>, end: TrialEnd, rest: &mut Rest<T>) {
        let key = trial.deliveries.first().map(|record| record.handle().key());
        let refused = if end == TrialEnd::Refused { key } else { None };
        self.is_due = match (self.asked, refused) {
            (Some(Trial::Each), Some(_)) => {
                self.refused_upto = refused;
                true
            }
            (Some(Trial::Last), Some(record)) => {
                self.refused.push(record);
                self.refused.len() < MOST_TRIALS
            }
            _ => false,
        };
        let (depth, at) = self.place;
        rest[rest.len() - 1 - depth].records.deliveries.splice(at..at, trial);
    }
}
