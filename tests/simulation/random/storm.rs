//! Instances on one stream and one lease table under all kinds of faults: the stream splits, merges and loses its
//! oldest records, calls fail, hang and lose their responses, listings lag, and instances come and go. [`Oracle`]
//! checks the invariants. A seed replays exactly.
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..10000` a range.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use tokio::{
    runtime::Builder,
    task::JoinHandle,
    time::{Duration, Instant, sleep},
};

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};

use crate::{
    FanOut,
    error::service::FailureKind,
    simulation::{
        model::{
            clock::Clock,
            harness::{Harness, Instance, millis, seconds},
            script::{Fault, Rule},
            scripted_service::ServiceOp,
            spoilable_table::{SpoilableTable, SpoiltRows},
        },
        random::{
            churn::Churn,
            consumers::{Consumers, Operator},
            nemesis::{
                delay_first_iterators, inject_faults, inject_outage, slow_down_scans, spoil_a_row, take_table_away,
            },
            oracle::{Counts, Oracle, RecordedTable},
        },
    },
    subscription::close::Closer,
    util::mutex::lock,
};

const SHARDS: [&str; 3] = ["a.", "b.", "c."];
const KEYS: usize = 12;
const STEPS: usize = 80;

/// Without faults, nothing makes no progress for longer than this: a lease expires, a reader that gave up drains and is
/// replaced, and a record with many attempts is redelivered once more.
const STUCK_AFTER: Duration = Duration::from_mins(2);

/// No slow call delays the start of a subscription for longer than this (L5).
const LONGEST_START: Duration = Duration::from_secs(6);

struct Node {
    instance: Instance,
    closer: Closer,
    worker: JoinHandle<()>,
}

struct Storm {
    harness: Harness,
    spoilt: SpoiltRows,
    churn: Churn,
    oracle: Arc<Mutex<Oracle>>,
    rng: Rng,
    nodes: Vec<Node>,
    started: usize,
    start: Instant,
    consumers: Consumers,
    reads: Reads,
}

/// How the instances read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reads {
    Polling,
    /// By enhanced fan-out, three of four instances, as during a deploy.
    FanOut,
}

impl Storm {
    async fn begin(seed: u64, reads: Reads) -> Self {
        let (clock, mut rng) = (Clock::of_the_runtime(), Rng(seed));
        let oracle = Arc::new(Mutex::new(Oracle::new(clock.clone(), &SHARDS, KEYS)));
        let table = SpoilableTable::new(RecordedTable::new(&oracle));
        let spoilt = table.spoilt();
        let harness = Harness::on(&SHARDS, table);
        let churn = Churn::new(&harness.kinesis, &oracle, clock, &mut rng);
        let consumers = Consumers::draw(&mut rng, &harness.kinesis, &oracle, Operator::Absent);
        let (nodes, start) = (Vec::new(), Instant::now());
        let mut storm = Self { harness, spoilt, churn, oracle, rng, nodes, started: 0, start, consumers, reads };
        for _ in 0..=storm.rng.index(3) {
            storm.join().await;
        }
        if storm.consumers.from_the_tip {
            storm.restart_while_idle().await;
        }
        storm
    }

    async fn join(&mut self) {
        self.started += 1;
        self.churn.show_unread();
        let instance = self.harness.instance(&format!("i{}", self.started));
        if self.rng.one_in(4) {
            delay_first_iterators(&mut self.rng, &instance.service.script);
        }
        let checker = self.consumers.checker(&mut self.rng);
        let (stream, _) = self.consumers.stream(&mut self.rng, &checker);
        let stream = match self.reads {
            Reads::FanOut if !self.rng.one_in(4) => stream.fan_out(FanOut::registered("storm")),
            _ => stream,
        };
        let begun = Instant::now();
        let subscription = instance.subscribe(stream).await;
        assert!(begun.elapsed() <= LONGEST_START, "subscribe took {:?}", begun.elapsed());
        let worker = self.consumers.worker(&mut self.rng, &self.oracle, checker, 0);
        let closer = subscription.closer();
        self.nodes.push(Node { instance, closer, worker: tokio::spawn(worker.work(subscription)) });
    }

    /// Makes an instance die, drop or close its subscription, and starts another one.
    async fn replace(&mut self) {
        let node = self.nodes.remove(self.rng.index(self.nodes.len()));
        match self.rng.below(3) {
            0 => node.instance.table.script.plan_first(Rule::everything(), Fault::Hang),
            1 => {
                let report = tokio::spawn(async move { node.closer.close().await });
                sleep(millis(self.rng.below(3_000))).await;
                drop(report);
            }
            _ => {}
        }
        node.worker.abort();
        assert!(!node.worker.await.is_err_and(|error| error.is_panic()), "a worker has panicked");
        self.join().await;
    }

    /// Replaces instances while most shards have no record yet.
    async fn restart_while_idle(&mut self) {
        for _ in 0..self.rng.index(8) {
            match self.rng.below(2) {
                0 => self.churn.put_one(&mut self.rng),
                _ => self.replace().await,
            }
            sleep(millis(self.rng.below(20_000))).await;
            self.check();
        }
    }

    async fn step(&mut self) {
        match self.rng.below(28) {
            0..8 => self.churn.put(&mut self.rng),
            8..10 => self.churn.reshard(&mut self.rng),
            10..15 => {
                let Instance { service, table, .. } = &self.nodes[self.rng.index(self.nodes.len())].instance;
                inject_faults(&mut self.rng, &service.script, &table.script);
            }
            15 => self.replace().await,
            16 => self.churn.hide_any(&mut self.rng),
            17..19 => self.churn.trim(&mut self.rng),
            20 => spoil_a_row(&mut self.rng, &self.spoilt, &lock(&self.oracle).open_shards()),
            21 => self.churn.change_retention(&mut self.rng),
            22 => {
                let table = &self.nodes[self.rng.index(self.nodes.len())].instance.table;
                slow_down_scans(&mut self.rng, &table.script);
            }
            23 => take_table_away(&mut self.rng, self.nodes.iter().map(|node| &node.instance.table.script)),
            19 => {
                let Instance { service, table, .. } = &self.nodes[self.rng.index(self.nodes.len())].instance;
                inject_outage(&mut self.rng, &service.script, &table.script);
            }
            24 if self.rng.one_in(4) => self.outlive_iterators().await,
            25 => lock(&self.oracle).begin_outage(self.rng.below(15_000)),
            26 if self.consumers.has_dead_letters => self.churn.put_bad(&mut self.rng, 3),
            _ => {}
        }
        sleep(millis(self.rng.below(3_000))).await;
        self.churn.show_due();
        self.check();
    }

    /// Lets an instance read nothing for longer than its iterators may live, while what it has read is trimmed.
    async fn outlive_iterators(&mut self) {
        let service = &self.nodes[self.rng.index(self.nodes.len())].instance.service;
        let throttle = Fault::Fail(FailureKind::Throttled);
        service.script.plan_first(Rule::on(ServiceOp::GetRecords).always().lasts(seconds(80)), throttle);
        for second in 0..80 {
            if second % 20 == 0 {
                self.churn.trim(&mut self.rng);
            }
            sleep(seconds(1)).await;
            self.churn.show_due();
        }
    }

    fn check(&self) {
        assert_eq!(lock(&self.oracle).violations(), <&[String]>::default());
        assert!(!self.nodes.iter().any(|node| node.worker.is_finished()), "a worker has ended");
    }

    /// Ends all faults. Returns how long it takes until all work is done.
    async fn recover(&mut self) -> Duration {
        let begun = Instant::now();
        self.churn.heal();
        self.spoilt.mend_all();
        lock(&self.oracle).end_faults();
        for node in &self.nodes {
            node.instance.service.script.heal();
            node.instance.table.script.heal();
        }
        let (mut missing, mut since) = (lock(&self.oracle).missing(), begun);
        while !missing.is_empty() {
            assert!(since.elapsed() < STUCK_AFTER, "stuck: {missing:?}");
            sleep(millis(500)).await;
            self.check();
            let left = lock(&self.oracle).missing();
            if left != missing {
                (missing, since) = (left, Instant::now());
            }
        }
        begun.elapsed()
    }
}

/// The result of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Outcome {
    counts: Counts,
    recovery: Duration,
    /// The time that the run took, and a hash of all that happened.
    took: Duration,
    fingerprint: u64,
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, recovered after {:?}, fingerprint {:x}", self.counts, self.recovery, self.fingerprint)
    }
}

async fn run(seed: u64, reads: Reads) -> Outcome {
    let mut storm = Storm::begin(seed, reads).await;
    for _ in 0..STEPS {
        storm.step().await;
    }
    let recovery = storm.recover().await;
    let oracle = lock(&storm.oracle);
    Outcome { counts: oracle.counts, recovery, took: storm.start.elapsed(), fingerprint: oracle.fingerprint() }
}

/// Plays a seed in a separate runtime.
fn play(seed: u64, reads: Reads) -> Outcome {
    let _names = ReplayHint(seed);
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run(seed, reads))
}

// A1, A3, A7, B3, E2, E3, H1 to H6, R8, R12, R13
#[test]
fn a_storm_loses_no_record_repeats_only_uncovered_ones_and_keeps_order() {
    play_all(Reads::Polling);
}

// R11, and the same
#[test]
fn a_storm_with_enhanced_fan_out_loses_no_record_repeats_only_uncovered_ones_and_keeps_order() {
    play_all(Reads::FanOut);
}

fn play_all(reads: Reads) {
    let (mut total, mut longest, mut played) = (Counts::default(), Duration::ZERO, 0);
    for seed in sampled(3, seeds(25)) {
        let outcome = play(seed, reads);
        assert!(outcome.counts.deliveries > 0);
        total = total + outcome.counts;
        longest = longest.max(outcome.recovery);
        played += 1;
    }
    println!("{played} seeds: {total:?}, recovered after {longest:?} at most");
}

// A failed seed can be replayed.
#[test]
fn the_same_seed_replays_the_same_storm() {
    for (seed, reads) in sampled(4, [(7, Reads::Polling), (8, Reads::Polling), (7, Reads::FanOut), (8, Reads::FanOut)])
    {
        assert_eq!(play(seed, reads), play(seed, reads));
    }
}
