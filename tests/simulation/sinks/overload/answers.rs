//! A `HandlerError` means the same in `handle`, `process` and a database sink.

use std::{collections::BTreeSet, io, slice, sync::Mutex};

use anyhow::anyhow;
use futures::{FutureExt, StreamExt, future::BoxFuture};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::Duration;

use super::{Refuses, Service, TOO_MANY, backlog, one_attempt, readme};
use crate::{
    DeadLetter, DeliveryStreamExt, HandlerError, KinesisStream,
    simulation::{
        model::{
            harness::{Harness, horizon, seconds, works},
            limit::Limit,
        },
        pipelines::{
            pairs::pairs,
            steps::{Item, Transactions, index, items, to_end},
        },
        sinks::database::dead,
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

#[derive(Clone, Copy, Debug)]
enum Step {
    Handle,
    Process,
    InOrder,
    /// The database reports this fault for each error that is not its own.
    Database(FaultKind),
}

const OF_BATCHES: [Step; 5] = [
    Step::Process,
    Step::InOrder,
    Step::Database(FaultKind::Unknown),
    Step::Database(FaultKind::Outage),
    Step::Database(FaultKind::Setup),
];

const WHOLE_CALLS: Limit = Limit::WholeCalls { per_second: 200, burst: 200 };

type Write<'a> = dyn Fn(&[Item]) -> BoxFuture<'a, anyhow::Result<()>> + Sync + 'a;

/// Writes all that the stream has. Returns how often a batch was halved.
async fn run(harness: &Harness, stream: KinesisStream, step: Step, write: &Write<'_>) -> u64 {
    println!("{step:?}");
    let table = Transactions::default();
    let stream = if let Step::Database(_) = step { table.resumes(stream) } else { stream };
    let records = harness.instance("me").subscribe(stream.stop_at_tip()).await;
    let stats = records.stats_handle();
    let items = items(records);
    let written = match step {
        Step::Handle => to_end(items.handle(32, async |item| write(slice::from_ref(item)).await)).await,
        Step::Process | Step::InOrder => {
            let process = items.batches(500).unwrap().process(8, |batch| write(batch.deliveries()));
            to_end(if let Step::InOrder = step { process.in_order() } else { process }).await
        }
        Step::Database(fault) => {
            let failed = |error: anyhow::Error| DatabaseFailure { fault, error: error.into() };
            to_end(table.sink.write(items, async |_, rows| write(rows).await.map_err(failed))).await
        }
    };
    written.unwrap();
    stats.snapshot().shards.iter().map(|shard| shard.halvings).sum()
}

/// Stores so many records in a service that refuses whole calls. Returns how many calls it has refused.
async fn store(step: Step, (shards, records): (usize, usize), service: &Service) -> usize {
    let harness = backlog(shards, records);
    let refused = &Mutex::new(0);
    let write = |rows: &[Item]| {
        let statuses = service.send(rows.iter().map(|row| row.payload().clone()).collect());
        let answer = move |statuses: Vec<u16>| {
            if statuses[0] == 200 {
                return Ok(());
            }
            *lock(refused) += 1;
            let overloaded = HandlerError::overloaded(TOO_MANY).retry_after(service.retry_after);
            Err(anyhow!(io::Error::other("status 429")).context(overloaded))
        };
        statuses.map(answer).boxed()
    };
    run(&harness, readme(), step, &write).await;
    let refused = *lock(refused);
    println!("{refused} refusals in {} ms", harness.millis());
    assert_eq!(dead(&harness).len(), 0);
    assert_eq!((service.stored().len(), BTreeSet::from_iter(service.stored()).len()), (records, records));
    refused
}

// B13
#[tokio::test(start_paused = true)]
async fn an_overload_in_a_context_costs_no_dead_letter_in_handle() {
    store(Step::Handle, (4, 3_000), &Service::new(WHOLE_CALLS)).await;
}

// B13, A8, Z6
#[tokio::test(start_paused = true)]
async fn batches_run_at_the_limit_of_an_overloaded_sink() {
    for step in sampled(2, OF_BATCHES) {
        let service = Service::new(WHOLE_CALLS);
        assert!(store(step, (4, 2_400), &service).await < 400);
        assert!(service.start.elapsed() < seconds(20));
    }
}

// B13, A8, Z6
#[tokio::test(start_paused = true)]
async fn a_batch_waits_for_as_long_as_its_sink_asks() {
    // At the small size, these are the steps that the test of the limit leaves out.
    for step in sampled(2, OF_BATCHES.into_iter().skip(scaled(1, 0))) {
        let service = Service { retry_after: seconds(1), ..Service::new(WHOLE_CALLS) };
        assert!(store(step, (4, 2_400), &service).await < 100);
        let calls = service.calls_for("a0");
        assert!(calls.len() > 3 && calls.windows(2).all(|pair| pair[1] - pair[0] >= 1_000), "{calls:?}");
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn a_limit_of_requests_with_retry_after_is_not_spent_on_small_batches() {
    // What is refused besides, and the time for twelve batches.
    let table: [(Refuses, Duration); 3] = [
        (|_, _| false, seconds(30)),
        (|_, at| at < 60_000, seconds(120)),
        (|_, at| (2_000..62_000).contains(&at), seconds(100)),
    ];
    for ((refuses, within), shards) in pairs(&table, &[1, 4]) {
        let limited = Service::new(Limit::Requests { per_second: 1, burst: 1 });
        let service = Service { refuses, retry_after: seconds(1), ..limited };
        store(Step::Process, (shards, 6_000), &service).await;
        assert!(service.start.elapsed() < within);
    }
}

// B13, Z6
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn batches_that_exceed_a_limit_with_retry_after_run_at_over_half_of_it() {
    let mut slow = Vec::new();
    let database = Step::Database(FaultKind::Unknown);
    for (step, limit) in sampled(3, [(Step::Process, 200), (database, 200), (Step::Process, 120), (Step::InOrder, 60)])
    {
        for shards in [1, 4] {
            let limited = Service::new(Limit::WholeCalls { per_second: limit, burst: limit });
            let service = Service { retry_after: seconds(1), ..limited };
            store(step, (shards, 100 * usize::try_from(limit).unwrap()), &service).await;
            slow.extend(Some(service.start.elapsed()).filter(|time| *time > seconds(180)));
        }
    }
    assert!(slow.is_empty(), "{slow:?}");
}

// A8, B2
#[tokio::test(start_paused = true)]
async fn one_unavailable_call_leaves_no_record_of_a_job_after_take() {
    for failing in [0, 4, 9] {
        let harness = backlog(1, 1_000);
        let records = items(harness.instance("me").subscribe(horizon()).await).take(1_000);
        let mut calls = 0..;
        let process = records.batches(100).unwrap().process(4, |_| {
            let is_down = calls.next() == Some(failing);
            std::future::ready(if is_down { Err(HandlerError::unavailable("503")) } else { Ok(()) })
        });
        to_end(process).await.unwrap();
        harness.until(60_000).await;
        assert_eq!(harness.checkpoint("a").await, "after a999");
    }
}

// B2, A8, Z6
#[tokio::test(start_paused = true)]
async fn an_outage_of_two_minutes_costs_no_dead_letter() {
    for step in OF_BATCHES {
        let harness = backlog(4, 2_400);
        let stored = Mutex::new(0);
        let insert = |rows: &[Item]| {
            if harness.millis() < scaled(65_000, 120_000) {
                return Err(HandlerError::unavailable("connection refused").into());
            }
            *lock(&stored) += rows.len();
            Ok(())
        };
        let halvings = run(&harness, one_attempt(), step, &|rows| std::future::ready(insert(rows)).boxed()).await;
        assert_eq!((dead(&harness).len(), *lock(&stored)), (0, 2_400));
        // A batch beyond a limit of the sink can look like an outage. Ten halvings isolate one of 600 records.
        assert!(halvings <= 4 * 10, "{halvings}");
    }
}

// A7, A8, Z6
#[tokio::test(start_paused = true)]
async fn a_rejection_is_halved_down_to_its_record_and_needs_no_max_attempts() {
    for step in [Step::Process, Step::InOrder, Step::Database(FaultKind::Unknown)] {
        let harness = backlog(4, 2_400);
        let stored = Mutex::new(0);
        let insert = |rows: &[Item]| {
            if rows.iter().any(|row| index(row) == 7) {
                return Err(HandlerError::reject("no place").into());
            }
            *lock(&stored) += rows.len();
            Ok(())
        };
        run(&harness, horizon().dead_letter("dead").sink_check(works), step, &|rows| {
            std::future::ready(insert(rows)).boxed()
        })
        .await;
        assert_eq!((dead(&harness), *lock(&stored)), (["a7", "b7", "c7", "d7"].map(String::from).into(), 2_396));
        let letter = harness.kinesis.written().remove(0);
        let reason = if let Step::Database(_) = step { "rejected: no place" } else { "no place" };
        assert_eq!(DeadLetter::parse(&letter.key, letter.data).unwrap().reason(), reason);
    }
}
