//! Kinesis accepts a position that has expired, and continues at its oldest record (H7).

use futures::{StreamExt, future::ready};
use kinesis_stream_seeds::sampled;
use tokio::time::{Duration, Instant, sleep, timeout, timeout_at};

use super::lost;
use crate::{
    FanOut, KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore, SinkPosition, Subscription,
    simulation::{
        model::{
            harness::{CapturedLogs, Harness, horizon, latest, millis, next, seconds, take},
            kinesis::OnTrimmed,
            script::{Fault, Rule},
            scripted_table::TableOp,
        },
        pipelines::pairs::pairs,
    },
};

/// A shard whose records expire by their age.
pub(crate) struct Expiring {
    pub(crate) harness: Harness,
    retention: Duration,
    arrivals: Vec<i64>,
}

impl Expiring {
    pub(crate) fn new(hours: u64) -> Self {
        let harness = Harness::new(&["a"]);
        let retention = Duration::from_hours(hours);
        harness.kinesis.keeps(retention, OnTrimmed::Land);
        Self { harness, retention, arrivals: Vec::new() }
    }

    pub(crate) fn put(&mut self) {
        self.harness.kinesis.put("a", 1);
        self.arrivals.push(self.harness.kinesis.millis());
    }

    /// Moves the clock of the service, and puts a record after each of these intervals. Returns how many are kept.
    pub(crate) fn pass(&mut self, intervals: usize, minutes: i64) -> usize {
        for _ in 0..intervals {
            self.harness.kinesis.set_time(self.harness.kinesis.millis() + minutes * 60_000);
            self.put();
        }
        let horizon = self.harness.kinesis.millis() - i64::try_from(self.retention.as_millis()).unwrap();
        let expired = self.arrivals.partition_point(|arrived| *arrived < horizon);
        self.arrivals.len() - self.harness.kinesis.trim_upto("a", expired)
    }

    /// Moves the clock of the service while no record arrives. Returns how many are kept.
    pub(crate) fn idle(&mut self, minutes: i64) -> usize {
        self.harness.kinesis.set_time(self.harness.kinesis.millis() + minutes * 60_000);
        self.pass(0, 0)
    }

    pub(crate) async fn subscribe(&self, stream: KinesisStream) -> Subscription {
        self.harness.instance("me").subscribe(stream).await
    }

    /// Runs a consumer for this time. Returns how many records and how many lost checkpoints it has got.
    pub(super) async fn run(&self, stream: KinesisStream, time: u64) -> (usize, usize) {
        let mut subscription = self.subscribe(stream).await;
        let counts = read(&mut subscription, time).await;
        subscription.close().await;
        counts
    }
}

async fn read(subscription: &mut Subscription, time: u64) -> (usize, usize) {
    let until = Instant::now() + seconds(time);
    let mut counts = (0, 0);
    while let Ok(Some(item)) = timeout_at(until, subscription.next()).await {
        match item {
            Ok(delivery) => {
                delivery.ack();
                counts.0 += 1;
            }
            Err(KinesisError::CheckpointLost { .. }) => counts.1 += 1,
            Err(error) => panic!("{error}"),
        }
    }
    counts
}

fn resuming(position: Option<SinkPosition>) -> KinesisStream {
    horizon().resume_from(move |_, _| ready(Ok::<_, std::io::Error>(position.clone())))
}

pub(super) fn modes() -> [KinesisStream; 3] {
    [horizon(), horizon().read_limit(1), horizon().fan_out(FanOut::registered("expiry"))]
}

// H7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_consumer_that_was_down_for_longer_than_the_retention_reports_that_once() {
    for stream in modes() {
        // The first run is too short for a quiet mark, or long enough.
        for (retention, first_run, minutes) in [(24, 10, 30), (24, 700, 30), (168, 10, 210)] {
            let mut shard = Expiring::new(retention);
            shard.put();
            assert_eq!(shard.run(stream.clone(), first_run).await, (1, 0));
            let kept = shard.pass(120, minutes);
            assert_eq!(shard.run(stream.clone(), 60).await, (kept, 1), "{retention} h, {first_run} s");
            assert_eq!(shard.run(stream.clone(), 10).await, (0, 0));
        }
    }
}

// H7, R14
#[tokio::test(start_paused = true)]
async fn a_consumer_that_has_never_had_a_record_reports_the_loss_too() {
    for (stream, first_run) in sampled(2, [(latest(), 10), (latest(), 200), (horizon(), 200)]) {
        let mut shard = Expiring::new(24);
        assert_eq!(shard.run(stream.clone(), first_run).await, (0, 0));
        let kept = shard.pass(120, 30);
        assert_eq!(shard.run(stream, 10).await, (kept, 1), "{first_run} s");
    }
}

// H7, Z1
#[tokio::test(start_paused = true)]
async fn an_expired_position_of_a_sink_is_reported_once() {
    let mut shard = Expiring::new(24);
    shard.put();
    let mut subscription = shard.subscribe(resuming(None)).await;
    let delivery = next(&mut subscription).await;
    let position = delivery.sink_position();
    delivery.ack();
    subscription.close().await;
    let kept = shard.pass(120, 30);
    assert_eq!(shard.run(resuming(Some(position.clone())), 10).await, (kept, 1));
    assert_eq!(shard.run(resuming(Some(position)), 10).await.1, 0);
}

// H7, B6
#[tokio::test(start_paused = true)]
async fn a_bounded_read_whose_whole_range_has_expired_reports_that() {
    let mut shard = Expiring::new(24);
    shard.put();
    shard.run(horizon(), 10).await;
    shard.pass(10, 30);
    let stop = KinesisPosition::timestamp(shard.harness.kinesis.millis());
    shard.pass(120, 30);
    assert_eq!(shard.run(horizon().stop_at(stop), 60).await, (0, 1));
}

// H7, R8, B4
#[tokio::test(start_paused = true)]
async fn a_reader_that_was_paused_for_longer_than_the_retention_reports_that_once() {
    for (stream, has_record) in pairs(&modes(), &[true, false]) {
        let mut shard = Expiring::new(24);
        if has_record {
            shard.put();
        }
        let mut subscription = shard.subscribe(stream).await;
        read(&mut subscription, 10).await;
        subscription.pauser().pause();
        sleep(seconds(310)).await;
        let kept = shard.pass(120, 30);
        subscription.pauser().resume();
        assert_eq!(read(&mut subscription, 60).await, (kept, 1), "{has_record}");
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_program_that_dies_at_the_error_gets_on_at_its_next_start() {
    for (on_trimmed, time_to_die) in pairs(&[OnTrimmed::Land, OnTrimmed::Reject], &[0, 5]) {
        let mut shard = Expiring::new(24);
        shard.harness.kinesis.keeps(shard.retention, on_trimmed);
        shard.put();
        shard.run(horizon(), 10).await;
        shard.pass(120, 30);
        let me = shard.harness.instance("me");
        me.table.script.plan(Rule::on(TableOp::Checkpoint), Fault::Delay(millis(500)));
        let mut subscription = me.subscribe(horizon()).await;
        assert_eq!(timeout(seconds(10), lost(&mut subscription)).await.unwrap().0, "a0");
        assert_eq!(shard.harness.checkpoint("a").await, "since 0 ms");
        sleep(seconds(time_to_die)).await;
        me.die(subscription);
        // The oldest record of the last start has expired since.
        let kept = shard.pass(2, 30);
        assert_eq!(shard.run(horizon(), 60).await, (kept, 0), "{on_trimmed:?}");
    }
}

// H7, R14
#[tokio::test(start_paused = true)]
async fn a_quiet_shard_raises_no_alarm() {
    // The retention, and the hours before each record that is put while the consumer is down.
    let lulls: [(u64, &[i64]); 5] =
        [(24, &[60]), (24, &[50, 5, 5]), (168, &[170, 24]), (24, &[1, 22]), (24, &[13, 12])];
    for (stream, (retention, hours)) in pairs(&modes(), &lulls) {
        let logs = CapturedLogs::new();
        let mut shard = Expiring::new(retention);
        shard.put();
        shard.run(stream.clone(), 10).await;
        for hours in hours {
            shard.pass(1, hours * 60);
        }
        assert_eq!(shard.run(stream, 20).await, (hours.len(), 0), "{hours:?}");
        assert_eq!(logs.with("ERROR"), [""; 0]);
    }
}

// H7, R14
#[tokio::test(start_paused = true)]
async fn a_quiet_mark_within_the_retention_shows_that_nothing_is_lost() {
    let mut shard = Expiring::new(168);
    shard.put();
    shard.run(horizon(), 10).await;
    shard.harness.kinesis.set_time(shard.harness.kinesis.millis() + 100 * 3_600_000);
    shard.run(horizon(), 200).await;
    assert_eq!(shard.pass(167, 60), 167);
    assert_eq!(shard.run(horizon(), 10).await, (167, 0));
}

// H7, R5, R6
#[tokio::test(start_paused = true)]
async fn a_start_at_the_oldest_record_raises_no_alarm_while_records_expire() {
    let long_ago = KinesisPosition::ago(Duration::from_hours(50));
    for stream in [horizon(), latest().initial_position(long_ago.clone()), latest().start_at(long_ago)] {
        let mut shard = Expiring::new(24);
        shard.pass(3_600, 1);
        let mut subscription = shard.subscribe(stream.read_limit(2)).await;
        take(&mut subscription, 1).await.remove(0).ack();
        shard.pass(15, 1);
        assert_eq!(read(&mut subscription, 20).await.1, 0);
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn records_that_are_kept_beyond_the_retention_are_read_once_and_without_an_alarm() {
    for stream in modes() {
        let mut shard = Expiring::new(24);
        shard.retention = Duration::from_hours(1_000);
        shard.put();
        shard.run(stream.clone(), 200).await;
        shard.pass(10, 240);
        assert_eq!(shard.run(stream, 120).await, (10, 0));
    }
}

// H7
#[tokio::test(start_paused = true)]
async fn a_daily_job_that_reads_a_daily_batch_raises_no_alarm() {
    let mut shard = Expiring::new(24);
    for _ in 0..3 {
        shard.pass(1, 55);
        shard.pass(5, 1);
        shard.harness.kinesis.set_time(shard.harness.kinesis.millis() + 23 * 3_600_000);
        shard.pass(0, 0);
        assert_eq!(shard.run(horizon().stop_at_tip(), 60).await, (6, 0));
    }
}

// H7, R6
#[tokio::test(start_paused = true)]
async fn a_start_at_an_expired_record_only_warns() {
    let logs = CapturedLogs::new();
    let mut shard = Expiring::new(24);
    let kept = shard.pass(120, 30);
    assert_eq!(shard.run(latest().start_at(KinesisPosition::after("a", "a0")), 10).await, (kept, 0));
    assert_eq!(logs.with("the start is older than the retention").len(), 1);
}

// H7, Z1
#[tokio::test(start_paused = true)]
async fn a_sink_gets_on_after_a_loss_with_or_without_a_lease_store() {
    let mut shard = Expiring::new(24);
    shard.put();
    let mut subscription = shard.subscribe(resuming(None)).await;
    let delivery = next(&mut subscription).await;
    let stream = resuming(Some(delivery.sink_position()));
    delivery.ack();
    let kept = shard.pass(120, 30);
    lost(&mut subscription).await;
    subscription.close().await;
    assert_eq!(shard.run(stream.clone(), 10).await, (kept, 0));

    let mut subscription = shard.harness.instance("me").subscribe_in_memory(stream, &MemoryLeaseStore::new()).await;
    next(&mut subscription).await.ack();
    assert_eq!(read(&mut subscription, 10).await, (kept - 1, 1));
}

// H7
#[tokio::test(start_paused = true)]
async fn a_reader_that_never_gains_on_the_oldest_record_reports_its_losses() {
    let mut shard = Expiring::new(24);
    shard.pass(3_600, 1);
    let mut subscription = shard.subscribe(horizon().read_limit(1).reads_per_second(1)).await;
    let mut losses = 0;
    for _ in 0..18 {
        // The iterator expires, and the next one tells the reader that the service's clock has jumped.
        shard.pass(10, 1);
        losses += read(&mut subscription, 4).await.1;
    }
    assert_eq!(losses, 1);
}
