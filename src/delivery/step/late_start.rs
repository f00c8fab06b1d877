//! Whether a record that has waited may still start its call while its shard is leaving (B1).
//!
//! Keys advance at different speeds, and a checkpoint stops at the first gap. A nack of a record from before one that
//! has begun makes the next holder repeat finished work. So gaps are filled, for half of the drain time; all later
//! records are nacked. Behind a gap that stays, no call begins, because the next start would repeat it.

use std::collections::{BTreeMap, btree_map::Entry};

use tokio::time::Instant;

use crate::{
    delivery::{record::Delivery, shard_handle::ShardHandle},
    state::progress::{assignment::Assignment, settlement::RecordKey, tracker::Ticket},
    util::mutex::lock,
};

/// When a step asks whether a record may start.
pub(crate) enum Moment<'a> {
    /// The record has waited, and now gets a slot of the step with these frontiers.
    Slot(&'a mut Frontiers),
    /// The call is polled for the first time, which comes late if other calls block the thread. The subscription
    /// `was_running` if it had not begun to close when the call got its slot.
    FirstPoll { was_running: bool },
}

/// Decides whether the call for this record starts, and notes the answer. After a no, the caller nacks the record.
#[inline]
pub(crate) fn admit_start(shard: &ShardHandle, moment: Moment<'_>) -> bool {
    let starts = match moment {
        Moment::Slot(frontiers) => !shard.is_suspended() && frontiers.admit(shard),
        Moment::FirstPoll { .. } if shard.is_running() => true,
        Moment::FirstPoll { was_running } => {
            let is_asked_meanwhile = was_running && shard.state.context.lifecycle.request().is_some();
            let is_before = |left: Ticket| left.shares_generation(shard.ticket) && left < shard.ticket;
            shard.can_settle() && !is_asked_meanwhile && !lock(&shard.state.first_left).is_some_and(is_before)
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
    if shard.state.context.lifecycle.request().is_some() {
        let mut first = lock(&shard.state.first_left);
        *first = Some(first.map_or(shard.ticket, |first| first.min(shard.ticket)));
    }
}

/// How far the work of one step has begun in each shard, by serial number.
#[derive(Debug, Default)]
pub(crate) struct Frontiers(BTreeMap<usize, Frontier>);

#[derive(Debug)]
struct Frontier {
    last_begun: RecordKey,
    fills_until: Option<Instant>,
}

impl Frontiers {
    /// Treats this record as begun, so that it and the earlier ones of its shard count as gaps.
    pub(crate) fn advance_to(&mut self, record: RecordKey) {
        let frontier = self.0.entry(record.shard).or_insert(Frontier { last_begun: record, fills_until: None });
        if frontier.last_begun.precedes(&record) {
            *frontier = Frontier { last_begun: record, fills_until: None };
        }
    }

    fn admit(&mut self, shard: &ShardHandle) -> bool {
        let record = shard.key();
        let entry = self.0.entry(record.shard);
        let is_begun = matches!(&entry, Entry::Occupied(frontier) if frontier.get().last_begun == record);
        let frontier = entry.or_insert(Frontier { last_begun: record, fills_until: None });
        let is_gap = is_begun || record.precedes(&frontier.last_begun);
        let assignment = shard.assignment();
        if !assignment.starts_work() {
            let now = Instant::now();
            return (is_gap || shard.precedes_an_error())
                && assignment == Assignment::Draining
                && now < *frontier.fills_until.get_or_insert(now + shard.settings().drain_timeout / 2);
        }
        if !is_gap {
            *frontier = Frontier { last_begun: record, fills_until: None };
        }
        true
    }
}
