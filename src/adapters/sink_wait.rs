//! A sink may store a position only once everything before it that is held elsewhere is settled (Z4). This ends the
//! waits that can never end.

use tokio::time::{Duration, Instant};

use crate::{
    error::KinesisError,
    state::{shard::Shard, stage::SinkId},
};

/// How long a set may keep a sink waiting while the shard delivers nothing more.
const LONGEST_STOP: Duration = Duration::from_secs(10);

/// Notes that a sink waits, and ends the subscription if another one waits for the same shard.
pub(super) fn note(shard: &Shard, sink: SinkId) {
    if shard.sink_waits(sink) {
        let problem = format!(
            "two sinks wait for each other's records of shard {}; under resume_from, only one `in_order` or \
             `fold_by_shard` may store its position: give the other sink its own consumer",
            shard.id
        );
        fail(shard, problem);
    }
}

/// Since when a set has kept a sink waiting while its shard is stopped.
#[derive(Debug, Default)]
pub(super) struct SetWait(Option<Instant>);

impl SetWait {
    /// Ends the subscription if that has lasted: the set gets no more records until the sink has moved.
    pub(super) fn look(&mut self, shard: &Shard, waits_for_set: bool, now: Instant) {
        self.0 = (waits_for_set && shard.is_stopped()).then(|| self.0.unwrap_or(now));
        if self.0.is_some_and(|since| now - since >= LONGEST_STOP) {
            let problem = format!(
                "`in_order` cannot store a position of shard {} while an AckSet holds earlier records, and the shard \
                 has delivered all it may; settle the set sooner, or give it its own consumer",
                shard.id
            );
            fail(shard, problem);
        }
    }
}

fn fail(shard: &Shard, problem: String) {
    if shard.context.lifecycle.is_running() {
        shard.context.fail(KinesisError::invalid("pipeline", problem));
    }
}
