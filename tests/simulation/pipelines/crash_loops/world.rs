//! Processes under supervisors, with records and troubles that end them.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    future::{pending, ready},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures::{StreamExt, TryFutureExt, TryStreamExt, channel::mpsc, future::join_all};
use tokio::{
    select,
    time::{Duration, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::super::steps::{Bucket, Item, Items, Transactions, files, split};
use crate::{
    Batch, BatchFailures, DeadLetter, Delivery, DeliveryStreamExt, KinesisError, KinesisStream, StatsHandle,
    Subscription, TryChunkStreamExt,
    adapters::Folded,
    simulation::{
        model::{
            harness::{Harness, Instance, millis, reliable, seconds},
            quotas::Quotas,
            script::{Fault, Rule},
        },
        positions::exactly_once::sink::Sink,
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

/// A pipeline that looks each record up, and writes it. Either can end the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Loop,
    /// Lends the subscription to the loop, and closes it after an error.
    LendingLoop,
    /// Feeds a worker through a channel, and closes the subscription after the worker's error.
    Channel,
    Concurrent,
    /// Reports an error before it returns it.
    Reporting,
    Chunks,
    Batches,
    ByKey,
    Handle,
    Folds,
    Table,
    TableOfParts,
    Archive,
    CustomSink,
    CustomChunks,
}

impl Shape {
    pub(super) const ALL: [Self; 15] = [
        Self::Loop,
        Self::LendingLoop,
        Self::Channel,
        Self::Concurrent,
        Self::Reporting,
        Self::Chunks,
        Self::Batches,
        Self::ByKey,
        Self::Handle,
        Self::Folds,
        Self::Table,
        Self::TableOfParts,
        Self::Archive,
        Self::CustomSink,
        Self::CustomChunks,
    ];

    fn has_built_in_sink(self) -> bool {
        matches!(self, Self::Table | Self::TableOfParts | Self::Archive)
    }

    pub(super) fn is_exactly_once(self) -> bool {
        self.has_built_in_sink() || matches!(self, Self::CustomSink | Self::CustomChunks)
    }
}

#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are drawn independently")]
pub(super) struct Program {
    pub(super) shape: Shape,
    pub(super) acks_on_drop: bool,
    pub(super) remembers_acks: bool,
    pub(super) has_dead_letters: bool,
    /// Whether a built-in sink has a check too. Any other sink always has one.
    pub(super) checks_built_in_sink: bool,
    /// Whether the program finishes some records without its sink, unless that stores positions.
    pub(super) ignores: bool,
    /// Whether the process lives long enough after an error to release its leases.
    pub(super) releases: bool,
    /// The milliseconds that a lookup takes.
    pub(super) lookup: u64,
}

impl Program {
    pub(super) fn of(shape: Shape) -> Self {
        Self {
            shape,
            acks_on_drop: false,
            remembers_acks: false,
            has_dead_letters: true,
            checks_built_in_sink: false,
            ignores: false,
            releases: true,
            lookup: 2,
        }
    }
}

/// How a record ends the program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    FailsLookup,
    Aborts,
    FailsWrite,
}

/// What ends the program although no record is to blame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trouble {
    #[default]
    None,
    SinkIsDown,
    /// The sink is down, and the program lets the library retry. This alone does not end it.
    Outage,
    AbortsInEveryLookup,
    AbortsInSecondLookup,
    /// The process is killed this many milliseconds after it has subscribed.
    KilledAfter(u64),
    /// The process is killed this many milliseconds after its first lookup has begun.
    KilledAtWork(u64),
    /// The subscription is closed this many milliseconds after its start.
    ClosedAfter(u64),
}

#[derive(Default)]
pub(super) struct State {
    pub(super) poison: BTreeMap<String, Fate>,
    /// The records that `Shape::Loop` nacks.
    pub(super) refused: BTreeSet<String>,
    pub(super) trouble: Trouble,
    /// How many calls of the check fail at each start, although the sink works.
    pub(super) cold_checks: usize,
    pub(super) quotas: Option<Arc<Quotas>>,
    pub(super) looked_up: Vec<String>,
    pub(super) written: Vec<String>,
    /// The name and the reason of each dead letter.
    pub(super) letters: BTreeMap<String, String>,
    pub(super) starts: usize,
    /// The processes that have left no count of crashes, because the checkpoints were still moving.
    pub(super) uncounted_ends: usize,
    pub(super) last: Option<(Arc<Instance>, StatsHandle)>,
}

impl State {
    fn is_sink_down(&self) -> bool {
        matches!(self.trouble, Trouble::SinkIsDown | Trouble::Outage)
    }
}

pub(super) struct World {
    pub(super) harness: Harness,
    pub(super) program: Program,
    pub(super) state: Mutex<State>,
    table: Sink,
    bucket: Bucket,
}

#[derive(Clone)]
struct Process {
    world: Arc<World>,
    instance: Arc<Instance>,
    is_dead: CancellationToken,
    lookups: Arc<Mutex<usize>>,
}

fn failure() -> KinesisError {
    KinesisError::invalid("table", "missing")
}

fn named(record: Delivery) -> Item {
    let name = record.extended_sequence_number().to_string();
    record.map(|_| name)
}

impl Process {
    fn kill(&self) {
        self.instance.table.script.plan_first(Rule::everything(), Fault::Hang);
        self.instance.service.script.plan_first(Rule::everything(), Fault::Hang);
        self.is_dead.cancel();
    }

    async fn look_up(self, item: Item) -> Result<Item, KinesisError> {
        let nth = *lock(&self.lookups);
        *lock(&self.lookups) += 1;
        lock(&self.world.state).looked_up.push(item.payload().clone());
        if let (0, Trouble::KilledAtWork(after)) = (nth, lock(&self.world.state).trouble) {
            let process = self.clone();
            tokio::spawn(async move {
                sleep(millis(after)).await;
                process.kill();
            });
        }
        sleep(millis(self.world.program.lookup)).await;
        let (fate, trouble) = {
            let state = lock(&self.world.state);
            (state.poison.get(item.payload()).copied(), state.trouble)
        };
        let is_broken = trouble == Trouble::AbortsInEveryLookup || trouble == Trouble::AbortsInSecondLookup && nth == 1;
        if fate == Some(Fate::Aborts) || is_broken {
            self.kill();
        }
        if self.is_dead.is_cancelled() {
            pending::<()>().await;
        }
        if fate == Some(Fate::FailsLookup) { Err(failure()) } else { Ok(item) }
    }

    fn write<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Result<(), KinesisError> {
        let (names, mut state) = (Vec::from_iter(names), lock(&self.world.state));
        let is_poison = |name: &&String| state.poison.get(*name) == Some(&Fate::FailsWrite);
        let ignores = self.world.program.ignores && !self.world.program.shape.is_exactly_once();
        let needs_sink = !ignores || names.iter().any(|name| name.ends_with(['0', '5']));
        if self.is_dead.is_cancelled() || needs_sink && state.is_sink_down() || names.iter().any(is_poison) {
            return Err(failure());
        }
        state.written.extend(names.into_iter().cloned());
        Ok(())
    }

    fn retries(&self) -> bool {
        lock(&self.world.state).trouble == Trouble::Outage
    }

    /// Writes in a function whose errors the library would retry, so a failure has to abort to end the program.
    fn write_or_abort<'a>(&self, names: impl IntoIterator<Item = &'a String>) -> Result<(), KinesisError> {
        let written = self.write(names);
        if written.is_err() && !self.retries() {
            self.kill();
        }
        written
    }

    fn finish(&self, items: Vec<Item>) -> Result<(), KinesisError> {
        if items.iter().any(|item| lock(&self.world.state).refused.contains(item.payload())) {
            Batch::from_iter(items).unavailable("the tenant is down");
            return Ok(());
        }
        match self.write(items.iter().map(Item::payload)) {
            Ok(()) => items.into_iter().filter(|_| !self.world.program.acks_on_drop).for_each(Item::ack),
            Err(error) if self.retries() => Batch::from_iter(items).nack_because(error),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn handle(self, item: Item) -> Result<(), KinesisError> {
        self.run_call(async { self.finish(vec![self.clone().look_up(item).await?]) }).await
    }

    async fn run_call(&self, call: impl Future<Output = Result<(), KinesisError>>) -> Result<(), KinesisError> {
        if self.world.program.acks_on_drop { crate::ack_on_drop(call).await } else { call.await }
    }

    fn stream(&self) -> KinesisStream {
        let (program, process, mut stream) = (self.world.program, self.clone(), reliable());
        if program.remembers_acks && !program.shape.is_exactly_once() {
            stream = stream.remember_acks();
        }
        if program.checks_built_in_sink || !program.shape.has_built_in_sink() {
            let world = Arc::clone(&self.world);
            let calls = AtomicUsize::new(0);
            let check = move || {
                let state = lock(&world.state);
                let is_cold = calls.fetch_add(1, Ordering::Relaxed) < state.cold_checks;
                if is_cold || state.is_sink_down() { Err(failure()) } else { Ok(()) }
            };
            stream = stream.sink_check(move || ready(check()));
        }
        let write_letter = move |letter: DeadLetter| {
            if process.is_dead.is_cancelled() {
                return ready(Err(failure()));
            }
            let name = letter.record().extended_sequence_number().to_string();
            lock(&process.world.state).letters.insert(name, letter.reason().to_owned());
            ready(Ok(()))
        };
        if program.has_dead_letters { stream.dead_letter_with(write_letter) } else { stream }
    }

    async fn subscribe(&self, stream: KinesisStream) -> Subscription {
        let subscription = self.instance.subscribe(stream).await;
        let mut state = lock(&self.world.state);
        state.last = Some((Arc::clone(&self.instance), subscription.stats_handle()));
        let (process, closer, trouble) = (self.clone(), subscription.closer(), state.trouble);
        if let Trouble::KilledAfter(after) | Trouble::ClosedAfter(after) = trouble {
            tokio::spawn(async move {
                sleep(millis(after)).await;
                if let Trouble::KilledAfter(_) = trouble { process.kill() } else { drop(closer.close().await) }
            });
        }
        subscription
    }

    async fn found(&self, stream: KinesisStream) -> Items {
        let process = self.clone();
        let items = self.subscribe(stream).await.map_ok(named);
        items.map_ok(move |item| process.clone().look_up(item)).try_buffer_unordered(16).boxed()
    }

    async fn run_plain(&self) -> Result<(), KinesisError> {
        let (stream, handle) = (self.stream(), |record| self.clone().handle(named(record)));
        match self.world.program.shape {
            Shape::Loop => self.subscribe(stream).await.try_for_each(handle).await,
            Shape::LendingLoop => {
                let mut subscription = self.subscribe(stream).await;
                let result = (&mut subscription).try_for_each(handle).await;
                subscription.close().await;
                result
            }
            Shape::Channel => {
                let (subscription, (sender, worker)) = (self.subscribe(stream).await, mpsc::channel(16));
                let closer = subscription.closer();
                let _reader = AbortOnDropHandle::new(tokio::spawn(subscription.map(Ok).forward(sender)));
                let result = worker.try_for_each(handle).await;
                closer.close().await;
                result
            }
            Shape::Reporting => {
                let report = async |error| {
                    sleep(millis(if self.world.program.acks_on_drop { 50 } else { 500 })).await;
                    Err(error)
                };
                self.subscribe(stream).await.try_for_each_concurrent(16, |record| handle(record).or_else(report)).await
            }
            Shape::Concurrent => self.subscribe(stream).await.try_for_each_concurrent(16, handle).await,
            Shape::ByKey => self.subscribe(stream).await.buffer_by_key(16, handle).try_collect().await,
            Shape::Chunks => {
                let chunks = self.found(stream).await.try_chunks_timeout(100, seconds(5));
                chunks.try_for_each_chunk(|chunk| self.run_call(async { self.finish(chunk) })).await
            }
            Shape::Batches => {
                let batches = self.found(stream).await.batches(100)?;
                batches.try_for_each(|batch| self.run_call(async { self.finish(batch.into_iter().collect()) })).await
            }
            Shape::Handle => {
                let write = async |item: &Item| self.write_or_abort([item.payload()]);
                self.found(stream).await.handle(16, write).await
            }
            _ => {
                let add = |names: &mut Vec<String>, item: &Item| {
                    names.push(item.payload().clone());
                    Ok::<_, Infallible>(1)
                };
                let folds = self.found(stream).await.fold_by_shard(|_| Vec::new(), add).max_wait(seconds(5));
                let finish = async |fold: Folded<Vec<String>>| {
                    match self.write(&fold.value) {
                        Ok(()) => fold.acks.ack(),
                        Err(error) if self.retries() => fold.acks.nack_because(error),
                        Err(error) => return Err(error),
                    }
                    Ok(())
                };
                folds.try_for_each(finish).await
            }
        }
    }

    async fn run_exactly_once(&self) -> Result<(), KinesisError> {
        let (stream, World { table, bucket, program, .. }) = (self.stream(), &*self.world);
        let to_table = async |batch: Arc<Batch<String>>| {
            let written = self.write_or_abort(batch.payloads());
            if self.is_dead.is_cancelled() {
                pending::<()>().await;
            }
            written.map_err(|_| "the table is down")?;
            for to in batch.sink_positions() {
                let rows = batch.iter().filter(|row| row.shard() == to.shard());
                table.write(&to, rows.map(|row| (row.sink_position(), row.payload().clone())).collect())?;
            }
            Ok::<_, &str>(BatchFailures::none())
        };
        match program.shape {
            Shape::Table | Shape::TableOfParts => {
                let sink = Transactions::on(table);
                let found = self.found(sink.resumes(stream)).await;
                let rows = if program.shape == Shape::Table { found } else { split(found, 2) };
                let down = |error: KinesisError| DatabaseFailure { fault: FaultKind::Outage, error: error.into() };
                sink.write(rows, |row| self.write_or_abort([row.payload()]).map_err(down)).await
            }
            Shape::Archive => {
                let archive = bucket.archive();
                archive.write(self.found(archive.resume(stream)).await, files(5)).await
            }
            Shape::CustomSink => self.found(table.resumes(stream)).await.batches(100)?.process(8, to_table).await,
            _ => {
                let found = self.found(table.resumes(stream)).await.resequence();
                found.try_chunks_timeout(100, seconds(5)).process_chunks(to_table).await
            }
        }
    }
}

impl World {
    pub(super) fn new(shards: &[&str], program: Program) -> Arc<Self> {
        // The error of a scope is a nack, after which the polls of another task show that the program goes on (A18).
        let program = Program { acks_on_drop: program.acks_on_drop && program.shape != Shape::Channel, ..program };
        let harness = Harness::new(shards);
        Arc::new(Self { harness, program, state: Mutex::default(), table: Sink::default(), bucket: Bucket::default() })
    }

    pub(super) fn poison(&self, names: &[&str], fate: Fate) {
        lock(&self.state).poison.extend(names.iter().map(|name| ((*name).to_owned(), fate)));
    }

    pub(super) fn set_trouble(&self, trouble: Trouble) {
        lock(&self.state).trouble = trouble;
    }

    pub(super) fn starts(&self) -> usize {
        lock(&self.state).starts
    }

    pub(super) fn letters(&self) -> Vec<String> {
        lock(&self.state).letters.keys().cloned().collect()
    }

    /// The records in the sink, in the order in which they were written. The first part stands for its record.
    pub(super) async fn rows(&self) -> Vec<String> {
        match self.program.shape {
            Shape::Archive => self.bucket.rows().await,
            Shape::TableOfParts => {
                self.table.rows().iter().filter_map(|row| row.strip_suffix("/0")).map(str::to_owned).collect()
            }
            shape if shape.is_exactly_once() => self.table.rows(),
            _ => lock(&self.state).written.clone(),
        }
    }

    /// Runs one process to its end.
    pub(super) async fn run_process(self: &Arc<Self>) {
        lock(&self.state).starts += 1;
        let instance = Arc::new(self.harness.instance(&format!("process {}", self.starts())));
        if let Some(quotas) = &lock(&self.state).quotas {
            instance.service.share_quotas(quotas);
        }
        let process =
            Process { world: Arc::clone(self), instance, is_dead: CancellationToken::new(), lookups: Arc::default() };
        // The test may end the process by dropping this future.
        let _exit = Exit(&process);
        let pipeline = async {
            if self.program.shape.is_exactly_once() {
                Box::pin(process.run_exactly_once()).await
            } else {
                Box::pin(process.run_plain()).await
            }
        };
        select! {
            biased;
            () = process.is_dead.cancelled() => {}
            result = pipeline => sleep(seconds((self.program.releases || result.is_ok()).into())).await,
        }
        let rows = join_all(["a", "b", "c", "x", "y"].map(|shard| self.harness.row(shard))).await;
        let marks: Vec<_> =
            rows.into_iter().flatten().filter_map(|row| Some(format!("{}: {}", row.checkpoint?, row.quiet?))).collect();
        if !marks.iter().any(|mark| mark.contains("crash/1")) {
            lock(&self.state).uncounted_ends += 1;
        }
        let last = lock(&self.state).looked_up.iter().rev().take(3).cloned().collect::<Vec<_>>();
        println!("{} ms: {} has ended after {last:?}: {marks:?}", self.harness.millis(), process.instance.owner);
    }

    /// Restarts each of `instances` processes a second after its end, for as long as `test` takes.
    pub(super) async fn supervise<T>(self: &Arc<Self>, instances: u64, test: impl Future<Output = T>) -> T {
        let supervisor = async |instance| {
            sleep(millis(300 * instance)).await;
            loop {
                self.run_process().await;
                sleep(seconds(1)).await;
            }
        };
        select! {
            biased;
            result = test => result,
            _ = join_all((0..instances).map(supervisor)) => unreachable!(),
        }
    }

    /// Waits until this many different records are in the sink or in dead letters. Returns whether that took less than
    /// `limit`.
    pub(super) async fn has_finished(&self, records: usize, limit: Duration) -> bool {
        let finished = async {
            while self.rows().await.into_iter().chain(self.letters()).collect::<BTreeSet<_>>().len() < records {
                sleep(seconds(2)).await;
            }
        };
        timeout(limit, finished).await.is_ok()
    }
}

struct Exit<'a>(&'a Process);

impl Drop for Exit<'_> {
    fn drop(&mut self) {
        self.0.kill();
    }
}
