//! The warning and the health of a consumer that keeps falling behind an overloaded sink.

use std::{
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

use futures::future::join;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::super::{Program, Refuses, Service, TOO_MANY, readme};
use crate::{
    DeliveryStreamExt, HandlerError, HealthLimits, StatsHandle, TryChunkStreamExt,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, millis, seconds},
            limit::Limit,
        },
        pipelines::steps::{Item, Items, Transactions, items},
        sinks::database::during,
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
};

const WARNING: &str = "the consumer keeps falling behind";
const TEN_A_SECOND: Limit = Limit::Items { per_second: 10, burst: 10 };

/// Spreads `per_second` records a second over two shards, for `time` seconds.
async fn produce(harness: &Harness, per_second: u64, time: u64) {
    for _ in 0..time {
        for index in 0..per_second {
            harness.kinesis.put_keyed(["a", "b"][usize::from(index % 2 == 1)], &format!("k{index}"), "x".into());
        }
        sleep(seconds(1)).await;
    }
}

/// Which of the next `time` seconds have the health `behind`. At all others it must be `ok`.
async fn behind_at(stats: &StatsHandle, time: u64) -> Vec<u64> {
    let mut behind = Vec::new();
    for second in 0..time {
        match stats.snapshot().health() {
            health if health.as_str() == "behind" => behind.push(second),
            health => assert!(health.is_ok(), "{health} at {second} s"),
        }
        sleep(seconds(1)).await;
    }
    behind
}

/// Checks that the seconds are one unbroken range, and returns it.
#[track_caller]
fn unbroken(seconds: &[u64]) -> Range<u64> {
    let range = *seconds.first().expect("never behind")..seconds.last().unwrap() + 1;
    assert!(seconds.iter().copied().eq(range.clone()), "{seconds:?}");
    range
}

async fn subscribe(harness: &Harness) -> (Items, StatsHandle) {
    let subscription = harness.instance("me").subscribe(readme()).await;
    let stats = subscription.stats_handle();
    (items(subscription), stats)
}

/// Runs a pipeline whose sink takes 10 of the 16 records a second. Its lag stays far below 5 minutes.
async fn assert_reported(harness: &Harness, stats: &StatsHandle, pipeline: impl Future) {
    let time: u64 = scaled(320, 400);
    let logs = CapturedLogs::new();
    let (behind, ()) = during(pipeline, join(behind_at(stats, time), produce(harness, 16, time))).await;
    let behind = unbroken(&behind);
    assert!((240..=302).contains(&behind.start) && behind.end == time, "{behind:?}");
    let lines = logs.with(WARNING);
    let words = ["WARN", "the sink is overloaded", "Raise the limit", "lag=", TOO_MANY];
    assert!(lines.len() == 1 && words.iter().all(|word| lines[0].contains(word)), "{lines:?}");
    // The tasks end before the captured logs, whose spans they hold.
    sleep(seconds(30)).await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_refused_step_that_loses_ground_is_reported_once() {
    for program in sampled(3, Program::ALL) {
        println!("{program:?}");
        let (harness, service) = (Harness::new(&["a", "b"]), Service::new(TEN_A_SECOND));
        let (items, stats) = subscribe(&harness).await;
        assert_reported(&harness, &stats, service.run(program, items)).await;
    }
}

// B13, B17
#[tokio::test(start_paused = true)]
async fn refused_chunks_that_lose_ground_are_reported() {
    let (harness, service) = (Harness::new(&["a", "b"]), Service::new(TEN_A_SECOND));
    let (items, stats) = subscribe(&harness).await;
    let written = items.try_chunks_timeout(100, millis(50)).process_chunks(async |rows| service.post_all(&rows).await);
    assert_reported(&harness, &stats, written).await;
}

// B13, Z6
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_refused_database_sink_that_loses_ground_is_reported() {
    let (harness, table) = (Harness::new(&["a", "b"]), Transactions::default());
    let subscription = harness.instance("me").subscribe(table.resumes(readme())).await;
    let stats = subscription.stats_handle();
    let service = Service::new(Limit::WholeCalls { per_second: 10, burst: 10 });
    let insert = async |_: &mut _, rows: &[Item]| {
        let statuses = service.send(rows.iter().map(|row| row.payload().clone()).collect()).await;
        let refusal = DatabaseFailure { fault: FaultKind::Overloaded(seconds(0)), error: TOO_MANY.into() };
        if statuses[0] == 200 { Ok(()) } else { Err(refusal) }
    };
    assert_reported(&harness, &stats, table.sink.write(items(subscription), insert)).await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_health_is_ok_again_once_the_lag_stops_growing() {
    // After 300 s the stream drops to the limit of the sink, or below it.
    for later_rate in [10, 8] {
        let (harness, service) = (Harness::new(&["a", "b"]), Service::new(TEN_A_SECOND));
        let (items, stats) = subscribe(&harness).await;
        let traffic = async {
            produce(&harness, 12, 300).await;
            produce(&harness, later_rate, 540).await;
        };
        let (behind, ()) = during(service.run(Program::Handle, items), join(behind_at(&stats, 840), traffic)).await;
        // The lag grows until the work reaches the records of second 300, at second 360.
        let behind = unbroken(&behind);
        println!("{later_rate}: {behind:?}");
        assert!(behind.start <= 302 && (360..=720).contains(&behind.end), "{later_rate}: {behind:?}");
    }
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_refused_step_that_catches_up_or_holds_level_is_not_reported() {
    for (program, rate, lag) in [(Program::Handle, 10, 120), (Program::Handle, 6, 240), (Program::Process, 6, 240)] {
        let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
        produce(&harness, rate, lag).await;
        let service = Service::new(TEN_A_SECOND);
        let (items, stats) = subscribe(&harness).await;
        let script = join(behind_at(&stats, 330), produce(&harness, rate, 330));
        let (behind, ()) = during(service.run(program, items), script).await;
        assert_eq!((behind, logs.with(WARNING)), (vec![], vec![]), "{program:?}, {rate}");
        assert!(logs.with("the sink is overloaded").len() >= 9, "{program:?}, {rate}: the refusals have ended");
        sleep(seconds(30)).await;
    }
}

// B13
#[tokio::test(start_paused = true)]
async fn a_lag_that_grows_for_another_reason_is_not_blamed_on_a_few_refusals() {
    let time: u64 = scaled(330, 400);
    // A burst of 80 s, and one call in 200. The number is that of the call.
    let cases: [fn(u64, u128) -> bool; 2] = [|_, at| (70_000..150_000).contains(&at), |call, _| call % 200 == 0];
    for refuses in cases {
        let (harness, logs, calls) = (Harness::new(&["a", "b"]), CapturedLogs::new(), AtomicU64::new(0));
        let (items, stats) = subscribe(&harness).await;
        let slow = items.handle(4, async |_| {
            sleep(millis(400)).await;
            let is_refused = refuses(calls.fetch_add(1, Ordering::Relaxed), harness.millis());
            if is_refused { Err(HandlerError::overloaded(TOO_MANY)) } else { Ok(()) }
        });
        let watch = async { (behind_at(&stats, time).await, stats.snapshot()) };
        let ((behind, stats), ()) = during(slow, join(watch, produce(&harness, 16, time))).await;
        assert_eq!((behind, logs.with(WARNING)), (vec![], vec![]));
        assert!(stats.shards.iter().any(|shard| shard.overloaded > 0 && shard.work_lag > Some(seconds(100))));
        sleep(seconds(30)).await;
    }
}

// B4, B13
#[tokio::test(start_paused = true)]
async fn the_lag_of_a_paused_shard_does_not_count() {
    let time: u64 = scaled(320, 400);
    let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
    // Shard `a` keeps up, although it is refused for half of the time.
    let refuses: Refuses = |_, at| at % 20_000 < 10_000;
    let service = Service::refusing(refuses);
    let subscription = harness.instance("me").subscribe(readme()).await;
    let (pauser, stats) = (subscription.pauser(), subscription.stats_handle());
    let script = async {
        produce(&harness, 4, 5).await;
        pauser.pause_shard("b");
        produce(&harness, 4, time).await;
        stats.snapshot()
    };
    let stats = during(service.run(Program::Handle, items(subscription)), script).await;
    assert!(stats.shards[1].work_lag > Some(seconds(time - 10)));
    assert_eq!((stats.health().as_str(), logs.with(WARNING)), ("paused", vec![]));
    sleep(seconds(30)).await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_raised_limit_keeps_the_health_ok_but_not_the_log_silent() {
    let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
    let service = Service::new(TEN_A_SECOND);
    let (items, stats) = subscribe(&harness).await;
    let script = async {
        produce(&harness, 16, 310).await;
        stats.snapshot()
    };
    let stats = during(service.run(Program::Handle, items), script).await;
    let raised = HealthLimits::default().behind(seconds(3_600));
    assert_eq!((stats.health().as_str(), stats.health_within(&raised).as_str()), ("behind", "ok"));
    assert_eq!(logs.with(WARNING).len(), 1);
    sleep(seconds(30)).await;
}
