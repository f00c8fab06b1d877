//! The advice of rule B10 for a tenant at its rate limit.

use std::sync::Mutex;

use super::{Service, TOO_MANY, backlog};
use crate::{
    BatchFailures, DeliveryStreamExt,
    simulation::{
        model::{
            harness::{horizon, seconds},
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
