//! What an adapter does while it waits for a record that is still above it (A12).
//!
//! What waits behind a gap counts towards the bounds, so it can stop the shard. But the missing record may wait for
//! later ones, as a redelivery does that is alone in `chunks(64)`. So a stopped shard gets growing probes.

use tokio::time::{Duration, Instant};

use crate::{
    delivery::{shard_handle::ShardHandle, sink_wait::StopWait},
    state::tracker::{Obstacle, Ticket},
};

/// How long a delivered record is awaited before the first probe, and the time between probes.
const FIRST_PROBE: Duration = Duration::from_secs(1);
const NEXT_PROBE: Duration = Duration::from_millis(500);

/// The most records of a probe. A lookup that is merely slow then leaves most of the room to later attempts.
const LARGEST_PROBE: usize = 64;

/// The bounds of the time between two looks at what an adapter waits for.
const SHORTEST_LOOK: Duration = Duration::from_millis(5);
const LONGEST_LOOK: Duration = Duration::from_millis(200);

/// When to look again at what another task may settle: the longer nothing has changed, the later.
pub(crate) fn next_look(changed_at: Instant, now: Instant) -> Instant {
    now + (now - changed_at).clamp(SHORTEST_LOOK, LONGEST_LOOK)
}

/// How long an adapter waits for other tasks once its source has ended. If the subscription still runs, the user has
/// cut the stream off, and the missing record may never come.
pub(crate) fn wait_at_the_end(shard: &ShardHandle) -> Duration {
    if shard.is_running() { Duration::from_secs(1) } else { shard.settings().drain_timeout / 2 }
}

/// The wait for one gap after another.
#[derive(Debug, Default)]
pub(crate) struct GapWatch(Option<Wait>);

#[derive(Debug)]
struct Wait {
    gap: Ticket,
    since: Instant,
    probe_at: Instant,
    size: usize,
    admitted: usize,
    stop: StopWait,
}

impl GapWatch {
    /// Notes that the gap is still there, and probes if it is time.
    pub(crate) fn look(&mut self, shard: &ShardHandle, gap: &Obstacle, now: Instant) {
        self.0.take_if(|wait| wait.gap != gap.ticket);
        let probe_at = now + FIRST_PROBE;
        let wait = self.0.get_or_insert(Wait {
            gap: gap.ticket,
            since: now,
            probe_at,
            size: 1,
            admitted: 0,
            stop: StopWait::default(),
        });
        wait.stop.look(shard, gap, now);
        if gap.is_nacked {
            (wait.probe_at, wait.size) = (probe_at, 1);
        }
        let left = shard.settings().max_in_flight - wait.admitted;
        let records = if now < wait.probe_at { 0 } else { wait.size.min(left) };
        if shard.state.probe(gap.ticket, records, wait.since) && records > 0 {
            wait.admitted += records;
            (wait.probe_at, wait.size) = (now + NEXT_PROBE, LARGEST_PROBE.min(2 * records));
        }
    }
}
