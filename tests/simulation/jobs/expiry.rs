//! Jobs whose records expire before they are read (H7, R6).

use futures::{StreamExt, TryStreamExt};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::{Duration, sleep};

use super::{Answer, ENDINGS, Handle, Job, Loop, job};
use crate::{
    ErrorClass, KinesisError, KinesisPosition,
    simulation::{
        model::{
            harness::{next, seconds},
            kinesis::OnTrimmed,
        },
        pipelines::{pairs::pairs, steps::items},
        positions::lost_checkpoints::expiry::Expiring,
    },
    subscription::start::start,
};

const DAY: Duration = Duration::from_hours(24);

/// Lets a day pass, from 2:00 to 2:00, with a record every five minutes from 9:00 to 17:00. Returns how many are kept.
fn office_day(shard: &mut Expiring) -> usize {
    shard.idle(7 * 60);
    shard.pass(96, 5);
    shard.idle(9 * 60)
}

fn steady_day(shard: &mut Expiring) -> usize {
    shard.pass(288, 5)
}

#[track_caller]
fn assert_lost(result: Result<(), KinesisError>, context: impl std::fmt::Debug) {
    assert_eq!(result.map_err(|error| error.class()), Err(ErrorClass::Loss), "{context:?}");
}

// H7, B6
#[tokio::test(start_paused = true)]
async fn a_job_that_misses_a_night_processes_the_rest_and_fails_once() {
    let days: [fn(&mut Expiring) -> usize; 2] = [office_day, steady_day];
    for (ending, day) in pairs(&ENDINGS, &days) {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(ending));
        day(&mut shard);
        nightly.run(&shard.harness, job()).await.unwrap();
        let before = nightly.rows();
        day(&mut shard);
        let kept = day(&mut shard);
        assert_lost(nightly.run(&shard.harness, job()).await, ending);
        assert!(nightly.rows() - before >= kept, "{ending:?}");
        day(&mut shard);
        nightly.run(&shard.harness, job()).await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn an_expired_stop_is_a_loss_whatever_the_shard_has_had_before_and_since() {
    for (on_trimmed, (before, since)) in
        pairs(&[OnTrimmed::Land, OnTrimmed::Reject, OnTrimmed::Stick], &[(0, 0), (0, 5), (5, 0), (5, 5)])
    {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(Loop));
        shard.harness.kinesis.keeps(DAY, on_trimmed);
        shard.pass(before, 1);
        nightly.run(&shard.harness, job()).await.unwrap();
        shard.pass(3, 1);
        shard.idle(40 * 60);
        shard.pass(since, 1);
        assert_lost(nightly.run(&shard.harness, job()).await, (on_trimmed, before, since));
        assert_eq!(nightly.rows(), before + since);
        nightly.run(&shard.harness, job()).await.unwrap();
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn the_run_after_an_interrupted_one_fails_only_if_its_checkpoint_has_expired() {
    for (days, is_lost) in [(0, false), (2, true)] {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(Handle));
        office_day(&mut shard);
        let rows = items(nightly.subscribe(&shard.harness, "me", job()).await);
        nightly.write_all(rows.take(10).boxed()).await.unwrap_err();
        for _ in 0..days {
            office_day(&mut shard);
        }
        let result = nightly.run(&shard.harness, job()).await;
        assert_eq!(result.err().map(|error| error.class()), is_lost.then_some(ErrorClass::Loss));
        assert_eq!((nightly.rows(), nightly.repeats()), (if is_lost { 106 } else { 96 }, 0));
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_late_job_is_ok_if_the_server_has_kept_its_records() {
    let (shard, nightly) = (Expiring::new(24), Job::new(Loop));
    for _ in 0..3 {
        shard.harness.kinesis.put("a", 5);
        nightly.run(&shard.harness, job()).await.unwrap();
        shard.harness.kinesis.set_time(shard.harness.kinesis.millis() + 3 * 86_400_000);
    }
    assert_eq!((nightly.rows(), nightly.repeats()), (15, 0));
}

// H7
#[tokio::test(start_paused = true)]
async fn a_punctual_daily_job_is_ok() {
    for (ending, on_trimmed) in pairs(&ENDINGS, &[OnTrimmed::Land, OnTrimmed::Reject]) {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(ending));
        shard.harness.kinesis.keeps(DAY, on_trimmed);
        for (day, late) in [0, 1, 45, 300].into_iter().enumerate() {
            sleep(seconds(late)).await;
            office_day(&mut shard);
            nightly.run(&shard.harness, job()).await.unwrap_or_else(|error| panic!("{ending:?}, {late} s: {error}"));
            assert_eq!(nightly.rows(), 96 * (day + 1));
        }
    }
}

// H7, X2
#[tokio::test(start_paused = true)]
async fn a_job_accepts_a_gap_with_tolerant_with() {
    for ending in ENDINGS {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(ending));
        office_day(&mut shard);
        nightly.run(&shard.harness, job()).await.unwrap();
        office_day(&mut shard);
        office_day(&mut shard);
        let subscription = nightly.subscribe(&shard.harness, "me", job()).await;
        let (sender, losses) = std::sync::mpsc::channel();
        let records = subscription.tolerant_with(move |error| sender.send(error.class()).unwrap());
        let rows = records.map(|record| Ok(record?.map(|_| String::new())));
        nightly.write_all(rows.boxed()).await.unwrap();
        assert_eq!(losses.try_iter().collect::<Vec<_>>(), [ErrorClass::Loss], "{ending:?}");
    }
}

// H7, L9
#[tokio::test(start_paused = true)]
async fn a_stop_does_not_hide_a_loss_that_the_next_run_would_not_report() {
    let (mut shard, nightly) = (Expiring::new(24), Job::new(Loop));
    steady_day(&mut shard);
    nightly.run(&shard.harness, job()).await.unwrap();
    steady_day(&mut shard);
    steady_day(&mut shard);
    let mut subscription = shard.subscribe(job()).await;
    next(&mut subscription).await.ack();
    subscription.closer().close().await;
    assert_lost(nightly.write_all(items(subscription)).await, ());
}

// R6
#[tokio::test(start_paused = true)]
async fn a_start_before_the_retention_is_refused_unless_checkpoints_make_it_irrelevant() {
    for ending in ENDINGS {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(ending));
        let from = KinesisPosition::timestamp(shard.harness.kinesis.millis());
        let kept = shard.pass(scaled(144, 1_440), scaled(20, 2));
        let run = async |shard: &Expiring, stream| {
            let subscription = start(shard.harness.instance("me").context(nightly.resume(stream))).await?;
            nightly.write_all(items(subscription)).await
        };
        let mut refused = vec![job().initial_position(from.clone()); 2];
        refused.extend((!matches!(ending, super::Database | super::Archived)).then(|| job().start_at(from.clone())));
        for stream in refused {
            let error = run(&shard, stream).await.expect_err(&format!("{ending:?}"));
            assert!(
                matches!(error, KinesisError::Invalid { .. }) && error.to_string().contains("horizon()"),
                "{error}"
            );
            assert_eq!(nightly.rows(), 0);
            sleep(seconds(1)).await;
        }
        run(&shard, job()).await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
        shard.pass(5, 1);
        run(&shard, job().initial_position(from)).await.unwrap();
        assert_eq!(nightly.rows(), kept + 5, "{ending:?}");
    }
}

// R6
#[tokio::test(start_paused = true)]
async fn a_start_at_the_retention_or_before_a_young_stream_is_not_refused() {
    for (hours, ago) in [(48, DAY), (3, 30 * DAY)] {
        let (mut shard, nightly) = (Expiring::new(24), Job::new(Loop));
        shard.pass(hours, 60);
        nightly.run(&shard.harness, job().start_at(KinesisPosition::ago(ago))).await.unwrap();
        assert!(nightly.rows() >= hours.min(24));
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn records_that_expire_during_a_run_are_a_loss() {
    for (is_office, stall, is_lost) in
        sampled(3, [(false, 0, false), (false, 100, true), (true, 0, false), (true, 1_200, true)])
    {
        let mut shard = Expiring::new(24);
        let day = |shard: &mut Expiring| if is_office { office_day(shard) } else { shard.pass(1_440, 1) };
        day(&mut shard);
        Job::new(Handle).run(&shard.harness, job()).await.unwrap();
        let all = day(&mut shard).min(1_440);
        let mut records = shard.subscribe(job().read_limit(5)).await;
        next(&mut records).await.ack();
        sleep(seconds(5)).await;
        shard.idle(stall);
        sleep(seconds(400)).await;
        let stats = records.stats_handle();
        let result = records.map_ok(crate::Delivery::ack).try_collect::<()>().await;
        assert_eq!(result.err().map(|error| error.class()), is_lost.then_some(ErrorClass::Loss), "{is_office} {stall}");
        assert_eq!(stats.snapshot().shards[0].acked < all as u64, is_lost);
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_run_that_moves_no_checkpoint_keeps_the_stop_of_the_run_before() {
    for (ending, is_earlier_window) in pairs(&ENDINGS, &[false, true]) {
        let (mut shard, nightly) = (Expiring::new(72), Job::new(ending));
        office_day(&mut shard);
        let earlier = KinesisPosition::timestamp(shard.harness.kinesis.millis() - 8 * 3_600_000);
        for _ in 0..3 {
            nightly.run(&shard.harness, job()).await.unwrap();
            shard.idle(24 * 60);
        }
        shard.pass(5, 1);
        let nightly = nightly.answering(|_| Answer::IsDown);
        let stream = if is_earlier_window { job().stop_at(earlier) } else { job().deadline(seconds(60)) };
        assert_eq!(nightly.run(&shard.harness, stream).await.is_ok(), is_earlier_window, "{ending:?}");
        let nightly = nightly.answering(|_| Answer::Stores);
        nightly.run(&shard.harness, job()).await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
        assert_eq!(nightly.rows(), 101, "{ending:?}");
    }
}
