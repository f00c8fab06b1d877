//! The names of folders, and the bound of the memory.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use kinesis_stream::{
    Bytes,
    archive::{
        Archive, EncodeError, Encoder, Files, JsonLines,
        object_store::{
            memory::InMemory,
            throttle::{ThrottleConfig, ThrottledStore},
        },
    },
    payload,
    prelude::*,
    testing::{self, Verdict},
};
use kinesis_stream_support::{Emulator, scaled};
use serde_json::Value;

use super::{Job, LOG, limits::on_shards, spawn};

async fn folders(job: &Job<'_>) -> BTreeSet<String> {
    job.objects("data").await.keys().map(|path| path.rsplit_once('/').unwrap().0.to_owned()).collect()
}

#[tokio::test]
async fn a_week_gets_a_file_for_each_hour_or_day_or_one_for_all() {
    let kinesis = Emulator::start();
    let by_time = |n: &Delivery<u64>| UNIX_EPOCH + Duration::from_mins(n.payload() * 30);
    let files = || Files::new(JsonLines::plain).time_by(by_time);
    let choices = [
        (files().hourly("dt", "hr"), 168, "data/dt=1970-01-07/hr=23"),
        (files().daily("day"), 7, "data/day=1970-01-07"),
        (files().no_time_folders(), 1, "data"),
    ];
    for (files, count, last) in choices {
        let job = Job::new(&kinesis, 1, 0..336).await;
        job.run(job.archive(), files).await;
        assert_eq!((job.objects("data").await.len(), &*folders(&job).await.pop_last().unwrap()), (count, last));
    }
}

#[tokio::test(start_paused = true)]
async fn a_doubled_name_is_refused_before_any_record_is_settled() {
    let archive = Archive::new(Arc::new(InMemory::new()), "");
    let (records, verdicts) = testing::subscription(["1"]).stream(archive.resume("numbers")).await;
    let files = Files::new(JsonLines::plain).partition_by("date", |_| String::new());
    let error = spawn(records, archive, files).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("two folders have the name \"date\""), "{error}");
    assert_ne!(verdicts.get(0), Verdict::Acked);
}

#[tokio::test]
async fn an_old_prefix_keeps_its_names_over_a_split_until_it_is_told_otherwise() {
    let kinesis = Emulator::start();
    let job = Job::new(&kinesis, 1, 0..0).await;
    let files = || {
        let city = |n: &Delivery<u64>| if n.payload().is_multiple_of(2) { "" } else { "München" }.to_owned();
        Files::new(JsonLines::plain).partition_by("city", city).no_time_folders()
    };
    let claim = format!(r#"{{"version":1,"id":"a","stream":"{}","epoch":1,"position":null,"files":[]}}"#, job.stream);
    job.put(&format!("{LOG}/000000000/000000000000.json"), claim).await;
    job.publish(0..10).await;
    kinesis.split(&job.stream, "shardId-000000000000").await;
    job.publish(10..30).await;
    job.run(job.archive(), files()).await;
    let old = ["data/city=", "data/city=M%C3%BCnchen"].map(String::from);
    assert_eq!(folders(&job).await, old.clone().into());

    job.run(job.archive().hive_names(), files()).await;
    job.publish(30..50).await;
    job.run(job.archive(), files()).await;
    let new = ["data/city=München", "data/city=__HIVE_DEFAULT_PARTITION__"].map(String::from);
    assert_eq!(folders(&job).await, old.into_iter().chain(new).collect());
    job.assert_holds(0..50, "renamed").await;
    let version = |entry: Bytes| payload::json::<Value>(&entry).unwrap()["version"].clone();
    assert!(job.objects("_log").await.into_values().map(version).all(|version| version == 1));
}

/// Each item weighs 1 MiB, and `held` counts those of all files.
struct Heavy {
    items: usize,
    held: Arc<AtomicUsize>,
}

impl Encoder<Bytes> for Heavy {
    fn extension(&self) -> &'static str {
        "bin"
    }

    fn add(&mut self, _: &Delivery) -> Result<usize, EncodeError> {
        self.items += 1;
        self.held.fetch_add(1, Relaxed);
        Ok(1 << 20)
    }

    fn finish(self) -> Result<Vec<u8>, EncodeError> {
        self.held.fetch_sub(self.items, Relaxed);
        Ok(Vec::new())
    }
}

#[tokio::test(start_paused = true)]
async fn two_hundred_shards_share_one_bound() {
    for (max_bytes, bound) in [(64, 192), (400, 800)].into_iter().take(scaled(1, 2)) {
        let latency = ThrottleConfig { wait_put_per_call: Duration::from_millis(200), ..ThrottleConfig::default() };
        let archive = Archive::new(Arc::new(ThrottledStore::new(InMemory::new(), latency)), "");
        let (records, verdicts) = testing::subscription(on_shards(200, 2_000)).stream(archive.resume("logs")).await;
        let (stats, held) = (records.stats_handle(), Arc::<AtomicUsize>::default());
        let (mut most_held, mut most_shown) = (0, 0);
        let records = records.inspect(|_| {
            most_held = most_held.max(held.load(Relaxed));
            if most_held == held.load(Relaxed) {
                most_shown = most_shown.max(stats.snapshot().archive_bytes >> 20);
            }
        });
        let of_files = Arc::clone(&held);
        let files = Files::new(move || Heavy { items: 0, held: Arc::clone(&of_files) }).max_bytes(max_bytes << 20);
        archive.write(records, files).await.unwrap();
        let within = bound / 4..=bound;
        assert!(within.contains(&most_held) && within.contains(&most_shown), "{most_held}, {most_shown}");
        assert_eq!((stats.snapshot().archive_bytes, stats.snapshot().max_archive_bytes), (0, bound << 20));
        assert_eq!(verdicts.all(), vec![Verdict::Acked; 2_000]);
    }
}
