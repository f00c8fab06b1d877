//! Pausing and resuming by hand (B4).

use futures::future::join;

use super::database::{Database, Shape, cases, during, produce};
use crate::simulation::model::harness::{CapturedLogs, Harness, horizon, millis, names, next, seconds, within};

// B4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_pause_starts_no_call_keeps_the_lease_and_shows_in_the_health() {
    let logs = CapturedLogs::new();
    for (shape, stream) in cases(&Shape::ALL) {
        let (harness, database) = (Harness::new(&["a"]), Database::taking(300));
        let subscription = harness.instance("me").subscribe(stream).await;
        let (pauser, stats) = (subscription.pauser(), subscription.stats_handle());
        let script = async {
            harness.until(2_100).await;
            let logged = logs.with("WARN").len();
            pauser.pause();
            // Longer than an iterator or a subscription lives.
            harness.until(400_000).await;
            assert_eq!(stats.snapshot().health().as_str(), "paused");
            assert!(stats.snapshot().shards[0].work_lag > Some(seconds(395)));
            assert_eq!(logs.with("WARN")[logged..], [""; 0]);
            pauser.resume();
            harness.until(440_000).await;
            assert!(stats.snapshot().health().is_ok());
        };
        let script = join(script, produce(&harness, "a", 100, millis(500)));
        during(database.fill(&harness, subscription, shape, 20), script).await;
        assert_eq!((database.log().calls_in(&(2_500..400_000)), harness.takes().await), (0, 1));
        database.log().assert_each_once(100);
    }
}

// B4
#[tokio::test(start_paused = true)]
async fn one_shard_pauses_alone_with_its_redeliveries() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let pauser = subscription.pauser();
    next(&mut subscription).await.nack();
    pauser.pause_shard("a");
    harness.kinesis.put("b", 1);
    assert_eq!(names(&within(&mut subscription, seconds(10)).await), ["b0"]);
    pauser.pause();
    pauser.resume_shard("a");
    assert_eq!(names(&within(&mut subscription, seconds(10)).await), ["a0"]);
}

// B4, E5
#[tokio::test(start_paused = true)]
async fn a_paused_shard_is_handed_over_and_read_there() {
    for (shape, stream) in cases(&[Shape::Halving, Shape::ByShard]) {
        let (harness, database) = (Harness::new(&["a", "b"]), Database::taking(1_000));
        harness.kinesis.put("a", 3);
        harness.kinesis.put("b", 3);
        let subscription = harness.instance("me").subscribe(stream.clone()).await;
        let pauser = subscription.pauser();
        let script = async {
            harness.until(500).await;
            pauser.pause();
            let mut other = harness.instance("other").subscribe(stream).await;
            assert_eq!(names(&within(&mut other, seconds(15)).await), ["a1", "a2"]);
        };
        during(database.fill(&harness, subscription, shape, 1), script).await;
    }
}
