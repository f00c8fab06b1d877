//! Bounded reads that run about once in a retention period (H7, B6).

use futures::{StreamExt, TryStreamExt};
use tokio::time::{Duration, sleep};

use super::expiry::{Expiring, modes};
use crate::{
    DeliveryStreamExt, ErrorClass, KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore,
    simulation::{
        model::{
            harness::{CapturedLogs, horizon, latest, name, next, reliable, seconds},
            kinesis::OnTrimmed,
        },
        pipelines::{
            pairs::pairs,
            steps::{Transactions, items, to_end},
        },
        positions::exactly_once::sink::Sink,
    },
};

const DAY: Duration = Duration::from_hours(24);

/// Runs a job that ends at its first error. Returns its number of records, and whether a loss has ended it.
async fn job(shard: &Expiring, stream: KinesisStream) -> (usize, bool) {
    let mut subscription = shard.subscribe(stream).await;
    let mut records = 0;
    let is_lost = loop {
        match to_end(subscription.next()).await {
            Some(Ok(delivery)) => delivery.ack(),
            Some(Err(KinesisError::CheckpointLost { .. })) => break true,
            Some(Err(error)) => panic!("{error}"),
            None => break false,
        }
        records += 1;
    };
    assert_eq!(subscription.stats().errors.loss, u64::from(is_lost));
    subscription.close().await;
    (records, is_lost)
}

/// A shard with a record a minute, of which the first two after the last job have expired.
async fn late(on_trimmed: OnTrimmed) -> Expiring {
    let mut shard = Expiring::new(24);
    shard.harness.kinesis.keeps(DAY, on_trimmed);
    shard.put();
    assert_eq!(job(&shard, horizon().stop_at_tip()).await, (1, false));
    shard.pass(1_442, 1);
    sleep(seconds(1)).await;
    assert_eq!(shard.idle(0), 1_440);
    shard
}

// H7
#[tokio::test(start_paused = true)]
async fn a_daily_job_gets_every_hourly_record_and_no_alarm() {
    // How many minutes after the last record the job runs.
    for (stream, offset) in pairs(&modes(), &[0, 1, 30]) {
        let mut shard = Expiring::new(24);
        for day in 0..10 {
            shard.pass(1, 60 - offset);
            shard.pass(23, 60);
            shard.idle(offset);
            assert_eq!(job(&shard, stream.clone().stop_at_tip()).await, (24, false), "day {day}, {offset} min");
            sleep(seconds(6)).await;
        }
    }
}

// H7, B9, Z1
#[tokio::test(start_paused = true)]
async fn a_punctual_job_with_handle_or_a_sink_logs_no_warning() {
    for has_sink in [false, true] {
        let logs = CapturedLogs::new();
        let mut shard = Expiring::new(24);
        let table = Transactions::default();
        for _ in 0..3 {
            shard.pass(1, 30);
            shard.pass(23, 60);
            shard.idle(30);
            let stream = horizon().stop_at_tip();
            if has_sink {
                table.write(items(shard.subscribe(table.resumes(stream)).await), |_| Ok(())).await.unwrap();
            } else {
                shard.subscribe(stream).await.handle(4, async |_| Ok::<_, KinesisError>(())).await.unwrap();
            }
        }
        assert_eq!(shard.harness.checkpoint("a").await, "after a71");
        assert_eq!(logs.with("checkpoint"), [""; 0], "{has_sink}");
    }
}

// H7, R5
#[tokio::test(start_paused = true)]
async fn a_daily_job_raises_no_alarm_at_the_first_record_of_a_shard() {
    let mut shard = Expiring::new(24);
    for _ in 0..3 {
        shard.idle(1_440);
        assert_eq!(job(&shard, latest().stop_at_tip()).await, (0, false));
    }
    shard.pass(24, 60);
    assert_eq!(job(&shard, latest().stop_at_tip()).await, (24, false));
}

// H7
#[tokio::test(start_paused = true)]
async fn a_late_job_gets_the_remaining_records_and_then_the_loss() {
    for on_trimmed in [OnTrimmed::Land, OnTrimmed::Reject, OnTrimmed::Stick] {
        let shard = late(on_trimmed).await;
        assert_eq!(job(&shard, horizon().stop_at_tip()).await, (1_440, true), "{on_trimmed:?}");
        assert_eq!(job(&shard, horizon().stop_at_tip()).await, (0, false), "{on_trimmed:?}");
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_job_that_is_stopped_early_has_logged_and_counted_its_loss() {
    let logs = CapturedLogs::new();
    let mut subscription = late(OnTrimmed::Land).await.subscribe(horizon().stop_at_tip()).await;
    next(&mut subscription).await.ack();
    assert_eq!((subscription.stats().errors.loss, logs.with("a checkpoint is lost").len()), (1, 1));
}

// H7, B6
#[tokio::test(start_paused = true)]
async fn a_loss_does_not_cost_a_job_the_records_that_it_still_holds() {
    let shard = late(OnTrimmed::Land).await;
    let mut subscription = shard.subscribe(horizon().stop_at_tip()).await;
    let chunks: Vec<_> = subscription
        .by_ref()
        .try_chunks(500)
        .map_ok(|chunk| chunk.into_iter().map(crate::Delivery::ack).count())
        .try_collect()
        .await
        .unwrap();
    assert_eq!((chunks, subscription.stats().errors.loss), (vec![500, 500, 440], 1));
}

// H7
#[tokio::test(start_paused = true)]
async fn a_punctual_job_gets_no_error_if_kinesis_refuses_its_checkpoint() {
    let mut shard = Expiring::new(24);
    shard.harness.kinesis.keeps(DAY, OnTrimmed::Reject);
    for records in [5, 5, 0, 5] {
        shard.pass(records, 1);
        shard.idle(1_430);
        assert_eq!(job(&shard, horizon().stop_at_tip()).await, (records, false));
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_late_job_fails_also_if_its_shard_was_empty_before() {
    let mut shard = Expiring::new(24);
    job(&shard, horizon().stop_at_tip()).await;
    let kept = shard.pass(96, 30);
    assert_eq!(job(&shard, horizon().stop_at_tip()).await, (kept, true));
}

// H7, Z1
#[tokio::test(start_paused = true)]
async fn a_job_with_leases_in_memory_fails_if_the_last_record_of_its_sink_has_expired() {
    // The records between two runs, the minutes between two records, whether the stop is fixed, and the result.
    for (records, minutes, is_backfill, fails) in
        [(20, 60, false, false), (1_800, 1, true, false), (48, 60, false, true), (2_880, 1, false, true)]
    {
        let mut shard = Expiring::new(24);
        let table = Transactions::default();
        shard.pass(5, 1);
        let now = KinesisPosition::timestamp(shard.harness.kinesis.millis());
        let stream = table.resumes(if is_backfill { reliable().stop_at(now) } else { reliable().stop_at_tip() });
        for (fails, records) in [(false, records), (fails, 1), (false, 0)] {
            shard.idle(1);
            let instance = shard.harness.instance("me");
            let subscription = instance.subscribe_in_memory(stream.clone(), &MemoryLeaseStore::new()).await;
            let written = table.write(items(subscription), |_| Ok(())).await;
            assert_eq!(written.err().map(|error| error.class()), fails.then_some(ErrorClass::Loss), "{records}");
            shard.pass(records, minutes);
        }
    }
}

// H7, X2
#[tokio::test(start_paused = true)]
async fn tolerant_with_hears_of_the_loss_of_a_job_that_holds_its_records() {
    let subscription = late(OnTrimmed::Land).await.subscribe(horizon().stop_at_tip()).await;
    let mut losses = 0;
    let records: Vec<_> = subscription.tolerant_with(|_| losses += 1).try_collect().await.unwrap();
    assert_eq!((records.len(), losses), (1_440, 1));
}

// H7, R6
#[tokio::test(start_paused = true)]
async fn a_replay_from_a_refused_record_gets_the_error_first() {
    let mut shard = Expiring::new(24);
    shard.pass(5, 1);
    assert_eq!(job(&shard, latest().start_at(KinesisPosition::after("a", "a99")).stop_at_tip()).await, (0, true));
}

// H7, Z3
#[tokio::test(start_paused = true)]
async fn a_finished_backfill_has_nothing_to_lose() {
    for stream in modes() {
        let logs = CapturedLogs::new();
        let mut shard = Expiring::new(24);
        shard.pass(10, 1);
        let stop = KinesisPosition::timestamp(shard.harness.kinesis.millis());
        for records in [9, 0, 0] {
            assert_eq!(job(&shard, stream.clone().stop_at(stop.clone())).await, (records, false));
            shard.pass(1_800, 1);
            sleep(seconds(6)).await;
        }
        assert_eq!(logs.with("checkpoint"), [""; 0]);
        assert!(job(&shard, horizon().stop_at_tip()).await.1, "the records after the stop have expired");
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_job_that_leaves_a_record_unsettled_does_not_hide_its_loss() {
    let mut shard = Expiring::new(24);
    shard.pass(120, 1);
    let mut subscription = shard.subscribe(horizon().stop_at_tip()).await;
    let mut records: Vec<_> = subscription.by_ref().try_collect().await.unwrap();
    records.remove(0).ack();
    drop(records);
    subscription.close().await;
    shard.pass(1_380, 1);
    assert!(job(&shard, horizon().stop_at_tip()).await.1);
}

// H7, Z1
#[tokio::test(start_paused = true)]
async fn only_one_start_fails_for_a_sink_with_leases_in_memory() {
    for (on_trimmed, stream) in pairs(&[OnTrimmed::Reject, OnTrimmed::Stick], &[horizon(), horizon().stop_at_tip()]) {
        let mut shard = Expiring::new(24);
        shard.harness.kinesis.keeps(DAY, on_trimmed);
        let sink = Sink::default();
        let mut failures = 0;
        // The minutes without traffic before each start, and the records after them.
        for (minutes, records) in [(0, 1), (1_800, 0), (0, 0), (0, 5), (0, 5)] {
            shard.idle(minutes);
            shard.pass(records, 1);
            let instance = shard.harness.instance("me");
            let store = MemoryLeaseStore::new();
            let subscription = instance.subscribe_in_memory(sink.resumes(stream.clone()), &store).await;
            let run = subscription.take_until(sleep(seconds(100))).try_for_each(async |delivery| {
                let position = delivery.sink_position();
                sink.write(&position, vec![(position.clone(), name(&delivery).to_owned())]).unwrap();
                delivery.ack();
                Ok(())
            });
            failures += usize::from(run.await.is_err());
        }
        assert_eq!((failures, sink.rows().len()), (1, 11), "{on_trimmed:?}");
    }
}
