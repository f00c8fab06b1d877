//! Drawn scenes, with one or two troubled shards. The oracle compares each run with its control, in which those shards
//! are idle: each healthy shard keeps 90 % of its rate, and latency grows by a few seconds at most.
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..2000` a range.

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};

use super::{
    run::play,
    scene::{Calls, Load, Place, Scene, Sink, Step, Trouble},
};

/// How much later than in the control a healthy record may be written, in milliseconds.
const MOST_DELAY: u64 = 3_000;

/// Ten failures in a row look like an outage. A healthy record then waits for a probe of new records (B3).
const PROBE_DELAY: u64 = 8_000;

/// The slots of a step. B10 says how many it takes for one troubled shard, and for two.
fn draw_slots(rng: &mut Rng, troubled: usize) -> usize {
    *rng.pick(if troubled == 1 { &[2, 4, 8, 32] } else { &[16, 20, 32, 64] })
}

/// A `buffer_unordered` follows no other lookup: when it is full, it freezes the steps before it (B11).
fn draw_step(rng: &mut Rng, troubled: usize, before: &[Step]) -> Step {
    let is_lookup =
        |step: &Step| matches!(step, Step::MapRetrying(_) | Step::BufferByKey(_) | Step::BufferUnordered(_));
    match rng.below(9) {
        0..2 if !before.iter().any(is_lookup) => Step::BufferUnordered(*rng.pick(&[4, 64])),
        0..4 => Step::MapRetrying(draw_slots(rng, troubled)),
        4 => Step::BufferByKey(draw_slots(rng, troubled)),
        5 => Step::Split(2),
        6 => Step::Resequence,
        7 => Step::SelectAll,
        _ => Step::Channel(*rng.pick(&[1, 50])),
    }
}

fn draw_sink(rng: &mut Rng, troubled: usize) -> Sink {
    let n = draw_slots(rng, troubled);
    let size = *rng.pick(&[20, 100]);
    let sinks = [
        Sink::Handle(n),
        Sink::HandleWithTimeout(n),
        Sink::HandleInKeyOrder(n),
        Sink::BufferByKey(n),
        Sink::BufferByShard(n),
        Sink::Process { n: troubled + 1, size },
        Sink::InOrder { n: 8, size },
        Sink::Database(size),
        Sink::Archive(*rng.pick(&[1 << 20, 192 << 20])),
    ];
    *rng.pick(&sinks)
}

fn draw_trouble(rng: &mut Rng, steps: &[Step]) -> (Load, Trouble) {
    let backlog = Load { backlog_at: *rng.pick(&[0, 3_000]), ..Load::backlog(*rng.pick(&[300, 1_500])) };
    let load = *rng.pick(&[backlog, backlog, Load::per_second(20)]);
    let calls = *rng.pick(&[
        Calls::Hang,
        Calls::Hang,
        Calls::FailAfter(1_000),
        Calls::FailAfter(4_000),
        Calls::Take(300),
        Calls::Take(4_000),
    ]);
    let looks_up = steps.iter().any(|step| matches!(step, Step::MapRetrying(_) | Step::BufferByKey(_)));
    let place = if looks_up && rng.one_in(3) { Place::Lookup } else { Place::Write };
    (load, Trouble { calls, place, from: *rng.pick(&[0, 0, 3_000]) })
}

/// Whether a channel keeps `map_retrying` from learning of a later keyed step, which the library refuses (A16).
fn hides_keyed_step(scene: &Scene) -> bool {
    let (mut has_lookup, mut is_hidden) = (false, false);
    for step in &scene.steps {
        match step {
            Step::MapRetrying(_) => has_lookup = true,
            Step::Channel(_) => is_hidden |= has_lookup,
            Step::BufferByKey(_) if is_hidden => return true,
            Step::BufferByKey(_) | Step::Resequence => (has_lookup, is_hidden) = (false, false),
            _ => {}
        }
    }
    is_hidden && matches!(scene.sink, Sink::HandleInKeyOrder(_) | Sink::BufferByKey(_))
}

fn draw(rng: &mut Rng) -> Scene {
    loop {
        let scene = draw_scene(rng);
        if !hides_keyed_step(&scene) {
            return scene;
        }
    }
}

fn draw_scene(rng: &mut Rng) -> Scene {
    let troubled = 1 + rng.index(2);
    let mut steps = Vec::new();
    for _ in 0..rng.below(4) {
        steps.push(draw_step(rng, troubled, &steps));
    }
    Scene {
        healthy: (0..2 + rng.below(3)).map(|_| Load::per_second(1 + rng.below(2))).collect(),
        troubled: (0..troubled).map(|_| draw_trouble(rng, &steps)).collect(),
        bytes: *rng.pick(&[100, 100, 10_000]),
        keys: *rng.pick(&[1, 10, 1_000]),
        // Short enough that the calls of a backlog, which queue for one lock, delay the others only briefly.
        lookup_time: 3,
        write_time: 2,
        pool: *rng.pick(&[None, None, Some(1), Some(4)]),
        traffic_ends: 12_000,
        ends: 17_000,
        steps,
        ..Scene::of(draw_sink(rng, troubled))
    }
}

/// What the healthy shards of a seed lose, in one line.
fn failure(seed: u64) -> Option<String> {
    let _names = ReplayHint(seed);
    let scene = draw(&mut Rng(seed));
    let run = play(&scene);
    let control = play(&scene.control());
    let is_deprived = |shard: &usize| {
        let shard = *shard..*shard + 1;
        run.written(shard.clone()) * 10 < control.written(shard) * 9
    };
    let has_failures = scene.troubled.iter().any(|(_, trouble)| matches!(trouble.calls, Calls::FailAfter(_)));
    let most_delay = if has_failures { PROBE_DELAY } else { MOST_DELAY };
    let violation = if control.latency(100) > 4_000 {
        format!("a record of the control takes {} ms", control.latency(100))
    } else if let Some(shard) = run.healthy().find(is_deprived) {
        format!("shard {shard} loses more than 10 % of its rate")
    } else if run.latency(100) > control.latency(100) + most_delay {
        format!("a healthy record takes {} ms, and {} ms in the control", run.latency(100), control.latency(100))
    } else if run.seen.longest_lookup > 2 * scene.lookup_time {
        format!("a lookup is frozen for {} ms", run.seen.longest_lookup)
    } else {
        return None;
    };
    Some(format!("seed {seed}: {violation} | {scene:?}"))
}

// B10, B11
#[test]
fn any_trouble_costs_the_bystanders_nothing() {
    let failures: Vec<String> = sampled(10, seeds(400)).filter_map(failure).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}
