//! The public resequencer (A12).

use std::{future::ready, sync::Mutex};

use futures::{StreamExt, TryStreamExt, channel::mpsc, future::join3};
use tokio::time::{sleep, timeout};

use crate::{
    DeliveryStreamExt, KinesisStream, Subscription,
    simulation::{
        model::harness::{Harness, horizon, millis, range, seconds},
        pipelines::steps::{Item, Items, index, items, look_up, nack_once, parts, split, take_out, to_end},
        sinks::database::during,
    },
    util::mutex::lock,
};

async fn subscribe(harness: &Harness, records: usize, stream: KinesisStream) -> Subscription {
    harness.kinesis.put("a", records);
    harness.instance("me").subscribe(stream).await
}

/// Later items of a run of seven overtake earlier ones.
fn shuffle(items: Items) -> Items {
    let arrivals = Mutex::new(0..);
    look_up(items, 16, move |_| millis(70 - lock(&arrivals).next().unwrap() % 7 * 10))
}

/// Acknowledges all items, and returns their names.
async fn acked(items: Items) -> Vec<String> {
    let ack = |item: Item| {
        let name = item.payload().clone();
        item.ack();
        name
    };
    to_end(items.map_ok(ack).try_collect()).await.unwrap()
}

// A12
#[tokio::test(start_paused = true)]
async fn records_pass_whole_and_in_order_also_through_several_resequencers() {
    for resequencers in [1, 2] {
        let harness = Harness::new(&["a"]);
        let parts_of = split(items(subscribe(&harness, 40, horizon().stop_at_tip()).await), 3);
        let mut items = nack_once(parts_of, |item| item.payload().ends_with("3/1"));
        for _ in 0..resequencers {
            items = shuffle(items).resequence().boxed();
        }
        assert_eq!(acked(items).await, parts(40, 3), "{resequencers}");
    }
}

// A12
#[tokio::test(start_paused = true)]
async fn a_record_that_is_given_back_below_passes_before_later_ones() {
    let harness = Harness::new(&["a"]);
    let items = items(subscribe(&harness, 6, horizon().stop_at_tip()).await).resequence().boxed();
    assert_eq!(acked(nack_once(items, |item| index(item) == 2)).await, range("a", 0..6));
}

// A12
#[tokio::test(start_paused = true)]
async fn resequencers_on_two_branches_do_not_wait_for_each_other() {
    let harness = Harness::new(&["a"]);
    let ((left, of_left), (right, of_right)) = (mpsc::unbounded(), mpsc::unbounded());
    let tee = split(items(subscribe(&harness, 20, horizon().stop_at_tip()).await), 2).try_for_each(move |part| {
        if part.payload().ends_with('0') { &left } else { &right }.unbounded_send(Ok(part)).unwrap();
        ready(Ok(()))
    });
    let [of_left, of_right] = [of_left, of_right].map(|branch| acked(shuffle(branch.boxed()).resequence().boxed()));
    let (_, left, right) = join3(tee, of_left, of_right).await;
    let names = |part| range("a", 0..20).iter().map(|record| format!("{record}/{part}")).collect::<Vec<_>>();
    assert_eq!((left, right), (names(0), names(1)));
}

// A12, L9
#[tokio::test(start_paused = true)]
async fn a_close_gives_back_what_waits_for_a_redelivery_at_once() {
    let harness = Harness::new(&["a"]);
    let subscription = subscribe(&harness, 6, horizon()).await;
    let closer = subscription.closer();
    let items = take_out(items(subscription), |item| index(item) == 2, |item| item.nack_after(seconds(600)));
    let close = async {
        sleep(seconds(5)).await;
        timeout(seconds(1), closer.close()).await.expect("nothing waits for the drain")
    };
    let (names, report) = futures::join!(acked(items.resequence().boxed()), close);
    assert_eq!((names, report.is_clean(), report.given_back[0].deliveries), (range("a", 0..2), true, 4));
}

// A12
#[tokio::test(start_paused = true)]
async fn a_stream_that_is_cut_off_in_a_record_ends_without_it() {
    let harness = Harness::new(&["a"]);
    let items = split(items(subscribe(&harness, 3, horizon()).await), 2).take(3);
    assert_eq!(acked(items.resequence().boxed()).await, parts(1, 2));
}

// A12, A5
#[tokio::test(start_paused = true)]
async fn a_record_that_never_arrives_doubles_the_bound_at_most_and_shows_in_the_health() {
    let harness = Harness::new(&["a"]);
    let subscription = subscribe(&harness, 1_000, horizon().max_in_flight(100)).await;
    let stats = subscription.stats_handle();
    let items = look_up(items(subscription), 8, |item| seconds(if index(item) == 0 { 3_600 } else { 0 }));
    let samples = async {
        let mut samples = Vec::new();
        for time in [500, 25_000, 35_000] {
            harness.until(time).await;
            samples.push((stats.snapshot().shards[0].in_flight, stats.snapshot().health().as_str()));
        }
        samples
    };
    assert_eq!(during(acked(items.resequence().boxed()), samples).await, [(100, "ok"), (200, "ok"), (200, "stalled")]);
}
