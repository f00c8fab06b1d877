//! The running calls of the steps that write chunks. Such a call can hold records of any shard of the subscription.

use std::{collections::BTreeMap, sync::Mutex};

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// Whether the library will cancel a call that takes too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallLimit {
    Timeout,
    None,
}

/// The calls for chunks of one subscription.
#[derive(Debug, Default)]
pub(crate) struct RunningChunkCalls(Mutex<RunningCalls>);

#[derive(Debug, Default)]
struct RunningCalls {
    /// How many calls have begun.
    count: usize,
    /// The start and the limit of each running call, by its number.
    by_number: BTreeMap<usize, (Instant, CallLimit)>,
}

impl RunningChunkCalls {
    /// Notes that a call begins now, and returns its number.
    pub(crate) fn begin(&self, limit: CallLimit) -> usize {
        let mut calls = lock(&self.0);
        calls.count = calls.count.wrapping_add(1);
        let number = calls.count;
        calls.by_number.insert(number, (Instant::now(), limit));
        number
    }

    pub(crate) fn end(&self, number: usize) {
        lock(&self.0).by_number.remove(&number);
    }

    /// The number of the oldest running call that has no timeout.
    pub(super) fn oldest_without_timeout(&self) -> Option<usize> {
        let calls = lock(&self.0);
        calls.by_number.iter().find(|(_, (_, limit))| *limit == CallLimit::None).map(|(number, _)| *number)
    }

    /// Whether a call has been running for at least this long.
    pub(crate) fn has_run_for(&self, time: Duration) -> bool {
        lock(&self.0).by_number.values().any(|(began, _)| began.elapsed() >= time)
    }
}
