//! Programs that rely on when the error of a recreated stream or an expired shard comes.

use kinesis_stream::{LeaseStore, MemoryLeaseStore, Take, prelude::*};
use tokio::time::{sleep, timeout};

use crate::{
    lineage::{Lineage, NEVER},
    retention::DAY,
    seconds,
    service::{self, live},
};

fn job() -> KinesisStream {
    service::job().yield_handled_errors()
}

struct World {
    kinesis: Lineage,
    leases: MemoryLeaseStore,
}

impl World {
    /// A job has run at second 700, and it is `now`.
    async fn new(kinesis: Lineage, now: u64) -> Self {
        let world = Self { kinesis, leases: MemoryLeaseStore::new() };
        sleep(seconds(700)).await;
        world.run(job(), count_since_error).await;
        sleep(seconds(now - 700)).await;
        world
    }

    /// The old stream had three shards. The new one has two, with ten records in all.
    async fn recreated() -> Self {
        Self::new(Lineage::new(100, [vec![(0..NEVER, &[][..]); 3], vec![(1_000..NEVER, &[][..]); 2]]), 1_450).await
    }

    /// The stream is recreated, and a dead instance holds the shard that the new stream lacks.
    async fn recreated_after_crash() -> Self {
        let world = Self::recreated().await;
        let rows = world.leases.leases("default", "quakes").await.unwrap();
        let row = rows.iter().max_by_key(|row| &row.key.shard).unwrap();
        let take = Take::new(row.key.clone(), "dead").with_seen(Some(row.seen()));
        _ = world.leases.take(&take.with_stream_created(row.stream_created)).await.unwrap();
        world
    }

    /// A parent has expired before its end was read. Its children have 288 records.
    async fn with_gone_shard() -> Self {
        let shards = vec![(0..1_500, &[][..]), (1_500..NEVER, &[0]), (1_500..NEVER, &[0])];
        Self::new(Lineage::new(600, [shards]), 2 * DAY + 100).await
    }

    async fn run<T>(&self, stream: KinesisStream, program: impl AsyncFnOnce(Subscription) -> T) -> T {
        let broker = self.kinesis.connect(self.kinesis.now(), self.leases.clone()).await;
        let result = program(broker.subscribe(stream).await.unwrap()).await;
        // These programs are judged by their items alone.
        _ = broker.shutdown().await;
        result
    }
}

/// The count stands for a state that an error clears.
async fn count_since_error(records: Subscription) -> usize {
    records.map_ok(Delivery::ack).fold(0, async |count, item| if item.is_ok() { count + 1 } else { 0 }).await
}

/// How many errors a job sees if it ends early, or else holds all records until its end.
async fn errors(world: World, most: usize) -> usize {
    let items: Vec<_> = world.run(job(), async |records| records.take(most).collect().await).await;
    items.iter().filter(|item| item.is_err()).count()
}

#[tokio::test(start_paused = true)]
async fn a_job_that_clears_its_state_at_a_recreation_keeps_the_new_records() {
    assert_eq!(World::recreated().await.run(job(), count_since_error).await, 10);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_ends_early_or_holds_its_records_hears_of_a_recreation() {
    for most in [5, usize::MAX] {
        assert_eq!(errors(World::recreated().await, most).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_ends_early_or_holds_its_records_does_not_end_with_a_gone_shard() {
    for most in [5, usize::MAX] {
        assert_eq!(errors(World::with_gone_shard().await, most).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_lease_of_the_old_stream_does_not_starve_a_job_that_ends_once_idle() {
    let until_idle = async |mut records: Subscription| {
        let mut count = 0;
        while let Ok(Some(record)) = timeout(seconds(5), records.next()).await {
            record.unwrap().ack();
            count += 1;
        }
        count
    };
    assert_eq!(World::recreated_after_crash().await.run(live(), until_idle).await, 10);
}

#[tokio::test(start_paused = true)]
async fn after_a_crash_a_replay_hears_of_a_recreation_before_its_records() {
    let replay = live().start_at(KinesisPosition::horizon()).yield_handled_errors();
    let serve = async |records: Subscription| count_since_error(records.close_on(sleep(seconds(20)))).await;
    assert_eq!(World::recreated_after_crash().await.run(replay, serve).await, 10);
}
