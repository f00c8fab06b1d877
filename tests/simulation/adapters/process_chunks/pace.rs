//! What the good rows get while other rows fail, or while the sink limits the size of a call (B17).

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    sync::Arc,
};

use futures::FutureExt;
use kinesis_stream_seeds::{Rng, sampled, scaled};
use tokio::time::{Duration, Instant, sleep};

use super::{Answer, dead_letters, subscribe};
use crate::{
    Batch, BatchFailures, DeliveryStreamExt, HandlerError, TryChunkStreamExt,
    simulation::{
        model::harness::{Harness, millis, reliable, seconds, works},
        pipelines::steps::{Item, index, items, look_up},
        sinks::database::during,
    },
};

const SHARD_NAMES: &str = "abcdefghijklmnop";

/// The README's pipeline on a stream with steady traffic.
#[derive(Clone, Copy, Debug)]
struct Load {
    shards: usize,
    /// The records that wait at the start, and that arrive in a second, in all shards together.
    backlog: usize,
    per_second: usize,
    seconds: usize,
    chunk_size: usize,
    /// A call takes this long, and a further millisecond for every `rows_per_milli` rows.
    call_millis: u64,
    rows_per_milli: usize,
    is_resequenced: bool,
    ends_in_process: bool,
    max_attempts: u32,
}

const README: Load = Load {
    shards: 4,
    backlog: 0,
    per_second: 320,
    seconds: 300,
    chunk_size: 500,
    call_millis: 40,
    rows_per_milli: usize::MAX,
    is_resequenced: false,
    ends_in_process: false,
    max_attempts: 5,
};

struct Measured {
    /// The lateness of each good row, sorted. A row that was never written counts until the end of the run.
    lateness: Vec<Duration>,
    written: usize,
    /// The rows that were passed to the handler, in all calls together.
    sent: usize,
    dead_letters: Vec<String>,
}

impl Measured {
    fn median_lateness(&self) -> Duration {
        self.lateness[self.lateness.len() / 2]
    }
}

fn shard_of(row: &Item) -> usize {
    SHARD_NAMES.find(row.shard().as_str()).unwrap()
}

impl Load {
    /// Runs the pipeline. `answer` decides each call, and `is_bad` gets the shard and the index of a row.
    #[expect(clippy::future_not_send, reason = "the test runs on one thread")]
    async fn run(self, is_bad: impl Fn(usize, usize) -> bool, answer: impl Fn(&Batch<String>) -> Answer) -> Measured {
        let names: Vec<_> = (0..self.shards).map(|shard| &SHARD_NAMES[shard..=shard]).collect();
        let harness = Harness::new(&names);
        let (put_at, written_at) = (RefCell::new(Vec::new()), RefCell::new(vec![Vec::new(); self.shards]));
        let put = |rows: usize| {
            for shard in &names {
                harness.kinesis.put(shard, rows);
            }
            put_at.borrow_mut().extend(vec![Instant::now(); rows]);
            written_at.borrow_mut().iter_mut().for_each(|shard| shard.extend(vec![None; rows]));
        };
        put(self.backlog / self.shards);
        let sent = Cell::new(0);
        let write = async |rows: Arc<Batch<String>>| {
            assert!(rows.len() <= self.chunk_size);
            sent.update(|sent| sent + rows.len());
            sleep(millis(self.call_millis + (rows.len() / self.rows_per_milli) as u64)).await;
            let accepted = match answer(&rows) {
                Answer::Write => rows.len(),
                Answer::WriteFirst(accepted) => accepted.min(rows.len()),
                Answer::Fail(error) => return Err(error),
                Answer::Hang => std::future::pending().await,
            };
            for row in rows.iter().take(accepted).filter(|row| !row.is_probe()) {
                let earlier = written_at.borrow_mut()[shard_of(row)][index(row)].replace(Instant::now());
                assert_eq!(earlier, None, "{} is written twice", row.payload());
            }
            let mut failures = BatchFailures::none();
            (accepted..rows.len()).for_each(|row| failures.overloaded(row, "too many rows"));
            Ok(failures)
        };
        let stream = reliable().dead_letter("dead").sink_check(works).max_attempts(self.max_attempts);
        let stream = stream.max_in_flight(10_000.max(2 * self.chunk_size));
        let mut rows = look_up(items(subscribe(&harness, stream).await), 64, |_| Duration::ZERO);
        if self.is_resequenced {
            rows = Box::pin(rows.resequence());
        }
        let pipeline = if self.ends_in_process {
            rows.batches(self.chunk_size).unwrap().process(1, &write).boxed_local()
        } else {
            rows.try_chunks_timeout(self.chunk_size, millis(50))
                .process_chunks(&write)
                .timeout(seconds(30))
                .boxed_local()
        };
        let traffic = async {
            for _ in 0..self.seconds * 4 {
                put(self.per_second / 4 / self.shards);
                sleep(millis(250)).await;
            }
        };
        during(pipeline, traffic).await;
        let (mut lateness, mut written) = (Vec::new(), 0);
        for (shard, rows) in written_at.take().into_iter().enumerate() {
            for (index, at) in rows.into_iter().enumerate().filter(|(index, _)| !is_bad(shard, *index)) {
                written += usize::from(at.is_some());
                lateness.push(at.unwrap_or_else(Instant::now) - put_at.borrow()[index]);
            }
        }
        lateness.sort();
        let dead_letters = dead_letters(&harness);
        for name in &dead_letters {
            let shard = SHARD_NAMES.find(&name[..1]).unwrap();
            assert!(is_bad(shard, name[1..].parse().unwrap()), "{self:?}: the good row {name} is given up");
        }
        Measured { lateness, written, sent: sent.get(), dead_letters }
    }

    /// Runs the pipeline against a sink that answers with `failure` if a call has a bad row.
    #[expect(clippy::future_not_send, reason = "the test runs on one thread")]
    async fn with_bad_rows(self, is_bad: impl Fn(usize, usize) -> bool, failure: fn() -> Answer) -> Measured {
        let has_bad_row = |rows: &Batch<String>| rows.iter().any(|row| is_bad(shard_of(row), index(row)));
        self.run(&is_bad, |rows| if has_bad_row(rows) { failure() } else { Answer::Write }).await
    }
}

fn plain_error() -> Answer {
    Answer::error("a row violates a constraint")
}

fn refusal() -> Answer {
    Answer::of(HandlerError::overloaded("too many requests"))
}

/// The README's load, and a sample of other shards, rates and chunk sizes.
fn loads() -> Vec<Load> {
    let others = vec![
        Load { shards: 1, ..README },
        Load { shards: 16, per_second: 640, ..README },
        Load { per_second: 32, ..README },
        Load { chunk_size: 100, ..README },
        Load { chunk_size: 2_000, ..README },
    ];
    [README].into_iter().chain(sampled(5, others)).collect()
}

// B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn rows_that_hang_delay_the_median_row_by_less_than_one_timeout() {
    for load in loads() {
        for hanging in [1, 30] {
            let is_bad = |shard, index| shard == 0 && (50..50 + hanging).contains(&index);
            let median = load.with_bad_rows(is_bad, || Answer::Hang).await.median_lateness();
            println!("{hanging} rows hang: {median:?}, {load:?}");
            assert!(median < seconds(30), "{hanging} rows hang: {median:?}, {load:?}");
        }
    }
}

// B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_call_that_fails_slowly_gives_new_chunks_as_much_time() {
    let load = Load { per_second: scaled(16, 32), seconds: 900, ..README };
    let measured = load.with_bad_rows(|shard, index| (shard, index) == (1, 50), || Answer::Hang).await;
    assert!(measured.lateness[measured.lateness.len() * 9 / 10] < seconds(30));
    assert_eq!(measured.dead_letters, ["b50"]);
}

// B13, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_row_that_is_always_refused_stops_only_its_shard() {
    let with_retry_after = || Answer::of(HandlerError::overloaded("too many requests").retry_after(seconds(2)));
    for load in loads().into_iter().filter(|load| load.shards > 1) {
        for failure in [refusal, with_retry_after] {
            let load = Load { seconds: 200, ..load };
            let measured = load.with_bad_rows(|shard, index| (shard, index) == (1, 50), failure).await;
            let percent = 100 * measured.written / measured.lateness.len();
            println!("{percent} %: {load:?}");
            assert!(percent + 1 >= 100 * (load.shards - 1) / load.shards, "{percent} %: {load:?}");
        }
    }
}

// B3, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_long_run_of_bad_rows_delays_the_median_row_by_less_than_a_minute() {
    // At a lower rate, the bad rows would take most of the run to arrive.
    for load in loads().into_iter().filter(|load| load.per_second >= README.per_second) {
        for bad_shards in [1, load.shards] {
            let is_bad = |shard, index| shard < bad_shards && (50..50 + 3_000 / bad_shards).contains(&index);
            let median = load.with_bad_rows(is_bad, plain_error).await.median_lateness();
            println!("{bad_shards} bad shards: {median:?}: {load:?}");
            assert!(median < seconds(60), "{bad_shards} bad shards: {median:?}: {load:?}");
        }
    }
}

// A8, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_backlog_with_scattered_bad_rows_is_written_at_a_steady_rate() {
    // One row in so many is bad, and the least rows a second.
    for (one_in, least_rate) in [(1_000, 1_200), (100, 170)] {
        for is_regular in [true, false] {
            let load = Load { backlog: 200 * least_rate, per_second: 0, seconds: 100, ..README };
            let mut rng = Rng(7);
            let rows = (0..load.shards).flat_map(|shard| (0..load.backlog / 4).map(move |index| (shard, index)));
            let bad: BTreeSet<_> = rows
                .filter(|(_, index)| if is_regular { index % one_in == 37 } else { rng.one_in(one_in as u64) })
                .collect();
            let measured = load.with_bad_rows(|shard, index| bad.contains(&(shard, index)), plain_error).await;
            let (rate, letters) = (measured.written / load.seconds, measured.dead_letters.len());
            println!("one in {one_in}, regular: {is_regular}: {rate} rows a second, {letters} dead letters");
            assert!(rate >= least_rate, "one in {one_in}, regular: {is_regular}: {rate} rows a second");
            assert!(letters >= measured.written / one_in / 2, "retries starve: {letters} dead letters");
        }
    }
}

/// The ways in which a sink can answer a call with more than `limit` rows.
const TOO_LARGE: [fn(usize) -> Answer; 3] = [|_| plain_error(), |_| refusal(), Answer::WriteFirst];

// A8, B13, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_limit_on_the_size_of_a_call_is_remembered() {
    let backlog = Load { backlog: 120_000, per_second: 0, seconds: 60, ..README };
    let mut too_low = Vec::new();
    // The load, the limit, the rows a second that the sink can take, and the least that it has to get.
    let cases = [
        (Load { call_millis: 20, rows_per_milli: 1, ..backlog }, 100, 833, 700),
        (Load { call_millis: 120, ..backlog }, 100, 833, 700),
        (Load { chunk_size: 1_000, shards: 1, ..backlog }, 37, 925, 690),
        (Load { call_millis: 120, ends_in_process: true, shards: 1, ..backlog }, 100, 833, 620),
    ];
    for (load, limit, best_rate, least_rate) in sampled(3, cases) {
        for (kind, too_large) in TOO_LARGE.into_iter().enumerate() {
            let answer = |rows: &Batch<String>| if rows.len() > limit { too_large(limit) } else { Answer::Write };
            let rate = load.run(|_, _| false, answer).await.written / load.seconds;
            println!("answer {kind}: {rate} of {best_rate} rows a second, {load:?}");
            too_low.extend((rate < least_rate).then_some((kind, rate, load)));
        }
    }
    assert!(too_low.is_empty(), "{too_low:?}");
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn calls_grow_again_once_the_limit_is_gone() {
    for too_large in TOO_LARGE {
        let (start, largest) = (Instant::now(), Cell::new(0));
        let load = Load { backlog: 12_000, per_second: 0, seconds: 12, ..README };
        let answer = |rows: &Batch<String>| {
            if start.elapsed() > seconds(6) {
                largest.set(largest.get().max(rows.len()));
            } else if rows.len() > 20 {
                return too_large(20);
            }
            Answer::Write
        };
        load.run(|_, _| false, answer).await;
        assert_eq!(largest.get(), 500);
    }
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn a_sink_that_fails_calls_at_random_keeps_large_calls_and_costs_no_row() {
    let rng = RefCell::new(Rng(1));
    let load = Load { backlog: 40_000, per_second: 0, seconds: 12, ..README };
    let measured = load.run(|_, _| false, |_| if rng.borrow_mut().one_in(5) { plain_error() } else { Answer::Write });
    assert_eq!(measured.await.written, 40_000);
}

// A8, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn with_unlimited_attempts_a_sink_that_fails_most_calls_at_random_gets_no_row_twice() {
    let loads = [README, Load { ends_in_process: true, ..README }, Load { is_resequenced: true, ..README }];
    for load in loads {
        for percent in sampled(2, [70, 50, 35]) {
            let rng = RefCell::new(Rng(percent));
            let answer =
                |_: &Batch<String>| if rng.borrow_mut().below(100) < percent { plain_error() } else { Answer::Write };
            let measured = Load { max_attempts: u32::MAX, ..load }.run(|_, _| false, answer).await;
            println!("{percent} % fail: {} rows, {load:?}", measured.written);
            assert!(measured.written > 0 && measured.dead_letters.is_empty());
        }
    }
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn a_sink_that_hangs_on_large_calls_gets_a_backlog_in_small_ones() {
    let load = Load { backlog: scaled(6_000, 20_000), per_second: 0, seconds: 400, ..README };
    let (start, first_write) = (Instant::now(), Cell::new(None));
    let answer = |rows: &Batch<String>| {
        if rows.len() > 100 {
            return Answer::Hang;
        }
        first_write.set(first_write.get().or(Some(start.elapsed())));
        Answer::Write
    };
    assert_eq!(load.run(|_, _| false, answer).await.written, load.backlog);
    assert!(first_write.get().unwrap() < seconds(180), "{first_write:?}");
}

// A8, B17
#[tokio::test(start_paused = true)]
async fn one_call_that_hangs_keeps_the_order_of_a_slow_sink() {
    let load = Load { backlog: 4_000, per_second: 0, seconds: 120, call_millis: 3_000, ..README };
    let (has_hung, last) = (Cell::new(false), RefCell::new([None; 4]));
    let answer = |rows: &Batch<String>| {
        if !has_hung.replace(true) {
            return Answer::Hang;
        }
        assert!(rows.iter().all(|row| last.borrow_mut()[shard_of(row)].replace(index(row)) < Some(index(row))));
        Answer::Write
    };
    assert_eq!(load.run(|_, _| false, answer).await.written, 4_000);
}

// A8, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn the_rows_that_are_sent_in_vain_do_not_grow_with_the_size_of_a_chunk() {
    for too_large in TOO_LARGE {
        for chunk_size in [1_000, 20_000] {
            let load = Load { backlog: 200_000, per_second: 0, seconds: 240, chunk_size, ..README };
            let answer = |rows: &Batch<String>| if rows.len() > 50 { too_large(50) } else { Answer::Write };
            let measured = load.run(|_, _| false, answer).await;
            assert_eq!(measured.written, 200_000);
            // Learning the limit takes a few calls with the whole chunk, once.
            assert!(measured.sent < 230_000 + 20 * chunk_size, "{chunk_size}: {}", measured.sent);
        }
    }
}

// A12, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn behind_a_resequencer_a_bad_row_stops_only_its_shard() {
    for failure in [plain_error, || Answer::Hang] {
        let load = Load { is_resequenced: true, ..README };
        let median = load.with_bad_rows(|shard, index| (shard, index) == (1, 50), failure).await.median_lateness();
        println!("{median:?}");
        assert!(median < seconds(30), "{median:?}");
    }
}
