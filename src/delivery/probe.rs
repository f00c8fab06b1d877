//! An acknowledged record that is delivered again, to show that a program which keeps ending can work at all (A18).
//!
//! **A probe settles nothing.** Its [`RecordId`](crate::engine::state::progress::tracker::RecordId) is never open, so
//! its outcome reaches only the crash search.
//!
//! **A probe must not count twice,** so every fold, `AckSet` and sink that stores positions drops it.

use std::sync::Arc;

use crate::{
    config::position_sink::PositionSink,
    delivery::record::Delivery,
    engine::state::{
        progress::{stage::ResequenceStage, tracker::AckFrontier},
        shard::SinkProbeOutcome,
    },
};

/// What the delivery of a probe and its parts know. The subscription learns from its drop that the probe is over.
#[derive(Debug)]
pub(crate) struct Probe {
    /// The ID of the only part that has to be written again, if it is known.
    pub(crate) part: Option<u64>,
    /// The frontier of the delivering shard when the record was chosen.
    pub(crate) frontier: AckFrontier,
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

    /// Returns `true` for a part of a probe other than the one that was written last. Such a part could overwrite a
    /// newer part.
    pub(crate) fn is_surplus_probe_part(&self) -> bool {
        self.probe().and_then(|probe| probe.part).is_some_and(|part| !self.rank().contains(part))
    }
}
