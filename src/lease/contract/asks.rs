//! Contract tests for [`LeaseStore::ask`].

use super::row::{OWNER_ONE, OWNER_TWO, TestRow, after};
use crate::{
    lease::{Lease, LeaseStore, Seen, Write},
    position::Checkpoint,
};

/// Checks that a hand-over request sets `wanted_by`, which survives the holder's writes and is cleared by the next
/// take.
pub(super) async fn an_ask_marks_the_row_until_the_next_take(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "an ask");
    let held = row.acquire(OWNER_ONE).await;
    let before = row.lease().await;
    assert_eq!(row.ask(before.seen(), OWNER_TWO).await, Write::Applied(()));
    let marked = Lease { counter: before.counter + 1, wanted_by: Some(OWNER_TWO.into()), ..before };
    assert_eq!(row.lease().await, marked);

    row.renew(&held).await;
    row.checkpoint(&held, &after("5")).await;
    row.release(&held).await;
    assert_eq!(row.lease().await.wanted_by.as_deref(), Some(OWNER_TWO), "the holder's writes keep the mark");
    row.acquire(OWNER_TWO).await;
    assert_eq!(row.lease().await.wanted_by, None);
}

/// Checks that storing the end of a shard clears a hand-over request.
pub(super) async fn the_end_of_a_shard_clears_the_mark(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "an ended shard");
    let held = row.acquire(OWNER_ONE).await;
    row.ask(row.lease().await.seen(), OWNER_TWO).await;
    row.checkpoint(&held, &Checkpoint::ShardEnd).await;
    assert_eq!(row.lease().await.wanted_by, None);
}

/// Checks that a store either withdraws a hand-over request, or refuses the optional call and changes nothing.
pub(super) async fn an_ask_can_be_withdrawn(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "a withdrawn ask");
    let held = row.acquire(OWNER_ONE).await;
    row.ask(row.lease().await.seen(), OWNER_TWO).await;
    let marked = row.lease().await;
    let withdrawn = row.withdraw_ask(marked.seen()).await;
    if withdrawn == Write::Refused(None) {
        // `withdraw_ask` is optional, and this store uses the default implementation.
        assert_eq!(row.lease().await, marked, "a refused write changes nothing");
        return;
    }
    assert_eq!(withdrawn, Write::Applied(()));
    let lease = Lease { counter: marked.counter + 1, wanted_by: None, ..marked.clone() };
    assert_eq!(row.lease().await, lease);
    assert_eq!(row.withdraw_ask(marked.seen()).await, Write::Refused(Some(lease)));
    assert_eq!(row.renew(&held).await, Write::Applied(()), "the holder keeps its lease");
}

/// Checks that a hand-over request is refused if the row is absent, or has changed since it was read.
pub(super) async fn an_ask_that_saw_another_state_is_refused(store: &dyn LeaseStore) {
    let row = TestRow::new(store, "an outdated ask");
    assert_eq!(row.ask(Seen { epoch: 1, counter: 1 }, OWNER_TWO).await, Write::Refused(None));
    assert_eq!(row.read().await, None, "a refused ask makes no row");

    let held = row.acquire(OWNER_ONE).await;
    let outdated = row.lease().await.seen();
    row.renew(&held).await;
    let lease = row.lease().await;
    assert_eq!(row.ask(outdated, OWNER_TWO).await, Write::Refused(Some(lease.clone())));
    assert_eq!(row.read().await, Some(lease), "a refused ask changes nothing");
}
