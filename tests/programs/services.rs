//! Services under steady traffic, whose lag has to shrink, and the repeats of their deploys.

use std::{cell::Cell, collections::BTreeSet, io, slice, sync::Mutex};

use anyhow::ensure;
use aws_smithy_runtime_api::client::http::SharedHttpClient;
use kinesis_stream::{AckSet, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::{
    canned::{ShardLoad, StrayThrottles, TimedStream},
    scaled,
};
use tokio::time::{Instant, sleep};

use self::Step::{Chunks, Handle, InKeyOrder, Process, Sets};
use crate::{
    millis, seconds,
    service::{self, sink_down, working_sink},
};

#[derive(Clone, Copy, Debug)]
enum Step {
    Process,
    Handle,
    InKeyOrder,
    Chunks,
    Sets,
}

/// One shard, and what outlasts a deploy.
struct World {
    load: ShardLoad,
    client: SharedHttpClient,
    leases: MemoryLeaseStore,
    began: Instant,
    stored: Mutex<Vec<u64>>,
}

impl World {
    fn new(backlog: usize, per_second: usize) -> Self {
        let (load, throttles) = (ShardLoad { backlog, per_second }, StrayThrottles::Percent(0));
        let stream = TimedStream { shards: vec![load], record_bytes: 16, keys: 50, round_trip: millis(10), throttles };
        let leases = MemoryLeaseStore::new();
        Self { load, client: stream.start(), leases, began: Instant::now(), stored: Mutex::default() }
    }

    /// Runs for so many seconds. The `sink` gets the numbers of the records in a call, and the age of the world.
    #[expect(clippy::future_not_send, reason = "no test spawns it")]
    async fn run(&self, step: Step, stream: KinesisStream, time: u64, sink: impl Fn(&[u64], u64) -> Answer) {
        let broker = service::broker(self.client.clone(), self.leases.clone()).connect().await.unwrap();
        let records = broker.subscribe(stream).await.unwrap().close_on(sleep(seconds(time)));
        let store = async |numbers: Vec<u64>| {
            let answer = sink(&numbers, self.began.elapsed().as_secs());
            sleep(millis(20)).await;
            answer.map(|()| self.stored.lock().unwrap().extend(numbers))
        };
        let number = |row: &Delivery| u64::from_be_bytes(row.payload()[8..16].try_into().unwrap());
        let write = |rows: &[Delivery]| store(rows.iter().map(number).collect());
        let write_one = |row: &Delivery| write(slice::from_ref(row));
        let write_chunk = async |rows: Vec<Delivery>| {
            match (write(&rows).await, step) {
                (Ok(()), _) => Batch::from_iter(rows).ack(),
                (Err(_), Sets) => AckSet::from_iter(rows).nack(),
                (Err(_), _) => Batch::from_iter(rows).nack(),
            }
            Ok(())
        };
        let run = match step {
            Process => records.batches(500).unwrap().process(4, |batch| write(batch.deliveries())).boxed_local(),
            Handle => records.handle(32, write_one).boxed_local(),
            InKeyOrder => records.handle(32, write_one).in_key_order().boxed_local(),
            Chunks | Sets => records.try_chunks_timeout(50, seconds(1)).try_for_each(write_chunk).boxed_local(),
        };
        // The only record of a job may be a bad leftover.
        let result = run.await.and(broker.shutdown().await.map(drop));
        assert!(matches!(result, Ok(()) | Err(KinesisError::NothingSucceeded { .. })), "{result:?}");
    }

    /// Asserts that at most so many records are still missing, and so many were stored again.
    #[track_caller]
    fn assert_lag(&self, most: usize, most_repeats: usize) {
        let age = usize::try_from(self.began.elapsed().as_secs()).unwrap() + 1;
        let stored = self.stored.lock().unwrap();
        let distinct = stored.iter().collect::<BTreeSet<_>>().len();
        let (lag, repeats) = (self.load.backlog + self.load.per_second * age - distinct, stored.len() - distinct);
        assert!(lag <= most && repeats <= most_repeats, "{lag} behind, {repeats} repeats");
    }
}

type Answer = anyhow::Result<()>;

fn remembering() -> KinesisStream {
    let stream = service::live().remember_acks().max_attempts(5).sink_check(working_sink);
    stream.dead_letter_with(|_| future::ok::<_, io::Error>(()))
}

fn fail_if(fails: bool, error: impl Into<anyhow::Error>) -> Answer {
    if fails { Err(error.into()) } else { Ok(()) }
}

fn poison(numbers: &[u64], _: u64) -> Answer {
    ensure!(!numbers.contains(&7), "400");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_service_catches_up_under_a_limit_on_requests_whose_retry_after_is_too_short() {
    let (world, window) = (World::new(0, 20), Cell::new(None));
    let sink = |_: &[u64], second: u64| {
        let is_used = window.replace(Some(second / 10)) == Some(second / 10);
        fail_if(is_used, HandlerError::overloaded("429").retry_after(seconds(1)))
    };
    world.run(Process, service::live(), 240, sink).await;
    world.assert_lag(1_500, 0);
}

#[tokio::test(start_paused = true)]
async fn a_service_catches_up_between_short_outages() {
    for step in [Process, Chunks, Sets].into_iter().step_by(scaled(2, 1)) {
        let world = World::new(300, 3);
        let sink = |_: &[u64], second| fail_if(second % 40 < 5, HandlerError::unavailable("503"));
        world.run(step, service::live(), 120, sink).await;
        world.assert_lag(10, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_outage_can_swap_the_halves_of_an_unordered_batch() {
    let (world, calls) = (World::new(100, 0), Cell::new(0));
    let sink = |_: &[u64], second| {
        fail_if(calls.replace(calls.get() + 1) < 2 && second == 0, HandlerError::unavailable("503"))
    };
    world.run(Process, service::job(), 60, sink).await;
    world.assert_lag(0, 0);
    assert!(!world.stored.lock().unwrap().is_sorted());
}

#[tokio::test(start_paused = true)]
async fn a_service_in_key_order_catches_up_without_repeats_if_a_deploy_meets_an_outage() {
    let world = World::new(500, 10);
    let outage = |_: &[u64], second| fail_if(second < 35, io::Error::other("503"));
    world.run(InKeyOrder, remembering(), 5, poison).await;
    world.run(InKeyOrder, remembering().sink_check(sink_down(world.began, 0..35)), 120, outage).await;
    world.assert_lag(30, 0);
}

#[tokio::test(start_paused = true)]
async fn a_service_catches_up_after_its_dead_letters_were_denied() {
    let world = World::new(300, 3);
    let denied = remembering().dead_letter_with(|_| future::err::<(), _>(io::Error::other("denied")));
    world.run(Handle, denied, 30, poison).await;
    world.run(Handle, remembering(), 120, poison).await;
    world.assert_lag(10, 400);
}

#[tokio::test(start_paused = true)]
async fn a_leftover_that_fails_on_a_quiet_shard_repeats_nothing() {
    let world = World::new(300, 0);
    world.run(Handle, remembering(), 5, poison).await;
    world.run(Handle, remembering(), 180, poison).await;
    world.assert_lag(1, 0);
}

#[tokio::test(start_paused = true)]
async fn a_leftover_that_panics_in_a_job_repeats_nothing() {
    let world = World::new(300, 0);
    world.run(Handle, remembering(), 5, poison).await;
    world.run(Handle, remembering().stop_at_tip(), 60, |rows, at| poison(rows, at).map_err(|_| panic!("a bug"))).await;
    world.assert_lag(1, 0);
}
