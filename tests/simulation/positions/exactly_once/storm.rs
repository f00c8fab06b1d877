//! Instances write to one sink while they are killed, lose their leases and are joined by others, while the stream
//! splits and merges, and while transactions take effect late. Every record must be in the sink once.
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..10000` a range.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};
use tokio::{
    runtime::Builder,
    task::{JoinHandle, LocalSet, spawn_local},
    time::{Instant, sleep},
};

use super::sink::{LeftOut, Sink};
use crate::{
    BatchFailures,
    adapters::batches::batch::Batch,
    simulation::model::{
        harness::{Harness, Instance, millis, name, reliable, seconds},
        script::{Fault, Rule},
    },
};

const STEPS: usize = 60;

/// Longer than an expired lease, the drain time and the longest pause together.
const LONGEST_CALM: u64 = 300;

struct Node {
    instance: Instance,
    work: JoinHandle<()>,
}

struct Storm {
    harness: Harness,
    sink: Sink,
    rng: Rng,
    nodes: Vec<Node>,
    started: usize,
    /// Open shards, in the order of their hash keys, and how many shards there were.
    open: Vec<String>,
    shards: usize,
    /// The records that were put.
    records: BTreeSet<String>,
    put: BTreeMap<String, usize>,
}

impl Storm {
    fn new(seed: u64, flaw: Option<LeftOut>) -> Self {
        let sink = Sink::with(flaw);
        Self {
            harness: Harness::new(&["1.", "2."]),
            sink,
            rng: Rng(seed),
            nodes: Vec::new(),
            started: 0,
            open: vec!["1.".to_owned(), "2.".to_owned()],
            shards: 2,
            records: BTreeSet::new(),
            put: BTreeMap::new(),
        }
    }

    fn new_shard(&mut self) -> String {
        self.shards += 1;
        format!("{}.", self.shards)
    }

    async fn join(&mut self) {
        self.started += 1;
        let instance = self.harness.instance(&format!("i{}", self.started));
        let stream = self.sink.resumes(reliable().retry_backoff(millis(200)..=seconds(2)));
        let subscription = instance.subscribe(stream).await;
        let (sink, mut rng) = (self.sink.clone(), Rng(self.rng.below(u64::MAX)));
        let size = 1 + self.rng.index(20);
        let work = async move {
            let batches = subscription.batches(size).unwrap();
            let write = move |batch: Arc<Batch>| write(sink.clone(), batch, Chance::of(&mut rng));
            batches.process(3, write).in_order().await.unwrap();
        };
        self.nodes.push(Node { instance, work: spawn_local(work) });
    }

    fn put(&mut self) {
        let shard = self.rng.pick(&self.open).clone();
        let (count, put) = (1 + self.rng.index(8), self.put.entry(shard.clone()).or_default());
        self.harness.kinesis.put(&shard, count);
        self.records.extend((*put..*put + count).map(|index| format!("{shard}{index}")));
        *put += count;
    }

    fn reshard(&mut self) {
        let at = self.rng.index(self.open.len());
        if self.open.len() > 3 || at + 1 < self.open.len() && self.rng.one_in(2) {
            let at = at.min(self.open.len() - 2);
            let child = self.new_shard();
            self.harness.kinesis.merge([&self.open[at], &self.open[at + 1]], &child);
            self.open.splice(at..at + 2, [child]);
        } else {
            let children = [self.new_shard(), self.new_shard()];
            self.harness.kinesis.split(&self.open[at], [&children[0], &children[1]]);
            self.open.splice(at..=at, children);
        }
    }

    async fn step(&mut self) {
        sleep(millis(self.rng.below(3_000))).await;
        match self.rng.below(20) {
            0..2 if self.nodes.len() > 1 => {
                let at = self.rng.index(self.nodes.len());
                let node = self.nodes.swap_remove(at);
                node.instance.table.script.plan_first(Rule::everything(), Fault::Hang);
                node.work.abort();
            }
            // The instance loses its leases, and does not know it.
            2..4 => {
                let at = self.rng.index(self.nodes.len());
                let table = &self.nodes[at].instance.table;
                table.script.plan(Rule::everything().lasts(seconds(12)), Fault::Hang);
            }
            4..6 if self.nodes.len() < 4 => self.join().await,
            6..8 => self.reshard(),
            8 => self.sink.fail(1),
            _ => self.put(),
        }
    }

    /// Ends the faults, and waits until every record is in the sink. Returns what is wrong with its rows.
    async fn settle(mut self) -> Option<String> {
        self.nodes.iter().for_each(|node| node.instance.table.script.heal());
        self.join().await;
        let until = Instant::now() + seconds(LONGEST_CALM);
        let lacks = |rows: &[String]| {
            let rows: BTreeSet<&String> = rows.iter().collect();
            self.records.iter().filter(|record| !rows.contains(record)).cloned().collect::<Vec<_>>()
        };
        while Instant::now() < until && !lacks(&self.sink.rows()).is_empty() {
            sleep(seconds(1)).await;
        }
        // A record that is repeated would come now.
        sleep(seconds(30)).await;
        self.nodes.iter().for_each(|node| node.work.abort());
        let (rows, mut seen) = (self.sink.rows(), BTreeSet::new());
        let repeated: Vec<&String> = rows.iter().filter(|row| !seen.insert(*row)).collect();
        let missing = lacks(&rows);
        (!missing.is_empty() || !repeated.is_empty()).then(|| format!("missing {missing:?}, repeated {repeated:?}"))
    }
}

/// What happens to a transaction.
#[derive(Clone, Copy, Debug)]
struct Chance {
    /// How long it takes, in milliseconds.
    takes: u64,
    /// It takes effect although the instance that sent it is dead by then.
    survives: bool,
    /// It takes effect, and the instance does not learn that.
    is_lost: bool,
    /// Its batch is halved after an error.
    halves: bool,
}

impl Chance {
    fn of(rng: &mut Rng) -> Self {
        let takes = rng.below(800) + if rng.one_in(12) { 15_000 } else { 0 };
        Self { takes, survives: rng.one_in(8), is_lost: rng.one_in(10), halves: rng.one_in(2) }
    }
}

/// Writes a batch in one transaction.
async fn write(sink: Sink, batch: Arc<Batch>, chance: Chance) -> Result<BatchFailures, &'static str> {
    let to = batch.sink_positions().pop().unwrap();
    let rows = batch.iter().map(|row| (row.sink_position(), name(row).to_owned())).collect();
    let transaction = async move {
        sleep(millis(chance.takes)).await;
        sink.write(&to, rows)?;
        if sink.flaw == Some(LeftOut::Transaction) {
            sleep(millis(chance.takes)).await;
            sink.move_to(&to);
        }
        if chance.is_lost { Err("the connection is lost") } else { Ok(()) }
    };
    let written = if chance.survives { tokio::spawn(transaction).await.unwrap() } else { transaction.await };
    match written {
        Err(failure) if chance.halves => Err(failure),
        written => Ok(written.map_or_else(BatchFailures::all, |()| BatchFailures::none())),
    }
}

/// Plays a seed. Returns what is wrong with the rows of the sink.
fn play(seed: u64, flaw: Option<LeftOut>) -> Option<String> {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut storm = Storm::new(seed, flaw);
        storm.join().await;
        storm.join().await;
        for _ in 0..STEPS {
            storm.step().await;
        }
        storm.settle().await
    })
}

// Z1, Z2
#[test]
fn every_record_takes_effect_once() {
    for seed in seeds(10) {
        let _names = ReplayHint(seed);
        assert_eq!(play(seed, None), None);
    }
}

// Z2
#[test]
fn without_the_claim_the_epoch_check_or_the_transaction_records_are_repeated() {
    // The search begins at a seed that is likely to show each flaw.
    for flaw in sampled(2, [LeftOut::Claim, LeftOut::EpochCheck, LeftOut::Transaction]) {
        assert!((16..200).chain(0..16).any(|seed| play(seed, Some(flaw)).is_some()), "{flaw:?} is not found");
    }
}
