//! Whether a record that has waited may still start its call while its shard is leaving (B1).
//!
//! Keys advance at different speeds, and a checkpoint stops at the first gap. A nack of a record from before one that
//! has begun makes the next holder repeat finished work. So gaps are filled, for half of the drain time; all later
//! records are nacked. Behind a gap that stays, no call begins, because the next start would repeat it.

use foldhash::HashMap;
use tokio::time::Instant;

use crate::{
    delivery::{record::Delivery, shard_handle::ShardHandle},
    state::progress::{
        assignment::{Assignment, AssignmentStatus},
        settlement::RecordKey,
        tracker::RecordId,
    },
    util::mutex::lock,
};

/// When a step asks whether a record may start.
pub(crate) enum StartPhase<'a> {
    /// The record has waited, and now gets a slot of the step with these frontiers. The standing is that of its
    /// shard right now.
    SlotAcquired(&'a mut StartFrontiers, AssignmentStatus),
    /// The call is polled for the first time, which comes late if other calls block the thread. The subscription
    /// `was_running` if it had not begun to close when the call got its slot.
    FirstPoll { was_running: bool },
}

/// Decides whether the call for this record starts, and notes the answer. After a no, the caller nacks the record.
#[inline]
pub(crate) fn admit_start(shard: &ShardHandle, phase: StartPhase<'_>) -> bool {
    let starts = match phase {
        StartPhase::SlotAcquired(frontiers, status) => {
            !status.is_suspended && frontiers.admit(shard, status.assignment)
        }
        StartPhase::FirstPoll { .. } if shard.is_running() => true,
        StartPhase::FirstPoll { was_running } => {
            let is_close_requested = was_running && shard.state.context.lifecycle.close_request().is_some();
            let is_before =
                |unstarted: RecordId| unstarted.shares_generation(shard.record_id) && unstarted < shard.record_id;
            shard.can_settle() && !is_close_requested && !lock(&shard.state.first_unstarted).is_some_and(is_before)
        }
    };
    if !starts {
        mark_unstarted(shard);
    }
    starts
}

/// Nacks a delivery that gets no call.
pub(crate) fn nack_unstarted<T>(delivery: Delivery<T>) {
    mark_unstarted(delivery.handle());
    delivery.nack_unseen();
}

/// After a request to close, the checkpoint cannot pass a record that is left without a call.
fn mark_unstarted(shard: &ShardHandle) {
    if shard.state.context.lifecycle.close_request().is_some() {
        let mut first = lock(&shard.state.first_unstarted);
        *first = Some(first.map_or(shard.record_id, |first| first.min(shard.record_id)));
    }
}

/// How far the work of one step has begun in each shard, by serial number.
#[derive(Debug, Default)]
pub(crate) struct StartFrontiers(HashMap<usize, StartFrontier>);

#[derive(Debug)]
struct StartFrontier {
    last_started: RecordKey,
    fill_gaps_until: Option<Instant>,
}

impl StartFrontiers {
    /// Treats this record as begun, so that it and the earlier ones of its shard count as gaps.
    #[inline]
    pub(crate) fn advance_to(&mut self, record: RecordKey) {
        let frontier =
            self.0.entry(record.shard).or_insert(StartFrontier { last_started: record, fill_gaps_until: None });
        if frontier.last_started.precedes(&record) {
            *frontier = StartFrontier { last_started: record, fill_gaps_until: None };
        }
    }

    #[inline]
    fn admit(&mut self, shard: &ShardHandle, assignment: Assignment) -> bool {
        if !assignment.allows_new_work() {
            return self.admit_while_leaving(shard, assignment);
        }
        self.advance_to(shard.key());
        true
    }

    #[cold]
    fn admit_while_leaving(&mut self, shard: &ShardHandle, assignment: Assignment) -> bool {
        let record = shard.key();
        let is_gap = self.0.get(&record.shard).is_some_and(|frontier| !frontier.last_started.precedes(&record));
        let frontier =
            self.0.entry(record.shard).or_insert(StartFrontier { last_started: record, fill_gaps_until: None });
        let now = Instant::now();
        (is_gap || shard.is_overtaken_by_error())
            && assignment == Assignment::Draining
            && now < *frontier.fill_gaps_until.get_or_insert(now + shard.settings().drain_timeout / 2)
    }
}
