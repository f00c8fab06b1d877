//! The bound on accepted records (P3).

use bytes::Bytes;
use futures::{Sink, StreamExt, pin_mut, poll, stream};
use kinesis_stream_seeds::sampled;
use tokio::{
    task::yield_now,
    time::{Instant, timeout},
};

use super::{LONG, assert_in_order, sink, to};
use crate::simulation::model::put_service::{Outcome, PutService};

use crate::{
    error::service::FailureKind,
    publishing::record::{Outgoing, PublishOrder},
    simulation::model::harness::{millis, seconds},
};

// P3
#[tokio::test(start_paused = true)]
async fn senders_wait_at_the_bound_and_no_record_is_dropped() {
    let put_service =
        PutService::new(|k, _| if k == 0 { Outcome::Refused(FailureKind::Other) } else { Outcome::Stored });
    let sink = sink(&put_service, to().max_in_flight_bytes(64 << 10).order(PublishOrder::Relaxed));
    let held = sink.clone();
    let many = stream::iter((0..1_000).map(|number| Ok(Outgoing::new("key", format!("{number:>900}")))));
    let sending = many.forward(sink);
    pin_mut!(sending);
    for _ in 0..200 {
        assert!(poll!(&mut sending).is_pending());
        assert!(held.stats().in_flight_bytes <= (64 << 10) + 1_280, "{:?}", held.stats());
        yield_now().await;
    }
    // A record counts 1,024 + 256 bytes, and one key has a third of the bound. The next record waits.
    assert_eq!((held.stats().in_flight, held.stats().waiting), ((64 << 10) / 3 / 1_280 + 1, 1));
    timeout(LONG, sending).await.expect("the record is accepted").unwrap();
    assert_eq!(put_service.stored().len(), 1_000);
    assert_eq!((held.stats().published, held.stats().in_flight_bytes), (1_000, 0));
}

// P3
#[tokio::test(start_paused = true)]
async fn a_record_as_large_as_the_bound_is_sent_while_other_handles_are_idle() {
    let put_service = PutService::kind();
    let sink = sink(&put_service, to().max_in_flight_bytes(64 << 10));
    let mut idle = sink.clone();
    futures::future::poll_fn(|cx| Sink::<Outgoing>::poll_ready(std::pin::Pin::new(&mut idle), cx)).await.unwrap();
    let large = || sink.publish(Outgoing::new("key", vec![b'.'; 1 << 20]));
    let (one, other) = timeout(LONG, futures::future::join(large(), large())).await.expect("they go through");
    assert!(one.is_ok() && other.is_ok());
    drop(idle);
}

// P3
#[tokio::test(start_paused = true)]
async fn records_that_wait_for_room_are_accepted_first_in_first_out() {
    let put_service = PutService::kind();
    let sink = &sink(&put_service, to().max_in_flight_bytes(64 << 10).request_records(7));
    let records = (0..300).map(|number| sink.publish(Outgoing::new("key", format!("{number:>1000}"))));
    let results = stream::iter(records).buffered(200).collect::<Vec<_>>().await;
    assert!(results.iter().all(Result::is_ok));
    let numbers: Vec<usize> = put_service.texts().iter().map(|text| text.trim().parse().unwrap()).collect();
    assert_eq!(numbers, (0..300).collect::<Vec<_>>());
}

// P3
#[tokio::test(start_paused = true)]
async fn buffered_publishes_at_the_bound_keep_the_order_of_their_keys() {
    for bound in sampled(3, [64 << 10, 200 << 10, 64 << 20]) {
        let put_service = PutService::new(|k, entries| {
            let throttled = (0..entries.len()).filter(|place| (k + place) % 5 == 0);
            Outcome::Fails(throttled.map(|place| (place, FailureKind::Throttled)).collect())
        });
        let sink = &sink(&put_service, to().max_in_flight_bytes(bound));
        let record = |number: usize| Outgoing::new(format!("key {}", number % 7), format!("{number:0>1000}"));
        let results = stream::iter((0..1_000).map(record)).map(|record| sink.publish(record)).buffered(300);
        let results = timeout(LONG, results.collect::<Vec<_>>()).await.expect("every record has a result");
        assert!(results.iter().all(Result::is_ok));
        assert_eq!(put_service.stored().len(), 1_000);
        assert_in_order(&put_service.stored());
    }
}

// P3
#[tokio::test(start_paused = true)]
async fn a_record_gets_its_room_while_futures_before_it_are_not_polled() {
    // The bound, the size of a record, and how many are buffered.
    for (bound, size, buffered) in sampled(2, [(64 << 10, 16 << 10, 8), (64 << 20, 1_000 << 10, 140)]) {
        let put_service = PutService::kind();
        let sink = &sink(&put_service, to().max_in_flight_bytes(bound).order(PublishOrder::Relaxed));
        let payload = bytes::Bytes::from(vec![b'.'; size]);
        let records = (0..4 * buffered).map(|_| sink.publish(Outgoing::new("key", payload.clone())));
        let mut results = stream::iter(records).buffered(buffered);
        let mut stored = 0;
        // The loop does not poll the stream while it waits for a record of its own.
        while let Some(result) = results.next().await {
            result.unwrap();
            let own = sink.publish(Outgoing::new("key", payload.clone()));
            timeout(LONG, own).await.expect("there is room").unwrap();
            stored += 2;
        }
        assert_eq!((stored, put_service.stored().len()), (8 * buffered, 8 * buffered));
        assert_eq!((sink.stats().in_flight_bytes, sink.stats().waiting), (0, 0));
    }
}

// P3, P4
#[tokio::test(start_paused = true)]
async fn a_small_record_does_not_wait_for_a_pipeline_that_pauses() {
    let put_service = PutService::kind();
    let sink = &sink(&put_service, to().max_in_flight_bytes(64 << 10).order(PublishOrder::Relaxed));
    let records = (0..8).map(|_| sink.publish(Outgoing::new("key", vec![b'.'; 16 << 10])));
    let mut paused = stream::iter(records).buffer_unordered(8);
    assert!(poll!(paused.next()).is_pending());
    assert_eq!((sink.stats().in_flight, sink.stats().waiting), (2, 6));
    let begun = Instant::now();
    sink.clone().publish(Outgoing::new("other", "small")).await.unwrap();
    // At most one request before it, and one of its own.
    assert!(begun.elapsed() <= millis(41), "{:?}", begun.elapsed());
    // The others are sent while nobody polls them.
    tokio::time::sleep(seconds(1)).await;
    assert_eq!(put_service.stored().len(), 9);
    assert_eq!(paused.collect::<Vec<_>>().await.len(), 8);
}

// P3
#[tokio::test(start_paused = true)]
async fn a_record_whose_future_is_dropped_before_there_was_room_is_not_sent() {
    let put_service = PutService::kind();
    let sink = &sink(&put_service, to().max_in_flight_bytes(64 << 10));
    let large = |name: &'static str| sink.publish(Outgoing::new("key", name.repeat(60 << 10)));
    let (first, mut second, third) = (large("1"), Box::pin(large("2")), large("3"));
    pin_mut!(first, third);
    assert!(poll!(&mut first).is_pending());
    assert!(poll!(&mut second).is_pending());
    assert!(poll!(&mut third).is_pending());
    assert_eq!(sink.stats().waiting, 2);
    drop(second);
    assert_eq!(sink.stats().waiting, 1);
    let (first, third) = timeout(LONG, futures::future::join(first, third)).await.expect("both are sent");
    assert!(first.is_ok() && third.is_ok());
    assert_eq!(put_service.texts().iter().map(|text| &text[..1]).collect::<Vec<_>>(), ["1", "3"]);
}

// P3
#[tokio::test(start_paused = true)]
async fn a_record_gets_its_room_at_once_when_the_future_before_it_is_dropped() {
    let put_service = PutService::kind();
    let sink = &sink(&put_service, to().max_in_flight_bytes(64 << 10));
    // Each key belongs to another shard, so the large record stops the small one only because it comes first.
    let publish = |key: &'static str, size| Box::pin(sink.publish(Outgoing::new(key, vec![b'.'; size])));
    let (mut first, mut large, mut small) = (publish("a", 60 << 10), publish("b", 60 << 10), publish("c", 1));
    for future in [&mut first, &mut large, &mut small] {
        assert!(poll!(future).is_pending());
    }
    assert_eq!((sink.stats().in_flight, sink.stats().waiting), (1, 2));
    drop(large);
    assert_eq!((sink.stats().in_flight, sink.stats().waiting), (2, 0));
}

// P3
#[tokio::test(start_paused = true)]
async fn a_flush_and_a_drop_include_records_that_wait_for_room() {
    let put_service = PutService::kind();
    let large = |number: u8| Outgoing::new("key", vec![b'0' + number; 60 << 10]);
    let mut sink = sink(&put_service, to().max_in_flight_bytes(64 << 10).linger(seconds(60)));
    for number in 0..2 {
        super::send(&mut sink, vec![large(number)]).await;
    }
    assert_eq!((sink.stats().in_flight, sink.stats().waiting), (1, 1));
    timeout(seconds(1), sink.flush()).await.expect("nothing lingers").unwrap();
    assert_eq!(put_service.stored().len(), 2);
    for number in 2..4 {
        super::send(&mut sink, vec![large(number)]).await;
    }
    drop(sink);
    tokio::time::sleep(seconds(1)).await;
    assert_eq!(put_service.stored().len(), 4);
}

// P1, P3
#[tokio::test(start_paused = true)]
async fn a_record_that_waits_does_not_keep_the_page_of_its_payload() {
    let put_service = PutService::new(|_, _| Outcome::Refused(FailureKind::Unavailable));
    let (page, publisher, sink) = (Bytes::from(vec![7; 1_000]), put_service.publisher().1, sink(&put_service, to()));
    let record = || Outgoing::new("key", page.slice(..10));
    let (single, batched) = (publisher.publish(to(), record()), sink.publish(record()));
    pin_mut!(single, batched);
    assert!(poll!(&mut single).is_pending() && poll!(&mut batched).is_pending());
    assert!(page.is_unique());
}
