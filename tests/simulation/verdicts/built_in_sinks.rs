//! A built-in sink knows its own faults and needs no check. An earlier step that can fail needs one.

use std::{collections::BTreeSet, panic::resume_unwind};

use futures::StreamExt;
use kinesis_stream_seeds::scaled;
use tokio::time::{Instant, sleep};

use super::{Scenes, Table, letters, with_letters};
use crate::{
    DeliveryStreamExt, KinesisError, KinesisStream,
    simulation::{
        model::harness::{Harness, name, reliable, seconds},
        pipelines::steps::{Bucket, Item, Items, Transactions, files, index, items, take_out},
        sinks::database::dead,
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
};

#[derive(Clone, Copy, Debug)]
enum BuiltIn {
    Database,
    Archive,
}

/// A step before the sink, which fails for `a3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Retries,
    Nacks,
    Drops,
    Rejects,
    PanicsInSplit,
}

impl Step {
    fn on(self, items: Items) -> Items {
        let is_bad = |item: &Item| index(item) == 3;
        let split = |name: &String| {
            if name == "a3" {
                resume_unwind(Box::new("a bug"));
            }
            Ok::<_, &str>([name.clone()])
        };
        match self {
            Self::Retries => items.map_retrying(8, look_up).boxed(),
            Self::Nacks => take_out(items, is_bad, Item::nack),
            Self::Drops => take_out(items, is_bad, drop),
            Self::Rejects => take_out(items, is_bad, |item| item.reject("bad")),
            Self::PanicsInSplit => items.split_each(split).boxed(),
        }
    }
}

async fn look_up(item: &Item) -> Result<String, &'static str> {
    sleep(seconds(1)).await;
    if index(item) == 3 { Err("not found") } else { Ok(name(item).to_owned()) }
}

/// Runs a job of ten records. Returns its result, and the numbers of committed records and dead letters.
async fn run_job(sink: BuiltIn, step: Step, stream: KinesisStream) -> (Result<(), KinesisError>, u64, usize) {
    let (harness, table, archive) = (Harness::new(&["a"]), Transactions::default(), Bucket::default().archive());
    harness.kinesis.put("a", 10);
    let stream = match sink {
        BuiltIn::Database => table.resumes(stream),
        BuiltIn::Archive => archive.resume(stream),
    };
    let records = harness.instance("me").subscribe(stream.stop_at_tip().deadline(seconds(600))).await;
    let (stats, rows) = (records.stats_handle(), step.on(items(records)));
    let result = match sink {
        BuiltIn::Database => Box::pin(table.write(rows, |_| Ok(()))).await,
        BuiltIn::Archive => Box::pin(archive.write(rows, files(5))).await,
    };
    (result, stats.snapshot().shards.iter().map(|shard| shard.acked).sum(), letters(&harness))
}

fn with_each_sink<const N: usize>(steps: [Step; N]) -> impl Iterator<Item = (BuiltIn, Step)> {
    [BuiltIn::Database, BuiltIn::Archive].into_iter().flat_map(move |sink| steps.map(|step| (sink, step)))
}

// B3
#[tokio::test(start_paused = true)]
async fn without_a_check_an_earlier_step_that_fails_ends_the_subscription_and_gives_nothing_up() {
    let mut scenes = Scenes::default();
    for scene @ (sink, step) in with_each_sink([Step::Retries, Step::Nacks, Step::Drops]) {
        let (result, rows, letters) = run_job(sink, step, with_letters()).await;
        let is_refused =
            matches!(&result, Err(error @ KinesisError::Invalid { .. }) if error.to_string().contains("sink_check"));
        let most_rows = if step == Step::Retries { 0 } else { 3 };
        scenes.expect((scene, &result, rows), &(is_refused, rows <= most_rows, letters), &(true, true, 0));
    }
    scenes.assert_all_right();
}

// B3
#[tokio::test(start_paused = true)]
async fn an_earlier_step_gives_its_bad_record_up_if_it_has_a_check_or_cannot_be_down() {
    let mut scenes = Scenes::default();
    for scene @ (sink, step) in
        with_each_sink([Step::Retries, Step::Nacks, Step::Drops, Step::Rejects, Step::PanicsInSplit])
    {
        let needs_check = !matches!(step, Step::Rejects | Step::PanicsInSplit);
        let stream = if needs_check { Table::new().stream() } else { with_letters() };
        let (result, rows, letters) = run_job(sink, step, stream).await;
        scenes.expect((scene, &result), &(result.is_ok(), rows, letters), &(true, 9, 1));
    }
    scenes.assert_all_right();
}

/// Runs a job of ten records into a database. Returns its result, the number of rows, and the dead letters.
async fn insert_with(
    stream: KinesisStream,
    fault: impl Fn(usize) -> Option<FaultKind> + Sync,
) -> (Result<(), KinesisError>, usize, BTreeSet<String>) {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 10);
    let insert = |row: &Item| -> Result<(), DatabaseFailure> {
        fault(index(row)).map_or(Ok(()), |fault| Err(fault.with_reason("failed")))
    };
    let records = harness.instance("me").subscribe(table.resumes(stream.stop_at_tip().deadline(seconds(900)))).await;
    let result = Box::pin(table.write(items(records), insert)).await;
    (result, table.rows().len(), dead(&harness))
}

// B3, Z6
#[tokio::test(start_paused = true)]
async fn without_a_check_a_database_outlasts_its_outage_and_gives_a_bad_row_up_at_any_place() {
    let outage = seconds(scaled(40, 100));
    let mut scenes = Scenes::default();
    for scene @ (kind, bad) in
        [FaultKind::BadRow, FaultKind::Unknown].into_iter().flat_map(|it| [(it, 0), (it, 5), (it, 9)])
    {
        let start = Instant::now();
        let fault = |row| if start.elapsed() < outage { Some(FaultKind::Outage) } else { (row == bad).then_some(kind) };
        let (result, rows, letters) = insert_with(with_letters(), fault).await;
        scenes.expect(scene, &(result.is_ok(), rows, letters), &(true, 9, [format!("a{bad}")].into()));
    }
    scenes.assert_all_right();
}

// B3, Z6
#[tokio::test(start_paused = true)]
async fn an_unknown_fault_of_every_row_is_an_outage_unless_a_check_passes() {
    let (result, rows, letters) = insert_with(with_letters(), |_| Some(FaultKind::Unknown)).await;
    assert!(matches!(result, Err(KinesisError::Lasting { .. })), "{result:?}");
    assert_eq!((rows, letters.len()), (0, 0));

    let (result, rows, letters) = insert_with(Table::new().stream(), |_| Some(FaultKind::Unknown)).await;
    assert!(result.unwrap_err().to_string().contains("no record has succeeded"));
    assert_eq!((rows, letters.len()), (0, 10));

    let (start, stream) = (Instant::now(), Table::new().down_during(0, scaled(140, 300)).stream());
    let fault = |_| (start.elapsed() < seconds(scaled(140, 300))).then_some(FaultKind::Unknown);
    let (result, rows, letters) = insert_with(stream, fault).await;
    assert_eq!((result.is_ok(), rows, letters.len()), (true, 10, 0), "{result:?}");
}

// B3, Z6
#[tokio::test(start_paused = true)]
async fn without_a_check_an_unknown_fault_gives_up_no_record_that_has_none_behind_it() {
    for stream in [with_letters(), reliable().max_attempts(5)] {
        let (harness, table, start) = (Harness::new(&["a", "b"]), Transactions::default(), Instant::now());
        for shard in ["a", "b"] {
            harness.kinesis.put(shard, 1);
        }
        let insert = |_: &Item| -> Result<(), DatabaseFailure> {
            if start.elapsed() < seconds(60) { Err(FaultKind::Unknown.with_reason("no lookup")) } else { Ok(()) }
        };
        let records = harness.instance("me").subscribe(table.resumes(stream.stop_at_tip())).await;
        Box::pin(table.write(items(records), insert)).await.unwrap();
        assert_eq!((table.rows().len(), letters(&harness)), (2, 0));
    }
}
