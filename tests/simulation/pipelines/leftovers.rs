//! Deploys in which `remember_acks` must do no harm, although the records that it leaves fail again (A17).

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::ready,
};

use tokio::time::{sleep, timeout};

use super::steps::{run_for, to_end};
use crate::{
    Delivery, DeliveryStreamExt, HandlerError, KinesisError, KinesisStream,
    error::service::FailureKind,
    simulation::model::{
        harness::{Harness, down_during, horizon, millis, name, next, reliable, seconds, works},
        script::Rule,
        scripted_service::ServiceOp,
    },
};

fn as_in_the_readme() -> KinesisStream {
    horizon().max_attempts(5).dead_letter("dead").sink_check(works).remember_acks()
}

fn index(delivery: &Delivery) -> usize {
    name(delivery)[1..].parse().unwrap()
}

/// So many records of one key, which an old instance has acknowledged except for its leftovers.
async fn deployed(records: usize, is_left: fn(usize) -> bool) -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_keys("a", &"k".repeat(records));
    let mut old = harness.instance("old").subscribe(as_in_the_readme()).await;
    let mut left = Vec::new();
    for index in 0..records {
        let delivery = next(&mut old).await;
        if is_left(index) { left.push(delivery) } else { delivery.ack() }
    }
    drop(left);
    old.close().await;
    harness
}

// A17, B3, H1, B6
#[tokio::test(start_paused = true)]
async fn a_poison_leftover_delays_the_children_and_the_end_of_a_job_by_seconds() {
    for has_children in [true, false] {
        let harness = deployed(100, |index| index == 50).await;
        if has_children {
            harness.kinesis.split("a", ["b", "c"]);
            harness.kinesis.put("b", 10);
        }
        let write = async |delivery: &Delivery| if index(delivery) == 50 { Err("bad") } else { Ok(()) };
        let job = harness.instance("new").subscribe(as_in_the_readme().stop_at_tip()).await.handle(32, write);
        // Without children, the leftover is the only record of this run.
        assert_eq!(matches!(to_end(job).await, Err(KinesisError::NothingSucceeded { .. })), !has_children);
        assert!(harness.millis() < 40_000, "{} ms", harness.millis());
        assert_eq!(harness.kinesis.written().len(), 1);
    }
}

// A17, B3
#[tokio::test(start_paused = true)]
async fn a_deploy_that_adds_key_order_takes_seconds_longer_than_without_the_list() {
    let mut times = Vec::new();
    for stream in [horizon().max_attempts(5).dead_letter("dead").sink_check(works), as_in_the_readme()] {
        let harness = deployed(60, |index| index % 10 == 1).await;
        let write = async |delivery: &Delivery| if index(delivery) % 10 == 1 { Err("bad") } else { Ok(()) };
        let records = harness.instance("new").subscribe(stream.stop_at_tip()).await;
        let handled = timeout(seconds(3_600), records.handle(32, write).in_key_order()).await.unwrap();
        // With the list, the leftovers are the only records of this run.
        assert_eq!(matches!(handled, Err(KinesisError::NothingSucceeded { .. })), !times.is_empty(), "{handled:?}");
        assert_eq!(harness.kinesis.written().len(), 6);
        times.push(harness.millis());
    }
    assert!(times[1] < times[0] + 25_000, "{times:?}");
}

// A17, B3
#[tokio::test(start_paused = true)]
async fn an_outage_on_a_quiet_stream_makes_no_leftover_a_dead_letter() {
    let harness = deployed(80, |index| index % 10 == 0).await;
    let write = async |_: &Delivery| if harness.millis() < 200_000 { Err("down") } else { Ok(()) };
    let stream = as_in_the_readme().sink_check(down_during(0..200_000 - harness.millis()));
    run_for(300, harness.instance("new").subscribe(stream).await.handle(32, write)).await;
    assert_eq!((harness.kinesis.written().len(), &*harness.checkpoint("a").await), (0, "after a79"));
}

// A17, R9
#[tokio::test(start_paused = true)]
async fn the_time_of_passing_over_does_not_discard_the_list() {
    for throttles in [0, 60] {
        let harness = deployed(2_000, |index| index == 0).await;
        harness.kinesis.put("a", 10);
        let new = harness.instance("new");
        let written = RefCell::new(Vec::new());
        let write = async |delivery: &Delivery| {
            anyhow::ensure!(index(delivery) > 0, "bad");
            written.borrow_mut().push(index(delivery));
            Ok(())
        };
        let records = new.subscribe(as_in_the_readme().read_limit(10).stop_at_tip()).await;
        sleep(millis(100)).await;
        new.service.fail(Rule::on(ServiceOp::GetRecords).times(throttles), FailureKind::Throttled);
        to_end(records.handle(32, write)).await.unwrap();
        assert!(harness.millis() > 40_000);
        assert_eq!((written.take().len(), harness.kinesis.written().len()), (10, 1));
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn a_leftover_that_hangs_keeps_the_list() {
    for hangs_until in [8_000, 100_000] {
        let harness = deployed(10, |index| index == 0).await;
        let written = RefCell::new(BTreeSet::new());
        let write = async |delivery: &Delivery| {
            if index(delivery) == 0 {
                harness.until(hangs_until).await;
            }
            written.borrow_mut().insert(index(delivery));
            anyhow::Ok(())
        };
        let records = harness.instance("new").subscribe(horizon().remember_acks().stop_at_tip()).await;
        to_end(records.handle(32, write).timeout(seconds(5))).await.unwrap();
        assert_eq!(written.take(), BTreeSet::from([0]));
    }
}

// A17, A7
#[tokio::test(start_paused = true)]
async fn no_key_ends_with_an_older_value_after_its_dead_letter_was_denied() {
    for was_ordered in [true, false] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_keys("a", "xyzxyz");
        let values = RefCell::new(BTreeMap::new());
        for owner in ["old", "new"] {
            let stream =
                reliable().sink_check(works).dead_letter_with(|_| ready(Err::<(), _>("denied"))).remember_acks();
            let write = async |delivery: &Delivery| {
                anyhow::ensure!(owner == "new" || index(delivery) != 1, HandlerError::reject("a bug"));
                values.borrow_mut().insert(delivery.partition_key().unwrap().to_owned(), index(delivery));
                Ok(())
            };
            let records = harness.instance(owner).subscribe(stream).await.close_on(sleep(seconds(20)));
            let handled = records.handle(32, write);
            if owner == "new" || was_ordered { handled.in_key_order().await } else { handled.await }.unwrap();
        }
        assert_eq!(values.take().into_values().collect::<Vec<_>>(), [3, 4, 5], "ordered: {was_ordered}");
    }
}
