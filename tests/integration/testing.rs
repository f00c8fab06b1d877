//! Tests of a consumer without a network, as a user writes them.

use std::{
    sync::atomic::{AtomicU32, AtomicUsize, Ordering},
    time::{Duration, SystemTime},
};

use anyhow::ensure;
use kinesis_stream::{
    AckSet, TooOld,
    prelude::*,
    testing::{self, Verdict, Verdicts},
};
use tokio::time::{Instant, timeout};

use crate::wire::working_sink;

fn nacked(reason: &str) -> Verdict {
    Verdict::Nacked { reason: Some(reason.into()), after: None }
}

const GIVEN_BACK: Verdict = Verdict::Nacked { reason: None, after: None };

#[tokio::test(start_paused = true)]
async fn a_descriptor_with_enhanced_fan_out_needs_no_consumer() {
    let stream = KinesisStream::reliable("orders").fan_out(FanOut::registered("reports"));
    let (mut subscription, _) = testing::subscription(["one book"]).stream(stream).await;
    subscription.next().await.unwrap().unwrap().ack();
}

#[tokio::test(start_paused = true)]
async fn a_delivery_has_what_the_test_gave_it() {
    let arrived = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_123);
    let (delivery, _) = testing::delivery("one book")
        .partition_key("alice")
        .header("trace", "t1")
        .header("trace", "t2")
        .attempt(3)
        .shard("shardId-000000000007")
        .sequence_number("4711")
        .arrived_at(arrived)
        .build();
    assert_eq!(delivery.payload(), "one book");
    assert_eq!(delivery.partition_key(), Some("alice"));
    let headers: Vec<_> = delivery.headers().iter().collect();
    assert_eq!(headers, [("trace", &"t1".into()), ("trace", &"t2".into())]);
    assert_eq!((delivery.attempt(), delivery.shard().as_str()), (3, "shardId-000000000007"));
    assert_eq!((delivery.sequence_number().as_str(), delivery.arrived_at()), ("4711", Some(arrived)));
    assert!(delivery.lease().is_held());
    delivery.ack();
}

// A1, A2, A7
#[tokio::test(start_paused = true)]
async fn a_verdict_tells_each_way_to_settle() {
    let table: [(fn(Delivery), Verdict); 8] = [
        (Delivery::ack, Verdict::Acked),
        (Delivery::nack, GIVEN_BACK),
        (|delivery| delivery.nack_because("away"), nacked("away")),
        (
            |delivery| delivery.nack_after(Duration::from_secs(7)),
            Verdict::Nacked { reason: None, after: Some(Duration::from_secs(7)) },
        ),
        (|delivery| delivery.reject("poison"), Verdict::Rejected { reason: "poison".into() }),
        (drop, Verdict::Dropped),
        (|delivery| delivery.map(|bytes| bytes.len()).into_parts().1.ack(), Verdict::Acked),
        (std::mem::forget, Verdict::Open),
    ];
    for (settle, expected) in table {
        let (delivery, verdict) = testing::delivery("order").build();
        assert_eq!(verdict.get(), Verdict::Open);
        settle(delivery);
        assert_eq!(verdict.get(), expected);
    }
}

// A1
#[tokio::test(start_paused = true)]
async fn a_commit_waits_for_the_lease_store_as_in_production() {
    let (delivery, verdict) = testing::delivery("order").build();
    assert_eq!(delivery.commit().await.unwrap(), Commit::Stored);
    assert_eq!(verdict.get(), Verdict::Acked);

    let (orders, verdicts) = testing::batch(["first", "second"]);
    let [first, second] = <[Delivery; 2]>::try_from(Vec::from_iter(orders)).unwrap();
    assert_eq!(second.commit().await.unwrap(), Commit::Deferred);
    assert_eq!(verdicts.all(), [Verdict::Open, Verdict::Acked]);
    assert_eq!(first.commit().await.unwrap(), Commit::Stored);
}

// A1
#[tokio::test]
async fn a_commit_works_under_the_real_clock_too() {
    let (delivery, _) = testing::delivery("order").build();
    assert_eq!(delivery.commit().await.unwrap(), Commit::Stored);
}

// A1
#[tokio::test(start_paused = true)]
async fn a_batch_of_several_shards_has_a_verdict_for_each_record() {
    let in_shard = |shard: &str| testing::delivery("order").shard(shard);
    let (orders, verdicts) = testing::batch([in_shard("a"), in_shard("b"), in_shard("a")]);
    let rejected = |index| (index == 1).then_some("poison");
    assert_eq!(orders.commit_rejecting(|index, _| rejected(index)).await.unwrap(), Commit::Stored);
    assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Rejected { reason: "poison".into() }, Verdict::Acked]);
}

#[test]
#[should_panic(expected = "two records of shard a have the sequence number 1")]
fn two_records_cannot_have_the_same_place() {
    drop(testing::batch([1, 2].map(|_| testing::delivery("order").shard("a").sequence_number("1"))));
}

/// Payloads in the order in which they came. Acknowledges them.
async fn payloads(orders: impl Stream<Item = Result<Delivery, KinesisError>>) -> Vec<String> {
    let orders = orders.map_ok(|order| {
        let payload = String::from_utf8(order.payload().to_vec()).unwrap();
        order.ack();
        payload
    });
    orders.map(|order| order.unwrap_or_else(|error| format!("{:?}", error.class()))).collect().await
}

// R1
#[tokio::test(start_paused = true)]
async fn a_subscription_yields_its_records_in_order_and_ends() {
    let many: Vec<String> = (0..2_500).map(|n| n.to_string()).collect();
    let (orders, verdicts) = testing::subscription(many.clone()).await;
    assert_eq!(payloads(orders).await, many);
    assert!(verdicts.all().iter().all(|verdict| *verdict == Verdict::Acked));

    let (orders, verdicts) = testing::subscription(Vec::<String>::new()).await;
    assert_eq!(payloads(orders).await, Vec::<String>::new());
    assert_eq!(verdicts.all(), []);
}

// A7
#[tokio::test(start_paused = true)]
async fn a_subscription_redelivers_with_the_pauses_of_production_and_ends_after_the_last_record() {
    let (orders, verdicts) = testing::subscription(["away", "there"]).await;
    let start = Instant::now();
    let seen = orders.and_then(async |order| {
        let seen = (order.attempt(), start.elapsed().as_secs());
        if order.payload() == "away" && order.attempt() < 3 {
            order.nack_because("away");
        } else {
            order.commit().await?;
        }
        Ok(seen)
    });
    assert_eq!(seen.try_collect::<Vec<_>>().await.unwrap(), [(1, 0), (1, 0), (2, 1), (3, 3)]);
    assert_eq!(verdicts.attempts(0), [nacked("away"), nacked("away"), Verdict::Acked]);
    assert_eq!(verdicts.get(1), Verdict::Acked);
}

// A2
#[tokio::test(start_paused = true)]
async fn a_record_that_is_in_hand_keeps_the_subscription_open() {
    let (mut orders, _) = testing::subscription(["order"]).await;
    let order = orders.next().await.unwrap().unwrap();
    timeout(Duration::from_mins(1), orders.next()).await.unwrap_err();
    drop(order);
    let again = orders.next().await.unwrap().unwrap();
    assert_eq!(again.attempt(), 2);
    again.ack();
    assert!(orders.next().await.is_none());
}

// X1, X2
#[tokio::test(start_paused = true)]
async fn errors_come_in_their_place() {
    use ErrorClass::{Fatal, Lasting, Loss, Record, Transient};

    let items = || {
        let failed = |class| Err(testing::error(class));
        [failed(Transient), failed(Loss), Ok("a"), Ok("b"), failed(Lasting), failed(Record), Ok("c"), failed(Transient)]
    };
    let (orders, _) =
        testing::subscription(items()).stream(KinesisStream::reliable("orders").yield_handled_errors()).await;
    let all = ["Transient", "Loss", "a", "b", "Lasting", "Record", "c", "Transient"];
    assert_eq!(payloads(orders).await, all);

    let (orders, verdicts) = testing::subscription(items()).await;
    assert_eq!(payloads(orders).await, ["a", "b", "Lasting", "Record", "c"]);
    assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Acked, Verdict::Acked]);

    let (orders, verdicts) = testing::subscription([Ok("a"), Err(testing::error(Fatal)), Ok("b")]).await;
    assert_eq!(payloads(orders).await, ["a", "Fatal"]);
    assert_eq!(verdicts.all(), [Verdict::Acked, Verdict::Open]);
}

// A9, A10
#[tokio::test(start_paused = true)]
async fn a_verdict_is_open_until_every_part_and_set_is_settled() {
    let halves = || {
        let (order, verdict) = testing::delivery("ab").build();
        let mut parts = order.split(|bytes| bytes.to_vec());
        (parts.remove(0), parts.remove(0), verdict)
    };
    let (first, second, verdict) = halves();
    first.nack_because("away");
    assert_eq!(verdict.get(), Verdict::Open);
    second.ack();
    assert_eq!(verdict.get(), nacked("away"));

    let (first, second, verdict) = halves();
    first.nack();
    second.reject("no JSON");
    assert_eq!(verdict.get(), Verdict::Rejected { reason: "no JSON".into() });

    for is_written in [true, false] {
        let (first, second, verdict) = halves();
        let set = AckSet::from_iter([first]);
        second.ack();
        assert_eq!(verdict.get(), Verdict::Open);
        if is_written {
            set.ack();
        } else {
            set.nack_because("away");
        }
        assert_eq!(verdict.get(), if is_written { Verdict::Acked } else { nacked("away") });
    }

    // A failure does not wait for a set.
    let (first, second, verdict) = halves();
    let _open = AckSet::from_iter([first]);
    second.reject("no JSON");
    assert_eq!(verdict.get(), Verdict::Rejected { reason: "no JSON".into() });

    let (first, second, verdict) = halves();
    let _open = AckSet::from_iter([first]);
    AckSet::from_iter([second]).nack_because("away");
    assert_eq!(verdict.get(), nacked("away"));
}

// A9, A10
#[tokio::test(start_paused = true)]
async fn a_set_decides_about_a_redelivery_that_follows_a_part_of_its_first_attempt() {
    let (orders, verdicts) = testing::subscription(["ab"]).await;
    let (mut parts, mut set) = (orders.split_each(|bytes| Ok::<_, String>(bytes.to_vec())), AckSet::new());
    let mut next = async || parts.try_next().await.unwrap().unwrap();
    set.insert(next().await);
    next().await.nack_because("busy");
    set.extend([next().await, next().await]);
    assert_eq!(verdicts.attempts(0), [nacked("busy"), Verdict::Open]);
    set.nack_because("away");
    assert_eq!(verdicts.attempts(0), [nacked("busy"), nacked("away")]);
}

// A8, A9
#[tokio::test(start_paused = true)]
async fn a_retry_in_place_is_an_attempt_of_a_whole_record_and_none_of_a_split_one() {
    async fn fail_once<T: Send + Sync>(batch: std::sync::Arc<Batch<T>>) -> Result<BatchFailures, String> {
        Ok(if batch.deliveries()[0].attempt() == 1 { BatchFailures::all("away") } else { BatchFailures::none() })
    }
    let (orders, verdicts) = testing::subscription(["ab"]).await;
    orders.batches(2).unwrap().process(1, fail_once).in_order().await.unwrap();
    assert_eq!(verdicts.attempts(0), [nacked("away"), Verdict::Acked]);

    let (orders, verdicts) = testing::subscription(["ab"]).await;
    let parts = orders.split_each(|bytes| Ok::<_, String>(bytes.to_vec()));
    parts.batches(2).unwrap().process(1, fail_once).await.unwrap();
    assert_eq!(verdicts.attempts(0), [Verdict::Acked]);
}

// A7, R12
#[tokio::test(start_paused = true)]
async fn settings_apply_to_poison_records() {
    let handle = async |order: Delivery| {
        match order.payload().as_ref() {
            b"poison" => order.reject("no JSON"),
            b"late" => order.nack_because("away"),
            _ => order.ack(),
        }
        Ok(())
    };
    let stream = || KinesisStream::reliable("orders").max_attempts(2);
    let with_letters = stream().dead_letter("dead").sink_check(working_sink);
    let (orders, verdicts) = testing::subscription(["poison", "late", "good"]).stream(with_letters).await;
    orders.try_for_each(handle).await.unwrap();
    let letters = verdicts.dead_letters();
    let letters: Vec<_> = letters.iter().map(|dead| (dead.record().stream(), dead.reason(), dead.attempts())).collect();
    assert_eq!(letters, [("orders", "no JSON", 1), ("orders", "away", 2)]);

    let (orders, _) = testing::subscription(["good", "poison"]).stream(stream()).await;
    let error = orders.try_for_each(handle).await.unwrap_err();
    assert!(matches!(&error, KinesisError::AttemptsSpent { record, .. } if record.payload() == "poison"), "{error:?}");
}

fn with_letters() -> KinesisStream {
    KinesisStream::reliable("orders").dead_letter("dead")
}

/// The reason and the attempts of each dead letter.
fn letters(verdicts: &Verdicts) -> Vec<(String, u32)> {
    verdicts.dead_letters().iter().map(|dead| (dead.reason().to_owned(), dead.attempts())).collect()
}

// B3
#[tokio::test(start_paused = true)]
async fn dead_letters_with_limited_attempts_are_refused_without_a_check() {
    for stream in [with_letters(), with_letters().max_attempts(1)] {
        let subscribed = tokio::spawn(async { drop(testing::subscription(["a"]).stream(stream).await) }).await;
        let message: Box<String> = subscribed.unwrap_err().into_panic().downcast().unwrap();
        assert!(message.contains("sink_check") && message.contains("max_attempts(u32::MAX)"), "{message}");
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn unlimited_attempts_need_no_check_and_set_aside_only_what_is_rejected() {
    let stream = with_letters().max_attempts(u32::MAX);
    let (orders, verdicts) = testing::subscription(["poison", "late"]).stream(stream).await;
    let handled = orders.handle(4, async |order| {
        ensure!(order.payload() != "poison", HandlerError::reject("no JSON"));
        ensure!(order.attempt() == 9, "away");
        Ok(())
    });
    handled.await.unwrap();
    assert_eq!((verdicts.dead_letters().len(), verdicts.attempts(0).len()), (1, 1));
    assert_eq!((verdicts.get(1), verdicts.attempts(1).len()), (Verdict::Acked, 9));
}

// B3
#[tokio::test(start_paused = true)]
async fn a_record_that_always_fails_gets_exactly_its_attempts_and_no_other_is_repeated() {
    for payloads in [&["bad"][..], &["good", "bad"], &["bad", "good"]] {
        for max_attempts in [1, 2, 5] {
            let stream = with_letters().max_attempts(max_attempts).sink_check(working_sink);
            let (orders, verdicts) = testing::subscription(payloads.iter().copied()).stream(stream).await;
            let (bad_calls, good_calls) = (AtomicU32::new(0), AtomicUsize::new(0));
            let handled = orders.handle(4, async |order| {
                if order.payload() == "bad" {
                    bad_calls.fetch_add(1, Ordering::Relaxed);
                    return Err("no stock");
                }
                good_calls.fetch_add(1, Ordering::Relaxed);
                Ok(())
            });
            handled.await.unwrap();
            let calls = (bad_calls.into_inner(), good_calls.into_inner());
            assert_eq!(calls, (max_attempts, payloads.len() - 1), "{payloads:?}");
            assert_eq!(letters(&verdicts), [("no stock".into(), max_attempts)], "{payloads:?}");
        }
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn no_attempt_is_used_while_the_check_fails() {
    let began = Instant::now();
    let sink = move || if began.elapsed() < Duration::from_mins(2) { Err("connection refused") } else { Ok(()) };
    let stream = with_letters().max_attempts(1).sink_check(move || future::ready(sink()));
    let (orders, verdicts) = testing::subscription(["ignored", "good", "bad"]).stream(stream).await;
    let handled = orders.handle(4, async |order| match order.payload().as_ref() {
        b"ignored" => Ok(()),
        b"good" => sink(),
        _ => sink().and(Err("no stock")),
    });
    handled.await.unwrap();
    assert_eq!((verdicts.attempts(0), verdicts.get(1)), (vec![Verdict::Acked], Verdict::Acked));
    assert_eq!(letters(&verdicts), [("no stock".into(), 1)]);
}

// A8
#[tokio::test(start_paused = true)]
async fn old_records_are_passed_over_as_the_settings_say() {
    let old = testing::delivery("old").arrived_at(SystemTime::UNIX_EPOCH + Duration::from_secs(1_600_000_000));
    let stream = KinesisStream::reliable("orders").max_age(Duration::from_hours(1)).too_old(TooOld::Skip);
    let items = [Ok(old), Err(testing::error(ErrorClass::Lasting)), Ok(testing::delivery("new"))];
    let (orders, verdicts) = testing::subscription(items).stream(stream).await;
    assert_eq!(payloads(orders).await, ["Lasting", "new"]);
    assert_eq!(verdicts.all(), [Verdict::Open, Verdict::Acked]);
}

// A8
#[tokio::test(start_paused = true)]
async fn batches_chunks_and_keys_work_on_a_test_subscription() {
    let (orders, verdicts) = testing::subscription((0..10).map(|n| n.to_string())).await;
    let sizes = orders.batches(4).unwrap().and_then(async |batch| {
        let size = batch.len();
        batch.commit().await.map(|_| size)
    });
    assert_eq!(sizes.try_collect::<Vec<_>>().await.unwrap(), [4, 4, 2]);
    assert!(verdicts.all().iter().all(|verdict| *verdict == Verdict::Acked));

    let (orders, verdicts) = testing::subscription(["a", "poison", "b"]).await;
    let calls = AtomicUsize::new(0);
    let process = orders.batches(3).unwrap().process(1, async |batch| {
        calls.fetch_add(1, Ordering::Relaxed);
        let poison = batch.payloads().any(|payload| payload == "poison");
        if poison && batch.len() > 1 { Err("a poison record") } else { Ok(()) }
    });
    process.await.unwrap();
    assert!(calls.into_inner() > 1);
    assert!(verdicts.all().iter().all(|verdict| *verdict == Verdict::Acked));

    let keyed = ["a0", "b0", "a1"].map(|name| testing::delivery(name).partition_key(&name[..1]));
    let (orders, _) = testing::subscription(keyed).await;
    let order = async |order: Delivery| {
        if order.payload() == "a0" && order.attempt() == 1 {
            order.nack();
            return Ok(None);
        }
        let payload = order.payload().clone();
        order.commit().await?;
        Ok(Some(payload))
    };
    let done = orders.buffer_by_key(8, order).try_filter_map(async |payload| Ok(payload));
    assert_eq!(done.try_collect::<Vec<_>>().await.unwrap(), ["b0", "a0", "a1"]);
}

// A6
#[tokio::test(start_paused = true)]
async fn a_test_subscription_can_seek_and_close() {
    let (mut orders, _) = testing::subscription(["a", "b"]).await;
    let first = orders.next().await.unwrap().unwrap();
    orders.seeker().seek(KinesisPosition::horizon()).await.unwrap();
    assert_eq!(first.commit().await.unwrap(), Commit::Superseded);
    let again = orders.next().await.unwrap().unwrap();
    assert_eq!(again.payload(), "a");
    again.ack();
    assert!(orders.close().await.is_clean());
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "invalid max_attempts")]
async fn a_setting_outside_its_limits_is_refused() {
    drop(testing::subscription(["a"]).stream(KinesisStream::reliable("orders").max_attempts(0)).await);
}

#[tokio::test(start_paused = true)]
async fn a_subscription_ends_soon_after_its_last_verdict() {
    for work in [0, 1, 50, 700, 3_000].map(Duration::from_millis) {
        let began = Instant::now();
        let (orders, _) = testing::subscription(["one book", "two pens"]).await;
        orders.handle(2, async |_| tokio::time::sleep(work).map(anyhow::Ok).await).await.unwrap();
        assert!(began.elapsed() < work + Duration::from_secs(1), "{work:?}: {:?}", began.elapsed());
    }
}
