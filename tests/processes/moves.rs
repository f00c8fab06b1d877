//! One action at a time, and its exact outcome.

use std::sync::Arc;

use kinesis_stream_support::programs::Signal;
use tokio::time::Duration;

use crate::{
    checker::{Verdict, check},
    fleet::Fleet,
    history::History,
    takeover::{Cause, Takeover},
};

/// How much a loaded machine may add to a time limit that has no margin.
const SLACK: Duration = Duration::from_secs(1);

/// Whether the takeover met its target. A stalled machine excuses a late one.
fn in_time(takeover: &Takeover, slack: Duration) -> bool {
    takeover.stalled || takeover.took <= takeover.cause.target().map(|target| target + slack)
}

/// Waits until every record is settled, and checks the history. It must have no violation.
async fn verdict(fleet: &Fleet) -> Verdict {
    fleet.settled().await;
    let puts = fleet.source.puts.lock().unwrap().clone();
    let verdict = check(&fleet.entries(), &puts);
    assert_eq!(verdict.violations, Vec::<String>::new());
    verdict
}

/// Waits until these workers hold these numbers of shards.
async fn share(fleet: &Fleet, owners: &[&str], shares: &[usize]) {
    let matches = |history: &History| {
        let of = |owner: &&str| history.rows.values().filter(|row| row.owner.as_deref() == Some(owner)).count();
        (owners.iter().map(of).eq(shares.iter().copied())).then_some(())
    };
    fleet.recorder.find("the shares", matches).await;
}

/// Two workers hold two shards each, and one of them ends while records are put. Returns the verdict.
async fn one_ends(signal: Signal) -> Verdict {
    let mut fleet = Fleet::new("goes", 4).await;
    let first = fleet.joined().await;
    // A worker is also ready if its takes have timed out. The second worker would then find free shards.
    share(&fleet, &[&first], &[4]).await;
    let second = fleet.joined().await;
    share(&fleet, &[&first, &second], &[2, 2]).await;
    let source = Arc::clone(&fleet.source);
    let producer = tokio::spawn(async move { source.put_steadily(200, 10, Duration::from_millis(10)).await });
    fleet.signal(&first, signal);
    share(&fleet, &[&first, &second], &[0, 4]).await;
    producer.await.unwrap();
    let status = fleet.end(&first).await;
    assert_eq!(status.success(), signal == Signal::Close, "{status}");
    let verdict = verdict(&fleet).await;
    fleet.signal(&second, Signal::Close);
    assert!(fleet.end(&second).await.success());
    verdict
}

// L6, L9
#[tokio::test(flavor = "multi_thread")]
async fn shards_of_a_closing_worker_are_taken_within_a_renewal_interval_and_a_second() {
    let verdict = one_ends(Signal::Close).await;
    let [one, other] = &verdict.takeovers[2..] else { panic!("{:?}", verdict.takeovers) };
    assert_eq!((one.cause, other.cause, verdict.again, verdict.late), (Cause::Closed, Cause::Closed, 0, 0));
    assert!(in_time(one, Duration::ZERO) && in_time(other, Duration::ZERO), "{one:?}, {other:?}");
}

// E3, E5
#[tokio::test(flavor = "multi_thread")]
async fn shards_of_a_killed_worker_are_taken_within_the_ttl_and_two_renewal_intervals() {
    let verdict = one_ends(Signal::Kill).await;
    let [one, other] = &verdict.takeovers[2..] else { panic!("{:?}", verdict.takeovers) };
    assert_eq!((one.cause, other.cause), (Cause::Killed, Cause::Killed));
    assert!(in_time(one, SLACK) && in_time(other, SLACK), "{one:?}, {other:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_worker_gets_four_of_eight_shards_and_then_no_shard_moves() {
    let mut fleet = Fleet::new("joins", 8).await;
    let first = fleet.joined().await;
    share(&fleet, &[&first], &[8]).await;
    let second = fleet.joined().await;
    share(&fleet, &[&first, &second], &[4, 4]).await;
    // Ten more renewals of each lease mean ten more chances to rebalance.
    let before = fleet.recorder.history().rows.clone();
    let renewed = |history: &History| {
        before.iter().all(|(shard, row)| history.rows[shard].counter >= row.counter + 10).then_some(())
    };
    fleet.recorder.find("renewals", renewed).await;
    let leases = fleet.recorder.history().leases_held();
    assert_eq!(leases.values().sum::<usize>(), 8 + 4, "{leases:?}");
    share(&fleet, &[&first, &second], &[4, 4]).await;
}

// E4
#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_workers_with_the_same_owner_id_ends_with_an_error_that_says_so_and_the_other_continues() {
    let mut fleet = Fleet::new("twins", 4).await;
    fleet.join_as("w1", "twin");
    fleet.recorder.find("four leases", |history| (history.leases_held().len() == 4).then_some(())).await;
    fleet.join_as("w2", "twin");
    let failure = |history: &History| {
        history.entries.iter().find(|entry| entry.is("error", "twin") && !entry.is_stall()).cloned()
    };
    let error = fleet.recorder.find("an error other than a timeout", failure).await;
    assert!(error.text("error").contains("another live process uses the owner id twin"), "{}", error.line);
    assert_eq!(fleet.end("w1").await.code(), Some(1));
    fleet.source.put_steadily(20, 10, Duration::from_millis(10)).await;
    fleet.settled().await;
    assert_eq!(fleet.crew.process("w2").unwrap().ended().unwrap(), None);
    // On a shard without records, the second worker's lease counts only after its first renewal.
    let renewed = |history: &History| {
        let leases = history.leases_held();
        leases.values().all(|count| *count >= 2).then_some(leases)
    };
    let leases = fleet.recorder.find("a write of the second worker to each shard", renewed).await;
    assert!(leases.values().eq(&[2; 4]), "every shard has moved once: {leases:?}");
}

// A3, E3
#[tokio::test(flavor = "multi_thread")]
async fn settlements_of_a_worker_that_was_stopped_past_its_ttl_change_nothing() {
    let mut fleet = Fleet::new("stands-still", 1).await;
    fleet.work = Duration::from_secs(1);
    let first = fleet.joined().await;
    fleet.source.put("key").await;
    let first_epoch = fleet.recorder.event("begun", &first).await.epoch();
    fleet.signal(&first, Signal::Stop);
    fleet.work = Duration::ZERO;
    let second = fleet.joined().await;
    fleet.source.put("key").await;
    fleet.settled().await;
    let row = |history: &History| history.rows.values().next().cloned().unwrap();
    let before = row(&fleet.recorder.history());
    assert_eq!(before.owner.as_ref(), Some(&second));
    assert!(before.epoch > first_epoch, "{before:?}");
    fleet.signal(&first, Signal::Continue);
    let settled = fleet.recorder.event("settled", &first).await;
    assert_eq!((settled.text("commit"), settled.epoch()), ("superseded", first_epoch));
    let after = row(&fleet.recorder.history());
    assert_eq!((after.owner, after.epoch, after.place), (before.owner, before.epoch, before.place));
    let verdict = verdict(&fleet).await;
    assert_eq!((verdict.begun, verdict.again), (3, 1), "only the unstored record was redelivered");
    assert_eq!(verdict.takeovers.len(), 1, "{:?}", verdict.takeovers);
}

// A4
#[tokio::test(flavor = "multi_thread")]
async fn two_workers_settle_each_of_three_hundred_records_once_if_the_second_joins_half_way() {
    let mut fleet = Fleet::new("half-way", 4).await;
    let first = fleet.joined().await;
    share(&fleet, &[&first], &[4]).await;
    let source = Arc::clone(&fleet.source);
    let producer = tokio::spawn(async move { source.put_steadily(300, 10, Duration::from_millis(15)).await });
    let half = |history: &History| {
        (history.entries.iter().filter(|entry| entry.event() == "settled").count() >= 150).then_some(())
    };
    fleet.recorder.find("half of the records", half).await;
    let second = fleet.joined().await;
    share(&fleet, &[&first, &second], &[2, 2]).await;
    producer.await.unwrap();
    let verdict = verdict(&fleet).await;
    assert_eq!((verdict.begun, verdict.takeovers.len()), (300, 2), "{:?}", verdict.takeovers);
}
