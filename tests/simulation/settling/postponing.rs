//! Records that the user postpones with `nack_after` (A7).

use futures::StreamExt;
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{sleep, timeout};

use crate::{
    Batch, DeadLetter, Delivery, KinesisStream,
    simulation::model::harness::{CapturedLogs, Harness, horizon, name, next, seconds, take, within, works},
    stats::SubscriptionStats,
};

/// How often a record is postponed by a minute. That outlasts the five attempts.
fn rounds() -> u128 {
    scaled(6, 12)
}

/// Dead letters, and therefore five attempts.
fn with_dead_letters() -> KinesisStream {
    horizon().dead_letter("dead").sink_check(works)
}

/// The name and the attempts of each dead letter.
fn dead_letters(harness: &Harness) -> Vec<String> {
    let letters = harness.kinesis.written().into_iter().map(|put| DeadLetter::parse(&put.key, put.data).unwrap());
    letters.map(|letter| format!("{}#{}", letter.record().sequence_number(), letter.attempts())).collect()
}

fn postpone(record: Delivery) {
    record.nack_after(seconds(60));
}

/// Splits the record, postpones one part, and acknowledges the others.
fn postpone_a_part(record: Delivery) {
    for part in record.split(|_| [1, 2, 3]) {
        assert_eq!(part.attempt(), 1);
        if *part.payload() == 2 {
            part.nack_after(seconds(60));
        } else {
            part.ack();
        }
    }
}

/// Checks that the library has not given a record up, and does not suspect the sink.
#[track_caller]
fn assert_no_failure(harness: &Harness, stats: &SubscriptionStats, logs: &CapturedLogs) {
    assert_eq!((dead_letters(harness), stats.shards[0].spent), (Vec::new(), 0));
    assert!(stats.sink_failure.is_none(), "{:?}", stats.sink_failure);
    assert_eq!([logs.with("delivery is paused"), logs.with("keeps its last attempt")].concat(), [""; 0]);
}

// A7
#[tokio::test(start_paused = true)]
async fn the_user_sets_the_pause_of_a_redelivery() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let mut records = take(&mut subscription, 3).await;
    records.remove(0).nack_after(seconds(90));
    let (_, acker) = records.remove(0).into_parts();
    acker.nack_after(seconds(0));
    records.into_iter().collect::<Batch>().nack_after(seconds(7));
    let mut seen = Vec::new();
    for _ in 0..3 {
        let record = next(&mut subscription).await;
        seen.push(format!("{}#{} at {}", name(&record), record.attempt(), harness.millis() / 1_000));
        record.ack();
    }
    assert_eq!(seen, ["a1#1 at 0", "a2#1 at 7", "a0#1 at 90"]);
    assert_eq!(subscription.stats().shards[0].in_flight, 0);
}

// A7, B3
#[tokio::test(start_paused = true)]
async fn postponing_again_and_again_uses_no_attempt_and_opens_no_outage() {
    let ways: [fn(Delivery); 2] = [postpone, postpone_a_part];
    for (postpone, one_in) in sampled(3, ways.into_iter().flat_map(|way| [(way, 10), (way, 1)])) {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 200);
        let mut subscription = harness.instance("me").subscribe(with_dead_letters()).await;
        for round in 0..=rounds() {
            for index in (0..200).step_by(if round == 0 { 1 } else { one_in }) {
                let record = next(&mut subscription).await;
                // An open breaker would let only probes through, at its own pace.
                assert_eq!(
                    (name(&record), record.attempt(), harness.millis() / 1_000),
                    (&*format!("a{index}"), 1, round * 60),
                    "one in {one_in}"
                );
                if round < rounds() && index % one_in == 0 {
                    postpone(record);
                } else {
                    record.ack();
                }
            }
            assert_no_failure(&harness, &subscription.stats(), &logs);
            assert!(round == rounds() || harness.checkpoint("a").await == "at a0");
        }
        assert!(subscription.close().await.is_clean());
        // The spans of its tasks must not outlive the captured log.
        sleep(seconds(1)).await;
        assert_eq!((dead_letters(&harness), &*harness.checkpoint("a").await), (Vec::new(), "after a199"));
    }
}

// A7, B3
#[tokio::test(start_paused = true)]
async fn postponing_batches_again_and_again_uses_no_attempt_and_opens_no_outage() {
    for one_in in [10, 1] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 200);
        let subscription = harness.instance("me").subscribe(with_dead_letters()).await;
        let (stats, closer) = (subscription.stats_handle(), subscription.closer());
        let mut batches = subscription.batches(10).unwrap();
        for round in 0..=rounds() {
            for index in (0..20).step_by(if round == 0 { 1 } else { one_in }) {
                let batch = timeout(seconds(61), batches.next()).await.unwrap().unwrap().unwrap();
                let attempts: Vec<u32> = batch.iter().map(Delivery::attempt).collect();
                assert_eq!((attempts, harness.millis() / 1_000), (vec![1; 10], round * 60), "one in {one_in}");
                if round < rounds() && index % one_in == 0 {
                    batch.nack_after(seconds(60));
                } else {
                    batch.ack();
                }
            }
            assert_no_failure(&harness, &stats.snapshot(), &logs);
        }
        assert!(closer.close().await.is_clean());
        sleep(seconds(1)).await;
        assert_eq!((dead_letters(&harness), &*harness.checkpoint("a").await), (Vec::new(), "after a199"));
    }
}

// A7
#[tokio::test(start_paused = true)]
async fn postponements_neither_use_attempts_nor_give_any_back() {
    for (stream, attempts) in [(with_dead_letters(), 5), (with_dead_letters().max_attempts(2), 2)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(stream).await;
        let mut record = next(&mut subscription).await;
        for attempt in 1..=attempts {
            for _ in 0..scaled(1, 6) {
                postpone(record);
                record = next(&mut subscription).await;
                assert_eq!((name(&record), record.attempt()), ("a0", attempt));
            }
            // A good record follows each failure, and shows that the sink works.
            harness.kinesis.put("a", 1);
            sleep(seconds(3)).await;
            assert_eq!(dead_letters(&harness), [""; 0]);
            record.nack();
            next(&mut subscription).await.ack();
            let Some(again) = within(&mut subscription, seconds(61)).await.pop() else { break };
            record = again;
        }
        assert_eq!(dead_letters(&harness), [format!("a0#{attempts}")]);
        assert_eq!(harness.checkpoint("a").await, format!("after a{attempts}"));
    }
}

// A7, A8
#[tokio::test(start_paused = true)]
async fn max_age_ends_the_postponements() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription =
        harness.instance("me").subscribe(with_dead_letters().max_age(seconds(scaled(330, 630)))).await;
    for _ in 0..=scaled(5, 10) {
        postpone(next(&mut subscription).await);
    }
    assert!(within(&mut subscription, seconds(scaled(90, 200))).await.is_empty());
    assert_eq!((dead_letters(&harness), &*harness.checkpoint("a").await), (vec!["a0#0".to_owned()], "after a0"));
}

// A7
#[tokio::test(start_paused = true)]
async fn a_part_that_fails_does_not_bring_a_postponed_part_back_early() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(with_dead_letters()).await;
    for part in next(&mut subscription).await.split(|_| [true, false]) {
        if *part.payload() { part.nack_after(seconds(60)) } else { part.nack() }
    }
    assert!(within(&mut subscription, seconds(59)).await.is_empty());
    assert_eq!((next(&mut subscription).await.attempt(), harness.millis() / 1_000), (2, 60));
}

// A7, L10
#[tokio::test(start_paused = true)]
async fn neither_the_health_nor_a_close_calls_a_postponed_record_failed() {
    for is_postponed in [true, false] {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(with_dead_letters()).await;
        for _ in 0..4 {
            let record = next(&mut subscription).await;
            if is_postponed { record.nack_after(seconds(10)) } else { record.nack() }
        }
        sleep(seconds(30)).await;
        let health = subscription.stats().health().to_string();
        assert!(health.contains(if is_postponed { "keeps being postponed" } else { "keeps failing" }), "{health}");
        subscription.close().await;
        assert_eq!(logs.with("a failed record is left").is_empty(), is_postponed);
    }
}
