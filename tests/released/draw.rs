//! Draws a case from a seed.

use std::time::Duration;

use kinesis_stream_support::{
    Rng,
    canned::{ShardLoad, StrayThrottles},
};

use crate::case::{Case, Ending, Fault, Setting, Step, Trouble};

pub(crate) fn case(seed: u64) -> Case {
    let rng = &mut Rng(seed);
    let mut steps: Vec<Step> = (0..rng.below(3)).map(|_| step(rng)).collect();
    let parts = *rng.pick(&[1, 1, 1, 3, 20, 100]);
    if parts > 1 {
        steps.insert(rng.index(steps.len() + 1), Step::Split(parts));
    }
    // A case has about as many items with parts as without, so that each takes a fraction of a second.
    let records = usize::try_from(*rng.pick(&[200, 600]) / parts).unwrap();
    let mut case = Case::new(records, &steps, ending(rng), *rng.pick(&[1, 20, 100, 100, 400]));
    for _ in 0..*rng.pick(&[0, 0, 0, 1, 1, 3]) {
        case.stream.shards.push(ShardLoad { backlog: *rng.pick(&[0, 1, records]), per_second: 0 });
    }
    case.stream.record_bytes = *rng.pick(&[100, 100, 5_000, 50_000]);
    case.stream.keys = *rng.pick(&[3, 50, 1_000]);
    case.stream.round_trip = Duration::from_millis(*rng.pick(&[4, 20, 80]));
    case.stream.throttles = StrayThrottles::Percent(*rng.pick(&[0, 0, 0, 3]));
    case.program.settings = settings(rng);
    case.program.trouble = trouble(rng);
    add_end(&mut case, records, rng);
    // A job may wait five minutes for a call that hangs.
    case.program.watched_seconds = if case.program.states_its_length() { 900 } else { 300 };
    if case.program.is_stopped_by_time() && parts < 20 {
        for shard in &mut case.stream.shards {
            shard.per_second = *rng.pick(&[0, 1, 15]);
        }
    }
    case
}

fn slots(rng: &mut Rng) -> usize {
    *rng.pick(&[1, 2, 4, 8, 32, 32])
}

fn step(rng: &mut Rng) -> Step {
    let n = slots(rng);
    let time = *rng.pick(&[2, 20, 200]);
    match rng.below(9) {
        0..3 => Step::BufferUnordered(n, time),
        3..6 => Step::MapRetrying(n, time),
        6 => Step::BufferByKey(n, time),
        7 => Step::Resequence,
        _ => Step::Channel(n),
    }
}

fn ending(rng: &mut Rng) -> Ending {
    let n = slots(rng);
    let size = *rng.pick(&[10, 100]);
    match rng.below(14) {
        0..4 => Ending::Handle(n),
        4..6 => Ending::InKeyOrder(n),
        6 => Ending::BufferByKey(n),
        7 => Ending::ForEach(n),
        8 => Ending::Process(n.min(4), size),
        9 => Ending::InOrder(n.min(4), size),
        10 => Ending::Database,
        11 => Ending::Commits(size),
        _ => Ending::Relay(n),
    }
}

fn settings(rng: &mut Rng) -> Vec<Setting> {
    let percents = [
        (70, Setting::Attempts(*rng.pick(&[2, 5]))),
        (50, Setting::Timeout(*rng.pick(&[2_000, 10_000, 40_000]))),
        (15, Setting::PauseOnOutage),
        (15, Setting::ReadsPerSecond(*rng.pick(&[1, 2]))),
        (15, Setting::MaxInFlight(200)),
        (15, Setting::DrainTimeout(*rng.pick(&[5_000, 60_000]))),
    ];
    percents.into_iter().filter(|(percent, _)| rng.below(100) < *percent).map(|(_, setting)| setting).collect()
}

fn trouble(rng: &mut Rng) -> Trouble {
    let faults =
        [Fault::Slow(1_500), Fault::Slow(30_000), Fault::FailsOnce, Fault::Fails, Fault::Rejects, Fault::Hangs];
    match rng.below(10) {
        0..5 => Trouble::None,
        5..8 => Trouble::Every(*rng.pick(&[40, 170]), *rng.pick(&faults)),
        _ => Trouble::Outage(
            rng.pick(&[1..4, 1..40, 6..40, 1..200]).clone(),
            *rng.pick(&[Fault::Fails, Fault::Hangs, Fault::Unavailable]),
        ),
    }
}

/// Adds the setting or the step that ends the program.
fn add_end(case: &mut Case, records: usize, rng: &mut Rng) {
    let program = &mut case.program;
    let time = *rng.pick(&[8_000, 25_000]);
    let place = if rng.one_in(4) { program.steps.len() } else { 0 };
    match rng.below(13) {
        0..4 => program.settings.push(Setting::StopAtTip),
        4..6 => program.settings.push(Setting::CloseAfter(time)),
        6..8 => program.steps.insert(place, Step::Take(records)),
        8..10 => program.steps.insert(place, Step::TakeWhile(records - 1)),
        10..12 => program.steps.insert(place, Step::TakeUntil(time)),
        _ => program.steps.insert(place, Step::UntilIdle(time)),
    }
}
