//! How much of a sink's limit batched writes use on a backlog. Below 50 %, a stream at half of the limit falls behind.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use futures::FutureExt;
use kinesis_stream_seeds::sampled;
use tokio::time::{Duration, Instant, sleep};

use super::{TOO_MANY, one_attempt};
use crate::{
    Batch, BatchFailures, DeliveryStreamExt, HandlerError, TryChunkStreamExt,
    simulation::{
        model::{
            harness::{Harness, millis, seconds},
            limit::{Limit, Limiter},
        },
        pipelines::steps::{Item, Transactions, items},
        sinks::database::{dead, during},
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

/// The seconds in which the utilization is measured.
const MEASURED_FROM: u64 = 20;
const MEASURED_UNTIL: u64 = 90;

const MIN_PERCENT: u64 = 55;

/// The floor if the step needs part of the measured time to adapt. It gives up a size that has fitted only after 16
/// further refusals with `Retry-After`, and it adopts a pace only after several accepted calls.
const MIN_PERCENT_WHILE_ADAPTING: u64 = 33;

/// The name of the shard that is always refused.
const REFUSED_SHARD: &str = "x";

/// The name of the shard that has the whole backlog.
const BUSY_SHARD: &str = "y";

const ITEMS: Limit = Limit::WholeCalls { per_second: 40, burst: 40 };
const COUNTED_ITEMS: Limit = Limit::RolledBack { per_second: 40, burst: 40 };
const PARTS_OF_CALLS: Limit = Limit::Items { per_second: 40, burst: 40 };
const CALLS: Limit = Limit::Requests { per_second: 1, burst: 1 };
const COUNTED_CALLS: Limit = Limit::CountedRequests { per_second: 1, burst: 1 };
const ONE_CALL_AT_A_TIME: Limit = Limit::Concurrent { calls: 1, millis: 1_000 };
const ONE_SLOW_CALL: Limit = Limit::Concurrent { calls: 1, millis: 5_000 };

#[derive(Clone, Copy, Debug)]
enum Step {
    Process,
    Chunks,
    Database,
}

/// A sink, and the step that writes to it.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    limit: Limit,
    retry_after: Duration,
    /// The limit applies only after this many items.
    free_items: usize,
    /// A call with more items is refused.
    max_call_size: usize,
    /// The stream has one more shard, which is always refused with this `Retry-After`.
    refused_shard: Option<Duration>,
    /// One shard has the whole backlog, and the other shards together get one new record a second.
    has_busy_shard: bool,
    batch_size: usize,
    step: Step,
}

impl Scenario {
    fn new(limit: Limit) -> Self {
        Self {
            limit,
            retry_after: Duration::ZERO,
            free_items: 0,
            max_call_size: usize::MAX,
            refused_shard: None,
            has_busy_shard: false,
            batch_size: 100,
            step: Step::Process,
        }
    }

    fn with_retry_after(self) -> Self {
        Self { retry_after: seconds(1), ..self }
    }

    fn starting_later(self) -> Self {
        Self { free_items: 3 * self.batch_size, ..self }
    }

    fn with_max_call_size(self, max_call_size: usize) -> Self {
        Self { max_call_size, ..self }
    }

    fn with_refused_shard(self, retry_after: Duration) -> Self {
        Self { refused_shard: Some(retry_after), ..self }
    }

    fn with_busy_shard(self) -> Self {
        Self { has_busy_shard: true, ..self }
    }

    /// The most items that the sink can store in a second.
    fn items_per_second(self) -> u64 {
        let call_size = self.batch_size.min(self.max_call_size) as u64;
        match self.limit {
            Limit::Items { per_second, .. }
            | Limit::WholeCalls { per_second, .. }
            | Limit::RolledBack { per_second, .. } => per_second,
            Limit::Requests { per_second, .. } | Limit::CountedRequests { per_second, .. } => per_second * call_size,
            Limit::Concurrent { calls, millis } => calls as u64 * call_size * 1_000 / millis,
        }
    }

    /// A stream whose backlog outlasts the measurement.
    fn backlog(self, shards: usize) -> Harness {
        let records = usize::try_from(self.items_per_second() * (MEASURED_UNTIL + 10)).unwrap() + self.free_items;
        let mut names: Vec<_> = (0..shards).map(shard_name).collect();
        names.extend(self.refused_shard.map(|_| REFUSED_SHARD.to_owned()));
        names.extend(self.has_busy_shard.then(|| BUSY_SHARD.to_owned()));
        let harness = Harness::new(&names.iter().map(String::as_str).collect::<Vec<_>>());
        if self.has_busy_shard {
            harness.kinesis.put(BUSY_SHARD, records);
            return harness;
        }
        // Each shard has whole batches, and enough of them to be still busy at the end if it gets twice its share.
        let records_per_shard = (2 * records / shards).min(records).next_multiple_of(self.batch_size);
        for name in &names {
            harness.kinesis.put(name, records_per_shard);
        }
        harness
    }

    /// The percentage of the limit that the step uses.
    async fn utilization(self, shards: usize) -> u64 {
        let harness = self.backlog(shards);
        let sink = &Sink::new(self);
        let table = Transactions::default();
        let stream = if let Step::Database = self.step { table.resumes(one_attempt()) } else { one_attempt() };
        let records = items(harness.instance("me").subscribe(stream).await);
        let write = move |batch: Arc<Batch<String>>| async move { sink.write(batch.deliveries()).await };
        let written = match self.step {
            Step::Process => records.batches(self.batch_size).unwrap().process(8, write).boxed(),
            Step::Chunks => records.try_chunks_timeout(self.batch_size, millis(50)).process_chunks(write).boxed(),
            Step::Database => {
                let failed = |error: anyhow::Error| DatabaseFailure { fault: FaultKind::Unknown, error: error.into() };
                let insert = async move |_: &mut _, rows: &[Item]| sink.write(rows).await.map(drop).map_err(failed);
                table.sink.write(records, insert).boxed()
            }
        };
        let traffic = async {
            for (_, shard) in (0..MEASURED_UNTIL).zip((0..shards).cycle()) {
                if self.has_busy_shard {
                    harness.kinesis.put(&shard_name(shard), 1);
                }
                sleep(seconds(1)).await;
            }
        };
        during(written, traffic).await;
        assert_eq!(dead(&harness).len(), 0, "{self:?}");
        100 * lock(&sink.state).measured_items / (self.items_per_second() * (MEASURED_UNTIL - MEASURED_FROM))
    }
}

fn shard_name(index: usize) -> String {
    format!("s{index}-")
}

/// An accepted call takes 40 ms unless the limit says otherwise, and a refused call takes 5 ms.
struct Sink {
    scenario: Scenario,
    start: Instant,
    state: Mutex<SinkState>,
}

struct SinkState {
    limiter: Limiter,
    stored: BTreeSet<String>,
    measured_items: u64,
}

impl Sink {
    fn new(scenario: Scenario) -> Self {
        let state = SinkState { limiter: Limiter::new(scenario.limit), stored: BTreeSet::new(), measured_items: 0 };
        Self { scenario, start: Instant::now(), state: Mutex::new(state) }
    }

    /// Stores as many of the rows as the limit admits, and returns their number.
    fn store(&self, rows: &[Item]) -> usize {
        let now = u64::try_from(self.start.elapsed().as_millis()).unwrap();
        let mut state = lock(&self.state);
        let accepted = if rows.len() > self.scenario.max_call_size {
            0
        } else if state.stored.len() < self.scenario.free_items {
            rows.len()
        } else {
            state.limiter.admit(rows.len(), now)
        };
        for row in &rows[..accepted] {
            assert!(state.stored.insert(row.payload().clone()), "{} is stored twice", row.payload());
        }
        if now >= MEASURED_FROM * 1_000 {
            state.measured_items += accepted as u64;
        }
        accepted
    }

    async fn write(&self, rows: &[Item]) -> anyhow::Result<BatchFailures> {
        let shard_pause = self.scenario.refused_shard.filter(|_| rows[0].payload().starts_with(REFUSED_SHARD));
        let accepted = if shard_pause.is_some() { 0 } else { self.store(rows) };
        if accepted == 0 {
            sleep(millis(5)).await;
            let retry_after = shard_pause.unwrap_or(self.scenario.retry_after);
            return Err(HandlerError::overloaded(TOO_MANY).retry_after(retry_after).into());
        }
        let call_time = if let Limit::Concurrent { millis, .. } = self.scenario.limit { millis } else { 40 };
        sleep(millis(call_time)).await;
        let mut failures = BatchFailures::none();
        for index in accepted..rows.len() {
            failures.overloaded(index, TOO_MANY);
        }
        Ok(failures)
    }
}

/// Checks the least utilization of each scenario with 1, 4 and 64 shards.
async fn check(table: &[(&str, Scenario, [u64; 3])]) {
    let mut too_low = Vec::new();
    for (name, scenario, floors) in table {
        let mut measured = Vec::new();
        for (shards, floor) in [1, 4, 64].into_iter().zip(floors) {
            let percent = scenario.utilization(shards).await;
            measured.push(percent);
            if percent < *floor {
                too_low.push(format!("{name}, {shards} shards: {percent} % instead of {floor} %"));
            }
        }
        println!("{name}: {measured:?}");
    }
    assert!(too_low.is_empty(), "{too_low:#?}");
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn process_keeps_up_with_a_limit_on_items() {
    let (plain, counted) = (Scenario::new(ITEMS), Scenario::new(COUNTED_ITEMS));
    check(&[
        ("items", plain, [95, 95, 95]),
        ("items, Retry-After", plain.with_retry_after(), [64, 74, 86]),
        ("items, counted", counted, [MIN_PERCENT; 3]),
        ("items, counted, Retry-After", counted.with_retry_after(), [64, MIN_PERCENT, MIN_PERCENT]),
        ("items, later", plain.starting_later(), [91, 95, 95]),
        ("items, later, Retry-After", plain.starting_later().with_retry_after(), [37, 50, 50]),
        ("part of a call", Scenario::new(PARTS_OF_CALLS), [95, 95, 95]),
    ])
    .await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn process_keeps_up_with_a_limit_on_calls() {
    let (plain, counted) = (Scenario::new(CALLS), Scenario::new(COUNTED_CALLS));
    check(&[
        ("calls", plain, [72, 70, 67]),
        ("calls, Retry-After", plain.with_retry_after(), [85, 87, 89]),
        ("calls, counted", counted, [MIN_PERCENT; 3]),
        ("calls, counted, Retry-After", counted.with_retry_after(), [85, MIN_PERCENT, MIN_PERCENT]),
        ("concurrent calls", Scenario::new(ONE_CALL_AT_A_TIME), [96, 96, 91]),
        ("slow concurrent calls, Retry-After", Scenario::new(ONE_SLOW_CALL).with_retry_after(), [85, 85, 85]),
    ])
    .await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn process_keeps_up_with_a_limit_on_the_size_of_a_call() {
    let items = Scenario::new(ITEMS).with_max_call_size(30);
    let calls = Scenario::new(CALLS).with_max_call_size(30);
    check(&[
        ("size and items", items, [95, 95, 95]),
        ("size and items, Retry-After", items.with_retry_after(), [48, 87, 91]),
        // Each batch searches for its own size, and spends accepted calls on sizes that are too small.
        ("size and calls", calls, [46, 37, 39]),
        ("size and calls, Retry-After", calls.with_retry_after(), [66, 47, 30]),
    ])
    .await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_that_is_always_refused_does_not_slow_the_other_shards_down() {
    let items = Scenario::new(ITEMS);
    check(&[
        ("items, a refused shard", items.with_refused_shard(Duration::ZERO), [95, 95, 95]),
        ("items, a shard with Retry-After 60", items.with_refused_shard(seconds(60)), [95, 95, 95]),
        ("calls, a shard with Retry-After 60", Scenario::new(CALLS).with_refused_shard(seconds(60)), [72, 76, 67]),
    ])
    .await;
}

// B13
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn quiet_shards_do_not_starve_a_busy_shard() {
    let [items, counted] = [ITEMS, COUNTED_ITEMS].map(|limit| Scenario::new(limit).with_busy_shard());
    check(&[
        ("busy shard, items", items, [95, 95, 95]),
        ("busy shard, items, Retry-After", items.with_retry_after(), [63, 63, 63]),
        (
            "busy shard, items, later, Retry-After",
            items.starting_later().with_retry_after(),
            [MIN_PERCENT_WHILE_ADAPTING; 3],
        ),
        ("busy shard, size and items, Retry-After", items.with_max_call_size(30).with_retry_after(), [47, 47, 47]),
        // The new batches of the quiet shards are not paced, and their refusals use up the limit.
        ("busy shard, items, counted", counted, [MIN_PERCENT, 35, 15]),
        ("busy shard, items, counted, Retry-After", counted.with_retry_after(), [45, 43, MIN_PERCENT]),
    ])
    .await;
}

// B13, B17, Z6
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn other_steps_limits_and_batch_sizes_keep_up_too() {
    let mut scenarios = Vec::new();
    for (step, batch_size, per_second) in
        [(Step::Chunks, 100, 40), (Step::Database, 100, 40), (Step::Process, 500, 90), (Step::Process, 30, 10)]
    {
        let whole_calls = Limit::WholeCalls { per_second, burst: per_second };
        let rolled_back = Limit::RolledBack { per_second, burst: per_second };
        for limit in [whole_calls, rolled_back] {
            let scenario = Scenario { batch_size, step, ..Scenario::new(limit) };
            scenarios.extend([scenario, scenario.starting_later().with_retry_after()]);
        }
    }
    let mut too_low = Vec::new();
    for scenario in sampled(3, scenarios) {
        let percent = scenario.utilization(4).await;
        println!("{percent} %: {scenario:?}");
        let adapts_late = scenario.free_items > 0 || matches!(scenario.limit, Limit::RolledBack { per_second: 10, .. });
        let floor = if adapts_late { MIN_PERCENT_WHILE_ADAPTING } else { MIN_PERCENT };
        if percent < floor {
            too_low.push((percent, scenario));
        }
    }
    assert!(too_low.is_empty(), "{too_low:#?}");
}
