//! What one generation has inherited under `remember_acks`, and which mark its row is owed (A17): pure.

use std::collections::BTreeSet;

use crate::{
    lease::QuietMark,
    state::progress::{
        ack_mark::{AckMark, AckMarkContext, AckRun, EncodedAckMark, MAX_FINAL_MARK_BYTES, MAX_MARK_BYTES, encode},
        tracker::{RecordId, Tracker},
    },
};

/// How a shard goes on once its inherited acks are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterDiscard {
    /// Delivery continues with the next record.
    Continue,
    /// Delivery stops, and the shard is read again from its checkpoint.
    Rewind,
}

/// The state from which a mark was written.
#[derive(Clone, Copy, Debug, Default)]
struct AckMarkSnapshot {
    /// See [`Tracker::settled_before_sets`].
    settled: u64,
    truncated: u64,
    /// The lease is released after this write.
    is_final_write: bool,
}

/// The acks after the checkpoint: those that the last owner has listed, and how many the row lists now.
#[derive(Debug, Default)]
pub(crate) struct RememberedAcks {
    /// Empty if there was no mark, or it was discarded.
    pub(crate) inherited: AckMark,
    /// The shard is about to be read again from its checkpoint, so no ack is listed.
    pub(super) is_withdrawn: bool,
    /// The offsets of the records that only an error carries. The checkpoint may pass them, but nobody has acked them.
    pub(crate) error_offsets: BTreeSet<u64>,
    /// The runs at the time of a rewind.
    frozen: Option<Vec<AckRun<'static>>>,
    sent: AckMarkSnapshot,
    stored: AckMarkSnapshot,
}

impl RememberedAcks {
    /// Whether the inherited mark lists this record of the current generation.
    pub(crate) fn is_in_inherited_mark(&self, record_id: RecordId) -> bool {
        record_id < RecordId::new(record_id.generation(), self.inherited.end())
    }

    /// Whether the row lacks settled records. Acks that come after the last write do not delay the release.
    pub(super) fn is_dirty(&self, tracker: &Tracker, is_final_write: bool) -> bool {
        let has_more_capacity = is_final_write && self.stored.truncated > 0;
        !self.stored.is_final_write && (has_more_capacity || tracker.settled_before_sets() != self.stored.settled)
    }

    /// Lists no later ack. The records are superseded, so their acks need not mean that they were written.
    pub(crate) fn freeze(&mut self, tracker: &Tracker) {
        self.frozen = Some(self.runs(tracker).into_iter().map(AckRun::into_owned).collect());
    }

    fn runs<'a>(&mut self, tracker: &'a Tracker) -> Vec<AckRun<'a>> {
        if let Some(frozen) = &self.frozen {
            return frozen.clone();
        }
        let mut runs = tracker.ack_runs().collect::<Vec<_>>();
        runs.extend_from_slice(self.inherited.runs_from(tracker.end_before_sets()));
        self.error_offsets =
            self.error_offsets.split_off(&tracker.watermark().map_or(0, |watermark| watermark.end_offset));
        // The key of a record that is given up can go on. If that record comes again, the later ones must follow it.
        let first_given_up = tracker.given_up().next().map(RecordId::offset);
        let given_up = self.error_offsets.first().copied().into_iter().chain(first_given_up).min();
        runs.retain(|run| given_up.is_none_or(|offset| run.end <= offset));
        runs
    }

    /// The mark for a write whose checkpoint is at the watermark.
    pub(super) fn prepare_mark(
        &mut self,
        mark_context: AckMarkContext<'_>,
        epoch: u64,
        tracker: &Tracker,
        is_final_write: bool,
    ) -> Option<QuietMark> {
        let from = tracker.watermark().map_or(0, |mark| mark.end_offset);
        let limit = if is_final_write { MAX_FINAL_MARK_BYTES } else { MAX_MARK_BYTES };
        let runs = self.runs(tracker).into_iter();
        let EncodedAckMark { mark, truncated } =
            if self.is_withdrawn { EncodedAckMark::default() } else { encode(mark_context, epoch, from, runs, limit) };
        self.sent = AckMarkSnapshot { settled: tracker.settled_before_sets(), truncated, is_final_write };
        mark
    }

    /// Notes that the row holds the mark that was sent last.
    pub(super) fn on_saved(&mut self) {
        self.stored = self.sent;
    }

    /// How many settled records did not fit into the mark of the row.
    pub(crate) fn truncated_count(&self) -> u64 {
        self.stored.truncated
    }
}
