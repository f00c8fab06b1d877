//! A backlog runs at the limit of its sink, in order, and with few calls in vain.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{BUCKET, Program, Refuses, Service, TOO_MANY, backlog, one_attempt, readme};
use crate::{
    Batch, DeliveryStreamExt, HandlerError,
    simulation::{
        model::{
            harness::{horizon, range, seconds, works},
            limit::Limit,
        },
        pipelines::steps::{items, parts, split, to_end},
        sinks::database::{dead, during},
    },
};

const CONCURRENT: Limit = Limit::Concurrent { calls: 8, millis: 40 };

/// Stores a backlog without a dead letter, within so many seconds. Each item is sent so many times on average at most.
async fn check(
    program: Program,
    limit: Limit,
    (shards, records): (usize, usize),
    within: u64,
    sends: usize,
) -> Service {
    let harness = backlog(shards, records);
    let service = Service::new(limit);
    let subscription = harness.instance("me").subscribe(one_attempt().stop_at_tip()).await;
    let stats = subscription.stats_handle();
    to_end(service.run(program, items(subscription))).await.unwrap();
    let sent = service.log().sent.len();
    let last = service.log().stored.last().unwrap().1;
    println!("{program:?}, {limit:?}, {shards} shards: {last} ms, {sent} sent for {records}");
    assert_eq!((service.stored().len(), BTreeSet::from_iter(service.stored()).len()), (records, records));
    assert_eq!(dead(&harness).len(), 0);
    assert!(last <= within * 1_000 && sent <= sends * records);
    let counted: u64 = stats.snapshot().shards.iter().map(|shard| shard.overloaded).sum();
    assert_eq!(counted, (sent - records) as u64);
    if program != Program::Handle && program != Program::MapRetrying {
        assert_keys_in_order(&service.stored());
    }
    service
}

fn assert_keys_in_order(stored: &[String]) {
    let mut last = BTreeMap::new();
    for name in stored {
        let index: usize = name[1..].parse().unwrap();
        assert!(last.insert((&name[..1], index % 50), index) < Some(index), "{name} was overtaken");
    }
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn single_calls_take_a_fifth_more_than_the_best_time_at_most() {
    for program in sampled(3, Program::OF_ITEMS) {
        for limit in [BUCKET, Limit::Items { per_second: 200, burst: 10 }, CONCURRENT] {
            check(program, limit, (4, 6_000), 36, 2).await;
        }
    }
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn batches_take_a_fifth_more_than_the_best_time_at_most() {
    for program in sampled(2, Program::OF_BATCHES) {
        for shards in sampled(2, [4, 1]) {
            check(program, BUCKET, (shards, 6_000), 36, 6).await;
            check(program, Limit::Items { per_second: 200, burst: 40 }, (shards, 6_000), 36, 6).await;
        }
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn a_batch_that_exceeds_the_burst_is_halved() {
    for (shards, burst) in sampled(2, [(4, 200), (1, 200), (4, 50), (1, 50)]) {
        check(Program::Process, Limit::WholeCalls { per_second: 200, burst }, (shards, 6_000), 42, 15).await;
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn a_batch_that_exceeds_the_burst_gets_through_although_refused_calls_use_the_limit_up() {
    for shards in [1, 4] {
        check(Program::Process, Limit::RolledBack { per_second: 200, burst: 200 }, (shards, 2_000), 60, 30).await;
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn a_limit_of_requests_is_not_spent_on_small_batches() {
    let one_a_second = Limit::Requests { per_second: 1, burst: 2 };
    // The limit, what is refused besides, and the seconds for twelve batches.
    let table: [(_, Refuses, _); 5] = [
        (one_a_second, |_, _| false, 16),
        (one_a_second, |_, at| at < 3_000, 20),
        (one_a_second, |_, at| (2_000..62_000).contains(&at), 80),
        (one_a_second, |name, at| (name[1..].parse::<u64>().unwrap() + at) % 50 == 0, 36),
        (Limit::Concurrent { calls: 1, millis: 15_000 }, |_, _| false, 200),
    ];
    for (row, (limit, refuses, within)) in sampled(2, table.into_iter().enumerate()) {
        let harness = backlog(4, 6_000);
        let service = Service { refuses, ..Service::new(limit) };
        let subscription = harness.instance("me").subscribe(readme().stop_at_tip()).await;
        to_end(service.run(Program::Process, items(subscription))).await.unwrap();
        assert_eq!(service.stored().len(), 6_000);
        assert!(harness.millis() < within * 1_000, "row {row}: {} ms", harness.millis());
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn under_a_limit_of_concurrent_calls_no_item_waits_for_the_whole_backlog() {
    let service = check(Program::Handle, Limit::Concurrent { calls: 1, millis: 40 }, (4, 1_500), 72, 2).await;
    let log = service.log();
    let first_sent: BTreeMap<_, _> = log.sent.iter().rev().cloned().collect();
    let longest = log.stored.iter().map(|(name, at)| at - first_sent[name]).max().unwrap();
    // An item needs a second turn if the pause of another one ends in the same millisecond as the call.
    assert!(longest < 22_000, "{longest} ms");
}

// B13
#[tokio::test(start_paused = true)]
async fn under_a_limit_of_concurrent_calls_no_shard_waits_for_the_backlog_of_another() {
    let (records, within): (usize, u128) = scaled((1_600, 40_000), (3_000, 72_000));
    let harness = backlog(2, records);
    let service = Service::new(Limit::Concurrent { calls: 1, millis: 40 });
    let batches = items(harness.instance("me").subscribe(readme().stop_at_tip()).await).batches(2).unwrap();
    to_end(batches.process(8, async |batch| service.post_all(&batch).await)).await.unwrap();
    let first_calls = ["a2", "b2"].map(|name| service.calls_for(name)[0]);
    assert!(first_calls.iter().all(|at| *at < 12_000), "{first_calls:?}");
    assert!(service.stored().len() == records && harness.millis() < within, "{} ms", harness.millis());
}

// B13
#[tokio::test(start_paused = true)]
async fn after_an_overload_a_shard_does_not_queue_behind_shards_that_stay_refused() {
    // What is refused, and when the sink has room for the shard `d` again.
    let table: [(Refuses, u64); 3] = [
        (|name, at| !name.starts_with('d') || at < 45_000, 45_000),
        (|name, at| !name.starts_with('d') || at < 60_000, 60_000),
        (|name, at| !name.starts_with('d') || at < 75_000, 75_000),
    ];
    for (refuses, recovered_at) in table {
        let service = Service { retry_after: seconds(10), ..Service::refusing(refuses) };
        let records = items(backlog(4, 400).instance("me").subscribe(readme()).await);
        let write = async |batch: Arc<Batch<String>>| {
            let statuses = service.send(batch.payloads().cloned().collect()).await;
            let refusal = HandlerError::overloaded(TOO_MANY).retry_after(service.retry_after);
            if statuses[0] == 200 { Ok(()) } else { Err(refusal) }
        };
        during(records.batches(100).unwrap().process(8, write), sleep(seconds(scaled(recovered_at / 1_000 + 25, 120))))
            .await;
        let log = service.log();
        assert_eq!(log.stored.len(), 100);
        let delay = log.stored.last().unwrap().1 - recovered_at;
        assert!(delay < 22_000, "{delay} ms after {recovered_at} ms");
    }
}

// B13, A9
#[tokio::test(start_paused = true)]
async fn only_the_refused_parts_of_a_record_are_sent_again() {
    for program in Program::ALL {
        let harness = backlog(1, 3);
        let service = Service::new(Limit::WholeCalls { per_second: 20, burst: 10 });
        let subscription = harness.instance("me").subscribe(one_attempt().stop_at_tip()).await;
        to_end(service.run(program, split(items(subscription), 60))).await.unwrap();
        assert_eq!(service.stored().len(), 180, "{program:?}");
        assert_eq!(BTreeSet::from_iter(service.stored()), BTreeSet::from_iter(parts(3, 60)), "{program:?}");
    }
}

// B13, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_poison_record_amid_overload_costs_one_dead_letter() {
    for program in Program::ALL {
        let harness = backlog(4, 1_200);
        let service = Service { poison: "b70", ..Service::new(Limit::Items { per_second: 40, burst: 40 }) };
        let subscription = harness.instance("me").subscribe(readme().stop_at_tip()).await;
        to_end(service.run(program, items(subscription))).await.unwrap();
        assert_eq!(Vec::from_iter(dead(&harness)), ["b70"], "{program:?}");
        // The job's end may need a probe (B3).
        assert_eq!(BTreeSet::from_iter(service.stored()).len(), 1_199, "{program:?}");
        assert!(service.stored().len() <= 1_200, "{program:?}");
    }
}

// B13, A8
#[tokio::test(start_paused = true)]
async fn in_order_refused_items_stay_beside_a_failed_one_and_keep_their_attempts() {
    let harness = backlog(1, 3);
    let service = Service { poison: "a1", ..Service::refusing(|name, at| name != "a1" && at < 5_000) };
    let stream = horizon().max_attempts(2).dead_letter("dead").sink_check(works).stop_at_tip();
    let batches = items(harness.instance("me").subscribe(stream).await).batches(3).unwrap();
    let work = batches.process(1, async |batch| {
        assert_eq!(batch.deliveries()[0].attempt(), 1);
        service.post_all(&batch).await
    });
    to_end(work.in_order()).await.unwrap();
    let second_call: Vec<_> = service.log().sent[3..6].iter().map(|(name, _)| name.clone()).collect();
    assert_eq!(second_call, range("a", 0..3));
    assert_eq!(service.stored(), ["a0", "a2"]);
    assert_eq!(Vec::from_iter(dead(&harness)), ["a1"]);
}
