//! Instances that read several streams of one consumer (E7).

use std::collections::BTreeMap;

use kinesis_stream_seeds::{ReplayHint, Rng, sampled, seeds};
use tokio::time::sleep;

use super::rarely_polled;
use crate::{
    lease::Lease,
    simulation::model::{
        harness::{Harness, Instance, millis, seconds},
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
    simulation::random::nemesis::inject_faults,
    subscription::{Subscription, descriptor::KinesisStream},
};

/// An instance that reads these streams. The model has the same shards under every name.
async fn reading(
    harness: &Harness,
    owner: &str,
    streams: impl IntoIterator<Item = usize>,
) -> (Instance, Vec<Subscription>) {
    let (instance, mut subscriptions) = (harness.instance(owner), Vec::new());
    for stream in streams {
        subscriptions
            .push(instance.subscribe_as_sibling(rarely_polled(KinesisStream::reliable(format!("s{stream}")))).await);
    }
    (instance, subscriptions)
}

async fn rows(harness: &Harness, streams: usize) -> Vec<Lease> {
    let mut rows = Vec::new();
    for stream in 0..streams {
        rows.extend(harness.table().leases("test", &format!("s{stream}")).await.unwrap());
    }
    rows
}

fn shares<'a>(rows: impl IntoIterator<Item = &'a Lease>) -> BTreeMap<&'a str, usize> {
    let mut shares = BTreeMap::new();
    for row in rows {
        *shares.entry(row.owner.as_deref().unwrap_or_default()).or_default() += 1;
    }
    shares
}

/// The rows after two more minutes, in the second of which no lease may move.
async fn at_rest(harness: &Harness, streams: usize) -> Vec<Lease> {
    let epochs = |rows: &[Lease]| rows.iter().map(|row| row.epoch).collect::<Vec<_>>();
    sleep(seconds(60)).await;
    let before = rows(harness, streams).await;
    sleep(seconds(60)).await;
    assert_eq!(epochs(&rows(harness, streams).await), epochs(&before));
    before
}

// E7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn three_instances_read_four_of_twelve_streams_each_and_scan_sixty_times_a_minute() {
    let (harness, mut fleet) = (Harness::new(&["a"]), Vec::new());
    for owner in ["A", "B", "C"] {
        fleet.push(reading(&harness, owner, 0..12).await);
        sleep(millis(700)).await;
    }
    assert_eq!(shares(&at_rest(&harness, 12).await), [("A", 4), ("B", 4), ("C", 4)].into());
    let scans = || fleet.iter().map(|(instance, _)| instance.table.script.calls(TableOp::Leases).len()).sum::<usize>();
    let before = scans();
    sleep(seconds(60)).await;
    assert_eq!(scans() - before, 60);
}

// E7, E3
#[tokio::test(start_paused = true)]
async fn the_leases_of_a_dead_instance_are_taken_as_soon_as_without_siblings() {
    let harness = Harness::new(&["a"]);
    let (dead, _held) = reading(&harness, "dead", 0..4).await;
    let _other = reading(&harness, "other", 0..4).await;
    at_rest(&harness, 4).await;
    dead.table.script.plan_first(Rule::everything(), Fault::Hang);
    sleep(seconds(7)).await;
    assert_eq!(shares(&rows(&harness, 4).await), [("dead", 2), ("other", 2)].into());
    sleep(millis(6_100)).await;
    assert_eq!(shares(&rows(&harness, 4).await), [("other", 4)].into());
}

// E7
#[tokio::test(start_paused = true)]
async fn a_subscription_that_closes_during_a_shared_read_leaves_its_siblings_their_rows() {
    let harness = Harness::new(&["a"]);
    let (me, mut subscriptions) = reading(&harness, "me", 0..3).await;
    sleep(seconds(10)).await;
    me.table.script.plan(Rule::on(TableOp::Leases), Fault::Hang);
    sleep(millis(2_500)).await;
    // One of these two makes the call that hangs, or the last one does and abandons it.
    let last = subscriptions.pop().unwrap();
    drop(subscriptions);
    let before = me.table.script.calls(TableOp::Leases).len();
    sleep(seconds(10)).await;
    assert!(me.table.script.calls(TableOp::Leases).len() >= before + 2);
    assert!(last.stats().failing.is_empty(), "{:?}", last.stats().failing);
}

/// Instances with random streams, some of which know nothing of their siblings, as in release 0.1.1.
async fn play(rng: &mut Rng) {
    let shards = &["a", "b", "c"][..=rng.index(3)];
    let (harness, streams, is_uniform) = (Harness::new(shards), 2 + rng.index(6), rng.one_in(2));
    let (mut fleet, mut readers) = (Vec::new(), vec![Vec::new(); streams]);
    for number in 0..2 + rng.index(4) {
        let owner = format!("i{number}");
        let own: Vec<usize> = (0..streams).filter(|_| is_uniform || number == 0 || !rng.one_in(3)).collect();
        for stream in &own {
            readers[*stream].push(owner.clone());
        }
        if is_uniform || !rng.one_in(3) {
            fleet.push(reading(&harness, &owner, own).await);
        } else {
            for stream in own {
                fleet.push(reading(&harness, &owner, [stream]).await);
            }
        }
        let (instance, _) = rng.pick(&fleet);
        inject_faults(rng, &instance.service.script, &instance.table.script);
        sleep(millis(rng.below(2) * rng.below(8_000))).await;
    }
    sleep(seconds(20)).await;
    for (instance, _) in &fleet {
        instance.service.script.heal();
        instance.table.script.heal();
    }
    sleep(seconds(120)).await;
    let rows = at_rest(&harness, streams).await;
    let spread = |held: BTreeMap<&str, usize>, readers: &[String]| {
        assert!(!held.contains_key(""), "a shard has no owner");
        let counts = || readers.iter().map(|reader| held.get(&**reader).copied().unwrap_or(0));
        counts().max().unwrap() - counts().min().unwrap()
    };
    for (of_stream, readers) in rows.chunks(shards.len()).zip(&readers) {
        assert!(spread(shares(of_stream), readers) <= 1, "{:?}", shares(of_stream));
    }
    assert!(!is_uniform || spread(shares(&rows), &readers[0]) <= 1, "{:?}", shares(&rows));
}

// E7
#[test]
fn instances_with_any_streams_come_to_rest_with_even_shares() {
    for seed in sampled(2, seeds(15)) {
        let _names = ReplayHint(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(play(&mut Rng(seed)));
    }
}
