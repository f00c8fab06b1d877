//! Where the shards of a stream begin and resume, for each kind of sink that stores positions (Z1, Z7).

use std::{
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{
    FutureExt, StreamExt, TryStreamExt,
    future::{join, select_all},
};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{sleep, timeout};

use super::targets::{Target, forgetting, plain};
use super::{
    pairs::pairs,
    steps::{Bucket, EACH_ONCE, Item, Items, Transactions, index, items, kill_after, take_out, to_end},
};
use crate::{
    Delivery, DeliveryStreamExt, KinesisError, KinesisPosition, KinesisStream, SinkPosition, Subscription,
    error::chain::ErrorChain,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, latest, millis, range, reliable, seconds, works},
            script::{Fault, Rule},
        },
        positions::exactly_once::sink::Sink,
        sinks::database::{during, produce},
    },
};

/// A stream whose shards have records from before the consumer.
async fn with_history(shards: &[&str]) -> Harness {
    let harness = Harness::new(shards);
    for shard in shards {
        harness.kinesis.put(shard, 5);
    }
    sleep(seconds(60)).await;
    harness
}

/// Like [`latest`], but a loss does not end the pipeline.
fn hiding_losses() -> KinesisStream {
    reliable().initial_position(KinesisPosition::latest())
}

// Z1
#[tokio::test(start_paused = true)]
async fn shards_that_split_and_merge_while_nothing_runs_are_read_whole() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = with_history(&["a"]).await;
        let kinesis = &harness.kinesis;
        target.serve(&forgetting(&harness), latest(), || kinesis.put("a", 100), plain).await.unwrap();
        kinesis.put("a", 100);
        kinesis.split("a", ["b", "c"]);
        kinesis.put("b", 50);
        kinesis.put("c", 30);
        kinesis.merge(["b", "c"], "d");
        kinesis.put("d", 20);
        sleep(seconds(60)).await;
        target.serve(&forgetting(&harness), latest(), || kinesis.put("d", 100), plain).await.unwrap();
        let expected = [range("a", 5..205), range("b", 0..50), range("c", 0..30), range("d", 0..120)];
        assert_eq!(target.tally(&expected).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn the_child_of_a_shard_that_has_expired_begins_at_its_oldest_record() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let (harness, logs) = (with_history(&["a"]).await, CapturedLogs::new());
        let kinesis = &harness.kinesis;
        target.serve(&forgetting(&harness), latest(), || kinesis.put("a", 10), plain).await.unwrap();
        kinesis.split("a", ["b", "c"]);
        kinesis.put("b", 50);
        kinesis.forget("a");
        sleep(seconds(60)).await;
        target.serve(&forgetting(&harness), hiding_losses(), || (), plain).await.unwrap();
        assert_eq!(target.tally(&[range("a", 5..15), range("b", 0..50)]).await, EACH_ONCE, "{kind}");
        // Only the sinks of the library know that they lack its end.
        assert_eq!(logs.with("a shard is gone").is_empty(), kind > 1, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_sink_that_is_restored_from_before_a_split_gets_the_rest_of_the_parent() {
    for stream in sampled(2, [horizon, latest]) {
        for (kind, target) in Target::all().into_iter().enumerate() {
            let harness = Harness::new(&["a"]);
            let kinesis = &harness.kinesis;
            let before_the_first_start = target.backup();
            target.serve(&harness, stream(), || kinesis.put("a", 100), plain).await.unwrap();
            let before_the_split = target.backup();
            kinesis.put("a", 100);
            kinesis.split("a", ["b", "c"]);
            kinesis.put("b", 100);
            for sink in [target, before_the_split, before_the_first_start] {
                sink.serve(&harness, stream(), || (), plain).await.unwrap();
                let expected = [range("a", 0..200), range("b", 0..100)];
                assert_eq!(sink.tally(&expected).await, EACH_ONCE, "{kind}, {:?}", stream());
            }
        }
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_shard_without_rows_resumes_where_the_sink_first_began() {
    for (kind, target) in Target::of_the_library().into_iter().enumerate() {
        let harness = with_history(&["a", "b", "c"]).await;
        let kinesis = &harness.kinesis;
        // The first process has no room for `c`.
        target.serve(&forgetting(&harness), latest().max_leases(2), || kinesis.put("a", 10), plain).await.unwrap();
        kinesis.put("b", 10);
        kinesis.put("c", 10);
        sleep(seconds(60)).await;
        target.serve(&forgetting(&harness), latest(), || (), plain).await.unwrap();
        let expected = ["a", "b", "c"].map(|shard| range(shard, 5..15));
        assert_eq!(target.tally(&expected).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_start_at_latest_fails_only_if_it_would_skip_records_that_a_users_sink_may_be_owed() {
    for (kind, target) in Target::of_users().into_iter().enumerate() {
        let harness = Harness::new(&["a", "b"]);
        let kinesis = &harness.kinesis;
        for _ in 0..2 {
            target.serve(&forgetting(&harness), latest(), || kinesis.put("a", 10), plain).await.unwrap();
        }
        kinesis.put("b", 10);
        sleep(seconds(60)).await;
        let failed = target.serve(&forgetting(&harness), latest(), || (), plain).await.unwrap_err().to_string();
        assert!(failed.contains("shard b") && failed.contains("`horizon()`"), "{kind}: {failed}");
        target.serve(&forgetting(&harness), horizon(), || (), plain).await.unwrap();
        assert_eq!(target.tally(&[range("a", 0..20), range("b", 0..10)]).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_child_that_was_never_claimed_is_read_whole_although_its_parent_had_no_rows() {
    let ago = || latest().initial_position(KinesisPosition::ago(seconds(10)));
    let target = Target::User(Sink::default());
    let harness = with_history(&["a"]).await;
    let kinesis = &harness.kinesis;
    let split = || {
        kinesis.split("a", ["b", "c"]);
        kinesis.put("b", 10);
        kinesis.put("c", 10);
    };
    // The first process has room for only one of the children.
    target.serve(&forgetting(&harness), ago().max_leases(1), split, plain).await.unwrap();
    target.serve(&forgetting(&harness), ago(), || (), plain).await.unwrap();
    assert_eq!(target.tally(&[range("b", 0..10), range("c", 0..10)]).await, EACH_ONCE);
}

// Z1, H5
#[tokio::test(start_paused = true)]
async fn shards_that_were_closed_before_the_first_start_stay_unread() {
    let ago = || latest().initial_position(KinesisPosition::ago(seconds(10)));
    for stream in sampled(2, [latest, ago]) {
        for (kind, target) in Target::all().into_iter().enumerate() {
            let harness = with_history(&["a"]).await;
            let kinesis = &harness.kinesis;
            kinesis.split("a", ["b", "c"]);
            kinesis.put("b", 5);
            sleep(seconds(60)).await;
            for _ in 0..3 {
                target.serve(&forgetting(&harness), stream(), || kinesis.put("b", 10), plain).await.unwrap();
            }
            assert_eq!(target.tally(&[range("b", 5..35)]).await, EACH_ONCE, "{kind}, {:?}", stream());
        }
    }
}

// Z1, A6
#[tokio::test(start_paused = true)]
async fn a_parent_that_a_seek_has_passed_stays_finished() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        let kinesis = &harness.kinesis;
        target.serve(&harness, horizon(), || kinesis.put("a", 10), plain).await.unwrap();
        kinesis.put("a", 10);
        kinesis.split("a", ["b", "c"]);
        let seek = |subscription: Subscription| {
            subscription.pauser().pause();
            let seeker = subscription.seeker();
            items(subscription.close_on(async move { seeker.seek(KinesisPosition::latest()).await.unwrap() }))
        };
        target.run(&harness, horizon(), seek).await.unwrap();
        for _ in 0..2 {
            target.serve(&harness, horizon(), || kinesis.put("b", 5), plain).await.unwrap();
        }
        assert_eq!(target.tally(&[range("a", 0..10), range("b", 0..10)]).await, EACH_ONCE, "{kind}");
    }
}

// Z7
#[tokio::test(start_paused = true)]
async fn starts_that_end_at_a_record_without_a_dead_letter_skip_nothing() {
    let refuses_all: fn(&Item) -> bool = |_| true;
    for refuses in [refuses_all, |item| index(item) % 25 == 7] {
        for (kind, target) in sampled(2, Target::all().into_iter().enumerate()) {
            let shards = ["a", "b", "c", "d"];
            let harness = with_history(&shards).await;
            for start in 0..3 {
                let arrive = || shards.iter().filter(|_| start == 0).for_each(|shard| harness.kinesis.put(shard, 250));
                let refuse = |items| take_out(items, refuses, |item| item.reject("null value in column"));
                let failed = target.serve(&harness, latest(), arrive, refuse).await;
                assert!(matches!(failed, Err(KinesisError::AttemptsSpent { .. })), "{kind}: {failed:?}");
            }
            target.serve(&harness, latest(), || (), plain).await.unwrap();
            assert_eq!(target.tally(&shards.map(|shard| range(shard, 5..255))).await, EACH_ONCE, "{kind}");
        }
    }
}

/// Passes the items through a task and a channel, as far as its receiver lives.
fn through_channel(mut items: Items) -> Items {
    let (sender, mut receiver) = tokio::sync::mpsc::channel(64);
    tokio::spawn(async move {
        while let Some(item) = items.next().await
            && sender.send(item).await.is_ok()
        {}
    });
    futures::stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
}

/// Keeps the order, and takes 7 s for one item.
fn with_slow_lookup(items: Items) -> Items {
    let look_up = async |result: Result<Item, KinesisError>| {
        if result.as_ref().is_ok_and(|item| index(item) == 20) {
            sleep(seconds(7)).await;
        }
        result
    };
    items.map(look_up).buffered(64).boxed()
}

/// Replaces each error by one that does not carry its record.
fn as_text(items: Items) -> Items {
    items.map_err(|error| KinesisError::invalid("step", error.to_string())).boxed()
}

// Z7
#[tokio::test(start_paused = true)]
async fn an_error_that_waits_in_a_buffer_or_a_channel_before_it_ends_the_start_skips_nothing() {
    let pipelines: [fn(Items) -> Items; 4] = [
        with_slow_lookup,
        |items| with_slow_lookup(as_text(items)),
        |items| with_slow_lookup(through_channel(items)),
        |items| through_channel(as_text(items)),
    ];
    let mut wrong = Vec::new();
    for (pipeline, kind) in pairs::<usize, _>(&[0, 1, 2, 3], &Target::KINDS) {
        let (steps, target) = (pipelines[pipeline], Target::of_kind(kind));
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 26);
        let refuse = |items| take_out(steps(items), |item| index(item) == 5, |item| item.reject("malformed"));
        target.serve(&harness, horizon(), || (), refuse).await.unwrap_err();
        sleep(seconds(60)).await;
        target.serve(&harness, horizon(), || (), plain).await.unwrap();
        wrong.extend((target.tally(&[range("a", 0..26)]).await != EACH_ONCE).then_some((pipeline, kind)));
    }
    assert_eq!(wrong, []);
}

// Z7, R12
#[tokio::test(start_paused = true)]
async fn a_start_that_ends_at_an_aggregated_record_skips_nothing() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = with_history(&["a"]).await;
        let arrive = || {
            harness.kinesis.put_aggregate("a", 1);
            harness.kinesis.put("a", 4);
        };
        let failed = target.serve(&harness, latest().refuse_aggregates(), arrive, plain).await;
        assert!(matches!(failed, Err(KinesisError::AggregatedRecord { .. })), "{kind}: {failed:?}");
        target.serve(&harness, latest(), || (), plain).await.unwrap();
        assert_eq!(target.tally(&[range("a", 5..10)]).await, EACH_ONCE, "{kind}");
    }
}

// Z7
#[tokio::test(start_paused = true)]
async fn a_job_that_takes_the_errors_out_skips_nothing_whether_or_not_it_keeps_them() {
    for keeps_errors in [false, true] {
        for (kind, target) in Target::all().into_iter().enumerate() {
            let (harness, mut kept) = (Harness::new(&["a"]), Vec::new());
            harness.kinesis.put("a", 100);
            let take_errors_out = move |result: Result<Item, _>| match result {
                Ok(item) => ready(Some(Ok(item))),
                Err(error) => {
                    kept.extend(keeps_errors.then_some(error));
                    ready(None)
                }
            };
            let steps = |subscription| {
                let rejecting =
                    take_out(items(subscription), |item| index(item) >= 90, |item| item.reject("malformed"));
                rejecting.filter_map(take_errors_out).boxed()
            };
            let ended = to_end(target.run(&harness, horizon().stop_at_tip(), steps)).await;
            assert!(matches!(ended, Err(KinesisError::Incomplete { .. })), "{kind}: {ended:?}");
            assert_eq!(target.tally(&[range("a", 0..90)]).await, EACH_ONCE, "{kind}");
            assert_eq!(harness.checkpoint("a").await, "after a89", "{kind}");
            to_end(target.run(&harness, horizon().stop_at_tip(), items)).await.unwrap();
            assert_eq!(target.tally(&[range("a", 0..100)]).await, EACH_ONCE, "{kind}");
        }
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_bounded_read_repeats_no_record_that_was_filtered_or_is_a_dead_letter() {
    let with_memory = Target::of_the_library().map(|target| (target, true));
    for (kind, (target, forgets)) in
        Target::all().map(|target| (target, false)).into_iter().chain(with_memory).enumerate()
    {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1_000);
        for expected in [1_000, 0, 0] {
            let (anew, mut stats) = (forgetting(&harness), None);
            let steps = |subscription: Subscription| {
                stats = Some(subscription.stats_handle());
                let decoded = take_out(items(subscription), |item| index(item) == 500, |item| item.reject("malformed"));
                decoded.filter_acking(|item| index(item) == 0).boxed()
            };
            let stream = horizon().dead_letter("dead").sink_check(works).stop_at_tip();
            to_end(target.run(if forgets { &anew } else { &harness }, stream, steps)).await.unwrap();
            assert_eq!(stats.unwrap().snapshot().shards[0].records, expected, "{kind}");
        }
        assert_eq!(
            (target.tally(&[range("a", 0..1)]).await, harness.kinesis.written().len()),
            (EACH_ONCE, 1),
            "{kind}"
        );
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_stream_without_rows_costs_the_sink_at_most_one_write_a_minute() {
    let minutes = scaled(3, 10);
    for (records, writes) in [(0, 0..=0), (600 * minutes, minutes - 1..=minutes)] {
        let (harness, sink, bucket) = (Harness::new(&["a"]), Sink::default(), Bucket::default());
        let (table, archive) = (Target::Table(sink.clone()), Target::Archive(bucket.clone()));
        let filter = |subscription| items(subscription).filter_acking(|_| false).boxed();
        let own_leases = forgetting(&harness);
        let both = join(table.run(&harness, latest(), filter), archive.run(&own_leases, latest(), filter));
        let script = async {
            sleep(seconds(5)).await;
            let before = [sink.writes(), bucket.objects().await];
            join(produce(&harness, "a", records, seconds(1)), sleep(seconds(60 * minutes as u64))).await;
            [sink.writes() - before[0], bucket.objects().await - before[1]]
        };
        let counted = during(both, script).await;
        assert!(counted.iter().all(|count| writes.contains(count)), "{records} records: {counted:?}");
    }
}

// Z1, R14
#[tokio::test(start_paused = true)]
async fn a_record_that_follows_a_quiet_stretch_is_written_once_although_its_checkpoint_is_not_stored() {
    for (kind, target) in sampled(3, Target::all().into_iter().enumerate()) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 1);
        let script = async {
            sleep(seconds(200)).await;
            let quiet = harness.row("a").await.unwrap();
            harness.kinesis.put("a", 1);
            sleep(seconds(5)).await;
            quiet
        };
        let quiet = during(target.run(&harness, horizon(), items), script).await;
        // A process that dies at once leaves the row as it was.
        let crashed = forgetting(&harness);
        crashed.restore(quiet).await;
        target.serve(&crashed, horizon(), || (), plain).await.unwrap();
        assert_eq!(target.tally(&[range("a", 0..2)]).await, EACH_ONCE, "{kind}");
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_backfill_that_is_cut_off_is_incomplete() {
    for (kind, target) in Target::of_the_library().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 500);
        let cut_off = |subscription| items(subscription).take(100).boxed();
        let written = to_end(target.run(&harness, horizon().stop_at_tip(), cut_off)).await;
        assert!(matches!(written, Err(KinesisError::Incomplete { .. })), "{kind}: {written:?}");
    }
}

// Z2
#[tokio::test(start_paused = true)]
async fn two_programs_that_share_a_position_are_told_to_name_their_consumers() {
    for (kind, target) in sampled(2, Target::of_the_library().into_iter().enumerate()) {
        let (one, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        let other = forgetting(&one);
        let programs = [(&one, 0), (&other, 5)]
            .map(|(harness, delay)| Box::pin(sleep(seconds(delay)).then(|()| target.run(harness, latest(), items))));
        let ended = tokio::select! {
            (ended, ..) = select_all(programs) => ended,
            () = produce(&one, "a", 3_000, seconds(1)) => Ok(()),
        };
        let error = ErrorChain(&ended.unwrap_err()).to_string();
        assert!(error.contains("`consumer`"), "{kind}: {error}");
        assert!(!logs.with("another program writes the same positions").is_empty(), "{kind}");
    }
}

// Z2
#[tokio::test(start_paused = true)]
async fn the_health_recovers_after_two_processes_without_a_lease_store_have_overlapped() {
    let (old, target, stats) = (Harness::new(&["a"]), Target::Table(Sink::default()), std::cell::OnceCell::new());
    let new = forgetting(&old);
    let watched = |subscription: Subscription| {
        stats.get_or_init(|| subscription.stats_handle());
        items(subscription)
    };
    let script = async {
        _ = timeout(seconds(30), Box::pin(target.run(&old, horizon(), items))).await;
        let health = stats.get().unwrap().snapshot().health().to_string();
        assert!(health.contains("`consumer`"), "{health}");
        sleep(seconds(200)).await;
        assert_eq!(stats.get().unwrap().snapshot().health().as_str(), "ok");
    };
    during(
        sleep(seconds(5)).then(|()| target.run(&new, horizon(), watched)),
        join(produce(&old, "a", 2_000, seconds(1)), script),
    )
    .await;
    assert_eq!(target.tally(&[range("a", 0..2_000)]).await, EACH_ONCE);
}

/// A consumer without a sink has read `a` to its end, and `b` into an aggregated record. `c` has had no record.
async fn at_least_once() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    harness.kinesis.split("a", ["b", "c"]);
    harness.kinesis.put("b", 10);
    harness.kinesis.put_aggregate("b", 3);
    let mut subscription = harness.instance("old").subscribe(horizon()).await;
    (&mut subscription).take(21).map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
    subscription.close().await;
    sleep(millis(1)).await;
    harness
}

// Z1, R12
#[tokio::test(start_paused = true)]
async fn a_sink_adopts_the_checkpoints_of_its_consumer() {
    let streams: [fn() -> KinesisStream; 2] = [horizon, latest];
    for (stream, kind) in pairs(&streams, &Target::KINDS) {
        let target = Target::of_kind(kind);
        let harness = at_least_once().await;
        harness.kinesis.put("c", 2);
        let with_sub_sequence = |item: Item| {
            let sub = item.extended_sequence_number().sub_sequence_number();
            item.map(|name| format!("{name}:{sub}"))
        };
        let steps = |items: Items| items.map_ok(with_sub_sequence).boxed();
        let adopting = || stream().adopt_checkpoints();
        // The sink keeps what it has adopted, also if no row follows and the setting or the leases are gone.
        let paused = |subscription: Subscription| {
            subscription.pauser().pause();
            items(subscription.close_on(sleep(seconds(30))))
        };
        to_end(target.run(&harness, adopting(), paused)).await.unwrap();
        let later = if kind < 2 { forgetting(&harness) } else { harness };
        target.serve(&later, stream(), || (), steps).await.unwrap();
        let expected = ["b10:1", "b10:2", "c0:0", "c1:0"].map(String::from).to_vec();
        assert_eq!(target.tally(&[expected]).await, EACH_ONCE, "{kind}, {:?}", stream());
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_start_without_the_setting_is_refused_and_leaves_the_checkpoints_to_adopt() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = at_least_once().await;
        for _ in 0..2 {
            let error = target.serve(&harness, horizon(), || (), plain).await.unwrap_err().to_string();
            assert!(error.contains("`adopt_checkpoints()`") && error.contains("consumer name"), "{kind}: {error}");
        }
        harness.kinesis.put("c", 2);
        let of_others = |items: Items| items.filter_acking(|item| !item.payload().starts_with("b10")).boxed();
        target.serve(&harness, horizon().adopt_checkpoints(), || (), of_others).await.unwrap();
        assert_eq!(target.tally(&[range("c", 0..2)]).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_start_without_the_setting_is_refused_although_only_an_ended_shard_was_read() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("b", 3);
        harness.kinesis.split("b", ["c", "d"]);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        harness.kinesis.put("a", 3);
        for stream in [horizon().max_leases(1), horizon()] {
            let error = target.serve(&harness, stream, || (), plain).await.unwrap_err().to_string();
            assert!(error.contains("`adopt_checkpoints()`"), "{kind}: {error}");
        }
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn the_setting_warns_if_the_consumer_has_no_checkpoints() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        target.serve(&harness, latest().adopt_checkpoints(), || (), plain).await.unwrap();
        assert_eq!(logs.with("`adopt_checkpoints` finds no checkpoint").len(), 1, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn without_the_setting_a_sink_gets_no_record_again_unless_the_consumer_is_new() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 10);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        // The model keeps the claims of only one consumer.
        let of_new = target.backup();
        target.serve(&harness, horizon(), || (), plain).await.unwrap_err();
        assert_eq!(target.tally(&[]).await, EACH_ONCE, "{kind}");
        of_new.serve(&harness, horizon().consumer("new"), || (), plain).await.unwrap();
        assert_eq!(of_new.tally(&[range("a", 0..10)]).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn without_the_setting_no_shard_is_written_before_the_one_that_has_a_checkpoint_is_opened() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = Harness::new(&["a", "b"]);
        harness.kinesis.put("b", 10);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        harness.kinesis.put("a", 3);
        harness.steal("b", "old").await;
        for _ in 0..2 {
            target.serve(&harness, horizon(), || (), plain).await.unwrap_err();
        }
        assert_eq!(target.tally(&[]).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_wiped_sink_is_filled_again_although_it_has_not_moved_the_checkpoint_of_every_shard() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let (harness, wiped) = (Harness::new(&["a", "b"]), target.backup());
        harness.kinesis.put("a", 3);
        harness.kinesis.put("b", 3);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        harness.kinesis.put("a", 3);
        let unmoved = harness.row("b").await.unwrap();
        target.serve(&harness, horizon().adopt_checkpoints(), || (), plain).await.unwrap();
        let (moved, later) = (harness.row("a").await.unwrap(), forgetting(&harness));
        later.restore(moved).await;
        later.restore(unmoved).await;
        wiped.serve(&later, horizon(), || (), plain).await.unwrap();
        assert_eq!(wiped.tally(&[range("a", 0..6), range("b", 0..3)]).await, EACH_ONCE, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_wiped_sink_is_filled_again_although_a_parent_had_ended_before_the_adoption() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let (harness, wiped) = (Harness::new(&["a"]), target.backup());
        harness.kinesis.put("a", 3);
        harness.kinesis.split("a", ["b", "c"]);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        harness.kinesis.put("b", 3);
        target.serve(&harness, horizon().adopt_checkpoints(), || (), plain).await.unwrap();
        wiped.serve(&harness, horizon(), || (), plain).await.unwrap();
        assert_eq!(wiped.tally(&[range("b", 0..3)]).await.lost, 0, "{kind}");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_sink_that_has_lost_what_followed_the_adoption_skips_nothing() {
    let streams: [fn() -> KinesisStream; 3] =
        [|| horizon().adopt_checkpoints(), || latest().adopt_checkpoints(), latest];
    let cases: Vec<_> = streams.into_iter().flat_map(|stream| [(stream, false), (stream, true)]).collect();
    for ((stream, splits), kind) in pairs(&cases, &Target::KINDS) {
        let target = Target::of_kind(kind);
        let (harness, restored) = (Harness::new(&["a"]), target.backup());
        harness.kinesis.put("a", 10);
        let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
        old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
        sleep(seconds(5)).await;
        harness.kinesis.put("a", 10);
        if splits {
            harness.kinesis.split("a", ["b", "c"]);
        }
        target.serve(&harness, stream().adopt_checkpoints(), || (), plain).await.unwrap();
        for start in 0..3 {
            if start == 2 && !splits {
                // A start that would fill the sink again leaves the evidence, as long as it writes nothing.
                let fail = |items: Items| items.and_then(|_| ready(Err(KinesisError::invalid("table", "missing"))));
                restored.serve(&harness, horizon(), || (), |items| fail(items).boxed()).await.unwrap_err();
            }
            let failed = restored.serve(&harness, stream(), || (), plain).await;
            let is_refused = failed.as_ref().is_err_and(|error| error.to_string().contains("restored"));
            assert!(is_refused, "{kind}, start {start}, splits: {splits}, {:?}: {failed:?}", stream());
        }
        restored.serve(&harness, horizon(), || (), plain).await.unwrap();
        assert_eq!(restored.tally(&[range("a", 0..20)]).await, EACH_ONCE, "{kind}");
    }
}

/// A consumer without a sink has read ten records of `a`.
async fn with_checkpoint() -> Harness {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 10);
    let old = harness.instance("old").subscribe(horizon().stop_at_tip()).await;
    old.map_ok(Delivery::ack).try_collect::<()>().await.unwrap();
    sleep(seconds(60)).await;
    harness
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_users_sink_that_has_had_no_rows_starts_again_at_its_first_checkpoint() {
    let ago = || latest().initial_position(KinesisPosition::ago(seconds(10)));
    // A long run leaves a quiet mark.
    let runs: Vec<_> = sampled(3, [latest, ago].into_iter().flat_map(|stream| [(stream, 10), (stream, 200)])).collect();
    for ((stream, lasts), arrivals) in pairs(&runs, &[[5, 5, 0, 5], [0, 5, 5, 5]]) {
        let harness = with_checkpoint().await;
        let mut tip = 10;
        for records in arrivals {
            harness.kinesis.put("a", records);
            tip += records;
            let stream = stream().resume_from(|_, _| ready(Ok::<Option<SinkPosition>, KinesisError>(None)));
            let subscription = harness.instance(&harness.millis().to_string()).subscribe(stream).await;
            let batches = items(subscription.close_on(sleep(seconds(lasts)))).batches(100).unwrap();
            let seen = Mutex::new(Vec::new());
            let without_rows = batches.process(4, |batch| {
                seen.lock().unwrap().extend(batch.iter().map(|item| item.payload().clone()));
                ready(Ok::<_, KinesisError>(()))
            });
            to_end(without_rows.in_order()).await.unwrap();
            assert_eq!(*seen.lock().unwrap(), range("a", 10..tip), "{lasts} s, {arrivals:?}");
            sleep(seconds(5)).await;
        }
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_users_sink_that_has_lost_rows_of_which_the_library_never_knew_gets_them_again() {
    for splits in [false, true] {
        for (kind, target) in Target::of_users().into_iter().enumerate() {
            let harness = with_checkpoint().await;
            let restored = target.backup();
            harness.kinesis.put("a", 10);
            target.serve(&harness, latest(), || (), plain).await.unwrap();
            harness.kinesis.put("a", 10);
            if splits {
                harness.kinesis.split("a", ["b", "c"]);
            }
            let fail = |items: Items| items.and_then(|_| ready(Err(KinesisError::invalid("table", "missing")))).boxed();
            restored.serve(&harness, latest(), || (), fail).await.unwrap_err();
            restored.serve(&harness, latest(), || (), plain).await.unwrap();
            assert_eq!(restored.tally(&[range("a", 10..30)]).await, EACH_ONCE, "{kind}, splits: {splits}");
        }
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_sink_that_has_lost_a_position_that_it_once_returned_skips_nothing_without_adoption_too() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let harness = with_checkpoint().await;
        let restored = target.backup();
        for _ in 0..2 {
            target.serve(&harness, latest(), || harness.kinesis.put("a", 10), plain).await.unwrap();
        }
        let served = restored.serve(&harness, latest(), || (), plain).await;
        if matches!(target, Target::Table(_) | Target::Archive(_)) {
            // The second start has copied the mark `began/1 0` from the sink to the lease row.
            served.unwrap();
            assert_eq!(restored.tally(&[range("a", 0..30)]).await, EACH_ONCE, "{kind}");
        } else {
            assert!(served.unwrap_err().to_string().contains("restored"), "{kind}");
        }
    }
}

// Z1, H7
#[tokio::test(start_paused = true)]
async fn what_a_sink_has_of_a_deleted_stream_finishes_no_parent_in_the_new_one() {
    for old_records in [0, 10] {
        for (kind, target) in Target::of_the_library().into_iter().enumerate() {
            let harness = Harness::new(&["a", "b", "c"]);
            let kinesis = &harness.kinesis;
            target
                .serve(&forgetting(&harness), hiding_losses(), || kinesis.put("b", old_records), plain)
                .await
                .unwrap();
            kinesis.recreate(&["a"]);
            target.serve(&forgetting(&harness), hiding_losses(), || kinesis.put("a", 10), plain).await.unwrap();
            kinesis.put("a", 10);
            kinesis.split("a", ["b", "c"]);
            kinesis.put("b", 5);
            sleep(seconds(60)).await;
            for _ in 0..2 {
                target.serve(&forgetting(&harness), hiding_losses(), || (), plain).await.unwrap();
            }
            let expected = [range("b", 0..old_records), range("a'", 0..20), range("b'", 0..5)];
            assert_eq!(target.tally(&expected).await, EACH_ONCE, "{kind}, {old_records}");
        }
    }
}

// Z1, H7
#[tokio::test(start_paused = true)]
async fn a_sink_without_a_position_goes_back_to_the_start_of_a_recreated_stream() {
    let ago = || hiding_losses().initial_position(KinesisPosition::ago(seconds(10)));
    let streams: [fn() -> KinesisStream; 2] = [hiding_losses, ago];
    for (stream, kind) in pairs(&streams, &Target::KINDS) {
        let target = Target::of_kind(kind);
        let harness = Harness::new(&["a"]);
        let without_position = target.backup();
        target.serve(&harness, stream(), || (), plain).await.unwrap();
        harness.kinesis.recreate(&["a"]);
        harness.kinesis.put("a", 10);
        for sink in [target, without_position] {
            sleep(seconds(60)).await;
            sink.serve(&harness, stream(), || (), plain).await.unwrap();
            assert_eq!(sink.tally(&[range("a'", 0..10)]).await, EACH_ONCE, "{kind}, {:?}", stream());
        }
    }
}

// Z1, H7
#[tokio::test(start_paused = true)]
async fn a_parent_without_a_state_is_read_although_a_start_has_ended_just_before_it() {
    for (recreates, stops_after) in
        sampled(5, [false, true].into_iter().flat_map(|all| (0..20).map(move |step| (all, step * 25))))
    {
        let (harness, target) = (Harness::new(&["a", "b"]), Target::Table(Sink::default()));
        let kinesis = &harness.kinesis;
        if recreates {
            kinesis.forget("b");
            kinesis.split("a", ["c", "d"]);
        }
        sleep(seconds(5)).await;
        target.serve(&forgetting(&harness), latest().max_leases(1), || (), plain).await.unwrap();
        let parents = if recreates { &["a"][..] } else { &["a", "b"] };
        if recreates {
            kinesis.recreate(parents);
        }
        for parent in parents {
            kinesis.put(parent, 5);
        }
        kinesis.split(parents[parents.len() - 1], ["c", "d"]);
        sleep(seconds(60)).await;
        let Target::Table(sink) = &target else { unreachable!() };
        let instance = harness.instance("brief");
        instance.table.script.plan(Rule::everything(), Fault::Delay(millis(50)));
        let brief = async { instance.subscribe(Transactions::on(sink).resumes(latest())).await.count().await };
        _ = timeout(millis(stops_after), Box::pin(brief)).await;
        sleep(seconds(60)).await;
        target.serve(&harness, latest(), || (), plain).await.unwrap();
        let expected = if recreates { vec![range("a'", 0..5)] } else { vec![range("a", 0..5), range("b", 0..5)] };
        assert_eq!(target.tally(&expected).await, EACH_ONCE, "recreates: {recreates}, {stops_after} ms");
    }
}

// Z1
#[tokio::test(start_paused = true)]
async fn a_shard_whose_end_is_in_the_sink_stays_finished_although_a_start_is_killed_before_its_row_has_that_end() {
    // The row is new, or has the checkpoint of a run that has stopped amid the shard.
    let scenes = [false, true].into_iter().flat_map(|keeps_row| (10..60).step_by(5).map(move |at| (keeps_row, at)));
    for scene @ (keeps_row, killed_at) in sampled(3, scenes) {
        let (harness, bucket) = (Harness::new(&["a"]), Bucket::default());
        let (kinesis, target) = (&harness.kinesis, Target::Archive(bucket.clone()));
        let first = if keeps_row { &harness } else { &forgetting(&harness) };
        target.serve(first, horizon(), || kinesis.put("a", 10), plain).await.unwrap();
        kinesis.put("a", 10);
        kinesis.split("a", ["b", "c"]);
        target.serve(&forgetting(&harness), horizon(), || (), plain).await.unwrap();
        // The lease is renewed while the sink is slow to confirm the end.
        let (instance, stream) = (harness.instance("brief"), bucket.slow_archive(seconds(4)).resume(horizon()));
        kill_after(killed_at, &instance, async { instance.subscribe(stream).await.count().await }).await;
        sleep(seconds(60)).await;
        for _ in 0..2 {
            target.serve(&harness, horizon(), || (), plain).await.unwrap();
        }
        assert_eq!(target.tally(&[range("a", 0..20)]).await, EACH_ONCE, "{scene:?}");
    }
}

// Z1, A6
#[tokio::test(start_paused = true)]
async fn records_without_rows_that_follow_a_seek_are_not_read_again_at_each_start() {
    for (kind, target) in Target::all().into_iter().enumerate() {
        let (harness, read) = (Harness::new(&["a"]), Arc::new(Mutex::new(0)));
        let filter = |items: Items| {
            let read = Arc::clone(&read);
            let skip = move |item: Item| {
                *read.lock().unwrap() += 1;
                item.skip();
                ready(Ok(None))
            };
            items.try_filter_map(skip).boxed()
        };
        let seek = |subscription: Subscription| {
            let (seeker, kinesis) = (subscription.seeker(), Arc::clone(&harness.kinesis));
            filter(items(subscription.close_on(async move {
                seeker.seek(KinesisPosition::horizon()).await.unwrap();
                kinesis.put("a", 10);
                sleep(seconds(5)).await;
            })))
        };
        target.run(&harness, horizon(), seek).await.unwrap();
        target.serve(&harness, horizon(), || (), filter).await.unwrap();
        assert_eq!(*read.lock().unwrap(), 10, "{kind}");
    }
}
