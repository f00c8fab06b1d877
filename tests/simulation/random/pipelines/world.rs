//! What the processes of a run share: the streams, the way to the sinks, chance, and the oracle.

use std::{
    collections::BTreeSet,
    panic::resume_unwind,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use kinesis_stream_seeds::Rng;
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};

use super::{
    super::{
        outages::Outages,
        shortcut::{KINDS, Shortcuts},
    },
    archive::Bucket,
    content::Content,
    item::{Item, shards},
    obstruction::Obstructed,
    oracle::{Oracle, Place},
    plan::{Plan, Setting, Site, Weather},
    table::Table,
};
use crate::{
    ErrorClass, HandlerError, KinesisError,
    simulation::model::{clock::Clock, harness::millis, limit::Limiter, network::Network},
    testing,
    util::mutex::lock,
};

/// Where a bounded read stops, in milliseconds of the outer clock.
pub(super) const STOP: u64 = 20_000;

/// The message of a panic that was drawn.
pub(super) const DRAWN_PANIC: &str = "a drawn panic";

/// The reason of a refusal for overload.
pub(super) const TOO_MANY: &str = "too many requests";

/// Why a call on a sink fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("the sink is down")]
    Down,
    #[error("the sink refuses the write")]
    Refused,
    #[error("the function of the sink has a bug")]
    Bug,
    #[error("no response")]
    NoResponse,
    #[error("another transaction came first")]
    Overtaken,
}

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) clock: Clock,
    pub(super) network: Arc<Network>,
    pub(super) streams: Vec<Mutex<Content>>,
    pub(super) table: Table,
    pub(super) bucket: Bucket,
    /// The streams and positions of the folds that were stored under their names.
    pub(super) names: Mutex<BTreeSet<(usize, String)>>,
    /// The streams whose bounded read was reported as complete.
    pub(super) complete: Mutex<BTreeSet<usize>>,
    pub(super) outages: Arc<Outages>,
    shortcuts: Mutex<Shortcuts>,
    /// No pipeline answers `unavailable`.
    pub(super) is_outage_undeclared: AtomicBool,
    pub(super) obstructed: Mutex<Obstructed>,
    /// The program was given `chunks_timeout` in place of `chunks`.
    pub(super) is_repaired: AtomicBool,
    /// A job has failed as `Incomplete` since the faults are over.
    pub(super) has_incomplete_job: AtomicBool,
    /// The streams that were given `horizon()`, after a start had asked for that.
    pub(super) reads_history: Mutex<BTreeSet<usize>>,
    pub(super) was_restored: AtomicBool,
    pub(super) faults_are_over: AtomicBool,
    /// How many calls have panicked.
    panics: AtomicU64,
    /// None if the service has no limit, or no longer has one.
    pub(super) limiter: Mutex<Option<Limiter>>,
    oracle: Mutex<Oracle>,
    rng: Mutex<Rng>,
}

impl World {
    pub(super) fn new(plan: Plan, rng: &mut Rng) -> Arc<Self> {
        let clock = Clock::driven();
        Arc::new(Self {
            network: Arc::new(Network::new(clock.clone())),
            streams: (0..plan.source.streams).map(|stream| Mutex::new(Content::new(stream, &clock, rng))).collect(),
            table: Table::default(),
            bucket: Bucket::default(),
            names: Mutex::default(),
            complete: Mutex::default(),
            outages: Outages::new(clock.clone()),
            shortcuts: Mutex::new(Shortcuts::new(plan.shortcut)),
            is_outage_undeclared: AtomicBool::new(false),
            obstructed: Mutex::default(),
            is_repaired: AtomicBool::new(false),
            has_incomplete_job: AtomicBool::new(false),
            reads_history: Mutex::default(),
            was_restored: AtomicBool::new(false),
            faults_are_over: AtomicBool::new(false),
            panics: AtomicU64::new(0),
            limiter: Mutex::new(plan.limit.map(Limiter::new)),
            oracle: Mutex::new(Oracle::new(plan.clone(), clock.clone())),
            rng: Mutex::new(Rng(rng.below(u64::MAX))),
            plan,
            clock,
        })
    }

    pub(super) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        lock(&self.oracle)
    }

    pub(super) fn below(&self, end: u64) -> u64 {
        lock(&self.rng).below(end)
    }

    /// True once in `times` calls, until the faults are over.
    pub(super) fn fails(&self, times: u64) -> bool {
        !self.faults_are_over.load(Ordering::Relaxed) && self.below(times) == 0
    }

    /// Fails once in `odds` times under `AckOnDrop`, so that a `?` drops the caller's records and ends the program.
    pub(super) fn may_return_early(&self, odds: u64, items: &[Item]) -> Result<(), KinesisError> {
        if self.plan.has(Setting::AckOnDrop) && self.plan.weather != Weather::Calm && self.fails(odds) {
            self.oracle().note("a function returns early");
            self.oracle().ledger.returns_early(items);
            return Err(testing::error(ErrorClass::Lasting));
        }
        Ok(())
    }

    /// Panics now and then, in a function that has these items.
    pub(super) fn may_panic(&self, items: &[Item]) {
        if self.plan.panics.is_some_and(|odds| self.fails(odds)) {
            self.panic(items);
        }
    }

    /// Panics if the item is bad at this site, and otherwise now and then.
    pub(super) fn may_panic_at(&self, site: Site, item: Item) {
        if self.is_bad_at(site, &[item]) {
            self.panic(&[item]);
        }
        self.may_panic(&[item]);
    }

    fn panic(&self, items: &[Item]) -> ! {
        self.oracle().note(&format!("a function panics for {items:?}"));
        self.oracle().blame(items);
        self.panics.fetch_add(1, Ordering::Relaxed);
        resume_unwind(Box::new(DRAWN_PANIC));
    }

    /// Notes that a panic has ended the pipeline of a process. With the settings, that takes ten panics (A15).
    pub(super) fn went_on(&self, owner: &str) {
        self.oracle().note(&format!("{owner} ends with a panic"));
        if self.plan.source.survives_panics() && self.panics.load(Ordering::Relaxed) < 10 {
            self.oracle().violate(format!("panic: one of fewer than ten has ended the pipeline of {owner}"));
        }
    }

    /// Runs a call for these items, and blames them if the library cancels it, as it does at a timeout.
    pub(super) async fn unless_timed_out<T>(&self, items: Vec<Item>, call: impl Future<Output = T>) -> T {
        let mut unfinished = Unfinished { world: self, items };
        let answer = call.await;
        unfinished.items.clear();
        answer
    }

    /// Does what the error asks for, if it says that the sink has lost rows since it adopted the checkpoints.
    pub(super) fn note_lost_rows(&self, stream: usize, error: &KinesisError) {
        if !matches!(error, KinesisError::Invalid { what: "sink", problem } if problem.contains("restored")) {
            return;
        }
        // A sink of the user's has no position after records that were acknowledged without a row.
        let may_be_in_doubt = self.plan.starts.adopts && !self.plan.has_own_sink();
        if !may_be_in_doubt && !self.was_restored.load(Ordering::Relaxed) {
            self.oracle().violate(format!("error: no sink was restored, and yet: {error}"));
        }
        lock(&self.reads_history).insert(stream);
        self.oracle().reads_history(stream);
    }

    /// Takes a few milliseconds, and now and then `slow`.
    pub(super) async fn dawdle(&self, slow: u64) {
        sleep(millis(if self.fails(15) { slow } else { self.below(20) })).await;
    }

    /// Tells the oracle of the new letters in the dead-letter streams.
    pub(super) fn collect_letters(&self) {
        for stream in &self.streams {
            let letters = lock(stream).collect_letters();
            for (record, reason) in letters {
                self.oracle().check_blame(record, &reason);
                self.oracle().given_up(record);
            }
        }
    }

    /// What has yet to arrive of the records that were put before this time, and that are to be read.
    pub(super) fn missing(&self, before: u64) -> Vec<(Item, Place)> {
        self.collect_letters();
        self.oracle().missing(if self.plan.has(Setting::Bounded) { before.min(STOP) } else { before })
    }

    /// Whether items move on only when later ones come.
    pub(super) fn needs_traffic(&self) -> bool {
        self.plan.has_chunks() && !self.is_repaired.load(Ordering::Relaxed)
    }

    /// Whether all calls fail. An obstruction fails only those that write rows.
    pub(super) fn is_down(&self) -> bool {
        self.outages.is_down() && !lock(&self.obstructed).is_active()
    }

    /// How many of so many items are within the limit of the service. No record is to blame for the others.
    pub(super) fn within_limit(&self, items: usize) -> usize {
        let admitted = lock(&self.limiter).as_mut().map_or(items, |limiter| limiter.admit(items, self.clock.millis()));
        if admitted < items {
            self.oracle().note(&format!("the service is overloaded, and takes {admitted} of {items}"));
        }
        admitted
    }

    /// Fails if one more item exceeds the limit.
    pub(super) fn check_limit(&self) -> Result<(), HandlerError> {
        if self.within_limit(1) == 1 { Ok(()) } else { Err(self.overloaded()) }
    }

    /// The answer to a refused call, now and then with a `Retry-After`.
    pub(super) fn overloaded(&self) -> HandlerError {
        let asked = if self.fails(20) { self.below(30_000) } else { 0 };
        HandlerError::overloaded(TOO_MANY).retry_after(millis(asked))
    }

    /// Fails if the sink is down, and now and then by chance.
    pub(super) fn admit(&self, shards: &[u64]) -> Result<(), Failure> {
        lock(&self.obstructed).admit(shards, self.clock.millis())?;
        if self.is_down() {
            return Err(Failure::Down);
        }
        if self.fails(25) { Err(Failure::Refused) } else { Ok(()) }
    }

    /// A call on a sink, with rows of these shards. It may take effect without a response, also long after its caller
    /// has given up or died.
    pub(super) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        shards: Vec<u64>,
        act: impl FnOnce(&Self) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        self.dawdle(500).await;
        self.admit(&shards)?;
        let is_rough = self.plan.weather != Weather::Calm;
        let lag = if is_rough && self.fails(15) { self.below(15_000) } else { 0 };
        let (world, (respond, response)) = (Arc::downgrade(self), oneshot::channel());
        self.network.send(lag, move |_| drop(respond.send(act(&world.upgrade().unwrap()))));
        let patience = millis(if self.below(2) == 0 { 2_000 } else { 20_000 });
        match timeout(patience, response).await {
            Ok(Ok(answer)) if !(is_rough && self.fails(20)) => answer,
            _ => Err(Failure::NoResponse),
        }
    }

    /// Whether the function at this site fails a call with these items, because one of them is bad.
    pub(super) fn is_bad_at(&self, site: Site, items: &[Item]) -> bool {
        self.oracle().has_bad(site, items)
    }

    /// Whether the function at this site succeeds for an item without a call.
    pub(super) fn skips(&self, site: Site, item: Item) -> bool {
        let is_repeat = self.oracle().is_repeat(site, item);
        lock(&self.shortcuts).skips(kind(item), is_repeat, self.clock.millis()) && !self.is_bad_at(site, &[item])
    }

    /// Notes that a call for this item has succeeded.
    pub(super) fn cache(&self, item: Item) {
        lock(&self.shortcuts).called(kind(item), self.clock.millis());
    }

    /// Writes to a sink that tolerates repeats. An item that needs no call counts as written if the others are.
    pub(super) async fn insert(self: &Arc<Self>, place: Place, items: Vec<Item>) -> Result<(), Failure> {
        let site = if let Place::Tee(at) = place { Site::Step(at) } else { Site::Sink };
        let (skipped, sent): (Vec<Item>, Vec<Item>) =
            items.iter().partition(|item| place == Place::Sink && self.skips(site, **item));
        if skipped.is_empty() || !sent.is_empty() {
            let rows = sent.clone();
            let insert = move |world: &Self| {
                if world.is_bad_at(site, &rows) {
                    return Err(Failure::Bug);
                }
                world.oracle().written(place, &rows);
                Ok(())
            };
            self.unless_timed_out(items, self.call(shards(&sent), insert)).await?;
            for item in sent {
                self.cache(item);
            }
        }
        if !skipped.is_empty() {
            self.oracle().written(place, &skipped);
        }
        Ok(())
    }

    /// Whether a pipeline may answer a failure with `unavailable`.
    pub(super) fn declares(&self, failure: Failure) -> bool {
        failure == Failure::Down && !self.is_outage_undeclared.load(Ordering::Relaxed) && self.below(2) == 0
    }
}

/// The kind of an item, by which handlers ignore and cache.
fn kind(item: Item) -> usize {
    usize::try_from(item.hash(13, KINDS as u64)).unwrap()
}

/// Blames the items of a call that is dropped before its end.
struct Unfinished<'a> {
    world: &'a World,
    items: Vec<Item>,
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        if !self.items.is_empty() {
            self.world.oracle().blame(&self.items);
        }
    }
}
