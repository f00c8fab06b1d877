//! What the next reader gets under `remember_acks` (A17).

use std::{cell::Cell, sync::Arc};

use futures::TryStreamExt;
use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use crate::{
    AckSet, Batch, BatchFailures, Delivery, DeliveryStreamExt, HandlerError, Held, KinesisError, KinesisPosition,
    KinesisStream, Lease, MemoryLeaseStore, Renewal, SinkClaim, StoreError, Subscription,
    simulation::model::{
        harness::{
            CapturedLogs, Harness, down_during, error, horizon, millis, name, names, next, range, reliable, seconds,
            take, within, works,
        },
        kinesis::OnTrimmed,
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
};

/// A job that finds only poison leftovers gets past them, but fails because none of its records has succeeded (B6).
#[track_caller]
fn assert_outcome(outcome: Result<(), KinesisError>, has_good_records: bool) {
    match outcome {
        Ok(()) => assert!(has_good_records),
        Err(error) => assert!(!has_good_records && matches!(error, KinesisError::NothingSucceeded { .. }), "{error}"),
    }
}

fn remembering() -> KinesisStream {
    horizon().remember_acks()
}

/// Takes so many records, and acknowledges them except for the gaps, which it returns.
async fn ack_except(subscription: &mut Subscription, records: usize, is_gap: fn(usize) -> bool) -> Vec<Delivery> {
    let mut gaps = Vec::new();
    for index in 0..records {
        let delivery = next(subscription).await;
        if is_gap(index) { gaps.push(delivery) } else { delivery.ack() }
    }
    gaps
}

async fn leave_gaps(harness: &Harness, stream: KinesisStream, records: usize, is_gap: fn(usize) -> bool) {
    let mut subscription = harness.instance("old").subscribe(stream).await;
    drop(ack_except(&mut subscription, records, is_gap).await);
    subscription.close().await;
}

/// Ten records, of which `a2` and `a6` are unsettled.
async fn with_two_gaps() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.keeps(seconds(86_400), OnTrimmed::Land);
    harness.kinesis.put("a", 10);
    leave_gaps(&harness, remembering(), 10, |index| index == 2 || index == 6).await;
    harness
}

/// What a new instance gets and acknowledges, until it ends or for a minute.
async fn rest(harness: &Harness, stream: KinesisStream) -> Vec<String> {
    let mut subscription = harness.instance("new").subscribe(stream).await;
    let mut got = Vec::new();
    let read = async {
        while let Some(item) = subscription.try_next().await.transpose() {
            if let Ok(delivery) = item {
                got.push(delivery.extended_sequence_number().to_string());
                delivery.ack();
            }
        }
    };
    _ = tokio::time::timeout(seconds(60), read).await;
    subscription.close().await;
    got
}

async fn mark(harness: &Harness) -> String {
    harness.row("a").await.unwrap().quiet.map(|mark| mark.to_string()).unwrap_or_default()
}

// A17
#[tokio::test(start_paused = true)]
async fn the_next_reader_gets_only_the_gaps_and_then_the_children() {
    for stream in [remembering(), remembering().read_limit(1).max_in_flight(1), remembering().stop_at_tip()] {
        let harness = with_two_gaps().await;
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
        let logs = CapturedLogs::at(tracing::Level::INFO);
        assert_eq!(rest(&harness, stream).await, ["a2", "a6", "b0"]);
        assert!(logs.with("opened the shard")[0].ends_with("passes_over=6"));
        assert_eq!(logs.with("WARN"), [""; 0]);
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn acks_are_written_once_in_each_interval_while_they_go_on_and_survive_a_crash() {
    for (stream, writes, repeats) in [(horizon(), 0..=0, 100), (remembering(), 10..=11, 0)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 101);
        let instance = harness.instance("old");
        let mut subscription = instance.subscribe(stream).await;
        let _held = next(&mut subscription).await;
        for delivery in take(&mut subscription, 100).await {
            delivery.ack();
            sleep(millis(100)).await;
        }
        sleep(seconds(20)).await;
        let written = instance.table.script.count(TableOp::Checkpoint, millis(50));
        assert!(writes.contains(&written), "{written}");
        assert!(subscription.stats().shards[0].checkpoint.as_ref().unwrap().1 >= seconds(30));
        instance.die(subscription);
        assert_eq!(mark(&harness).await.contains("acks"), repeats == 0);
        assert_eq!(rest(&harness, remembering()).await.len(), 1 + repeats);
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn an_owner_that_leaves_early_passes_on_what_it_has_inherited_with_its_own_acks() {
    for (acks, expected) in [(0, &["a2", "a6"][..]), (1, &["a6"]), (2, &[])] {
        let harness = with_two_gaps().await;
        leave_gaps(&harness, remembering(), acks, |_| false).await;
        leave_gaps(&harness, remembering(), 0, |_| false).await;
        assert_eq!(rest(&harness, remembering()).await, expected);
        assert_eq!(harness.checkpoint("a").await, "after a9");
        assert!(!mark(&harness).await.contains("acks"));
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn an_owner_that_dies_at_its_first_record_has_passed_the_acks_on() {
    let harness = with_two_gaps().await;
    let instance = harness.instance("short");
    instance.table.script.plan(Rule::on(TableOp::Checkpoint), Fault::Hang);
    let mut subscription = instance.subscribe(remembering()).await;
    error(&mut subscription).await;
    let _first = next(&mut subscription).await;
    instance.die(subscription);
    assert_eq!(rest(&harness, remembering()).await, ["a2", "a6"]);
}

// A17
#[tokio::test(start_paused = true)]
async fn a_replay_from_the_same_checkpoint_gets_every_record() {
    let from = || KinesisPosition::after("a", "a1");
    assert_eq!(rest(&with_two_gaps().await, remembering().start_at(from())).await, range("a", 2..10));
    for dies in [false, true] {
        let harness = with_two_gaps().await;
        let instance = harness.instance("seeker");
        let mut subscription = instance.subscribe(remembering()).await;
        let _gaps = take(&mut subscription, 2).await;
        subscription.seeker().seek(from()).await.unwrap();
        assert!(!mark(&harness).await.contains("acks"));
        if dies {
            instance.die(subscription);
            assert_eq!(rest(&harness, remembering()).await, range("a", 2..10));
        } else {
            assert_eq!(names(&within(&mut subscription, seconds(5)).await), range("a", 2..10));
        }
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn a_reset_to_the_same_checkpoint_gets_every_record() {
    let harness = with_two_gaps().await;
    harness.steal("a", "tool").await;
    let row = harness.row("a").await.unwrap();
    let held = Held::new(row.key, "tool", row.epoch);
    harness.table().renew_with(&held, &Renewal::moving_to(&held, row.checkpoint.unwrap())).await.unwrap();
    harness.table().release(&held).await.unwrap();
    assert_eq!(rest(&harness, remembering()).await, range("a", 2..10));
}

// A17
#[tokio::test(start_paused = true)]
async fn an_owner_without_the_setting_ignores_the_acks_and_invalidates_them() {
    let harness = with_two_gaps().await;
    assert_eq!(rest(&harness, horizon().stop_at_tip()).await, range("a", 2..10));
    assert!(!mark(&harness).await.contains("acks"));

    let harness = with_two_gaps().await;
    harness.steal("a", "an older release").await;
    assert_eq!(rest(&harness, remembering()).await, range("a", 2..10));
}

// A17
#[tokio::test(start_paused = true)]
async fn a_sink_that_stores_positions_neither_reads_nor_writes_acks() {
    let claim = async |_, epoch| anyhow::Ok(SinkClaim::new(epoch, None));
    let resumed = || remembering().resume_from(claim).adopt_checkpoints();
    let harness = with_two_gaps().await;
    leave_gaps(&harness, resumed(), 8, |index| index == 2).await;
    assert!(!mark(&harness).await.contains("acks"));
}

// A17
#[tokio::test(start_paused = true)]
async fn user_records_are_remembered_unless_the_next_reader_refuses_aggregates() {
    for (stream, expected) in
        [(remembering(), &["a0", "a1:1", "a5"][..]), (remembering().refuse_aggregates(), &["a0", "a4", "a5", "a6"])]
    {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        harness.kinesis.put_aggregate("a", 3);
        harness.kinesis.put("a", 3);
        leave_gaps(&harness, remembering(), 7, |index| [0, 2, 5].contains(&index)).await;
        assert_eq!(rest(&harness, stream).await, expected);
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn acks_that_count_whole_records_are_valid_under_every_setting() {
    for stream in [remembering().refuse_aggregates(), remembering(), remembering().discard_foreign_hash_keys()] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        leave_gaps(&harness, remembering().refuse_aggregates(), 10, |index| index == 2 || index == 6).await;
        assert_eq!(rest(&harness, stream).await, ["a2", "a6"]);
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn a_recreated_stream_and_a_truncated_mark_skip_nothing() {
    let harness = with_two_gaps().await;
    let copy = harness.with_table(MemoryLeaseStore::new());
    let quiet = Some(mark(&harness).await[..30].into());
    copy.restore(Lease { quiet, ..harness.row("a").await.unwrap() }).await;
    let logs = CapturedLogs::new();
    assert_eq!(rest(&copy, remembering()).await, range("a", 2..10));
    assert_eq!(logs.with("the mark is malformed").len(), 1);

    harness.kinesis.recreate(&["a"]);
    harness.kinesis.put("a", 10);
    assert_eq!(rest(&harness, remembering()).await, range("a'", 0..10));
}

// A17
#[tokio::test(start_paused = true)]
async fn records_that_expire_unnoticed_shift_no_ack_onto_an_unsettled_record() {
    // The mark ends at a record, at the tip, at the stop, or at the end of the shard.
    for (more, stream, is_closed) in [
        (5, remembering(), false),
        (0, remembering(), false),
        (0, remembering().stop_at_tip(), false),
        (0, remembering(), true),
    ] {
        // After one ack, the mark begins with settled records, so that no anchor precedes them.
        for acks in [0, 1] {
            let harness = with_two_gaps().await;
            leave_gaps(&harness, remembering(), acks, |_| false).await;
            harness.kinesis.put("a", more);
            harness.kinesis.trim("a", 4);
            if is_closed {
                harness.kinesis.split("a", ["b", "c"]);
            }
            let logs = CapturedLogs::new();
            let got = rest(&harness, stream.clone()).await;
            assert!(got.ends_with(&range("a", 4..10 + more)), "{got:?}");
            assert_eq!(logs.with("the remembered acks are discarded").len(), 1);
        }
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn a_lost_checkpoint_discards_the_acks() {
    let harness = with_two_gaps().await;
    leave_gaps(&harness, remembering(), 1, |_| false).await;
    harness.kinesis.keeps(seconds(86_400), OnTrimmed::Reject);
    harness.kinesis.trim("a", 4);
    assert_eq!(rest(&harness, remembering()).await, range("a", 4..10));
}

// A17
#[tokio::test(start_paused = true)]
async fn an_owner_that_leaves_before_the_anchor_confirms_nothing() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.keeps(seconds(86_400), OnTrimmed::Land);
    harness.kinesis.put("a", 300);
    leave_gaps(&harness, remembering(), 300, |index| index == 2 || (6..290).contains(&index)).await;
    leave_gaps(&harness, remembering(), 1, |_| false).await;
    harness.kinesis.trim("a", 4);
    // This owner passes over the unsettled `a6`, and leaves so many gaps that an anchor of its own would be due.
    leave_gaps(&harness, remembering(), 200, |index| index % 2 == 1).await;
    assert_eq!(harness.checkpoint("a").await, "after a2");
    assert!(rest(&harness, remembering()).await.ends_with(&range("a", 4..300)));
}

// A17
#[tokio::test(start_paused = true)]
async fn a_record_in_an_open_set_or_with_an_open_part_is_unsettled_and_a_dead_letter_is_settled() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 6);
    let instance = harness.instance("old");
    let mut subscription = instance.subscribe(remembering().dead_letter("dead").sink_check(works)).await;
    let _held = next(&mut subscription).await;
    next(&mut subscription).await.reject("malformed");
    let mut parts = next(&mut subscription).await.split(|_| [1, 2]);
    parts.pop().unwrap().ack();
    AckSet::from_iter(take(&mut subscription, 1).await).ack();
    let _open = AckSet::from_iter(take(&mut subscription, 2).await);
    sleep(seconds(3)).await;
    instance.die(subscription);

    // A set that is nacked keeps what was inherited behind it.
    let mut subscription = harness.instance("next").subscribe(remembering()).await;
    for _ in 0..2 {
        let deliveries = take(&mut subscription, 4).await;
        assert_eq!(deliveries.iter().map(name).collect::<Vec<_>>(), ["a0", "a2", "a4", "a5"]);
        AckSet::from_iter(deliveries).nack();
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn what_does_not_fit_repeats_and_the_log_counts_it() {
    for (dies, bytes) in [(true, 350..=400), (false, 3_350..=3_400)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 4_000);
        let instance = harness.instance("old");
        let logs = CapturedLogs::at(tracing::Level::INFO);
        let mut subscription = instance.subscribe(remembering()).await;
        drop(ack_except(&mut subscription, 4_000, |index| index % 2 == 0).await);
        sleep(seconds(3)).await;
        if dies {
            instance.die(subscription);
        } else {
            subscription.close().await;
        }
        assert!(bytes.contains(&mark(&harness).await.len()));
        let got = rest(&harness, remembering()).await;
        assert!(range("a", 0..4_000).iter().step_by(2).all(|gap| got.contains(gap)));
        assert_eq!(logs.with(&format!("repeats={}", got.len() - 2_000)).len(), if dies { 1 } else { 2 });
    }
}

// A17
#[tokio::test(start_paused = true)]
async fn takes_without_a_response_keep_the_acks() {
    let harness = with_two_gaps().await;
    let instance = harness.instance("new");
    instance.table.script.plan(Rule::on(TableOp::Take).times(2), Fault::LoseAnswer(StoreError::new("lost")));
    let records = instance.subscribe(reliable().remember_acks().stop_at_tip()).await;
    assert_eq!(names(&records.try_collect::<Vec<_>>().await.unwrap()), ["a2", "a6"]);
}

// A17, A5
#[tokio::test(start_paused = true)]
async fn a_long_run_that_is_passed_over_leaves_room_and_moves_the_checkpoint_before_its_end() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 100_001);
    leave_gaps(&harness, remembering(), 100_000, |index| index == 0).await;
    let mut subscription = harness.instance("chunks").subscribe(remembering()).await;
    assert_eq!(names(&take(&mut subscription, 2).await), ["a0", "a100000"]);
    subscription.close().await;

    let mut subscription = harness.instance("short").subscribe(remembering().read_limit(100)).await;
    next(&mut subscription).await.ack();
    assert!(within(&mut subscription, seconds(10)).await.is_empty());
    subscription.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a3071");
    assert_eq!(rest(&harness, remembering()).await, ["a100000"]);
}

fn guarded() -> KinesisStream {
    remembering().max_attempts(5).dead_letter("dead").sink_check(works).stop_after_rejections(20)
}

// A17, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn failing_leftovers_become_dead_letters_only_if_they_are_to_blame() {
    for (trouble, is_job, records, letters, down_for) in [
        ("a long outage", false, 1_000, 0, 600_000),
        ("a short outage", true, 1_000, 0, 200_000),
        ("poison", true, 1_000, 100, 0),
        ("a 503, then poison", true, 10, 1, 0),
    ] {
        let (harness, stream) = (Harness::new(&["a"]), guarded().sink_check(down_during(0..down_for)));
        harness.kinesis.put("a", records);
        leave_gaps(&harness, remembering(), records, |index| index % 10 == 0).await;
        let call = async |delivery: &Delivery| {
            sleep(millis(20)).await;
            match trouble {
                "a long outage" | "a short outage" => anyhow::ensure!(harness.millis() >= down_for, "down"),
                "a 503, then poison" if harness.millis() < 2_000 => return Err(HandlerError::unavailable("503").into()),
                _ => anyhow::ensure!(!name(delivery).ends_with('0'), "bad"),
            }
            Ok(())
        };
        let stream = if is_job { stream.stop_at_tip().patience(seconds(300)) } else { stream };
        let subscription = harness.instance("new").subscribe(stream).await.close_on(sleep(seconds(900)));
        assert_outcome(subscription.handle(4, call).await, letters == 0);
        assert_eq!(harness.checkpoint("a").await, format!("after a{}", records - 1), "{trouble}");
        assert_eq!(harness.kinesis.written().len(), letters, "{trouble}");
    }
}

// A17, A13
#[tokio::test(start_paused = true)]
async fn rejected_leftovers_are_no_run_if_settled_records_lie_between_them() {
    for (rejects_all, letters) in [(false, 200..=200), (true, 115..=130)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 2_000);
        leave_gaps(&harness, remembering(), 1_000, |index| index % 10 == 0).await;
        let call = async |delivery: &Delivery| {
            sleep(millis(20)).await;
            if rejects_all || name(delivery).ends_with('0') { Err(HandlerError::reject("malformed")) } else { Ok(()) }
        };
        let result = harness.instance("new").subscribe(guarded().stop_at_tip()).await.handle(4, call).await;
        assert_eq!(result.is_err(), rejects_all);
        assert!(letters.contains(&harness.kinesis.written().len()));
    }
}

// A17, B3
#[tokio::test(start_paused = true)]
async fn poison_leftovers_do_not_stall_the_later_records_of_their_keys() {
    let harness = Harness::new(&["a"]);
    for key in 'a'..='l' {
        harness.kinesis.put_keys("a", &format!("{key}zzzzzzzzz"));
    }
    leave_gaps(&harness, remembering(), 120, |index| index % 10 == 0).await;
    harness.kinesis.put_keys("a", "abcdefghijkl");
    let call = async |delivery: &Delivery| {
        let index: usize = name(delivery)[1..].parse().unwrap();
        if index < 120 && index.is_multiple_of(10) { Err("bad") } else { Ok(()) }
    };
    let subscription = harness.instance("new").subscribe(guarded()).await.close_on(sleep(seconds(300)));
    subscription.handle(32, call).in_key_order().await.unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a131");
    assert_eq!(harness.kinesis.written().len(), 12);
}

// A17, B2, B3
#[tokio::test(start_paused = true)]
async fn a_long_outage_repeats_nothing_if_it_is_declared_or_the_check_fails() {
    for is_declared in [true, false] {
        let harness = with_two_gaps().await;
        let records = if is_declared { 0 } else { 5_000 };
        harness.kinesis.put("a", records);
        let written = Cell::new(0);
        let call = async |_: &Delivery| {
            if harness.millis() < 300_000 {
                return Err(if is_declared { HandlerError::unavailable("503").into() } else { anyhow::anyhow!("500") });
            }
            written.update(|written| written + 1);
            Ok(())
        };
        let stream = guarded().sink_check(down_during(0..if is_declared { 0 } else { 300_000 - harness.millis() }));
        harness.instance("new").subscribe(stream.stop_at_tip()).await.handle(32, call).await.unwrap();
        assert_eq!(written.get(), 2 + records);
    }
}

// A17, B3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn poison_leftovers_do_not_stall_an_ordered_sink() {
    let is_poison = |delivery: &Delivery| {
        let index: usize = name(delivery)[1..].parse().unwrap();
        index < 300 && index.is_multiple_of(10)
    };
    for (shards, later, is_by_key) in sampled(
        2,
        [
            (&["a"][..], 0, true),
            (&["a"], 0, false),
            (&["a"], 1_700, false),
            (&["a", "b", "c", "d", "e", "f"], 0, false),
        ],
    ) {
        let harness = Harness::new(shards);
        for shard in shards {
            harness.kinesis.put_keys(shard, &shard.repeat(300));
        }
        let mut old = harness.instance("old").subscribe(remembering()).await;
        let all = take(&mut old, 300 * shards.len()).await;
        all.into_iter().filter(|delivery| !is_poison(delivery)).for_each(Delivery::ack);
        old.close().await;
        harness.kinesis.put("a", later);

        let new = harness.instance("new").subscribe(guarded().stop_at_tip()).await;
        let (closer, new) = (new.closer(), new.close_on(sleep(seconds(3_600))));
        if is_by_key {
            let write = async |delivery: &Delivery| if is_poison(delivery) { Err("bad") } else { Ok(()) };
            assert_outcome(new.handle(32, write).in_key_order().await, later > 0);
        } else {
            let write = async |batch: Arc<Batch>| {
                anyhow::ensure!(!batch.iter().any(is_poison), "bad");
                Ok(BatchFailures::none())
            };
            assert_outcome(new.batches(500).unwrap().process(1, write).in_order().await, later > 0);
        }
        closer.close().await;
        assert_eq!(harness.checkpoint("a").await, format!("after a{}", 299 + later), "{shards:?}, {is_by_key}");
        assert_eq!(harness.kinesis.written().len(), 30 * shards.len());
    }
}

// A17, A7, L12
#[tokio::test(start_paused = true)]
async fn the_acks_end_before_a_record_that_only_an_error_carries() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 300);
    let mut old = harness.instance("old").subscribe(remembering()).await;
    let mut kept = ack_except(&mut old, 300, |index| [1, 3, 100].contains(&index)).await;
    let gap = kept.remove(0);
    for malformed in kept {
        malformed.reject("malformed");
        error(&mut old).await;
    }
    drop(gap);
    old.close().await;
    assert_eq!(rest(&harness, remembering()).await, [range("a", 1..2), range("a", 3..300)].concat());
}

// A17, A10
#[tokio::test(start_paused = true)]
async fn only_the_acks_before_a_rewind_are_remembered() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let mut old = harness.instance("old").subscribe(remembering()).await;
    next(&mut old).await.nack();
    next(&mut old).await.ack();
    let first: AckSet = take(&mut old, 2).await.into_iter().collect();
    let second: AckSet = take(&mut old, 1).await.into_iter().collect();
    second.nack();
    assert!(first.is_superseded());
    first.ack();
    old.close().await;
    assert_eq!(rest(&harness, remembering()).await, ["a0", "a2", "a3", "a4"]);
}
