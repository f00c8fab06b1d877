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
pub(crate) enum Moment<'a> {
    /// The record has waited, and now gets a slot of the step with these frontiers. The standing is that of its
    /// shard right now.
    Slot(&'a mut Frontiers, AssignmentStatus),
    /// The call is polled for the first time, which comes late if other calls block the thread. The subscription
    /// `was_running` if it had not begun to close when the call got its slot.
    FirstPoll { was_running: bool },
}

/// Decides whether the call for this record starts, and notes the answer. After a no, the caller nacks the record.
#[inline]
pub(crate) fn admit_start(shard: &ShardHandle, moment: Moment<'_>) -> bool {
    let starts = match moment {
        Moment::Slot(frontiers, standing) => !standing.is_suspended && frontiers.admit(shard, standing.assignment),
        Moment::FirstPoll { .. } if shard.is_running() => true,
        Moment::FirstPoll { was_running } => {
            let is_asked_meanwhile = was_running && shard.state.context.lifecycle.close_request().is_some();
            let is_before = |left: RecordId| left.shares_generation(shard.ticket) && left < shard.ticket;
            shard.can_settle() && !is_asked_meanwhile && !lock(&shard.state.first_unstarted).is_some_and(is_before)
        }
    };
    if !starts {
        note_left(shard);
    }
    starts
}

/// Nacks a delivery that gets no call.
pub(crate) fn leave_without_call<T>(delivery: Delivery<T>) {
    note_left(delivery.handle());
    delivery.nack_unseen();
}

/// After a request to close, the checkpoint cannot pass a record that is left without a call.
fn note_left(shard: &ShardHandle) {
    if shard.state.context.lifecycle.close_request().is_some() {
        let mut first = lock(&shard.state.first_unstarted);
        *first = Some(first.map_or(shard.ticket, |first| first.min(shard.ticket)));
    }
}

/// How far the work of one step has begun in each shard, by serial number.
#[derive(Debug, Default)]
pub(crate) struct Frontiers(HashMap<usize, Frontier>);

#[derive(Debug)]
struct Frontier {
    last_begun: RecordKey,
    fills_until: Option<Instant>,
}

impl Frontiers {
    /// Treats this record as begun, so that it and the earlier ones of its shard count as gaps.
    #[inline]
    pub(crate) fn advance_to(&mut self, record: RecordKey) {
        let frontier = self.0.entry(record.shard).or_insert(Frontier { last_begun: record, fills_until: None });
        if frontier.last_begun.precedes(&record) {
            *frontier = Frontier { last_begun: record, fills_until: None };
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
        let is_gap = self.0.get(&record.shard).is_some_and(|frontier| !frontier.last_begun.precedes(&record));
        let frontier = self.0.entry(record.shard).or_insert(Frontier { last_begun: record, fills_until: None });
        let now = Instant::now();
        (is_gap || shard.precedes_an_error())
            && assignment == Assignment::Draining
            && now < *frontier.fills_until.get_or_insert(now + shard.settings().drain_timeout / 2)
    }
}
