//! Counts the bytes of delivered records that wait inside the library: in an adapter, for redelivery, or to be written
//! as dead letters (A5).
//!
//! Such a record may wait for hours. A shard that has used up its [share](super::share) of the limit delivers no new
//! records. Its redeliveries and dead letters continue, and so do the other shards. The even share that each shard may
//! always use changes with the number of shards, so there is also a hard cap: at twice the limit, every shard that has
//! waiting records stops.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use tokio::sync::{Notify, futures::Notified};

use super::share::{ShardCount, SharedLimitUsage};
use crate::types::record::RetainedRecord;

/// The memory that a waiting record uses in addition to its payload, key and headers, in bytes. Measured by the
/// `memory` benchmark.
const WAITING_RECORD_OVERHEAD: usize = 700;

/// All blocked shards are woken each time another 1 / `WAKE_STEPS` of the limit is freed. Between two steps, only the
/// shard whose bytes were freed is woken. Any other shard that gains capacity notices at its next lease renewal.
const WAKE_STEPS: usize = 64;

/// The byte count of a subscription's waiting records. Clones share the count.
#[derive(Clone, Debug)]
pub(crate) struct WaitingBytes(Arc<WaitingBytesInner>);

#[derive(Debug)]
struct WaitingBytesInner {
    limit: usize,
    bytes: AtomicUsize,
    shards: ShardCount,
    /// Notified when any shard may have capacity again.
    any_capacity_freed: Notify,
}

/// The byte count of one shard's waiting records. Clones share the count.
#[derive(Clone, Debug)]
pub(crate) struct ShardWaitingBytes(Arc<ShardWaitingBytesInner>);

#[derive(Debug)]
struct ShardWaitingBytesInner {
    subscription: WaitingBytes,
    bytes: AtomicUsize,
    /// Notified when this shard may have capacity again.
    capacity_freed: Arc<Notify>,
}

impl WaitingBytes {
    pub(crate) fn new(limit: usize, shards: ShardCount) -> Self {
        Self(Arc::new(WaitingBytesInner {
            limit,
            bytes: AtomicUsize::new(0),
            shards,
            any_capacity_freed: Notify::new(),
        }))
    }

    pub(crate) fn for_shard(&self, capacity_freed: Arc<Notify>) -> ShardWaitingBytes {
        ShardWaitingBytes(Arc::new(ShardWaitingBytesInner {
            subscription: self.clone(),
            bytes: AtomicUsize::new(0),
            capacity_freed,
        }))
    }

    pub(crate) fn is_quarter_full(&self) -> bool {
        self.0.bytes.load(SeqCst) >= self.0.limit / 4
    }

    pub(crate) fn any_capacity_freed(&self) -> Notified<'_> {
        self.0.any_capacity_freed.notified()
    }
}

impl ShardWaitingBytes {
    /// Counts `record` as waiting until the returned guard is dropped.
    pub(crate) fn track(&self, record: &RetainedRecord) -> WaitingBytesGuard {
        self.track_bytes(record.bytes())
    }

    #[inline]
    pub(crate) fn track_bytes(&self, bytes: usize) -> WaitingBytesGuard {
        let mut guard = WaitingBytesGuard { shard: self.clone(), bytes: 0 };
        guard.add(bytes);
        guard
    }

    /// Returns whether the shard must stop delivering new records until it has fewer waiting records.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        let own = self.0.bytes.load(SeqCst);
        own > 0 && self.is_full_with(own)
    }

    // Kept out of line: `is_full` runs on every delivery and every ack, and most shards have no waiting bytes.
    #[inline(never)]
    fn is_full_with(&self, own: usize) -> bool {
        let all = &*self.0.subscription.0;
        let usage = SharedLimitUsage { own, total: all.bytes.load(SeqCst), limit: all.limit };
        !usage.allows_more(|| all.shards.get()) || usage.total / 2 >= all.limit
    }

    pub(crate) fn is_overfull(&self) -> bool {
        let all = &*self.0.subscription.0;
        all.bytes.load(SeqCst) >= all.limit.saturating_mul(2)
    }
}

/// Counts one or more records of a shard as waiting, until it is dropped.
#[derive(Debug)]
pub(crate) struct WaitingBytesGuard {
    shard: ShardWaitingBytes,
    bytes: usize,
}

impl WaitingBytesGuard {
    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) {
        let bytes = bytes + WAITING_RECORD_OVERHEAD;
        self.shard.0.bytes.fetch_add(bytes, SeqCst);
        self.shard.0.subscription.0.bytes.fetch_add(bytes, SeqCst);
        self.bytes += bytes;
    }

    #[inline]
    pub(crate) fn belongs_to(&self, shard: &ShardWaitingBytes) -> bool {
        Arc::ptr_eq(&self.shard.0, &shard.0)
    }

    pub(crate) fn is_shard_full(&self) -> bool {
        self.shard.is_full()
    }
}

impl Drop for WaitingBytesGuard {
    fn drop(&mut self) {
        let ShardWaitingBytesInner { subscription, bytes, capacity_freed } = &*self.shard.0;
        let WaitingBytesInner { limit, bytes: all_bytes, any_capacity_freed, .. } = &*subscription.0;
        bytes.fetch_sub(self.bytes, SeqCst);
        let before = all_bytes.fetch_sub(self.bytes, SeqCst);
        // If even a shard that held all the bytes had headroom, no shard was blocked, and none needs waking.
        if (SharedLimitUsage { own: before, total: before, limit: *limit }).has_headroom() {
            return;
        }
        let step = (limit / WAKE_STEPS).max(1);
        if before / step == (before - self.bytes) / step {
            capacity_freed.notify_waiters();
        } else {
            any_capacity_freed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt;

    use super::*;
    use crate::types::record::Headers;

    fn record(payload: usize, headers: Headers) -> RetainedRecord {
        RetainedRecord {
            payload: Bytes::from(vec![0; payload - WAITING_RECORD_OVERHEAD]),
            headers,
            partition_key: None,
            sequence_number: "1".into(),
            arrived_at: None,
            aggregated: None,
        }
    }

    fn shards<const N: usize>(limit: usize) -> (WaitingBytes, [ShardWaitingBytes; N]) {
        let count = ShardCount::default();
        (0..N).for_each(|_| std::mem::forget(count.register()));
        let all = WaitingBytes::new(limit, count);
        (all.clone(), std::array::from_fn(|_| all.for_shard(Arc::default())))
    }

    // A5
    #[test]
    fn at_the_limit_only_shards_that_hold_their_share_are_full() {
        let (_, [a, b, c]) = shards(4_500);
        let large = a.track(&record(3_500, Headers::default()));
        assert!(!a.is_full());
        let small = b.track(&record(1_000, Headers::default()));
        assert_eq!([&a, &b, &c].map(ShardWaitingBytes::is_full), [true, false, false]);
        let other = b.track(&record(1_000, Headers::default()));
        assert_eq!([&a, &b, &c].map(ShardWaitingBytes::is_full), [true, true, false]);
        drop(large);
        assert_eq!([&a, &b, &c].map(ShardWaitingBytes::is_full), [false; 3]);
        drop((small, other));
        assert_eq!(a.0.subscription.0.bytes.load(SeqCst), 0);
    }

    // A5
    #[test]
    fn a_limit_below_one_record_stops_only_shards_that_have_one() {
        let (_, [a, b]) = shards(1);
        let _waits = a.track(&record(700, Headers::default()));
        assert_eq!([&a, &b].map(ShardWaitingBytes::is_full), [true, false]);
    }

    // A5
    #[test]
    fn each_shard_gets_its_even_part_and_all_together_less_than_twice_the_limit() {
        let (all, shards) = shards::<10>(100_000);
        let mut waiting = Vec::new();
        for shard in &shards {
            while !shard.is_full() {
                waiting.push(shard.track(&record(1_000, Headers::default())));
            }
        }
        let held = shards.map(|shard| shard.0.bytes.load(SeqCst) / 1_000);
        assert_eq!((held, all.0.bytes.load(SeqCst)), ([88, 11, 10, 10, 10, 10, 10, 10, 10, 10], 179_000));
    }

    // A5
    #[test]
    fn headers_count() {
        let (_, [a]) = shards(1_000);
        let _waits = a.track(&record(700, [("name", "v".repeat(296))].into_iter().collect()));
        assert!(a.is_full());
    }

    // A5
    #[test]
    fn each_change_that_may_end_a_wait_is_notified() {
        let (all, [a, b]) = shards(640_000);
        let mut of_a =
            Vec::from([1_000, 639_000, 4_000, 1_000].map(|bytes| a.track(&record(bytes, Headers::default()))));
        let mut of_b = Vec::from([1_000, 1_000].map(|bytes| b.track(&record(bytes, Headers::default()))));
        let seen = |change: &mut dyn FnMut()| {
            let (any, own) = (all.any_capacity_freed(), a.0.capacity_freed.notified());
            tokio::pin!(any, own);
            any.as_mut().enable();
            own.as_mut().enable();
            change();
            (any.now_or_never().is_some(), own.now_or_never().is_some())
        };
        assert_eq!(seen(&mut || drop(of_a.pop())), (false, true), "a has fewer");
        assert_eq!(seen(&mut || drop(of_b.pop())), (false, false), "b has fewer");
        assert_eq!(seen(&mut || drop(of_a.drain(1..))), (true, false), "a part of the limit is free");
        assert_eq!(seen(&mut || drop(of_a.pop())), (false, false), "nobody waited");
    }
}
