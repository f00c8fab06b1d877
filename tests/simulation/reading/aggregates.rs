//! Records of the Kinesis Producer Library, which hold several user records (R12).

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::{sleep, timeout};

use crate::{
    client::wire::aggregate::{encode_with_keys, seal},
    delivery::Delivery,
    engine::dead_letters::dead_letter::DeadLetter,
    error::KinesisError,
    lease::{LeaseKey, Take, Write},
    position::Checkpoint,
    simulation::model::harness::{
        CapturedLogs, Harness, error, horizon, latest, names, next, reliable, seconds, take, within, works,
    },
    types::extended_sequence_number::ExtendedSequenceNumber,
};

/// A record that holds these user records.
fn aggregated(user_records: &[&'static str]) -> Bytes {
    encode_with_keys(user_records.iter().map(|data| ("key", None, Bytes::from(*data))))
}

/// The positions of records.
fn positions(deliveries: &[Delivery]) -> Vec<String> {
    deliveries.iter().map(|delivery| delivery.extended_sequence_number().to_string()).collect()
}

/// Stores a checkpoint as another program would, and leaves the shard free.
async fn store(harness: &Harness, checkpoint: Checkpoint) {
    let seen = harness.row("a").await.map(|row| row.seen());
    let take = Take::new(LeaseKey::new("test", "s", "a"), "another program").with_seen(seen);
    let Write::Applied(lease) = harness.table().take(&take).await.unwrap() else { panic!("nobody interferes") };
    let held = crate::lease::Held::new(take.key, take.owner, lease.epoch);
    harness.table().checkpoint(&held, &checkpoint).await.unwrap();
    harness.table().release(&held).await.unwrap();
}

// R12
#[tokio::test(start_paused = true)]
async fn a_refused_aggregate_holds_the_checkpoint_until_a_start_reads_its_user_records() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put_data("a", aggregated(&["x", "y", "z"]));
    harness.kinesis.put("a", 1);
    let (logs, refusing) = (CapturedLogs::new(), reliable().refuse_aggregates().remember_acks());
    for stream in [refusing.clone(), refusing.clone().dead_letter("dead").sink_check(works), refusing] {
        let mut subscription = harness.instance("me").subscribe(stream).await;
        let mut errors = Vec::new();
        while let Ok(item) = timeout(seconds(5), subscription.next()).await {
            item.unwrap().map_or_else(|error| errors.push(error), Delivery::ack);
        }
        assert!(matches!(errors[..], [KinesisError::AggregatedRecord { lacks_keys: false, .. }]), "{errors:?}");
        subscription.close().await;
        assert_eq!((&*harness.checkpoint("a").await, harness.kinesis.written().len()), ("after a0", 0));
    }
    assert_eq!(logs.with("Remove `refuse_aggregates`").len(), 3);

    let mut subscription = harness.instance("me").subscribe(reliable().remember_acks()).await;
    assert_eq!(positions(&within(&mut subscription, seconds(5)).await), ["a1", "a1:1", "a1:2", "a2"]);
}

// R4, R12: the KCL stores the position of a user record
#[tokio::test(start_paused = true)]
async fn a_checkpoint_opens_at_the_record_that_it_names_if_that_holds_more_user_records() {
    for (sub, covers) in [(0, false), (1, false), (2, true), (3, true)] {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put_data("a", aggregated(&["x", "y", "z"]));
        harness.kinesis.put("a", 1);
        store(&harness, Checkpoint::After(ExtendedSequenceNumber::new("a0", sub))).await;
        let mut subscription = harness.instance("me").subscribe(horizon().refuse_aggregates()).await;
        if !covers {
            assert!(matches!(error(&mut subscription).await, KinesisError::AggregatedRecord { .. }), "{sub}");
        }
        let rest = within(&mut subscription, seconds(10)).await;
        assert_eq!(names(&rest), ["a1"], "{sub}");
        rest.into_iter().for_each(Delivery::ack);
        sleep(seconds(2)).await;
        let expected =
            if covers { ExtendedSequenceNumber::new("a1", 0) } else { ExtendedSequenceNumber::new("a0", sub) };
        assert_eq!(harness.checkpoint("a").await, format!("after {expected}"));
        assert_eq!(subscription.stats().shards[0].records, if covers { 1 } else { 2 }, "{sub}");
    }
}

// R12
#[tokio::test(start_paused = true)]
async fn each_user_record_is_a_delivery_of_its_own() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    let headers = crate::client::wire::envelope::encode(&[("trace".into(), "t1".into())], "x".into()).unwrap();
    harness.kinesis.put_data("a", encode_with_keys([("k1", None, headers), ("k2", Some("7"), "y".into())]));
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let records = take(&mut subscription, 4).await;
    let seen: Vec<_> = records
        .iter()
        .map(|record| (record.partition_key().unwrap(), record.explicit_hash_key(), record.sub_sequence_number()))
        .collect();
    assert_eq!(seen, [("k", None, None), ("k1", None, Some(0)), ("k2", Some("7"), Some(1)), ("k", None, None)]);
    assert_eq!(positions(&records), ["a0", "a1", "a1:1", "a2"]);
    assert_eq!((&records[1].payload()[..], records[1].headers().get("trace")), (&b"x"[..], Some(&"t1".into())));
    assert_eq!(records.iter().map(Delivery::is_aggregated).collect::<Vec<_>>(), [false, true, true, false]);
    assert_eq!((subscription.stats().shards[0].records, subscription.stats().shards[0].in_flight), (4, 4));
}

// R4, R12
#[tokio::test(start_paused = true)]
async fn a_crash_in_the_middle_of_an_aggregated_record_repeats_nothing_that_is_covered() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_data("a", aggregated(&["0", "1", "2", "3"]));
    harness.kinesis.put("a", 1);
    let me = harness.instance("me");
    let mut subscription = me.subscribe(horizon()).await;
    let mut records = take(&mut subscription, 5).await;
    let last = records.pop().unwrap();
    records.drain(..2).for_each(Delivery::ack);
    last.ack();
    sleep(seconds(2)).await;
    assert_eq!(harness.checkpoint("a").await, "after a0:1");
    me.die(subscription);
    drop(records);

    let mut subscription = harness.instance("you").subscribe(horizon()).await;
    let records = within(&mut subscription, seconds(60)).await;
    assert_eq!(positions(&records), ["a0:2", "a0:3", "a1"]);
    records.into_iter().for_each(Delivery::ack);
    subscription.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a1");
}

// A5, R12
#[tokio::test(start_paused = true)]
async fn the_bound_of_open_deliveries_counts_user_records() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_data("a", aggregated(&["0", "1", "2", "3", "4"]));
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(2)).await;
    for expected in [["a0", "a0:1"], ["a0:2", "a0:3"]] {
        let records = within(&mut subscription, seconds(10)).await;
        assert_eq!(positions(&records), expected);
        records.into_iter().for_each(Delivery::ack);
    }
    assert_eq!(positions(&within(&mut subscription, seconds(10)).await), ["a0:4"]);
}

// A7, R12
#[tokio::test(start_paused = true)]
async fn a_user_record_is_redelivered_and_given_up_without_its_neighbours() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_data("a", aggregated(&["0", "1", "2"]));
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let mut records = take(&mut subscription, 3).await;
    records.pop().unwrap().reject("no customer");
    records.pop().unwrap().nack();
    records.pop().unwrap().ack();
    match error(&mut subscription).await {
        KinesisError::AttemptsSpent { record, .. } => assert_eq!(record.extended_sequence_number().to_string(), "a0:2"),
        other => panic!("{other}"),
    }
    let again = next(&mut subscription).await;
    assert_eq!((positions(std::slice::from_ref(&again)), again.attempt()), (vec!["a0:1".to_owned()], 2));
    again.ack();
    subscription.close().await;
    assert_eq!(harness.checkpoint("a").await, "after a0:1");
}

// R6, R12
#[tokio::test(start_paused = true)]
async fn reading_can_start_at_a_user_record() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put_data("a", aggregated(&["0", "1", "2"]));
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let second = take(&mut subscription, 4).await.swap_remove(1).position();
    drop(subscription);
    let mut subscription = harness.instance("me").subscribe(latest().start_at(second.clone())).await;
    assert_eq!(positions(&take(&mut subscription, 3).await), ["a0:1", "a0:2", "a1"]);
    subscription.seeker().seek(second).await.unwrap();
    assert_eq!(positions(&take(&mut subscription, 3).await), ["a0:1", "a0:2", "a1"]);
}

// R12
#[tokio::test(start_paused = true)]
async fn an_aggregated_record_without_user_records_is_settled_in_silence() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 1);
    harness.kinesis.put_data("a", seal(b"\x0a\x01k"));
    harness.kinesis.close("a");
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    next(&mut subscription).await.ack();
    assert!(within(&mut subscription, seconds(3)).await.is_empty());
    assert_eq!(harness.checkpoint("a").await, "SHARD_END");
}

// R12
#[tokio::test(start_paused = true)]
async fn an_aggregated_record_that_lacks_a_key_is_reported_whole() {
    let harness = Harness::new(&["a"]);
    let faulty = seal(b"\x0a\x01k\x1a\x05\x08\x00\x1a\x01x\x1a\x05\x08\x01\x1a\x01y");
    harness.kinesis.put_data("a", faulty.clone());
    harness.kinesis.put_data("a", aggregated(&["0"]));
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let reported = error(&mut subscription).await;
    assert!(reported.to_string().contains("lacks the keys of its user records; correct its producer"), "{reported}");
    assert!(matches!(reported, KinesisError::AggregatedRecord { data, lacks_keys: true, .. } if data == faulty));
    assert_eq!(positions(&[next(&mut subscription).await]), ["a1"]);
}

// R12, A7
#[tokio::test(start_paused = true)]
async fn an_aggregated_record_that_lacks_a_key_becomes_a_dead_letter() {
    let harness = Harness::new(&["a"]);
    let faulty = seal(b"\x0a\x01k\x1a\x05\x08\x00\x1a\x01x\x1a\x05\x08\x01\x1a\x01y");
    harness.kinesis.put_data("a", faulty.clone());
    harness.kinesis.put_data("a", aggregated(&["0"]));
    let mut subscription = harness.instance("me").subscribe(horizon().dead_letter("dead").sink_check(works)).await;
    let behind = next(&mut subscription).await;
    assert_eq!(behind.extended_sequence_number().to_string(), "a1");
    behind.ack();
    assert!(within(&mut subscription, seconds(15)).await.is_empty());
    let [put] = &harness.kinesis.written()[..] else { panic!("not one dead letter") };
    let letter = DeadLetter::parse(&put.key, put.data.clone()).unwrap();
    assert_eq!(letter.record().payload(), &faulty);
    assert!(letter.reason().contains("lacks the keys"), "{}", letter.reason());
    assert_eq!(harness.checkpoint("a").await, "after a1");
}

// R12
#[tokio::test(start_paused = true)]
async fn foreign_hash_keys_are_discarded_on_request_and_counted() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.set_hash_keys("a", 0, 99);
    let user_records = [("k", Some("7"), "mine"), ("k", Some("100"), "foreign"), ("k", Some("99"), "mine too")];
    harness.kinesis.put_data("a", encode_with_keys(user_records.map(|(key, hash, data)| (key, hash, data.into()))));
    for (stream, expected, foreign) in
        [(horizon().discard_foreign_hash_keys(), vec!["a0", "a0:2"], 1), (horizon(), vec!["a0", "a0:1", "a0:2"], 0)]
    {
        let mut subscription = harness.instance("me").subscribe(stream).await;
        assert_eq!(positions(&within(&mut subscription, seconds(3)).await), expected);
        assert_eq!(subscription.stats().shards[0].foreign_hash_keys, foreign);
    }
}
