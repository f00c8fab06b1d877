//! Contract tests for the holder's writes: [`LeaseStore::renew`], [`LeaseStore::checkpoint`] and
//! [`LeaseStore::release`].

use super::row::{OWNER_ONE, OWNER_TWO, TestRow, after, user_record};
use crate::{
    lease::{Lease, LeaseStore, QuietMark, Renewal, Take, Write},
    position::Checkpoint,
};

const APPLIED: Write = Write::Applied(());

pub(super) async fn run(store: &dyn LeaseStore) {
    every_applied_write_moves_the_counter_by_one(store).await;
    a_renewal_stores_its_mark(store).await;
    a_weight_rides_on_a_checkpoint_and_ends_with_its_owner(store).await;
    a_checkpoint_survives_renewals_release_and_take(store).await;
    a_checkpoint_is_replaced_whatever_it_was(store).await;
    a_release_frees_the_row_and_keeps_everything_else(store).await;
    a_fenced_owner_changes_nothing(store).await;
    a_write_of_another_owner_or_epoch_is_refused(store).await;
    a_write_to_an_absent_row_is_refused_and_makes_none(store).await;
    a_late_write_after_the_release_is_refused(store).await;
}

async fn every_applied_write_moves_the_counter_by_one(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "the counter");
    let held = row.acquire(OWNER_ONE).await;
    let mut expected = row.lease().await;

    assert_eq!(row.renew(&held).await, APPLIED);
    expected.counter += 1;
    assert_eq!(row.lease().await, expected, "a renewal changes nothing else");

    assert_eq!(row.checkpoint(&held, &after("5")).await, APPLIED);
    expected = Lease { counter: expected.counter + 1, checkpoint: Some(after("5")), ..expected };
    assert_eq!(row.lease().await, expected, "a checkpoint changes nothing else");

    assert_eq!(row.checkpoint(&held, &after("5")).await, APPLIED);
    expected.counter += 1;
    assert_eq!(row.lease().await, expected, "the same checkpoint once more counts as a renewal");

    assert_eq!(row.ask(expected.seen(), OWNER_TWO).await, APPLIED);
    expected = Lease { counter: expected.counter + 1, wanted_by: Some(OWNER_TWO.into()), ..expected };
    assert_eq!(row.lease().await, expected, "an ask changes nothing else");

    assert_eq!(row.release(&held).await, APPLIED);
    expected = Lease { counter: expected.counter + 1, owner: None, ..expected };
    assert_eq!(row.lease().await, expected, "a release changes nothing else");
}

pub(super) async fn a_renewal_stores_its_mark(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a quiet mark");
    let held = row.acquire(OWNER_ONE).await;
    let (before, mark) = (row.lease().await, QuietMark::from(&*format!("quiet/1 {} 7 after 5", held.epoch)));
    let renewal = Renewal::default().with_quiet(Some(mark.clone()));
    assert!(matches!(store.renew_with(&held, &renewal).await, Ok(APPLIED)));
    let marked = row.lease().await;
    assert_eq!(marked.quiet, Some(mark), "a store keeps the mark");
    let expected = Lease { counter: before.counter + 1, quiet: marked.quiet.clone(), ..before };
    assert_eq!(marked, expected, "it changes nothing else");

    assert!(matches!(store.checkpoint(&held, &after("6")).await, Ok(APPLIED)));
    assert_eq!(row.release(&held).await, APPLIED);
    assert_eq!(row.lease().await.quiet, marked.quiet, "other writes keep the mark");
    assert!(matches!(store.renew_with(&held, &renewal).await, Ok(Write::Refused(Some(_)))));
}

/// Checks that a renewal stores a checkpoint and, optionally, a weight (the shard's throughput) in one write. If the
/// store keeps weights, a release must keep the weight, and a take must replace it.
async fn a_weight_rides_on_a_checkpoint_and_ends_with_its_owner(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a weight");
    let held = row.acquire(OWNER_ONE).await;
    let (before, checkpoint) = (row.lease().await, Some(after("5")));
    let renewal = Renewal::default().with_checkpoint(checkpoint.clone()).with_weight(Some(70_000));
    assert!(matches!(store.renew_with(&held, &renewal).await, Ok(APPLIED)));
    let weighed = row.lease().await;
    let weight = weighed.weight.and(renewal.weight);
    assert_eq!(weighed, Lease { counter: before.counter + 1, checkpoint, weight, ..before }, "it is one write");

    if !store.keeps_weights() {
        return;
    }
    assert_eq!(row.release(&held).await, APPLIED);
    assert_eq!(row.lease().await.weight, renewal.weight, "a release keeps the weight");
    for given in [Some(9), None] {
        let take = Take::new(held.key.clone(), OWNER_TWO).with_seen(Some(row.lease().await.seen())).with_weight(given);
        assert!(matches!(store.take(&take).await, Ok(Write::Applied(_))));
        assert_eq!(row.lease().await.weight, given, "a take replaces the weight");
    }
}

async fn a_checkpoint_survives_renewals_release_and_take(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a kept checkpoint");
    let mut held = row.acquire(OWNER_ONE).await;
    for checkpoint in [
        Checkpoint::At(longest_sequence_number().into()),
        after(&longest_sequence_number()),
        user_record(&longest_sequence_number(), 1_234),
        Checkpoint::ShardEnd,
    ] {
        row.checkpoint(&held, &checkpoint).await;
        for _ in 0..3 {
            row.renew(&held).await;
        }
        assert_eq!(row.lease().await.checkpoint.as_ref(), Some(&checkpoint), "after three renewals");
        row.release(&held).await;
        assert_eq!(row.lease().await.checkpoint.as_ref(), Some(&checkpoint), "after a release");
        held = row.acquire(OWNER_TWO).await;
        assert_eq!(row.lease().await.checkpoint, Some(checkpoint), "after a take");
        held = row.acquire(&held.owner).await;
    }
}

/// Checks that the store does not compare checkpoints. Only the library can order the positions in a shard, and a seek
/// moves the checkpoint back, even from the end of the shard.
async fn a_checkpoint_is_replaced_whatever_it_was(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a replaced checkpoint");
    let held = row.acquire(OWNER_ONE).await;
    for checkpoint in [
        after("9"),
        after("10"),
        user_record("10", 2),
        user_record("10", 11),
        user_record("10", 1),
        Checkpoint::ShardEnd,
        after("1"),
        Checkpoint::At("1".into()),
        Checkpoint::Since(1_700_000_000_123),
        Checkpoint::Since(0),
    ] {
        assert_eq!(row.checkpoint(&held, &checkpoint).await, APPLIED);
        assert_eq!(row.lease().await.checkpoint, Some(checkpoint));
    }
}

async fn a_release_frees_the_row_and_keeps_everything_else(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a release");
    let held = row.acquire(OWNER_ONE).await;
    row.checkpoint(&held, &after("5")).await;
    row.ask(row.lease().await.seen(), OWNER_TWO).await;
    let before = row.lease().await;
    assert_eq!(row.release(&held).await, APPLIED);
    assert_eq!(row.lease().await, Lease { owner: None, counter: before.counter + 1, ..before });
}

/// Simulates a holder that stalls, and whose writes arrive only after another instance has taken over and made
/// progress.
async fn a_fenced_owner_changes_nothing(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a fenced owner");
    let fenced = row.acquire(OWNER_ONE).await;
    let current = row.acquire(OWNER_TWO).await;
    row.checkpoint(&current, &after("9")).await;
    row.assert_writes_refused(&fenced).await;
    row.release(&current).await;
    row.assert_writes_refused(&fenced).await;
    assert_eq!(row.lease().await.checkpoint, Some(after("9")));
}

async fn a_write_of_another_owner_or_epoch_is_refused(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a stranger");
    row.acquire(OWNER_TWO).await;
    let held = row.acquire(OWNER_ONE).await;
    row.assert_writes_refused(&row.held(OWNER_TWO, held.epoch)).await;
    row.assert_writes_refused(&row.held(OWNER_ONE, held.epoch - 1)).await;
    row.assert_writes_refused(&row.held(OWNER_ONE, held.epoch + 1)).await;
    row.assert_writes_refused(&row.held("", held.epoch)).await;
}

async fn a_write_to_an_absent_row_is_refused_and_makes_none(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "an absent row");
    row.assert_writes_refused(&row.held(OWNER_ONE, 0)).await;
    row.assert_writes_refused(&row.held(OWNER_ONE, 1)).await;
}

/// Checks that a former holder's writes are refused after its release. This also covers a repeated release: if a
/// release is retried after its response was lost, the row is already free and stays free.
async fn a_late_write_after_the_release_is_refused(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a late write");
    let held = row.acquire(OWNER_ONE).await;
    row.release(&held).await;
    row.assert_writes_refused(&held).await;
    assert_eq!(row.lease().await.owner, None);
}

/// Returns a sequence number of the maximum length that Kinesis allows. Its leading zeros check that the store treats
/// it as text and not as a number.
fn longest_sequence_number() -> String {
    format!("{:0>128}", "49590338271490256608559692538361571095921575989136588898")
}
