//! Enhanced fan-out: the same promises as with polling, and what only subscriptions to shards can meet.
//!
//! The storms run in this mode, too: see [`storm`](crate::simulation::random::storm).

use kinesis_stream_seeds::scaled;
use tokio::time::{Duration, sleep};

use crate::{
    ErrorClass, FanOut, KinesisError, KinesisPosition, KinesisStream,
    engine::reading::consumer,
    error::{chain::ErrorChain, service::FailureKind},
    position::Origin,
    simulation::model::{
        harness::{
            Harness, Instance, error, horizon, item, latest, millis, name, names, next, range, reliable, seconds, take,
            within,
        },
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
    subscription::{Subscription, start},
};

fn pushed(stream: KinesisStream) -> KinesisStream {
    stream.fan_out(FanOut::registered("alerts"))
}

/// Where the subscriptions to a shard started.
fn starts(instance: &Instance, shard: &str) -> Vec<String> {
    let calls = instance.service.script.of(shard).into_iter();
    calls.filter(|call| call.op == ServiceOp::SubscribeToShard).map(|call| call.what).collect()
}

/// Takes the shard with the same consumer, as another program would.
fn steal(harness: &Harness, shard: &str) {
    let arn = harness.kinesis.consumer_arn("alerts");
    drop(harness.kinesis.subscribe(&arn, &shard.into(), &Origin::Latest).expect("the shard can be taken"));
}

async fn refused(instance: &Instance, stream: KinesisStream) -> KinesisError {
    start::start(instance.context(stream)).await.expect_err("it is refused")
}

/// Acknowledges all records that arrive within this time, and returns their names. Errors fail the test.
async fn acked(subscription: &mut Subscription, time: Duration) -> Vec<String> {
    let taken = within(subscription, time).await;
    let names = taken.iter().map(|delivery| name(delivery).to_owned()).collect();
    taken.into_iter().for_each(crate::Delivery::ack);
    names
}

// R11
#[tokio::test(start_paused = true)]
async fn a_record_is_delivered_when_it_is_put_and_no_call_polls() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(pushed(latest())).await;
    for second in 1..10 {
        harness.until(second * 1_100).await;
        harness.kinesis.put("a", 1);
        next(&mut subscription).await.ack();
        assert_eq!(harness.millis(), u128::from(second) * 1_100);
    }
    assert_eq!((instance.service.places("a").len(), starts(&instance, "a").len()), (0, 1));
}

// R11, R8
#[tokio::test(start_paused = true)]
async fn a_subscription_is_renewed_every_five_minutes_without_a_gap_and_without_a_duplicate() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 3);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(pushed(latest())).await;
    let idle = acked(&mut subscription, Duration::from_mins(scaled(6, 12))).await;
    assert_eq!(idle, [""; 0], "records from before the start");
    for index in 3..scaled(23, 63) {
        harness.kinesis.put("a", 1);
        assert_eq!(acked(&mut subscription, seconds(17)).await, range("a", index..index + 1));
    }
    assert!(starts(&instance, "a").len() >= scaled(3, 5), "{:?}", starts(&instance, "a"));
    assert!(starts(&instance, "b")[1..].iter().all(|start| start.starts_with("After")));
}

// R11, L5
#[tokio::test(start_paused = true)]
async fn a_process_that_starts_again_at_once_waits_until_the_shard_is_free_and_loses_nothing() {
    let harness = Harness::new(&["a"]);
    let first = harness.instance("i").subscribe(pushed(latest())).await;
    assert!(first.close().await.is_clean());
    let second = harness.instance("i");
    let mut subscription = second.subscribe(pushed(latest())).await;
    assert!(harness.millis() < 3_000, "{}", harness.millis());
    harness.kinesis.put("a", 2);
    assert_eq!(names(&take(&mut subscription, 2).await), range("a", 0..2));
    assert!(harness.millis() < 8_000, "{}", harness.millis());
}

// R11, H1, H4
#[tokio::test(start_paused = true)]
async fn the_children_of_a_split_start_when_everything_of_the_parent_is_settled() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.name_children();
    let mut subscription = harness.instance("i").subscribe(pushed(horizon())).await;
    harness.kinesis.put("a", 3);
    let held = take(&mut subscription, 3).await;
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 1);
    harness.kinesis.put("c", 1);
    assert!(within(&mut subscription, seconds(30)).await.is_empty());
    held.into_iter().for_each(crate::Delivery::ack);
    let settled = harness.millis();
    let mut children = acked(&mut subscription, seconds(1)).await;
    children.sort();
    assert_eq!((children.join(" "), harness.millis() - settled), ("b0 c0".to_owned(), 1_000));
    assert_eq!(harness.checkpoint("a").await, "SHARD_END");
}

// R11, A5
#[tokio::test(start_paused = true)]
async fn a_slow_user_gets_every_record_once_although_the_subscription_was_dropped_meanwhile() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(pushed(horizon())).await;
    let mut taken = Vec::new();
    for _ in 0..20 {
        harness.kinesis.put("a", 150);
        sleep(seconds(15)).await;
        for delivery in take(&mut subscription, 100).await {
            taken.push(name(&delivery).to_owned());
            delivery.ack();
        }
    }
    while taken.len() < 3_000 {
        let delivery = next(&mut subscription).await;
        taken.push(name(&delivery).to_owned());
        delivery.ack();
    }
    assert_eq!(taken, range("a", 0..3_000));
    assert!(starts(&instance, "a").len() > 2, "{:?}", starts(&instance, "a"));
}

// R11, A5
#[tokio::test(start_paused = true)]
async fn shards_take_turns_although_each_waits_for_room_until_its_subscription_is_dropped() {
    let shards = ["a", "b", "c", "d", "e"];
    let harness = Harness::new(&shards);
    for shard in shards {
        (0..400).for_each(|_| harness.kinesis.put_bytes(shard, 1 << 10));
    }
    let instance = harness.instance("i");
    // The others subscribe faster, and would always be first in the queue.
    instance.service.script.plan(Rule::on(ServiceOp::SubscribeToShard).of("e").always(), Fault::Delay(millis(900)));
    let mut subscription = instance.subscribe(pushed(horizon()).max_buffered_bytes(200 << 10)).await;
    let mut turns = Vec::new();
    for _ in 0..15 {
        sleep(seconds(40)).await;
        let stats = subscription.stats();
        assert!(stats.bytes_held <= 200 << 10, "{stats:?}");
        assert!(stats.shards.iter().all(|shard| shard.unanswered.is_none()), "waiting for room is no silence");
        let event = take(&mut subscription, 100).await;
        turns.push(event[0].shard().to_string());
        event.into_iter().for_each(crate::Delivery::ack);
    }
    for shard in shards {
        assert_eq!(turns.iter().filter(|turn| *turn == shard).count(), 3, "{turns:?}");
        assert!(starts(&instance, shard).len() <= 5, "{:?}", starts(&instance, shard));
    }
}

// R11, A5
#[tokio::test(start_paused = true)]
async fn an_event_that_hangs_after_its_announcement_does_not_stall_the_other_shards() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put_bytes("a", 1 << 20);
    let instance = harness.instance("i");
    instance.service.script.plan(Rule::on(ServiceOp::GetRecords).of("a").always(), Fault::Hang);
    let mut subscription = instance.subscribe(pushed(horizon()).max_buffered_bytes(1 << 20)).await;
    harness.until(2_000).await;
    harness.kinesis.put("b", 2);
    assert_eq!(acked(&mut subscription, seconds(6)).await, range("b", 0..2));
}

// R11
#[tokio::test(start_paused = true)]
async fn a_silent_subscription_is_replaced() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("i");
    instance.service.script.plan(Rule::on(ServiceOp::GetRecords).after(1), Fault::Hang);
    let mut subscription = instance.subscribe(pushed(latest())).await;
    harness.until(7_000).await;
    harness.kinesis.put("a", 1);
    assert_eq!(name(&next(&mut subscription).await), "a0");
    assert_eq!(harness.millis(), 26_000, "a second for the consumer, a heartbeat after five, and twenty of silence");
}

// R11
#[tokio::test(start_paused = true)]
async fn an_event_that_takes_longer_than_a_subscription_may_be_silent_arrives_over_the_next_one() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let instance = harness.instance("i");
    instance.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Delay(seconds(30)));
    let mut subscription = instance.subscribe(pushed(horizon())).await;
    assert_eq!(name(&next(&mut subscription).await), "a0");
    assert_eq!(harness.millis(), 51_000, "a second for the consumer, twenty of silence, and thirty for the event");
}

// R10, R11
#[tokio::test(start_paused = true)]
async fn errors_between_events_are_told_and_lose_nothing() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 350);
    let instance = harness.instance("i");
    for skip in [0, 1, 2] {
        let rule = Rule::on(ServiceOp::GetRecords).after(skip);
        instance.service.script.plan(rule, Fault::LoseAnswer(FailureKind::Unavailable));
    }
    let mut subscription = instance.subscribe(pushed(horizon())).await;
    let (mut taken, mut errors) = (Vec::new(), 0);
    while taken.len() < 350 {
        match item(&mut subscription).await {
            Some(Ok(delivery)) => {
                taken.push(name(&delivery).to_owned());
                delivery.ack();
            }
            Some(Err(error)) => {
                assert_eq!(error.class(), ErrorClass::Transient, "{error}");
                errors += 1;
            }
            None => panic!("the stream ended"),
        }
    }
    assert_eq!((taken, errors), (range("a", 0..350), 3));
}

// R10, R11
#[tokio::test(start_paused = true)]
async fn subscriptions_that_fail_or_end_before_their_first_event_are_told() {
    let table = [
        (Some(FailureKind::NotFound), "NotFound"),
        (Some(FailureKind::NotReady), "NotReady"),
        (None, "the subscription ended before its first event"),
    ];
    for (kind, text) in table {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let instance = harness.instance("i");
        match kind {
            Some(kind) => instance.service.fail(Rule::on(ServiceOp::GetRecords).always(), kind),
            None => harness.kinesis.end_subscriptions_at_once(),
        }
        let mut subscription = instance.subscribe(pushed(horizon())).await;
        let told = ErrorChain(&error(&mut subscription).await).to_string();
        assert!(told.contains(text), "{told}");
        assert!(harness.millis() < 20_000, "{text} after {} ms", harness.millis());
    }
}

// R11
#[tokio::test(start_paused = true)]
async fn one_takeover_is_silent_and_the_next_ones_are_errors_and_none_loses_a_record() {
    let harness = Harness::new(&["a"]);
    let mut subscription = harness.instance("i").subscribe(pushed(latest())).await;
    sleep(seconds(6)).await;
    steal(&harness, "a");
    harness.kinesis.put("a", 1);
    assert_eq!(acked(&mut subscription, seconds(14)).await, ["a0"]);
    steal(&harness, "a");
    harness.kinesis.put("a", 1);
    let told = error(&mut subscription).await;
    assert_eq!(told.class(), ErrorClass::Transient);
    assert!(ErrorChain(&told).to_string().contains("NotReady"), "{}", ErrorChain(&told));
    assert_eq!(acked(&mut subscription, seconds(14)).await, ["a1"]);
}

// R11
#[tokio::test(start_paused = true)]
async fn a_named_consumer_that_somebody_deregisters_is_registered_again() {
    let harness = Harness::new(&["a", "b"]);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(pushed(latest())).await;
    sleep(seconds(6)).await;
    harness.kinesis.deregister_consumer("alerts").unwrap();
    harness.kinesis.put("a", 2);
    harness.kinesis.put("b", 1);
    let mut taken = acked(&mut subscription, seconds(10)).await;
    taken.sort();
    assert_eq!(taken, ["a0", "a1", "b0"]);
    assert_eq!(instance.service.script.calls(ServiceOp::RegisterStreamConsumer).len(), 2);
}

// R11, R10
#[tokio::test(start_paused = true)]
async fn a_consumer_that_cannot_be_registered_again_is_an_error() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(pushed(latest())).await;
    sleep(seconds(6)).await;
    instance.service.fail(Rule::on(ServiceOp::RegisterStreamConsumer).always(), FailureKind::Throttled);
    harness.kinesis.deregister_consumer("alerts").unwrap();
    let told = ErrorChain(&error(&mut subscription).await).to_string();
    assert!(told.contains("RegisterStreamConsumer failed"), "{told}");
}

// R11
#[tokio::test(start_paused = true)]
async fn a_consumer_that_is_gone_by_its_arn_is_an_error_or_ends_fan_out_if_that_is_allowed() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.register_consumer("alerts").unwrap();
    let arn = FanOut::arn(harness.kinesis.consumer_arn("alerts"));
    let (strict, lenient) = (harness.instance("strict"), harness.instance("lenient"));
    let mut subscription = strict.subscribe(latest().fan_out(arn.clone())).await;
    sleep(seconds(6)).await;
    harness.kinesis.deregister_consumer("alerts").unwrap();
    harness.kinesis.put("a", 1);
    let told = ErrorChain(&error(&mut subscription).await).to_string();
    assert!(told.contains("the stream has no consumer with this ARN"), "{told}");
    drop(subscription);

    let refused = refused(&strict, latest().fan_out(arn.clone())).await;
    assert!(refused.to_string().contains("the ARN changes when a consumer is registered anew"), "{refused}");
    let mut subscription = lenient.subscribe(latest().fan_out(arn.or_polling())).await;
    assert_eq!(acked(&mut subscription, seconds(10)).await, ["a0"]);
    assert_eq!(lenient.service.places("a").len(), 1);
}

// R11
#[tokio::test(start_paused = true)]
async fn a_refused_deregistration_is_an_error_and_a_missing_consumer_is_none() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.register_consumer("alerts").unwrap();
    let arn = FanOut::arn(harness.kinesis.consumer_arn("alerts"));
    let service = harness.instance("i").service;
    service.fail(Rule::on(ServiceOp::DeregisterStreamConsumer), FailureKind::Denied);
    let refused = consumer::deregister(&*service, "s", &arn).await.unwrap_err();
    assert_eq!(refused.kind(), FailureKind::Denied);
    // The second of these finds no consumer.
    for _ in 0..2 {
        consumer::deregister(&*service, "s", &arn).await.unwrap();
    }
}

// R11
#[tokio::test(start_paused = true)]
async fn a_lasting_denial_makes_a_subscription_poll_if_that_is_allowed() {
    let harness = Harness::new(&["a"]);
    let instance = harness.instance("i");
    instance.service.fail(Rule::on(ServiceOp::SubscribeToShard).always(), FailureKind::Denied);
    let fan_out = FanOut::registered("alerts").or_polling();
    let mut subscription = instance.subscribe(reliable().fan_out(fan_out)).await;
    harness.kinesis.put("a", 1);
    let delivery = futures::StreamExt::next(&mut subscription).await.unwrap().unwrap();
    assert_eq!((name(&delivery), harness.millis() / 10_000), ("a0", 3));
}

// R11
#[tokio::test(start_paused = true)]
async fn a_shard_that_polls_after_a_lasting_denial_of_another_one_repeats_nothing() {
    let harness = Harness::new(&["a", "b"]);
    let instance = harness.instance("i");
    let mut subscription = instance.subscribe(latest().fan_out(FanOut::registered("alerts").or_polling())).await;
    harness.kinesis.put("b", 1);
    assert_eq!(acked(&mut subscription, seconds(6)).await, ["b0"]);
    instance.service.fail(Rule::on(ServiceOp::SubscribeToShard).always(), FailureKind::Denied);
    steal(&harness, "a");
    let tolerant = async |subscription: &mut Subscription, time| {
        let until = tokio::time::Instant::now() + time;
        let mut taken = Vec::new();
        while let Ok(item) = tokio::time::timeout_at(until, item(subscription)).await {
            if let Some(Ok(delivery)) = item {
                taken.push(name(&delivery).to_owned());
                delivery.ack();
            }
        }
        taken
    };
    assert_eq!(tolerant(&mut subscription, seconds(20)).await, Vec::<String>::new());
    steal(&harness, "b");
    harness.kinesis.put("b", 2);
    assert_eq!(tolerant(&mut subscription, seconds(40)).await, ["b1", "b2"]);
    // Every iterator expires before it is used again.
    harness.kinesis.iterators_live(millis(100));
    harness.kinesis.put("b", 1);
    assert_eq!(tolerant(&mut subscription, seconds(40)).await, ["b3"]);
}

// R11, L4
#[tokio::test(start_paused = true)]
async fn subscribe_says_what_to_do_about_a_consumer_that_cannot_be_registered() {
    let harness = Harness::new(&["a"]);
    let table = [
        (FailureKind::Denied, "allow kinesis:RegisterStreamConsumer", 0),
        (FailureKind::Throttled, "a stream has at most 20 consumers", 60),
    ];
    for (kind, remedy, waits) in table {
        let instance = harness.instance("i");
        let begun = harness.millis();
        instance.service.fail(Rule::on(ServiceOp::RegisterStreamConsumer).always(), kind);
        let refused = refused(&instance, pushed(latest())).await;
        assert!(refused.to_string().contains(remedy), "{refused}");
        assert_eq!((refused.class(), (harness.millis() - begun) / 1_000), (ErrorClass::Fatal, waits));
        let polls = latest().fan_out(FanOut::registered("alerts").or_polling());
        drop(instance.subscribe(polls).await);
        assert_eq!(instance.service.places("a").len(), 1);
    }
}

// R11, E4
#[tokio::test(start_paused = true)]
async fn instances_that_poll_and_instances_that_do_not_hand_shards_over_to_each_other() {
    let harness = Harness::new(&["a", "b"]);
    let (polls, pushes) = (harness.instance("polls"), harness.instance("pushes"));
    let mut old = polls.subscribe(latest()).await;
    harness.kinesis.put("a", 3);
    harness.kinesis.put("b", 3);
    assert_eq!(acked(&mut old, seconds(2)).await.len(), 6);
    let mut new = pushes.subscribe(pushed(latest())).await;
    let (_, taken) = tokio::join!(acked(&mut old, seconds(30)), acked(&mut new, seconds(30)));
    assert_eq!((taken.len(), harness.shares().await.len()), (0, 2));
    assert!(old.close().await.is_clean());
    harness.kinesis.put("a", 1);
    harness.kinesis.put("b", 1);
    let mut taken = acked(&mut new, seconds(20)).await;
    taken.sort();
    assert_eq!(taken, ["a3", "b3"]);
}

// R11, A6
#[tokio::test(start_paused = true)]
async fn a_seek_moves_the_subscription_to_a_shard() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 5);
    let mut subscription = harness.instance("i").subscribe(pushed(horizon())).await;
    assert_eq!(acked(&mut subscription, millis(100)).await, range("a", 0..5));
    let seeker = subscription.seeker();
    seeker.seek(KinesisPosition::sequence("a", "a2")).await.unwrap();
    assert_eq!(acked(&mut subscription, seconds(10)).await, range("a", 2..5));
    seeker.seek(KinesisPosition::latest()).await.unwrap();
    harness.kinesis.put("a", 1);
    assert_eq!(acked(&mut subscription, seconds(10)).await, ["a5"]);
}

// R11
#[tokio::test(start_paused = true)]
async fn a_backfill_ends_at_the_tip() {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 250);
    let mut subscription = harness.instance("i").subscribe(pushed(horizon()).stop_at_tip()).await;
    let mut taken = 0;
    while let Some(delivery) = item(&mut subscription).await {
        delivery.unwrap().ack();
        taken += 1;
    }
    assert_eq!((taken, harness.millis() < 8_000), (250, true));
}

// R11
#[tokio::test(start_paused = true)]
async fn an_event_that_makes_no_sense_does_not_end_an_open_shard() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 2);
    harness.kinesis.spoil_next_event();
    let mut subscription = harness.instance("i").subscribe(pushed(horizon())).await;
    assert_eq!(acked(&mut subscription, seconds(10)).await, range("a", 0..2));
    harness.kinesis.put("a", 1);
    assert_eq!(acked(&mut subscription, seconds(10)).await, ["a2"]);
}
