//! A store wrapper that loses a response, and the contract test that a retry is then harmless.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use super::row::{self, OWNER_ONE, OWNER_TWO, TestRow, after};
use crate::{
    error::service::StoreError,
    lease::{Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
    position::Checkpoint,
};

/// A store wrapper that applies one write but returns an error for it, as when a connection breaks after the request
/// was sent. Use it to test code that retries writes.
#[derive(Debug)]
pub struct LostAnswer {
    store: Arc<dyn LeaseStore>,
    writes: AtomicUsize,
    lost_write_number: usize,
}

impl LostAnswer {
    /// Wraps `store`, and loses the response to write number `lost`. Writes are numbered from 1.
    pub fn new(store: Arc<dyn LeaseStore>, lost: usize) -> Self {
        Self { store, writes: AtomicUsize::new(0), lost_write_number: lost }
    }

    fn forward_write<'a, T: Send + 'a>(&'a self, write: StoreFuture<'a, T>) -> StoreFuture<'a, T> {
        Box::pin(async move {
            let response = write.await?;
            if self.writes.fetch_add(1, Ordering::Relaxed) + 1 == self.lost_write_number {
                return Err(StoreError::new("the write was applied, but its response was lost"));
            }
            Ok(response)
        })
    }
}

impl LeaseStore for LostAnswer {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        self.store.read_leases(consumer, stream)
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        self.forward_write(self.store.take(take))
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        self.forward_write(self.store.renew_with(held, renewal))
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.forward_write(self.store.release(held))
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.forward_write(self.store.ask(key, seen, by))
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.forward_write(self.store.delete(key, seen))
    }
}

/// Takes, checkpoints, renews and releases a lease five times, losing the response to a different write each time.
/// After the retry, the final row must always be the same, apart from its counter.
pub(super) async fn a_write_can_be_retried_after_its_response_was_lost(store: &Arc<dyn LeaseStore>) {
    for lost in 1..=5 {
        let flaky = LostAnswer::new(Arc::clone(store), lost);
        let test_row = TestRow::new(&flaky, &format!("lost answer {lost}"));
        let take = row::take(&test_row.key, OWNER_ONE, None);
        let held = match retry_once(|| flaky.take(&take)).await {
            Write::Applied(taken) | Write::Refused(Some(taken)) if taken.owner.as_deref() == Some(OWNER_ONE) => {
                test_row.held(OWNER_ONE, taken.epoch)
            }
            other => panic!("a repeated take is refused with the row that it made, not with {other:?}"),
        };
        let (begin, settled) = (Checkpoint::At("5".into()), after("5"));
        assert_eq!(retry_once(|| flaky.checkpoint(&held, &begin)).await, Write::Applied(()));
        assert_eq!(retry_once(|| flaky.renew(&held)).await, Write::Applied(()));
        assert_eq!(retry_once(|| flaky.checkpoint(&held, &settled)).await, Write::Applied(()));
        retry_once(|| flaky.release(&held)).await;

        let end = test_row.lease().await;
        let expected = Lease {
            owner: None,
            checkpoint: Some(settled),
            counter: end.counter,
            ..row::first_lease(&test_row.key, OWNER_ONE)
        };
        assert_eq!(end, expected, "with the response of write {lost} lost");
        assert_eq!(test_row.acquire(OWNER_TWO).await.epoch, 2);
    }
}

async fn retry_once<'a, T>(call: impl Fn() -> StoreFuture<'a, T> + Send) -> T
where
    T: Send + 'a,
{
    match call().await {
        Ok(response) => response,
        Err(_) => call().await.expect("the second response arrives"),
    }
}
