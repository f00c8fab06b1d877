//! Tracks the running calls of the steps that write chunks. Such a call can hold records from any shard of the
//! subscription.

use std::{collections::BTreeMap, sync::Mutex};

use tokio::time::{Duration, Instant};

use crate::util::mutex::lock;

/// Whether the library will cancel a call that takes too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallLimit {
    Timeout,
    None,
}

/// The running chunk calls of one subscription.
#[derive(Debug, Default)]
pub(crate) struct RunningChunkCalls(Mutex<RunningCalls>);

#[derive(Debug, Default)]
struct RunningCalls {
    /// The id of the most recently started call.
    last_id: usize,
    /// The start time and limit of each running call, by id.
    by_id: BTreeMap<usize, (Instant, CallLimit)>,
}

impl RunningChunkCalls {
    /// Records that a call to write a chunk starts now, so that the watchdog can detect a hang, and returns the id to
    /// pass to [`end`](Self::end). `limit` is whether the call has a timeout.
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

    /// Returns the id of the oldest running call that has no timeout.
    pub(super) fn oldest_without_timeout(&self) -> Option<usize> {
        let calls = lock(&self.0);
        calls.by_id.iter().find(|(_, (_, limit))| *limit == CallLimit::None).map(|(id, _)| *id)
    }

    /// Returns whether any call has been running for at least `time`.
    pub(crate) fn has_run_for(&self, time: Duration) -> bool {
        lock(&self.0).by_id.values().any(|(started_at, _)| started_at.elapsed() >= time)
    }
}
