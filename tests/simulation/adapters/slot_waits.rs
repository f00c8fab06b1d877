//! A hand-over, an expiry, a seek and a close while records wait for a slot of `handle` (A6, B10, E3, E5, L9).

use std::{cell::RefCell, convert::Infallible};

use futures::future::join;
use kinesis_stream_seeds::sampled;
use tokio::time::{sleep, timeout};

use crate::{
    KinesisPosition, Subscription,
    adapters::delivery_stream_ext::DeliveryStreamExt,
    delivery::Delivery,
    simulation::model::{
        harness::{Harness, horizon, millis, name, range, seconds},
        script::{Fault, Rule},
    },
};

const SHARDS: [&str; 4] = ["a", "b", "c", "d"];
const RECORDS: usize = 100;
/// When a hand-over, a seek or a close begins, in milliseconds.
const EVENT_AT: u128 = 2_500;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    Nothing,
    HandOver,
    Expiry,
    Seek,
    Close,
}

/// Plays the event amid a backlog. Each shard's records must begin in order, and the last one must be checkpointed.
#[expect(clippy::future_not_send, reason = "a simulation runs on one thread")]
async fn check(event: Event) {
    for slots in sampled(2, [3, 8]) {
        let harness = Harness::new(&SHARDS);
        let calls = RefCell::new(Vec::new());
        for shard in SHARDS {
            harness.kinesis.put(shard, RECORDS);
        }
        let consume = async |records: Subscription, owner: &'static str| {
            let write = async |item: &Delivery| {
                calls.borrow_mut().push((harness.millis(), owner, name(item).to_owned()));
                sleep(seconds(1)).await;
                Ok::<_, Infallible>(())
            };
            records.close_on(sleep(seconds(220))).handle(slots, write).timeout(seconds(2)).await.unwrap();
        };
        let me = harness.instance("me");
        let records = me.subscribe(horizon()).await;
        let (stats, seeker, closer) = (records.stats_handle(), records.seeker(), records.closer());
        if event == Event::Expiry {
            me.table.script.plan(Rule::everything().lasts(millis(27_500)), Fault::Hang);
        }
        let script = async {
            sleep(millis(EVENT_AT.try_into().unwrap())).await;
            let delivered: u64 = stats.snapshot().shards.iter().map(|shard| shard.acked + shard.in_flight as u64).sum();
            assert!(delivered > calls.borrow().len() as u64, "the premise: records wait for one of {slots} slots");
            match event {
                Event::Nothing | Event::HandOver | Event::Expiry => {}
                Event::Seek => seeker.seek(KinesisPosition::horizon()).await.unwrap(),
                Event::Close => assert!(closer.close().await.is_clean()),
            }
            if matches!(event, Event::HandOver | Event::Close) {
                consume(harness.instance("next").subscribe(horizon()).await, "next").await;
            }
        };
        timeout(seconds(400), Box::pin(join(consume(records, "me"), script))).await.unwrap();

        let mut calls = calls.take();
        match event {
            Event::Nothing => {}
            Event::HandOver => assert!(calls.iter().any(|(_, owner, _)| *owner == "next")),
            // The store hangs before the first renewal, so all leases expire at 10 s.
            Event::Expiry => assert!(calls.iter().all(|(at, ..)| !(10_000..27_500).contains(at)), "{calls:?}"),
            Event::Seek => calls.retain(|(at, ..)| *at >= EVENT_AT),
            Event::Close => assert!(calls.iter().all(|(at, owner, _)| *owner == "next" || *at < EVENT_AT)),
        }
        for shard in SHARDS {
            let mut begun: Vec<String> = Vec::new();
            for (.., record) in calls.iter().filter(|(.., record)| record.starts_with(shard)) {
                // Only an expiry may repeat records.
                if event != Event::Expiry || !begun.contains(record) {
                    begun.push(record.clone());
                }
            }
            assert_eq!(begun, range(shard, 0..RECORDS), "{slots} slots");
            assert_eq!(harness.checkpoint(shard).await, format!("after {shard}{}", RECORDS - 1));
        }
    }
}

// B10
#[tokio::test(start_paused = true)]
async fn records_that_wait_begin_once_and_in_order() {
    check(Event::Nothing).await;
}

// E5
#[tokio::test(start_paused = true)]
async fn a_hand_over_repeats_nothing() {
    check(Event::HandOver).await;
}

// E3
#[tokio::test(start_paused = true)]
async fn no_call_begins_under_an_expired_lease() {
    check(Event::Expiry).await;
}

// A6
#[tokio::test(start_paused = true)]
async fn no_record_from_before_a_seek_begins() {
    check(Event::Seek).await;
}

// L9
#[tokio::test(start_paused = true)]
async fn a_close_leaves_what_waits_to_the_next_owner() {
    check(Event::Close).await;
}
