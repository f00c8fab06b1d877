//! A throttled key or shard takes nothing from the others (P4).

use futures::{SinkExt, StreamExt, stream};
use tokio::time::{Duration, Instant, sleep};

use super::{sink, to};
use crate::simulation::model::put_service::{Outcome, PutService, ROUND_TRIP};

use crate::{
    client::kinesis::PutEntry,
    error::service::FailureKind,
    publishing::{
        options::PublishTo,
        record::{Outgoing, PublishOrder},
        sink::PublishSink,
    },
    simulation::model::harness::{millis, seconds},
};

/// Throttles these entries for good.
fn throttling(is_hot: fn(&PutEntry) -> bool) -> std::sync::Arc<PutService> {
    PutService::new(move |_, entries| {
        let hot = entries.iter().enumerate().filter(|(_, entry)| is_hot(entry));
        Outcome::Fails(hot.map(|(place, _)| (place, FailureKind::Throttled)).collect())
    })
}

/// Fills a sink with hot records for ten seconds. Then publishes 200 others, one after the other and all at once.
/// Returns the longest time that one took, and the time of all.
async fn others_take(mut sink: PublishSink, hot: fn(usize) -> Outgoing, other: fn(usize) -> Outgoing) -> [Duration; 2] {
    let mut feeding = sink.clone();
    let feeder = tokio::spawn(async move {
        for number in 0.. {
            SinkExt::<Outgoing>::feed(&mut feeding, hot(number)).await.unwrap();
        }
    });
    sleep(seconds(10)).await;
    assert!(sink.stats().waiting > 0, "{:?}", sink.stats());
    let mut longest = Duration::ZERO;
    for number in 0..100 {
        let begun = Instant::now();
        sink.publish(other(number)).await.unwrap();
        longest = longest.max(begun.elapsed());
    }
    let begun = Instant::now();
    let together = stream::iter(100..200).map(|number| sink.publish(other(number))).buffer_unordered(100);
    assert!(together.all(async |result| result.is_ok()).await);
    let all = begun.elapsed();
    // A handle of the sink does not wait, either.
    let begun = Instant::now();
    SinkExt::<Outgoing>::feed(&mut sink, other(200)).await.unwrap();
    SinkExt::<Outgoing>::feed(&mut sink, other(201)).await.unwrap();
    assert_eq!(begun.elapsed(), Duration::ZERO);
    feeder.abort();
    [longest, all]
}

fn small(order: PublishOrder) -> PublishTo {
    to().order(order).max_in_flight_bytes(256 << 10)
}

// P4
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_that_gets_more_than_it_stores_fails_no_record() {
    // A shard of a fiftieth of the usual size: 20 records a second.
    let (mut free, mut last) = (20_000, Instant::now());
    let put_service = PutService::new(move |_, entries| {
        free = (free + 20 * last.elapsed().as_millis()).min(20_000);
        last = Instant::now();
        let stored = entries.len().min(usize::try_from(free / 1_000).unwrap());
        free -= 1_000 * stored as u128;
        Outcome::Fails((stored..entries.len()).map(|place| (place, FailureKind::Throttled)).collect())
    });
    // A few hashes, so that the sink soon knows that one shard has them all.
    let to_one_shard =
        |number: u128| Outgoing::new(format!("key {number}"), "x").explicit_hash_key((number % 16) << 124);
    let records = (0..4_000_u128).map(to_one_shard);
    let stream = to().max_in_flight_bytes(1_200 << 10).request_records(10);
    let results = put_service.publisher().1.publish_all(stream, records).await;
    assert_eq!(results.iter().filter(|result| result.is_err()).count(), 0);
}

// P4
#[tokio::test(start_paused = true)]
async fn one_record_that_is_throttled_for_a_minute_stops_no_others_of_its_shard() {
    let begun = Instant::now();
    let put_service = PutService::new(move |_, entries| {
        let is_late = |entry: &PutEntry| entry.partition_key == "late" && begun.elapsed() < seconds(60);
        let late = entries.iter().enumerate().filter(|(_, entry)| is_late(entry));
        Outcome::Fails(late.map(|(place, _)| (place, FailureKind::Throttled)).collect())
    });
    let mut sink = sink(&put_service, to());
    for number in 0..60 {
        let key = if number == 0 { "late".to_owned() } else { format!("key {number}") };
        let fed = Instant::now();
        SinkExt::<Outgoing>::feed(&mut sink, Outgoing::new(key, "x").explicit_hash_key(0)).await.unwrap();
        assert_eq!(fed.elapsed(), Duration::ZERO, "{number}");
        sleep(seconds(1)).await;
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn others_go_on_while_one_key_is_throttled() {
    for order in [PublishOrder::ByKey, PublishOrder::Relaxed] {
        let put_service = throttling(|entry| entry.partition_key == "hot");
        let hot = |_| Outgoing::new("hot", "x");
        let other = |number| Outgoing::new(format!("key {number}"), "x");
        let [longest, all] = others_take(sink(&put_service, small(order)), hot, other).await;
        // A round trip and the linger; a free request may be a round trip away.
        assert!(longest <= 2 * ROUND_TRIP + millis(11), "{order:?}: {longest:?}");
        assert!(all <= 2 * ROUND_TRIP + millis(11), "{order:?}: {all:?}");
    }
}

// P4
#[tokio::test(start_paused = true)]
async fn others_go_on_while_all_keys_of_one_shard_are_throttled() {
    for order in [PublishOrder::ByKey, PublishOrder::Relaxed] {
        let put_service = throttling(|entry| entry.explicit_hash_key < Some(1 << 127));
        let hot = |number| Outgoing::new(format!("hot {number}"), "x").explicit_hash_key(number as u128);
        let other = |number| Outgoing::new(format!("key {number}"), "x").explicit_hash_key(u128::MAX);
        let [longest, all] = others_take(sink(&put_service, small(order)), hot, other).await;
        assert!(longest <= 2 * ROUND_TRIP + millis(11), "{order:?}: {longest:?}");
        assert!(all <= 2 * ROUND_TRIP + millis(11), "{order:?}: {all:?}");
    }
}
