//! A fleet at rest reads the table less often, and eventually consistently (E9).

use kinesis_stream_seeds::{Rng, sampled, scaled};
use tokio::time::{Duration, Instant, sleep};

use crate::{
    simulation::model::{
        harness::{Harness, Instance, latest, millis, seconds},
        script::{Fault, Rule},
        scripted_table::{STALE, TableOp},
        stale_reads::StaleReads,
    },
    subscription::{Subscription, descriptor::KinesisStream},
};

struct Fleet {
    harness: Harness,
    members: Vec<(String, Instance, Subscription)>,
}

impl Fleet {
    /// Instances with two shards each and stale reads, which have come to rest.
    async fn of(instances: usize, stream: KinesisStream) -> Self {
        let shards: Vec<String> = (0..2 * instances).map(|n| format!("s{n:03}.")).collect();
        let harness = Harness::new(&shards.iter().map(String::as_str).collect::<Vec<_>>());
        let mut members = Vec::new();
        for number in 0..instances {
            let (owner, stream) = (format!("i{number}"), stream.clone().poll_interval(seconds(20)));
            let instance = harness.instance(&owner);
            instance.table.read_stale_rows(StaleReads::new(Rng(number as u64), millis(3_500)));
            let subscription = instance.subscribe(stream).await;
            members.push((owner, instance, subscription));
            sleep(millis(370)).await;
        }
        sleep(seconds(60)).await;
        assert!(harness.shares().await.values().all(|share| *share == 2));
        Self { harness, members }
    }

    /// The consistent and the stale reads of each instance in the next 27 s.
    async fn reads(&self) -> Vec<[usize; 2]> {
        let count = |(_, instance, _): &(_, Instance, _)| {
            let calls = instance.table.script.calls(TableOp::Leases);
            [false, true].map(|is_stale| calls.iter().filter(|call| (call.what == STALE) == is_stale).count())
        };
        let before: Vec<_> = self.members.iter().map(count).collect();
        sleep(seconds(27)).await;
        self.members
            .iter()
            .map(count)
            .zip(before)
            .map(|(now, before)| [now[0] - before[0], now[1] - before[1]])
            .collect()
    }

    /// Takes that many watchers out of the list, or others.
    async fn remove(&mut self, watchers: bool, count: usize) -> Vec<(String, Instance, Subscription)> {
        let reads = self.reads().await;
        let chosen = (0..reads.len()).rev().filter(|n| (reads[*n][1] > 6) == watchers).take(count);
        chosen.map(|n| self.members.remove(n)).collect()
    }

    /// How long it takes until the members hold every shard.
    async fn recovery(&self) -> Duration {
        let (begun, all) = (Instant::now(), self.harness.rows().await);
        loop {
            let shares = self.harness.shares().await;
            if self.members.iter().filter_map(|(owner, ..)| shares.get(owner)).sum::<usize>() == all {
                return begun.elapsed();
            }
            assert!(begun.elapsed() < seconds(60), "{shares:?}");
            sleep(millis(100)).await;
        }
    }
}

// E9
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn fifty_instances_at_rest_need_less_than_a_fifth_of_the_read_units() {
    // A smaller fleet saves less, because it has as many watchers.
    let (instances, factor) = scaled((20, 4), (50, 5));
    let reads = Fleet::of(instances, latest()).await.reads().await;
    let half_units: usize = reads.iter().map(|[consistent, stale]| 2 * consistent + stale).sum();
    assert!(factor * half_units <= 2 * instances * 9, "{reads:?}");
    assert_eq!(reads.iter().filter(|[_, stale]| *stale == 9).count(), 4, "{reads:?}");
}

// E9
#[tokio::test(start_paused = true)]
async fn under_max_leases_every_instance_keeps_watch() {
    let reads = Fleet::of(6, latest().max_leases(2)).await.reads().await;
    assert_eq!(reads, [[0, 9]; 6]);
}

// E9, E3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn dead_owners_are_replaced_in_time_while_one_watcher_lives() {
    // Whether watchers die, how many instances, and the most seconds until their shards have owners.
    for (watchers, count, most) in sampled(2, [(false, 1, 16), (false, 6, 16), (true, 3, 16), (true, 4, 28)]) {
        for delay in sampled(3, [0, 4_000, 8_000]) {
            let mut fleet = Fleet::of(10, latest()).await;
            let dead = fleet.remove(watchers, count).await;
            sleep(millis(delay)).await;
            for (_, instance, subscription) in dead {
                instance.die(subscription);
            }
            let took = fleet.recovery().await;
            assert!(
                (seconds(7)..=millis(most * 1_000 + 100)).contains(&took),
                "{took:?}: {watchers}, {count}, {delay}"
            );
        }
    }
}

// E9, E5
#[tokio::test(start_paused = true)]
async fn the_shards_of_an_instance_that_closes_are_taken_by_a_watcher() {
    let mut fleet = Fleet::of(scaled(6, 10), latest()).await;
    let (.., subscription) = fleet.remove(true, 1).await.remove(0);
    assert!(subscription.close().await.is_clean());
    assert!(fleet.recovery().await <= millis(3_100));
}

// E9, E3
#[tokio::test(start_paused = true)]
async fn a_replica_that_never_catches_up_makes_nobody_take_or_ask() {
    let fleet = Fleet::of(6, latest()).await;
    let attempts = || {
        let scripts = fleet.members.iter().map(|(_, instance, _)| &instance.table.script);
        scripts.map(|script| script.calls(TableOp::Take).len() + script.calls(TableOp::Want).len()).sum::<usize>()
    };
    let before = attempts();
    for (_, instance, _) in &fleet.members {
        instance.table.read_stale_rows(StaleReads::frozen());
    }
    sleep(seconds(scaled(45, 120))).await;
    assert_eq!(attempts(), before);
    assert!(fleet.reads().await.iter().all(|[consistent, _]| *consistent > 0));
}

// E9, E3
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn an_outage_between_two_glances_costs_no_lease() {
    let fleet = Fleet::of(10, latest()).await;
    let takes = fleet.harness.takes().await;
    for outage in scaled(14, 5)..15 {
        sleep(seconds(61)).await;
        for (_, instance, _) in &fleet.members {
            instance.table.script.plan(Rule::everything().lasts(seconds(outage)), Fault::Hang);
        }
    }
    sleep(seconds(60)).await;
    assert_eq!(fleet.harness.takes().await, takes);
}
