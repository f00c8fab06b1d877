//! What one generation has inherited under `remember_acks`, and which mark its row is owed (A17): pure.

use std::collections::BTreeSet;

use crate::{
    lease::QuietMark,
    state::progress::{
        ack_mark::{AckMark, Encoded, LAST_LIMIT, MarkBasis, Run, USUAL_LIMIT, encode},
        tracker::{Ticket, Tracker},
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
struct Snapshot {
    /// See [`Tracker::settled_before_sets`].
    settled: u64,
    cut: u64,
    /// The lease is released after this write.
    is_last: bool,
}

/// The acks after the checkpoint: those that the last owner has listed, and how many the row lists now.
#[derive(Debug, Default)]
pub(crate) struct RememberedAcks {
    /// Empty if there was no mark, or it was discarded.
    pub(crate) inherited: AckMark,
    /// The shard is about to be read again from its checkpoint, so no ack is listed.
    pub(super) is_void: bool,
    /// The offsets of the records that only an error carries. The checkpoint may pass them, but nobody has acked them.
    pub(crate) carried: BTreeSet<u64>,
    /// The runs at the time of a rewind.
    frozen: Option<Vec<Run<'static>>>,
    sent: Snapshot,
    stored: Snapshot,
}

impl RememberedAcks {
    /// Whether the inherited mark lists this record of the current generation.
    pub(crate) fn lists(&self, ticket: Ticket) -> bool {
        ticket < Ticket::of(ticket.generation(), self.inherited.end())
    }

    /// Whether the row lacks settled records. Acks that come after the last write do not delay the release.
    pub(super) fn is_owed(&self, tracker: &Tracker, is_last: bool) -> bool {
        let has_more_room = is_last && self.stored.cut > 0;
        !self.stored.is_last && (has_more_room || tracker.settled_before_sets() != self.stored.settled)
    }

    /// Lists no later ack. The records are superseded, so their acks need not mean that they were written.
    pub(crate) fn freeze(&mut self, tracker: &Tracker) {
        self.frozen = Some(self.runs(tracker).into_iter().map(Run::into_owned).collect());
    }

    fn runs<'a>(&mut self, tracker: &'a Tracker) -> Vec<Run<'a>> {
        if let Some(frozen) = &self.frozen {
            return frozen.clone();
        }
        let mut runs = tracker.runs().collect::<Vec<_>>();
        runs.extend_from_slice(self.inherited.runs_from(tracker.end_before_sets()));
        self.carried = self.carried.split_off(&tracker.watermark().map_or(0, |mark| mark.upto));
        // The key of a record that is given up can go on. If that record comes again, the later ones must follow it.
        let first_given_up = tracker.given_up().next().map(Ticket::offset);
        let given_up = self.carried.first().copied().into_iter().chain(first_given_up).min();
        runs.retain(|run| given_up.is_none_or(|offset| run.end <= offset));
        runs
    }

    /// The mark for a write whose checkpoint is at the watermark.
    pub(super) fn send(
        &mut self,
        basis: MarkBasis<'_>,
        epoch: u64,
        tracker: &Tracker,
        is_last: bool,
    ) -> Option<QuietMark> {
        let from = tracker.watermark().map_or(0, |mark| mark.upto);
        let limit = if is_last { LAST_LIMIT } else { USUAL_LIMIT };
        let runs = self.runs(tracker).into_iter();
        let Encoded { mark, cut } =
            if self.is_void { Encoded::default() } else { encode(basis, epoch, from, runs, limit) };
        self.sent = Snapshot { settled: tracker.settled_before_sets(), cut, is_last };
        mark
    }

    /// Notes that the row holds the mark that was sent last.
    pub(super) fn saved(&mut self) {
        self.stored = self.sent;
    }

    /// How many settled records did not fit into the mark of the row.
    pub(crate) fn cut(&self) -> u64 {
        self.stored.cut
    }
}
