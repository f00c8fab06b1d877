//! Delivers a record alone: after the records in flight have had their outcomes, and before any other record (B3).
//!
//! A probe needs that so as not to overwrite a newer record. It also must not fail because it shares a chunk with a
//! poison record, and neither must a last attempt. The items of a chunk can be of any type, so no step can keep these
//! records apart.
//!
//! **Both waits are limited,** because a combinator may hold a record until later ones come.

use std::{
    mem,
    sync::{Arc, Weak},
};

use tokio::time::Instant;

use crate::{
    config::timing::SOLO_WAIT_LIMIT,
    delivery::{probe::Probe, step::next_recheck},
    engine::state::{
        progress::tracker::RecordId,
        queues::events::NackedRecord,
        shard::{Shard, Shards},
    },
    subscription::prober::ReadyProbe,
};

pub(super) enum SoloRecord {
    Probe(ReadyProbe),
    LastAttempt(Arc<Shard>, NackedRecord),
}

/// Tells whether a record that was delivered alone is still in the pipeline.
enum Delivered {
    Probe(Weak<Probe>),
    LastAttempt(Arc<Shard>, RecordId),
}

impl Delivered {
    fn is_in_flight(&self) -> bool {
        match self {
            Self::Probe(probe) => probe.strong_count() > 0,
            Self::LastAttempt(shard, record_id) => shard.is_in_flight(*record_id),
        }
    }
}

#[derive(Default)]
enum SoloState {
    #[default]
    Idle,
    /// The record waits. The number of records in flight has been `in_flight` since the given time.
    Draining {
        record: Box<SoloRecord>,
        in_flight: usize,
        since: Instant,
    },
    AwaitingOutcome(Delivered, Instant),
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
    Deliver(Box<SoloRecord>),
}

#[derive(Default)]
pub(super) struct Solo {
    state: SoloState,
    /// The number of records that were still in flight when the last wait for them ran out. The next record does not
    /// wait for that many.
    stuck: usize,
    /// The last record that has had no outcome in time.
    overdue: Option<Delivered>,
}

impl Solo {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !matches!(self.state, SoloState::Idle)
    }

    /// Returns whether the pipeline settles a record that comes alone. It does not if it waits for a full chunk.
    pub(super) fn is_effective(&mut self) -> bool {
        self.overdue.take_if(|overdue| !overdue.is_in_flight());
        self.overdue.is_none()
    }

    /// Makes `record` the next one to be delivered. Call this only while no other record is [active](Self::is_active).
    pub(super) fn start(&mut self, record: SoloRecord, now: Instant) {
        self.state = SoloState::Draining { record: Box::new(record), in_flight: usize::MAX, since: now };
    }

    pub(super) fn next_step(&mut self, shards: &Shards, now: Instant) -> SoloStep {
        match mem::take(&mut self.state) {
            SoloState::Draining { record, in_flight: before, since } => {
                let in_flight = shards.all().iter().map(|shard| shard.open_in_flight_count()).sum();
                let since = if in_flight == before { since } else { now };
                let needs_drain = !matches!(&*record, SoloRecord::Probe(ready) if !ready.probe.target.needs_drain);
                if needs_drain && in_flight > self.stuck && now - since < SOLO_WAIT_LIMIT {
                    self.state = SoloState::Draining { record, in_flight, since };
                    return SoloStep::HoldUntil(next_recheck(since, now));
                }
                self.stuck = if needs_drain { in_flight } else { self.stuck };
                let delivered = match &*record {
                    SoloRecord::Probe(ready) => Delivered::Probe(Arc::downgrade(&ready.probe)),
                    SoloRecord::LastAttempt(shard, nacked) => {
                        Delivered::LastAttempt(Arc::clone(shard), nacked.record_id)
                    }
                };
                self.state = SoloState::AwaitingOutcome(delivered, now);
                SoloStep::Deliver(record)
            }
            SoloState::AwaitingOutcome(delivered, since) => {
                if delivered.is_in_flight() && now - since < SOLO_WAIT_LIMIT {
                    self.state = SoloState::AwaitingOutcome(delivered, since);
                    return SoloStep::HoldUntil(next_recheck(since, now));
                }
                let is_last_attempt = matches!(delivered, Delivered::LastAttempt(..));
                self.overdue = Some(delivered).filter(Delivered::is_in_flight);
                if is_last_attempt && self.overdue.is_none() {
                    self.state = SoloState::Resting(now + (now - since));
                }
                self.next_step(shards, now)
            }
            SoloState::Resting(until) if now < until => {
                self.state = SoloState::Resting(until);
                SoloStep::DeliverNewUntil(until)
            }
            SoloState::Idle | SoloState::Resting(_) => SoloStep::DeliverAsUsual,
        }
    }
}
