//! Plays a scene, and says what each shard got.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use tokio::runtime::Builder;

use super::{
    pipeline,
    scene::Scene,
    world::{Seen, World, shard_name},
};
use crate::simulation::sinks::database::during;

/// How often records arrive, in milliseconds.
const TICK: u64 = 50;

/// What a run has measured. Times are in milliseconds.
#[derive(Debug)]
pub(super) struct Outcome {
    scene: Scene,
    /// When each record of each shard arrived.
    arrivals: Vec<Vec<u64>>,
    pub(super) seen: Seen,
}

/// Plays a scene on a runtime of its own, with a paused clock.
pub(super) fn play(scene: &Scene) -> Outcome {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let world = World::new(scene);
        let script = async {
            let arrivals = produce(&world).await;
            world.harness.until(scene.ends).await;
            arrivals
        };
        let arrivals = during(pipeline::run(Arc::clone(&world)), script).await;
        Outcome { scene: scene.clone(), arrivals, seen: world.seen() }
    })
}

async fn produce(world: &World) -> Vec<Vec<u64>> {
    let scene = &world.scene;
    let data = Bytes::from(vec![b'.'; scene.bytes]);
    let mut arrivals = vec![Vec::new(); scene.loads().count()];
    for now in (0..scene.traffic_ends / TICK).map(|tick| tick * TICK) {
        world.harness.until(now).await;
        for (shard, load) in scene.loads().enumerate() {
            // The shards do not get their records in step.
            let shifted = now + 137 * shard as u64;
            let steady = (shifted + TICK) * load.per_second / 1_000 - shifted * load.per_second / 1_000;
            let backlog = if now == load.backlog_at { load.backlog } else { 0 };
            for _ in 0..backlog + usize::try_from(steady).unwrap() {
                let key = format!("{shard} {}", arrivals[shard].len() % scene.keys);
                world.harness.kinesis.put_keyed(&shard_name(shard), &key, data.clone());
                arrivals[shard].push(now);
            }
        }
    }
    arrivals
}

impl Outcome {
    pub(super) fn healthy(&self) -> Range<usize> {
        0..self.scene.healthy.len()
    }

    pub(super) fn troubled(&self) -> Range<usize> {
        self.scene.healthy.len()..self.arrivals.len()
    }

    /// When the items of a shard were written.
    fn times(&self, shard: usize) -> impl Iterator<Item = u64> {
        self.seen.written.iter().filter(move |(row, _)| row.shard == shard).map(|(_, at)| *at)
    }

    /// How many items of these shards were written.
    pub(super) fn written(&self, shards: Range<usize>) -> usize {
        shards.map(|shard| self.times(shard).count()).sum()
    }

    /// How many items of these shards were written in each second of this time.
    pub(super) fn rate(&self, shards: Range<usize>, time: Range<u64>) -> u64 {
        let written = shards.flat_map(|shard| self.times(shard)).filter(|at| time.contains(at)).count();
        written as u64 * 1_000 / (time.end - time.start)
    }

    /// When the last item was written.
    pub(super) fn finished_at(&self) -> u64 {
        self.seen.written.last().map_or(0, |(_, at)| *at)
    }

    /// The longest time in which nothing of this shard was written.
    pub(super) fn longest_pause(&self, shard: usize) -> u64 {
        let times: Vec<u64> = [0].into_iter().chain(self.times(shard)).chain([self.scene.ends]).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
    }

    /// A percentile of the time from the arrival of a healthy record to the write of an item. An item that was not
    /// written counts until the end of the run.
    pub(super) fn latency(&self, percent: usize) -> u64 {
        let mut latencies = Vec::new();
        for shard in self.healthy() {
            let written = self.seen.written.iter().filter(|(row, _)| row.shard == shard);
            latencies.extend(written.map(|(row, at)| at - row.arrived_at));
            let items = self.arrivals[shard].iter().flat_map(|at| vec![*at; self.scene.parts()]);
            latencies.extend(items.skip(self.times(shard).count()).map(|at| self.scene.ends - at));
        }
        latencies.sort_unstable();
        latencies[(latencies.len() - 1) * percent / 100]
    }
}
