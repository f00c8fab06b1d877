//! No wake-up is lost between an atomic that stands outside a lock and the lock. Shuttle plays many interleavings of
//! the threads; a lost wake-up shows as a deadlock.

use std::{future::poll_fn, sync::Arc, task::Poll};

use kinesis_stream_seeds::scaled;
use shuttle::{check_pct, check_random, future::block_on, thread};
use tokio::time::Instant;

use crate::{
    engine::state::{
        progress::{
            settlement::{OutcomeWatch, RecordKey, RecordOutcome, SettlementNotifier},
            tracker::RecordId,
        },
        queues::events::{SubscriptionEvent, SubscriptionEvents},
    },
    error::KinesisError,
    util::atomics::with_switches,
};

/// Plays random interleavings, and those with few switches at the worst places.
fn check(test: impl Fn() + Clone + Send + Sync + 'static) {
    let runs = scaled(1_000, 5_000);
    with_switches(|| {
        check_random(test.clone(), runs);
        check_pct(test, runs, 3);
    });
}

/// Waits for the next event in the steps in which a subscription polls.
fn next_event(events: &SubscriptionEvents) -> SubscriptionEvent {
    let mut is_to_take = true;
    block_on(poll_fn(move |cx| {
        loop {
            is_to_take |= events.take_changed();
            if is_to_take {
                match events.take(Instant::now(), true) {
                    Some(event) => return Poll::Ready(event),
                    None => is_to_take = false,
                }
            }
            events.register(cx.waker());
            if !events.has_changed() {
                return Poll::Pending;
            }
        }
    }))
}

// R10
#[test]
fn every_error_wakes_the_subscription() {
    check(|| {
        let events = Arc::new(SubscriptionEvents::default());
        let workers = ["a", "b"].map(|shard| {
            let events = Arc::clone(&events);
            thread::spawn(move || events.push_error(Some(shard.into()), KinesisError::NotConnected))
        });
        for _ in 0..2 {
            assert!(matches!(next_event(&events), SubscriptionEvent::Error(KinesisError::NotConnected)));
        }
        for worker in workers {
            worker.join().unwrap();
        }
    });
}

// A7
#[test]
fn a_record_that_is_settled_elsewhere_wakes_its_watch() {
    check(|| {
        let watch = OutcomeWatch::default();
        let nacked = |offset| {
            let mut settlement = None;
            SettlementNotifier::attach(
                &mut settlement,
                &watch,
                offset,
                RecordKey { shard: 1, record_id: RecordId::new(1, offset) },
                0,
            );
            let settlement = settlement.unwrap();
            settlement.mark_nacked();
            settlement
        };
        let workers = [nacked(0), nacked(1)].map(|settlement| thread::spawn(move || settlement.mark_settled()));
        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            let ended = block_on(poll_fn(|cx| {
                watch.register(cx.waker());
                let ended = watch.take();
                if ended.is_empty() { Poll::Pending } else { Poll::Ready(ended) }
            }));
            outcomes.extend(ended.iter().map(|record| record.outcome()));
        }
        assert_eq!(outcomes, [RecordOutcome::Settled; 2]);
        for worker in workers {
            worker.join().unwrap();
        }
    });
}
