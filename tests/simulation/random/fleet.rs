//! A fleet on one stream and one lease table: one to eight processes, each with a separate clock. They come and go,
//! pause for longer than a lease lives, die, and lose responses, while the stream splits and merges. [`Oracle`] checks
//! the invariants. In the end, when everything is read and the fleet is at rest, a newcomer gets its share. Then the
//! lease table is away for everybody, one instance cannot reach Kinesis, or the sink is down and refuses bad records.
//! The stream may then be read once more, or after a pause beyond its retention. A seed replays exactly.
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..10000` a range. `KINESIS_STREAM_LOG=100`
//! prints the last 100 entries of the log of each run.
//!
//! A driver moves the outer clock in short steps and lets each process run for about as long, in a changing order. A
//! process that gets no time is stopped, as if by a signal.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex},
};

use tokio::task::JoinHandle;

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};

use crate::{
    position::KinesisPosition,
    simulation::{
        model::{
            clock::Clock,
            harness::seconds,
            kinesis::Kinesis,
            network::{FleetTable, Network, NetworkedTable},
            scripted_service::ScriptedService,
            spoilable_table::SpoilableTable,
        },
        random::{
            churn::Churn,
            consumers::{Consumers, Operator},
            fleet::node::{Node, Setup},
            oracle::{ClockSkew, Counts, Oracle, RecordedTable},
        },
    },
    types::close_report::CloseReport,
    util::mutex::lock,
};

mod faults;
mod long_pause;
mod node;
mod ordeal;
mod outages;
mod recovery;
mod replay;

const SHARDS: [&str; 3] = ["a.", "b.", "c."];
const KEYS: usize = 12;
const STEPS: usize = 60;
const MOST: usize = 8;

/// The longest step of the outer clock while faults happen, in milliseconds.
const STEP: u64 = 60;

/// Without faults, nothing makes no progress for longer than this, in milliseconds: a lease expires, a reader that gave
/// up drains and is replaced, and a record with many attempts is redelivered once more.
const STUCK_AFTER: u64 = 120_000;

/// The rates of a fleet's clocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClockRates {
    /// All clocks run at the same rate.
    Even,
    /// Clocks run up to a tenth faster or slower.
    Uneven,
    /// Clocks also run three times as fast now and then.
    Bursting,
}

impl ClockRates {
    /// How far clocks with these rates may differ over the life of a lease, in milliseconds.
    fn skew(self, ttl: u64) -> ClockSkew {
        match self {
            Self::Even => ClockSkew { early: 3 * STEP, late: 3 * STEP },
            // Another clock may run a tenth faster, and the holder's a tenth slower.
            Self::Uneven => ClockSkew { early: ttl / 10 + 3 * STEP, late: ttl * 21 / 100 + 3 * STEP },
            Self::Bursting => ClockSkew { early: u64::MAX / 2, late: u64::MAX },
        }
    }
}

/// How a process leaves.
#[derive(Debug)]
enum Leaving {
    /// Its subscription closes, by this time at the latest.
    Closes(JoinHandle<CloseReport>, u64),
    /// It dropped its subscription, and the process ends at this time.
    EndsAt(u64),
}

struct Fleet {
    clock: Clock,
    network: Arc<Network>,
    rows: Arc<FleetTable>,
    churn: Churn,
    oracle: Arc<Mutex<Oracle>>,
    rng: Rng,
    clock_rates: ClockRates,
    /// The upper bound for the time that a call to the table takes each way, in milliseconds.
    lag: u64,
    consumers: Consumers,
    /// The longest step of the outer clock, in milliseconds.
    longest: u64,
    nodes: Vec<Node>,
    leaving: Vec<(Node, Leaving)>,
    reports: Vec<CloseReport>,
    /// Owner ids of the processes that died or left.
    gone: BTreeSet<String>,
    /// The owners that were started with `refuse_aggregates`.
    refusing: BTreeSet<String>,
    started: usize,
}

impl Fleet {
    fn begin(seed: u64) -> Self {
        let (clock, mut rng) = (Clock::driven(), Rng(seed));
        let oracle = Arc::new(Mutex::new(Oracle::new(clock.clone(), &SHARDS, KEYS)));
        let clock_rates = *rng.pick(&[ClockRates::Even, ClockRates::Even, ClockRates::Uneven, ClockRates::Bursting]);
        let kinesis = Arc::new(Kinesis::under(clock.clone(), &SHARDS));
        let mut fleet = Self {
            network: Arc::new(Network::new(clock.clone())),
            rows: Arc::new(SpoilableTable::new(RecordedTable::new(&oracle))),
            consumers: Consumers::draw(&mut rng, &kinesis, &oracle, Operator::Present),
            churn: Churn::new(&kinesis, &oracle, clock.clone(), &mut rng),
            clock,
            oracle,
            clock_rates,
            lag: *rng.pick(&[1, 1, 20, 400, 2_000]),
            longest: STEP,
            rng,
            nodes: Vec::new(),
            leaving: Vec::new(),
            reports: Vec::new(),
            gone: BTreeSet::new(),
            refusing: BTreeSet::new(),
            started: 0,
        };
        lock(&fleet.oracle).skew = clock_rates.skew(fleet.consumers.longest_ttl());
        if fleet.consumers.from_the_tip {
            fleet.begin_at_the_tip();
        } else {
            for _ in 0..=fleet.rng.index(MOST) {
                fleet.join();
            }
        }
        fleet
    }

    /// The first instance opens every shard of an empty stream at LATEST. From then on no record may be lost, whichever
    /// instance reads its shard.
    fn begin_at_the_tip(&mut self) {
        self.join_as("i0".to_owned(), u64::MAX);
        self.until("the first one has every shard", |fleet| fleet.nodes[0].holds() == SHARDS.len());
        for _ in 0..self.rng.index(3) {
            self.join();
        }
    }

    /// Lets time pass until the condition holds.
    fn until(&mut self, what: &str, mut is_so: impl FnMut(&mut Self) -> bool) {
        let begun = self.clock.millis();
        while !is_so(self) {
            assert!(self.clock.millis() < begun + STUCK_AFTER, "{what}: not within {STUCK_AFTER} ms");
            self.pass(500);
        }
    }

    fn join(&mut self) {
        self.started += 1;
        self.join_as(format!("i{}", self.started), 5);
    }

    /// Makes sure that some instance has room for every shard.
    fn make_room(&mut self) {
        if self.nodes.iter().all(|node| node.most < usize::MAX) {
            self.join_unbounded();
        }
    }

    fn join_unbounded(&mut self) {
        self.started += 1;
        self.join_as(format!("i{}", self.started), u64::MAX);
    }

    /// Starts a process. One in `bounded` has a maximum of leases.
    fn join_as(&mut self, owner: String, bounded: u64) {
        self.note(&format!("{owner} joins"));
        self.churn.show_unread();
        let most = if self.rng.one_in(bounded) { 1 + self.rng.index(3) } else { usize::MAX };
        self.start(owner, most, None);
    }

    /// Starts a process. `start_at` overrides its checkpoints.
    fn start(&mut self, owner: String, most: usize, start_at: Option<KinesisPosition>) {
        let rng = &mut self.rng;
        let checker = self.consumers.checker(rng);
        let (mut stream, ttl) = self.consumers.stream(rng, &checker);
        stream = stream.drain_timeout(*rng.pick(&[seconds(2), seconds(5), seconds(30)]));
        if let Some(position) = start_at {
            stream = stream.start_at(position);
        }
        if rng.one_in(8) && !lock(&self.oracle).faults_are_over {
            stream = stream.refuse_aggregates();
            self.refusing.insert(owner.clone());
        }
        let max_pause = *rng.pick(&[0, 0, 40_000]);
        let worker = self.consumers.worker(rng, &self.oracle, checker, max_pause);
        let speed = if self.clock_rates == ClockRates::Even { 1_000 } else { 900 + rng.below(201) };
        let table_rng = Rng(rng.below(u64::MAX));
        let node = Node::start(
            Setup { owner, most, speed, stream, worker },
            || NetworkedTable::new(&self.network, &self.rows, (ttl, self.lag), table_rng),
            || ScriptedService::new(&self.churn.kinesis),
        );
        self.nodes.push(node);
    }

    /// Lets this many milliseconds pass.
    fn pass(&mut self, time: u64) {
        let until = self.clock.millis() + time;
        while self.clock.millis() < until {
            let step = (1 + self.rng.below(self.longest)).min(until - self.clock.millis());
            self.clock.advance(step);
            let now = self.clock.millis();
            self.network.deliver();
            self.churn.show_due();
            let (first, all) = (self.rng.index(self.nodes.len().max(1)), self.nodes.len());
            (0..all).for_each(|n| self.nodes[(first + n) % all].host.step(step, now));
            for (node, _) in &mut self.leaving {
                node.host.step(step, now);
            }
        }
        self.remove_departed();
        self.restart_refused();
        self.check();
    }

    /// Removes the leaving processes that are done.
    fn remove_departed(&mut self) {
        let now = self.clock.millis();
        for (node, leaving) in std::mem::take(&mut self.leaving) {
            match leaving {
                Leaving::Closes(task, _) if task.is_finished() => self.reports.push(node.outcome(task)),
                Leaving::Closes(_, by) if now > by => panic!("{node:?} does not close"),
                Leaving::EndsAt(at) if now >= at => {}
                leaving => self.leaving.push((node, leaving)),
            }
        }
    }

    fn check(&mut self) {
        assert_eq!(lock(&self.oracle).violations(), <&[String]>::default());
        for node in &self.nodes {
            assert!(node.holds() <= node.most, "{node:?} holds {}", node.holds());
        }
        let ended: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].has_ended()).collect();
        for n in ended.into_iter().rev() {
            let node = self.nodes.remove(n);
            let mut oracle = lock(&self.oracle);
            assert!(oracle.is_duplicate(&node.owner), "{node:?} has ended");
            oracle.note(&format!("{} has ended", node.owner));
            oracle.counts.duplicates_ended += 1;
            let is_alone = !self.nodes.iter().any(|other| other.owner == node.owner);
            oracle.counts.both_ended += usize::from(is_alone && !self.gone.contains(&node.owner));
        }
    }

    fn note(&self, what: &str) {
        lock(&self.oracle).note(what);
    }

    fn any(&mut self) -> Option<usize> {
        (!self.nodes.is_empty()).then(|| self.rng.index(self.nodes.len()))
    }
}

/// The result of a run.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Outcome {
    counts: Counts,
    /// Milliseconds until all work was done, then until the shares were even, and again with a newcomer.
    recovery: [u64; 3],
    fingerprint: u64,
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}, recovered after {:?} ms, fingerprint {:x}", self.counts, self.recovery, self.fingerprint)
    }
}

fn play(seed: u64) -> Outcome {
    let _names = ReplayHint(seed);
    let mut fleet = Fleet::begin(seed);
    for _ in 0..STEPS {
        fleet.step();
    }
    let left = fleet.recover();
    let even = fleet.settle();
    fleet.rest(300_000);
    let newcomer = fleet.add_newcomer();
    match fleet.rng.below(4) {
        0 => fleet.lose_the_table(),
        1 => fleet.cut_one_off(),
        _ => fleet.outlast_the_sink(),
    }
    fleet.close();
    match fleet.rng.below(4) {
        0 => fleet.start_over(),
        1 => fleet.seek_back(),
        2 => fleet.pause_beyond_the_retention(),
        _ => {}
    }
    let oracle = lock(&fleet.oracle);
    Outcome { counts: oracle.counts, recovery: [left, even, newcomer], fingerprint: oracle.fingerprint() }
}

/// The deciles of the times of all runs.
fn deciles(mut times: Vec<u64>) -> Vec<u64> {
    times.sort_unstable();
    let last = times.len().saturating_sub(1);
    (1..=10).filter_map(|tenth| times.get(last * tenth / 10).copied()).collect()
}

// A1, A3, A7, B3, E2 to E5, H1 to H6, L6, L9, R8, R13
#[test]
fn a_fleet_loses_no_record_repeats_only_uncovered_ones_shares_evenly_and_keeps_order() {
    let (mut total, mut recovery) = (Counts::default(), [const { Vec::new() }; 3]);
    for seed in sampled(3, seeds(25)) {
        let outcome = play(seed);
        println!("seed {seed}: fingerprint {:x}", outcome.fingerprint);
        assert!(outcome.counts.deliveries > 0);
        total = total + outcome.counts;
        recovery.iter_mut().zip(outcome.recovery).for_each(|(all, time)| all.push(time));
    }
    let played = recovery[0].len();
    let [left, even, newcomer] = recovery.map(deciles);
    println!("{played} seeds: {total:?}");
    println!("milliseconds, in tenths: nothing left after {left:?}, even after {even:?}, with a newcomer {newcomer:?}");
}

// A failed seed can be replayed.
#[test]
fn the_same_seed_replays_the_same_first_steps_of_a_fleet() {
    let fingerprint = |seed: u64| {
        let mut fleet = Fleet::begin(seed);
        for _ in 0..STEPS / 4 {
            fleet.step();
        }
        lock(&fleet.oracle).fingerprint()
    };
    assert_eq!(fingerprint(7), fingerprint(7));
}

#[test]
#[ignore = "slow"]
fn the_same_seed_replays_the_same_fleet() {
    for seed in sampled(2, [7, 8]) {
        assert_eq!(play(seed), play(seed));
    }
}
