//! Sets of ackers and folds (A10), and the notice that a shard is leaving (B7).

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{Arc, Mutex},
};

use futures::{FutureExt, Stream, StreamExt, TryStreamExt, future::join};
use kinesis_stream_seeds::sampled;
use object_store::{
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use tokio::time::{sleep, timeout};

use super::modes;
use crate::{
    AckSet, Commit, Delivery, DeliveryStreamExt, KinesisError, KinesisPosition, SinkClaim, Subscription,
    adapters::Folded,
    simulation::{
        model::{
            harness::{
                CapturedLogs, Harness, horizon, millis, name, names, next, range, reliable, seconds, take, within,
            },
            script::Rule,
            scripted_table::TableOp,
        },
        sinks::database::{during, produce},
    },
    sinks::archive::{Archive, Files, JsonLines},
    util::mutex::lock,
};

/// Files of the names of at most this many records.
fn files<T>(
    rows: impl Stream<Item = Result<Delivery<T>, KinesisError>>,
    records: usize,
) -> impl Stream<Item = Result<Folded<Vec<String>>, KinesisError>> {
    let add = |file: &mut Vec<String>, row: &Delivery<T>| {
        file.push(name(row).to_owned());
        Ok::<_, Infallible>(1)
    };
    rows.fold_by_shard(|_| Vec::new(), add).max_weight(records)
}

// A10
#[tokio::test(start_paused = true)]
async fn a_file_of_a_minute_takes_all_that_a_shard_serves_and_holds_its_checkpoint() {
    for stream in sampled(2, modes()) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 110_000);
        let subscription = harness.instance("me").subscribe(stream.max_in_flight(100)).await;
        let (stats, start) = (subscription.stats_handle(), harness.millis());
        let mut files = files(subscription, usize::MAX);
        let file = files.try_next().await.unwrap().unwrap();
        assert_eq!(
            (file.acks.len(), harness.millis() - start, harness.checkpoint("a").await.as_str()),
            (110_000, 60_000, "at a0")
        );
        let stats = stats.snapshot();
        assert_eq!(
            (stats.bytes_kept, stats.shards[0].in_flight, stats.shards[0].work_lag.map(|lag| lag.as_millis())),
            (0, 110_000, Some(harness.millis()))
        );
        assert_eq!(file.acks.commit().await.unwrap(), Commit::Stored);
        assert_eq!(harness.checkpoint("a").await, "after a109999");
    }
}

// A5
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_large_max_in_flight_is_honoured_and_named_when_it_is_reached() {
    let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
    harness.kinesis.put("a", 100_010);
    let mut subscription = harness.instance("me").subscribe(horizon().max_in_flight(100_005)).await;
    let _held = take(&mut subscription, 100_005).await;
    sleep(seconds(35)).await;
    assert_eq!(logs.with("bound=\"max_in_flight\"").len(), 1);
}

// A10, E5
#[tokio::test(start_paused = true)]
async fn an_instance_that_joins_while_files_are_open_repeats_nothing() {
    for stream in modes() {
        let (harness, archived) = (Harness::new(&["a", "b"]), Mutex::new(Vec::new()));
        let instance = async |owner, at| {
            harness.until(at).await;
            let upload = async |file: Folded<Vec<String>>| {
                sleep(seconds(2)).await;
                lock(&archived).extend(file.value);
                file.acks.commit().await.map(drop)
            };
            files(harness.instance(owner).subscribe(stream.clone()).await, usize::MAX).try_for_each(upload).await
        };
        let traffic = join(produce(&harness, "a", 2_000, millis(200)), produce(&harness, "b", 2_000, millis(200)));
        during(join(instance("me", 0), instance("other", 10_000)), join(traffic, harness.until(100_000))).await;
        assert_eq!(harness.takes().await, 3);
        let archived = lock(&archived);
        assert_eq!((archived.len(), BTreeSet::from_iter(&*archived).len()), (4_000, 4_000));
    }
}

// A10, B6, H1
#[tokio::test(start_paused = true)]
async fn a_file_that_is_given_back_is_read_again_in_order_also_at_the_end() {
    for (stream, fails) in modes().into_iter().flat_map(|stream| [0, 1, 2, 3].map(|file| (stream.clone(), file))) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 25);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.put("b", 5);
        let subscription = harness.instance("me").subscribe(stream.stop_at_tip()).await;
        let (closer, mut files, mut archived, mut count) =
            (subscription.closer(), files(subscription, 10), Vec::new(), 0..);
        while let Some(file) = files.try_next().await.unwrap() {
            sleep(seconds(5)).await;
            if count.next() != Some(fails) {
                archived.extend(file.value);
                file.acks.ack();
            }
        }
        assert_eq!(archived, [range("a", 0..25), range("b", 0..5)].concat(), "{fails}");
        assert!(closer.close().await.is_complete() && harness.millis() < 60_000, "{}", harness.millis());
    }
}

// A10, Z4
#[tokio::test(start_paused = true)]
async fn a_fold_ends_with_a_whole_record_after_all_its_predecessors() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 40);
    let subscription = harness
        .instance("me")
        .subscribe(
            horizon()
                .resume_from(|_, epoch| async move { Ok::<_, Infallible>(SinkClaim::new(epoch, None)) })
                .stop_at_tip(),
        )
        .await;
    let shuffled = subscription.split_each(|_| Ok::<_, Infallible>(0..3_u64)).map_ok(async |part| {
        sleep(millis(if name(&part).ends_with('2') { 300 } else { 30 - 10 * part.payload() })).await;
        Ok(part)
    });
    let (mut files, mut archived, mut count) = (Box::pin(files(shuffled.try_buffer_unordered(8), 10)), 0, 0);
    while let Some(file) = files.try_next().await.unwrap() {
        (archived, count) = (archived + file.value.len(), count + 1);
        let last = file.position.extended_sequence_number().sequence_number().to_string();
        assert_eq!((archived % 3, last), (0, format!("a{}", archived / 3 - 1)));
        assert_eq!(file.acks.sink_positions(), [file.position]);
        file.acks.ack();
    }
    assert_eq!((archived, count > 3), (120, true));
}

// A10, Z4
#[tokio::test(start_paused = true)]
async fn sets_interleave_and_merge_and_a_failed_one_supersedes_the_others() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 8);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let mut sets: [AckSet; 4] = Default::default();
    for (row, set) in take(&mut subscription, 8).await.into_iter().zip([0, 1, 0, 1, 2, 0, 3, 2]).rev() {
        sets[set].insert(row);
    }
    let [first, mut second, third, fourth] = sets;
    assert_eq!(second.sink_positions(), []);
    second.merge(first);
    assert_eq!(second.sink_positions()[0].extended_sequence_number().sequence_number().as_str(), "a3");
    assert_eq!((second.len(), second.commit().await.unwrap()), (5, Commit::Deferred));
    assert!(!fourth.is_superseded());
    third.nack();
    assert!(fourth.is_superseded());
    fourth.ack();
    assert_eq!(names(&take(&mut subscription, 4).await), range("a", 4..8));
}

// B7
#[tokio::test(start_paused = true)]
async fn a_lease_says_when_to_flush_and_a_drain_that_runs_out_is_logged() {
    let (harness, logs) = (Harness::new(&["a", "b"]), CapturedLogs::new());
    harness.kinesis.put("a", 1);
    let mut subscription = harness.instance("me").subscribe(horizon()).await;
    let held = next(&mut subscription).await;
    harness.until(30_000).await;
    assert!(held.lease().leaving().now_or_never().is_none());
    let _other: Subscription = harness.instance("other").subscribe(horizon()).await;
    held.lease().leaving().await;
    assert!(held.lease().is_held() && harness.millis() < 40_000 && logs.with("WARN").is_empty());
    held.lease().lost().await;
    assert!(logs.with("the drain ran out")[0].contains("drain_timeout"));
}

// A10, A6
#[tokio::test(start_paused = true)]
async fn a_replay_whose_first_set_is_given_back_begins_again_on_any_instance() {
    for stream in modes() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 3);
        let me = harness.instance("me");
        let mut subscription = me.subscribe(stream.clone()).await;
        me.table.fail(Rule::on(TableOp::Take).always());
        AckSet::from_iter(take(&mut subscription, 3).await).commit().await.unwrap();
        subscription.seeker().seek(KinesisPosition::horizon()).await.unwrap();
        AckSet::from_iter(take(&mut subscription, 3).await).nack();
        sleep(millis(100)).await;
        let mut other = harness.instance("other").subscribe(stream).await;
        assert_eq!(harness.owner("a").await, "other", "the lease is released at once");
        assert_eq!(names(&within(&mut other, seconds(10)).await), range("a", 0..3));
    }
}

// A10, B6
#[tokio::test(start_paused = true)]
async fn a_bounded_read_ends_if_another_instance_finishes_the_shard_of_a_failed_set() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    harness.kinesis.close("a");
    let me = harness.instance("me");
    let mut subscription = me.subscribe(reliable().stop_at_tip()).await;
    me.table.fail(Rule::on(TableOp::Take).always());
    AckSet::from_iter(take(&mut subscription, 3).await).nack();
    let mut other = harness.instance("other").subscribe(reliable()).await;
    AckSet::from_iter(take(&mut other, 3).await).ack();
    assert!(timeout(seconds(20), subscription.next()).await.expect("the stream ends").is_none());
}

// A10, B3
#[tokio::test(start_paused = true)]
async fn one_failed_file_is_no_outage_but_two_in_a_row_are() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 100);
    let subscription = harness.instance("me").subscribe(reliable()).await;
    let (stats, mut files) = (subscription.stats_handle(), files(subscription, usize::MAX));
    files.try_next().await.unwrap().unwrap().acks.nack_because("slow down");
    let second = files.try_next().await.unwrap().unwrap();
    assert_eq!((second.value.len(), stats.snapshot().health().as_str()), (100, "ok"));
    second.acks.nack_because("slow down");
    let probe = files.try_next().await.unwrap().unwrap();
    assert!(stats.snapshot().sink_failure.unwrap().is_paused && probe.value.len() < 10, "{:?}", probe.value);
    assert_eq!(stats.snapshot().health().as_str(), "stalled");
}

// A10, B3
#[tokio::test(start_paused = true)]
async fn files_of_two_shards_are_an_outage_only_if_they_fail_a_second_apart() {
    for (gap, is_outage) in [(millis(100), false), (seconds(2), true)] {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("a", 100);
        harness.kinesis.put("b", 100);
        let subscription = harness.instance("me").subscribe(reliable()).await;
        let (stats, mut files) = (subscription.stats_handle(), files(subscription, usize::MAX));
        let (first, second) = (files.try_next().await.unwrap().unwrap(), files.try_next().await.unwrap().unwrap());
        first.acks.nack_because("slow down");
        sleep(gap).await;
        second.acks.nack_because("slow down");
        assert_eq!(stats.snapshot().sink_failure.map(|failure| failure.is_paused), is_outage.then_some(true));
        // This is less than `max_wait`, so only a probe can succeed.
        let _ = timeout(seconds(20), files.by_ref().for_each(async |file| file.unwrap().acks.ack())).await;
        assert_eq!(stats.snapshot().health().as_str(), "ok", "{gap:?}");
    }
}

// A10
#[tokio::test(start_paused = true)]
async fn a_fold_does_not_stop_its_shard_for_a_record_that_waits_for_later_ones() {
    let (harness, mut chunk) = (Harness::new(&["a"]), Vec::new());
    harness.kinesis.put("a", 30);
    let subscription = harness.instance("me").subscribe(horizon().stop_at_tip()).await;
    // Every tenth record goes to another sink, in chunks of three.
    let rows = subscription.try_filter_map(|row| {
        let kept = if name(&row).ends_with('0') {
            chunk.push(row);
            None
        } else {
            Some(row)
        };
        if chunk.len() == 3 {
            chunk.drain(..).for_each(Delivery::ack);
        }
        std::future::ready(Ok(kept))
    });
    let archived = files(rows, 9).map_ok(|file| {
        file.acks.ack();
        file.value
    });
    assert_eq!(timeout(seconds(10), archived.try_concat()).await.expect("no deadlock").unwrap().len(), 27);
}

// B6
#[tokio::test(start_paused = true)]
async fn a_bounded_read_waits_for_a_commit_of_the_archive_that_outlasts_the_drain() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 3);
    let slow = ThrottleConfig { wait_put_per_call: seconds(13), ..ThrottleConfig::default() };
    let archive = Archive::new(Arc::new(ThrottledStore::new(InMemory::new(), slow)), "");
    let subscription = harness.instance("me").subscribe(archive.resume(horizon().stop_at_tip())).await;
    let (closer, rows) = (subscription.closer(), subscription.map_ok(|row| row.map(|_| 0)));
    archive.write(rows, Files::new(JsonLines::plain)).await.unwrap();
    assert!(closer.close().await.is_complete());
}
