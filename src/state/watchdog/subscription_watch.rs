//! What the watchdog keeps for the whole subscription.

use std::{
    sync::{Mutex, atomic::AtomicBool},
    time::Duration,
};

use super::{chunk_calls::RunningChunkCalls, overloads::OverloadTracker, retry_recoveries::RetryRecoveries};
use crate::{error::KinesisError, util::mutex::lock};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct SubscriptionWatchdogState {
    intended_waits: Mutex<IntendedWaits>,
    /// Never lock a shard while you hold this lock.
    pub(crate) overloads: Mutex<OverloadTracker>,
    pub(crate) recoveries: Mutex<RetryRecoveries>,
    pub(crate) chunk_calls: RunningChunkCalls,
    /// At the last check, some shard had long been unable to deliver records that it has read.
    pub(crate) is_delivery_blocked: AtomicBool,
    /// At the last check, a call for a chunk had run for unusually long.
    pub(crate) is_chunk_call_hanging: AtomicBool,
    /// At the last check, the lag had kept growing for minutes while the sink refused records.
    pub(crate) is_falling_behind: AtomicBool,
    /// The error with which the subscription ends once its dead letters are written.
    pub(super) deferred_stop: Mutex<Option<KinesisError>>,
}

/// How long adapters hold a record on purpose.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IntendedWaits {
    /// The wait in batches and chunks, where the record stays open.
    pub(crate) batches: Duration,
    pub(crate) folds: Duration,
}

impl SubscriptionWatchdogState {
    pub(crate) fn intended_waits(&self) -> IntendedWaits {
        *lock(&self.intended_waits)
    }

    /// Notes waits that an adapter has declared. The longest ones count.
    pub(crate) fn register_intended_waits(&self, waits: IntendedWaits) {
        let mut intended = lock(&self.intended_waits);
        (intended.batches, intended.folds) = (intended.batches.max(waits.batches), intended.folds.max(waits.folds));
    }
}
