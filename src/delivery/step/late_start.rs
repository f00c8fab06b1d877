//! Decides whether a waiting record may still start its call while its shard is leaving this instance (B1).
//!
//! Keys advance at different speeds, and a checkpoint stops at the first gap. Nacking a record that precedes an already
//! started record would make the next owner repeat finished work. Records in such gaps are therefore still started
//! during the first half of the drain, and all later records are nacked. No call starts after a gap that will remain,
//! because the next start of the program would repeat that call.

use foldhash::HashMap;
use tokio::time::Instant;

use crate::{
    delivery::{record::Delivery, shard_handle::ShardHandle},
    engine::state::progress::{
        assignment::{Assignment, AssignmentStatus},
        settlement::RecordKey,
        tracker::RecordId,
    },
    util::mutex::lock,
};

/// The point at which a step checks whether a record may start.
pub(crate) enum StartPhase<'a> {
    /// The record has waited, and is getting a slot. Holds the step's frontiers and the current status of the record's
    /// shard.
    SlotAcquired(&'a mut StartFrontiers, AssignmentStatus),
    /// The call is being polled for the first time, which can be delayed if other calls block the thread. `was_running`
    /// is `true` if the subscription had not started to close when the call got its slot.
    FirstPoll { was_running: bool },
}

/// Returns whether the call for the handle's record may start, and records the decision. If the result is `false`, the
/// caller must nack the record.
///
/// When the record gets its slot, it starts unless its shard is suspended, or is leaving and `admit_while_leaving`
/// refuses the record. At the call's first poll, only a close can refuse the start: if deliveries cannot be settled any
/// more, if the close was requested after the call got its slot, or if an earlier record of the shard will get no call.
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

/// Nacks a delivery whose call will not start. The delivery does not count as an attempt.
pub(crate) fn nack_unstarted<T>(delivery: Delivery<T>) {
    mark_unstarted(delivery.handle());
    delivery.nack_unseen();
}

/// Tracks the shard's earliest record that gets no call after a close was requested. The checkpoint cannot pass that
/// record, so `admit_start` refuses the first poll of later calls.
fn mark_unstarted(shard: &ShardHandle) {
    if shard.state.context.lifecycle.close_request().is_some() {
        let mut first = lock(&shard.state.first_unstarted);
        *first = Some(first.map_or(shard.record_id, |first| first.min(shard.record_id)));
    }
}

/// The last record that one step has started in each shard, keyed by the shard's serial number.
#[derive(Debug, Default)]
pub(crate) struct StartFrontiers(HashMap<usize, StartFrontier>);

/// The last started record of one shard, and the deadline for starting earlier records while the shard drains.
#[derive(Debug)]
struct StartFrontier {
    last_started: RecordKey,
    fill_gaps_until: Option<Instant>,
}

impl StartFrontiers {
    /// Treats `record` as started, by advancing its shard's frontier, which is the last record that this step has
    /// started. That record and all earlier records of the shard then count as gaps: they may still start during a
    /// drain, because the checkpoint cannot pass them.
    #[inline]
    pub(crate) fn advance_to(&mut self, record: RecordKey) {
        if record.record_id.is_probe() {
            return;
        }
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

    /// Returns whether the handle's record may start although its shard is leaving this instance.
    ///
    /// The record starts only if it fills a gap before the frontier or was overtaken by an error, and only while the
    /// shard is draining, for half of `drain_timeout` from the first such record (B1). Nacking a record before the
    /// frontier would hold back the checkpoint, so the next owner would repeat finished work.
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
