//! How the other tasks wake the renewer and the coordinator. Needs no runtime and never blocks.

use std::{
    collections::BTreeSet,
    mem,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::{Notify, futures::Notified};

use crate::{types::id::ShardId, util::mutex::lock};

/// Requests for the renewer and the coordinator. Each is kept until its task takes it, and repeats count as one.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    /// Shards with a store call that is due.
    shards: Mutex<BTreeSet<ShardId>>,
    renewer: Notify,
    list: Notify,
    pass: Notify,
    // `Relaxed` suffices for both flags. They publish no other data, and `list` orders a store before the listing that
    // it triggers: `notify_one` synchronizes with the waiter even if a notification is already stored.
    needs_stream_check: AtomicBool,
    shard_ended: AtomicBool,
}

impl Wakeups {
    /// Wakes the renewer: a store call for this shard is due.
    pub(crate) fn wake_renewer(&self, shard: &ShardId) {
        if lock(&self.shards).insert(shard.clone()) {
            self.renewer.notify_one();
        }
    }

    /// Waits until shards have a store call that is due, and takes them all.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: it takes the shards only when the future is ready.
    pub(crate) async fn due_shards(&self) -> BTreeSet<ShardId> {
        loop {
            let shards = mem::take(&mut *lock(&self.shards));
            if !shards.is_empty() {
                return shards;
            }
            self.renewer.notified().await;
        }
    }

    /// Wakes the coordinator to list the shards at once: a shard has ended, so its children may start.
    pub(crate) fn on_shard_ended(&self) {
        self.shard_ended.store(true, Ordering::Relaxed);
        self.request_listing();
    }

    /// Whether a shard has ended since the last call.
    pub(crate) fn take_shard_ended(&self) -> bool {
        self.shard_ended.swap(false, Ordering::Relaxed)
    }

    /// Wakes the coordinator to list the shards at once, for example because a shard has been removed.
    pub(crate) fn request_listing(&self) {
        self.list.notify_one();
    }

    /// Notified by [`request_listing`](Self::request_listing).
    pub(crate) fn listing_requested(&self) -> Notified<'_> {
        self.list.notified()
    }

    /// Wakes the coordinator to make a pass without listing.
    pub(crate) fn request_pass(&self) {
        self.pass.notify_one();
    }

    /// Notified by [`request_pass`](Self::request_pass).
    pub(crate) fn pass_requested(&self) -> Notified<'_> {
        self.pass.notified()
    }

    /// Makes the next listing check whether the stream is still the same one, because the service rejected a call in a
    /// way that makes this doubtful.
    pub(crate) fn request_stream_check(&self) {
        self.needs_stream_check.store(true, Ordering::Relaxed);
    }

    /// Asks for the check of [`check_stream`](Self::check_stream), and lists at once.
    pub(crate) fn request_stream_check_now(&self) {
        self.request_stream_check();
        self.request_listing();
    }

    /// Whether a check of the stream was asked for since the last call.
    pub(crate) fn take_stream_check(&self) -> bool {
        self.needs_stream_check.swap(false, Ordering::Relaxed)
    }
}
