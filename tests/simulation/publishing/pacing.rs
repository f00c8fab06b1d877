//! A sink sends at the rate that a shard accepts, and accepts what it can send in time (P4).

use futures::{StreamExt, future::join_all, stream};
use kinesis_stream_seeds::sampled;
use tokio::{
    task::JoinHandle,
    time::{Duration, Instant, sleep},
};

use super::{
    assert_in_order, cause, numbered,
    quota::{BYTES, Quota, REFILLS},
    sink, to,
};
use crate::{
    publishing::{
        error::PublishError,
        options::PublishTo,
        record::{Outgoing, PublishOrder},
        sink::PublishSink,
    },
    simulation::model::{
        harness::{millis, seconds},
        put_service::{PutService, ROUND_TRIP},
    },
};

fn sized(count: usize, size: impl Fn(usize) -> usize) -> impl Iterator<Item = Outgoing> {
    (0..count).map(move |number| Outgoing::new(format!("key {number}"), vec![b'.'; size(number)]))
}

/// What a stream has seen so far.
#[derive(Debug)]
struct Usage {
    stored: usize,
    resends: usize,
    /// Of what it could have stored since the start.
    percent: usize,
}

impl Usage {
    fn of(service: &PutService, per_second: usize) -> Self {
        let stored = service.stored().len();
        let sent: usize = service.asked().iter().map(|call| call.entries.len()).sum();
        let percent = stored * 100_000 / per_second / usize::try_from(service.millis()).unwrap();
        Self { stored, resends: sent - stored, percent }
    }
}

#[track_caller]
fn assert_paced(runs: &[Usage], records: usize) {
    println!("{runs:?}");
    assert!(runs.iter().all(|run| run.stored == records && run.percent >= 90 && run.resends < records), "{runs:?}");
}

/// One run of `publish_all` for each way to enforce the quota. The small size has only the fixed window.
async fn published(
    quota: impl Fn(usize) -> Quota,
    to: PublishTo,
    records: impl Iterator<Item = Outgoing>,
    per_second: usize,
) -> Vec<Usage> {
    let (records, mut runs) = (records.collect::<Vec<_>>(), Vec::new());
    for refill in sampled(2, REFILLS.into_iter().rev()) {
        let service = quota(refill).service();
        service.publisher().1.publish_all(to.clone(), records.clone()).await;
        runs.push(Usage::of(&service, per_second));
    }
    runs
}

fn usual(refill: usize) -> Quota {
    Quota::one_shard(1_000, refill)
}

fn forward(
    records: impl Iterator<Item = Outgoing> + Send + 'static,
    sink: &PublishSink,
) -> JoinHandle<Result<(), PublishError>> {
    tokio::spawn(stream::iter(records).map(Ok).forward(sink.clone()))
}

/// The longest time that one of twenty records takes, one after the other.
async fn longest_wait(sink: &PublishSink, record: impl Fn(u128) -> Outgoing) -> Duration {
    let mut longest = Duration::ZERO;
    for number in 0..20 {
        let begun = Instant::now();
        sink.publish(record(number)).await.unwrap();
        longest = longest.max(begun.elapsed());
    }
    longest
}

// P4
#[tokio::test(start_paused = true)]
async fn a_backlog_fills_its_shard_with_fewer_resends_than_records() {
    let mut runs = Vec::new();
    for (keys, order) in
        sampled(3, [(20_000, PublishOrder::ByKey), (100, PublishOrder::ByKey), (1, PublishOrder::Relaxed)])
    {
        runs.extend(published(usual, to().order(order), numbered(20_000, keys), 1_000).await);
    }
    assert_paced(&runs, 20_000);
}

// P3, P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_forwarded_backlog_that_outlasts_the_delivery_timeout_is_stored_in_order() {
    let (mut runs, mut results) = (Vec::new(), Vec::new());
    for (keys, refill) in sampled(3, [(30_000, 1), (30_000, 1_000), (1_000, 1)]) {
        let service = Quota::one_shard(200, refill).service();
        results.push(forward(numbered(30_000, keys), &sink(&service, to())).await.unwrap());
        runs.push(Usage::of(&service, 200));
        assert_in_order(&service.stored());
    }
    assert_paced(&runs, 30_000);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

// P4
#[tokio::test(start_paused = true)]
async fn a_few_keys_fill_a_slow_shard() {
    let slow = |refill| Quota::one_shard(200, refill);
    assert_paced(&published(slow, to(), numbered(4_000, 10), 200).await, 4_000);
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_distant_shard_is_filled() {
    let distant = |refill| Quota { round_trip: millis(100), ..usual(refill) };
    assert_paced(&published(distant, to(), numbered(20_000, 20_000), 1_000).await, 20_000);
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn each_of_several_shards_is_filled() {
    let three = |refill| Quota { shards: |_| 3, ..Quota::one_shard(200, refill) };
    assert_paced(&published(three, to(), numbered(18_000, 18_000), 600).await, 18_000);
}

// P4
#[tokio::test(start_paused = true)]
async fn large_records_fill_the_byte_quota() {
    for (count, size) in sampled(2, [(5_000, 10_000), (500, 100_000)]) {
        let to = to().max_in_flight_bytes(8 << 20);
        assert_paced(&published(usual, to, sized(count, |_| size), BYTES / size).await, count);
    }
}

// P4
#[cfg(feature = "kpl")]
#[tokio::test(start_paused = true)]
async fn aggregates_fill_the_byte_quota() {
    let service = usual(1).service();
    let sink = sink(&service, to().aggregate());
    let records = (0..10_000).map(|number| Outgoing::new(format!("key {}", number % 50), vec![b'.'; BYTES / 1_000]));
    forward(records, &sink).await.unwrap().unwrap();
    assert!(service.millis() < 11_000 && sink.stats().retries < 10_000, "{} {:?}", service.millis(), sink.stats());
}

// P4
#[tokio::test(start_paused = true)]
async fn small_records_do_not_starve_one_that_needs_the_quota_of_a_second() {
    let records = sized(6_000, |number| if number == 1_000 { 1_000_000 } else { 5_000 });
    let runs = published(usual, to().delivery_timeout(seconds(10)), records, 200).await;
    assert!(runs.iter().all(|run| run.stored == 6_000), "{runs:?}");
}

// P4
#[tokio::test(start_paused = true)]
async fn a_hot_shard_is_filled_and_delays_no_other() {
    let service = Quota { shards: |_| 4, ..usual(1) }.service();
    let sink = sink(&service, to());
    let in_shard = |shard: u128, number: u128| (shard << 126) + ((number * 7_919 % 1_024) << 116);
    let hot = numbered(20_000, 20_000).zip(0..).map(move |(record, at)| record.explicit_hash_key(in_shard(1, at)));
    let feeding = forward(hot, &sink);
    sleep(seconds(2)).await;
    for shard in [0, 2, 3] {
        let cold = |number| Outgoing::new("cold", "x").explicit_hash_key(in_shard(shard, number));
        assert!(longest_wait(&sink, cold).await <= 2 * ROUND_TRIP + millis(11));
    }
    feeding.await.unwrap().unwrap();
    assert_paced(&[Usage::of(&service, 1_000)], 20_060);
}

// P4
#[tokio::test(start_paused = true)]
async fn a_quiet_key_does_not_wait_for_the_backlog_of_other_keys_of_its_shard() {
    for order in [PublishOrder::ByKey, PublishOrder::Relaxed] {
        let sink = sink(&Quota::one_shard(200, 1).service(), to().order(order));
        let _feeding = forward(numbered(8_000, 100), &sink);
        sleep(seconds(3)).await;
        let longest = longest_wait(&sink, |number| Outgoing::new(format!("quiet {number}"), "x")).await;
        assert!(longest < seconds(2), "{order:?}: {longest:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn the_sink_accepts_what_a_throttled_shard_stores_within_the_delivery_timeout() {
    for keys in sampled(2, [usize::MAX, 10]) {
        let to = to().delivery_timeout(seconds(5)).max_in_flight_bytes(4 << 20);
        let sink = sink(&Quota::one_shard(200, 1).service(), to);
        let feeding = forward(numbered(usize::MAX, keys), &sink);
        // What it accepted before the first response takes 16 s.
        sleep(seconds(25)).await;
        for _ in 0..15 {
            let stats = sink.stats();
            assert!(stats.in_flight <= 1_000 && stats.oldest < Some(seconds(5)), "{stats:?}");
            assert_eq!((stats.waiting, stats.failed), (1, 0), "{keys} keys");
            sleep(seconds(1)).await;
        }
        assert!(sink.stats().published >= 40 * 180, "{:?}", sink.stats());
        feeding.abort();
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn records_expire_in_time_if_their_shard_stores_nothing() {
    let service = Quota::one_shard(0, 1).service();
    let results = service.publisher().1.publish_all(to(), numbered(6_000, 5_000)).await;
    assert!(results.iter().all(|result| result.as_ref().is_err_and(|error| cause(error) == "gave up")));
    assert!((120_000..=120_020).contains(&service.millis()), "{}", service.millis());
    assert!(Usage::of(&service, 1).resends < 6_000, "{:?}", Usage::of(&service, 1));
}

// P4
#[tokio::test(start_paused = true)]
async fn the_rate_follows_a_split() {
    let shards = |time| if time < seconds(10) { 1 } else { 4 };
    let split = |refill| Quota { shards, ..Quota::one_shard(200, refill) };
    // 2,000 records in ten seconds, and 16,000 in twenty more.
    assert_paced(&published(split, to(), numbered(18_000, 18_000), 600).await, 18_000);
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn two_sinks_share_a_shard() {
    let service = usual(1).service();
    let both = [(); 2].map(|()| forward(numbered(15_000, 1_000), &sink(&service, to())));
    assert!(join_all(both).await.into_iter().all(|result| result.unwrap().is_ok()));
    assert_paced(&[Usage::of(&service, 1_000)], 30_000);
}

// P3
#[tokio::test(start_paused = true)]
async fn a_sink_that_is_never_throttled_sends_full_requests_without_a_pause() {
    let service = PutService::kind();
    forward(numbered(20_000, 20_000), &sink(&service, to())).await.unwrap().unwrap();
    assert_eq!((service.asked().len(), service.millis()), (40, 5 * ROUND_TRIP.as_millis()));
}
