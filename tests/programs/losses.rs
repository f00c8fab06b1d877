//! Jobs whose position has expired, and programs whose leases may be in memory.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use kinesis_stream::{DatabaseSink, MemoryLeaseStore, prelude::*};
use tokio::time::sleep;

use self::End::{Done, Lost};
use crate::{
    database::{MemoryDatabase, States},
    retention::{
        ARN, DAY, HOUR,
        OnExpired::{Continues, Refuses, Sticks},
        Shard, every,
    },
    seconds,
    service::{self, live},
    wrapper::Wrapper,
};

fn job() -> KinesisStream {
    service::job().yield_handled_errors()
}

#[derive(Debug, PartialEq)]
enum End {
    Done,
    Lost,
    Invalid,
    Incomplete,
}

fn end(result: Result<(), KinesisError>) -> End {
    match result {
        Ok(()) => Done,
        Err(KinesisError::CheckpointLost { .. }) => Lost,
        Err(KinesisError::Invalid { .. }) => End::Invalid,
        Err(KinesisError::Incomplete { .. }) => End::Incomplete,
        Err(error) => panic!("{error}"),
    }
}

/// Runs a job at this time, or now if that has passed.
async fn run(shard: &Shard, at: u64, program: impl AsyncFnOnce(Subscription) -> Result<(), KinesisError>) -> End {
    let broker = shard.connect(at, shard.leases.clone()).await;
    let result = program(broker.subscribe(job()).await.unwrap()).await;
    end(result.and(broker.shutdown().await.map(drop)))
}

async fn ack_all(records: impl Stream<Item = Result<Delivery, KinesisError>>) -> Result<(), KinesisError> {
    records.map_ok(Delivery::ack).try_collect().await
}

/// A shard with a record a minute, of which 60 have expired unread.
async fn late() -> Shard {
    let shard = Shard::new(Continues, every(60));
    run(&shard, HOUR, ack_all).await;
    sleep(seconds(25 * HOUR)).await;
    shard
}

/// Runs a database sink. Returns its end and the number of its rows.
async fn write(broker: ConnectedKinesisBroker, database: &MemoryDatabase, stream: KinesisStream) -> (End, usize) {
    let sink = DatabaseSink::new(database.clone());
    let written = AtomicUsize::new(0);
    let insert = async |_: &mut States, rows: &[Delivery]| {
        written.fetch_add(rows.len(), Relaxed);
        io::Result::Ok(())
    };
    let result = Box::pin(async { sink.write(broker.subscribe(sink.resume(stream)).await?, insert).await }).await;
    (end(result.and(broker.shutdown().await.map(drop))), written.into_inner())
}

#[tokio::test(start_paused = true)]
async fn a_punctual_daily_sink_ends_well_if_its_leases_say_when_it_last_ran() {
    let shard = Shard::new(Continues, every(300));
    let database = MemoryDatabase::default();
    for (day, rows) in [(0, 12), (1, 288), (2, 288)] {
        let broker = shard.connect(HOUR + day * DAY, shard.leases.clone()).await;
        assert_eq!(write(broker, &database, job()).await, (Done, rows));
    }
}

// The sink's position has no time, so the second and the third run see the same.
#[tokio::test(start_paused = true)]
async fn a_daily_sink_with_leases_in_memory_writes_its_rows_and_fails_as_after_a_missed_night() {
    let shard = Shard::new(Continues, every(300));
    let database = MemoryDatabase::default();
    for (day, expected) in [(0, (Done, 12)), (1, (Lost, 288)), (3, (Lost, 288))] {
        let broker = shard.connect(HOUR + day * DAY, MemoryLeaseStore::new()).await;
        assert_eq!(write(broker, &database, job()).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_that_leads_nowhere_delays_only_one_run() {
    for on_expired in [Sticks, Refuses] {
        let shard = Shard::new(on_expired, 0..10);
        let mut slow_runs = 0;
        for at in (0..8).map(|number| HOUR + number * DAY / 2) {
            run(&shard, at, async |records| ack_all(records.tolerant_with(|_| ())).await).await;
            slow_runs += usize::from(shard.now() > at);
        }
        assert_eq!((slow_runs, run(&shard, HOUR + 4 * DAY, ack_all).await), (1, Done), "{on_expired:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tolerant_with_hears_of_a_loss_although_the_job_ends_early() {
    let mut losses = 0;
    run(&late().await, 0, async |records| ack_all(records.tolerant_with(|_| losses += 1).take(1_000)).await).await;
    assert_eq!(losses, 1);
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_get_what_a_job_has_acknowledged_before_its_loss() {
    let shard = late().await;
    for expected in [(Lost, 1_440), (Done, 0)] {
        let mut acked = 0;
        let end = run(&shard, 0, async |records| ack_all(records.inspect_ok(|_| acked += 1)).await).await;
        assert_eq!((end, acked), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_that_holds_its_records_or_ends_early_gets_its_loss_from_shutdown() {
    let holds = async |records: Subscription| commit_all(records.try_collect::<Vec<_>>().await?).await.map(drop);
    assert_eq!(run(&late().await, 0, holds).await, Lost);
    assert_eq!(run(&late().await, 0, async |records| ack_all(records.take(1_000)).await).await, Lost);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_is_late_by_less_than_the_usual_gap_gets_no_error_for_a_burst_in_it() {
    let shard = Shard::new(Continues, every(900).chain([HOUR + 60; 1_000]));
    run(&shard, HOUR, ack_all).await;
    assert_eq!(run(&shard, 25 * HOUR + 300, ack_all).await, Done);
}

#[tokio::test(start_paused = true)]
async fn the_refused_position_of_a_sink_with_leases_in_memory_is_reported_with_the_next_record() {
    let shard = Shard::new(Refuses, every(60).take(600).chain([5 * DAY]));
    let database = MemoryDatabase::default();
    for (day, expected) in [(0, Done), (4, Done), (5, Lost)] {
        let broker = shard.connect(HOUR + day * DAY, MemoryLeaseStore::new()).await;
        assert_eq!(write(broker, &database, job()).await.0, expected, "day {day}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_may_fail_for_a_spelling_of_the_stream_that_the_program_never_used() {
    let broker = Shard::new(Continues, every(60)).connect(HOUR, MemoryLeaseStore::new()).await;
    assert_eq!(write(broker, &MemoryDatabase::only_for("quakes"), job()).await, (Done, 60));
}

#[tokio::test(start_paused = true)]
async fn a_sink_refuses_a_switch_to_the_arn_despite_a_transient_error() {
    let shard = Shard::new(Continues, every(60));
    let database = MemoryDatabase::default();
    let by_arn = KinesisStream::reliable(ARN).stop_at_tip().yield_handled_errors();
    for (stream, expected) in [(job(), Done), (by_arn, End::Invalid)] {
        assert_eq!(write(shard.connect(HOUR, MemoryLeaseStore::new()).await, &database, stream).await.0, expected);
        *database.fails_once_for.lock().unwrap() = Some("quakes");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_sink_gets_its_loss_if_a_wrapper_has_kept_the_leases() {
    let shard = Shard::new(Continues, every(900));
    let database = MemoryDatabase::default();
    for (at, expected) in [(HOUR, Done), (4 * DAY, Lost)] {
        assert_eq!(
            write(shard.connect(at, Wrapper::new(shard.leases.clone())).await, &database, job()).await.0,
            expected
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_relay_on_a_wrapper_leaves_nothing_to_a_next_start() {
    let broker = Shard::new(Continues, every(60)).connect(HOUR, Wrapper::new(MemoryLeaseStore::new())).await;
    let records = broker.subscribe(live()).await.unwrap().close_on(sleep(seconds(5)));
    let outgoing = records.map_ok(|record| (Outgoing::new("key", "data"), Acker::from(record)));
    let result = outgoing.forward(broker.publisher().sink("down").unwrap().sink_err_into()).await;
    assert!(result.is_err());
}
