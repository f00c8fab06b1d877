//! A shard never waits in silence (L10). Once the faults are over, one [`Obstruction`] stops a shard for a minute.
//!
//! The rule: if a record keeps failing, or holds up an exactly-once sink, then within 30 s health is not ok, and the
//! log names the shard and the reason. A slow record before another sink raises no alarm.

use std::{collections::BTreeMap, sync::Arc};

use futures::{StreamExt, TryStreamExt, future::ready};
use tokio::time::sleep;

use super::{
    fleet::Fleet,
    item::{Flow, Item, Payload, RecordId},
    plan::{Obstruction, Sink, Site, Step, Verdict},
    steps::give_back,
    world::{Failure, World},
};
use crate::{
    Delivery, FailureKind, KinesisError,
    simulation::model::{harness::millis, script::Rule, scripted_service::ServiceOp},
    util::mutex::lock,
};

/// Times of the outer clock, in milliseconds: how long the obstruction lasts, how long it holds a record, and when the
/// alarm is due.
const DURATION: u64 = 60_000;
const HOLD: u64 = 40_000;
const ALARM_WITHIN: u64 = 30_000;

/// How long after the failure that makes a record one that keeps failing the alarm may come: one check of the watchdog,
/// and one read of the leases.
const SLACK: u64 = 5_000;

/// By then a record that always fails has had three attempts.
const REPEATS_WITHIN: u64 = 11_000;

/// The state of the obstruction, which all processes share.
#[derive(Default)]
pub(super) struct Obstructed {
    active: Option<Obstruction>,
    /// The shards whose rows the sink fails. The sink still answers their claims.
    shards: Vec<u64>,
    victim: Option<Victim>,
    /// The process that last got a record of each stream and shard.
    owners: BTreeMap<(usize, u64), Arc<str>>,
    has_changed_hands: bool,
}

/// What the obstruction has hit first.
struct Victim {
    shard: u64,
    /// None if the sink fails the whole shard.
    item: Option<Item>,
    /// When it was hit, since the last start of a pipeline.
    hits: Vec<u64>,
}

impl Obstructed {
    pub(super) fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Fails a call on the sink that has rows of an obstructed shard.
    pub(super) fn admit(&mut self, shards: &[u64], now: u64) -> Result<(), Failure> {
        let Some(Obstruction::Sink { failure, .. }) = self.active else { return Ok(()) };
        let Some(shard) = self.shards.iter().find(|shard| shards.contains(shard)) else { return Ok(()) };
        let victim = self.victim.get_or_insert(Victim { shard: *shard, item: None, hits: Vec::new() });
        victim.hits.extend(shards.contains(&victim.shard).then_some(now));
        Err(failure)
    }

    /// How often this item has been hit, if it is the victim. The first item that comes is.
    fn hit(&mut self, item: Item, now: u64) -> Option<usize> {
        self.active?;
        let victim = self.victim.get_or_insert(Victim { shard: item.record.shard, item: Some(item), hits: Vec::new() });
        (victim.item == Some(item)).then(|| {
            victim.hits.push(now);
            victim.hits.len()
        })
    }

    /// Notes a delivery. If a process hands the shard over early, the time until the stall is logged counts from the
    /// next owner. That is excused once.
    pub(super) fn delivered(&mut self, record: RecordId, owner: &Arc<str>, now: u64) {
        let before = self.owners.insert((record.stream, record.shard), Arc::clone(owner));
        let is_early = |victim: &mut Victim| victim.shard == record.shard && now < victim.hits[0] + REPEATS_WITHIN;
        if before.is_some_and(|before| before != *owner) && !self.has_changed_hands {
            self.has_changed_hands = self.victim.take_if(is_early).is_some();
        }
    }

    pub(super) fn fails_letters(&self) -> bool {
        matches!(self.active, Some(Obstruction::Fails { verdict: Verdict::Reject, .. }))
    }

    /// A new subscription knows nothing of earlier failures.
    pub(super) fn restart(&mut self) {
        self.victim = None;
    }
}

/// Puts the obstruction behind a flow, if its place is before the step with this index.
pub(super) fn gate(world: &Arc<World>, flow: Flow, index: usize) -> Flow {
    let world = Arc::clone(world);
    let hit = |world: &World, delivery: &Delivery<Payload>| {
        lock(&world.obstructed).hit(delivery.payload().item, world.clock.millis())
    };
    match world.plan.obstruction {
        Some(Obstruction::Fails { at, verdict }) if at == index => {
            let fail = move |delivery| {
                if hit(&world, &delivery).is_none() {
                    return ready(Ok(Some(delivery)));
                }
                give_back(&world, Site::Obstruction, delivery, verdict);
                ready(Ok(None))
            };
            flow.try_filter_map(fail).boxed()
        }
        Some(Obstruction::Holds { at, n }) if at == index => {
            let hold = move |result: Result<_, KinesisError>| {
                let is_held = result.as_ref().is_ok_and(|delivery| hit(&world, delivery) == Some(1));
                async move {
                    if is_held {
                        sleep(millis(HOLD)).await;
                    }
                    result
                }
            };
            flow.map(hold).buffer_unordered(n).boxed()
        }
        _ => flow,
    }
}

/// Obstructs the pipelines for a minute, and checks health and log each second.
pub(super) fn play(fleet: &mut Fleet, obstruction: Obstruction) {
    let world = Arc::clone(&fleet.world);
    let mut shards: Vec<_> = world.streams.iter().flat_map(|content| lock(content).open_shards()).collect();
    if let Obstruction::Sink { is_alone: true, .. } = obstruction {
        shards.truncate(1);
    }
    fleet.note(&format!("the obstruction begins; a sink fails the shards {shards:?}"));
    *lock(&world.obstructed) = Obstructed { active: Some(obstruction), shards, ..Obstructed::default() };
    if obstruction == (Obstruction::Sink { failure: Failure::Down, is_alone: false }) {
        fleet.note(&world.outages.begin(2 * DURATION));
    }
    let links = || fleet.nodes.iter().flat_map(|node| &node.program.links);
    if lock(&world.obstructed).fails_letters() {
        links().for_each(|link| link.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Throttled));
    }
    // A chunk may have stalled its shard before, and a stall is logged once.
    let earlier_lines = if world.needs_traffic() { 0 } else { fleet.logs.with(STALLED).len() };
    for second in 0..DURATION / 1_000 {
        if second % 2 == 0 {
            fleet.trickle();
        }
        fleet.pass(1_000);
        // A record that has just been given up ends its stall before the oracle hears of it.
        if fleet.is_healthy() {
            fleet.pass(1);
        }
        check(fleet, obstruction, earlier_lines);
    }
    fleet.note("the obstruction ends");
    world.outages.end();
    *lock(&world.obstructed) = Obstructed::default();
    fleet.nodes.iter().flat_map(|node| &node.program.links).for_each(|link| link.service.script.heal());
}

const STALLED: &str = "the shard is stalled";

fn check(fleet: &Fleet, obstruction: Obstruction, earlier_lines: usize) {
    let (world, now) = (&fleet.world, fleet.world.clock.millis());
    let (plan, is_held) = (&world.plan, matches!(obstruction, Obstruction::Holds { .. }));
    if is_held && !plan.resumes() {
        // A resequencer that waits at a bound is a stall before any sink.
        let may_stall = world.needs_traffic() || plan.has_resequencer();
        // A process may still restart because of an old error that a slow step has held back.
        let is_healthy = fleet.stats().iter().all(|stats| stats.health().is_ok());
        assert!(may_stall || is_healthy, "false alarm: {}", fleet.describe());
        return;
    }
    let Some((shard, item, hits)) =
        lock(&world.obstructed).victim.as_ref().map(|victim| (victim.shard, victim.item, victim.hits.clone()))
    else {
        return;
    };
    // The victim may have been given up, or be filtered further down.
    let is_victim = |owed: &Item| owed.record.shard == shard && item.is_none_or(|item| item.record == owed.record);
    let Some((oldest, _)) = world.missing(hits[0]).into_iter().find(|(owed, _)| is_victim(owed)) else { return };
    let (needed_hits, reason) = match obstruction {
        Obstruction::Holds { .. } => (1, "has not reached the sink"),
        Obstruction::Fails { verdict: Verdict::Reject, .. } => (1, "dead letter"),
        Obstruction::Fails { verdict: Verdict::NackAfter, .. } => (3, "error=\"given back\""),
        Obstruction::Fails { verdict: Verdict::Nack, .. } => (2, "error=\"given back\""),
        Obstruction::Fails { verdict: Verdict::Drop, .. } => (2, "error=\"dropped\""),
        Obstruction::Fails { verdict: Verdict::Unavailable, .. } => (2, "error=\"the lookup is down\""),
        Obstruction::Sink { .. } => (2, "error="),
    };
    // Older records may still advance through a chunk, which is no stall.
    let within = if world.needs_traffic() { HOLD + SLACK } else { ALARM_WITHIN };
    // A record is not late for as long as a chunk may hold it on purpose.
    let within = match plan.sink {
        Sink::ChunkPositions(chunking) if is_held => within + chunking.wait,
        // The wait for a dead letter counts from when the chunk with the last older record of any shard is written.
        Sink::ChunkPositions(chunking) | Sink::ProcessChunks(chunking) if lock(&world.obstructed).fails_letters() => {
            within + chunking.wait
        }
        _ => within,
    };
    let advanced = match item {
        // A shard whose rows all fail is not stalled while its records are given up one after another, or need no call.
        None => {
            let oracle = world.oracle();
            oracle.last_given_up(shard).max(oracle.last_written_before(oldest.record))
        }
        // A wait for the sink or for a dead letter counts only once the older records of all shards are written.
        Some(item) if is_held || lock(&world.obstructed).fails_letters() => {
            let oracle = world.oracle();
            oracle.last_written_before(item.record).max(oracle.last_written_of_older(hits[0]))
        }
        Some(_) => None,
    };
    let since = hits[0].max(advanced.unwrap_or(0));
    let is_due = hits.get(needed_hits - 1).is_some_and(|last| now >= (since + within).max(last + SLACK));
    let is_over = is_held && (hits.len() > 1 || now >= hits[0] + HOLD * 9 / 10);
    if !is_due || is_over {
        return;
    }
    let waited = (now - hits[0]) / 1_000;
    assert!(!fleet.is_healthy(), "health: ok, although shard {shard} has waited for {waited} s");
    // Until a record has reached the sink, the library cannot know that a step follows a resequencer.
    // Under `resume_from`, `batches` is a resequencer too, and `process_chunks` never shows that it comes later.
    let hides_batches =
        matches!(plan.sink, Sink::ChunkPositions(_)) && plan.any(|step| matches!(step, Step::Batches(_)));
    let may_be_unsure = is_held && (hides_batches || plan.any(|step| step == Step::Resequence));
    let explains =
        |line: &String| line.contains(reason) || may_be_unsure && line.contains("or a step holds the record");
    let names = |line: &String| line.contains(&format!("shard={shard}-")) && explains(line);
    let mut earlier = fleet.logs.with(STALLED);
    let lines = earlier.split_off(earlier_lines);
    // The victim shares its stall with a record that was given up shortly before, and a stall is logged once.
    let follows_letter = world.oracle().last_given_up(shard).is_some_and(|at| hits[0] < at + ALARM_WITHIN);
    let was_logged = follows_letter && earlier.iter().any(|line| line.contains(&format!("shard={shard}-")));
    // While every new record fails, retries wait, so that none may have failed twice (B3).
    let fails_all = item.is_none() && fleet.stats().iter().any(|stats| stats.sink_failure.is_some());
    let was_logged =
        was_logged || fails_all && fleet.logs.with("an attempt failed").iter().any(|line| line.contains("has a bug"));
    assert!(
        was_logged || lines.iter().any(names),
        "log: no line names shard {shard} and {reason} after {waited} s: {lines:?}"
    );
}
