//! A fleet that is moved around during its faults: its instances seek, start at forced positions and stop at times,
//! while calls fail, instances die, and the stream splits, merges and is recreated. The [`MoveOracle`] checks the
//! invariants. A seed replays exactly.
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..10000` a range.

use std::sync::{Arc, Mutex, OnceLock};

use futures::StreamExt;
use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};
use tokio::{
    runtime::Builder,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use self::oracle::{MoveOracle, ObservedTable, Target};
use crate::{
    FanOut,
    delivery::Delivery,
    error::{ErrorClass, KinesisError},
    lease::MemoryLeaseStore,
    position::KinesisPosition,
    simulation::{
        model::{
            harness::{Harness, Instance, horizon, latest, millis, name, seconds},
            kinesis::EPOCH,
            script::{Fault, Rule},
        },
        random::nemesis::{inject_faults, inject_outage, slow_down_scans, take_table_away},
    },
    subscription::{Subscription, close::Closer, descriptor::KinesisStream, seek::Seeker, start},
    types::record::system_time,
    util::mutex::lock,
};

mod oracle;

const SHARDS: [&str; 2] = ["a.", "b."];
const STEPS: usize = 60;

/// What an instance and its tasks share.
#[derive(Clone)]
struct Process {
    owner: String,
    /// The tick of its start.
    started: u64,
    harness: Arc<Harness>,
    oracle: Arc<Mutex<MoveOracle>>,
    handles: Arc<OnceLock<(Closer, Seeker)>>,
}

struct Node {
    process: Process,
    instance: Instance,
    worker: JoinHandle<()>,
    seek: Option<JoinHandle<()>>,
}

struct Fleet {
    harness: Arc<Harness>,
    oracle: Arc<Mutex<MoveOracle>>,
    rng: Rng,
    nodes: Vec<Node>,
    /// How many names of instances and shards were given.
    names: usize,
    /// Every instance starts at LATEST. The records come after the first start, so all are owed.
    from_the_tip: bool,
}

impl Process {
    /// Tells the oracle of a move that began at this tick.
    fn moved(&self, begun: u64, has_succeeded: bool) {
        let mut oracle = lock(&self.oracle);
        oracle.ended(&self.owner, self.harness.kinesis.millis() + 1);
        if has_succeeded {
            oracle.moved(&self.owner, self.started, begun);
        }
    }

    async fn work(self, mut subscription: Subscription, stop: Option<i64>, mut rng: Rng) {
        self.handles.get_or_init(|| (subscription.closer(), subscription.seeker()));
        let mut held: Vec<(Delivery, u64)> = Vec::new();
        loop {
            match timeout(seconds(2), subscription.next()).await {
                Ok(None) => return,
                Ok(Some(Ok(delivery))) => {
                    assert!(stop.is_none_or(|stop| delivery.arrived_at() < system_time(stop)), "{delivery:?}");
                    let (shard, epoch) = (delivery.shard().as_str(), delivery.epoch());
                    let tick = lock(&self.oracle).delivered(shard, name(&delivery), epoch, self.started);
                    held.push((delivery, tick));
                }
                Ok(Some(Err(KinesisError::Incomplete { .. }))) if subscription.context().is_job() => return,
                Ok(Some(Err(error))) => assert_ne!(error.class(), ErrorClass::Fatal, "{error}"),
                Err(_) => {}
            }
            while !held.is_empty() && (held.len() > 4 || !rng.one_in(3)) {
                let (delivery, tick) = held.remove(rng.index(held.len()));
                if !rng.one_in(10) {
                    lock(&self.oracle).settled(delivery.shard().as_str(), name(&delivery), tick);
                    delivery.ack();
                }
            }
            sleep(millis(rng.below(3) * rng.below(100))).await;
        }
    }
}

impl Fleet {
    async fn begin(seed: u64) -> Self {
        let (mut rng, oracle) = (Rng(seed), Arc::<Mutex<MoveOracle>>::default());
        lock(&oracle).create(&SHARDS, EPOCH + 123);
        let harness = Arc::new(Harness::on(&SHARDS, ObservedTable(MemoryLeaseStore::new(), Arc::clone(&oracle))));
        if rng.one_in(2) {
            harness.kinesis.name_children();
        }
        let from_the_tip = rng.one_in(3);
        let mut fleet = Self { harness, oracle, rng, nodes: Vec::new(), names: 0, from_the_tip };
        let first = fleet.stream().max_leases(1 + fleet.rng.index(3));
        fleet.start(first, None, None);
        while fleet.nodes[0].process.handles.get().is_none() {
            sleep(seconds(1)).await;
        }
        fleet
    }

    fn stream(&mut self) -> KinesisStream {
        let stream = if self.from_the_tip { latest() } else { horizon() };
        let stream = if self.rng.one_in(4) { stream.fan_out(FanOut::registered("moves")) } else { stream };
        // The sink of this fleet has no outages.
        let stream = if self.rng.one_in(2) { stream.sink_check(async || anyhow::Ok(())) } else { stream };
        stream.read_limit(*self.rng.pick(&[2, 20])).drain_timeout(seconds(3)).retry_backoff(millis(100)..=seconds(1))
    }

    fn name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}{}.", self.names)
    }

    /// A position, and the furthest that it may lead.
    fn position(&mut self) -> (KinesisPosition, Target) {
        let (time, records) = (self.past(), lock(&self.oracle).records());
        match self.rng.below(6) {
            0 => (KinesisPosition::latest(), Target::Time(i64::MAX)),
            1 => (KinesisPosition::timestamp(time), Target::Time(time)),
            2 if !records.is_empty() => {
                let (number, target) = self.rng.pick(&records).clone();
                let Target::Record(shard, _) = &target else { unreachable!() };
                (KinesisPosition::sequence(shard.as_str(), number), target)
            }
            _ => (KinesisPosition::horizon(), Target::Time(0)),
        }
    }

    fn past(&mut self) -> i64 {
        self.harness.kinesis.millis() - 1_000 - i64::try_from(self.rng.below(60_000)).unwrap()
    }

    fn join(&mut self) {
        let (stream, stop) = (self.stream(), self.past() + 45_000);
        match self.rng.below(6) {
            0 => self.start(stream.stop_at(KinesisPosition::timestamp(stop)), None, Some(stop)),
            1 => self.start(stream.stop_at_tip(), None, None),
            2 => self.start(stream.max_leases(1), None, None),
            3 => self.start(stream, None, None),
            _ => {
                let (position, target) = self.position();
                self.start(stream.start_at(position), Some(target), None);
            }
        }
    }

    fn start(&mut self, stream: KinesisStream, forced: Option<Target>, stop: Option<i64>) {
        let (owner, started) = (self.name("i"), lock(&self.oracle).tick());
        let instance = self.harness.instance(&owner);
        if !self.nodes.is_empty() && self.rng.one_in(3) {
            inject_faults(&mut self.rng, &instance.service.script, &instance.table.script);
        }
        let begun = forced.map(|target| lock(&self.oracle).asks(&owner, target));
        let (harness, oracle) = (Arc::clone(&self.harness), Arc::clone(&self.oracle));
        let process = Process { owner, started, harness, oracle, handles: Arc::default() };
        let (own, context, rng) = (process.clone(), instance.context(stream), Rng(self.rng.below(u64::MAX)));
        let worker = tokio::spawn(async move {
            let asked_at = Instant::now();
            let subscribed = start::start(context).await;
            if let Some(begun) = begun {
                own.moved(begun, subscribed.is_ok() && asked_at.elapsed() < seconds(30));
            }
            match subscribed {
                Ok(subscription) => own.work(subscription, stop, rng).await,
                Err(error) => assert!(matches!(error, KinesisError::Store { .. }), "{error}"),
            }
        });
        self.nodes.push(Node { process, instance, worker, seek: None });
    }

    fn seek(&mut self, node: usize) {
        let (position, target) = self.position();
        let Node { process, seek, .. } = &mut self.nodes[node];
        let is_free = seek.as_ref().is_none_or(JoinHandle::is_finished);
        let Some((_, seeker)) = process.handles.get().filter(|_| is_free).cloned() else { return };
        let (begun, process) = (lock(&self.oracle).asks(&process.owner, target), process.clone());
        *seek = Some(tokio::spawn(async move { process.moved(begun, seeker.seek(position).await.is_ok()) }));
    }

    /// Makes an instance die, drop or close its subscription.
    async fn leave(&mut self, node: usize) {
        let Node { process, instance, worker, .. } = self.nodes.remove(node);
        lock(&self.oracle).log.push(format!("{} leaves", process.owner));
        match (self.rng.below(3), process.handles.get()) {
            (0, _) => instance.table.script.plan_first(Rule::everything(), Fault::Hang),
            (1, Some((closer, _))) => drop(timeout(millis(self.rng.below(3_000)), closer.close()).await),
            _ => {}
        }
        worker.abort();
        assert!(!worker.await.is_err_and(|error| error.is_panic()), "a worker has panicked");
    }

    fn put(&mut self) {
        for _ in 0..self.rng.index(8) {
            let shard = self.rng.pick(&lock(&self.oracle).open_shards()).clone();
            self.harness.kinesis.put(&shard, 1);
            lock(&self.oracle).put(&shard, self.harness.kinesis.millis());
        }
    }

    fn reshard(&mut self) {
        let open = lock(&self.oracle).open_shards();
        let parents = [self.rng.pick(&open).clone(), self.rng.pick(&open).clone()];
        let children = [self.name("s"), self.name("s")];
        if parents[0] == parents[1] {
            self.harness.kinesis.split(&parents[0], [&children[0], &children[1]]);
            lock(&self.oracle).reshard(&parents[..1], &children);
        } else {
            self.harness.kinesis.merge([&parents[0], &parents[1]], &children[0]);
            lock(&self.oracle).reshard(&parents, &children[..1]);
        }
    }

    async fn step(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let Instance { service, table, .. } = &self.nodes[node].instance;
        match self.rng.below(30) {
            0..7 => self.put(),
            7..9 => self.reshard(),
            9..14 => inject_faults(&mut self.rng, &service.script, &table.script),
            14 => inject_outage(&mut self.rng, &service.script, &table.script),
            15 if self.rng.one_in(2) => slow_down_scans(&mut self.rng, &table.script),
            15 => take_table_away(&mut self.rng, self.nodes.iter().map(|node| &node.instance.table.script)),
            16..21 => self.seek(node),
            21..25 => self.leave(node).await,
            25..28 if self.nodes.len() < 4 => self.join(),
            28 if !self.from_the_tip && self.rng.one_in(3) => {
                sleep(seconds(3)).await;
                self.harness.kinesis.recreate(&SHARDS);
                lock(&self.oracle).log.push("the stream is recreated".to_owned());
                lock(&self.oracle).create(&SHARDS, self.harness.kinesis.millis());
            }
            29 if self.rng.one_in(4) => sleep(seconds(150)).await,
            _ => {}
        }
        let pause = self.rng.below(3) * self.rng.below(3_000);
        self.pass(pause).await;
        if self.nodes.is_empty() {
            self.join();
        }
    }

    async fn pass(&mut self, time: u64) {
        sleep(millis(time)).await;
        for node in self.nodes.extract_if(.., |node| node.worker.is_finished()).collect::<Vec<_>>() {
            node.worker.await.unwrap();
        }
        let oracle = lock(&self.oracle);
        assert!(oracle.violations.is_empty(), "{:?} after\n{}", oracle.violations, tail(&oracle));
    }

    /// Ends all faults, and waits until nothing is owed. Sometimes only a fresh instance is left for that.
    async fn recover(&mut self) {
        let is_fresh = self.rng.one_in(2);
        for node in (0..self.nodes.len()).rev() {
            if is_fresh || self.nodes[node].process.handles.get().is_none() {
                self.leave(node).await;
            }
        }
        let stream = self.stream();
        self.start(stream, None, None);
        self.nodes.iter().for_each(Node::heal);
        self.until_nothing_is_owed().await;
        // Without faults a seek succeeds.
        self.pass(60_000).await;
        let process = self.nodes.last().unwrap().process.clone();
        let begun = lock(&self.oracle).asks(&process.owner, Target::Time(0));
        process.handles.get().unwrap().1.seek(KinesisPosition::horizon()).await.unwrap();
        process.moved(begun, true);
        self.until_nothing_is_owed().await;
    }

    async fn until_nothing_is_owed(&mut self) {
        let (mut owed, mut since) = (Vec::new(), Instant::now());
        while !owed.is_empty() || self.nodes.iter().any(Node::is_seeking) || since.elapsed() < seconds(1) {
            assert!(since.elapsed() < seconds(180), "{owed:?} are owed after\n{}", tail(&lock(&self.oracle)));
            self.pass(1_000).await;
            let left = lock(&self.oracle).owed();
            if left != owed {
                (owed, since) = (left, Instant::now());
            }
        }
    }
}

impl Node {
    fn heal(&self) {
        self.instance.service.script.heal();
        self.instance.table.script.heal();
    }

    fn is_seeking(&self) -> bool {
        self.seek.as_ref().is_some_and(|seek| !seek.is_finished())
    }
}

fn tail(oracle: &MoveOracle) -> String {
    let entries = std::env::var("KINESIS_STREAM_LOG").ok().and_then(|entries| entries.parse().ok()).unwrap_or(30);
    oracle.log[oracle.log.len().saturating_sub(entries)..].join("\n")
}

/// Returns the log, and how many records moves made owed again during the faults.
fn play(seed: u64) -> (Vec<String>, usize) {
    let _names = ReplayHint(seed);
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(async {
        let mut fleet = Fleet::begin(seed).await;
        for _ in 0..STEPS {
            fleet.step().await;
        }
        let replays = lock(&fleet.oracle).replays;
        fleet.recover().await;
        (lock(&fleet.oracle).log.clone(), replays)
    })
}

// A6, H1, H7, R5, R6, R14, Z3
#[test]
fn a_moved_fleet_delivers_what_its_rows_owe_parents_first() {
    let replays: Vec<usize> = sampled(2, seeds(25)).map(|seed| play(seed).1).collect();
    println!("{} seeds: moves made {} records owed again", replays.len(), replays.iter().sum::<usize>());
}

// A failed seed can be replayed.
#[test]
fn the_same_seed_replays_the_same_moves() {
    let play_all = || sampled(3, [3, 2, 1]).map(play).collect::<Vec<_>>();
    let runs = play_all();
    assert!(runs.iter().any(|(_, replays)| *replays > 0));
    assert_eq!(runs, play_all());
}
