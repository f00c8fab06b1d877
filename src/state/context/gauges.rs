//! The measurements of a subscription that belong to no single shard.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, AtomicUsize},
};

use crate::util::stopwatch::Stopwatch;

/// What the tasks count and measure, for the statistics and for the readers.
#[derive(Debug, Default)]
pub(crate) struct Gauges {
    /// Shards of the opening that other instances hold and that may still become free (E5).
    pub(crate) awaited_shards: AtomicUsize,
    /// Whether another instance holds a live lease, according to the last read of the leases.
    pub(crate) has_live_peers: AtomicBool,
    /// Shards that are ready to be read and unowned, and for which this instance has no free lease.
    pub(crate) unowned_shards: AtomicUsize,
    /// The bytes of all pages in memory, also of those that were delivered and of which the user keeps a record.
    pub(crate) page_bytes: Arc<AtomicUsize>,
    /// The mean bytes of a record on the last page of any shard, or 0 before the first page.
    pub(crate) mean_record_bytes: AtomicUsize,
    /// Leases handed over on request, and lost to other instances.
    pub(crate) leases_handed_over: AtomicU64,
    pub(crate) leases_lost: AtomicU64,
    /// Leases given up because reads failed.
    pub(crate) leases_given_up: AtomicU64,
    /// The time that the polls of the pipeline's last step have taken.
    pub(crate) busy_nanos: AtomicU64,
    /// Runs while some step lacks a slot.
    pub(crate) saturation: Stopwatch,
}
