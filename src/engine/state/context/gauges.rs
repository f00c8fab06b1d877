//! Subscription-wide measurements that do not belong to a single shard.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, AtomicUsize},
};

use crate::util::stopwatch::Stopwatch;

/// Counters and gauges that the tasks update, and that the statistics and the readers use.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    /// The number of shards that other instances held when the subscription started, and that may still become free
    /// (E5).
    pub(crate) awaited_shards: AtomicUsize,
    /// Whether another instance held a live lease at the last read of the lease rows.
    pub(crate) has_live_peers: AtomicBool,
    /// The number of shards that are ready to be read but have no owner, because this instance is at `max_leases`.
    pub(crate) unowned_shards: AtomicUsize,
    /// The total size of all pages in memory, including delivered pages that stay alive because the user retains a
    /// record.
    pub(crate) page_bytes: Arc<AtomicUsize>,
    /// The mean record size in the most recent page of any shard, or 0 before the first page.
    pub(crate) mean_record_bytes: AtomicUsize,
    /// The number of leases handed over on request, and the number lost to other instances.
    pub(crate) leases_handed_over: AtomicU64,
    pub(crate) leases_lost: AtomicU64,
    /// The number of leases released because reads kept failing.
    pub(crate) leases_given_up: AtomicU64,
    /// The total time spent polling the pipeline's last step.
    pub(crate) busy_nanos: AtomicU64,
    /// Measures the total time during which some step has no free slot.
    pub(crate) saturation: Stopwatch,
}
