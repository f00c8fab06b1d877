//! The driver: it moves the clocks, and draws what happens.

use std::sync::Arc;

use kinesis_stream_seeds::Rng;
use tokio::time::sleep;

use super::{
    super::nemesis::{inject_faults, inject_outage, take_table_away},
    item::RecordId,
    node::Node,
    plan::{Leases, Plan, Setting, Sink, Weather},
    starts::{Backup, SINK_DELAY},
    world::{STOP, World},
};
use crate::{
    KinesisPosition, MemoryLeaseStore,
    simulation::model::harness::{CapturedLogs, millis},
    stats::SubscriptionStats,
    util::mutex::lock,
};

/// The most processes at a time.
const MOST: usize = 3;

/// The longest step of the outer clock, in milliseconds.
const STEP: u64 = 300;

/// By then, in milliseconds, the last call of a dead process has reached the lease table.
const LONGEST_DELAY: u64 = 7_000;

/// Ten records that panic in a row end the program at each start (A15).
const MOST_PANICKING_RECORDS: usize = 9;

pub(super) struct Fleet {
    pub(super) nodes: Vec<Node>,
    /// The processes that close, or that dropped their pipeline and end at some time.
    pub(super) leaving: Vec<(Node, Option<u64>)>,
    pub(super) world: Arc<World>,
    pub(super) rng: Rng,
    pub(super) leases: Arc<MemoryLeaseStore>,
    pub(super) backup: Option<Backup>,
    started: usize,
    /// When a process last ran.
    last_alive: Option<u64>,
    /// The last field, so that it outlives the spans of the processes.
    pub(super) logs: CapturedLogs,
}

impl Fleet {
    pub(super) fn begin(plan: Plan, mut rng: Rng) -> Self {
        let (world, leases) = (World::new(plan, &mut rng), Arc::new(MemoryLeaseStore::new()));
        let (nodes, leaving, logs) = (Vec::new(), Vec::new(), CapturedLogs::new());
        let mut fleet = Self { nodes, leaving, world, rng, leases, backup: None, started: 0, last_alive: None, logs };
        fleet.start_first();
        fleet
    }

    pub(super) fn step(&mut self) {
        let (weather, stream) = (self.world.plan.weather, self.rng.index(self.world.streams.len()));
        match self.rng.below(28) {
            // A relay gets a backlog that can outlast a drain.
            0 if matches!(self.world.plan.sink, Sink::Relay(_)) => (0..12).for_each(|_| self.put()),
            0..10 => self.put(),
            10..12 => self.reshard(stream),
            17..20 if self.world.plan.starts.stops => self.stop_all(),
            20..23 if self.world.plan.starts.stops => self.back_up(),
            _ if weather == Weather::Calm || self.nodes.is_empty() => {}
            12..15 => self.join(),
            15 | 27 => {
                // The outage begins while the calls for a burst run.
                if self.rng.one_in(2) {
                    (0..4).for_each(|_| self.put());
                    let time = self.rng.below(1_200);
                    self.pass(time);
                }
                self.begin_outage(15_000);
            }
            16 if self.rng.one_in(2) => {
                self.note("the lease table is away");
                let links = self.nodes.iter().flat_map(|node| &node.program.links);
                take_table_away(&mut self.rng, links.map(|link| &link.table.script));
            }
            _ => self.disturb(stream),
        }
        if self.nodes.is_empty() {
            self.join();
        }
        let pause = if self.rng.one_in(2) { self.rng.below(400) } else { self.rng.below(5_000) };
        let now = self.world.clock.millis();
        if self.world.plan.has(Setting::Bounded) && (now..now + pause).contains(&(STOP - 1)) {
            (0..self.world.streams.len()).for_each(|stream| self.may_end_with_bad_records(stream));
        }
        self.pass(pause);
    }

    /// Takes the sink down for up to this many milliseconds.
    pub(super) fn begin_outage(&mut self, longest: u64) {
        let what = self.world.outages.begin(self.rng.below(longest + 1));
        self.note(&what);
    }

    pub(super) fn reshard(&mut self, stream: usize) {
        self.may_end_with_bad_records(stream);
        let what = lock(&self.world.streams[stream]).reshard(&mut self.rng);
        self.note(&what);
    }

    /// Does something to one process.
    fn disturb(&mut self, stream: usize) {
        let (n, now) = (self.rng.index(self.nodes.len()), self.world.clock.millis());
        let program = Arc::clone(&self.nodes[n].program);
        let (link, handles) = (&program.links[stream], program.handles().get(stream).cloned());
        let what = match (self.rng.below(16), handles) {
            (0..2, _) => {
                self.nodes.remove(n);
                "dies"
            }
            (2..4, _) => {
                self.nodes[n].close();
                self.leaving.push((self.nodes.remove(n), None));
                "closes"
            }
            (4, _) => {
                self.nodes[n].task.abort();
                self.leaving.push((self.nodes.remove(n), Some(now + self.rng.below(3_000))));
                "drops its pipeline"
            }
            (5..7, _) => {
                self.nodes[n].host.stopped_until = now + self.rng.below(20_000);
                self.world.outages.process_is_stopped();
                "is stopped"
            }
            (7, _) => {
                inject_outage(&mut self.rng, &link.service.script, &link.table.script);
                "has an outage"
            }
            (8..11, Some(handles)) => {
                let time = millis(self.rng.below(6_000));
                drop(self.nodes[n].host.runtime.spawn(async move {
                    handles.pauser.pause();
                    sleep(time).await;
                    handles.pauser.resume();
                }));
                "pauses"
            }
            (11..15, Some(handles)) if self.world.plan.weather == Weather::FaultsAndSeeks => {
                self.world.oracle().seeks(stream);
                let seek = async move { handles.seeker.seek(KinesisPosition::horizon()).await };
                drop(self.nodes[n].host.runtime.spawn(seek));
                "seeks back"
            }
            _ => {
                inject_faults(&mut self.rng, &link.service.script, &link.table.script);
                "has calls that fail"
            }
        };
        self.note(&format!("{} {what}", program.owner));
    }

    /// Starts a process, if there is room. A process without a lease store runs alone.
    pub(super) fn join(&mut self) {
        let is_in_memory = self.world.plan.starts.leases == Leases::InMemory;
        let delay = if is_in_memory { SINK_DELAY } else { LONGEST_DELAY };
        let is_alone = self.last_alive.is_none_or(|at| self.world.clock.millis() > at + delay);
        if self.nodes.len() < MOST && (is_alone || !is_in_memory) {
            self.started += 1;
            self.last_alive = Some(self.world.clock.millis());
            self.note(&format!("i{} joins", self.started));
            self.nodes.push(Node::start(&self.world, &self.leases, format!("i{}", self.started).into(), &mut self.rng));
        }
    }

    /// Puts a few records.
    pub(super) fn put(&mut self) {
        for _ in 0..=self.rng.below(12) {
            let stream = self.rng.index(self.world.streams.len());
            let shard = *self.rng.pick(&lock(&self.world.streams[stream]).open_shards());
            let is_first = lock(&self.world.streams[stream]).is_empty(shard);
            if self.world.plan.bad_records.is_some_and(|odds| self.rng.one_in(if is_first { 3 } else { odds })) {
                self.put_short_run(stream, shard);
            } else {
                self.put_one(stream, shard);
            }
        }
    }

    /// Now and then puts bad records into the open shards of a stream, before these end.
    fn may_end_with_bad_records(&mut self, stream: usize) {
        let open = lock(&self.world.streams[stream]).open_shards();
        for shard in open {
            if self.world.plan.bad_records.is_some() && self.rng.one_in(3) {
                self.put_short_run(stream, shard);
            }
        }
    }

    fn put_short_run(&mut self, stream: usize, shard: u64) {
        let length = *self.rng.pick(&[1, 1, 1, 3]);
        self.put_bad(stream, shard, length);
    }

    /// Puts a run of records that one function always fails.
    pub(super) fn put_bad(&mut self, stream: usize, shard: u64, length: u64) {
        let records: Vec<_> = (0..length).flat_map(|_| self.put_one(stream, shard)).collect();
        let (plan, mut oracle) = (&self.world.plan, self.world.oracle());
        let mut sites = plan.sites();
        if oracle.panicking_records() + records.len() > MOST_PANICKING_RECORDS {
            sites.retain(|site| !plan.panics_at(*site));
        }
        oracle.add_bad(&records, *self.rng.pick(&sites));
    }

    /// Puts a record into each open shard.
    pub(super) fn trickle(&mut self) {
        for stream in 0..self.world.streams.len() {
            let open = lock(&self.world.streams[stream]).open_shards();
            for shard in open {
                self.put_one(stream, shard);
            }
        }
    }

    pub(super) fn put_one(&mut self, stream: usize, shard: u64) -> Vec<RecordId> {
        let user_records = if self.world.plan.has(Setting::Aggregates) { 1 + self.rng.index(3) } else { 1 };
        let records = lock(&self.world.streams[stream]).put(shard, user_records, &mut self.rng);
        for record in &records {
            self.world.oracle().put(*record);
        }
        records
    }

    /// Lets this many milliseconds pass. Fails at the first violation.
    pub(super) fn pass(&mut self, time: u64) {
        let clock = self.world.clock.clone();
        let until = clock.millis() + time;
        while clock.millis() < until {
            let step = (1 + self.rng.below(STEP)).min(until - clock.millis());
            clock.advance(step);
            self.world.network.deliver();
            self.world.collect_letters();
            let first = self.rng.index(self.nodes.len().max(1));
            self.nodes.rotate_left(first);
            for node in self.nodes.iter_mut().chain(self.leaving.iter_mut().map(|(node, _)| node)) {
                self.world.oracle().ledger.running = Some(Arc::clone(&node.program.owner));
                node.host.step(step, clock.millis());
                self.last_alive = Some(clock.millis());
            }
            self.world.oracle().ledger.running = None;
        }
        let violation = self.world.oracle().violation();
        assert!(violation.is_none(), "{}", violation.unwrap_or_default());
        assert!(!self.nodes.iter().any(|node| node.task.is_finished()), "panic: a pipeline has panicked");
        self.leaving.retain_mut(|(node, ends_at)| match ends_at {
            Some(at) => until < *at,
            None if node.task.is_finished() => {
                node.host.runtime.block_on(&mut node.task).expect("panic: a pipeline has panicked while it closed");
                false
            }
            None => true,
        });
    }

    pub(super) fn keep_one_running(&mut self) {
        if self.nodes.is_empty() {
            self.join();
        }
    }

    /// The statistics of each subscription that runs.
    pub(super) fn stats(&self) -> Vec<SubscriptionStats> {
        let of_node = |node: &Node| {
            let _entered = node.host.runtime.enter();
            node.program.handles().iter().map(|handles| handles.stats.snapshot()).collect::<Vec<_>>()
        };
        self.nodes.iter().flat_map(of_node).collect()
    }

    /// Whether the health of every subscription is ok. A process that starts again has no health yet.
    pub(super) fn is_healthy(&self) -> bool {
        let stats = self.stats();
        stats.len() == self.nodes.len() * self.world.streams.len() && stats.iter().all(|stats| stats.health().is_ok())
    }

    pub(super) fn note(&self, what: &str) {
        self.world.oracle().note(what);
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.world.oracle().print_log();
    }
}
