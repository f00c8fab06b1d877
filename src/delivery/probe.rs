//! An acknowledged record that is delivered again to test the user's function (B3).
//!
//! **A probe settles nothing.** Its [`RecordId`](crate::engine::state::progress::tracker::RecordId) is never open, so
//! its outcome reaches only the circuit breaker.
//!
//! **A probe goes no further than it has to.** A library step drops it once it has passed the function under test, and
//! so does every fold, `AckSet` and sink that stores positions.

use std::sync::Arc;

use crate::{
    config::position_sink::PositionSink,
    delivery::{delivered_record::DeliveredRecord, record::Delivery},
    engine::state::{
        failures::{evidence::UserFunction, evidence_wait::ProbeTarget},
        progress::{
            stage::{ResequenceStage, StepId},
            tracker::AckFrontier,
        },
        shard::SinkProbeOutcome,
    },
    types::id::ShardId,
};

/// What the delivery of a probe and its parts know. The subscription learns from its drop that the probe is over.
#[derive(Debug)]
pub(crate) struct Probe {
    /// The record's own shard. If that has ended, the probe is delivered under the lease of another shard.
    pub(crate) shard: ShardId,
    /// The ID of the only part that has to be written again, if it is known.
    pub(crate) part: Option<u64>,
    pub(crate) target: ProbeTarget,
    /// The frontier of the delivering shard when the record was chosen.
    pub(crate) frontier: AckFrontier,
}

impl DeliveredRecord {
    /// Returns the ID of the shard in which the record is stored.
    #[inline]
    pub(super) fn shard_id(&self) -> &ShardId {
        self.probe.as_ref().map_or(&self.handle.state.id, |probe| &probe.shard)
    }
}

impl<T> Delivery<T> {
    fn probe(&self) -> Option<&Arc<Probe>> {
        self.acker.delivered.probe.as_ref()
    }

    #[inline]
    pub(crate) fn is_probe(&self) -> bool {
        self.probe().is_some()
    }

    /// Returns `true` for a probe that could overwrite a newer value, because its shard has had a newer ack.
    #[inline]
    pub(crate) fn is_outdated_probe(&self) -> bool {
        self.probe().is_some_and(|probe| probe.frontier != self.handle().state.ack_frontier())
    }

    /// Returns `true` for a probe that a step must not put into a batch or a chunk, because the sink stores positions.
    #[inline]
    pub(crate) fn is_probe_for_position_sink(&self) -> bool {
        self.is_probe()
            && (self.stage() == ResequenceStage::SINK || self.handle().settings().position_sink == PositionSink::User)
    }

    /// Ends a probe that has reached a sink or a fold which must not get it.
    pub(crate) fn stop_probe(self) {
        self.handle().state.on_probe_outcome(SinkProbeOutcome::StoppedBeforeSink);
        self.skip();
    }

    #[inline]
    pub(crate) fn is_probe_of(&self, step: StepId) -> bool {
        self.probe().is_some_and(|probe| probe.target.function == UserFunction::Step(step))
    }

    /// Returns `true` for a probe whose function is upstream of the last resequencer that it has reached.
    #[inline]
    pub(crate) fn is_probe_past_its_target(&self) -> bool {
        self.probe().is_some_and(|probe| probe.target.stage < self.stage())
    }

    /// Returns `true` for a part of a probe other than the one that was written last. Such a part could overwrite a
    /// newer part.
    pub(crate) fn is_surplus_probe_part(&self) -> bool {
        self.probe().and_then(|probe| probe.part).is_some_and(|part| !self.rank().contains(part))
    }
}
