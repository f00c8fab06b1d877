//! Delivers a last attempt alone: after the records in flight have had their outcomes, and before any other (A7).
//!
//! The record then cannot fail because it shares a chunk with a poison record. The items of a chunk can be of any type,
//! so no step can keep these records apart.
//!
//! **Both waits are limited,** because a combinator may hold a record until later ones come.

use std::{
    mem,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use tokio::time::Instant;

use crate::{
    config::timing::SOLO_WAIT_LIMIT,
    delivery::step::next_recheck,
    engine::state::{
        context::SubscriptionContext,
        progress::tracker::RecordId,
        queues::events::NackedRecord,
        shard::{Shard, Shards},
    },
};

#[derive(Default)]
enum SoloState {
    #[default]
    Idle,
    /// The record waits. The number of records in flight has been `in_flight` since the given time.
    Draining {
        record: Box<NackedRecord>,
        in_flight: usize,
        since: Instant,
    },
    AwaitingOutcome(Arc<Shard>, RecordId, Instant),
    /// New records have their turn until this time, so that a run of slow last attempts does not starve them.
    Resting(Instant),
}

/// What the subscription does next.
pub(super) enum SoloStep {
    DeliverAsUsual,
    /// Deliver nothing, flush the open chunks, and ask again at this time.
    HoldUntil(Instant),
    /// Deliver only new records, and ask again at this time.
    DeliverNewUntil(Instant),
    Deliver(Box<NackedRecord>),
}

#[derive(Default)]
pub(super) struct Solo {
    state: SoloState,
    /// The number of records that were still in flight when the last wait for them ran out. The next record does not
    /// wait for that many.
    stuck: usize,
    /// The last record that has had no outcome in time.
    overdue: Option<(Arc<Shard>, RecordId)>,
}

impl Solo {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.state, SoloState::Idle)
    }

    /// Returns whether the pipeline settles a record that comes alone. It does not if it waits for a full chunk.
    pub(super) fn is_effective(&mut self) -> bool {
        self.overdue.take_if(|(shard, record_id)| !shard.is_in_flight(*record_id));
        self.overdue.is_none()
    }

    /// Makes `record` the next one to be delivered. Call this only while no other record is [active](Self::is_active).
    pub(super) fn start(&mut self, record: NackedRecord, now: Instant) {
        self.state = SoloState::Draining { record: Box::new(record), in_flight: usize::MAX, since: now };
    }

    pub(super) fn next_step(&mut self, context: &SubscriptionContext, shards: &Shards, now: Instant) -> SoloStep {
        let count_in_pipeline = || {
            let in_flight: usize = shards.all().iter().map(|shard| shard.open_in_flight_count()).sum();
            in_flight.saturating_sub(context.pipeline.awaiting_check.load(Relaxed))
        };
        match mem::take(&mut self.state) {
            SoloState::Draining { record, in_flight: before, since } => {
                let in_flight = count_in_pipeline();
                let since = if in_flight == before { since } else { now };
                if in_flight > self.stuck && now - since < SOLO_WAIT_LIMIT {
                    self.state = SoloState::Draining { record, in_flight, since };
                    return SoloStep::HoldUntil(next_recheck(since, now));
                }
                self.stuck = in_flight;
                if let Some(shard) = shards.get(&record.shard) {
                    self.state = SoloState::AwaitingOutcome(shard, record.record_id, now);
                }
                SoloStep::Deliver(record)
            }
            SoloState::AwaitingOutcome(shard, record_id, since) => {
                if !shard.is_in_flight(record_id) || count_in_pipeline() == 0 {
                    self.state = SoloState::Resting(now + (now - since));
                } else if now - since < SOLO_WAIT_LIMIT {
                    self.state = SoloState::AwaitingOutcome(shard, record_id, since);
                    return SoloStep::HoldUntil(next_recheck(since, now));
                } else {
                    self.overdue = Some((shard, record_id));
                }
                self.next_step(context, shards, now)
            }
            SoloState::Resting(until) if now < until => {
                self.state = SoloState::Resting(until);
                SoloStep::DeliverNewUntil(until)
            }
            SoloState::Idle | SoloState::Resting(_) => SoloStep::DeliverAsUsual,
        }
    }
}
