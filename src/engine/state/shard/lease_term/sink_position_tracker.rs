//! Tracks the position that an exactly-once sink holds under one lease, and decides when to send it a position update
//! (Z1). The logic is pure: callers pass the time in.
//!
//! **The end of a shard is stored in the sink before it is stored in the lease row.** A custom sink does not store
//! position updates. It is queried for its last position instead, and the lease row stores the stamp of that position.

use tokio::time::Instant;

use crate::{
    config::timing::{
        DEAD_LETTER_UPDATE_INTERVAL, DEAD_LETTER_UPDATE_WAIT, POSITION_UPDATE_INTERVAL, SINK_RETRY_BACKOFF,
    },
    position::{Checkpoint, marks::Marks, sink::progress::SinkProgress},
    types::sink_position::PositionOrder,
    util::backoff::exponential_backoff,
};

/// The `settled_stamp` for a row whose sink has records beyond the checkpoint, or has lost records before it. No real
/// position has this stamp, so the mark only states that a sink has written.
const HAS_WRITTEN: PositionOrder = PositionOrder::first_in_epoch(u64::MAX);

/// The state of the position updates under one lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum PositionUpdateState {
    /// The sink has not responded to the claim yet.
    #[default]
    Unclaimed,
    /// No update is in flight. The last write to the sink, or the last attempt, was at this time.
    Idle(Instant),
    InFlight,
    /// An update has failed while the shard is being left, so no further update is sent.
    FailedWhileLeaving,
}

/// The progress of the shard, which determines whether a position update is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct SettledPositionSnapshot {
    /// The last record that the watermark covers, if the sink accepts position updates.
    pub(super) settled_position: Option<PositionOrder>,
    /// Whether the shard has ended, and all its records are settled.
    pub(super) is_drained: bool,
    /// Whether the lease is about to be released.
    pub(super) is_release_due: bool,
}

/// Compares the sink's position with the settled records, to determine the next position update and the `settled_stamp`
/// of the lease row.
#[derive(Debug, Default)]
pub(crate) struct SinkPositionTracker {
    /// The highest position that the sink is known to have held.
    stored_position: PositionOrder,
    /// The stamp that the sink's position must have for the sink to contain every acknowledged record.
    required_stamp: Option<PositionOrder>,
    /// The last record that became a dead letter.
    last_dead_letter: Option<PositionOrder>,
    /// Whether the row's checkpoint differs from the position at which reading started, so that it must not get a
    /// stamp: the consumer reached that checkpoint without this sink, or the shard has opened at its end. This holds
    /// until a record is settled.
    keeps_checkpoint: bool,
    /// The `settled_stamp` that the row had when the lease was taken.
    inherited_settled_stamp: Option<PositionOrder>,
    /// See [`Marks::empty_sink_checkpoint`].
    pub(super) empty_sink_checkpoint: Option<Checkpoint>,
    /// See [`Marks::started_at`].
    pub(super) started_at: Option<i64>,
    /// See [`Marks::is_tentative`].
    pub(crate) is_tentative: bool,
    /// Whether the sink has confirmed the end of the shard in this generation.
    has_end: bool,
    update_state: PositionUpdateState,
    /// The number of consecutive failed position updates.
    failures: u32,
}

impl SinkPositionTracker {
    /// Initializes the `SinkPositionTracker` of a new lease from the row's marks, so that writes preserve them until
    /// the sink has responded to the claim.
    pub(super) fn from_marks(marks: &Marks) -> Self {
        Self {
            required_stamp: marks.settled_stamp,
            inherited_settled_stamp: marks.settled_stamp,
            empty_sink_checkpoint: marks.empty_sink_checkpoint.clone(),
            started_at: marks.started_at,
            is_tentative: marks.is_tentative,
            ..Self::default()
        }
    }

    /// Records the progress that the sink returned for the claim, and enables position updates.
    pub(crate) fn on_claimed(&mut self, stored: &SinkProgress, now: Instant) {
        (self.stored_position, self.update_state) = (stored.order(), PositionUpdateState::Idle(now));
    }

    /// Records the resume decision: a sink whose position has this `stamp` contains every record before the start.
    /// `keeps_checkpoint` means that the row's checkpoint is not set to that start.
    pub(super) fn on_resumed(&mut self, stamp: PositionOrder, keeps_checkpoint: bool) {
        (self.required_stamp, self.keeps_checkpoint, self.is_tentative) = (Some(stamp), keeps_checkpoint, false);
    }

    /// Resets the state after a seek or a forced start. The sink does not need any record before `checkpoint`, so this
    /// drops the required stamp, which identifies the position that the sink had to hold.
    pub(crate) fn on_repositioned(&mut self, checkpoint: &Checkpoint) {
        (self.required_stamp, self.keeps_checkpoint, self.has_end) =
            ((!checkpoint.is_end()).then_some(PositionOrder::NONE), false, false);
        (self.started_at, self.is_tentative) = (self.started_at.and(checkpoint.time()), false);
        self.empty_sink_checkpoint = None;
    }

    /// Records that a record was acknowledged, rather than skipped, so that the sink must contain it.
    #[inline]
    pub(super) fn mark_written(&mut self, record: PositionOrder) {
        self.required_stamp = self.required_stamp.max(Some(record));
    }

    /// Records that a record became a dead letter.
    pub(super) fn on_dead_letter_written(&mut self, record: PositionOrder) {
        self.last_dead_letter = self.last_dead_letter.max(Some(record));
    }

    /// Returns whether the sink's position is before a record that became a dead letter, so that a restart would
    /// deliver that record again.
    fn is_behind_dead_letter(&self) -> bool {
        self.last_dead_letter > Some(self.stored_position)
    }

    /// Returns the deadline for sending and awaiting position updates, if the shard's drain ends at `drained_at`. The
    /// deadline is extended while the sink's position is before a dead letter.
    pub(super) fn update_deadline(&self, drained_at: Instant) -> Instant {
        if self.is_behind_dead_letter() { drained_at + DEAD_LETTER_UPDATE_WAIT } else { drained_at }
    }

    /// Records that the sink has stored `position`. Progress of the sink also restarts the interval until the next
    /// position update.
    pub(super) fn on_committed(&mut self, position: PositionOrder, now: Instant) {
        self.mark_written(position);
        if self.stored_position < position {
            self.stored_position = position;
            if let PositionUpdateState::Idle(at) = &mut self.update_state {
                *at = now;
            }
        }
    }

    pub(super) fn stored_position(&self) -> PositionOrder {
        self.stored_position
    }

    pub(super) fn has_end(&self) -> bool {
        self.has_end
    }

    /// Returns the [`Marks::settled_stamp`] to store with `checkpoint`, or `None` if no stamp applies. A stamp
    /// identifies a sink position. If the next owner finds this stamp in the sink, the sink is complete up to
    /// `checkpoint`. `HAS_WRITTEN` matches no position, and only states that a sink has written.
    ///
    /// `next` is the first record that the checkpoint does not cover. `is_first` means that the checkpoint covers no
    /// record of this generation.
    pub(super) fn settled_stamp(
        &self,
        checkpoint: &Checkpoint,
        next: PositionOrder,
        is_first: bool,
    ) -> Option<PositionOrder> {
        match self.required_stamp? {
            required if checkpoint.is_end() => Some(required),
            _ if is_first && self.keeps_checkpoint => {
                (self.inherited_settled_stamp > Some(PositionOrder::NONE)).then_some(HAS_WRITTEN)
            }
            required if required < next => Some(required),
            PositionOrder::NONE => None,
            _ => Some(HAS_WRITTEN),
        }
    }

    /// Returns whether a position update is due now. Such an update advances an exactly-once sink's position over
    /// settled records that wrote no rows, or stores the shard's end there.
    ///
    /// The end of the shard is sent immediately, and retried with backoff. Other progress is sent periodically, sooner
    /// after a dead letter, and before the lease is released.
    pub(super) fn is_update_due(&self, settled: SettledPositionSnapshot, now: Instant) -> bool {
        let PositionUpdateState::Idle(at) = self.update_state else { return false };
        let [initial_delay, max_delay] = SINK_RETRY_BACKOFF;
        let due_at = match (settled.is_drained, self.failures) {
            (true, _) if self.has_end => return false,
            (true, 0) => now,
            (true, failures) => at + exponential_backoff(initial_delay, max_delay, failures),
            (false, _) if settled.settled_position <= Some(self.stored_position) => return false,
            (false, 0) if self.is_behind_dead_letter() => at + DEAD_LETTER_UPDATE_INTERVAL,
            (false, _) => at + POSITION_UPDATE_INTERVAL,
        };
        settled.is_release_due || now >= due_at
    }

    pub(super) fn is_update_in_flight(&self) -> bool {
        self.update_state == PositionUpdateState::InFlight
    }

    pub(super) fn on_update_sent(&mut self) {
        self.update_state = PositionUpdateState::InFlight;
    }

    /// Records the progress that the sink returned for a position update. `is_end` means that the update was for the
    /// shard's end in the current generation.
    pub(crate) fn on_update_stored(&mut self, stored: &SinkProgress, is_end: bool, now: Instant) {
        (self.stored_position, self.update_state, self.failures) =
            (self.stored_position.max(stored.order()), PositionUpdateState::Idle(now), 0);
        if is_end {
            (self.required_stamp, self.has_end) = (Some(stored.stamp()), true);
        }
    }

    /// Records a failed position update, and returns the number of consecutive failures. If the shard `is_leaving`, the
    /// update is not retried.
    pub(crate) fn on_update_failed(&mut self, is_leaving: bool, now: Instant) -> u32 {
        self.update_state =
            if is_leaving { PositionUpdateState::FailedWhileLeaving } else { PositionUpdateState::Idle(now) };
        self.failures = self.failures.saturating_add(1);
        self.failures
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::*;

    // Z1
    #[test]
    fn a_front_is_due_once_a_minute_and_before_the_release_and_an_end_at_once() {
        let (start, order) = (Instant::now(), |delivery| PositionOrder { epoch: 1, delivery });
        // The front, whether it is the end, whether the release follows, failed notes, and the first second it is due.
        let table = [
            (None, false, true, 0, None),
            (Some(5), false, true, 0, None),
            (Some(6), false, false, 0, Some(60)),
            (Some(6), false, false, 3, Some(60)),
            (Some(6), false, true, 0, Some(0)),
            (None, true, false, 0, Some(0)),
            (Some(5), true, false, 3, Some(4)),
            (Some(5), true, true, 3, Some(0)),
        ];
        for (front, is_drained, is_release_due, failures, expected) in table {
            let (mut ledger, settled) = (
                SinkPositionTracker::default(),
                SettledPositionSnapshot { settled_position: front.map(order), is_drained, is_release_due },
            );
            assert!(!ledger.is_update_due(settled, start + Duration::from_hours(1)), "nothing is due before the claim");
            ledger.on_claimed(&SinkProgress::parse("a.1.5.9.0".parse().ok(), ""), start);
            (0..failures).for_each(|_| _ = ledger.on_update_failed(false, start));
            let due = (0..100).find(|seconds| ledger.is_update_due(settled, start + Duration::from_secs(*seconds)));
            assert_eq!(due, expected, "{settled:?}, {failures}");
        }
    }

    // Z1
    #[test]
    fn a_checkpoint_that_lies_before_a_written_record_is_no_front() {
        let (mut ledger, order) = (SinkPositionTracker::default(), |delivery| PositionOrder { epoch: 1, delivery });
        let checkpoint = Checkpoint::parse("after 9").unwrap();
        ledger.mark_written(order(5));
        assert_eq!(
            [5, 6].map(|next| ledger.settled_stamp(&checkpoint, order(next), false)),
            [Some(HAS_WRITTEN), Some(order(5))]
        );
        ledger.on_resumed(PositionOrder::NONE, true);
        assert_eq!(
            [true, false].map(|is_first| ledger.settled_stamp(&checkpoint, order(1), is_first)),
            [None, Some(PositionOrder::NONE)]
        );
    }
}
