//! Records that are not delivered again, and checkpoints that are lost.

use std::collections::BTreeSet;

use super::{Oracle, RecordRef, record_ref};
use crate::types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId};

impl Oracle {
    /// Notes that the unread records of the closed shards have expired. Returns all closed shards.
    pub(crate) fn expire_closed_shards(&mut self) -> Vec<String> {
        for model in self.models.values_mut().filter(|model| model.closed && !model.ended) {
            for index in model.delivered..model.records.len() {
                self.keys[model.records[index].key].delivered += 1;
                model.settle(index);
            }
            model.covered = model.records.len();
            // No instance can know of a shard without a row.
            model.ended = model.epochs.is_empty();
            model.reported_gone_by = (!model.ended).then(BTreeSet::new);
        }
        self.models.iter().filter(|(_, model)| model.closed).map(|(shard, _)| shard.clone()).collect()
    }

    /// Notes that an instance reported a shard as gone (H6).
    pub(crate) fn shard_gone(&mut self, by: &str, shard: &ShardId) {
        let reporters = self.models.get_mut(shard.as_str()).unwrap().reported_gone_by.as_mut();
        if !reporters.is_some_and(|reporters| reporters.insert(by.to_owned())) {
            self.violations.push(format!("{by} reports {shard} as gone, wrongly or again"));
        }
    }

    /// Checks that each lost shard was reported, and allows no further report.
    pub(crate) fn close_reports_of_gone_shards(&mut self) {
        for (shard, model) in &mut self.models {
            assert_ne!(model.reported_gone_by.take(), Some(BTreeSet::new()), "nobody has reported {shard} as gone");
        }
    }

    /// Notes that a record became a dead letter. Its writer does not know it yet.
    pub(crate) fn is_dead_letter(&mut self, record: &RecordRef) {
        self.spent(record);
        let (shard, index) = record;
        for term in self.models.get_mut(shard).unwrap().epochs.values_mut() {
            term.unanswered.insert(*index);
        }
    }

    /// Notes that the writer of a dead letter knows that it is stored.
    pub(crate) fn dead_letter_is_answered(&mut self, (shard, index): &RecordRef) {
        for term in self.models.get_mut(shard).unwrap().epochs.values_mut() {
            term.unanswered.remove(index);
        }
    }

    /// Notes that a record became a dead letter.
    fn spent(&mut self, (shard, index): &RecordRef) {
        self.log.push(format!("{shard}{index} is spent at {} ms", self.clock.millis()));
        let max = self.max_attempts;
        let model = self.models.get_mut(shard).unwrap();
        let mut was_given_back = false;
        for term in model.epochs.values_mut() {
            if term.open.get(index).is_some_and(|open| open.may_be_spent(max)) {
                term.open.remove(index);
                was_given_back = true;
            }
        }
        // A response that was lost makes a second dead letter.
        if !was_given_back && !model.settled.contains(index) {
            self.violations.push(format!("{shard}{index} is spent, and has not failed {max:?} times outside outages"));
        }
        model.settle(*index);
    }

    /// Notes that a subscription has yielded a record in an error, which leaves the record unsettled.
    pub(crate) fn left_unsettled(&mut self, by: &str, (shard, index): &RecordRef) {
        self.note(&format!("{by} yields {shard}{index} in an error"));
        self.stalled_owners.insert(by.to_owned());
        let mut attempts = self.models[shard].epochs.values().filter_map(|term| term.open.get(index));
        if !attempts.any(|open| open.may_be_spent(self.max_attempts)) {
            self.violations.push(format!("{shard}{index} is given up before its last attempt has failed"));
        }
    }

    /// Notes that an instance reported a checkpoint as lost (H7).
    ///
    /// It may die before it has stored where reading went on. Then the next one reports the loss again.
    pub(crate) fn checkpoint_lost(&mut self, by: &str, shard: &ShardId, number: &str) {
        let (shard, index) = record_ref(shard, &ExtendedSequenceNumber::new(number, 0));
        let what = format!("{by} reports the checkpoint {shard}{index} as lost at {} ms", self.clock.millis());
        let model = self.models.get_mut(&shard).unwrap();
        if index >= model.trimmed {
            self.violations.push(format!("{what}, and the service keeps the record"));
        }
        let leases = model.epochs.values().filter(|term| term.owner == by).count();
        let reports = model.lost.entry((by.to_owned(), index)).or_default();
        *reports += 1;
        if *reports > leases {
            self.violations.push(format!("{what}, {reports} times under {leases} leases"));
        }
        self.log.push(what);
    }
}
