//! Periodic jobs over a retention of a day. This file may use only what the last release has.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use kinesis_stream::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::time::{Duration, timeout};

use crate::{
    play,
    retention::{DAY, HOUR, OnExpired, Shard, every},
    service::START,
};

/// When the first run begins.
const FIRST_RUN: u64 = 7 * HOUR;

/// All times are in seconds.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    record_every: u64,
    run_every: u64,
    runs: u64,
    /// A fixed `stop_at`, instead of the tip.
    stop: Option<u64>,
}

/// All but `Handle` end at their first error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pipeline {
    ForEach,
    Chunks,
    Process,
    Handle,
}

/// The sums over all runs of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// The different records that were written.
    records: usize,
    /// The losses that the statistics have counted, each of which fires an alert.
    alarms: u64,
    failed_runs: u64,
}

/// By the name of the job.
pub(crate) type JobOutcomes = BTreeMap<String, Totals>;

/// Each job with its name, and the totals that are right.
fn jobs() -> impl Iterator<Item = (String, Schedule, Pipeline, Totals)> {
    let daily = Schedule { record_every: HOUR, run_every: DAY, runs: 11, stop: None };
    let busy = Schedule { record_every: 60, runs: 2, ..daily };
    // The name, the schedule, the records and the alarms.
    let table = [
        ("a daily job", daily, 247, 0),
        ("a daily job that is some seconds late", Schedule { run_every: DAY + 20, ..daily }, 247, 0),
        ("a job that runs twice a day", Schedule { run_every: DAY / 2, ..daily }, 127, 0),
        ("a job that runs every other day", Schedule { run_every: 2 * DAY, runs: 3, ..daily }, 55, 2),
        ("a daily job on a record a minute", busy, 420 + 1_440, 0),
        ("a job that is two minutes late", Schedule { run_every: DAY + 120, ..busy }, 420 + 1_440, 1),
        ("a finished backfill", Schedule { run_every: 30 * HOUR, runs: 3, stop: Some(HOUR), ..busy }, 60, 0),
    ];
    table.into_iter().flat_map(|(name, schedule, records, alarms)| {
        [Pipeline::ForEach, Pipeline::Chunks, Pipeline::Process, Pipeline::Handle].map(|pipeline| {
            let failed_runs = if pipeline == Pipeline::Handle { 0 } else { alarms };
            (format!("{name}, with {pipeline:?}"), schedule, pipeline, Totals { records, alarms, failed_runs })
        })
    })
}

pub(crate) fn play_all() -> JobOutcomes {
    jobs().map(|(name, schedule, pipeline, _)| (name, play::runtime().block_on(play(schedule, pipeline)))).collect()
}

/// The jobs whose totals are wrong, or that write fewer records than on the release.
pub(crate) fn failures(release: &JobOutcomes, today: &JobOutcomes) -> Vec<String> {
    let mut failures = Vec::new();
    for (name, _, _, right) in jobs() {
        let release = release[&name];
        let today = today[&name];
        if today != right || today.records < release.records {
            failures.push(format!("{name}\n  right: {right:?}\n  release: {release:?}\n  today: {today:?}"));
        }
    }
    failures
}

async fn play(schedule: Schedule, pipeline: Pipeline) -> Totals {
    let shard = Shard::new(OnExpired::Continues, every(schedule.record_every));
    let stream = KinesisStream::new("quakes").initial_position(KinesisPosition::horizon());
    let stream = match schedule.stop {
        Some(stop) => stream.stop_at(KinesisPosition::timestamp(((START + stop) * 1_000).try_into().unwrap())),
        None => stream.stop_at_tip(),
    };
    let written = Mutex::new(BTreeSet::new());
    let write = |record: &Delivery| _ = written.lock().unwrap().insert(record.sequence_number().to_string());
    let mut totals = Totals::default();
    for number in 0..schedule.runs {
        let broker = shard.connect(FIRST_RUN + number * schedule.run_every, shard.leases.clone()).await;
        let records = broker.subscribe(stream.clone()).await.unwrap();
        let stats = records.stats_handle();
        let result = timeout(Duration::from_mins(10), Box::pin(run(records, pipeline, &write))).await;
        totals.failed_runs += u64::from(result.expect("the job ends").is_err());
        totals.alarms += stats.snapshot().errors.loss;
        broker.shutdown().await;
    }
    totals.records = written.into_inner().unwrap().len();
    totals
}

async fn run(
    records: Subscription,
    pipeline: Pipeline,
    write: &(impl Fn(&Delivery) + Sync),
) -> Result<(), KinesisError> {
    match pipeline {
        Pipeline::ForEach => {
            let settle = |record: Delivery| {
                write(&record);
                record.ack();
                future::ok(())
            };
            records.try_for_each_concurrent(8, settle).await
        }
        Pipeline::Chunks => {
            let commit = async |rows: Vec<Delivery>| {
                rows.iter().for_each(write);
                commit_all(rows).await.map(drop)
            };
            records.try_chunks_timeout(500, Duration::from_secs(10)).try_for_each(commit).await
        }
        Pipeline::Process => {
            let process = records.batches(500)?.process(4, |batch| {
                batch.deliveries().iter().for_each(write);
                future::ok::<_, KinesisError>(())
            });
            process.await
        }
        Pipeline::Handle => {
            let handle = records.handle(8, async |record: &Delivery| {
                write(record);
                Ok::<_, KinesisError>(())
            });
            handle.await
        }
    }
}
