//! Batches in order: a record that fails holds its shard (A8).

use tokio::time::sleep;

use super::{Calls, dead, run, two_attempts};
use crate::{
    adapters::process::batch_failures::BatchFailures,
    simulation::model::{
        harness::{Harness, horizon, millis, name, names, reliable, seconds, within},
        script::{Fault, Rule},
    },
};

// A8, S1
#[tokio::test(start_paused = true)]
async fn a_record_that_fails_holds_its_shard_until_it_is_given_up() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 6);
    let subscription = harness.instance("me").subscribe(two_attempts().max_attempts(3)).await;
    let stats = subscription.stats_handle();
    let work = subscription.batches(3).unwrap().process(4, async |batch| {
        calls.note(&harness, &batch);
        if batch.iter().any(|delivery| name(delivery) == "a1") { Err("poison") } else { Ok(()) }
    });
    run(work.in_order(), seconds(10)).await;
    let expected = [
        "a0-a2 at 0",
        "a0-a1 at 0",
        "a0-a0 at 0",
        "a1-a1 at 0",
        "a1-a1 at 1000",
        "a1-a1 at 3000",
        // The check has answered meanwhile.
        "a2-a2 at 3050",
        "a3-a5 at 3050",
    ];
    assert_eq!(calls.take(), expected);
    assert_eq!((dead(&harness), harness.checkpoint("a").await.as_str()), (vec!["a1#3: poison".into()], "after a5"));
    let shard = stats.snapshot().shards.remove(0);
    assert_eq!((shard.batches, shard.halvings, shard.acked), (2, 2, 5));
    assert_eq!((shard.given_back, shard.redeliveries, shard.spent), (3, 2, 1));
}

// A8, L9
#[tokio::test(start_paused = true)]
async fn no_record_is_processed_behind_one_that_fails_during_a_close() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 2);
    let subscription = harness.instance("me").subscribe(two_attempts().max_attempts(1)).await;
    let closer = subscription.closer();
    let work = subscription.batches(2).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        sleep(seconds(1)).await;
        if name(&batch.deliveries()[0]) == "a0" { Err("poison") } else { Ok(()) }
    });
    let close = async {
        sleep(millis(1_500)).await;
        closer.close().await
    };
    let (done, _) = futures::join!(work.in_order(), close);
    done.unwrap();
    assert_eq!(calls.take(), ["a0-a1 at 0", "a0-a0 at 1000"]);
}

// A8
#[tokio::test(start_paused = true)]
async fn records_that_failed_together_are_tried_again_together_and_other_shards_continue() {
    let (harness, calls) = (Harness::new(&["a", "b"]), Calls::default());
    harness.kinesis.put("a", 4);
    harness.kinesis.put("b", 4);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let work = subscription.batches(3).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        let fails = |index: &usize| {
            let delivery = &batch.deliveries()[*index];
            matches!(name(delivery), "a0" | "a2") && delivery.attempt() == 1
        };
        Ok::<_, String>((0..batch.len()).filter(fails).collect::<Vec<_>>())
    });
    run(work.in_order(), seconds(10)).await;
    let mut of_shards = [Vec::new(), Vec::new()];
    calls.take().into_iter().for_each(|call| of_shards[usize::from(call.starts_with('b'))].push(call));
    assert_eq!(of_shards[0], ["a0-a2 at 0", "a0-a2 at 1000", "a3-a3 at 1000"]);
    assert_eq!(of_shards[1], ["b0-b2 at 0", "b3-b3 at 50"]);
    assert_eq!([harness.checkpoint("a").await, harness.checkpoint("b").await], ["after a3", "after b3"]);
}

// A8, L9
#[tokio::test(start_paused = true)]
async fn closing_during_a_pause_gives_the_record_and_all_behind_it_back_and_the_next_start_keeps_the_order() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 5);
    let me = harness.instance("me");
    let subscription = me.subscribe(horizon().retry_backoff(seconds(60)..=seconds(60))).await;
    let closer = subscription.closer();
    let work = subscription.batches(2).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        Ok::<_, String>(if name(&batch.deliveries()[0]) == "a0" { vec![0] } else { Vec::new() })
    });
    let close = async {
        sleep(millis(500)).await;
        (closer.close().await.is_clean(), harness.millis())
    };
    let (ended, report) = futures::join!(work.in_order(), close);
    assert!(ended.is_ok());
    assert_eq!((calls.take(), report), (vec!["a0-a1 at 0".to_owned()], (true, 1_000)));
    let again = within(&mut me.subscribe(horizon()).await, seconds(3)).await;
    assert_eq!(names(&again), ["a0", "a1", "a2", "a3", "a4"]);
}

// A8, E3
#[tokio::test(start_paused = true)]
async fn a_lease_that_is_lost_during_a_pause_ends_the_batch() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 4);
    let subscription = harness.instance("me").subscribe(reliable().retry_backoff(seconds(60)..=seconds(60))).await;
    let work = subscription.batches(2).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        Ok::<_, String>(if harness.millis() == 0 { vec![0] } else { Vec::new() })
    });
    let steal = async {
        sleep(seconds(1)).await;
        harness.steal("a", "thief").await;
        sleep(seconds(80)).await;
    };
    run(async { futures::join!(work.in_order(), steal).0 }, seconds(100)).await;
    let seen = calls.take();
    assert_eq!((&seen[0], &seen[1][..5], &seen[2][..5]), (&"a0-a1 at 0".to_owned(), "a0-a1", "a2-a3"), "{seen:?}");
    assert_eq!((seen.len(), harness.checkpoint("a").await.as_str()), (3, "after a3"));
}

// A8
#[tokio::test(start_paused = true)]
async fn a_record_that_becomes_too_old_in_its_pause_is_given_up_and_its_shard_goes_on() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 1);
    let stream = two_attempts().max_age(seconds(60)).retry_backoff(seconds(90)..=seconds(90));
    let subscription = harness.instance("me").subscribe(stream).await;
    let put = async {
        sleep(seconds(80)).await;
        harness.kinesis.put("a", 1);
    };
    let work = subscription.batches(1).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        if name(&batch.deliveries()[0]) == "a0" { Err("busy") } else { Ok(()) }
    });
    run(async { futures::join!(work.in_order(), put).0 }, seconds(120)).await;
    assert_eq!(calls.take(), ["a0-a0 at 0", "a1-a1 at 90000"]);
    let letter = "a0#1: older than 60s; the reason before: given back".to_owned();
    assert_eq!((dead(&harness), harness.checkpoint("a").await.as_str()), (vec![letter], "after a1"));
}

// A8
#[tokio::test(start_paused = true)]
async fn a_shard_whose_record_fails_for_long_does_not_stop_the_others() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 150);
    let batches = harness.instance("me").subscribe(horizon()).await.batches(1).unwrap().keep_read_limit();
    let work = batches
        .process(4, async |batch| Ok::<_, String>(if name(&batch.deliveries()[0]) == "a0" { vec![0] } else { vec![] }));
    let put = async {
        sleep(seconds(5)).await;
        harness.kinesis.put("b", 1);
        sleep(seconds(55)).await;
    };
    futures::future::select(Box::pin(work.in_order()), Box::pin(put)).await;
    assert_eq!(harness.checkpoint("b").await, "after b0");
}

// A8, E3
#[tokio::test(start_paused = true)]
async fn no_attempt_begins_while_the_lease_may_belong_to_another_instance() {
    let (harness, calls) = (Harness::new(&["a"]), Calls::default());
    harness.kinesis.put("a", 2);
    let me = harness.instance("me");
    let subscription = me.subscribe(reliable().retry_backoff(seconds(30)..=seconds(30))).await;
    let work = subscription.batches(1).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        Ok::<_, String>(if harness.millis() == 0 { vec![0] } else { Vec::new() })
    });
    let outage = async {
        sleep(seconds(1)).await;
        me.table.script.plan(Rule::everything(), Fault::Hang);
        sleep(seconds(60)).await;
        assert_eq!(calls.take(), ["a0-a0 at 0"]);
        me.table.script.heal();
        sleep(seconds(30)).await;
    };
    run(async { futures::join!(work.in_order(), outage).0 }, seconds(100)).await;
    let names: Vec<String> = calls.take().iter().map(|call| call[..5].to_owned()).collect();
    assert_eq!(names, ["a0-a0", "a1-a1"]);
}

// A8, L9, E3
#[tokio::test(start_paused = true)]
async fn closing_while_the_lease_is_in_doubt_gives_a_failed_record_back() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    let subscription = me.subscribe(reliable().retry_backoff(seconds(60)..=seconds(60))).await;
    let closer = subscription.closer();
    let work = subscription.batches(1).unwrap().process(1, async |_| Err::<(), _>("no"));
    let close = async {
        sleep(seconds(1)).await;
        me.table.script.plan(Rule::everything(), Fault::Hang);
        sleep(seconds(20)).await;
        closer.close().await
    };
    let (worked, report) = futures::join!(work.in_order(), close);
    assert!(matches!(worked, Err(crate::KinesisError::Store { action: "closing", .. })), "{worked:?}");
    let nacked: Vec<_> = report.given_back.iter().map(|shard| (shard.oldest.as_str(), shard.deliveries)).collect();
    assert_eq!((nacked, report.open), (vec![("a0", 1)], Vec::new()));
}

// A8
#[tokio::test(start_paused = true)]
async fn a_batch_that_failed_and_is_still_held_blocks_its_own_shard_alone() {
    let (harness, calls) = (Harness::new(&["a", "b"]), Calls::default());
    harness.kinesis.put("a", 2);
    let kept = std::sync::Mutex::new(None);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    let work = subscription.batches_by_shard(1).unwrap().process(1, async |batch| {
        calls.note(&harness, &batch);
        if name(&batch.deliveries()[0]) != "a0" {
            return Ok(BatchFailures::none());
        }
        *kept.lock().unwrap() = Some(batch);
        Ok::<_, String>(BatchFailures::all("late"))
    });
    let put = async {
        sleep(seconds(5)).await;
        harness.kinesis.put("b", 1);
    };
    futures::join!(run(work.in_order(), seconds(20)), put);
    assert_eq!(calls.take(), ["a0-a0 at 0", "b0-b0 at 5000"]);
}
