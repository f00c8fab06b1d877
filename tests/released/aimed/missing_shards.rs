//! Programs that meet an expired shard, or a shard without a lease row.

use kinesis_stream::{LeaseStore, MemoryLeaseStore, prelude::*};
use tokio::time::timeout;

use super::{
    corrected,
    lineage::{Lineage, NEVER},
    seconds,
};
use crate::retention::DAY;

/// Runs a job that exits at any error, or after five idle seconds. Returns how many records it has acknowledged.
async fn run_job(kinesis: &Lineage, at: u64, leases: &MemoryLeaseStore) -> Result<usize, KinesisError> {
    let broker = kinesis.connect(at, leases.clone()).await;
    let mut records = broker.subscribe("quakes").await?;
    let mut count = 0;
    while let Ok(Some(record)) = timeout(seconds(5), records.next()).await {
        record?.ack();
        count += 1;
    }
    broker.shutdown().await;
    Ok(count)
}

#[tokio::test(start_paused = true)]
async fn a_job_that_exits_at_errors_reads_its_other_shard_beside_an_expired_one() {
    // Shard 0 splits, and expires unread. Shard 1 stays open, and its checkpoint does not expire.
    let shards = vec![(0..1_000, &[][..]), (0..NEVER, &[]), (1_000..NEVER, &[0]), (1_000..NEVER, &[0])];
    let (kinesis, leases) = (Lineage::new(12 * 3_600, [shards]), MemoryLeaseStore::new());
    assert_eq!(run_job(&kinesis, 100, &leases).await.unwrap(), 0);
    // Each open shard has two records. The release never gets to the children.
    assert_eq!(run_job(&kinesis, DAY + 2_000, &leases).await.unwrap(), corrected(2, 6));
}

#[tokio::test(start_paused = true)]
async fn a_shard_whose_row_was_deleted_keeps_its_backlog() {
    let shards = vec![(0..NEVER, &[][..]), (0..NEVER, &[])];
    let (kinesis, leases) = (Lineage::new(100, [shards]), MemoryLeaseStore::new());
    assert_eq!(run_job(&kinesis, 1_010, &leases).await.unwrap(), 0);
    let row = leases.leases("default", "quakes").await.unwrap().remove(0);
    leases.delete(&row.key, row.seen()).await.unwrap();
    assert_eq!(run_job(&kinesis, 2_010, &leases).await.unwrap(), corrected(10, 20));
}
