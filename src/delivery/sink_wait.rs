//! A sink may store a position only once everything before it that is held elsewhere is settled (Z4). This ends the
//! waits that can never end.

use tokio::time::{Duration, Instant};

use crate::{
    delivery::shard_handle::ShardHandle,
    error::KinesisError,
    state::{
        stage::SinkId,
        tracker::{Obstacle, Ticket},
    },
};

/// How long a set may keep a sink waiting while the shard delivers nothing more.
const LONGEST_STOP: Duration = Duration::from_secs(10);

/// What counts of the time between two looks. While nobody polls an adapter, the steps above it stall too.
const LONGEST_STEP: Duration = Duration::from_secs(1);

/// Notes that a sink waits, and ends the subscription if another one waits for the same shard.
pub(crate) fn sink_waits(shard: &ShardHandle, sink: SinkId) {
    if shard.state.sink_waits(sink) {
        let problem = format!(
            "two sinks wait for each other's records of shard {}; under resume_from, only one `in_order` or \
             `fold_by_shard` may store its position: give the other sink its own consumer",
            shard.id()
        );
        fail(shard, problem);
    }
}

/// How long a shard has delivered nothing more while an adapter waits for one of its records.
#[derive(Debug, Default)]
pub(crate) struct StopWait(Option<Stop>);

#[derive(Debug)]
struct Stop {
    record: Ticket,
    seen_at: Instant,
    lasted: Duration,
}

impl StopWait {
    /// Ends the subscription once that has outlasted the patience: the record may be waiting for a later one. An error
    /// that left the stream open could get stuck in the same step.
    pub(crate) fn look(&mut self, shard: &ShardHandle, obstacle: &Obstacle, now: Instant) {
        if self.lasted(shard, obstacle, now) < shard.settings().patience.max(LONGEST_STOP) {
            return;
        }
        let problem = format!(
            "shard {} has delivered all it may, and record {} is neither settled nor at the sink; no step may keep it \
             until later records are written. If the step is slow, raise `patience`; if it waits for more records, \
             give it a timeout, or raise `max_in_flight` and `max_buffered_bytes`",
            shard.id(),
            shard.state.number_of(obstacle.ticket).map(|number| number.to_string()).unwrap_or_default(),
        );
        fail(shard, problem);
    }

    /// The same for `in_order`. A set gets no more records until that has moved, so it is not awaited for as long.
    pub(crate) fn look_before_call(&mut self, shard: &ShardHandle, obstacle: &Obstacle, now: Instant) {
        if obstacle.pins == 0 {
            self.look(shard, obstacle, now);
        } else if self.lasted(shard, obstacle, now) >= LONGEST_STOP {
            let problem = format!(
                "`in_order` cannot store a position of shard {} while an AckSet holds earlier records, and the shard \
                 has delivered all it may; settle the set sooner, or give it its own consumer",
                shard.id()
            );
            fail(shard, problem);
        }
    }

    fn lasted(&mut self, shard: &ShardHandle, obstacle: &Obstacle, now: Instant) -> Duration {
        let shard = &shard.state;
        let is_paused = || shard.is_paused() || shard.context.sink.failure(false).is_some_and(|sink| sink.is_paused);
        if obstacle.is_nacked || !shard.is_stopped() || is_paused() {
            self.0 = None;
            return Duration::ZERO;
        }
        self.0.take_if(|stop| stop.record != obstacle.ticket);
        let stop = self.0.get_or_insert(Stop { record: obstacle.ticket, seen_at: now, lasted: Duration::ZERO });
        stop.lasted += LONGEST_STEP.min(now - std::mem::replace(&mut stop.seen_at, now));
        stop.lasted
    }
}

fn fail(shard: &ShardHandle, problem: String) {
    shard.fail(KinesisError::invalid("pipeline", problem));
}
