//! A fleet whose pipeline is drawn: a source, up to four steps, and a sink ([`plan`]). Processes come and go, streams
//! split and merge, and the sink and the lease table fail. The sink may have a limit, for which no record is to blame.
//! The [`oracle`] knows only what the streams, the sink and the dead letters hold:
//!
//! 1. Every item is in the sink or in a dead letter, or was filtered. An exactly-once sink has it once, seeks aside.
//!    That holds from the first start on, whatever a later one finds ([`starts`]), or that start fails and says why.
//! 2. After the last fault the pipeline finishes. A chunk that cannot fill is reported, and repairing the program
//!    loses nothing.
//! 3. `is_complete()` and an `Ok` of a bounded write imply the first rule.
//! 4. What the pipeline holds stays within the documented bounds.
//! 5. If a record keeps failing or holds up an exactly-once sink, then within 30 s health is not ok, and the log names
//!    the shard and the reason ([`obstruction`]).
//! 6. A record is given up only if it is rejected, or has failed `max_attempts` times under one lease. Postponements do
//!    not count, and neither do failures in an outage that the check can see. A bad record gets no more calls than
//!    that, and is given up wherever it is ([`ledger`], [`ordeal`]). A panic ends a pipeline only as A15 says.
//! 7. After a signal, each subscription is over within its drain and 5 s, and so is each sink of the library.
//! 8. A [`relay`] sends nothing without its lease. If its steps keep the order, so do the first copies of each key.
//! 9. `process_chunks` runs one call at a time, and only for rows whose lease it holds. No position of a chunk passes
//!    a row that the sink lacks ([`chunk_sinks`]).
//! 10. Under one lease, the library's endings write in the order that the program has asked for: that of the shard
//!     behind a resequencer, and that of each key behind `map_retrying`.
//! 11. An acknowledged record is delivered again only under a new lease, after a seek or a rewind, or as the probe of a
//!     crash search ([`source`]).
//!
//! `KINESIS_STREAM_SEEDS=7` plays one seed, `KINESIS_STREAM_SEEDS=0..2000` a range. `KINESIS_STREAM_LOG=100`
//! prints the last 100 entries of the log of each run. A seed replays exactly.

use std::panic::catch_unwind;

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};

use self::{fleet::Fleet, plan::Plan};

mod archive;
mod chunk_sinks;
mod content;
mod database;
mod endings;
mod fleet;
mod item;
mod ledger;
mod lockstep;
mod node;
mod obstruction;
mod oracle;
mod ordeal;
mod plain_sinks;
mod plan;
mod position_sinks;
mod relay;
mod scopes;
mod source;
mod starts;
mod steps;
mod table;
mod world;

const STEPS: usize = 24;

/// Plays a seed. Returns the fingerprint of its log.
fn play(seed: u64, draw: fn(&mut Rng) -> Plan) -> u64 {
    let _names = ReplayHint(seed);
    let mut rng = Rng(seed);
    let mut fleet = Fleet::begin(draw(&mut rng), rng);
    for _ in 0..STEPS {
        fleet.step();
    }
    fleet.finish();
    fleet.world.oracle().fingerprint()
}

/// What is wrong with the run of a seed, in one line.
fn failure(seed: u64, draw: fn(&mut Rng) -> Plan) -> Option<String> {
    let panic = catch_unwind(|| println!("seed {seed}: fingerprint {:x}", play(seed, draw))).err()?;
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    let violation = text.and_then(|text| text.lines().next()).unwrap_or("a panic");
    Some(format!("seed {seed}: {violation} | {:?}", draw(&mut Rng(seed))))
}

// A5, A7 to A11, A14, A15, B1 to B9, B13 to B15, B17, L9, P6, Z1 to Z4, Z7
#[test]
fn any_pipeline_keeps_the_guarantees() {
    let failures: Vec<String> = sampled(10, seeds(400)).filter_map(|seed| failure(seed, Plan::draw)).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

// P6
#[test]
fn any_relay_keeps_the_order_of_each_key() {
    let failures: Vec<String> = sampled(10, seeds(200)).filter_map(|seed| failure(seed, Plan::draw_relay)).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

// A8, B17, Z4, Z7
#[test]
fn any_pipeline_before_process_chunks_keeps_the_guarantees() {
    let failures: Vec<String> = sampled(10, seeds(200)).filter_map(|seed| failure(seed, Plan::draw_chunks)).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

// A12, A16, B17
#[test]
fn any_ending_keeps_the_order_that_the_program_has_asked_for() {
    let failures: Vec<String> = sampled(10, seeds(200)).filter_map(|seed| failure(seed, Plan::draw_ordered)).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

// A failed seed can be replayed.
#[test]
fn the_same_seed_replays_the_same_pipeline() {
    for seed in sampled(2, seeds(20)) {
        let draw = if seed % 5 == 4 { Plan::draw_relay } else { Plan::draw };
        let outcome = || catch_unwind(|| play(seed, draw)).map_err(|panic| panic.downcast_ref::<String>().cloned());
        assert_eq!(outcome(), outcome(), "seed {seed}");
    }
}
