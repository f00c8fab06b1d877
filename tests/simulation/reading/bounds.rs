//! A slow consumer slows reading down. It costs neither memory nor other shards (A5).

use std::collections::BTreeSet;

use kinesis_stream_seeds::scaled;
use tokio::time::{sleep, timeout};

use crate::{
    delivery::Delivery,
    monitoring::status::stats::SubscriptionStats,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, millis, name, names, next, range, seconds, take, within},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
};

const MIB: usize = 1 << 20;

// A5
#[tokio::test(start_paused = true)]
async fn a_shard_at_its_bound_pauses_alone_and_continues_after_a_settlement() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 12);
    harness.kinesis.put("b", 30);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(5)).await;
    let (mut of_a, mut of_b) = (Vec::new(), Vec::new());
    for record in within(&mut subscription, seconds(1)).await {
        if record.shard().as_str() == "a" { of_a.push(record) } else { of_b.push(record) }
    }
    assert_eq!((names(&of_a), names(&of_b)), (vec!["a0", "a1", "a2", "a3", "a4"], vec!["b0", "b1", "b2", "b3", "b4"]));
    let mut seen = of_b.len();
    while seen < 30 {
        of_b.drain(..).for_each(Delivery::ack);
        of_b = within(&mut subscription, seconds(1)).await;
        assert_eq!(names(&of_b), range("b", seen..seen + 5));
        seen += of_b.len();
    }
    of_a.remove(3).ack();
    assert_eq!(names(&within(&mut subscription, seconds(1)).await), ["a5"]);
    of_a.into_iter().for_each(Delivery::ack);
    assert_eq!(names(&take(&mut subscription, 5).await).len(), 5);
}

// A5
#[tokio::test(start_paused = true)]
async fn after_half_a_minute_at_the_bound_a_warning_names_the_oldest_open_record_once() {
    let logged = CapturedLogs::new();
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 9);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(4)).await;
    let mut held = take(&mut subscription, 4).await;
    sleep(seconds(29)).await;
    assert_eq!(logged.with("is stalled"), Vec::<String>::new());
    sleep(seconds(scaled(100, 600))).await;
    let said = logged.with("is stalled");
    assert_eq!(said.len(), 1);
    assert!(["stream=s", "shard=a", "sequence_number=a0"].iter().all(|word| said[0].contains(word)), "{said:?}");
    held.remove(0).ack();
    held.extend(take(&mut subscription, 1).await);
    sleep(seconds(60)).await;
    assert!(logged.with("is stalled")[1].contains("sequence_number=a1"));
}

// L8
#[tokio::test(start_paused = true)]
async fn a_record_that_is_not_settled_for_five_minutes_is_named_once() {
    const WORDS: &str = "a record is not settled for long";
    let logged = CapturedLogs::new();
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let mut held = take(&mut subscription, 3).await;
    sleep(seconds(299)).await;
    assert_eq!(logged.with(WORDS), Vec::<String>::new());
    sleep(seconds(scaled(320, 600))).await;
    let said = logged.with(WORDS);
    assert_eq!(said.len(), 1, "{said:?}");
    let words = ["WARN", "stream=s", "shard=a", "sequence_number=a0", "open=3"];
    assert!(words.iter().all(|word| said[0].contains(word)), "{said:?}");
    held.remove(0).ack();
    sleep(seconds(10)).await;
    let said = logged.with(WORDS);
    assert!(said.len() == 2 && said[1].contains("sequence_number=a1"), "{said:?}");
}

// A5
#[tokio::test(start_paused = true)]
async fn a_shard_that_makes_progress_at_its_bound_logs_no_warning() {
    let logged = CapturedLogs::new();
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 300);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(2)).await;
    let mut held = take(&mut subscription, 2).await;
    for _ in 2..300 {
        sleep(millis(700)).await;
        held.remove(0).ack();
        held.push(next(&mut subscription).await);
    }
    assert_eq!(logged.with("is stalled"), Vec::<String>::new());
}

// A5
#[tokio::test(start_paused = true)]
async fn the_bound_does_not_block_redeliveries() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 9);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(3)).await;
    let mut held = take(&mut subscription, 3).await;
    held.remove(1).nack();
    let again = next(&mut subscription).await;
    assert_eq!((name(&again), again.attempt()), ("a1", 2));
    assert!(within(&mut subscription, seconds(10)).await.is_empty());
    again.ack();
    assert_eq!(name(&next(&mut subscription).await), "a3");
}

// A5
#[tokio::test(start_paused = true)]
async fn max_in_flight_may_be_one() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 20);
    harness.kinesis.split("a", ["b", "c"]);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(1).read_limit(3)).await;
    for index in 0..20 {
        let record = next(&mut subscription).await;
        assert_eq!(name(&record), format!("a{index}"));
        assert!(within(&mut subscription, seconds(3)).await.is_empty());
        record.ack();
    }
    sleep(seconds(2)).await;
    assert_eq!(harness.checkpoint("a").await, "SHARD_END");
}

fn held(stats: &SubscriptionStats) -> usize {
    stats.bytes_held / MIB
}

// A5
#[tokio::test(start_paused = true)]
async fn many_shards_hold_at_most_max_buffered_bytes_while_the_consumer_stands_still() {
    let shards = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let harness = Harness::new(&shards);
    for shard in shards {
        (0..5).for_each(|_| harness.kinesis.put_bytes(shard, MIB));
    }
    let me = harness.instance("me");
    me.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Delay(millis(50)));
    let mut subscription = me.subscribe(horizon().read_limit(1).max_buffered_bytes(4 * MIB)).await;
    sleep(seconds(scaled(120, 600))).await;
    assert_eq!(held(&subscription.stats()), 3, "a fourth first read may bring more than is left");
    let mut taken = Vec::new();
    while taken.len() < 60 {
        taken.push(next(&mut subscription).await);
        assert!(held(&subscription.stats()) <= 4);
    }
    assert!(within(&mut subscription, seconds(60)).await.is_empty());
    for shard in shards {
        assert_eq!(harness.row(shard).await.unwrap().epoch, 1);
        let of_shard = taken.iter().filter(|record| record.shard().as_str() == shard);
        assert_eq!(of_shard.map(name).collect::<Vec<_>>(), range(shard, 0..5));
    }
    assert_eq!(held(&subscription.stats()), 0);
}

// A5
#[tokio::test(start_paused = true)]
async fn records_without_data_count_too() {
    let harness = Harness::new(&["a", "b"]);
    for shard in ["a", "b"] {
        (0..10_000).for_each(|_| harness.kinesis.put_data(shard, ""));
    }
    let stream = || horizon().read_limit(10_000);
    let subscription = harness.instance("me").subscribe(stream()).await;
    sleep(seconds(10)).await;
    // Each with a key of one byte.
    assert_eq!(subscription.stats().bytes_held, 20_000 * (1 + 192));
    subscription.close().await;
    let subscription = harness.instance("me").subscribe(stream().max_buffered_bytes(MIB)).await;
    sleep(seconds(10)).await;
    assert_eq!(subscription.stats().bytes_held, 16 * (1 + 192), "under a small bound, the first page is small");
}

// A5
#[tokio::test(start_paused = true)]
async fn undeliverable_pages_do_not_stop_reads_of_other_shards() {
    for limit in [1, 4] {
        let harness = Harness::new(&["a", "b", "c"]);
        for shard in ["a", "b"] {
            (0..4).for_each(|_| harness.kinesis.put_bytes(shard, MIB));
        }
        let mut subscription = harness
            .instance("me")
            .subscribe(horizon().read_limit(limit).max_in_flight(2).max_buffered_bytes(MIB))
            .await;
        let stuck = take(&mut subscription, 4).await;
        assert!(within(&mut subscription, seconds(60)).await.is_empty());
        for index in 0..10 {
            harness.kinesis.put_bytes("c", MIB);
            let record = next(&mut subscription).await;
            assert_eq!(name(&record), format!("c{index}"));
            record.ack();
        }
        stuck.into_iter().for_each(Delivery::ack);
        take(&mut subscription, 4).await.into_iter().for_each(Delivery::ack);
    }
}

// A5
#[tokio::test(start_paused = true)]
async fn a_page_that_waits_behind_the_rest_of_another_does_not_stop_reads_of_other_shards() {
    let harness = Harness::new(&["a", "b"]);
    let tight = horizon().read_limit(3).max_in_flight(2).max_buffered_bytes(250 << 10);
    let mut subscription = harness.instance("me").subscribe(tight).await;
    // After many empty responses, the read of an idle shard reserves little.
    sleep(seconds(60)).await;
    harness.kinesis.put("a", 3);
    (0..3).for_each(|_| harness.kinesis.put_bytes("a", 100 << 10));
    let mut held = vec![next(&mut subscription).await];
    sleep(seconds(1)).await;
    assert!(subscription.stats().bytes_held > 300 << 10, "the second page is not buffered");
    held.push(next(&mut subscription).await);

    // The third record waits for room, and so does the second page.
    harness.kinesis.put("b", 1);
    let free = timeout(seconds(5), next(&mut subscription)).await.expect("the other shard is read");
    assert_eq!(name(&free), "b0");
    held.into_iter().chain([free]).for_each(Delivery::ack);
    for expected in range("a", 2..6) {
        let record = next(&mut subscription).await;
        assert_eq!(name(&record), expected);
        record.ack();
    }
}

// A5
#[tokio::test(start_paused = true)]
async fn records_that_wait_for_redelivery_hold_back_new_ones_of_their_shard_alone() {
    let harness = Harness::new(&["a", "b"]);
    (0..20).for_each(|_| harness.kinesis.put_bytes("a", MIB));
    let stream = horizon().read_limit(1).max_buffered_bytes(4 * MIB).retry_backoff(seconds(60)..=seconds(60));
    let mut subscription = harness.instance("me").subscribe(stream).await;
    let mut failed = Vec::new();
    while let Ok(record) = timeout(seconds(20), next(&mut subscription)).await {
        failed.push(name(&record).to_owned());
        record.nack();
    }
    assert_eq!(failed, range("a", 0..4));
    for index in 0..10 {
        harness.kinesis.put_bytes("b", MIB);
        let record = next(&mut subscription).await;
        assert_eq!(name(&record), format!("b{index}"));
        record.ack();
    }
    let rest = take(&mut subscription, 20).await;
    let rest: BTreeSet<_> = rest.iter().map(|record| name(record).to_owned()).collect();
    assert_eq!(rest, range("a", 0..20).into_iter().collect());
}

// A5, R8
#[tokio::test(start_paused = true)]
async fn shards_take_turns_also_if_each_waits_for_room_for_longer_than_an_iterator_lives() {
    let harness = Harness::new(&["a", "b"]);
    for shard in ["a", "b"] {
        (0..20).for_each(|_| harness.kinesis.put_bytes(shard, 1 << 20));
    }
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon().read_limit(1).max_buffered_bytes(1 << 20)).await;
    let (turns, mut of_b) = (scaled(4, 20), 0);
    for _ in 0..turns {
        let record = next(&mut subscription).await;
        of_b += usize::from(record.shard().as_str() == "b");
        sleep(seconds(scaled(320, 400))).await;
        record.ack();
    }
    assert_eq!(of_b, turns / 2);
}
