//! The `Shard` methods for `AckSet`s: adding a record, settling a set, and rewinding the shard after a nack (A10).

use tokio::time::Instant;

use crate::{
    config::redelivery::NackReason,
    engine::state::{
        progress::{
            stage::SinkId,
            tracker::{CheckpointHold, RecordId},
        },
        shard::{ack_set_retries::FailedAckSet, inner::Shard, leave::LeaveReason},
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
    util::mutex::lock,
};

impl Shard {
    /// Adds a record to the `AckSet` that owns `hold`, and moves the hold if the record is the set's earliest. Returns
    /// `false` if the id is stale or the record is already settled.
    ///
    /// `is_whole` is `false` if the set gets only a part of the record.
    pub(crate) fn join_set(
        &self,
        record_id: RecordId,
        is_whole: bool,
        sink: SinkId,
        hold: &mut Option<CheckpointHold>,
    ) -> bool {
        self.with_lock(|inner| {
            if is_whole {
                inner.tracker.mark_acked(record_id);
            }
            inner.tracker.join_set(record_id, sink, hold)
        })
    }

    /// Releases the hold of a set of `records` records without settling the set. The set was either merged into another
    /// set, or is discarded while its records are still open.
    pub(crate) fn release_hold(&self, hold: CheckpointHold, records: usize) {
        self.settle(&[], |inner, _| inner.tracker.release_hold(hold, records));
    }

    /// Settles an `AckSet` of `records` records, which starts at `hold` and ends at `last`. If the shard has progressed
    /// beyond its earlier failures, also clears those failures.
    pub(crate) fn settle_set(&self, hold: CheckpointHold, last: RecordId, records: usize) {
        let has_moved = self.settle(&[], |inner, _| {
            inner.mark_written(last);
            inner.counts.successes += 1;
            let has_moved =
                inner.tracker.release_hold(hold, records) && inner.tracker.is_settled_through(hold.record_id);
            // A set that is always settled before the other parts of its records never advances the checkpoint itself.
            // So any progress of the watermark in this generation also counts as a recovery.
            let generation = hold.record_id.generation();
            let has_recovered =
                inner.set_retries.has_failed() && inner.tracker.is_settled_through(RecordId::first_in(generation));
            // Another sink's set may end before the record at which the failures started. The shard has not recovered
            // while that record is still the oldest unsettled record.
            let oldest = inner.tracker.oldest_unsettled().map(|(number, _)| number);
            if (has_moved || has_recovered)
                && inner.rewound_generation != Some(generation)
                && !inner.set_retries.last_failed_at_record(oldest)
            {
                inner.clear_past_failures();
            }
            has_moved
        });
        if has_moved {
            *lock(&self.context.pipeline.last_commit) = Some((self.serial, Instant::now()));
        }
    }

    /// Releases the lease, so that the shard is read again from its checkpoint.
    ///
    /// `failure` is the reason if an `AckSet` was nacked. Consecutive failures delay the next reader. Returns `false`
    /// if the generation is already revoked.
    pub(crate) fn rewind(&self, generation: u64, failure: Option<&NackReason>) -> bool {
        let (context, now, mut lasting) = (&self.context, Instant::now(), None);
        let commit = failure.and_then(|_| {
            let mut commit = lock(&context.pipeline.last_commit);
            commit.take_if(|(shard, _)| *shard == self.serial);
            commit.map(|(_, at)| at)
        });
        let is_first = self.with_lock(|inner| {
            let epoch = inner.current_term(generation)?.held.epoch;
            if let Some(acks) = &mut inner.term.as_mut()?.acks {
                acks.freeze(&inner.tracker);
            }
            let is_first = inner.rewound_generation.replace(generation) != inner.rewound_generation;
            if let Some(reason) = failure.filter(|_| is_first) {
                let oldest_unsettled = inner.tracker.oldest_unsettled().map(|(number, _)| number.clone());
                if let Some(number) = oldest_unsettled.clone() {
                    inner.watch.failed_records.on_ack_set_failed(number, reason, epoch, now);
                }
                let set = FailedAckSet { epoch, oldest_unsettled };
                let streak = inner.set_retries.on_failure(set, commit, &context.settings, now);
                lasting = streak.map(|streak| (streak.failures, now - streak.since, reason));
            }
            Some(is_first)
        });
        if is_first != Some(true) {
            return false;
        }
        // The generation is already revoked, so no record is delivered between the locked section above and `leave`.
        self.leave(LeaveReason::ReleaseNow { generation });
        context.events.set_finishing(false);
        if let Some((failures, elapsed, reason)) = lasting {
            self.report_lasting(elapsed, self.sink_error(failures, reason));
        }
        true
    }

    /// Returns whether the shard was rewound. Once the rewound generation has ended, this call also clears the flag.
    /// The stream checks this before it ends a bounded read, because a rewound shard has records to deliver again.
    pub(crate) fn take_rewind(&self) -> bool {
        self.with_lock(|inner| {
            let generation = inner.tracker.generation();
            inner.rewound_generation.take_if(|rewound| *rewound != generation).or(inner.rewound_generation).is_some()
        })
    }

    /// Takes the time at which a new reader may start, if an `AckSet` was nacked since the last call.
    pub(crate) fn take_retry_at(&self) -> Option<Instant> {
        self.with_lock(|inner| inner.set_retries.take_retry_at())
    }

    /// Records that a dead letter was written for the record. Counts it, remembers it so that a rewind does not write
    /// it again, and lets a sink's position be updated past the record sooner.
    pub(crate) fn on_dead_letter_written(&self, record_id: RecordId, record: ExtendedSequenceNumber) {
        self.with_lock(|inner| {
            inner.counts.dead_letters += 1;
            inner.set_retries.on_dead_letter_written(record, inner.tracker.has_sets());
            if let Some(term) = inner.current_term(record_id.generation()) {
                term.on_dead_letter_written(record_id);
            }
        });
    }

    /// Returns whether the record was already written as a dead letter before a nacked `AckSet` rewound the shard.
    pub(crate) fn has_dead_letter(&self, record: &ExtendedSequenceNumber) -> bool {
        self.with_lock(|inner| inner.set_retries.has_dead_letter(record))
    }
}
