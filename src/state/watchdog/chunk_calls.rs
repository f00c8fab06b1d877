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
    last_id: usize,
    /// The start and the limit of each running call, by its number.
    by_id: BTreeMap<usize, (Instant, CallLimit)>,
}

impl RunningChunkCalls {
    /// Notes that a call begins now, and returns its number.
    pub(crate) fn start(&self, limit: CallLimit) -> usize {
        let mut calls = lock(&self.0);
        calls.last_id = calls.last_id.wrapping_add(1);
        let id = calls.last_id;
        calls.by_id.insert(id, (Instant::now(), limit));
        id
    }

    pub(crate) fn end(&self, id: usize) {
        lock(&self.0).by_id.remove(&id);
    }

    /// The number of the oldest running call that has no timeout.
    pub(super) fn oldest_without_timeout(&self) -> Option<usize> {
        let calls = lock(&self.0);
        calls.by_id.iter().find(|(_, (_, limit))| *limit == CallLimit::None).map(|(id, _)| *id)
    }

    /// Whether a call has been running for at least this long.
    pub(crate) fn has_run_for(&self, time: Duration) -> bool {
        lock(&self.0).by_id.values().any(|(started_at, _)| started_at.elapsed() >= time)
    }
}
