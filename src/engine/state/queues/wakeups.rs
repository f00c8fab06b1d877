//! Signals with which other tasks wake the renewer and the coordinator. Sending a signal needs no runtime and never
//! blocks.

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

/// Pending wake-up requests for the renewer and the coordinator. A request stays pending until its task takes it, and
/// repeated requests are coalesced.
#[derive(Debug, Default)]
pub(crate) struct Wakeups {
    /// The shards for which a lease store call is due.
    shards: Mutex<BTreeSet<ShardId>>,
    renewer: Notify,
    list: Notify,
    pass: Notify,
    shard_ended: Notify,
    // `Relaxed` suffices. The flag publishes no other data, and `list` orders a store before the listing that it
    // triggers: `notify_one` synchronizes with the waiter even if a notification is already stored.
    needs_stream_check: AtomicBool,
}

impl Wakeups {
    pub(crate) fn wake_renewer(&self, shard: &ShardId) {
        if lock(&self.shards).insert(shard.clone()) {
            self.renewer.notify_one();
        }
    }

    /// Waits until a lease store call is due for at least one shard, and takes all such shards.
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

    /// Wakes the coordinator because a shard has ended, and its children may start.
    pub(crate) fn on_shard_ended(&self) {
        self.shard_ended.notify_one();
    }

    pub(crate) fn shard_ended(&self) -> Notified<'_> {
        self.shard_ended.notified()
    }

    pub(crate) fn listing_requested(&self) -> Notified<'_> {
        self.list.notified()
    }

    /// Wakes the coordinator to run a pass without listing the shards.
    pub(crate) fn request_pass(&self) {
        self.pass.notify_one();
    }

    pub(crate) fn pass_requested(&self) -> Notified<'_> {
        self.pass.notified()
    }

    /// Makes the next listing check whether the stream has been recreated. Called when Kinesis rejects a call in a way
    /// that suggests this.
    pub(crate) fn request_stream_check(&self) {
        self.needs_stream_check.store(true, Ordering::Relaxed);
    }

    pub(crate) fn request_stream_check_now(&self) {
        self.request_stream_check();
        self.list.notify_one();
    }

    pub(crate) fn take_stream_check(&self) -> bool {
        self.needs_stream_check.swap(false, Ordering::Relaxed)
    }
}
