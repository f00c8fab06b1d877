//! Lets a full step keep its upstream steps running without receiving new records (B11).
//!
//! A future that is not polled keeps its resources, such as a connection that the full step needs, while its timeout
//! keeps running. A full step therefore continues to poll its source, and requests a *hold-back* from everything
//! upstream that would start new work: the subscription, `split_each`, and the library's steps with slots. The request
//! is passed in the [poll scope](super::poll_scope).
//!
//! **The poll scope also carries the shards that a step has stopped.** Unlike the subscription, `split_each` cannot use
//! the shard's backpressure count. That count includes upstream steps, whose backpressure would hold parts back from a
//! downstream step that has capacity.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::Waker,
};

use foldhash::fast::RandomState;

use crate::{delivery::shard_handle::ShardHandle, util::mutex::lock};

/// The maximum number of items that a step takes from upstream while it is full. At this limit, the step stops polling
/// its source.
pub(crate) const MAX_WAITING_ITEMS: usize = 10_000;

/// The hold-back state of a step that can become full. Dropping it wakes the upstream streams that have held back.
#[derive(Debug, Default)]
pub(super) struct HoldBack {
    /// The wakers of the streams that have held back. A combinator such as `select_all` polls a stream again only after
    /// that stream's waker is woken.
    wakers: Vec<Waker>,
    pub(super) stopped: StoppedShards,
}

impl HoldBack {
    /// Stores the waker of an upstream stream that has held back its items because this step is full. `release` wakes
    /// the stream once the step has capacity.
    ///
    /// A waker that matches `step_waker` is not stored, because its stream is polled whenever the step polls its
    /// source.
    pub(super) fn wake_later(&mut self, waker: Waker, step_waker: &Waker) {
        if !waker.will_wake(step_waker) && !self.wakers.iter().any(|known| known.will_wake(&waker)) {
            self.wakers.push(waker);
        }
    }

    /// Wakes all upstream streams that have held back their items while this step was full, so that they continue.
    #[inline]
    pub(super) fn release(&mut self) {
        if !self.wakers.is_empty() {
            wake_all(&mut self.wakers);
        }
    }
}

impl Drop for HoldBack {
    fn drop(&mut self) {
        self.release();
    }
}

fn wake_all(wakers: &mut Vec<Waker>) {
    wakers.drain(..).for_each(Waker::wake);
}

/// The shards that one step has [stopped](super::buffered::FlowControlHold::stop_shard). Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoppedShards(Arc<StoppedShardsInner>);

#[derive(Debug, Default)]
struct StoppedShardsInner {
    /// The total number of holds on all shards. Lets a poll skip the lock if no shard is stopped.
    holds: AtomicUsize,
    by_serial: Mutex<HashMap<usize, ShardStop, RandomState>>,
}

/// The holds that stop one shard, and the wakers to wake when the last hold is removed.
#[derive(Debug, Default)]
struct ShardStop {
    holds: usize,
    /// Whether the shard's items are waiting behind busy keys, so that an item with another key could still start.
    has_busy_keys: bool,
    wakers: Vec<Waker>,
}

impl StoppedShards {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.holds.load(Relaxed) == 0
    }

    pub(crate) fn contains(&self, shard: &ShardHandle) -> bool {
        !self.is_empty() && lock(&self.0.by_serial).contains_key(&shard.key().shard)
    }

    /// Records that the shard was stopped because its items are waiting behind busy keys, meaning keys whose earlier
    /// items are unfinished. An upstream `split_each` with other keys may then still yield parts. Does nothing if the
    /// shard is not stopped.
    pub(crate) fn mark_busy_keys(&self, shard: &ShardHandle) {
        if !self.is_empty()
            && let Some(stop) = lock(&self.0.by_serial).get_mut(&shard.key().shard)
        {
            stop.has_busy_keys = true;
        }
    }

    /// Returns `true` if the step that owns this list has stopped the shard, so that the caller, an upstream
    /// `split_each`, must hold back the shard's parts. In that case, also registers `waker` to be woken when the shard
    /// may continue.
    ///
    /// A shard that was stopped because of busy keys does not count as stopped if the caller `has_other_keys`.
    pub(super) fn register_if_stopped(&self, shard: &ShardHandle, has_other_keys: bool, waker: &Waker) -> bool {
        let mut stops = lock(&self.0.by_serial);
        let Some(stop) = stops.get_mut(&shard.key().shard) else { return false };
        if stop.has_busy_keys && has_other_keys {
            return false;
        }
        if !stop.wakers.iter().any(|known| known.will_wake(waker)) {
            stop.wakers.push(waker.clone());
        }
        true
    }

    /// Adds a hold on the shard with this `serial`, the number that identifies the shard's state. The shard stays
    /// stopped, so that an upstream `split_each` holds back its parts, until all its holds are removed.
    pub(super) fn add(&self, serial: usize) {
        self.0.holds.fetch_add(1, Relaxed);
        lock(&self.0.by_serial).entry(serial).or_default().holds += 1;
    }

    /// Removes a hold that keeps the shard with this `serial` stopped. Removing the last hold wakes the upstream
    /// streams that are waiting for the shard, after the lock is released.
    pub(super) fn remove(&self, serial: usize) {
        self.0.holds.fetch_sub(1, Relaxed);
        let mut wakers = Vec::new();
        if let Entry::Occupied(mut stop) = lock(&self.0.by_serial).entry(serial) {
            stop.get_mut().holds -= 1;
            if stop.get().holds == 0 {
                wakers = stop.remove().wakers;
            }
        }
        wake_all(&mut wakers);
    }
}
