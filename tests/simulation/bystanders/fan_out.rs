//! With enhanced fan-out, quiet shards keep up beside a backlog (B10). Each of them gets an event every 100 ms.

use std::{io, sync::Mutex};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::{select, time::sleep};

use crate::{
    Delivery, DeliveryStreamExt, FanOut, Subscription, TryChunkStreamExt,
    simulation::model::harness::{Harness, horizon, millis},
    util::{clock::to_unix_millis, mutex::lock},
};

const QUIET: [&str; 4] = ["w", "x", "y", "z"];

/// Shards with a backlog, and the quiet ones.
struct Scene {
    harness: Harness,
    /// The records of one event of a quiet shard.
    quiet_records: u32,
    /// The milliseconds that each of their records has taken.
    latencies: Mutex<Vec<i64>>,
}

impl Scene {
    /// The events of a backlog have 1,000 records of so many bytes.
    async fn new(backlogs: &[&str], record_bytes: usize, quiet_records: u32) -> (Self, Subscription) {
        let harness = Harness::new(&[backlogs, &QUIET].concat());
        let data = Bytes::from(vec![0; record_bytes]);
        for shard in backlogs {
            harness.kinesis.limit_events(shard, 1_000);
            (0..scaled(25_000, 50_000) / backlogs.len()).for_each(|_| harness.kinesis.put_data(shard, data.clone()));
        }
        for shard in QUIET {
            harness.kinesis.limit_events(shard, quiet_records);
        }
        let records = harness.instance("i").subscribe(horizon().fan_out(FanOut::registered("alerts"))).await;
        (Self { harness, quiet_records, latencies: Mutex::default() }, records)
    }

    fn note_written(&self, record: &Delivery) {
        if QUIET.contains(&record.shard().as_str()) {
            lock(&self.latencies).push(self.harness.kinesis.millis() - to_unix_millis(record.arrived_at().unwrap()));
        }
    }

    /// Feeds the quiet shards with records of so many bytes, and checks that each is written within the `limit` in
    /// milliseconds.
    async fn check(&self, record_bytes: usize, limit: u64) {
        let data = Bytes::from(vec![0; record_bytes]);
        let events: u32 = scaled(200, 400);
        for _ in 0..events {
            sleep(millis(100)).await;
            for shard in QUIET {
                (0..self.quiet_records).for_each(|_| self.harness.kinesis.put_data(shard, data.clone()));
            }
        }
        sleep(millis(limit)).await;
        let latencies = lock(&self.latencies);
        let longest = latencies.iter().max().unwrap().unsigned_abs();
        println!("the longest latency is {longest} ms");
        assert!(longest < limit, "a record has taken {longest} ms");
        assert_eq!(latencies.len(), QUIET.len() * (events * self.quiet_records) as usize);
    }
}

// B10
#[tokio::test(start_paused = true)]
async fn the_events_of_a_quiet_shard_do_not_queue_up_between_its_turns() {
    for (quiet_records, record_bytes) in sampled(2, [(1, 100), (2, 1 << 10), (2, 20 << 10)]) {
        let (scene, records) = Scene::new(&["a"], 1 << 10, quiet_records).await;
        let chunks = records.map(async |record| record).buffer_unordered(64).try_chunks_timeout(500, millis(50));
        let written = chunks.try_for_each(async |chunk| {
            sleep(millis(500)).await;
            for record in chunk {
                scene.note_written(&record);
                record.ack();
            }
            Ok(())
        });
        select! {
            biased;
            ended = written => panic!("{ended:?}"),
            () = scene.check(record_bytes, 3_000) => {}
        }
    }
}

// B10, A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_small_event_does_not_wait_for_the_room_of_large_ones() {
    for (quiet_records, record_bytes, call) in [(2, 1 << 10, 70), (1, 100, 100), (2, 20 << 10, 100), (1, 100, 200)] {
        let (scene, records) = Scene::new(&["a", "b", "c", "d", "e", "f", "g", "h"], 8 << 10, quiet_records).await;
        let stats = records.stats_handle();
        let write = async |record: &Delivery| {
            sleep(millis(call)).await;
            scene.note_written(record);
            io::Result::Ok(())
        };
        select! {
            biased;
            ended = records.handle(32, write) => panic!("{ended:?}"),
            () = scene.check(record_bytes, 4_000) => {}
            () = async {
                while stats.snapshot().bytes_held <= (64 << 20) / 4 * 7 {
                    sleep(millis(100)).await;
                }
            } => panic!("the pages exceed their bound"),
        }
    }
}
