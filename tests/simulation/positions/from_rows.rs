//! Whatever happens after a start or a seek, an instance delivers what is owed from the rows alone (A6, R5, R6, R14).

use futures::{StreamExt, future::join};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, sleep, timeout};

use crate::{
    error::{KinesisError, service::FailureKind},
    lease::Held,
    position::KinesisPosition,
    simulation::model::{
        harness::{CapturedLogs, Harness, error, horizon, latest, millis, name, next, range, seconds},
        kinesis::OnTrimmed,
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    subscription::Subscription,
};

/// Settles and names the records that arrive, until none has for half a minute. Fails on an error.
pub(super) async fn rest(subscription: &mut Subscription) -> Vec<String> {
    let mut names = Vec::new();
    while let Ok(Some(item)) = timeout(seconds(30), subscription.next()).await {
        let delivery = item.unwrap();
        names.push(name(&delivery).to_owned());
        delivery.ack();
    }
    names
}

// A6, H1
#[tokio::test(start_paused = true)]
async fn a_restart_continues_the_replay_of_a_seek_through_a_split_and_a_merge() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.split("a", ["b", "x"]);
    harness.kinesis.put("b", 2);
    harness.kinesis.merge(["b", "x"], "c");
    harness.kinesis.put("c", 2);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    assert_eq!(rest(&mut subscription).await, ["a0", "a1", "b0", "b1", "c0", "c1"]);
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    next(&mut subscription).await.commit().await.unwrap();
    assert!(subscription.close().await.is_clean());
    let mut again = harness.instance("me").subscribe(horizon()).await;
    assert_eq!(rest(&mut again).await, ["a1", "b0", "b1", "c0", "c1"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_to_the_tip_survives_a_restart() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    sleep(seconds(5)).await;
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.commit().await.unwrap();
    subscription.seeker().seek(KinesisPosition::latest()).await.unwrap();
    assert!(subscription.close().await.is_clean());
    harness.kinesis.put("a", 1);
    let mut again = harness.instance("me").subscribe(horizon()).await;
    assert_eq!(rest(&mut again).await, ["a3"]);
}

// A6, H1
#[tokio::test(start_paused = true)]
async fn every_child_that_a_seek_moves_comes_after_the_last_replay_of_its_parent() {
    for (seekers, delay) in sampled(2, [(1, 0), (2, 0), (2, 1), (2, 4)]) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 2);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
        harness.kinesis.put("c", 1);
        let instances = [harness.instance("A"), harness.instance("B")];
        let mut one = instances[0].subscribe(horizon()).await;
        assert_eq!(rest(&mut one).await.len(), 4);
        let two = instances[1].subscribe(horizon()).await;
        sleep(seconds(20)).await;
        assert_eq!((&*harness.owner("b").await, &*harness.owner("c").await), ("B", "A"));
        for instance in &instances {
            instance.service.script.plan(Rule::on(ServiceOp::GetRecords).of("a"), Fault::Delay(seconds(6)));
        }
        let (first, second) = (one.seeker(), two.seeker());
        let seeks = join(first.seek(KinesisPosition::horizon()), async {
            sleep(seconds(delay)).await;
            if seekers == 2 { second.seek(KinesisPosition::horizon()).await } else { Ok(()) }
        });
        let both = futures::stream::select(one, two).take_until(sleep(seconds(60))).map(|delivery| {
            let delivery = delivery.unwrap();
            let name = name(&delivery).to_owned();
            delivery.ack();
            name
        });
        let ((first, second), mut came) = join(seeks, both.collect::<Vec<_>>()).await;
        first.and(second).unwrap();
        came[2..].sort();
        let expected = if seekers == 2 { &["a0", "a1", "b0", "c0"][..] } else { &["a0", "a1", "c0"] };
        assert_eq!(came, expected, "{seekers} seeks, {delay} s apart");
    }
}

// R5
#[tokio::test(start_paused = true)]
async fn all_shards_begin_at_the_first_start_of_the_consumer() {
    for start in [latest(), latest().initial_position(KinesisPosition::ago(seconds(10)))] {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("b", 1);
        sleep(seconds(60)).await;
        let _first = harness.instance("first").subscribe(start.clone().max_leases(1)).await;
        harness.kinesis.put("b", 2);
        sleep(seconds(60)).await;
        let mut later = harness.instance("later").subscribe(start.max_leases(1)).await;
        assert_eq!(rest(&mut later).await, ["b1", "b2"]);
    }
}

// H2
#[tokio::test(start_paused = true)]
async fn a_closed_shard_does_not_end_with_an_empty_page_that_is_behind_its_tip() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    harness.kinesis.close("a");
    let mut subscription = harness.instance("me").subscribe(horizon().read_limit(2).max_in_flight(1)).await;
    let first = next(&mut subscription).await;
    harness.kinesis.gap("a", [3_600_000]);
    harness.kinesis.omit_iterators(1);
    first.ack();
    assert_eq!(rest(&mut subscription).await, range("a", 1..10));
    assert_eq!(harness.checkpoint("a").await, "SHARD_END");
}

// R14, H7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_that_was_empty_for_a_day_opens_near_its_tip() {
    let retention = Duration::from_hours(scaled(2, 24));
    let harness = Harness::new(&["a"]);
    harness.kinesis.keeps(retention, OnTrimmed::Reject);
    harness.kinesis.put("a", 1);
    let slow = horizon().poll_interval(seconds(30)).list_interval(seconds(30)).checkpoint_interval(seconds(30));
    let mut subscription =
        harness.instance("me").subscribe(slow.renew_interval(seconds(30)).lease_ttl(seconds(90))).await;
    next(&mut subscription).await.ack();
    sleep(retention).await;
    harness.kinesis.trim("a", 1);
    assert!(subscription.close().await.is_clean());
    let closed_at = harness.kinesis.millis();
    // A run that is too short to find anything out passes the mark on.
    harness.instance("me").subscribe(horizon()).await.close().await;
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    assert_eq!(rest(&mut me.subscribe(horizon()).await).await, ["a1"]);
    let near_the_tip = (60..=150).map(|ago| format!("Timestamp({})", closed_at / 1_000 * 1_000 - ago * 1_000));
    assert!(near_the_tip.into_iter().any(|place| me.service.places("a") == [place]), "{:?}", me.service.places("a"));
}

// R14, H7
#[tokio::test(start_paused = true)]
async fn records_that_expire_behind_a_quiet_stretch_are_reported_as_lost() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    sleep(seconds(scaled(200, 600))).await;
    subscription.close().await;
    assert!(harness.row("a").await.unwrap().quiet.is_some());
    harness.kinesis.put("a", 1);
    sleep(Duration::from_hours(25)).await;
    harness.kinesis.trim("a", 2);
    let mut again = harness.instance("me").subscribe(horizon()).await;
    assert!(matches!(again.next().await, Some(Err(KinesisError::CheckpointLost { .. }))));
}

// R14, Z1
#[tokio::test(start_paused = true)]
async fn a_new_sink_does_not_use_the_quiet_mark_of_a_consumer_without_one() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    sleep(seconds(scaled(200, 600))).await;
    subscription.close().await;
    assert!(harness.row("a").await.unwrap().quiet_until().is_some());
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon().resume_from(async |_, _| Ok::<_, std::io::Error>(None))).await;
    assert!(matches!(error(&mut subscription).await, KinesisError::Invalid { what: "sink", .. }));
    assert_eq!(me.service.places("a"), [""; 0]);
}

/// A parent with one record and a child with one, both settled.
async fn split_and_read(harness: &Harness, subscription: &mut Subscription) {
    harness.kinesis.put("a", 1);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    assert_eq!(rest(subscription).await, ["a0", "b0"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_that_fails_half_way_names_its_shards_and_can_be_repeated() {
    let (harness, logs) = (Harness::new(&["a", "z"]), CapturedLogs::at(tracing::Level::INFO));
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    split_and_read(&harness, &mut subscription).await;
    me.table.fail(Rule::on(TableOp::Take).of("a").always());
    let failed = subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap_err();
    assert_eq!(
        failed.to_string(),
        "stream s: the position of shard a, shard b, shard c may not be stored; repeat the seek"
    );
    assert_eq!(harness.checkpoint("b").await, "after b0");
    me.table.script.heal();
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(logs.with("shard=b old=after b0 new=since 0 ms").len(), 1);
    assert!(matches!(subscription.next().await, Some(Err(KinesisError::Store { .. }))));
    assert_eq!(rest(&mut subscription).await, ["a0", "b0"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn a_seek_reaches_shards_that_only_the_rows_of_another_instance_show() {
    let harness = Harness::new(&["a"]);
    let mut other = harness.instance("other").subscribe(horizon()).await;
    let me = harness.instance("me");
    let subscription = me.subscribe(horizon()).await;
    me.service.fail(Rule::on(ServiceOp::ListShards).always(), FailureKind::Other);
    split_and_read(&harness, &mut other).await;
    other.close().await;
    me.service.script.heal();
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    subscription.close().await;
    assert_eq!(rest(&mut harness.instance("me").subscribe(horizon()).await).await, ["a0", "b0"]);
}

// R6, H6
#[tokio::test(start_paused = true)]
async fn a_forced_start_at_a_record_of_a_child_skips_no_unread_parent() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 2);
    let start = horizon().start_at(KinesisPosition::sequence("b", "b1"));
    assert_eq!(rest(&mut harness.instance("me").subscribe(start).await).await, ["a0", "b1"]);
}

// A6, Z1
#[tokio::test(start_paused = true)]
async fn the_sink_does_not_override_a_seek_for_a_child_that_waits() {
    let harness = Harness::new(&["a"]);
    let has_written = std::sync::Arc::new(std::sync::OnceLock::<crate::SinkPosition>::new());
    let sink = std::sync::Arc::clone(&has_written);
    let claim = move |shard: crate::ShardId, _| {
        std::future::ready(Ok::<_, std::io::Error>(sink.get().filter(|_| shard.as_str() == "b").cloned()))
    };
    let mut subscription = harness.instance("me").subscribe(horizon().resume_from(claim)).await;
    split_and_read(&harness, &mut subscription).await;
    harness.kinesis.put("b", 1);
    let last = next(&mut subscription).await;
    has_written.get_or_init(|| last.sink_position());
    last.ack();
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(rest(&mut subscription).await, ["a0", "b0", "b1"]);
}

// R6, H6
#[tokio::test(start_paused = true)]
async fn a_forced_start_at_a_record_skips_no_unread_ancestor_of_a_merge_below_it() {
    let harness = Harness::new(&["g", "s"]);
    harness.kinesis.put("g", 1);
    harness.kinesis.put("s", 2);
    harness.kinesis.split("g", ["q", "r"]);
    harness.kinesis.put("r", 1);
    harness.kinesis.merge(["s", "q"], "m");
    let start = horizon().start_at(KinesisPosition::sequence("s", "s1"));
    let mut came = rest(&mut harness.instance("me").subscribe(start).await).await;
    came[..2].sort();
    assert_eq!(came, ["g0", "s1", "r0"]);
}

// R6, E5
#[tokio::test(start_paused = true)]
async fn a_forced_start_leaves_a_shard_that_is_between_two_peers() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let mut first = harness.instance("first").subscribe(horizon()).await;
    next(&mut first).await.ack();
    first.close().await;
    let row = harness.row("a").await.unwrap();
    harness.table().ask(&row.key, row.seen(), "second").await.unwrap();
    sleep(seconds(5)).await;
    let _joins = harness.instance("joins").subscribe(latest().start_at(KinesisPosition::latest())).await;
    assert_eq!(rest(&mut harness.instance("second").subscribe(latest()).await).await, ["a1"]);
}

// R6, L5
#[tokio::test(start_paused = true)]
async fn a_forced_start_at_the_tip_whose_rows_come_late_skips_no_shard_that_closes_meanwhile() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Leases).always(), Fault::Hang);
    let subscription = me.subscribe(latest().start_at(KinesisPosition::latest())).await;
    harness.kinesis.put("a", 1);
    harness.kinesis.split("a", ["b", "c"]);
    sleep(seconds(15)).await;
    me.table.script.heal();
    let record = timeout(seconds(600), subscription.tolerant_with(|_| ()).next()).await.unwrap().unwrap().unwrap();
    assert_eq!(name(&record), "a0");
}

// A6, H1
#[tokio::test(start_paused = true)]
async fn a_seek_does_not_reopen_a_parent_that_another_instance_has_replayed_meanwhile() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    split_and_read(&harness, &mut subscription).await;
    me.table.script.plan(Rule::on(TableOp::Take), Fault::Delay(seconds(1)));
    let seeker = subscription.seeker();
    let (sought, ()) = join(seeker.seek(KinesisPosition::horizon()), async {
        sleep(millis(500)).await;
        harness.steal("a", "other").await;
        let row = harness.row("a").await.unwrap();
        harness.table().release(&Held::new(row.key, "other", row.epoch)).await.unwrap();
    })
    .await;
    sought.unwrap();
    assert_eq!(rest(&mut subscription).await, ["b0"]);
}

// A6, E5
#[tokio::test(start_paused = true)]
async fn a_seek_right_after_a_crash_waits_for_the_leases_of_the_dead_instance() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    let dead = harness.instance("dead");
    let mut before = dead.subscribe(horizon().lease_ttl(seconds(60))).await;
    assert_eq!(rest(&mut before).await.len(), 2);
    dead.die(before);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(rest(&mut subscription).await, ["a0", "a1"]);
}

// A6, H1, H6
#[tokio::test(start_paused = true)]
async fn a_row_that_a_seek_has_still_to_write_does_not_count_its_ancestors_as_read() {
    let harness = Harness::new(&["a", "z"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put("z", 1);
    let mut peer = harness.instance("peer").subscribe(horizon().max_leases(1)).await;
    let mut me = harness.instance("me").subscribe(horizon()).await;
    let _open = (next(&mut peer).await, next(&mut me).await);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    harness.kinesis.split("b", ["d", "e"]);
    harness.kinesis.put("d", 1);
    harness.kinesis.merge(["e", "z"], "m");
    sleep(seconds(15)).await;
    me.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(rest(&mut me).await, ["z0"], "the peer has not finished `a`");
}
