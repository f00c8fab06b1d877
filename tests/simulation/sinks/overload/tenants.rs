//! The advice of rule B10 for a tenant that is down or at its rate limit.

use std::sync::Mutex;

use futures::future::join;
use kinesis_stream_seeds::scaled;
use tokio::time::{sleep, timeout};

use super::{Service, TOO_MANY, backlog};
use crate::{
    BatchFailures, DeliveryStreamExt, KinesisStream,
    simulation::{
        model::{
            harness::{Harness, down_during, horizon, millis, reliable, seconds},
            limit::Limit,
        },
        pipelines::{
            pairs::pairs,
            steps::{Item, index, items, to_end},
        },
    },
    util::mutex::lock,
};

#[tokio::test(start_paused = true)]
async fn batches_within_the_burst_of_a_tenant_get_through_and_delay_no_other_tenant() {
    let (records, within): (usize, u128) = scaled((2_400, 20_000), (4_000, 30_000));
    let harness = backlog(1, records);
    let service = Service::new(Limit::WholeCalls { per_second: 100, burst: 100 });
    let others_done_at = Mutex::new(0);
    let is_limited = |item: &Item| index(item).is_multiple_of(2);
    let stream = horizon().retry_backoff(seconds(1)..=seconds(1)).stop_at_tip();
    let items = items(harness.instance("me").subscribe(stream).await);
    let batches = items.batches(100).unwrap().keep_read_limit().group_by(2, is_limited);
    let written = batches.process(8, async |batch| {
        if !batch.iter().any(is_limited) {
            *lock(&others_done_at) = harness.millis();
        } else if service.send(batch.payloads().cloned().collect()).await[0] == 429 {
            return Ok(BatchFailures::all(TOO_MANY));
        }
        anyhow::Ok(BatchFailures::none())
    });
    to_end(written).await.unwrap();
    assert!(harness.millis() < within, "{} ms", harness.millis());
    assert_eq!(service.stored().len(), records / 2);
    assert!(*lock(&others_done_at) < 2_000);
}

/// How long a tenant is down, in milliseconds. The small size still outlasts five attempts and the stall limit.
fn downtime() -> u128 {
    scaled(31_000, 90_000)
}

/// Feeds `process` 100 records a second, batched by tenant. One record in `others_every` belongs to a healthy tenant,
/// and the rest to one that is down for the first [`downtime`]. Checks that every record is written. Returns how late
/// the healthy tenant's records are at worst, in milliseconds, and whether delivery was paused.
async fn with_a_tenant_down(stream: KinesisStream, others_every: usize) -> (u128, bool) {
    let (puts, time): (usize, u64) = scaled((350, 100), (1_200, 200));
    let harness = Harness::new(&["a"]);
    let records = harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(time)));
    let stats = records.stats_handle();
    let is_healthy = move |item: &Item| (index(item) + 1).is_multiple_of(others_every);
    let (worst, written) = (Mutex::new(0), Mutex::new(0));
    let batches = items(records).batches(100).unwrap().keep_read_limit().group_by(2, is_healthy);
    let process = batches.process(8, async |batch| {
        let first = &batch.deliveries()[0];
        if is_healthy(first) {
            let mut worst = lock(&worst);
            *worst = (harness.millis() - index(first) as u128 / 10 * 100).max(*worst);
        } else if harness.millis() < downtime() {
            return Ok(BatchFailures::all("connection refused"));
        }
        *lock(&written) += batch.len();
        anyhow::Ok(BatchFailures::none())
    });
    let produce = async {
        let mut was_paused = false;
        for _ in 0..puts {
            harness.kinesis.put("a", 10);
            sleep(millis(100)).await;
            was_paused |= stats.snapshot().sink_failure.is_some_and(|failure| failure.is_paused);
        }
        was_paused
    };
    let (result, was_paused) = join(process.into_future(), produce).await;
    result.unwrap();
    assert_eq!((*lock(&written), harness.kinesis.written().len()), (10 * puts, 0));
    (*lock(&worst), was_paused)
}

// B3, B10
#[tokio::test(start_paused = true)]
async fn a_tenant_that_is_down_delays_no_other_however_few_records_they_have() {
    let streams = [reliable(), reliable().dead_letter("dead").max_attempts(u32::MAX)];
    for (others_every, stream) in pairs(&[1_000, 100, 2], &streams) {
        let (delay, was_paused) = with_a_tenant_down(stream, others_every).await;
        assert!(delay < 1_500 && !was_paused, "one in {others_every}: {delay} ms, paused: {was_paused}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn with_limited_attempts_an_outage_of_all_groups_pauses_and_makes_no_dead_letter() {
    let stream = reliable().dead_letter("dead").sink_check(down_during(0..downtime()));
    assert!(with_a_tenant_down(stream, usize::MAX).await.1);
}

// B3
#[tokio::test(start_paused = true)]
async fn an_outage_of_all_groups_is_reported_and_pauses_delivery_from_ten_groups_on() {
    for (groups, is_paused) in [(9, false), (10, true)] {
        let harness = backlog(1, 200);
        let records = harness.instance("me").subscribe(reliable()).await;
        let stats = records.stats_handle();
        let batches = items(records).batches(100).unwrap().group_by(10, move |item| index(item) % groups);
        let process = batches.process(8, async |_| anyhow::Ok(BatchFailures::all("connection refused")));
        timeout(seconds(40), process).await.unwrap_err();
        let failure = stats.snapshot().sink_failure.expect("the failure is reported");
        assert_eq!((&*failure.reason, failure.is_paused), ("connection refused", is_paused));
    }
}
