//! Real processes under supervisors, with records that end them (A18). Each process is this test binary.

use std::{
    collections::BTreeSet,
    env, fs,
    fs::OpenOptions,
    io::{self, Write},
    ops::Range,
    path::Path,
    process::{self, Stdio},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use anyhow::{Context, ensure};
use futures::future::{join_all, ready};
use kinesis_stream::{
    DeadLetter, DynamoDbLeaseStore,
    archive::{Archive, Files, JsonLines, object_store::local::LocalFileSystem},
    prelude::*,
};
use kinesis_stream_testing::{DynamoDb, Emulator};
use tokio::{
    process::Command,
    select,
    time::{Duration, sleep, timeout},
};
use walkdir::WalkDir;

use crate::{process::Folder, troubles::aggregate};

const STARTS_PER_RECORD: usize = 15;

fn append(file: &str, line: &str) -> io::Result<()> {
    OpenOptions::new().create(true).append(true).open(file)?.write_all(format!("{line}\n").as_bytes())
}

fn id_of(payload: &[u8]) -> i64 {
    serde_json::from_slice::<serde_json::Value>(payload).unwrap()["place"].as_str().unwrap().parse().unwrap()
}

/// The program: a lookup that fails or aborts for some records, and a file or an archive as its sink.
#[tokio::test]
#[ignore = "the supervisors run it"]
async fn program() -> anyhow::Result<()> {
    let Ok(table) = env::var("CRASH_LOOP_TABLE") else { return Ok(()) };
    let (fails, aborts) = (env::var("CRASH_LOOP_FAILS")?, env::var("CRASH_LOOP_ABORTS")?);
    let look_up = |record: Delivery| {
        let id = id_of(record.payload());
        let is_in = |ids: &str| ids.split(' ').any(|listed| listed == id.to_string());
        if is_in(&aborts) {
            process::abort();
        }
        ready((!is_in(&fails)).then(|| record.map(|_| id)).context("the lookup failed"))
    };
    let leases = DynamoDbLeaseStore::new("leases")?.endpoint(table).test_credentials();
    let broker = KinesisBroker::new().endpoint(env::var("AWS_ENDPOINT_URL")?).test_credentials();
    let broker = broker.consumer("test").lease_store(leases).connect().await?;
    let quakes = KinesisStream::reliable("quakes")
        .renew_interval(Duration::from_millis(500))
        .lease_ttl(Duration::from_millis(1_500))
        .sink_check(|| ready(fs::metadata(".")))
        .dead_letter_with(|letter: DeadLetter| ready(append("letters", &id_of(letter.record().payload()).to_string())));
    if Path::new("archive").exists() {
        let archive = Archive::new(Arc::new(LocalFileSystem::new_with_prefix("archive")?), "");
        let found = broker.subscribe(archive.resume(quakes)).await?.err_into().map_ok(look_up).try_buffered(8);
        return archive.write(found, Files::new(JsonLines::plain).max_wait(Duration::from_secs(1))).await;
    }
    let found = broker.subscribe(quakes).await?.err_into().map_ok(look_up).try_buffer_unordered(8);
    let write = async |chunk: Vec<Delivery<i64>>| {
        chunk.iter().try_for_each(|row| append("rows", &row.payload().to_string()))?;
        chunk.into_iter().for_each(Delivery::ack);
        Ok(())
    };
    found.try_chunks_timeout(50, Duration::from_millis(200)).try_for_each_chunk(write).await
}

/// Returns the numbers in all files at or below `path`, sorted.
fn numbers(path: &Path) -> Vec<i64> {
    // An object that is being written has a `#` in its name.
    let files =
        WalkDir::new(path).into_iter().flatten().filter(|file| !file.file_name().to_string_lossy().contains('#'));
    let texts: Vec<_> = files.filter_map(|file| fs::read_to_string(file.path()).ok()).collect();
    let mut numbers: Vec<i64> = texts.iter().flat_map(|text| text.lines()).map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

async fn put(kinesis: &Emulator, shard: &str, ids: Range<i64>) {
    for first in ids.step_by(10) {
        kinesis.put_to_shard("quakes", shard, "key", aggregate(first..first + 10)).await;
    }
}

/// Runs `instances` supervisors on 300 aggregated records, of which the last 200 follow a split.
async fn get_past(instances: usize, is_exactly_once: bool, fails: &[i64], aborts: &[i64]) -> anyhow::Result<()> {
    let (kinesis, table, folder) = (Emulator::start(), DynamoDb::start(), Folder::new());
    kinesis.create_stream("quakes", 1).await;
    table.create_table("leases", "leaseKey").await;
    put(&kinesis, "shardId-000000000000", 0..100).await;
    let [left, right] = kinesis.split("quakes", "shardId-000000000000").await;
    put(&kinesis, &left, 100..200).await;
    put(&kinesis, &right, 200..300).await;
    if is_exactly_once {
        fs::create_dir(folder.0.join("archive"))?;
    }
    let list = |ids: &[i64]| ids.iter().map(i64::to_string).collect::<Vec<_>>().join(" ");
    let starts = AtomicUsize::new(0);
    let supervise = async |_| loop {
        starts.fetch_add(1, Relaxed);
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", "crash_loops::program", "--ignored"]).env_clear().current_dir(&folder.0);
        command.env("AWS_ENDPOINT_URL", kinesis.endpoint()).env("CRASH_LOOP_TABLE", table.endpoint());
        command.env("CRASH_LOOP_FAILS", list(fails)).env("CRASH_LOOP_ABORTS", list(aborts));
        command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).status().await.unwrap();
    };
    let rows = || numbers(&folder.0.join(if is_exactly_once { "archive/data" } else { "rows" }));
    let letters = || BTreeSet::from_iter(numbers(&folder.0.join("letters")));
    let finished = async {
        while BTreeSet::from_iter(rows()).union(&letters()).count() < 300 {
            sleep(Duration::from_millis(200)).await;
        }
    };
    select! {
        _ = join_all((0..instances).map(supervise)) => {}
        _ = timeout(Duration::from_mins(6), finished) => {}
    }
    let (poison, mut rows, starts) = (BTreeSet::from_iter([fails, aborts].concat()), rows(), starts.load(Relaxed));
    println!("{instances} instances, {poison:?}, exactly once: {is_exactly_once}: {starts} starts");
    ensure!(letters() == poison, "{:?} are dead letters", letters());
    if !is_exactly_once {
        rows.dedup();
    }
    ensure!(rows.into_iter().eq((0..300).filter(|id| !poison.contains(id))));
    ensure!(starts < instances + STARTS_PER_RECORD * poison.len());
    Ok(())
}

// A18
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes; .ci/run short-examples runs it"]
async fn supervised_processes_get_past_the_records_that_end_them() {
    let results = join_all(vec![
        get_past(1, false, &[55], &[]),
        get_past(1, false, &[], &[55]),
        get_past(3, false, &[55, 56], &[155]),
        get_past(3, true, &[255], &[55, 56]),
    ]);
    results.await.into_iter().for_each(Result::unwrap);
}
