//! An outage never makes dead letters, and a bad record never stalls a consumer (B3).
//!
//! Once the other faults are over, a shard gets a run of bad records, which may be its first or its last records. An
//! outage of any length, a split and deploys come in any order. A child may begin with bad records too.

use std::sync::{Arc, atomic::Ordering};

use super::{
    fleet::Fleet,
    plan::{Setting, Sink},
};
use crate::util::mutex::lock;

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
    let bad = *fleet.rng.pick(&[0, 1, 3, 14]);
    // With aggregates, so many would be a run at which every start rightly stops (A13).
    let would_stop = world.plan.has(Setting::StopAfterRejections) && world.plan.has(Setting::Aggregates);
    let bad = if would_stop { bad.min(3) } else { bad };
    fleet.keep_one_running();
    let (before, after) = *fleet.rng.pick(&[(0, 0), (16, 0), (16, 0), (0, 8), (8, 8)]);
    put_good(fleet, shard, before);
    fleet.put_bad(0, shard, bad);
    put_good(fleet, shard, after);
    // The watermark is checked only against a process that has all shards.
    let joins = fleet.rng.one_in(2) && !matches!(world.plan.sink, Sink::Sets { .. });
    let mut events = vec![Event::Outage, Event::Split, Event::Deploy, if joins { Event::Join } else { Event::Deploy }];
    while !events.is_empty() {
        let pause = if fleet.rng.one_in(3) { fleet.rng.below(300) } else { fleet.rng.below(20_000) };
        fleet.pass(pause);
        match events.swap_remove(fleet.rng.index(events.len())) {
            Event::Outage => {
                let longest = *fleet.rng.pick(&[0, 10_000, 60_000, 60_000, 300_000]);
                let longest = if fleet.rng.one_in(50) { 3_600_000 } else { longest };
                fleet.begin_outage(longest);
                // The handlers succeed for some of these without a call.
                let open = *fleet.rng.pick(&lock(&world.streams[0]).open_shards());
                let records = *fleet.rng.pick(&[0, 3, 12]);
                put_good(fleet, open, records);
            }
            Event::Split => {
                let what = lock(&world.streams[0]).close(shard, &mut fleet.rng);
                fleet.note(&what);
                let child = *lock(&world.streams[0]).open_shards().last().unwrap();
                let (bad, good) = (*fleet.rng.pick(&[0, 0, 1, 2]), fleet.rng.below(12));
                fleet.put_bad(0, child, bad);
                put_good(fleet, child, good);
            }
            Event::Deploy => {
                fleet.close();
                fleet.keep_one_running();
            }
            Event::Join => fleet.join(),
        }
    }
    while world.outages.is_down() {
        fleet.keep_one_running();
        fleet.pass(5_000);
    }
    fleet.until_all_has_arrived();
    world.is_outage_undeclared.store(false, Ordering::Relaxed);
}

fn put_good(fleet: &mut Fleet, shard: u64, records: u64) {
    for _ in 0..records {
        let records = fleet.put_one(0, shard);
        fleet.world.oracle().add_bystanders(&records);
    }
}
