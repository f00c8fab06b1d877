//! Two instances write to a database that is slow, hangs and goes down, while a shard splits, a shard is handed over
//! and an operator pauses. One run for each seed.

use std::collections::BTreeSet;

use futures::future::{join, join3, try_join};
use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};
use tokio::runtime::Builder;

use super::database::{Database, Shape, dead, during, produce};
use crate::{
    FanOut, StatsHandle,
    simulation::model::harness::{Harness, down_during, horizon, millis, seconds},
};

/// Room for about a hundred records that wait.
const BOUND: usize = 70_000;

/// All trouble is over by then, in milliseconds.
const CALM: u64 = 100_000;

/// Records arrive for 120 s.
const RECORDS: usize = 1_200;

fn database(rng: &mut Rng, shape: Shape) -> Database {
    let mut trouble = |longest| {
        let start = rng.below(30_000);
        start..start + rng.below(longest)
    };
    // A hang is shorter than the drain time, so that a hand-over repeats nothing that succeeded.
    let (down, hung) = (trouble(70_000), trouble(8_000));
    let declares = rng.one_in(2);
    let has_poison = match shape {
        Shape::Concurrent | Shape::ByKey | Shape::Halving | Shape::Mapped | Shape::ByShard | Shape::InOrder => true,
        // Poison takes its whole batch along.
        Shape::Batches | Shape::Chunks | Shape::Whole => false,
    };
    let poison: BTreeSet<_> =
        (0..rng.below(4)).filter(|_| has_poison).map(|_| format!("a{}", rng.below(300))).collect();
    let slowest = if shape == Shape::ByShard {
        30
    } else if shape == Shape::ByKey || !poison.is_empty() {
        200
    } else {
        800
    };
    Database { down, hung, poison, declares, ..Database::taking(rng.below(slowest)) }
}

async fn traffic(harness: &Harness) {
    let splits = async {
        produce(harness, "b", 200, seconds(2)).await;
        harness.kinesis.split("b", ["c", "d"]);
        produce(harness, "c", 400, seconds(2)).await;
    };
    join(produce(harness, "a", 600, seconds(2)), splits).await;
}

/// Checks the memory of an instance each second, and that it is healthy in the end.
async fn watch(harness: &Harness, stats: StatsHandle) {
    for second in 0..180 {
        harness.until(second * 1_000).await;
        let unsettled: usize = stats.snapshot().shards.iter().map(|shard| shard.in_flight).sum();
        // Twice the bound may wait, and handlers hold 64 records of each of two shards.
        assert!(unsettled <= 2 * BOUND / 700 + 2 * 64, "{unsettled} records at {second} s");
    }
    let stats = stats.snapshot();
    assert!(stats.health().is_ok(), "{}", stats.health());
    assert!(stats.shards.iter().filter_map(|shard| shard.work_lag).all(|lag| lag.is_zero()), "{stats:#?}");
}

async fn play(mut rng: Rng) {
    let (harness, shape, size) = (Harness::new(&["a", "b"]), *rng.pick(&Shape::ALL), 40 + rng.index(25));
    let database = database(&mut rng, shape);
    let [is_down, hangs] = [&database.down, &database.hung].map(|time| down_during(time.start.into()..time.end.into()));
    let check = move || try_join(is_down(), hangs());
    let mut stream = horizon().max_attempts(3).dead_letter("dead").sink_check(check).max_buffered_bytes(BOUND);
    if rng.one_in(2) {
        stream = stream.fan_out(FanOut::registered("sink"));
    }
    let (joins_at, pause_at, pause) = (rng.one_in(2).then(|| rng.below(60_000)), rng.below(80_000), rng.below(20_000));
    let case = format!("{shape:?}, {database:?}, joins at {joins_at:?}");
    let instance = async |owner, at| {
        harness.until(at).await;
        let subscription = harness.instance(owner).subscribe(stream.clone()).await;
        let (stats, pauser) = (subscription.stats_handle(), subscription.pauser());
        let operator = async {
            harness.until(pause_at).await;
            pauser.pause();
            tokio::time::sleep(millis(pause)).await;
            pauser.resume();
        };
        Box::pin(during(database.fill(&harness, subscription, shape, size), join(watch(&harness, stats), operator)))
            .await;
    };
    let other = futures::future::OptionFuture::from(joins_at.map(|at| instance("other", at)));
    join3(instance("me", 0), other, traffic(&harness)).await;

    let (log, good) = (database.log(), RECORDS - database.poison.len());
    assert_eq!(dead(&harness), database.poison, "{case}");
    assert_eq!(BTreeSet::from_iter(log.names()).len(), good, "{case}");
    // A hand-over repeats what was written after a record that waits for a redelivery.
    if joins_at.is_none() || matches!(shape, Shape::ByShard | Shape::InOrder) && database.poison.is_empty() {
        assert_eq!(log.rows.len(), good, "{case}");
    }
    let late = log.rows.iter().find(|row| row.at > CALM + 45_000 && row.delay > 10_000);
    assert!(late.is_none(), "{late:?}: {case}");
}

// B1 to B5
#[test]
fn an_unreliable_sink_gets_every_good_record_in_bounded_time_and_memory() {
    for seed in sampled(2, seeds(25)) {
        let _names = ReplayHint(seed);
        Builder::new_current_thread().enable_all().start_paused(true).build().unwrap().block_on(play(Rng(seed)));
    }
}
