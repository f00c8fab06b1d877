//! Deliveries that a sink acknowledges (P3, A1 to A3).

use futures::{SinkExt, StreamExt, TryStreamExt};
use tokio::{runtime::Builder, time::sleep};

use super::{cause, sink, to};
use crate::simulation::model::put_service::{Outcome, PutService};

use crate::{
    DeadLetter,
    delivery::{Acker, Delivery},
    error::service::FailureKind,
    publishing::record::Outgoing,
    simulation::{
        adapters::shapes::modes,
        model::harness::{Harness, horizon, in_drop_scope, millis, names, next, seconds, take, within, works},
    },
};

async fn subscribed(records: usize) -> (Harness, crate::subscription::Subscription) {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    (harness, subscription)
}

fn onwards(delivery: Delivery) -> (Outgoing, Acker) {
    let (record, acker) = delivery.into_parts();
    (Outgoing::new(record.payload.clone().slice(1..).escape_ascii().to_string(), record.payload), acker)
}

// P3, A1, A3
#[tokio::test(start_paused = true)]
async fn a_delivery_is_acknowledged_only_once_its_record_is_stored() {
    let (harness, mut subscription) = subscribed(3).await;
    let deliveries = take(&mut subscription, 3).await;
    let put_service =
        PutService::new(
            |k, _| if k == 0 { Outcome::Fails(vec![(0, FailureKind::Throttled)]) } else { Outcome::Stored },
        );
    let mut sink = sink(&put_service, to());
    for delivery in deliveries {
        sink.feed(onwards(delivery)).await.unwrap();
    }
    sleep(millis(40)).await;
    assert_eq!(put_service.texts(), ["a1", "a2"]);
    let in_flight = |subscription: &crate::subscription::Subscription| subscription.stats().shards[0].in_flight;
    assert_eq!(in_flight(&subscription), 1);
    SinkExt::<(Outgoing, Acker)>::close(&mut sink).await.unwrap();
    assert_eq!(in_flight(&subscription), 0);
    sleep(seconds(2)).await;
    assert_eq!(harness.checkpoint("a").await, "after a2");
}

// P3, A2
#[tokio::test(start_paused = true)]
async fn a_delivery_whose_record_is_not_stored_is_redelivered_and_the_sink_returns_the_cause() {
    let (_ground, mut subscription) = subscribed(3).await;
    let mut deliveries = take(&mut subscription, 3).await.into_iter();
    let put_service =
        PutService::new(|k, _| if k == 0 { Outcome::Refused(FailureKind::Denied) } else { Outcome::Stored });
    let mut sink = sink(&put_service, to());
    sink.feed(onwards(deliveries.next().unwrap())).await.unwrap();
    assert_eq!(cause(&sink.flush().await.unwrap_err()), "denied");
    // The first record is invalid, the record behind it is stored.
    let (_, acker) = onwards(deliveries.next().unwrap());
    assert_eq!(cause(&sink.feed((Outgoing::new("", "x"), acker)).await.unwrap_err()), "invalid");
    sink.send(onwards(deliveries.next().unwrap())).await.unwrap();
    let again = within(&mut subscription, seconds(2)).await;
    assert_eq!(names(&again), ["a0", "a1"]);
    assert!(again.iter().all(|delivery| delivery.attempt() == 1));
}

// P3, A2
#[test]
fn the_end_of_the_runtime_acknowledges_no_delivery_in_a_sink() {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let other = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        let mut sink = {
            let _there = other.enter();
            sink(&PutService::new(|_, _| Outcome::Hangs), to())
        };
        sink.feed(onwards(next(&mut subscription).await)).await.unwrap();
        drop(sink);
        let end_runtime = move || futures::executor::block_on(in_drop_scope(async { drop(other) }));
        tokio::task::spawn_blocking(end_runtime).await.unwrap();
        assert_eq!(next(&mut subscription).await.attempt(), 1);
    });
}

// P3, A7
#[tokio::test(start_paused = true)]
async fn a_record_that_can_never_be_published_becomes_one_dead_letter_and_the_rest_is_published_once() {
    let causes = [("refused", "the service refuses the record"), ("", "invalid partition key")];
    for ((key, reason), stream) in causes.into_iter().flat_map(|cause| modes().map(|stream| (cause, stream))) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 5);
        let put_service = PutService::new(|_, entries| {
            let is_refused = entries.iter().any(|entry| entry.partition_key == "refused");
            if is_refused { Outcome::Refused(FailureKind::Rejected) } else { Outcome::Stored }
        });
        let mut failed_runs = 0;
        for _ in 0..3 {
            let subscription = harness
                .instance("me")
                .subscribe(stream.clone().max_attempts(5).dead_letter("dead").sink_check(works))
                .await;
            let closer = subscription.closer();
            let records = subscription.map_ok(move |delivery| match onwards(delivery) {
                (record, acker) if record.payload() == "a1" => (Outgoing::new(key, "x"), acker),
                good => good,
            });
            let run = tokio::spawn(records.forward(sink(&put_service, to()).sink_err_into()));
            sleep(seconds(30)).await;
            drop(closer.close().await);
            failed_runs += usize::from(run.await.unwrap().is_err());
        }
        let (mut stored, mut letters) = (put_service.texts(), harness.kinesis.written());
        stored.sort();
        assert_eq!((failed_runs, letters.len(), &*stored.join(" ")), (0, 1, "a0 a2 a3 a4"));
        let letter = DeadLetter::parse("k", letters.remove(0).data).unwrap();
        assert!(letter.record().payload() == "a1" && letter.reason().contains(reason), "{letter:?}");
        assert_eq!(letter.reason().matches(reason).count(), 1, "{}", letter.reason());
        assert_eq!(harness.checkpoint("a").await, "after a4");
    }
}

// P3, A7
#[tokio::test(start_paused = true)]
async fn a_failure_of_the_target_stream_makes_no_dead_letter() {
    let table = [(FailureKind::Denied, "denied"), (FailureKind::NotFound, "stream"), (FailureKind::Other, "gave up")];
    for (kind, expected) in table {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let mut subscription = harness.instance("me").subscribe(horizon().dead_letter("dead").sink_check(works)).await;
        let mut sink = sink(&PutService::new(move |_, _| Outcome::Refused(kind)), to());
        assert_eq!(cause(&sink.send(onwards(next(&mut subscription).await)).await.unwrap_err()), expected);
        assert_eq!((next(&mut subscription).await.attempt(), harness.kinesis.written().len()), (1, 0));
    }
}
