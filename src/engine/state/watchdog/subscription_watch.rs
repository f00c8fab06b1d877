//! The watchdog's subscription-wide state.

use std::{
    collections::BTreeMap,
    sync::{Mutex, atomic::AtomicBool},
    time::Duration,
};

use super::{chunk_calls::RunningChunkCalls, overloads::OverloadTracker};
use crate::{error::KinesisError, util::mutex::lock};

#[derive(Debug, Default)]
pub(crate) struct SubscriptionWatchdogState {
    intended_waits: Mutex<IntendedWaits>,
    /// The records that an overloaded sink refuses. Never lock a shard while holding this lock.
    pub(crate) overloads: Mutex<OverloadTracker>,
    pub(crate) chunk_calls: RunningChunkCalls,
    /// Whether, at the last check, some shard had been unable to deliver its buffered records for a long time.
    pub(crate) is_delivery_blocked: AtomicBool,
    /// Whether, at the last check, a chunk call had been running for unusually long.
    pub(crate) is_chunk_call_hanging: AtomicBool,
    /// Whether, at the last check, the lag had kept growing for minutes while the sink refused records.
    pub(crate) is_falling_behind: AtomicBool,
    /// With `stop_after_rejections`, the length of each shard's current run of rejections, by the shard's serial
    /// number.
    pub(crate) rejection_runs: Mutex<BTreeMap<usize, u64>>,
    /// The error from `stop_after_rejections`, with which the subscription ends once its pending dead letters are
    /// written.
    pub(super) deferred_stop: Mutex<Option<KinesisError>>,
}

/// How long adapters hold a record intentionally. This time does not count towards a stall.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IntendedWaits {
    /// The wait in batches and chunks, during which the record stays open.
    pub(crate) batches: Duration,
    pub(crate) folds: Duration,
}

impl SubscriptionWatchdogState {
    pub(crate) fn intended_waits(&self) -> IntendedWaits {
        *lock(&self.intended_waits)
    }

    /// Registers the waits that an adapter declares. The longest wait of each kind is kept.
    pub(crate) fn register_intended_waits(&self, waits: IntendedWaits) {
        let mut intended = lock(&self.intended_waits);
        (intended.batches, intended.folds) = (intended.batches.max(waits.batches), intended.folds.max(waits.folds));
    }
}
