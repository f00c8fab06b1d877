//! Instances that share the shards by throughput (E8).

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, StreamExt};
use kinesis_stream_seeds::{ReplayHint, Rng, scaled, seeds};
use tokio::{
    task::JoinHandle,
    time::{Duration, sleep},
};

use crate::{
    lease::{Held, Lease, Renewal},
    position::KinesisPosition,
    simulation::{
        model::{
            harness::{Harness, Instance, millis, name, seconds},
            script::{Fault, Rule},
            scripted_table::TableOp,
            stale_reads::StaleReads,
        },
        random::nemesis::inject_faults,
    },
    subscription::descriptor::KinesisStream,
    util::mutex::lock,
};

const SHARDS: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];

/// The stream and the name of each record that was acknowledged, and by whom.
type Acked = Arc<Mutex<Vec<(usize, String, String)>>>;

/// Instances that acknowledge every record. The model has the same shards and records under every stream name.
struct Fleet {
    harness: Harness,
    streams: usize,
    members: Vec<(String, Instance, Vec<JoinHandle<()>>)>,
    acked: Acked,
    /// How many records each stream has.
    written: usize,
    /// How long a record is worked on.
    work: Duration,
}

impl Fleet {
    fn new(streams: usize, shards: usize) -> Self {
        Self {
            harness: Harness::new(&SHARDS[..shards]),
            streams,
            members: Vec::new(),
            acked: Acked::default(),
            written: 0,
            work: Duration::ZERO,
        }
    }

    async fn join(&mut self, owner: &str, weighs: bool) {
        let (instance, mut tasks) = (self.harness.instance(owner), Vec::new());
        instance.table.read_stale_rows(StaleReads::new(Rng(self.members.len() as u64), seconds(10)));
        for number in 0..self.streams {
            let stream = KinesisStream::reliable(format!("s{number}")).initial_position(KinesisPosition::horizon());
            let stream = if weighs { stream.balance_by_throughput() } else { stream };
            let mut subscription = instance.subscribe_as_sibling(stream).await;
            let (acked, owner, work) = (Arc::clone(&self.acked), owner.to_owned(), self.work);
            tasks.push(tokio::spawn(async move {
                while let Some(item) = subscription.next().await {
                    if let Ok(delivery) = item {
                        lock(&acked).push((number, name(&delivery).to_owned(), owner.clone()));
                        if work.is_zero() {
                            delivery.ack();
                        } else {
                            tokio::spawn(sleep(work).map(|()| delivery.ack()));
                        }
                    }
                }
            }));
        }
        self.members.push((owner.to_owned(), instance, tasks));
    }

    /// Three instances that weigh, on one stream of twelve shards.
    async fn of_three() -> Self {
        let mut fleet = Self::new(1, 12);
        for owner in ["A", "B", "C"] {
            fleet.join(owner, true).await;
            sleep(millis(700)).await;
        }
        fleet
    }

    /// For this many seconds, puts as many small records a second into each shard as `records` says.
    async fn feed(&mut self, time: u64, mut records: impl FnMut(usize) -> usize) {
        for _ in 0..time {
            SHARDS.iter().enumerate().for_each(|(number, shard)| self.harness.kinesis.put(shard, records(number)));
            sleep(seconds(1)).await;
        }
    }

    /// For this many seconds, puts a record of so many KiB into each shard every two seconds.
    async fn feed_sizes(&mut self, time: u64, sizes: &[usize]) {
        for _ in 0..time / 2 {
            SHARDS.iter().zip(sizes).for_each(|(shard, size)| self.harness.kinesis.put_bytes(shard, size << 10));
            self.written += sizes.len();
            sleep(seconds(2)).await;
        }
    }

    async fn rows(&self) -> Vec<Lease> {
        let mut rows = Vec::new();
        for stream in 0..self.streams {
            rows.extend(self.harness.table().leases("test", &format!("s{stream}")).await.unwrap());
        }
        rows
    }

    /// The shards of each instance, in units of the load of an idle shard, which is that of 1 KiB in two seconds.
    async fn loads(&self, sizes: &[usize]) -> Vec<Vec<usize>> {
        let rows = self.rows().await;
        let of = |member: &str| {
            let held = rows.iter().zip(sizes.iter().cycle()).filter(|(row, _)| row.owner.as_deref() == Some(member));
            held.map(|(_, size)| size + 1).collect()
        };
        self.members.iter().map(|(owner, ..)| of(owner)).collect()
    }

    async fn takes(&self) -> u64 {
        self.rows().await.iter().map(|row| row.epoch).sum()
    }

    /// How many records each instance has acknowledged since the last call, in ascending order.
    fn counts(&self) -> Vec<usize> {
        let acked = std::mem::take(&mut *lock(&self.acked));
        let count = |member: &String| acked.iter().filter(|(.., owner)| owner == member).count();
        let mut counts: Vec<usize> = self.members.iter().map(|(owner, ..)| count(owner)).collect();
        counts.sort_unstable();
        counts
    }

    fn writes(&self) -> usize {
        let count = |(_, instance, _): &(_, Instance, _)| {
            [TableOp::Renew, TableOp::Checkpoint]
                .map(|op| instance.table.script.calls(op).len())
                .into_iter()
                .sum::<usize>()
        };
        self.members.iter().map(count).sum()
    }
}

fn three_hot(shard: usize) -> usize {
    if shard < 3 { 20 } else { 1 }
}

// E8
#[tokio::test(start_paused = true)]
async fn three_hot_neighbours_are_spread_within_two_minutes_and_then_stay() {
    let mut fleet = Fleet::of_three().await;
    sleep(seconds(60)).await;
    let first = fleet.rows().await.windows(3).position(|rows| rows.iter().all(|row| row.owner == rows[0].owner));
    let three_hot = |shard: usize| three_hot(shard.wrapping_sub(first.expect("three neighbours on one instance")));
    fleet.feed(10, three_hot).await;
    let before = fleet.counts();
    assert!(3 * before[2] > 2 * before.iter().sum::<usize>(), "the hot shards begin on one instance: {before:?}");
    fleet.feed(110, three_hot).await;
    let (takes, _) = (fleet.takes().await, fleet.counts());
    fleet.feed(scaled(40, 100), three_hot).await;
    let after = fleet.counts();
    assert!(300 * after[2] <= 115 * after.iter().sum::<usize>(), "{after:?}");
    assert_eq!(fleet.takes().await, takes);
}

// E8
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn noise_makes_no_shard_flap() {
    let (mut fleet, mut rng) = (Fleet::of_three().await, Rng(1));
    let mut noisy = |shard| rng.index(2 * three_hot(shard) + 1);
    fleet.feed(180, &mut noisy).await;
    let before = fleet.rows().await;
    fleet.feed(scaled(120, 600), &mut noisy).await;
    // Such noise skews the load for a whole minute now and then, which may move a small shard or two.
    let moves: Vec<u64> = fleet.rows().await.iter().zip(before).map(|(now, before)| now.epoch - before.epoch).collect();
    assert!(moves[..3] == [0; 3] && moves.iter().all(|moves| *moves <= 1), "{moves:?}");
    assert!(moves.iter().sum::<u64>() <= 2, "{moves:?}");
}

// E8
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_shard_that_is_hotter_than_a_share_has_an_instance_to_itself() {
    let mut fleet = Fleet::of_three().await;
    let one_hot = |shard| if shard == 5 { 30 } else { 1 };
    fleet.feed(180, one_hot).await;
    let takes = fleet.takes().await;
    fleet.feed(120, one_hot).await;
    let rows = fleet.rows().await;
    assert_eq!(rows.iter().filter(|row| row.owner == rows[5].owner).count(), 1);
    assert!(rows[5].weight.unwrap().abs_diff(30 << 10) < 1 << 10, "{:?}", rows[5].weight);
    assert_eq!(fleet.takes().await, takes);
}

// E8
#[tokio::test(start_paused = true)]
async fn weights_cost_no_write() {
    let mut writes = Vec::new();
    for weighs in [false, true] {
        let mut fleet = Fleet::new(1, 12);
        fleet.join("A", weighs).await;
        fleet.feed(30, three_hot).await;
        sleep(seconds(30)).await;
        assert!(fleet.rows().await.iter().all(|row| row.weight.is_some_and(|weight| weight > 0) == weighs));
        writes.push(fleet.writes());
    }
    assert_eq!(writes[0], writes[1]);
}

// E8
#[tokio::test(start_paused = true)]
async fn an_instance_that_counts_shards_makes_the_fleet_count_them() {
    let mut fleet = Fleet::new(1, 12);
    for (owner, weighs) in [("A", true), ("B", true), ("C", false)] {
        fleet.join(owner, weighs).await;
    }
    let one_hot = |shard| if shard == 5 { 30 } else { 1 };
    fleet.feed(60, one_hot).await;
    let takes = fleet.takes().await;
    fleet.feed(scaled(70, 120), one_hot).await;
    let rows = fleet.rows().await;
    assert_eq!((rows.iter().filter(|row| row.owner == rows[5].owner).count(), fleet.takes().await), (4, takes));
}

// E8
#[tokio::test(start_paused = true)]
async fn a_long_drain_does_not_distort_the_weight() {
    let (mut fleet, sizes) = (Fleet { work: seconds(18), ..Fleet::new(1, 2) }, [40, 40]);
    fleet.join("A", true).await;
    fleet.feed_sizes(200, &sizes).await;
    fleet.join("B", true).await;
    for _ in 0..45 {
        fleet.feed_sizes(2, &sizes).await;
        let weights: Vec<u64> = fleet.rows().await.iter().map(|row| row.weight.unwrap()).collect();
        assert!(weights.iter().all(|weight| weight.abs_diff(20 << 10) < 2 << 10), "{weights:?}");
    }
    assert_eq!(fleet.takes().await, 3);
}

// E8, A5
#[tokio::test(start_paused = true)]
async fn an_instance_whose_sink_hangs_asks_for_no_more_shards() {
    let (mut fleet, sizes) = (Fleet::new(1, 8), [20; 8]);
    fleet.join("healthy", true).await;
    let stream = KinesisStream::reliable("s0").balance_by_throughput();
    let mut subscription = fleet.harness.instance("hung").subscribe(stream).await;
    let work = async {
        while let Some(item) = subscription.next().await {
            item.unwrap().ack();
        }
    };
    tokio::select! {
        () = work => unreachable!("the stream has no end"),
        () = fleet.feed_sizes(200, &sizes) => {}
    }
    let takes = fleet.takes().await;
    fleet.feed_sizes(scaled(130, 400), &sizes).await;
    let held = fleet.rows().await.iter().filter(|row| row.owner.as_deref() == Some("hung")).count();
    assert_eq!((held, fleet.takes().await), (4, takes));
}

// E8, E7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn many_small_streams_come_to_rest_if_only_some_instances_weigh() {
    let mut fleet = Fleet::new(12, 1);
    for (owner, weighs) in [("A", true), ("B", true), ("C", false)] {
        fleet.join(owner, weighs).await;
        sleep(seconds(20)).await;
    }
    // All streams have the same records, so one is made hot by overwriting its weight.
    let hot = fleet.rows().await.into_iter().find(|row| row.owner.as_deref() == Some("B")).unwrap();
    let (held, heavy) = (Held::new(hot.key, "B", hot.epoch), Renewal::default().with_weight(Some(1 << 20)));
    let mut takes = Vec::new();
    for _ in 0..2 {
        for _ in 0..scaled(1_200, 2_400) {
            fleet.harness.table().renew_with(&held, &heavy).await.unwrap();
            sleep(millis(100)).await;
        }
        takes.push(fleet.takes().await);
    }
    assert_eq!(takes[0], takes[1]);
}

/// Several streams with skewed load and stale reads. Calls fail, an instance may die, and some may not weigh.
async fn play(rng: &mut Rng) {
    let sizes: Vec<usize> = (0..2 + rng.index(5)).map(|_| *rng.pick(&[2, 2, 2, 8, 40, 100])).collect();
    let (mut fleet, all_weigh) = (Fleet::new(1 + rng.index(3), sizes.len()), !rng.one_in(4));
    for number in 0..2 + rng.index(6) {
        fleet.join(&format!("i{number}"), all_weigh || rng.one_in(2)).await;
        fleet.feed_sizes(rng.below(2) * rng.below(40), &sizes).await;
    }
    for _ in 0..4 {
        let (_, instance, _) = rng.pick(&fleet.members);
        inject_faults(rng, &instance.service.script, &instance.table.script);
        fleet.feed_sizes(rng.below(60), &sizes).await;
    }
    if rng.one_in(2) {
        let (_, instance, tasks) = fleet.members.swap_remove(rng.index(fleet.members.len()));
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
        tasks.iter().for_each(JoinHandle::abort);
    }
    for (_, instance, _) in &fleet.members {
        instance.service.script.heal();
        instance.table.script.heal();
    }
    fleet.feed_sizes(300, &sizes).await;
    // Loads that lie right at the margin can cross it at any later time, once.
    let mut loads = fleet.loads(&sizes).await;
    for window in 0.. {
        let takes = fleet.takes().await;
        fleet.feed_sizes(120, &sizes).await;
        if fleet.takes().await == takes {
            break;
        }
        let before = std::mem::replace(&mut loads, fleet.loads(&sizes).await);
        let squares =
            |loads: &[Vec<usize>]| loads.iter().map(|loads| loads.iter().sum::<usize>().pow(2)).sum::<usize>();
        assert!(window < 2 && squares(&loads) < squares(&before), "the fleet is not at rest: {before:?}, {loads:?}");
    }
    let least: usize = loads.iter().map(|loads| loads.iter().sum()).min().unwrap();
    // The margin, and what the weights may be off.
    let is_fair =
        |loads: &Vec<usize>| loads.iter().all(|load| 100 * loads.iter().sum::<usize>() <= 130 * (least + load));
    assert!(!all_weigh || loads.iter().all(is_fair), "{loads:?}");

    sleep(seconds(5)).await;
    let acked = lock(&fleet.acked);
    let distinct: BTreeSet<_> = acked.iter().map(|(stream, record, _)| (stream, record)).collect();
    assert_eq!(distinct.len(), fleet.streams * fleet.written);
}

// E7, E8, E9
#[test]
fn a_skewed_fleet_loses_nothing_and_comes_to_rest_with_fair_loads() {
    for seed in seeds(4) {
        let _names = ReplayHint(seed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(play(&mut Rng(seed)));
    }
}
