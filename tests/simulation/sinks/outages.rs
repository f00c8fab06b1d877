//! An outage is not poison (B2, B3), and the lag of the work shows it (B5).

use std::collections::BTreeSet;

use futures::{TryStreamExt, future::join};
use kinesis_stream_seeds::{sampled, scaled};

use super::database::{Database, Shape, cases, dead, during, produce};
use crate::{
    Delivery, Health, HealthLimits, KinesisStream,
    simulation::model::harness::{
        CapturedLogs, Harness, down_during, horizon, millis, name, next, range, seconds, take, works,
    },
    stats::Stall,
};

fn limited(stream: KinesisStream) -> KinesisStream {
    stream.max_attempts(5).dead_letter("dead").sink_check(works)
}

fn records_of_outage() -> usize {
    scaled(900, 1_800)
}

/// Twenty records a second for 90 s, into a database that is down for 60 s of them. Returns the health near its return.
async fn outage(shape: Shape, stream: KinesisStream, declares: bool) -> (Harness, Database, Health) {
    let harness = Harness::new(&["a"]);
    let database = Database { down: 10_000..70_000, declares, ..Database::taking(5) };
    let stream = if declares { stream } else { stream.sink_check(down_during(10_000..70_000)) };
    let subscription = harness.instance("me").subscribe(stream).await;
    let stats = subscription.stats_handle();
    let watch = async {
        harness.until(69_000).await;
        let health = stats.snapshot().health();
        harness.until(100_000).await;
        assert!(stats.snapshot().health().is_ok());
        health
    };
    let script = join(watch, produce(&harness, "a", records_of_outage(), millis(scaled(1_000, 500))));
    let (health, ()) = during(database.fill(&harness, subscription, shape, 500), script).await;
    // The tasks end before the captured logs, whose spans they hold.
    harness.until(101_000).await;
    (harness, database, health)
}

#[track_caller]
fn assert_survived(harness: &Harness, database: &Database, shape: Shape) {
    let log = database.log();
    assert_eq!(dead(harness).len(), 0);
    log.assert_each_once(records_of_outage());
    assert!(log.rows.iter().any(|row| (70_000..80_000).contains(&row.at)), "writing resumes within 10 s");
    if let Shape::ByShard | Shape::InOrder = shape {
        assert_eq!(log.names(), range("a", 0..records_of_outage()));
    }
}

// B2
#[tokio::test(start_paused = true)]
async fn a_declared_outage_spends_no_attempt_and_is_only_probed() {
    for (shape, stream) in cases(&Shape::ALL) {
        let logs = CapturedLogs::new();
        let (harness, database, health) = outage(shape, limited(stream).max_attempts(1), true).await;
        assert_survived(&harness, &database, shape);
        let probes = database.log().calls_in(&(20_000..70_000));
        assert!((10..=30).contains(&probes), "{probes}");
        let health = health.to_string();
        assert!(health.starts_with("stalled: paused, the sink has been unavailable for 5"), "{health}");
        assert_eq!(logs.with("reason=\"connection refused\"").len(), 1);
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_minute_without_the_database_makes_no_dead_letter() {
    for attempts in sampled(2, [5, 1]) {
        for (shape, stream) in sampled(3, cases(&Shape::ALL)) {
            let (harness, database, health) = outage(shape, limited(stream).max_attempts(attempts), false).await;
            assert_survived(&harness, &database, shape);
            assert!(
                matches!(&health, Health::Stalled(Stall::Sink(sink)) if sink.reason == "the check has failed: down"),
                "{health}"
            );
        }
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn a_run_of_poison_among_good_records_reaches_the_dead_letters() {
    for (shape, stream) in cases(&[Shape::Concurrent, Shape::Halving, Shape::Mapped]) {
        for (run, pause) in sampled(5, [(100..300, 0), (100..300, 500), (0..200, 0), (199..399, 0), (7..8, 0)]) {
            let harness = Harness::new(&["a"]);
            let poison = BTreeSet::from_iter(range("a", run.clone()));
            let database = Database { poison, ..Database::taking(5) };
            let subscription = harness.instance("me").subscribe(limited(stream.clone())).await;
            let script = async {
                produce(&harness, "a", 400, millis(pause)).await;
                produce(&harness, "a", 100, seconds(12)).await;
            };
            during(database.fill(&harness, subscription, shape, 500), script).await;
            assert_eq!(dead(&harness), database.poison, "{run:?}, {pause}");
            database.log().assert_each_once(500 - run.len());
        }
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn poison_at_the_start_of_an_ordered_shard_is_given_up() {
    for (shape, stream) in cases(&[Shape::ByKey, Shape::ByShard, Shape::InOrder]) {
        let harness = Harness::new(&["a"]);
        let database = Database { poison: BTreeSet::from_iter(range("a", 0..12)), ..Database::taking(5) };
        produce(&harness, "a", 30, millis(0)).await;
        let subscription = harness.instance("me").subscribe(limited(stream)).await;
        during(database.fill(&harness, subscription, shape, 500), harness.until(200_000)).await;
        assert_eq!(dead(&harness), database.poison);
        database.log().assert_each_once(18);
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn on_an_idle_stream_a_record_is_given_up_after_its_attempts() {
    for (shape, stream) in cases(&Shape::ALL) {
        let harness = Harness::new(&["a"]);
        let database = Database { poison: ["a0".into()].into(), ..Database::default() };
        harness.kinesis.put("a", 1);
        let subscription = harness.instance("me").subscribe(limited(stream)).await;
        // The backoffs take 15 s, and a chunk waits 200 ms for each attempt.
        during(database.fill(&harness, subscription, shape, 500), harness.until(18_000)).await;
        assert_eq!((dead(&harness).len(), database.log().calls_in(&(0..18_000))), (1, 5), "{shape:?}");
    }
}

// B2, L9
#[tokio::test(start_paused = true)]
async fn closing_during_an_outage_is_quick_and_loses_nothing() {
    for shape in Shape::ALL {
        let harness = Harness::new(&["a"]);
        let database = Database { down: 0..40_000, declares: true, ..Database::taking(5) };
        harness.kinesis.put("a", 100);
        let subscription = harness.instance("me").subscribe(limited(horizon())).await;
        let closer = subscription.closer();
        let close = async {
            harness.until(30_000).await;
            assert!(closer.close().await.is_clean() && harness.millis() <= 31_000, "{shape:?}");
        };
        join(database.fill(&harness, subscription, shape, 20), close).await;
        database.fill(&harness, harness.instance("next").subscribe(horizon().stop_at_tip()).await, shape, 20).await;
        database.log().assert_each_once(100);
    }
}

// B5
#[tokio::test(start_paused = true)]
async fn the_lag_of_the_work_grows_while_reading_keeps_up_and_is_zero_once_all_is_settled() {
    for (shape, stream) in cases(&[Shape::Concurrent, Shape::Whole]) {
        let harness = Harness::new(&["a"]);
        let database = Database { down: 0..45_000, ..Database::default() };
        let subscription = harness.instance("me").subscribe(stream).await;
        let stats = subscription.stats_handle();
        let lags = || stats.snapshot().shards.first().map(|shard| (shard.behind, shard.work_lag)).unwrap();
        let script = async {
            produce(&harness, "a", 400, seconds(1)).await;
            // Only probes are delivered, so reading may wait for the next one.
            let (behind, work_lag) = lags();
            assert!(behind.unwrap() <= seconds(8) && work_lag == Some(seconds(40)), "{behind:?}, {work_lag:?}");
            let limits = HealthLimits::default().sink(seconds(60)).work_lag(seconds(30));
            assert_eq!(stats.snapshot().health_within(&limits).as_str(), "behind");
            for second in 100..130 {
                harness.until(second * 1_000).await;
                assert_eq!(lags(), (Some(seconds(0)), Some(seconds(0))), "at {second} s");
            }
        };
        during(database.fill(&harness, subscription, shape, 500), script).await;
    }
}

// B5
#[tokio::test(start_paused = true)]
async fn the_lag_of_the_work_counts_from_the_arrival_also_before_the_delivery() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.until(600_000).await;
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    harness.until(601_000).await;
    assert_eq!(subscription.stats().shards[0].work_lag, Some(seconds(601)));
    let _held = futures::StreamExt::next(&mut subscription).await;
    let shard = subscription.stats().shards.remove(0);
    assert_eq!((shard.work_lag, shard.oldest.unwrap().1), (Some(seconds(601)), seconds(0)));
}

// B2
#[tokio::test(start_paused = true)]
async fn one_record_for_which_the_sink_is_always_unavailable_does_not_stop_the_others() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 100);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let stats = subscription.stats_handle();
    let work = subscription.try_for_each(async |row| {
        if name(&row) == "a0" {
            row.unavailable("timed out");
        } else {
            row.ack();
        }
        Ok(())
    });
    during(work, harness.until(20_000)).await;
    assert_eq!(stats.snapshot().shards[0].acked, 99);
}

// B3
#[tokio::test(start_paused = true)]
async fn a_sink_that_returns_for_one_probe_makes_no_dead_letters() {
    let (harness, database) = (Harness::new(&["a"]), Database { down: 0..200_000, ..Database::default() });
    harness.kinesis.put("a", 100);
    let mut subscription =
        harness.instance("me").subscribe(limited(horizon()).sink_check(down_during(0..200_000))).await;
    take(&mut subscription, 100).await.into_iter().for_each(Delivery::nack);
    next(&mut subscription).await.ack();
    during(database.fill(&harness, subscription, Shape::Concurrent, 1), harness.until(300_000)).await;
    database.log().assert_each_once(99);
}

// B3
#[tokio::test(start_paused = true)]
async fn a_partly_failed_batch_and_deferred_records_are_no_outage() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 50);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    take(&mut subscription, 20).await.into_iter().for_each(Delivery::nack);
    next(&mut subscription).await.ack();
    take(&mut subscription, 20).await.into_iter().for_each(|row| row.nack_after(seconds(600)));
    harness.until(30_000).await;
    assert_eq!((subscription.stats().health().as_str(), logs.with("WARN").len()), ("ok", 0));
}

// B2
#[tokio::test(start_paused = true)]
async fn no_summary_says_that_delivery_is_paused_after_it_has_resumed() {
    for declares in [true, false] {
        let logs = CapturedLogs::at(tracing::Level::INFO);
        let harness = Harness::new(&["a"]);
        let database = Database { down: 1_000..55_000, declares, ..Database::taking(5) };
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let traffic = produce(&harness, "a", scaled(1_050, 1_500), seconds(1));
        during(database.fill(&harness, subscription, Shape::Concurrent, 1), traffic).await;
        harness.until(scaled(106_000, 151_000)).await;
        let lines = logs.with("the sink is ");
        assert!(lines.iter().any(|line| line.contains(" more)")), "{lines:?}");
        assert!(lines.last().unwrap().contains("available again"), "{lines:?}");
    }
}
