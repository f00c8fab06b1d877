//! What one generation has inherited under `remember_acks`, and which mark its row is owed (A17): pure.

use crate::{
    lease::QuietMark,
    state::progress::{
        ack_mark::{AckMark, Encoded, LAST_LIMIT, MarkBasis, USUAL_LIMIT, encode},
        tracker::{Ticket, Tracker},
    },
};

/// The state from which a mark was written.
#[derive(Clone, Copy, Debug, Default)]
struct Snapshot {
    /// See [`Tracker::settled_before_sets`].
    settled: u64,
    cut: u64,
    /// The lease is released after this write.
    is_last: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct RememberedAcks {
    /// Empty if there was no mark, or it was discarded.
    pub(super) inherited: AckMark,
    /// The shard is about to be read again from its checkpoint, so no ack is listed.
    pub(super) is_void: bool,
    sent: Snapshot,
    stored: Snapshot,
}

impl RememberedAcks {
    /// Whether the inherited mark lists this record of the current generation.
    pub(super) fn lists(&self, ticket: Ticket) -> bool {
        ticket < Ticket::of(ticket.generation(), self.inherited.end())
    }

    /// Whether the row lacks settled records. Acks that come after the last write do not delay the release.
    pub(super) fn is_owed(&self, tracker: &Tracker, is_last: bool) -> bool {
        let has_more_room = is_last && self.stored.cut > 0;
        !self.stored.is_last && (has_more_room || tracker.settled_before_sets() != self.stored.settled)
    }

    /// The mark for a write whose checkpoint is at the watermark.
    pub(super) fn send(
        &mut self,
        basis: MarkBasis<'_>,
        epoch: u64,
        tracker: &Tracker,
        is_last: bool,
    ) -> Option<QuietMark> {
        let inherited = self.inherited.runs_from(tracker.end_before_sets()).iter().copied();
        let from = tracker.watermark().map_or(0, |mark| mark.upto);
        let limit = if is_last { LAST_LIMIT } else { USUAL_LIMIT };
        let runs = tracker.runs().chain(inherited);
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
    pub(super) fn cut(&self) -> u64 {
        self.stored.cut
    }
}
