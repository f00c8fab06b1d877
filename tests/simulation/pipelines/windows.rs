//! Windows behind other steps, and the watermark through resharding (B8).

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::Mutex,
    time::{SystemTime, UNIX_EPOCH},
};

use futures::{Stream, TryStreamExt, future::join};
use tokio::time::{interval, sleep};

use super::steps::{Item, items, look_up};
use crate::{
    AckSet, Delivery, DeliveryStreamExt, KinesisError, StatsHandle,
    simulation::{
        adapters::shapes::modes,
        model::harness::{Harness, horizon, millis, reliable, seconds, within},
        sinks::database::during,
    },
    util::mutex::lock,
};

fn minute(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / 60
}

/// The service's present.
fn now(harness: &Harness) -> SystemTime {
    UNIX_EPOCH + millis(harness.kinesis.millis().try_into().unwrap())
}

/// The recipe of `docs/pipelines.md`.
pub(in crate::simulation) async fn count_by_minute<T>(
    clicks: impl Stream<Item = Result<Delivery<T>, KinesisError>>,
    stats: StatsHandle,
    mut add: impl AsyncFnMut(u64, usize),
) -> Result<(), KinesisError> {
    let (mut clicks, mut ticks) = (pin!(clicks.resequence()), interval(seconds(1)));
    let mut windows = BTreeMap::<u64, AckSet>::new();
    loop {
        let has_ended = tokio::select! {
            click = clicks.try_next() => match click? {
                Some(click) => {
                    windows.entry(click.arrived_at().map_or(0, minute)).or_default().insert(click);
                    continue;
                }
                None => true,
            },
            _ = ticks.tick() => false,
        };
        let open = stats.snapshot().acked_until.map_or(0, minute);
        let is_due = |at: &u64, acks: &mut AckSet| {
            acks.remove_superseded();
            (has_ended || *at < open || acks.is_leaving()) && acks.leases().all(|lease| lease.is_held())
        };
        for (at, acks) in windows.extract_if(.., is_due).filter(|(_, acks)| !acks.is_empty()) {
            add(at, acks.len()).await;
            acks.ack();
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// An instance that notes each window that goes out, behind a step of this many seconds.
async fn count(harness: &Harness, owner: &str, step: u64, windows: &Mutex<Vec<(u64, usize)>>) {
    let subscription = harness.instance(owner).subscribe(reliable()).await;
    let stats = subscription.stats_handle();
    let clicks = look_up(items(subscription), 64, move |_| seconds(step));
    count_by_minute(clicks, stats, async |at, count| lock(windows).push((at, count))).await.unwrap();
}

// B8, A10
#[tokio::test(start_paused = true)]
async fn a_window_whose_lease_a_peer_takes_is_counted_once() {
    let (harness, windows) = (Harness::new(&["a"]), Mutex::default());
    let first = minute(now(&harness));
    harness.kinesis.put("a", 50);
    let peer = async {
        harness.until(2_000).await;
        harness.steal("a", "peer").await;
        count(&harness, "peer", 0, &windows).await;
    };
    during(join(count(&harness, "me", 0, &windows), peer), sleep(seconds(120))).await;
    assert_eq!(*lock(&windows), [(first, 50)]);
}

// B8, A12
#[tokio::test(start_paused = true)]
async fn a_window_waits_for_records_in_a_step_before_it() {
    let (harness, windows) = (Harness::new(&["a"]), Mutex::default());
    let first = minute(now(&harness));
    let clicks = async {
        harness.kinesis.put("a", 25);
        sleep((UNIX_EPOCH + seconds(first * 60 + 59)).duration_since(now(&harness)).unwrap()).await;
        harness.kinesis.put("a", 25);
        sleep(seconds(60)).await;
    };
    during(count(&harness, "me", 5, &windows), clicks).await;
    assert_eq!(*lock(&windows), [(first, 50)]);
}

// B8, H4
#[tokio::test(start_paused = true)]
async fn the_watermark_of_each_instance_returns_after_a_merge_whose_child_is_split_at_once() {
    let harness = Harness::new(&["a", "b"]);
    let one = harness.instance("one").subscribe(horizon()).await;
    let two = harness.instance("two").subscribe(horizon()).await;
    let stats = [one.stats_handle(), two.stats_handle()];
    let [one, two] = [one, two]
        .map(|subscription| look_up(items(subscription), 1, |_| millis(4_500)).map_ok(Item::ack).try_collect::<()>());
    let script = async {
        harness.until(30_000).await;
        assert_ne!(harness.owner("a").await, harness.owner("b").await);
        // The owner of `b` ends it later, and reads `c` to its end before the other one has seen that it is ready.
        harness.kinesis.put("b", 1);
        harness.kinesis.merge(["a", "b"], "c");
        harness.kinesis.split("c", ["d", "e"]);
        harness.until(100_000).await;
        assert_ne!(harness.owner("d").await, harness.owner("e").await);
        stats.map(|stats| stats.snapshot().delivered_until.map(|until| now(&harness).duration_since(until).unwrap()))
    };
    let ages = during(join(one, two), script).await;
    assert!(ages.iter().all(|age| age.is_some_and(|age| age <= seconds(12))), "{ages:?}");
}

// B8, H1
#[tokio::test(start_paused = true)]
async fn the_end_of_a_shard_does_not_move_the_watermark_past_the_records_of_its_children() {
    for stream in modes() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.end_with_an_empty_page();
        harness.kinesis.put("a", 1);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 1);
        let arrived_at = now(&harness);
        sleep(seconds(100)).await;
        let mut subscription = harness.instance("me").subscribe(stream).await;
        let _window = AckSet::from_iter(within(&mut subscription, seconds(10)).await);
        assert_eq!(subscription.stats().acked_until, Some(arrived_at));
    }
}
