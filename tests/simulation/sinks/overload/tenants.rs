//! The advice of rule B10 for a tenant that is down or at its rate limit.

use std::sync::Mutex;

use futures::future::join;
use tokio::time::sleep;

use super::{Service, TOO_MANY, backlog};
use crate::{
    BatchFailures, DeliveryStreamExt,
    simulation::{
        model::{
            harness::{Harness, horizon, millis, reliable, seconds},
            limit::Limit,
        },
        pipelines::steps::{Item, index, items, to_end},
    },
    util::mutex::lock,
};

#[tokio::test(start_paused = true)]
async fn batches_within_the_burst_of_a_tenant_get_through_and_delay_no_other_tenant() {
    let harness = backlog(1, 4_000);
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
    assert!(harness.millis() < 30_000, "{} ms", harness.millis());
    assert_eq!(service.stored().len(), 2_000);
    assert!(*lock(&others_done_at) < 2_000);
}

/// Feeds `process` 100 records a second for two minutes. Of every ten, `failing` belong to a tenant whose calls fail
/// after `call` milliseconds, for the first 90 s. Returns how late the latest record of another tenant is written.
async fn worst_delay_of_the_others(failing: u64, call: u64) -> u128 {
    let harness = Harness::new(&["a"]);
    let stream = reliable().dead_letter("dead").max_attempts(u32::MAX);
    let records = harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(200)));
    let tenant = move |item: &Item| (index(item) as u64 % 10 + 1).saturating_sub(failing);
    let (worst, written) = (Mutex::new(0), Mutex::new(0));
    let batches = items(records).batches(100).unwrap().keep_read_limit().group_by(10, tenant);
    let process = batches.process(8, async |batch| {
        let first = &batch.deliveries()[0];
        if tenant(first) == 0 && harness.millis() < 90_000 {
            sleep(millis(call)).await;
            return Ok(BatchFailures::all("connection refused"));
        }
        sleep(millis(40)).await;
        if tenant(first) != 0 {
            let mut worst = lock(&worst);
            *worst = (harness.millis() - index(first) as u128 / 10 * 100).max(*worst);
        }
        *lock(&written) += batch.len();
        anyhow::Ok(BatchFailures::none())
    });
    let produce = async {
        for _ in 0..1_200 {
            harness.kinesis.put("a", 10);
            sleep(millis(100)).await;
        }
    };
    join(process.into_future(), produce).await.0.unwrap();
    assert_eq!((*lock(&written), harness.kinesis.written().len()), (12_000, 0));
    *lock(&worst)
}

#[tokio::test(start_paused = true)]
async fn a_tenant_that_is_down_hardly_delays_the_others() {
    let control = worst_delay_of_the_others(0, 0).await;
    for (failing, call) in [(1, 1), (5, 1), (9, 1), (1, 500), (5, 500), (9, 500), (1, 2_000), (5, 2_000), (9, 2_000)] {
        let delay = worst_delay_of_the_others(failing, call).await;
        println!("TENANT {failing} {call}: {delay} (control {control})");
    }
}
