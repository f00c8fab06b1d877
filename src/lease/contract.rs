//! A test suite that checks any [`LeaseStore`] against the requirements of the trait.

use std::sync::Arc;

use crate::lease::{LeaseStore, QuietMark, Renewal};

mod asks;
mod deletes;
mod lost_answer;
mod row;
mod takes;
mod views;
mod writes;

pub use self::lost_answer::LostAnswer;

/// Checks that `store` meets each requirement of [`LeaseStore`].
///
/// The tests use rows of consumers whose names start with `contract`. The table may contain rows of other consumers,
/// but no rows from an earlier run.
///
/// Call this on a tokio runtime, preferably one with several threads.
///
/// # Panics
///
/// Panics at the first requirement that the store violates, and if the store returns an error.
pub async fn run(store: Arc<dyn LeaseStore>) {
    takes::the_first_take_makes_the_row(&*store).await;
    takes::a_take_keeps_the_checkpoint_and_replaces_the_rest(&*store).await;
    takes::a_take_forgets_the_checkpoint_if_it_says_so(&*store).await;
    takes::a_take_stores_the_time_of_latest_in_a_row_without_a_checkpoint(&*store).await;
    takes::a_take_that_saw_another_state_is_refused_and_shows_the_row(&*store).await;
    takes::epochs_grow_with_takes_alone(&*store).await;
    takes::one_of_a_hundred_concurrent_takes_is_applied(&store).await;

    writes::run(&*store).await;

    asks::an_ask_marks_the_row_until_the_next_take(&*store).await;
    asks::the_end_of_a_shard_clears_the_mark(&*store).await;
    asks::an_ask_can_be_withdrawn(&*store).await;
    asks::an_ask_that_saw_another_state_is_refused(&*store).await;

    deletes::a_delete_removes_the_row_and_its_checkpoint(&*store).await;
    deletes::a_delete_that_saw_another_state_is_refused(&*store).await;

    views::leases_are_the_rows_of_one_consumer_and_stream(&*store).await;
    views::leases_are_all_rows_however_many(&*store).await;

    lost_answer::a_write_can_be_retried_after_its_response_was_lost(&store).await;
}

/// Checks that `store` keeps a mark of 3,400 bytes, which only [`remember_acks`](crate::KinesisStream::remember_acks)
/// needs. The conditions on the table are the same as for [`run`].
///
/// ```
/// # use std::sync::Arc;
/// # use kinesis_stream::{MemoryLeaseStore, contract};
/// # futures::executor::block_on(async {
/// contract::run_long_mark(Arc::new(MemoryLeaseStore::new())).await;
/// # });
/// ```
///
/// # Panics
///
/// Panics if the store refuses, truncates or drops the mark.
pub async fn run_long_mark(store: Arc<dyn LeaseStore>) {
    let row = row::TestRow::new(&*store, "a long mark");
    let held = row.acquire(row::OWNER_ONE).await;
    let mark = Some(QuietMark::from(&*format!("{:A<3400}", "acks/1 ")));
    let renewal = Renewal::default().with_checkpoint(Some(row::after("5"))).with_quiet(mark);
    _ = store.renew_with(&held, &renewal).await.expect("a store accepts a mark of 3,400 bytes");
    assert_eq!(row.lease().await.quiet, renewal.quiet, "a store keeps a mark of 3,400 bytes");
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{
        MemoryLeaseStore,
        lease::{Held, Lease, LeaseKey, Leases, Seen, StoreFuture, Take, Write},
        position::Checkpoint,
    };

    /// A faulty store: it drops marks, and a release overwrites the checkpoint.
    #[derive(Debug, Default)]
    struct Forgetful(MemoryLeaseStore);

    impl LeaseStore for Forgetful {
        fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
            self.0.read_leases(consumer, stream)
        }

        fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
            self.0.take(take)
        }

        fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
            Box::pin(async move { self.0.renew_with(held, &renewal.clone().with_quiet(None)).await })
        }

        fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
            Box::pin(async move {
                self.0.checkpoint(held, &Checkpoint::At("0".into())).await?;
                self.0.release(held).await
            })
        }

        fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
            self.0.ask(key, seen, by)
        }

        fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
            self.0.delete(key, seen)
        }
    }

    #[tokio::test]
    #[should_panic(expected = "keeps a mark of 3,400 bytes")]
    async fn a_store_that_drops_a_long_mark_fails() {
        run_long_mark(Arc::new(Forgetful::default())).await;
    }

    #[tokio::test]
    #[should_panic(expected = "a store keeps the mark")]
    async fn a_store_that_drops_a_short_mark_fails() {
        writes::a_renewal_stores_its_mark(&Forgetful::default()).await;
    }

    #[tokio::test]
    async fn a_store_that_breaks_a_promise_fails() {
        let run = std::panic::AssertUnwindSafe(run(Arc::new(Forgetful::default())));
        assert!(run.catch_unwind().await.is_err());
    }
}
