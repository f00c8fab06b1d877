//! Runs one seed: starts, kills, stops (for longer than the TTL) and closes workers, and splits and merges the stream,
//! at random. Then it stops all that, and waits until the fleet is balanced and every record is settled.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::{
    task::JoinHandle,
    time::{Duration, Instant, sleep, timeout},
};

use kinesis_stream_support::{
    ReplayHint, Rng,
    programs::{Action, Signal, Storm},
    scaled,
};

use crate::{
    checker::{Verdict, check},
    fleet::{Fleet, Kind, RENEW, TTL},
    history::Entry,
    source::Source,
};

const SHARDS: u32 = 6;
const KEYS: u64 = 16;

/// At least one worker always keeps running, and a pause outlasts the leases.
const STORM: Storm = Storm {
    mix: &[(Action::Kill, 3), (Action::Pause, 3), (Action::Close, 2), (Action::Start, 2), (Action::Reshard, 2)],
    actions: 10,
    warm_up: Duration::ZERO,
    gap: 500..3_000,
    pause: TTL.as_secs() * 1_000 + 500..TTL.as_secs() * 1_000 + 2_500,
    fewest_running: 2,
    most_shards: 8,
};

/// The time limit of one seed.
const LONGEST: Duration = Duration::from_mins(3);

/// How long rebalancing may take after the last action. With its defaults the library must need at most 30 s. The times
/// here are a fifth of the defaults or less: that makes 6 s, and the rest is for a busy machine.
///
/// The time starts again at each stall of the machine. A table whose calls time out is down, and moves no lease (E3).
const EVEN_WITHIN: Duration = Duration::from_secs(10);

/// A mixed fleet is at rest if no shard moves for this long: more than the twenty renewal intervals after which an
/// instance acts on weights.
const AT_REST: Duration = RENEW.saturating_mul(30);

/// The outcome of a seed.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) seed: u64,
    pub(crate) verdict: Verdict,
    pub(crate) log: Vec<String>,
    pub(crate) records: usize,
    /// The time from the last action until the shards were balanced for good.
    pub(crate) even_after: Duration,
    /// The last messages of workers that did not close cleanly.
    pub(crate) unclean: Vec<String>,
}

struct Play {
    fleet: Fleet,
    log: Vec<String>,
}

/// Runs a seed to its end.
pub(crate) async fn play(kind: Kind, seed: u64) -> Outcome {
    let _names = ReplayHint(seed);
    let mut fleet = Fleet::of(kind, &format!("seed-{seed}"), SHARDS).await;
    let mut rng = Rng(seed);
    // The hot key of a mixed fleet is worked on one record at a time.
    fleet.work = Duration::from_millis(10 + rng.below(if kind.is_mixed() { 10 } else { 70 }));
    let (source, done) = (Arc::clone(&fleet.source), Arc::new(AtomicBool::new(false)));
    let is_stalled = fleet.recorder.stall_watch(TTL);
    let producer = tokio::spawn(produce(source, Rng(seed ^ 0x5eed), kind.is_mixed(), is_stalled, Arc::clone(&done)));
    let mut play = Play { fleet, log: Vec::new() };
    let played = timeout(LONGEST, async {
        let raged = STORM.rage(&mut play.fleet, &mut rng, &mut play.log).await;
        raged.unwrap_or_else(|failure| panic!("seed {seed}, {:?}: {failure}", play.log));
        let even_after = play.calm().await;
        if kind.is_mixed() {
            play.rest().await;
        }
        done.store(true, Ordering::Relaxed);
        play.end(seed, even_after, producer).await
    });
    let outcome = played.await;
    outcome.unwrap_or_else(|_| panic!("seed {seed} does not end: {:?}", play.log))
}

/// Puts about sixty records a second. If they are skewed, one key has more than a quarter of them, so shares that are
/// even by number are uneven by weight. If they are not, the smaller size puts half as many. Fewer actions would not
/// do: the first seed pauses no worker before its eighth.
///
/// Each record costs a write to the table. So none is put while the machine `is_stalled`, or the table would stay down.
async fn produce(
    source: Arc<Source>,
    mut rng: Rng,
    is_skewed: bool,
    is_stalled: impl Fn() -> bool,
    done: Arc<AtomicBool>,
) {
    let slowdown: u64 = if is_skewed { 1 } else { scaled(2, 1) };
    while !done.load(Ordering::Relaxed) {
        let key = if is_skewed && rng.one_in(4) { 0 } else { rng.below(KEYS) };
        if !is_stalled() {
            source.put(&format!("key{key}")).await;
        }
        sleep(Duration::from_millis(slowdown * (5 + rng.below(20)))).await;
    }
}

impl Play {
    /// Returns how long it takes after the storm until the shards are balanced.
    async fn calm(&mut self) -> Duration {
        while self.fleet.crew.running().len() < 2 || self.fleet.kind.is_mixed() && !self.has_both_releases() {
            self.fleet.joined().await;
        }
        let running = self.fleet.crew.running();
        let (begun, mut even_since) = (Instant::now(), None);
        loop {
            let now = Instant::now();
            let shares = self.fleet.shares(&running);
            let is_even =
                self.fleet.unowned(&running) == 0 && shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1;
            let since = *even_since.get_or_insert(now);
            if !is_even {
                even_since = None;
                let healthy_since = self.fleet.recorder.history().stalled_at.map_or(begun, |at| at.max(begun));
                assert!(now < healthy_since + EVEN_WITHIN, "the shards of {running:?} are not balanced: {shares:?}");
            } else if now >= since + 4 * RENEW {
                return since - begun;
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Whether an old worker runs, and two new ones, which could move shards between them.
    fn has_both_releases(&self) -> bool {
        let running = self.fleet.crew.running();
        let old = running.iter().filter(|name| self.fleet.old.contains(name)).count();
        old >= 1 && running.len() - old >= 2
    }

    /// Checks that a balanced fleet stays as it is, while records keep coming.
    async fn rest(&mut self) {
        let holders = |fleet: &Fleet| -> Vec<_> {
            let history = fleet.recorder.history();
            let open = history.rows.iter().filter(|(_, row)| !row.is_ended());
            open.map(|(shard, row)| (shard.clone(), row.epoch, row.owner.clone(), row.wanted_by.clone())).collect()
        };
        let (before, from) = (holders(&self.fleet), self.fleet.entries().len());
        sleep(AT_REST).await;
        assert_eq!(holders(&self.fleet), before, "shards have moved after {:?}", self.log);

        // Both releases have worked meanwhile, and weights were written if they were asked for.
        let writes = self.fleet.entries().split_off(from);
        let writes: Vec<_> = writes.iter().filter(|entry| entry.event() == "wrote").collect();
        let is_of_old = |write: &&Entry| self.fleet.old.iter().any(|name| name == write.text("owner"));
        assert!(writes.iter().any(is_of_old) && !writes.iter().all(is_of_old));
        let has_weights = writes.iter().any(|write| write.line["row"].get("weight").is_some());
        assert_eq!(Kind::Mixed { by_throughput: has_weights }, self.fleet.kind);
    }

    async fn end(&mut self, seed: u64, even_after: Duration, producer: JoinHandle<()>) -> Outcome {
        producer.await.unwrap();
        self.fleet.settled().await;
        for name in self.fleet.crew.running() {
            self.fleet.signal(&name, Signal::Close);
        }
        let mut unclean = Vec::new();
        for name in &self.fleet.crew.closed() {
            let status = self.fleet.end(name).await;
            let message =
                self.fleet.recorder.find("the last message", |history| history.last_message(name).cloned()).await;
            if !status.success() {
                unclean.push(message.line.to_string());
            }
        }
        let puts = self.fleet.source.puts.lock().unwrap().clone();
        let verdict = check(&self.fleet.entries(), &puts);
        let log = &self.log;
        assert!(verdict.violations.is_empty(), "seed {seed}, {log:?}: {:#?}", verdict.violations);
        Outcome { seed, verdict, log: self.log.clone(), records: puts.ledger.ids().len(), even_after, unclean }
    }
}
