//! An outage never makes dead letters, and a bad record never stalls a consumer (B3).
//!
//! Once the other faults are over, a shard ends with bad records. An outage of any length, a split and deploys come in
//! any order. No record follows that could show whether the sink works, apart from those in the shard's children.

use std::sync::{Arc, atomic::Ordering};

use super::{
    fleet::Fleet,
    plan::{Setting, Sink},
};
use crate::util::mutex::lock;

/// The good records before the bad ones. Some of them pass any filters.
const GOOD_RECORDS: u64 = 16;

#[derive(Clone, Copy, Debug)]
enum Event {
    Outage,
    Split,
    Deploy,
    Join,
}

pub(super) fn play(fleet: &mut Fleet) {
    let world = Arc::clone(&fleet.world);
    // The retries of many records would exceed any limit.
    *lock(&world.limiter) = None;
    world.is_outage_undeclared.store(!fleet.rng.one_in(4), Ordering::Relaxed);
    let shard = *fleet.rng.pick(&lock(&world.streams[0]).open_shards());
    let bad = if world.plan.bad_record_site().is_some() { *fleet.rng.pick(&[0, 1, 3, 14]) } else { 0 };
    // Once a sink's position names a dead letter, the next owner has no probe for further bad records.
    let bad = if world.plan.resumes() { bad.min(1) } else { bad };
    // With aggregates, so many would be a run at which every start rightly stops (A13).
    let would_stop = world.plan.has(Setting::StopAfterRejections) && world.plan.has(Setting::Aggregates);
    let bad = if would_stop { bad.min(3) } else { bad };
    fleet.note(&format!("shard {shard} ends with {bad} bad records"));
    fleet.keep_one_running();
    put(fleet, shard, GOOD_RECORDS, false);
    put(fleet, shard, bad, true);
    // The watermark is checked only against a process that has all shards.
    let joins = fleet.rng.one_in(2) && !matches!(world.plan.sink, Sink::Sets { .. });
    let mut events = vec![Event::Outage, Event::Split, Event::Deploy, if joins { Event::Join } else { Event::Deploy }];
    let mut outage_ends = 0;
    while !events.is_empty() {
        let pause = if fleet.rng.one_in(3) { fleet.rng.below(300) } else { fleet.rng.below(20_000) };
        fleet.pass(pause);
        match events.swap_remove(fleet.rng.index(events.len())) {
            Event::Outage => {
                let longest = *fleet.rng.pick(&[0, 10_000, 60_000, 60_000, 300_000]);
                let longest = if fleet.rng.one_in(50) { 3_600_000 } else { longest };
                outage_ends = world.clock.millis() + fleet.rng.below(longest + 1);
                fleet.note(&format!("the sink is down until {outage_ends} ms"));
                world.down_until.store(outage_ends, Ordering::Relaxed);
            }
            Event::Split => {
                let what = lock(&world.streams[0]).close(shard, &mut fleet.rng);
                fleet.note(&what);
                let child = *lock(&world.streams[0]).open_shards().last().unwrap();
                let records = 1 + fleet.rng.below(12);
                put(fleet, child, records, false);
            }
            Event::Deploy => {
                fleet.close();
                fleet.keep_one_running();
            }
            Event::Join => fleet.join(),
        }
    }
    while world.clock.millis() < outage_ends {
        fleet.keep_one_running();
        fleet.pass(5_000);
    }
    fleet.until_all_has_arrived();
    world.is_outage_undeclared.store(false, Ordering::Relaxed);
}

fn put(fleet: &mut Fleet, shard: u64, records: u64, are_bad: bool) {
    for _ in 0..records {
        let records = fleet.put_one(0, shard);
        fleet.world.oracle().classify(&records, are_bad);
    }
}
