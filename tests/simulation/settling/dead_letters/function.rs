//! Dead letters that a function of the user stores (A7).

use std::sync::{Arc, Mutex};

use futures::future::pending;
use tokio::time::{Instant, sleep};

use super::{give_back_first, stats};
use crate::{
    DeadLetter, ErrorClass, Health, KinesisError, KinesisStream, Subscription, TooOld,
    error::chain::ErrorChain,
    simulation::model::harness::{Harness, error, horizon, item, millis, next, reliable, seconds, take, within, works},
    stats::Stall,
    util::mutex::lock,
};

/// What a call of the function does.
#[derive(Clone, Copy)]
enum Call {
    Takes(u64),
    Fails,
    Hangs,
    Panics,
}

/// A shard, and the calls of its subscription's function with their seconds.
struct Table {
    harness: Harness,
    calls: Arc<Mutex<Vec<(u64, DeadLetter)>>>,
}

impl Table {
    fn new(records: usize) -> Self {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", records);
        Self { harness, calls: Arc::default() }
    }

    /// Calls beyond the plan succeed at once.
    async fn subscribe(&self, stream: KinesisStream, plan: &[Call]) -> Subscription {
        let (calls, plan, start) = (Arc::clone(&self.calls), plan.to_vec(), Instant::now());
        let stream = stream.sink_check(works).dead_letter_with(move |letter| {
            let call = plan.get(lock(&calls).len()).copied().unwrap_or(Call::Takes(0));
            lock(&calls).push((start.elapsed().as_secs(), letter));
            async move {
                match call {
                    Call::Takes(time) => sleep(seconds(time)).await,
                    Call::Fails => return Err("the table is locked"),
                    Call::Hangs => pending().await,
                    Call::Panics => panic!("as planned"),
                }
                Ok(())
            }
        });
        self.harness.instance("me").subscribe(stream).await
    }

    /// A subscription that has just rejected its one record.
    async fn rejecting(plan: &[Call]) -> (Self, Subscription) {
        let table = Self::new(1);
        let mut subscription = table.subscribe(horizon(), plan).await;
        next(&mut subscription).await.reject("malformed");
        (table, subscription)
    }

    fn seconds(&self) -> Vec<u64> {
        lock(&self.calls).iter().map(|(second, _)| *second).collect()
    }

    async fn checkpoint_after(&self, time: u64) -> String {
        sleep(seconds(time)).await;
        self.harness.checkpoint("a").await
    }
}

// A7
#[tokio::test(start_paused = true)]
async fn a_spent_record_is_settled_once_the_function_has_stored_it() {
    let table = Table::new(2);
    let mut subscription = table.subscribe(horizon().max_attempts(2), &[Call::Takes(10)]).await;
    give_back_first(&mut subscription, 1).await;
    next(&mut subscription).await.nack_because("no such customer");
    assert_eq!([table.checkpoint_after(9).await, table.checkpoint_after(3).await], ["at a0", "after a1"]);
    assert_eq!((table.seconds(), stats(&subscription).dead_letters), (vec![1], 1));
    let (_, letter) = lock(&table.calls).remove(0);
    assert_eq!((letter.record().payload().as_ref(), letter.consumer()), (&b"a0"[..], "test"));
    assert_eq!((letter.attempts(), letter.is_rejected(), letter.reason()), (2, false, "no such customer"));
    assert!(table.harness.kinesis.written().is_empty());
}

// A7
#[tokio::test(start_paused = true)]
async fn sixteen_calls_run_at_a_time() {
    let table = Table::new(20);
    let mut subscription = table.subscribe(horizon(), &[Call::Takes(5); 20]).await;
    take(&mut subscription, 20).await.into_iter().for_each(|record| record.reject("malformed"));
    assert_eq!(table.checkpoint_after(12).await, "after a19");
    assert_eq!(table.seconds(), [[0; 16].as_slice(), &[5; 4]].concat());
}

// A7, X2
#[tokio::test(start_paused = true)]
async fn a_failing_function_is_retried_with_backoff_and_shows_in_the_health() {
    let (table, mut subscription) = Table::rejecting(&[Call::Fails; 7]).await;
    let failed = error(&mut subscription).await;
    assert_eq!(failed.class(), ErrorClass::Transient);
    assert!(ErrorChain(&failed).to_string().ends_with("the library retries: the table is locked"), "{failed:?}");
    assert_eq!(table.checkpoint_after(70).await, "at a0");
    let Health::Stalled(Stall::Failing { error, .. }) = subscription.stats().health() else { panic!("no stall") };
    assert!(matches!(error, KinesisError::DeadLetterFunction { .. }), "{error}");
    assert_eq!(table.checkpoint_after(60).await, "after a0");
    assert_eq!(table.seconds(), [0, 1, 3, 7, 15, 31, 63, 123]);
    assert!(subscription.stats().failing.is_empty());
}

// A7
#[tokio::test(start_paused = true)]
async fn a_hanging_call_times_out_and_is_retried() {
    let (table, mut subscription) = Table::rejecting(&[Call::Hangs]).await;
    let failed = error(&mut subscription).await;
    assert!(ErrorChain(&failed).to_string().ends_with("it did not return within 30s"), "{failed:?}");
    assert_eq!((&*table.checkpoint_after(3).await, table.seconds()), ("after a0", vec![0, 31]));
}

// A7, A15
#[tokio::test(start_paused = true)]
async fn a_call_that_panics_is_retried() {
    let (table, mut subscription) = Table::rejecting(&[Call::Panics]).await;
    let failed = error(&mut subscription).await;
    assert!(matches!(failed, KinesisError::DeadLetterFunction { .. }), "{failed}");
    assert_eq!((&*table.checkpoint_after(3).await, table.seconds()), ("after a0", vec![0, 1]));
}

// A7, A15, X1
#[tokio::test(start_paused = true)]
async fn panics_for_ten_records_in_a_row_end_the_subscription_and_settle_nothing() {
    let table = Table::new(10);
    let mut subscription = table.subscribe(reliable(), &[Call::Panics; 10]).await;
    take(&mut subscription, 10).await.into_iter().for_each(|record| record.reject("malformed"));
    assert!(matches!(error(&mut subscription).await, KinesisError::Interrupted { .. }));
    assert!(item(&mut subscription).await.is_none());
    assert_eq!(next(&mut table.harness.instance("next").subscribe(horizon()).await).await.payload(), "a0");
}

// A7, L9
#[tokio::test(start_paused = true)]
async fn closing_waits_for_a_call_under_way_up_to_the_drain_timeout() {
    for (call, expected) in [(Call::Takes(5), (5, true)), (Call::Hangs, (20, false)), (Call::Fails, (0, false))] {
        let (table, subscription) = Table::rejecting(&[call]).await;
        sleep(millis(1)).await;
        drop(subscription.close().await);
        assert_eq!((table.harness.millis() / 1_000, table.checkpoint_after(60).await == "after a0"), expected);
        assert_eq!(table.seconds(), [0]);
    }
}

// A8
#[tokio::test(start_paused = true)]
async fn old_records_go_to_the_function_unless_they_are_to_be_skipped() {
    for (stream, letters) in
        [(horizon(), 2), (horizon().too_old(TooOld::DeadLetter), 2), (horizon().too_old(TooOld::Skip), 0)]
    {
        let table = Table::new(2);
        sleep(seconds(600)).await;
        let mut subscription = table.subscribe(stream.max_age(seconds(60)), &[]).await;
        assert!(within(&mut subscription, seconds(1)).await.is_empty());
        assert_eq!((&*table.checkpoint_after(2).await, table.seconds().len()), ("after a1", letters));
        assert!(lock(&table.calls).iter().all(|(_, letter)| letter.reason().starts_with("older than")));
    }
}
