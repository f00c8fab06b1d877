//! An in-memory lease store. It is the shortest implementation of `LeaseStore`, and the store that tests use.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use crate::{
    error::service::StoreError,
    lease::{
        Held, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write, next_count::next_count,
    },
    util::mutex::lock,
};

/// A lease store in the memory of this process. The leases are lost when the process exits, so after a restart, a
/// consumer starts at the position that is configured on its `KinesisStream`.
///
/// Use it for tests, for tools that read a stream once, and for services that keep their positions elsewhere. Clones
/// share one table, so several brokers in one process can share the shards of a stream.
///
/// If a custom store returns the rows of this store, the library treats the custom store as in-memory too. If your
/// store persists the rows, return rows that you have built with [`Lease::new`] instead.
///
/// ```
/// use kinesis_stream::{LeaseStore, MemoryLeaseStore};
///
/// # futures::executor::block_on(async {
/// let store = MemoryLeaseStore::new();
/// assert!(store.leases("default", "orders").await?.is_empty());
/// # Ok::<_, kinesis_stream::StoreError>(())
/// # }).unwrap();
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryLeaseStore {
    rows: Arc<Mutex<LeaseMap>>,
}

type LeaseMap = BTreeMap<LeaseKey, Lease>;

/// Whether a row is lost when the process exits. The flag is on the row instead of the store, so that it passes through
/// any wrapper around the store.
#[derive(Clone, Copy, Debug, Eq)]
pub(crate) struct InMemory(pub(crate) bool);

/// Always equal, so that rows with the same content compare equal whichever store they come from.
impl PartialEq for InMemory {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl MemoryLeaseStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn with_rows<'a, T>(
        &'a self,
        operation: impl FnOnce(&mut LeaseMap) -> Result<T, StoreError> + Send + 'a,
    ) -> StoreFuture<'a, T> {
        Box::pin(async move { operation(&mut lock(&self.rows)) })
    }

    /// Applies `change` to the row and increases its counter, if the row exists and satisfies `condition`.
    fn update_if<'a>(
        &'a self,
        key: &'a LeaseKey,
        condition: impl FnOnce(&Lease) -> bool + Send + 'a,
        change: impl FnOnce(&mut Lease) + Send + 'a,
    ) -> StoreFuture<'a, Write> {
        self.with_rows(move |rows| match rows.get_mut(key) {
            Some(row) if condition(row) => {
                row.counter = next_count_for(key, "counter", row.counter)?;
                change(row);
                Ok(Write::Applied(()))
            }
            row => Ok(Write::Refused(row.cloned())),
        })
    }
}

impl LeaseStore for MemoryLeaseStore {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        self.with_rows(move |rows| {
            let belongs = |key: &LeaseKey| *key.consumer == *consumer && *key.stream == *stream;
            Ok(rows.values().filter(|row| belongs(&row.key)).cloned().collect())
        })
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        self.with_rows(move |rows| {
            let row = rows.get(&take.key);
            if row.map(Lease::seen) != take.seen {
                return Ok(Write::Refused(row.cloned()));
            }
            let mut taken = take.row_after(row, |column, number| next_count_for(&take.key, column, number))?;
            taken.in_memory = InMemory(true);
            rows.insert(take.key.clone(), taken.clone());
            Ok(Write::Applied(taken))
        })
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        self.update_if(&held.key, |row| row.is_held_by(held), |row| renewal.clone().apply_to(row))
    }

    fn keeps_weights(&self) -> bool {
        true
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.update_if(&held.key, |row| row.is_held_by(held), |row| row.owner = None)
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.update_if(key, move |row| row.seen() == seen, move |row| row.wanted_by = Some(by.into()))
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.update_if(key, move |row| row.seen() == seen, |row| row.wanted_by = None)
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.with_rows(move |rows| match rows.get(key) {
            Some(row) if row.seen() == seen => {
                rows.remove(key);
                Ok(Write::Applied(()))
            }
            row => Ok(Write::Refused(row.cloned())),
        })
    }
}

fn next_count_for(key: &LeaseKey, column: &str, number: u64) -> Result<u64, StoreError> {
    next_count(format_args!("the row {key}"), column, number, u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::lease::contract;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_memory_store_keeps_the_contract() {
        contract::run(Arc::new(MemoryLeaseStore::new())).await;
    }

    #[tokio::test]
    async fn clones_share_one_table() {
        let store = MemoryLeaseStore::new();
        let key = LeaseKey { consumer: "default".into(), stream: "orders".into(), shard: "shardId-0".into() };
        let take = Take::new(key, "a");
        store.clone().take(&take).await.unwrap();
        assert_eq!(store.leases("default", "orders").await.unwrap().len(), 1);
        assert!(MemoryLeaseStore::new().leases("default", "orders").await.unwrap().is_empty());
    }

    // E2
    #[tokio::test]
    async fn a_row_at_the_largest_number_refuses_writes_and_does_not_change() {
        let store = MemoryLeaseStore::new();
        let key = LeaseKey::new("default", "orders", "shardId-0");
        for (seen, column) in [(Seen::new(u64::MAX, 1), "epoch"), (Seen::new(1, u64::MAX), "counter")] {
            let row = Lease::new(key.clone(), seen).with_owner(Some("a".into()));
            lock(&store.rows).insert(key.clone(), row.clone());
            let take = Take::new(key.clone(), "b").with_seen(Some(seen));
            let error = store.take(&take).await.unwrap_err().to_string();
            let start =
                format!("the row default/orders/shardId-0: {column} is 18446744073709551615, the largest number");
            assert!(error.starts_with(&start), "{error}");
            let held = Held::new(key.clone(), "a", seen.epoch);
            assert_eq!(store.renew(&held).await.is_err(), column == "counter");
            assert_eq!(store.ask(&key, seen, "b").await.is_err(), column == "counter");
            if column == "counter" {
                assert_eq!(store.leases("default", "orders").await.unwrap(), [row]);
            }
        }
    }

    #[tokio::test]
    async fn a_call_that_is_never_polled_writes_nothing() {
        let store = MemoryLeaseStore::new();
        let key = LeaseKey { consumer: "default".into(), stream: "orders".into(), shard: "shardId-0".into() };
        let take = Take::new(key, "a");
        drop(store.take(&take));
        assert!(store.leases("default", "orders").await.unwrap().is_empty());
    }
}
