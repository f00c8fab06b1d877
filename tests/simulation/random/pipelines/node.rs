//! One simulated process. It runs the pipeline, and starts it again when it ends, as a supervisor would.

use std::{
    panic::{AssertUnwindSafe, resume_unwind},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::{
    FutureExt, StreamExt,
    future::{join, join_all, pending},
    stream::select_all,
};
use kinesis_stream_seeds::Rng;
use tokio::{runtime::Builder, select, task::JoinHandle, time::sleep};

use super::{
    super::deadline,
    archive, chunk_sinks,
    database::{self, DrawnDatabase},
    item::{Flow, STREAMS},
    ledger::{EndWatch, Subscriber},
    lockstep::in_lockstep,
    obstruction,
    oracle::Place,
    plain_sinks,
    plan::{Leases, Setting, Sink, Step, Weather},
    position_sinks, relay, source,
    starts::{self, SINK_DELAY},
    steps,
    world::{DRAWN_PANIC, World},
};
use crate::{
    Closer, KinesisError, MemoryLeaseStore, Pauser, Seeker, StatsHandle, Subscription, SubscriptionState,
    client::kinesis::Service,
    engine::state::context::{SubscriptionContext, SubscriptionIdentity},
    error::chain::ErrorChain,
    lease::LeaseStore,
    simulation::model::{
        harness::{millis, seconds},
        host::Host,
        network::NetworkedTable,
        scripted_service::ScriptedService,
    },
    sinks::{archive::Archive, database::sink::DatabaseSink},
    subscription::{signals::ShutdownListener, start::start},
    util::mutex::lock,
};

/// How a process reaches one stream and its leases.
pub(super) struct Link {
    pub(super) service: Arc<ScriptedService>,
    pub(super) table: Arc<NetworkedTable<MemoryLeaseStore>>,
}

/// The handles of one subscription.
#[derive(Clone)]
pub(super) struct Handles {
    closer: Closer,
    pub(super) stats: StatsHandle,
    pub(super) seeker: Seeker,
    pub(super) pauser: Pauser,
}

pub(super) struct Node {
    pub(super) host: Host,
    pub(super) program: Arc<Program>,
    pub(super) task: JoinHandle<()>,
}

/// What a process runs. It has a link and, once it has subscribed, handles for each stream.
pub(super) struct Program {
    world: Arc<World>,
    pub(super) owner: Arc<str>,
    pub(super) links: Vec<Link>,
    handles: Mutex<Vec<Handles>>,
    listener: ShutdownListener,
    /// The subscriptions of the current run, also those that still start. None between two runs.
    run: Mutex<Option<Vec<Arc<SubscriptionContext>>>>,
    is_closing: AtomicBool,
}

impl Node {
    /// Starts a process.
    pub(super) fn start(world: &Arc<World>, leases: &Arc<MemoryLeaseStore>, owner: Arc<str>, rng: &mut Rng) -> Self {
        // Watermarks are judged in calm weather. They rest on the host's clock keeping pace with the service's.
        let speed = 950 + rng.below(101);
        let speed = if world.plan.weather == Weather::Calm { 1_000 } else { speed };
        // The number of turns that the scheduler makes depends on the blocking thread, so no order may depend on it.
        let mut builder = Builder::new_current_thread();
        let host = Host::new(builder.max_blocking_threads(1).global_queue_interval(1), speed);
        let entered = host.runtime.enter();
        let lag = *rng.pick(&[1, 1, 20, 400]);
        let links = world.streams.iter().map(|content| Link {
            service: Arc::new(ScriptedService::new(&lock(content).kinesis)),
            table: Arc::new(NetworkedTable::new(&world.network, leases, (seconds(10), lag), Rng(rng.below(u64::MAX)))),
        });
        let (world, links) = (Arc::clone(world), links.collect());
        let program = Arc::new(Program {
            world,
            owner,
            links,
            handles: Mutex::default(),
            listener: ShutdownListener::new(),
            run: Mutex::default(),
            is_closing: false.into(),
        });
        drop(entered);
        Self { task: host.runtime.spawn(Arc::clone(&program).supervise(Arc::clone(leases))), host, program }
    }

    /// Sends it a signal, and now and then a second one. Its task ends when the pipeline has.
    pub(super) fn close(&self) {
        self.program.is_closing.store(true, Ordering::Relaxed);
        let program = Arc::clone(&self.program);
        let second = program.world.fails(4).then(|| millis(program.world.below(4_000)));
        drop(self.host.runtime.spawn(async move {
            program.listener.on_signal();
            let repeat = async {
                if let Some(pause) = second {
                    sleep(pause).await;
                    program.listener.on_signal();
                }
            };
            join(program.judge_close(), repeat).await;
        }));
    }

    /// Ends its faults and pauses.
    pub(super) fn heal(&mut self) {
        self.host.heal();
        for link in &self.program.links {
            link.service.script.heal();
            link.table.heal();
        }
        let _entered = self.host.runtime.enter();
        self.program.handles().iter().for_each(|handles| handles.pauser.resume());
    }
}

impl Program {
    pub(super) fn handles(&self) -> Vec<Handles> {
        lock(&self.handles).clone()
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Relaxed)
    }

    async fn supervise(self: Arc<Self>, leases: Arc<MemoryLeaseStore>) {
        let is_in_memory = self.world.plan.starts.leases == Leases::InMemory;
        while !self.is_closing() {
            if is_in_memory {
                starts::forget(&leases);
            }
            *lock(&self.run) = Some(Vec::new());
            self.run().await;
            *lock(&self.run) = None;
            sleep(if is_in_memory && !self.is_closing() { millis(SINK_DELAY * 11 / 10) } else { seconds(1) }).await;
        }
    }

    async fn subscribe(
        &self,
        index: usize,
        archive: Option<&Archive>,
        sink: &DatabaseSink<DrawnDatabase>,
    ) -> (Subscription, Arc<Subscriber>) {
        loop {
            let subscriber = source::subscriber(&self.world, &self.owner);
            let stream = subscriber.checker.attach(source::settings(&self.world, index, archive, sink));
            let (_, settings) = stream.into_validated().unwrap();
            let identity = SubscriptionIdentity {
                consumer: "test".into(),
                stream: STREAMS[index].into(),
                owner: Arc::clone(&self.owner),
            };
            let Link { service, table } = &self.links[index];
            let (calls, store) = (Arc::clone(service) as Arc<dyn Service>, Arc::clone(table) as Arc<dyn LeaseStore>);
            let context = SubscriptionContext::new(identity, settings, calls, store);
            self.listener.register(&context);
            lock(&self.run).get_or_insert_default().push(Arc::clone(&context));
            match start(context).await {
                Ok(subscription) => return (subscription, subscriber),
                Err(error) => {
                    self.world.note_lost_rows(index, &error);
                    self.world.oracle().note(&format!("{} does not start: {error}", self.owner));
                }
            }
            sleep(seconds(1)).await;
        }
    }

    /// Runs the pipeline to its end, and closes.
    async fn run(&self) {
        let world = &self.world;
        let archive = matches!(world.plan.sink, Sink::Archive(_)).then(|| archive::open(world));
        let database = DatabaseSink::new(DrawnDatabase::new(world));
        let (mut flows, mut handles, mut end_watch) = (Vec::new(), Vec::new(), EndWatch(Vec::new()));
        for index in 0..self.links.len() {
            let (subscription, subscriber) = self.subscribe(index, archive.as_ref(), &database).await;
            end_watch.0.push(Arc::clone(&subscriber));
            handles.push(Handles {
                closer: subscription.closer(),
                stats: subscription.stats_handle(),
                seeker: subscription.seeker(),
                pauser: subscription.pauser(),
            });
            flows.push(source::flow(world, index, subscription, subscriber));
        }
        lock(&self.handles).clone_from(&handles);
        lock(&world.obstructed).restart();
        let source = if flows.len() == 1 { flows.remove(0) } else { select_all(flows).boxed() };
        let (source, is_cut_off) = source::cut_off(world, source);
        let add_step = |flow, at| obstruction::gate(world, steps::apply(world, flow, at), at + 1);
        let flow = (0..world.plan.steps.len()).fold(obstruction::gate(world, source, 0), add_step);
        let flow = flow.inspect(move |_| _ = &end_watch).boxed();
        let sink = self.sink(flow, archive.as_ref(), &database).boxed();
        let sink = self.unless_cancelled(in_lockstep(world.plan.uses_blocking_pool(), sink));
        let result = match AssertUnwindSafe(sink).catch_unwind().await {
            Ok(result) => result.inspect(|result| self.judge_end(result, is_cut_off.load(Ordering::Relaxed))),
            Err(panic) if panic.downcast_ref() == Some(&DRAWN_PANIC) => {
                world.went_on(&self.owner);
                None
            }
            Err(panic) => resume_unwind(panic),
        };
        let closes: Vec<_> = handles.iter().map(|handles| handles.closer.close()).collect();
        for (index, report) in join_all(closes).await.iter().enumerate() {
            world.oracle().note(&format!("{}: {report}", self.owner));
            // The model's store passes for durable although it is wiped, so each start reports the same loss again.
            // And a custom sink has no position after dead letters alone, so each start finds only those (Z1).
            let repeats_letters = !world.plan.has_own_sink() && report.acknowledged == 0 && report.set_aside > 0;
            let fails_again =
                (world.plan.starts.recreates || repeats_letters) && world.plan.starts.leases == Leases::InMemory;
            if report.is_complete() || fails_again && report.reached_stop && report.is_clean() {
                self.judge_complete("the report is complete", index, true);
                lock(&world.complete).insert(index);
                // That error also ends the reads of the other streams.
                if fails_again && repeats_letters && world.missing(u64::MAX).is_empty() {
                    lock(&world.complete).extend(0..self.links.len());
                }
            }
        }
        if let Some(result) = result.filter(|_| world.plan.has(Setting::Bounded)) {
            self.judge_job(&result, is_cut_off.load(Ordering::Relaxed));
        }
        lock(&self.handles).clear();
    }

    /// Drops some pipelines that acknowledge by dropping at a random time, while there are faults.
    async fn unless_cancelled<T>(&self, pipeline: impl Future<Output = T>) -> Option<T> {
        let world = &self.world;
        let cancellation = async {
            if world.plan.has(Setting::AckOnDrop) && world.plan.weather != Weather::Calm && world.fails(2) {
                sleep(millis(world.below(20_000))).await;
                if !world.faults_are_over.load(Ordering::Relaxed) {
                    return world.oracle().note(&format!("the pipeline of {} is cancelled", self.owner));
                }
            }
            pending::<()>().await;
        };
        select! {
            biased;
            () = cancellation => None,
            result = pipeline => Some(result),
        }
    }

    async fn sink(
        &self,
        flow: Flow,
        archive: Option<&Archive>,
        sink: &DatabaseSink<DrawnDatabase>,
    ) -> Result<(), KinesisError> {
        let world = &self.world;
        match world.plan.sink {
            Sink::Acks(n) => plain_sinks::acks(world, flow, n).await,
            Sink::Handle { n, in_key_order } => plain_sinks::handle(world, flow, n, in_key_order).await,
            Sink::Commits(batching) => plain_sinks::commits(world, flow, batching).await,
            Sink::EachChunk { size, wait } => plain_sinks::each_chunk(world, flow, size, wait).await,
            Sink::Process { batching, in_order } => plain_sinks::process(world, flow, batching, in_order).await,
            Sink::ProcessChunks(chunking) => chunk_sinks::plain(world, flow, chunking).await,
            Sink::ChunkPositions(chunking) => chunk_sinks::with_positions(world, flow, chunking).await,
            Sink::Sets { by_watermark } => {
                let stats: Vec<_> = self.handles().into_iter().map(|handles| handles.stats).collect();
                plain_sinks::sets(world, flow, &stats, by_watermark).await
            }
            Sink::NamedFolds(folding) => plain_sinks::named_folds(world, flow, folding).await,
            Sink::InOrder(recipe, batching) => position_sinks::in_order(world, flow, recipe, batching).await,
            Sink::ByShard => position_sinks::by_shard(world, flow).await,
            Sink::Folds(folding) => position_sinks::write_folds(world, flow, folding).await,
            Sink::Transactions(size) => database::write(world, flow, sink, size).await,
            Sink::Relay(relaying) => relay::write(world, flow, relaying).await,
            Sink::Archive(folding) => archive::write(world, archive.unwrap(), flow, folding).await,
        }
    }

    /// Checks the deadline of a close that begins now. A sink of the program's own ends when its calls do.
    async fn judge_close(&self) {
        let contexts = lock(&self.run).clone().unwrap_or_default();
        let drains = contexts.iter().map(|context| context.settings.drain_timeout);
        let is_of_library = matches!(
            self.world.plan.sink,
            Sink::Handle { .. } | Sink::Process { .. } | Sink::InOrder(..) | Sink::Transactions(_) | Sink::Archive(_)
        );
        // `forward` waits for the steps before it, which may be the program's own.
        let is_bare_relay = matches!(self.world.plan.sink, Sink::Relay(_))
            && self.world.plan.steps.is_empty()
            && self.world.plan.obstruction.is_none();
        let is_of_library = is_of_library || self.world.plan.processes_chunks() || is_bare_relay;
        let run = deadline::is_kept(drains.max().unwrap_or_default(), || !is_of_library || lock(&self.run).is_none());
        let subscriptions = contexts
            .iter()
            .map(|context| deadline::is_kept(context.settings.drain_timeout, || context.lifecycle.is_over()));
        let (has_ended, are_over) = join(run, join_all(subscriptions)).await;
        if are_over.contains(&false) {
            self.world.oracle().violate(format!("late: a subscription of {} is not over by its deadline", self.owner));
        } else if !has_ended {
            self.world.oracle().violate(format!("late: the sink of {} has not ended by the deadline", self.owner));
        }
    }

    /// Judges how the sink has ended. The errors of the source were judged there.
    fn judge_end(&self, result: &Result<(), KinesisError>, is_cut_off: bool) {
        let plan = &self.world.plan;
        // Behind a channel, `handle` cannot know of a subscription that has delivered nothing.
        let is_handled = matches!(plan.sink, Sink::Handle { .. }) && !plan.any(|step| matches!(step, Step::Channel(_)));
        // Nor can it if another one fails before that was ever polled.
        let is_open = |handles: &Handles| {
            let stats = handles.stats.snapshot();
            let is_known = result.is_ok() || stats.shards.iter().any(|shard| shard.in_flight > 0 || shard.acked > 0);
            stats.state != SubscriptionState::Ended && is_known
        };
        if is_handled && self.handles().iter().any(is_open) {
            self.world.oracle().violate(format!("early: `handle` of {} returns before the close", self.owner));
        }
        match result {
            Err(error @ KinesisError::Invalid { .. }) if !plan.explains(error) => {
                self.world.oracle().violate(format!("error: {}", ErrorChain(error)));
            }
            Err(error) => self.world.oracle().note(&format!("{} ends: {error}", self.owner)),
            Ok(()) if self.is_closing() => {}
            // A panic has ended the task before the channel.
            Ok(()) if plan.panics.is_some() && plan.any(|step| matches!(step, Step::Channel(_))) => {}
            Ok(()) if plan.has(Setting::Bounded) || is_cut_off => {}
            Ok(()) => self.world.oracle().violate(format!("error: the pipeline of {} ends by itself", self.owner)),
        }
    }

    /// Judges the result of a bounded read after its close, in both directions: there is no `Ok` with work left, and no
    /// `Incomplete` for a whole range (B6).
    fn judge_job(&self, result: &Result<(), KinesisError>, is_cut_off: bool) {
        let (plan, contexts) = (&self.world.plan, lock(&self.run).clone().unwrap_or_default());
        let has_channel = plan.any(|step| matches!(step, Step::Channel(_)));
        let is_step = plan.processes_chunks()
            || plan.has_own_sink()
            || matches!(plan.sink, Sink::Handle { .. } | Sink::Process { .. } | Sink::InOrder(..));
        for (stream, context) in contexts.iter().enumerate() {
            // Only `shutdown` can tell a loop that its stream has ended too early, or that a step before it hangs.
            let has_hung = context.lifecycle.report().is_some_and(|report| !report.open.is_empty());
            // The report omits what such a step holds of a shard that has left.
            let has_hung = has_hung || self.is_closing() && plan.any(|step| matches!(step, Step::Buffered { .. }));
            let needs_shutdown = has_channel || !is_step && (context.lifecycle.has_reached_stop() || has_hung);
            let outcome = context.outcome_at_shutdown();
            let is_undisturbed = self.world.faults_are_over.load(Ordering::Relaxed) && !self.is_closing();
            if is_undisturbed && matches!(outcome, Err(KinesisError::Incomplete { .. })) {
                self.world.has_incomplete_job.store(true, Ordering::Relaxed);
            }
            match (result, outcome) {
                (Ok(()), Ok(())) => self.judge_complete("the job is `Ok`", stream, false),
                (Ok(()), Err(error)) if !needs_shutdown => {
                    self.world.oracle().violate(format!("silent: {} returns `Ok` despite {error}", self.owner));
                }
                _ => {}
            }
        }
        match result {
            Err(KinesisError::Incomplete { .. }) if self.is_closing() || is_cut_off => {}
            Err(KinesisError::Incomplete { report }) if report.left == 0 && report.held_by_others.is_empty() => {
                self.world.oracle().violate(format!("false alarm: {} has nothing left: {report}", self.owner));
            }
            Err(KinesisError::NothingSucceeded { report }) if report.set_aside == 0 => {
                self.world.oracle().violate(format!("false alarm: {} has no dead letter: {report}", self.owner));
            }
            _ => {}
        }
    }

    /// Checks a claim that a bounded read of this stream has left nothing for the sink, or also for the second sinks.
    fn judge_complete(&self, claim: &str, stream: usize, with_tees: bool) {
        let mut missing = self.world.missing(u64::MAX);
        missing.retain(|(item, place)| item.record.stream == stream && (with_tees || *place == Place::Sink));
        if let Some(first) = missing.first() {
            self.world
                .oracle()
                .violate(format!("incomplete: {claim} without {} items, first {first:?}", missing.len()));
        }
    }
}
