//! The row under test, and the fixtures that the contract tests share.

use std::time::Duration;

use crate::{
    lease::{Held, Lease, LeaseKey, LeaseStore, Seen, Take, Write},
    position::Checkpoint,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
};

/// The first of two owners that compete for a row.
pub(super) const OWNER_ONE: &str = "instance-1";
pub(super) const OWNER_TWO: &str = "instance-2";

const STREAM: &str = "orders";
const SHARD: &str = "shardId-000000000002";

/// The row that one contract test uses. It does not exist at first.
pub(super) struct TestRow<'a> {
    pub(super) store: &'a dyn LeaseStore,
    pub(super) key: LeaseKey,
}

impl<'a> TestRow<'a> {
    /// Creates a handle to a row whose consumer name contains the test's `label`, so that tests never share a
    /// row.
    pub(super) fn new(store: &'a dyn LeaseStore, label: &str) -> Self {
        let consumer = format!("contract: {label}").into();
        Self { store, key: LeaseKey { consumer, stream: STREAM.into(), shard: SHARD.into() } }
    }

    /// Reads the row through `LeaseStore::leases`. Returns `None` if the row does not exist.
    pub(super) async fn read(&self) -> Option<Lease> {
        let mut rows = self.store.leases(&self.key.consumer, &self.key.stream).await.expect("the leases are read");
        rows.retain(|row| row.key == self.key);
        assert!(rows.len() <= 1, "one row for each key: {rows:?}");
        rows.pop()
    }

    /// Reads the row, and panics if it does not exist.
    pub(super) async fn lease(&self) -> Lease {
        self.read().await.expect("there is a row")
    }

    pub(super) async fn seen(&self) -> Option<Seen> {
        self.read().await.as_ref().map(Lease::seen)
    }

    pub(super) async fn take(&self, owner: &str, seen: Option<Seen>) -> Write<Lease> {
        self.store.take(&take(&self.key, owner, seen)).await.expect("the take returns no error")
    }

    /// Takes the lease for `owner`, whatever the current state of the row.
    pub(super) async fn acquire(&self, owner: &str) -> Held {
        match self.take(owner, self.seen().await).await {
            Write::Applied(lease) => self.held(owner, lease.epoch),
            Write::Refused(row) => panic!("a take that saw the newest state is applied, not refused with {row:?}"),
        }
    }

    pub(super) fn held(&self, owner: &str, epoch: u64) -> Held {
        Held { key: self.key.clone(), owner: owner.into(), epoch }
    }

    pub(super) async fn renew(&self, held: &Held) -> Write {
        self.store.renew(held).await.expect("the renewal returns no error")
    }

    pub(super) async fn checkpoint(&self, held: &Held, checkpoint: &Checkpoint) -> Write {
        self.store.checkpoint(held, checkpoint).await.expect("the checkpoint returns no error")
    }

    pub(super) async fn release(&self, held: &Held) -> Write {
        self.store.release(held).await.expect("the release returns no error")
    }

    pub(super) async fn ask(&self, seen: Seen, by: &str) -> Write {
        self.store.ask(&self.key, seen, by).await.expect("the ask returns no error")
    }

    pub(super) async fn withdraw_ask(&self, seen: Seen) -> Write {
        self.store.withdraw_ask(&self.key, seen).await.expect("the withdrawal returns no error")
    }

    pub(super) async fn delete(&self, seen: Seen) -> Write {
        self.store.delete(&self.key, seen).await.expect("the delete returns no error")
    }

    /// Asserts that a renewal, a checkpoint and a release with the owner and epoch of `held` are all refused, return
    /// the current row, and leave it unchanged.
    pub(super) async fn assert_writes_refused(&self, held: &Held) {
        let before = self.read().await;
        assert_eq!(self.renew(held).await, Write::Refused(before.clone()), "renew as {held:?}");
        assert_eq!(
            self.checkpoint(held, &after("666")).await,
            Write::Refused(before.clone()),
            "checkpoint as {held:?}"
        );
        assert_eq!(self.release(held).await, Write::Refused(before.clone()), "release as {held:?}");
        assert_eq!(self.read().await, before, "a refused write changes nothing");
    }
}

/// Builds a take with the suite's fixed time to live, parents and stream creation time.
pub(super) fn take(key: &LeaseKey, owner: &str, seen: Option<Seen>) -> Take {
    Take { ttl: Some(TTL), seen, parents: parents(), stream_created: Some(CREATED), ..Take::new(key.clone(), owner) }
}

/// Returns the row that is expected after the first take by `owner`.
pub(super) fn first_lease(key: &LeaseKey, owner: &str) -> Lease {
    Lease {
        owner: Some(owner.into()),
        parents: parents(),
        stream_created: Some(CREATED),
        ttl: Some(TTL),
        ..Lease::new(key.clone(), Seen { epoch: 1, counter: 1 })
    }
}

/// Returns the checkpoint after the sequence number `number`, with the sub-sequence number 0.
pub(super) fn after(number: &str) -> Checkpoint {
    user_record(number, 0)
}

/// Returns the checkpoint after user record `sub` within the Kinesis record that has the sequence number `number`.
pub(super) fn user_record(number: &str, sub: u64) -> Checkpoint {
    Checkpoint::After(ExtendedSequenceNumber::new(number, sub))
}

const TTL: Duration = Duration::from_millis(12_345);

const CREATED: i64 = 1_700_000_000_123;

fn parents() -> Vec<ShardId> {
    vec!["shardId-000000000000".into(), "shardId-000000000001".into()]
}
