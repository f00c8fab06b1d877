//! The services that a pipeline calls, and what they have seen.

use std::{
    future::pending,
    sync::{Arc, Mutex},
};

use kinesis_stream_seeds::Rng;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::sleep,
};

use super::scene::{Calls, Place, Scene};
use crate::{
    Delivery,
    simulation::model::{
        harness::{Harness, millis},
        kinesis::EPOCH,
    },
    util::{clock::to_unix_millis, mutex::lock},
};

pub(super) const FAILURE: &str = "the service is busy";

/// An item as a service sees it: the index of its shard, and when its record arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) shard: usize,
    pub(super) arrived_at: u64,
}

impl Row {
    pub(super) fn of(delivery: &Delivery) -> Self {
        let shard = delivery.shard().as_str().trim_end_matches('-').parse().unwrap();
        let arrived_at = to_unix_millis(delivery.arrived_at().unwrap()) - EPOCH;
        Self { shard, arrived_at: arrived_at.try_into().unwrap() }
    }
}

/// What the services have seen. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    /// Each row that was written, and when.
    pub(super) written: Vec<(Row, u64)>,
    pub(super) lookups: usize,
    /// The longest time for which a lookup held its connection, or was frozen with it.
    pub(super) longest_lookup: u64,
}

pub(super) struct World {
    pub(super) scene: Scene,
    pub(super) harness: Harness,
    pool: Option<Semaphore>,
    rng: Mutex<Rng>,
    seen: Mutex<Seen>,
}

/// The name of the shard with this index.
pub(super) fn shard_name(shard: usize) -> String {
    format!("{shard:03}-")
}

impl World {
    pub(super) fn new(scene: &Scene) -> Arc<Self> {
        let names: Vec<String> = (0..scene.loads().count()).map(shard_name).collect();
        Arc::new(Self {
            scene: scene.clone(),
            harness: Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>()),
            pool: scene.pool.map(Semaphore::new),
            rng: Mutex::new(Rng(1)),
            seen: Mutex::default(),
        })
    }

    pub(super) fn now(&self) -> u64 {
        self.harness.millis().try_into().unwrap()
    }

    pub(super) fn seen(&self) -> Seen {
        lock(&self.seen).clone()
    }

    /// A lookup of three awaits.
    pub(super) async fn look_up(&self) {
        let _connection = self.connection().await;
        let began = self.now();
        let time = self.scene.lookup_time / 2 + lock(&self.rng).below(self.scene.lookup_time + 1);
        let _measured = MeasuredLookup { world: self, began };
        for _ in 0..3 {
            sleep(millis(time / 3)).await;
        }
    }

    /// A lookup in a step of the library, where a shard may have trouble.
    pub(super) async fn try_look_up(&self, row: Row) -> Result<(), &'static str> {
        self.suffer(row.shard, Place::Lookup).await?;
        self.look_up().await;
        Ok(())
    }

    /// Writes rows of one shard.
    pub(super) async fn write(&self, rows: Vec<Row>) -> Result<(), &'static str> {
        let Some(first) = rows.first() else { return Ok(()) };
        self.suffer(first.shard, Place::Write).await?;
        let _connection = self.connection().await;
        sleep(millis(self.scene.write_time)).await;
        let now = self.now();
        lock(&self.seen).written.extend(rows.into_iter().map(|row| (row, now)));
        Ok(())
    }

    async fn connection(&self) -> Option<SemaphorePermit<'_>> {
        self.pool.as_ref()?.acquire().await.ok()
    }

    /// A troubled call holds no connection meanwhile: the library cannot share the user's pool.
    async fn suffer(&self, shard: usize, place: Place) -> Result<(), &'static str> {
        let Some(index) = shard.checked_sub(self.scene.healthy.len()) else { return Ok(()) };
        let (_, trouble) = self.scene.troubled[index];
        if trouble.place != place || self.now() < trouble.from {
            return Ok(());
        }
        match trouble.calls {
            Calls::Hang => pending().await,
            Calls::Take(0) => Ok(()),
            Calls::Take(time) => {
                sleep(millis(time)).await;
                Ok(())
            }
            Calls::FailAfter(time) => {
                sleep(millis(time)).await;
                Err(FAILURE)
            }
        }
    }
}

/// Notes the time of a lookup, also of one that is cancelled.
struct MeasuredLookup<'a> {
    world: &'a World,
    began: u64,
}

impl Drop for MeasuredLookup<'_> {
    fn drop(&mut self) {
        let mut seen = lock(&self.world.seen);
        seen.lookups += 1;
        seen.longest_lookup = seen.longest_lookup.max(self.world.now() - self.began);
    }
}
