//! Services and jobs whose sink refuses batches as overloaded.

use std::{io, sync::Mutex};

use kinesis_stream::{DatabaseSink, MemoryLeaseStore, prelude::*};
use kinesis_stream_support::canned::{ShardLoad, StrayThrottles, TimedStream};
use tokio::time::{Duration, Instant, sleep};

use crate::{database, millis, seconds, service};

type Answer = Result<(), HandlerError>;

/// Connects to shards with these backlogs and rates. The name of the `owner` seeds the jitter.
async fn connect(loads: &[(usize, usize)], owner: &str) -> ConnectedKinesisBroker {
    let shards = loads.iter().map(|&(backlog, per_second)| ShardLoad { backlog, per_second }).collect();
    let throttles = StrayThrottles::Percent(0);
    let stream = TimedStream { shards, record_bytes: 16, keys: 50, round_trip: millis(10), throttles };
    service::broker(stream.start(), MemoryLeaseStore::new()).owner_id(owner).connect().await.unwrap()
}

/// Runs for at most `time` seconds. The `sink` gets the shard, the number of rows, and the elapsed time. Returns the
/// stored rows and the seconds to the end.
#[expect(clippy::future_not_send, reason = "no test spawns it")]
async fn run(
    broker: ConnectedKinesisBroker,
    stream: KinesisStream,
    time: u64,
    sink: impl Fn(usize, usize, Duration) -> Answer,
) -> (usize, u64) {
    let (began, stored) = (Instant::now(), Mutex::new(0));
    let records = broker.subscribe(stream).await.unwrap().close_on(sleep(seconds(time)));
    let write = async |shard: u8, rows: usize| {
        let answer = sink(shard.into(), rows, began.elapsed());
        sleep(millis(20)).await;
        answer.map(|()| *stored.lock().unwrap() += rows)
    };
    let batches = records.batches(100).unwrap();
    batches.process(8, |batch| write(batch.deliveries()[0].payload()[7], batch.len())).await.unwrap();
    broker.shutdown().await.unwrap();
    (stored.into_inner().unwrap(), began.elapsed().as_secs())
}

fn refuse_unless(is_accepted: bool, retry_after: u64) -> Answer {
    if is_accepted { Ok(()) } else { Err(HandlerError::overloaded("429").retry_after(seconds(retry_after))) }
}

/// A token bucket that starts full, and holds the tokens of one second.
struct Bucket {
    per_second: u32,
    /// The time at which the bucket was empty, had it filled steadily since.
    empty_at: Mutex<Option<Duration>>,
}

impl Bucket {
    fn new(per_second: u32) -> Self {
        Self { per_second, empty_at: Mutex::new(None) }
    }

    fn take(&self, tokens: usize, elapsed: Duration) -> bool {
        let mut empty_at = self.empty_at.lock().unwrap();
        let held = empty_at.map_or(seconds(1), |at| elapsed.saturating_sub(at).min(seconds(1)));
        let Some(left) = held.checked_sub(seconds(tokens as u64) / self.per_second) else { return false };
        *empty_at = Some(elapsed.saturating_sub(left));
        true
    }
}

/// A busy shard with a backlog, and a quiet one. Together they yield 960 records in a minute.
const BUSY_AND_QUIET: [(usize, usize); 2] = [(300, 10), (0, 1)];

#[tokio::test(start_paused = true)]
async fn a_busy_shard_catches_up_beside_a_quiet_one_under_a_limit_with_retry_after() {
    let limit = Bucket::new(40);
    let sink = |_, rows, elapsed| refuse_unless(limit.take(rows, elapsed), 1);
    let (stored, _) = run(connect(&BUSY_AND_QUIET, "test").await, service::live(), 60, sink).await;
    assert!(stored > 900, "{stored}");
}

#[tokio::test(start_paused = true)]
async fn a_database_sink_catches_up_with_a_busy_shard_beside_a_quiet_one() {
    let (limit, stored, began) = (&Bucket::new(40), &Mutex::new(0), Instant::now());
    let (broker, sink) =
        (connect(&BUSY_AND_QUIET, "test").await, DatabaseSink::new(database::MemoryDatabase::default()));
    let records = broker.subscribe(sink.resume(service::live())).await.unwrap().close_on(sleep(seconds(90)));
    let insert = async move |_: &mut database::States, rows: &[Delivery]| {
        refuse_unless(limit.take(rows.len(), began.elapsed()), 1).map_err(io::Error::other)?;
        *stored.lock().unwrap() += rows.len();
        Ok(())
    };
    Box::pin(sink.write(records, insert)).await.unwrap();
    let stored = *stored.lock().unwrap();
    // The stream has 1,290 records by then.
    assert!(stored > 1_200, "{stored}");
}

#[tokio::test(start_paused = true)]
async fn a_tenant_whose_limit_counts_refused_calls_gets_on_beside_a_quiet_one() {
    let limit = Bucket::new(40);
    let sink = |shard, rows, elapsed| {
        let fits = shard != 0 || limit.take(rows, elapsed);
        if !fits {
            *limit.empty_at.lock().unwrap() = Some(elapsed);
        }
        refuse_unless(fits, 0)
    };
    let (stored, _) = run(connect(&BUSY_AND_QUIET, "test").await, service::live(), 120, sink).await;
    assert!(stored > 600, "{stored}");
}

#[tokio::test(start_paused = true)]
async fn a_job_that_needs_two_hourly_quotas_ends_after_one_hour() {
    let used = Mutex::new([0; 4]);
    let sink = |_, _, elapsed: Duration| {
        let calls = &mut used.lock().unwrap()[usize::try_from(elapsed.as_secs() / 3_600).unwrap()];
        *calls += 1;
        refuse_unless(*calls <= 10, 60)
    };
    let job = service::job().poll_interval(seconds(10));
    let (stored, time) = run(connect(&[(2_000, 0)], "test").await, job, 10_000, sink).await;
    assert!(stored == 2_000 && time < 3_700, "{stored} in {time} s");
}

#[tokio::test(start_paused = true)]
async fn an_overload_of_ten_seconds_does_not_trip_a_breaker_of_twenty_failures() {
    let failures = Mutex::new(0);
    let sink = |_, _, elapsed: Duration| {
        let mut failures = failures.lock().unwrap();
        // The breaker stays open.
        *failures = if *failures >= 20 || (10..20).contains(&elapsed.as_secs()) { *failures + 1 } else { 0 };
        refuse_unless(*failures == 0, 0)
    };
    let (stored, _) = run(connect(&[(0, 10)], "test").await, service::live(), 40, sink).await;
    assert!(stored > 380, "{stored}");
}

#[tokio::test(start_paused = true)]
async fn two_services_catch_up_under_a_shared_limit_on_calls_with_retry_after() {
    let (limit, began) = (Bucket::new(1), Instant::now());
    let instance = async |owner| {
        let sink = |_, _, _| refuse_unless(limit.take(1, began.elapsed()), 1);
        run(connect(&[(500, 35)], owner).await, service::live().poll_interval(seconds(10)), 300, sink).await.0
    };
    let (first, second) = tokio::join!(Box::pin(instance("o0-0")), Box::pin(instance("o0-1")));
    // The streams have 22,000 records by then, of which 1,000 were the backlog.
    assert!(first + second > 21_000, "{first} and {second}");
}

#[tokio::test(start_paused = true)]
async fn a_shard_uses_its_limit_on_calls_beside_shards_that_are_always_refused() {
    let window = Mutex::new(None);
    let sink = |shard, _, elapsed: Duration| {
        let current = elapsed.as_secs() / 10;
        refuse_unless(shard == 7 && window.lock().unwrap().replace(current) != Some(current), 1)
    };
    let stream = service::live().poll_interval(seconds(10));
    let (stored, _) = run(connect(&[(3_000, 0); 8], "o7-0").await, stream, 270, sink).await;
    assert!(stored >= 2_500, "{stored}");
}

/// Accepts a call if the last accepted call was at least `interval` ago.
fn one_call_per(interval: Duration) -> impl Fn(Duration) -> bool {
    let last = Mutex::new(None);
    move |now| {
        let mut last = last.lock().unwrap();
        let is_accepted = last.is_none_or(|at| now >= at + interval);
        if is_accepted {
            *last = Some(now);
        }
        is_accepted
    }
}

#[tokio::test(start_paused = true)]
async fn a_limit_of_one_call_in_four_seconds_is_used_for_full_batches() {
    let limit = one_call_per(seconds(4));
    let sink = |_, _, elapsed| refuse_unless(limit(elapsed), 1);
    let (stored, time) = run(connect(&[(1_000, 0)], "a").await, service::job(), 300, sink).await;
    assert!(stored == 1_000 && time <= 50, "{stored} records in {time} s");
}

#[tokio::test(start_paused = true)]
async fn a_job_returns_to_the_rate_of_its_limit_after_an_outage() {
    let mut times = Vec::new();
    for owner in ["o0-0", "o1-0", "o2-0", "o3-0", "o4-0", "o5-0"] {
        let limit = one_call_per(millis(200));
        let sink = |_, _, elapsed| refuse_unless(elapsed >= seconds(8) && limit(elapsed), 0);
        let (stored, time) = run(connect(&[(2_500, 0)], owner).await, service::job(), 300, sink).await;
        assert_eq!(stored, 2_500);
        times.push(time);
    }
    assert!(times.iter().all(|time| *time <= 25), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn a_job_returns_to_full_batches_after_its_sink_was_degraded() {
    let mut times = Vec::new();
    for owner in ["o0", "o1", "o2", "o3"] {
        let (degraded, usual) = (Bucket::new(4), Bucket::new(1));
        let sink = |_, rows, elapsed| {
            let fits = if elapsed < seconds(40) { degraded.take(rows, elapsed) } else { usual.take(1, elapsed) };
            if !fits {
                *degraded.empty_at.lock().unwrap() = Some(elapsed);
            }
            refuse_unless(fits, 1)
        };
        let (stored, time) = run(connect(&[(800, 0); 4], owner).await, service::job(), 300, sink).await;
        assert_eq!(stored, 3_200);
        times.push(time);
    }
    // Small calls that last until the pace expires take over 180 s.
    assert!(times.iter().all(|time| *time <= 130), "{times:?}");
}
