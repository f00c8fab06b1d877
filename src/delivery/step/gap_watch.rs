//! Helpers for an adapter that waits for a gap: a missing record that is still upstream (A12).
//!
//! The records that wait behind a gap count towards the shard's bounds, so they can stop the shard. But the missing
//! record may itself be waiting for later records, for example if it is a redelivery that is alone in `chunks(64)`. To
//! avoid a deadlock, a stopped shard may deliver probes: extra records, in groups of growing size.

use tokio::time::{Duration, Instant};

use crate::{
    config::timing::{
        FIRST_GAP_PROBE_DELAY, GAP_PROBE_INTERVAL, MAX_PROBE_RECORDS, MAX_RECHECK_INTERVAL, MIN_RECHECK_INTERVAL,
        STRAGGLER_WAIT,
    },
    delivery::{shard_handle::ShardHandle, step::poll_scope},
    engine::state::{
        progress::tracker::{BlockingRecord, RecordId},
        watchdog::waits::WaitingAdapter,
    },
};

/// Returns when to check again on a record that another task may settle. The interval grows with the time since the
/// last change, `changed_at`.
pub(crate) fn next_recheck(changed_at: Instant, now: Instant) -> Instant {
    now + (now - changed_at).clamp(MIN_RECHECK_INTERVAL, MAX_RECHECK_INTERVAL)
}

/// Returns how long an adapter waits for other tasks after its source has ended.
///
/// If the subscription is still running, the user has cut the stream off and the missing record may never arrive, so
/// the wait is short.
pub(crate) fn wait_after_input_end(shard: &ShardHandle) -> Duration {
    if shard.is_running() { STRAGGLER_WAIT } else { shard.settings().drain_timeout / 2 }
}

/// Reports an adapter's current gap to the watchdog, and schedules the probes for that gap.
#[derive(Debug, Default)]
pub(crate) struct GapWatch(Option<GapProbes>);

/// The probe schedule for one gap.
#[derive(Debug)]
struct GapProbes {
    gap: RecordId,
    next_at: Instant,
    size: usize,
    admitted: usize,
}

impl GapWatch {
    /// Reports to the watchdog that the adapter is still waiting for `gap`, a missing record that is still upstream. If
    /// a probe is due and a bound or backpressure has stopped the shard, lets the shard deliver extra records. A probe
    /// here is such a group of extra records. It prevents a deadlock if the missing record is itself waiting for later
    /// records, as in `chunks(64)`.
    ///
    /// The probe size doubles each time, up to `MAX_PROBE_RECORDS`. At most `max_in_flight` extra records are admitted
    /// per gap.
    pub(crate) fn report_wait(&mut self, shard: &ShardHandle, gap: &BlockingRecord, now: Instant) {
        // While a downstream step is full or has stopped the shard, the missing record is held back intentionally.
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
