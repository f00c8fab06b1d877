//! A sink that is down or refuses bad records, and the attempts that this may cost (A7, B3).

use std::{collections::BTreeMap, sync::Arc};

use super::{
    super::{
        attempts::{CertainAttempts, ENDS_BEFORE_SEARCH, PossibleAttempts},
        outages::Checker,
    },
    Oracle, RecordRef,
};

/// A record that is delivered and not settled under one lease.
#[derive(Debug)]
pub(super) struct OpenRecord {
    /// That of its latest delivery.
    pub(super) attempt: u32,
    pub(super) deliveries: u32,
    pub(super) is_given_back: bool,
    checker: Arc<Checker>,
    possible: PossibleAttempts,
    certain: CertainAttempts,
}

impl OpenRecord {
    pub(super) fn new(checker: &Arc<Checker>) -> Self {
        let (possible, certain) = (PossibleAttempts::default(), CertainAttempts::new(checker));
        Self { attempt: 0, deliveries: 0, is_given_back: false, checker: Arc::clone(checker), possible, certain }
    }

    /// Whether it is given back, and may have used all its attempts.
    pub(super) fn may_be_spent(&self, max_attempts: Option<u32>) -> bool {
        self.is_given_back && max_attempts.is_some_and(|max| self.possible.count(&self.checker) >= max)
    }
}

impl Oracle {
    /// Takes the sink down for this many milliseconds.
    pub(crate) fn begin_outage(&mut self, duration: u64) {
        let what = self.outages.begin(duration);
        self.note(&what);
    }

    pub(crate) fn end_faults(&mut self) {
        self.faults_are_over = true;
        self.outages.end();
    }

    pub(crate) fn is_bad(&self, (shard, index): &RecordRef) -> bool {
        self.models[shard].bad.contains(index)
    }

    pub(crate) fn is_settled(&self, (shard, index): &RecordRef) -> bool {
        self.models[shard].settled.contains(index)
    }

    /// How many records each open shard has.
    pub(crate) fn lengths(&self) -> BTreeMap<String, usize> {
        self.open_shards().into_iter().map(|shard| (shard.clone(), self.models[&shard].records.len())).collect()
    }

    /// Notes that the sink refuses the records that were put since the shards had these lengths.
    pub(crate) fn add_bad_since(&mut self, lengths: &BTreeMap<String, usize>) {
        for (shard, before) in lengths {
            let model = self.models.get_mut(shard).unwrap();
            let bad = *before..model.records.len();
            model.bad.extend(bad.clone());
            if !bad.is_empty() {
                self.note(&format!("the records {bad:?} of {shard} are bad"));
            }
        }
    }

    /// Notes that a record is about to be postponed, which uses no attempt.
    pub(crate) fn postponed(&mut self, record: &RecordRef, epoch: u64) {
        if let Some(open) = self.open_record(record, epoch) {
            open.is_given_back = true;
        }
    }

    /// Notes that a record is about to be nacked, and checks that it still had an attempt.
    pub(crate) fn failed(&mut self, record @ (shard, index): &RecordRef, epoch: u64) {
        let Some(open) = self.open_record(record, epoch) else { return };
        open.is_given_back = true;
        open.possible.add(&open.checker);
        let calls = open.certain.add(&open.checker);
        if self.max_attempts.is_some_and(|max| calls > max) {
            self.violation(format!("{shard}{index}, epoch {epoch}: it has {calls} counted calls"));
        }
    }

    /// The same for a drop. That of a first delivery may be a cancellation, so it is never the last attempt (A7).
    pub(crate) fn dropped(&mut self, record: &RecordRef, epoch: u64) {
        let is_first = self.open_record(record, epoch).is_some_and(|open| open.deliveries == 1);
        if is_first && self.max_attempts == Some(1) {
            self.postponed(record, epoch);
        } else {
            self.failed(record, epoch);
        }
    }

    fn open_record(&mut self, (shard, index): &RecordRef, epoch: u64) -> Option<&mut OpenRecord> {
        self.models.get_mut(shard).unwrap().epochs.get_mut(&epoch)?.open.get_mut(index)
    }

    /// Notes that a record is delivered again as the probe of a crash search (A18).
    pub(crate) fn probed(&mut self, record @ (shard, index): &RecordRef, epoch: u64) {
        self.note(&format!("{shard}{index} is a probe under epoch {epoch}"));
        if !self.is_settled(record) || self.is_bad(record) {
            self.violation(format!("{shard}{index}: it is a probe, but was never acknowledged"));
        }
        if !self.models.values().any(|model| model.most_idle_leases >= ENDS_BEFORE_SEARCH) {
            self.violation(format!("{shard}{index}: it is a probe, although no shard keeps crashing"));
        }
    }
}
