//! Contract tests for [`LeaseStore::leases`].

use super::row::{OWNER_ONE, take};
use crate::{
    lease::{LeaseKey, LeaseStore, Take},
    types::id::ShardId,
};

/// Pairs of consumer and stream names that a store confuses if it joins them with a separator, matches by prefix or
/// ignores case.
const CONFUSABLE_NAMES: [(&str, &str); 12] = [
    ("contract-a", "b"),
    ("contract-a", "b-c"),
    ("contract-a-b", "c"),
    ("contract-a", "b.c"),
    ("contract-a.b", "c"),
    ("contract-a/b", "c"),
    ("contract-a:b", "c"),
    ("contract-a#b", "c"),
    ("contract-a b", "c"),
    ("contract-A", "b"),
    ("contract-a", "B"),
    ("contract-ä%_\\", "b"),
];

/// Checks that `leases` returns only the rows of the given consumer and stream, even if other names are similar.
pub(super) async fn leases_are_the_rows_of_one_consumer_and_stream(store: &dyn LeaseStore) {
    let shards: Vec<ShardId> = vec!["shardId-000000000000".into(), "shardId-000000000001".into()];
    for (consumer, stream) in CONFUSABLE_NAMES {
        for shard in &shards {
            let take = take(&LeaseKey::new(consumer, stream, shard.clone()), OWNER_ONE, None);
            store.take(&take).await.expect("the take returns no error");
        }
    }
    for (consumer, stream) in CONFUSABLE_NAMES {
        let expected: Vec<_> = shards.iter().map(|shard| LeaseKey::new(consumer, stream, shard.clone())).collect();
        assert_eq!(sorted_keys(store, consumer, stream).await, expected, "consumer {consumer}, stream {stream}");
    }
    for (consumer, stream) in [("contract", "b"), ("contract-a", "c"), ("contract-", "a"), ("contract-a-b", "b")] {
        assert!(
            sorted_keys(store, consumer, stream).await.is_empty(),
            "consumer {consumer}, stream {stream} has no rows"
        );
    }
}

/// Checks that `leases` returns every row. Writes more than a megabyte of rows, so that a store with paginated reads
/// has to read several pages.
pub(super) async fn leases_are_all_rows_however_many(store: &dyn LeaseStore) {
    let consumer = "contract-of-many";
    let parents: Vec<ShardId> = (0..10).map(|parent| format!("{parent:0128}").into()).collect();
    let expected: Vec<_> = (0..1_000).map(|shard| LeaseKey::new(consumer, "orders", format!("{shard:0128}"))).collect();
    for key in &expected {
        let take = Take { parents: parents.clone(), ..take(key, OWNER_ONE, None) };
        store.take(&take).await.expect("the take returns no error");
    }
    assert_eq!(sorted_keys(store, consumer, "orders").await, expected);
}

/// Reads the lease rows of `consumer` and `stream`, and returns their keys sorted, because a store may use any order.
async fn sorted_keys(store: &dyn LeaseStore, consumer: &str, stream: &str) -> Vec<LeaseKey> {
    let rows = store.leases(consumer, stream).await.expect("the leases are read");
    let mut keys: Vec<_> = rows.into_iter().map(|row| row.key).collect();
    keys.sort();
    keys
}
