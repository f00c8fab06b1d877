//! Fleets whose program, records and troubles are drawn. Only the records that end the program become dead letters,
//! every other record reaches the sink, and an exactly-once sink has each once.

use std::{collections::BTreeSet, panic::catch_unwind};

use kinesis_stream_seeds::{Rng, sampled, seeds};
use tokio::{runtime::Builder, time::sleep};

use super::{
    STARTS_PER_RECORD,
    world::{Fate, Program, Shape, Trouble, World},
};
use crate::{simulation::model::harness::seconds, util::mutex::lock};

fn draw_program(rng: &mut Rng) -> Program {
    Program {
        shape: *rng.pick(&Shape::ALL),
        acks_on_drop: rng.one_in(3),
        remembers_acks: rng.one_in(4),
        has_dead_letters: true,
        checks_built_in_sink: rng.one_in(2),
        ignores: rng.one_in(2),
        releases: rng.one_in(2),
        lookup: *rng.pick(&[0, 2, 20, 200]),
    }
}

fn draw_trouble(rng: &mut Rng) -> Trouble {
    match rng.below(8) {
        0 => Trouble::SinkIsDown,
        1 => Trouble::AbortsInEveryLookup,
        2 => Trouble::AbortsInSecondLookup,
        3 => Trouble::KilledAfter(rng.below(16_000)),
        4 => Trouble::KilledAtWork(rng.below(1_500)),
        5 | 6 => Trouble::Outage,
        _ => Trouble::ClosedAfter(rng.below(16_000)),
    }
}

/// Puts records into a shard, and returns their names.
fn put(world: &World, shard: &str, known: &mut usize, rng: &mut Rng) -> Vec<String> {
    let mut names = Vec::new();
    for _ in 0..5 + rng.below(60) {
        let name = format!("{shard}{known}");
        if rng.one_in(10) {
            world.harness.kinesis.put_aggregate(shard, 3);
            names.extend([name.clone(), format!("{name}:1"), format!("{name}:2")]);
            *known += 3;
        } else {
            world.harness.kinesis.put_keys(shard, ["k", "l", "m"][rng.index(3)]);
            names.push(name);
            *known += 1;
        }
    }
    names
}

async fn play(seed: u64) {
    let mut rng = Rng(seed);
    let (program, instances) = (draw_program(&mut rng), 1 + rng.below(3));
    let shards = &["a", "b", "c"][..=rng.index(3)];
    let (world, mut known) = (World::new(shards, program), vec![0; shards.len()]);
    let mut by_shard: Vec<_> =
        shards.iter().zip(&mut known).map(|(shard, known)| put(&world, shard, known, &mut rng)).collect();
    if rng.one_in(3) {
        world.harness.kinesis.split("a", ["x", "y"]);
        by_shard.extend(["x", "y"].map(|shard| put(&world, shard, &mut 0, &mut rng)));
    }
    // No probe reaches a fold or an exactly-once sink, and none precedes the first record of a shard.
    let has_probed_write = !program.shape.is_exactly_once() && program.shape != Shape::Folds;
    let fates = &[Fate::FailsLookup, Fate::Aborts, Fate::FailsWrite][..if has_probed_write { 3 } else { 2 }];
    let mut poison = BTreeSet::new();
    for _ in 0..rng.below(3) {
        let names = rng.pick(&by_shard);
        for name in names.iter().skip(1 + rng.index(names.len() - 1)).take(1 + rng.index(2)) {
            world.poison(&[name], *rng.pick(fates));
            poison.insert(name.clone());
        }
    }
    let (all, troubles) = (by_shard.concat(), rng.below(3));
    let mut description = format!("{program:?}, {instances} instances, {poison:?}");
    let test = async {
        for _ in 0..troubles {
            sleep(seconds(rng.below(3) * rng.below(30))).await;
            let (trouble, kills_at_random) = (draw_trouble(&mut rng), rng.one_in(3));
            description = format!("{description}, {trouble:?}, at random: {kills_at_random}");
            for _ in 0..rng.below(30) {
                let kills = kills_at_random && (trouble != Trouble::Outage || rng.one_in(2));
                world.set_trouble(if kills { Trouble::KilledAtWork(rng.below(3_000)) } else { trouble });
                sleep(seconds(10)).await;
            }
            world.set_trouble(Trouble::None);
        }
        world.has_finished(all.len(), seconds(1_500)).await
    };
    let has_finished = world.supervise(instances, test).await;
    // The last subscription refers to the world, which would never be freed.
    lock(&world.state).last = None;
    let rows = world.rows().await;
    assert_eq!(BTreeSet::from_iter(world.letters()), poison, "{description}");
    assert!(has_finished, "not finished: {description}");
    assert_eq!(BTreeSet::from_iter(rows.clone()), &BTreeSet::from_iter(all.clone()) - &poison, "{description}");
    assert!(!program.shape.is_exactly_once() || rows.len() + poison.len() == all.len(), "repeats: {description}");
    let allowed =
        usize::try_from(instances).unwrap() + STARTS_PER_RECORD * poison.len() + lock(&world.state).uncounted_ends;
    assert!(troubles > 0 || world.starts() <= allowed, "{} starts: {description}", world.starts());
}

// A18
#[test]
fn any_fleet_sets_aside_only_the_records_that_end_it() {
    let failure = |seed| {
        let run =
            || Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(play(seed));
        let panic = catch_unwind(run).err()?;
        Some(format!("seed {seed}: {}", panic.downcast_ref::<String>().map_or("a panic", String::as_str)))
    };
    let failures: Vec<String> = sampled(7, seeds(200)).filter_map(failure).collect();
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}
