//! A user's lease store that forwards to a `MemoryLeaseStore`.

use std::ops::Range;

use kinesis_stream::{
    Held, Lease, LeaseKey, LeaseStore, Leases, MemoryLeaseStore, Renewal, Seen, StoreError, Take, Write,
    lease::StoreFuture,
};
use tokio::time::{Duration, Instant};

#[derive(Clone, Debug)]
pub(crate) struct Wrapper {
    store: MemoryLeaseStore,
    /// The last digits of the shards whose takes fail until `throttled_until`.
    throttled_shards: &'static [char],
    throttled_until: Instant,
    unreadable_during: Option<Range<Instant>>,
}

impl Wrapper {
    pub(crate) fn new(store: MemoryLeaseStore) -> Self {
        Self { store, throttled_shards: &[], throttled_until: Instant::now(), unreadable_during: None }
    }

    /// Fails the takes of the shards with these `last_digits` for `duration`.
    pub(crate) fn throttle_takes(self, last_digits: &'static [char], duration: Duration) -> Self {
        Self { throttled_shards: last_digits, throttled_until: Instant::now() + duration, ..self }
    }

    pub(crate) fn fail_reads(self, during: Range<Instant>) -> Self {
        Self { unreadable_during: Some(during), ..self }
    }
}

impl LeaseStore for Wrapper {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        if self.unreadable_during.as_ref().is_some_and(|during| during.contains(&Instant::now())) {
            return Box::pin(async { Err(StoreError::new("down")) });
        }
        self.store.read_leases(consumer, stream)
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        if take.key.shard.as_str().ends_with(self.throttled_shards) && Instant::now() < self.throttled_until {
            return Box::pin(async { Err(StoreError::new("throttled")) });
        }
        self.store.take(take)
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        self.store.renew_with(held, renewal)
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.store.release(held)
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.store.ask(key, seen, by)
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.store.delete(key, seen)
    }
}
