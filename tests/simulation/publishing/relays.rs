//! A relay stops with its lease, and no key continues past a record that has failed (P6).

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Range,
    sync::Arc,
};

use futures::{SinkExt, Stream, StreamExt, TryStreamExt, future};
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep, timeout};

use super::{LONG, sink, to};
use crate::{
    Acker, Delivery, DeliveryStreamExt, FailureKind, KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore,
    Outgoing, PublishSink, Subscription,
    simulation::model::{
        harness::{CapturedLogs, Harness, horizon, millis, name, reliable, seconds, works},
        put_service::{Outcome, PutService},
        script::{Fault, Rule},
    },
};

/// What the target has stored.
#[derive(Debug, Default, PartialEq, Eq)]
struct Copies {
    first: usize,
    repeated: usize,
    /// The first copies that came after a later record of their key.
    overtaken: usize,
}

impl Copies {
    fn of(target: &PutService) -> Self {
        let mut copies = Self::default();
        let mut keys: BTreeMap<String, BTreeSet<usize>> = BTreeMap::new();
        for (entry, text) in target.stored().into_iter().zip(target.texts()) {
            let number = text.parse().unwrap();
            let numbers = keys.entry(entry.partition_key).or_default();
            if numbers.insert(number) {
                copies.first += 1;
                copies.overtaken += usize::from(numbers.last() != Some(&number));
            } else {
                copies.repeated += 1;
            }
        }
        copies
    }

    #[track_caller]
    fn assert_complete(&self, records: usize, most_repeats: usize) {
        assert!(self.first == records && self.overtaken == 0 && self.repeated <= most_repeats, "{self:?}");
    }
}

/// A target with round trips of 50 ms, whose requests have this outcome during these seconds.
fn target_with(outcome: Outcome, during: Range<u64>) -> Arc<PutService> {
    let begun = Instant::now();
    let plan = move |_, _: &[_]| {
        if during.contains(&begun.elapsed().as_secs()) { outcome.clone() } else { Outcome::Stored }
    };
    PutService::with_shards(|_| "shard".into(), millis(50), plan)
}

fn target_down(during: Range<u64>) -> Arc<PutService> {
    target_with(Outcome::Refused(FailureKind::Unreachable), during)
}

fn backlog(records: usize) -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", records);
    harness
}

/// A stream that gets 50 records a second for so many seconds.
fn live(time: usize) -> Harness {
    let harness = backlog(0);
    let kinesis = Arc::clone(&harness.kinesis);
    tokio::spawn(async move {
        for _ in 0..time {
            kinesis.put("a", 50);
            sleep(seconds(1)).await;
        }
    });
    harness
}

async fn in_memory(harness: &Harness, store: &MemoryLeaseStore, owner: &str) -> Subscription {
    harness.instance(owner).subscribe_in_memory(horizon(), store).await
}

/// The outgoing records of a delivery: so many parts, which have one of so many keys of their shard.
fn outputs(delivery: Delivery, keys: usize, parts: usize) -> Vec<(Outgoing, Acker)> {
    let number: usize = name(&delivery)[1..].parse().unwrap();
    let key = format!("{} {}", delivery.shard(), number % keys);
    let acker = Acker::from(delivery);
    let ackers = if parts == 1 { vec![acker] } else { acker.split(parts) };
    let record = |part: usize| Outgoing::new(key.clone(), (number * parts + part).to_string());
    (0..parts).map(record).zip(ackers).collect()
}

async fn relay(
    deliveries: impl Stream<Item = Result<Delivery, KinesisError>> + Send,
    keys: usize,
    sink: PublishSink,
) -> Result<(), KinesisError> {
    let transform = move |delivery| future::ok::<_, KinesisError>(outputs(delivery, keys, 1).remove(0));
    deliveries.buffer_by_key(32, transform).forward(sink.sink_err_into()).await
}

/// Runs the relay of another instance for several minutes.
async fn succeed(harness: &Harness, keys: usize, target: &Arc<PutService>) {
    let subscription = harness.instance("successor").subscribe(horizon()).await;
    timeout(seconds(scaled(200, 600)), relay(subscription, keys, sink(target, to()))).await.unwrap_err();
}

// P6, L7
#[tokio::test(start_paused = true)]
async fn a_relay_that_has_failed_sends_no_later_record_during_its_shutdown() {
    // The last records are young enough to be sent when the target is back.
    let time: usize = scaled(40, 150);
    let harness = live(time);
    let target = target_down(5..137);
    let (connection, publisher) = target.publisher();
    let broker = connection.join().unwrap();
    let subscription = harness.instance("me").subscribe(horizon()).await;
    relay(subscription, 100, publisher.sink(to()).unwrap()).await.unwrap_err();
    let failed_at = Instant::now();
    connection.leave(broker).await.unwrap();
    let shutdown = failed_at.elapsed();
    succeed(&harness, 100, &target).await;
    Copies::of(&target).assert_complete(50 * time, 0);
    assert!(shutdown < seconds(1), "{shutdown:?}");
}

// P6, L9
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_stop_ends_a_relay_with_a_backlog_within_the_deadline_of_the_close() {
    let records = scaled(3_000, 10_000);
    for outcome in [Outcome::Stored, Outcome::Refused(FailureKind::Throttled), Outcome::Hangs] {
        let harness = backlog(records);
        let target = target_with(outcome.clone(), 10..30);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let closer = subscription.closer();
        let sink = sink(&target, to());
        let run = tokio::spawn(relay(subscription, 5, sink.clone()));
        sleep(seconds(2)).await;
        let (_, ended) = tokio::join!(closer.close(), timeout(seconds(25), run));
        assert!(matches!(ended, Ok(Ok(Ok(())))), "{outcome:?}: {ended:?}");
        let stats = sink.stats();
        assert_eq!((stats.failed, stats.in_flight, stats.in_flight_bytes, stats.waiting), (0, 0, 0, 0));
        harness.until(30_000).await;
        succeed(&harness, 5, &target).await;
        Copies::of(&target).assert_complete(records, 10);
    }
}

// P6, E5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_hand_over_ends_the_records_of_its_shard_alone() {
    let records = scaled(2_000, 5_000);
    for to in [to(), to().max_in_flight_bytes(64 << 10)] {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("a", records);
        harness.kinesis.put("b", records);
        let target = target_down(0..0);
        let subscription = harness.instance("me").subscribe(horizon()).await;
        let run = tokio::spawn(relay(subscription, 2, sink(&target, to)));
        sleep(seconds(2)).await;
        succeed(&harness, 2, &target).await;
        assert!(!run.is_finished());
        run.abort();
        Copies::of(&target).assert_complete(2 * records, 10);
    }
}

// P6, E3
#[tokio::test(start_paused = true)]
async fn records_wait_while_their_lease_has_expired_and_continue_once_it_is_renewed() {
    let records = scaled(2_000, 5_000);
    let harness = backlog(records);
    let target = target_down(0..0);
    let instance = harness.instance("me");
    let subscription = instance.subscribe(reliable()).await;
    let run = tokio::spawn(relay(subscription, 5, sink(&target, to().delivery_timeout(seconds(10)))));
    sleep(seconds(2)).await;
    instance.table.script.plan_first(Rule::everything(), Fault::Hang);
    sleep(seconds(11)).await;
    let requests = target.asked().len();
    sleep(seconds(30)).await;
    assert_eq!(target.asked().len(), requests);
    instance.table.script.heal();
    timeout(seconds(60), run).await.unwrap_err();
    Copies::of(&target).assert_complete(records, 0);
}

// P6, B6
#[tokio::test(start_paused = true)]
async fn a_job_sends_all_its_records_although_its_leases_are_released_before() {
    let records = scaled(1_000, 3_000);
    for (stream, taken) in [(horizon().stop_at_tip(), usize::MAX), (horizon(), records)] {
        let harness = backlog(records);
        let target = target_down(1..60);
        let subscription = harness.instance("me").subscribe(stream).await;
        relay(subscription.take(taken), 5, sink(&target, to())).await.unwrap();
        Copies::of(&target).assert_complete(records, 0);
    }
}

// P6, R6
#[tokio::test(start_paused = true)]
async fn a_stopped_relay_keeps_sending_if_no_start_will_resume_at_its_checkpoint() {
    // At 100 records a second, the backlog outlasts the close.
    let records = scaled(3_500, 5_000);
    for is_in_memory in [true, false] {
        let harness = backlog(records);
        let target = target_down(0..0);
        let subscription = if is_in_memory {
            in_memory(&harness, &MemoryLeaseStore::new(), "me").await
        } else {
            harness.instance("me").subscribe(KinesisStream::reliable("s").start_at(KinesisPosition::horizon())).await
        };
        let closer = subscription.closer();
        let run = tokio::spawn(relay(subscription, 5, sink(&target, to())));
        sleep(seconds(5)).await;
        drop(closer.close().await);
        run.await.unwrap().unwrap();
        Copies::of(&target).assert_complete(records, 0);
    }
}

// P6
#[tokio::test(start_paused = true)]
async fn a_relay_on_wrapped_leases_in_memory_stores_everything_if_it_is_stopped_in_an_outage() {
    let harness = live(4);
    let target = target_down(2..60);
    let subscription = in_memory(&harness, &MemoryLeaseStore::new(), "me").await;
    relay(subscription.close_on(sleep(seconds(10))), 5, sink(&target, to())).await.unwrap();
    Copies::of(&target).assert_complete(200, 0);
}

// P6
#[tokio::test(start_paused = true)]
async fn a_failed_relay_with_leases_in_memory_sends_every_record_that_has_not_failed() {
    let harness = backlog(100);
    let target = PutService::new(|k, _| if k == 3 { Outcome::Refused(FailureKind::Denied) } else { Outcome::Stored });
    let (connection, publisher) = target.publisher();
    let subscription = in_memory(&harness, &MemoryLeaseStore::new(), "me").await;
    relay(subscription, 1, publisher.sink(to()).unwrap()).await.unwrap_err();
    connection.leave(connection.join().unwrap()).await.unwrap();
    Copies::of(&target).assert_complete(99, 0);
}

// P6
#[tokio::test(start_paused = true)]
async fn a_cancelled_relay_sends_until_another_instance_has_taken_its_lease() {
    let records = scaled(3_000, 10_000);
    for is_in_memory in [true, false] {
        let harness = backlog(records);
        let target = target_down(0..0);
        let store = MemoryLeaseStore::new();
        for (owner, time) in [("me", 5), ("successor", scaled(60, 600))] {
            let subscription = if is_in_memory {
                in_memory(&harness, &store, owner).await
            } else {
                harness.instance(owner).subscribe(horizon()).await
            };
            timeout(seconds(time), relay(subscription, 5, sink(&target, to()))).await.unwrap_err();
            sleep(millis(100)).await;
        }
        // The relay sends 100 records a second, and reads the leases every 3 s.
        Copies::of(&target).assert_complete(records, 350);
    }
}

// P6, A7, A9
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_program_that_ignores_errors_keeps_the_order_of_each_key() {
    for (parts, flushes, room) in
        [(1, false, 64 << 20), (3, false, 64 << 20), (1, true, 64 << 20), (3, false, 64 << 10)]
    {
        let harness = live(40);
        let target = target_down(2..30);
        let mut subscription = harness.instance("me").subscribe(horizon()).await;
        let mut sink = sink(&target, to().delivery_timeout(seconds(10)).max_in_flight_bytes(room));
        let mut errors = 0;
        let program = async {
            while let Some(delivery) = subscription.try_next().await.unwrap() {
                for output in outputs(delivery, 20, parts) {
                    let result = if flushes { sink.send(output).await } else { sink.feed(output).await };
                    errors += usize::from(result.is_err());
                }
            }
        };
        timeout(seconds(200), program).await.unwrap_err();
        assert!(errors > 0);
        Copies::of(&target).assert_complete(2_000 * parts, 20 * (parts - 1));
        assert_eq!(harness.checkpoint("a").await, "after a1999");
    }
}

// P6, A7
#[tokio::test(start_paused = true)]
async fn a_key_continues_once_its_failed_record_is_a_dead_letter() {
    let (harness, mut has_failed) = (backlog(10), false);
    // The record fails once for the target's sake, and then for its own.
    let target = PutService::new(move |_, entries| match entries[0].data == "3" {
        true if mem::replace(&mut has_failed, true) => Outcome::Refused(FailureKind::Rejected),
        true => Outcome::Refused(FailureKind::Denied),
        false => Outcome::Stored,
    });
    let stream = horizon().stop_at_tip().max_attempts(4).dead_letter("dead").sink_check(works);
    let mut subscription = harness.instance("me").subscribe(stream).await;
    let mut sink = sink(&target, to());
    while let Some(delivery) = timeout(LONG, subscription.try_next()).await.unwrap().unwrap() {
        _ = sink.feed(outputs(delivery, 1, 1).remove(0)).await;
    }
    assert_eq!(target.requests().join(" "), "0 1 2 3 3 4 5 6 7 8 9");
    assert!(subscription.close().await.is_complete());
}

// P6, B3
#[tokio::test(start_paused = true)]
async fn an_outage_of_the_target_uses_no_attempt_although_the_check_passes() {
    for kind in [FailureKind::Unreachable, FailureKind::Denied] {
        let (harness, target) = (backlog(30), target_with(Outcome::Refused(kind), 0..scaled(150, 300)));
        let stream = horizon().stop_at_tip().max_attempts(1).dead_letter("dead").sink_check(works);
        let mut subscription = harness.instance("me").subscribe(stream).await;
        let mut sink = sink(&target, to());
        while let Some(delivery) = timeout(seconds(600), subscription.try_next()).await.unwrap().unwrap() {
            _ = sink.feed(outputs(delivery, 5, 1).remove(0)).await;
        }
        Copies::of(&target).assert_complete(30, 0);
        assert_eq!(harness.kinesis.written().len(), 0, "{kind:?}");
    }
}

// L7, P6
#[tokio::test(start_paused = true)]
async fn a_shutdown_reports_no_loss_of_records_that_the_next_start_reads_again() {
    let harness = backlog(scaled(4_000, 10_000));
    let logs = CapturedLogs::new();
    let (connection, publisher) = target_down(0..0).publisher();
    let subscription = harness.instance("me").subscribe(horizon()).await;
    timeout(seconds(5), relay(subscription, 5, publisher.sink(to()).unwrap())).await.unwrap_err();
    connection.leave(connection.join().unwrap()).await.unwrap();
    assert_eq!((logs.with("ERROR").len(), logs.with("the next start relays them").len()), (0, 1));
}

// P6
#[tokio::test(start_paused = true)]
async fn a_job_that_ignores_an_error_sends_its_other_records_or_warns() {
    for (flushes, stored, warnings) in [(true, 99, 0), (false, 3, 1)] {
        let harness = backlog(100);
        let logs = CapturedLogs::new();
        let target =
            PutService::new(|k, _| if k == 3 { Outcome::Refused(FailureKind::Denied) } else { Outcome::Stored });
        let mut sink = sink(&target, to());
        let mut deliveries = harness.instance("me").subscribe(horizon()).await.take(100);
        while let Some(delivery) = deliveries.try_next().await.unwrap() {
            let output = outputs(delivery, 1, 1).remove(0);
            _ = if flushes { sink.send(output).await } else { sink.feed(output).await };
        }
        assert_eq!(sink.close().await.is_ok(), flushes);
        Copies::of(&target).assert_complete(stored, 0);
        assert_eq!(logs.with("relayed records are left behind").len(), warnings);
    }
}

// P6
#[tokio::test(start_paused = true)]
async fn the_records_before_an_invalid_one_are_sent_although_it_ends_the_relay() {
    let harness = backlog(100);
    let target = target_down(0..0);
    let records = harness.instance("me").subscribe(horizon()).await.map_ok(|delivery| match name(&delivery) {
        "a90" => (Outgoing::new("", "no key"), Acker::from(delivery)),
        _ => outputs(delivery, 1, 1).remove(0),
    });
    records.forward(sink(&target, to()).sink_err_into()).await.unwrap_err();
    sleep(seconds(25)).await;
    Copies::of(&target).assert_complete(90, 0);
}

// P6, R6
#[tokio::test(start_paused = true)]
async fn a_reader_that_skips_the_records_of_a_cancelled_relay_does_not_end_it() {
    let harness = backlog(1_000);
    let target = target_down(0..0);
    let subscription = harness.instance("me").subscribe(horizon()).await;
    timeout(seconds(5), relay(subscription, 1, sink(&target, to()))).await.unwrap_err();
    sleep(millis(100)).await;
    let _skips =
        harness.instance("next").subscribe(KinesisStream::reliable("s").start_at(KinesisPosition::latest())).await;
    sleep(seconds(10)).await;
    harness.kinesis.put("a", 1);
    sleep(seconds(60)).await;
    Copies::of(&target).assert_complete(1_000, 0);
}

// P6, E3
#[tokio::test(start_paused = true)]
async fn a_job_ends_although_its_lease_store_is_down() {
    let harness = backlog(1_000);
    let target = target_down(0..0);
    let instance = harness.instance("me");
    let mut subscription = instance.subscribe(horizon()).await;
    let outage = async {
        sleep(seconds(5)).await;
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
    };
    let job = timeout(seconds(55), relay(subscription.by_ref().take(1_000), 1, sink(&target, to())));
    tokio::join!(job, outage).0.unwrap().unwrap();
    Copies::of(&target).assert_complete(1_000, 0);
}
