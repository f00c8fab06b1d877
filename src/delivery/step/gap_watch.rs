//! What an adapter does while it waits for a record that is still above it (A12).
//!
//! What waits behind a gap counts towards the bounds, so it can stop the shard. But the missing record may wait for
//! later ones, as a redelivery does that is alone in `chunks(64)`. So a stopped shard gets growing probes.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::{
        FIRST_GAP_PROBE_DELAY, GAP_PROBE_INTERVAL, MAX_PROBE_RECORDS, MAX_RECHECK_INTERVAL, MIN_RECHECK_INTERVAL,
        STRAGGLER_WAIT,
    },
    delivery::{shard_handle::ShardHandle, step::poll_scope},
    state::{
        progress::tracker::{BlockingRecord, RecordId},
        watchdog::waits::WaitingAdapter,
    },
};

/// When to check again on what another task may settle: the longer nothing has changed, the later.
pub(crate) fn next_recheck(changed_at: Instant, now: Instant) -> Instant {
    now + (now - changed_at).clamp(MIN_RECHECK_INTERVAL, MAX_RECHECK_INTERVAL)
}

/// How long an adapter waits for other tasks once its source has ended. If the subscription still runs, the user has
/// cut the stream off, and the missing record may never come.
pub(crate) fn wait_after_input_end(shard: &ShardHandle) -> Duration {
    if shard.is_running() { STRAGGLER_WAIT } else { shard.settings().drain_timeout / 2 }
}

/// The probes for one gap after another.
#[derive(Debug, Default)]
pub(crate) struct GapWatch(Option<GapProbes>);

#[derive(Debug)]
struct GapProbes {
    gap: RecordId,
    next_at: Instant,
    size: usize,
    admitted: usize,
}

impl GapWatch {
    /// Tells the watchdog that the gap is still there, and probes if it is time.
    pub(crate) fn report_wait(&mut self, shard: &ShardHandle, gap: &BlockingRecord, now: Instant) {
        // While a later step is full or has stopped the shard, the missing record is held back on purpose.
        if poll_scope::is_shard_held_back(shard) {
            return;
        }
        shard.report_wait(gap, WaitingAdapter::Resequencer, now);
        self.0.take_if(|probes| probes.gap != gap.record_id);
        let next_at = now + FIRST_GAP_PROBE_DELAY;
        let probes = self.0.get_or_insert(GapProbes { gap: gap.record_id, next_at, size: 1, admitted: 0 });
        if gap.is_nacked {
            (probes.next_at, probes.size) = (next_at, 1);
        }
        let records = probes.size.min(shard.settings().max_in_flight - probes.admitted);
        if now >= probes.next_at && records > 0 && shard.state.allow_probes(gap.record_id.generation(), records) {
            probes.admitted += records;
            (probes.next_at, probes.size) = (now + GAP_PROBE_INTERVAL, MAX_PROBE_RECORDS.min(2 * records));
        }
    }
}
