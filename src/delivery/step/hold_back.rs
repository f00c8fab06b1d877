//! How a step that is full keeps the steps before it moving, and still gets no new records (B11).
//!
//! A future that is not polled keeps what it holds, such as a connection that the full step needs, while its timeout
//! runs. So the full step goes on polling, and asks those that would begin new work to hold back: the subscription,
//! `split_each`, and the library's steps with slots. The request travels in the [scope](super::poll_scope) of the poll.
//!
//! **The shards that a step has stopped travel with it.** `split_each` cannot ask the shard for its backpressure, as
//! the subscription does: that of an earlier step would hold parts back from a later one that has room.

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

/// How many items a step takes from the steps before it while it is full, at most. Then it stops polling them.
pub(crate) const MAX_WAITING_ITEMS: usize = 10_000;

/// The side of the step that can be full. Dropping it lets the others go on.
#[derive(Debug, Default)]
pub(super) struct HoldBack {
    /// A combinator such as `select_all` polls a stream again only after the stream has woken it.
    wakers: Vec<Waker>,
    pub(super) stopped: StoppedShards,
}

impl HoldBack {
    /// Keeps the waker of a stream that has held back. One that has the step's `own` waker is polled whenever the step
    /// polls, and needs no wake.
    pub(super) fn wake_later(&mut self, waker: Waker, step_waker: &Waker) {
        if !waker.will_wake(step_waker) && !self.wakers.iter().any(|known| known.will_wake(&waker)) {
            self.wakers.push(waker);
        }
    }

    /// Lets those go on who have held back.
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
    /// The holds of all shards, which spares each poll the lock.
    holds: AtomicUsize,
    by_serial: Mutex<HashMap<usize, ShardStop, RandomState>>,
}

#[derive(Debug, Default)]
struct ShardStop {
    holds: usize,
    /// The items wait behind busy keys, so one with another key could start.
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

    /// Notes that the shard was stopped because its items wait behind busy keys.
    pub(crate) fn mark_busy_keys(&self, shard: &ShardHandle) {
        if !self.is_empty()
            && let Some(stop) = lock(&self.0.by_serial).get_mut(&shard.key().shard)
        {
            stop.has_busy_keys = true;
        }
    }

    /// False if the shard is not stopped.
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

    pub(super) fn add(&self, serial: usize) {
        self.0.holds.fetch_add(1, Relaxed);
        lock(&self.0.by_serial).entry(serial).or_default().holds += 1;
    }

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
