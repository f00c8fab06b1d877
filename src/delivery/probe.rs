//! An acknowledged record that is delivered again, to show that a program which keeps ending can work at all (A18).
//!
//! **A probe settles nothing.** Its [`RecordId`](crate::engine::state::progress::tracker::RecordId) is never open, so
//! its outcome reaches only the crash search.
//!
//! **A probe must not count twice,** so every fold, `AckSet` and sink that stores positions drops it.

use crate::{
    config::position_sink::PositionSink,
    delivery::record::Delivery,
    engine::state::{progress::stage::ResequenceStage, shard::SinkProbeOutcome},
};

impl<T> Delivery<T> {
    #[inline]
    pub(crate) fn is_probe(&self) -> bool {
        self.acker.delivered.probe.is_some()
    }

    /// Returns `true` for a probe that could overwrite a newer value, because its shard has had a newer ack.
    #[inline]
    pub(crate) fn is_outdated_probe(&self) -> bool {
        self.acker.delivered.probe.as_ref().is_some_and(|probe| probe.acked_count != self.handle().state.acked_count())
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
}
