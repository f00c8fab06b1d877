//! Steps before a fold, and sets that are given back (A10).

use std::{collections::BTreeMap, future::ready};

use futures::{StreamExt, TryStreamExt, future::join, stream::select};
use tokio::time::sleep;

use super::steps::{folds, index, items, look_up, nack_once, parts, run_for, split, tally, to_end};
use crate::{
    AckSet, KinesisPosition, KinesisStream,
    simulation::{
        model::harness::{Harness, horizon, millis, name, names, range, seconds, take, within},
        positions::exactly_once::sink::Sink,
        sinks::database::{during, produce},
    },
};

// A10, L9: the recipe "Large files" of `docs/pipelines.md`
#[tokio::test(start_paused = true)]
async fn files_that_are_named_by_their_position_lose_nothing_at_a_close_in_the_middle_of_a_record() {
    let (harness, mut files) = (Harness::new(&["a"]), BTreeMap::new());
    harness.kinesis.put("a", 1);
    for (owner, closes_after) in [("first", 1), ("second", 30)] {
        let subscription = harness.instance(owner).subscribe(horizon()).await;
        let closer = subscription.closer();
        let looked_up = look_up(split(items(subscription), 200), 8, |_| millis(200));
        let uploads = folds(looked_up, seconds(60)).try_for_each(|file| {
            files.insert(file.position.to_string(), file.value);
            file.acks.ack();
            ready(Ok(()))
        });
        let close = async {
            sleep(seconds(closes_after)).await;
            closer.close().await
        };
        to_end(join(uploads, close)).await.0.unwrap();
    }
    assert_eq!(tally(&files.into_values().flatten().collect::<Vec<_>>(), &parts(1, 200)).lost, 0);
}

// A10, B3, L8
#[tokio::test(start_paused = true)]
async fn a_few_failures_above_a_fold_are_no_outage() {
    for stream in [horizon(), Sink::default().resumes(horizon())] {
        let harness = Harness::new(&["a"]);
        let subscription = harness.instance("me").subscribe(stream).await;
        let stats = subscription.stats_handle();
        let items = nack_once(items(subscription), |item| index(item) % 50 == 7);
        let uploads = folds(items, seconds(60)).map_ok(|file| file.acks.ack()).try_collect::<()>();
        let samples = async {
            let mut alarms = Vec::new();
            for _ in 0..60 {
                produce(&harness, "a", 100, millis(100)).await;
                alarms.extend(Some(stats.snapshot().health()).filter(|health| !health.is_ok()));
            }
            alarms
        };
        let alarms = during(uploads, samples).await;
        assert!(alarms.is_empty(), "{} of 60 samples, such as {}", alarms.len(), alarms[0]);
    }
}

// A10, B6
#[tokio::test(start_paused = true)]
async fn the_end_of_a_bounded_read_closes_no_fold_of_another_stream() {
    let (one, other, mut closed) = (Harness::new(&["a"]), Harness::new(&["a"]), Vec::new());
    one.kinesis.put("a", 3);
    other.kinesis.put("a", 5);
    let bounded = one.instance("me").subscribe(horizon().stop_at_tip()).await;
    let endless = KinesisStream::reliable("t");
    let endless = other.instance("me").subscribe(endless).await;
    // A record that is still unsettled makes the bounded read ask for a flush.
    let bounded = look_up(items(bounded), 8, |item| seconds(if index(item) == 2 { 2 } else { 0 }));
    let uploads = folds(select(bounded, items(endless)).boxed(), seconds(60)).try_for_each(|file| {
        closed.push((file.value.len(), one.millis() / 1_000));
        file.acks.ack();
        ready(Ok(()))
    });
    run_for(90, uploads).await;
    let early: usize = closed.iter().filter(|(_, at)| *at < 10).map(|(records, _)| records).sum();
    assert_eq!((early, closed.last()), (3, Some(&(5, 60))), "records and second of each fold: {closed:?}");
}

// A10, A6, Z1
#[tokio::test(start_paused = true)]
async fn a_replay_whose_first_set_is_given_back_does_not_resume_at_the_position_of_the_sink() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 4);
    let mut subscription = harness.instance("me").subscribe(sink.resumes(horizon())).await;
    for record in take(&mut subscription, 4).await {
        sink.write(&record.sink_position(), vec![(record.sink_position(), name(&record).to_owned())]).unwrap();
        record.ack();
    }
    to_end(subscription.seeker().seek(KinesisPosition::horizon())).await.unwrap();
    AckSet::from_iter(take(&mut subscription, 4).await).nack();
    assert_eq!(names(&within(&mut subscription, seconds(30)).await), range("a", 0..4));
}
