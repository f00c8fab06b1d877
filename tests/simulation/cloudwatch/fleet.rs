//! Three instances on three shards: each fault fires its alarm, and ordinary events fire none.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use kinesis_stream_seeds::scaled;
use serde_json::Value;
use tokio::time::sleep;

use super::{alarms::Stack, connect, lines_of, second, sum};
use crate::{
    CloudWatchMetrics, ConnectedKinesisBroker, DeliveryStreamExt, FailureKind, HandlerError, HealthLimits,
    KinesisStream, Outgoing,
    simulation::model::{
        harness::{Harness, Instance, horizon, millis, seconds, works},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
        scripted_table::TableOp,
    },
    util::mutex::lock,
};

const NONE: [&str; 0] = [];

#[derive(Clone, Copy)]
enum Sink {
    Works,
    FailsOnce,
    RejectsOnce,
    Slow,
    /// A call takes 15 minutes.
    LongOnce,
    Down,
}

struct Member {
    instance: Instance,
    broker: ConnectedKinesisBroker,
    sink: Arc<Mutex<Sink>>,
}

struct Fleet {
    harness: Harness,
    metrics: CloudWatchMetrics,
    members: Vec<Member>,
    /// The shards that get a record every 10 s.
    busy: Vec<&'static str>,
    handled: Arc<AtomicU64>,
}

fn stream() -> KinesisStream {
    horizon().poll_interval(seconds(2)).max_attempts(5).dead_letter("dead").sink_check(works)
}

impl Fleet {
    async fn join(&mut self, stream: KinesisStream, sink: Sink) {
        let instance = self.harness.instance(&format!("{}-{}", self.harness.millis(), self.members.len()));
        let broker = connect(&instance, &self.metrics).await;
        let subscription = broker.subscribe(stream).await.unwrap();
        let sink = Arc::new(Mutex::new(sink));
        self.members.push(Member { instance, broker, sink: Arc::clone(&sink) });
        let handled = Arc::clone(&self.handled);
        tokio::spawn(async move { subscription.handle(1, async move |_| write(&sink, &handled).await).await });
    }

    async fn run(&self, minutes: u64) {
        for _ in 0..minutes * 6 {
            for shard in &self.busy {
                self.harness.kinesis.put(shard, 1);
            }
            sleep(seconds(10)).await;
        }
    }

    async fn stop(&mut self) {
        while let Some(member) = self.members.pop() {
            member.broker.shutdown().await.unwrap();
        }
    }

    fn set_one_sink(&self, sink: Sink) {
        *lock(&self.members[1].sink) = sink;
    }
}

async fn write(sink: &Mutex<Sink>, handled: &AtomicU64) -> anyhow::Result<()> {
    let state = *lock(sink);
    if matches!(state, Sink::FailsOnce | Sink::RejectsOnce | Sink::LongOnce) {
        *lock(sink) = Sink::Works;
    }
    match state {
        Sink::Works => sleep(millis(50)).await,
        Sink::Slow => sleep(seconds(20)).await,
        Sink::LongOnce => sleep(seconds(900)).await,
        Sink::FailsOnce => anyhow::bail!("reset"),
        Sink::RejectsOnce => return Err(HandlerError::reject("malformed").into()),
        Sink::Down => return Err(HandlerError::unavailable("the \"pager\" is down").into()),
    }
    handled.fetch_add(1, Relaxed);
    Ok(())
}

struct Outcome {
    lines: Vec<Value>,
    handled: u64,
}

impl Outcome {
    fn fired(&self, parameters: &[(&str, &str)]) -> Vec<String> {
        let minutes = second(self.lines.last().unwrap()) / 60;
        Stack::new(parameters).fired(&self.lines, minutes, 0)
    }

    fn fired_if_late(&self) -> Vec<String> {
        Stack::new(&[]).fired(&self.lines, second(self.lines.last().unwrap()) / 60, 150)
    }
}

/// Lets something happen to a fleet that has shared its shards.
fn play(event: impl AsyncFnOnce(&mut Fleet)) -> Outcome {
    let handled = Arc::new(AtomicU64::new(0));
    let lines = lines_of(async |metrics| {
        let busy = vec!["a", "b", "c"];
        let harness = Harness::new(&busy);
        let mut fleet = Fleet { harness, metrics, members: Vec::new(), busy, handled: Arc::clone(&handled) };
        for _ in 0..3 {
            fleet.join(stream(), Sink::Works).await;
        }
        fleet.run(2).await;
        assert_eq!(fleet.harness.shares().await.len(), 3);
        Box::pin(event(&mut fleet)).await;
    });
    Outcome { lines, handled: handled.load(Relaxed) }
}

// L11
#[test]
#[ignore = "slow"]
fn no_alarm_fires_for_an_idle_stream_and_a_spare_instance() {
    let outcome = play(async |fleet| {
        fleet.busy.clear();
        fleet.join(stream(), Sink::Works).await;
        fleet.run(30).await;
    });
    assert!(outcome.lines.iter().filter(|line| line["Leases"] == 0 && line["health"] == "ok").count() >= 30);
    assert_eq!(outcome.fired(&[]), NONE);
    assert_eq!(outcome.fired_if_late(), NONE);
}

// L11
#[test]
#[ignore = "slow"]
fn no_alarm_fires_for_a_rolling_deploy_with_a_backlog_and_every_ack_is_counted() {
    let outcome = play(async |fleet| {
        for _ in 0..6 {
            fleet.harness.kinesis.put("a", 500);
            fleet.set_one_sink(Sink::FailsOnce);
            fleet.join(stream(), Sink::Works).await;
            sleep(seconds(7)).await;
            fleet.members.remove(0).broker.shutdown().await.unwrap();
            fleet.run(1).await;
        }
        fleet.run(25).await;
    });
    assert_eq!(outcome.fired(&[]), NONE);
    assert!(outcome.handled > 3_000);
    assert_eq!(sum(&outcome.lines, "Acked"), outcome.handled);
}

// L11
#[test]
#[ignore = "slow"]
fn no_alarm_fires_for_a_reshard_and_every_ack_is_counted() {
    let outcome = play(async |fleet| {
        fleet.harness.kinesis.split("a", ["d", "e"]);
        fleet.harness.kinesis.merge(["b", "c"], "f");
        fleet.busy = vec!["d", "e", "f"];
        fleet.run(1).await;
        fleet.harness.kinesis.forget("a");
        fleet.run(29).await;
    });
    assert_eq!(outcome.fired(&[]), NONE);
    assert_eq!(sum(&outcome.lines, "Acked"), 32 * 6 * 3);
}

// L11
#[test]
#[ignore = "slow"]
fn one_slow_sink_fires_the_work_lag() {
    let outcome = play(async |fleet| {
        fleet.set_one_sink(Sink::Slow);
        fleet.run(17).await;
    });
    assert_eq!(outcome.fired(&[]), ["WorkLag"]);
}

// L11
#[test]
#[ignore = "slow"]
fn one_instance_that_reads_too_slowly_fires_both_lags() {
    let outcome = play(async |fleet| {
        fleet.members.remove(1).broker.shutdown().await.unwrap();
        fleet.join(stream().read_limit(1), Sink::Slow).await;
        fleet.run(50).await;
    });
    assert_eq!(outcome.fired(&[]), ["Lag", "WorkLag"]);
    assert_eq!(outcome.fired_if_late(), ["Lag", "WorkLag"]);
}

// L11
#[test]
fn one_sink_that_is_down_fires_the_stall_and_its_line_names_the_cause() {
    let outcome = play(async |fleet| {
        fleet.set_one_sink(Sink::Down);
        fleet.run(scaled(6, 7)).await;
    });
    assert_eq!(outcome.fired(&[]), ["Stalled"]);
    assert_eq!(outcome.fired_if_late(), ["Stalled"]);
    let stalled = outcome.lines.iter().find(|line| line["Stalled"] == 1).unwrap();
    assert!(stalled["health"].as_str().unwrap().contains("is down"), "{stalled}");
}

// L11
#[test]
fn one_instance_without_permission_fires_the_stall() {
    let outcome = play(async |fleet| {
        fleet.members[1]
            .instance
            .service
            .script
            .plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Fail(FailureKind::Denied));
        fleet.run(scaled(4, 5)).await;
    });
    assert_eq!(outcome.fired(&[]), ["Stalled"]);
}

// L11
#[test]
fn one_rejected_record_fires_its_alarm() {
    let outcome = play(async |fleet| {
        fleet.set_one_sink(Sink::RejectsOnce);
        fleet.run(scaled(4, 5)).await;
    });
    assert_eq!(outcome.fired(&[]), ["GivenUp"]);
    assert_eq!(outcome.fired_if_late(), ["GivenUp"]);
    assert_eq!(sum(&outcome.lines, "GivenUp"), 1);
}

// L11
#[test]
fn a_loss_in_one_shard_fires_its_alarm() {
    let outcome = play(async |fleet| {
        fleet.stop().await;
        fleet.harness.kinesis.put("a", 10);
        fleet.harness.kinesis.trim("a", 17);
        for _ in 0..3 {
            fleet.join(stream(), Sink::Works).await;
        }
        fleet.run(5).await;
    });
    assert_eq!(outcome.fired(&[]), ["Loss"]);
    assert_eq!(outcome.fired_if_late(), ["Loss"]);
    assert_eq!(sum(&outcome.lines, "Losses"), 1);
}

// L11
#[test]
fn a_consumer_that_is_gone_fires_its_alarm_unless_it_is_a_job() {
    let outcome = play(async |fleet| {
        fleet.stop().await;
        fleet.run(7).await;
        fleet.join(stream(), Sink::Works).await;
    });
    assert_eq!(outcome.fired(&[]), ["Gone"]);
    assert_eq!(outcome.fired(&[("AlarmIfGone", "false")]), NONE);
}

// L11
#[test]
fn a_service_that_keeps_crashing_fires_the_work_lag() {
    let outcome = play(async |fleet| {
        fleet.stop().await;
        for _ in 0..6 {
            fleet.run(3).await;
            fleet.join(stream().drain_timeout(seconds(1)), Sink::Slow).await;
            sleep(seconds(10)).await;
            fleet.stop().await;
        }
    });
    assert_eq!(outcome.fired(&[]), ["WorkLag"]);
}

// L11
#[test]
fn one_record_that_is_not_published_fires_the_alarm_of_its_stream() {
    let outcome = play(async |fleet| {
        fleet.members[1]
            .instance
            .service
            .script
            .plan(Rule::on(ServiceOp::PutRecord).always(), Fault::Fail(FailureKind::Denied));
        for member in &fleet.members {
            _ = member.broker.publisher().publish("alerts", Outgoing::new("k", "quake")).await;
        }
        fleet.run(2).await;
    });
    assert_eq!(outcome.fired(&[("PublishedStreamName", "alerts")]), ["PublishFailed"]);
    assert_eq!(outcome.fired(&[]), NONE);
    assert_eq!(sum(&outcome.lines, "PublishFailed"), 1);
}

// L11
#[test]
fn a_shard_that_no_instance_can_read_fires_the_stall() {
    let outcome = play(async |fleet| {
        fleet.stop().await;
        for index in 0..3 {
            fleet.join(horizon(), Sink::Works).await;
            let reads = Rule::on(ServiceOp::GetRecords).of("a").always();
            fleet.members[index].instance.service.fail(reads, FailureKind::Unavailable);
        }
        fleet.run(6).await;
    });
    assert_eq!(outcome.fired(&[]), ["Stalled"]);
}

// L11
#[test]
fn a_stall_that_ends_each_short_run_fires_for_a_service_and_at_once_for_a_job() {
    for (runs, is_service) in [(4, "true"), (1, "false")] {
        let outcome = play(async |fleet| {
            fleet.stop().await;
            for _ in 0..runs {
                fleet.join(stream(), Sink::Works).await;
                fleet.members[0].instance.service.script.plan(Rule::on(ServiceOp::GetRecords).always(), Fault::Hang);
                sleep(seconds(45)).await;
                fleet.stop().await;
            }
            fleet.join(stream(), Sink::Works).await;
            fleet.run(1).await;
        });
        assert_eq!(outcome.fired(&[("AlarmIfGone", is_service)]), ["Stalled"], "{runs}");
    }
}

// L11
#[test]
fn a_short_outage_that_two_minutes_see_fires_no_alarm() {
    let outcome = play(async |fleet| {
        sleep(seconds(50)).await;
        fleet.members.remove(0).broker.shutdown().await.unwrap();
        fleet.join(stream(), Sink::Works).await;
        sleep(seconds(40)).await;
        for sink in [Sink::Down, Sink::Works] {
            for member in &fleet.members {
                *lock(&member.sink) = sink;
            }
            fleet.run(1).await;
        }
        fleet.run(scaled(2, 3)).await;
    });
    let mut stalled: Vec<_> =
        outcome.lines.iter().filter(|line| line["Stalled"] == 1).map(|line| second(line) / 60).collect();
    stalled.dedup();
    assert_eq!(stalled, [3, 4]);
    assert_eq!(outcome.fired(&[]), NONE);
}

// L11
#[test]
fn checkpoints_that_fail_while_renewals_succeed_fire_the_stall() {
    let outcome = play(async |fleet| {
        fleet.members[1].instance.table.fail(Rule::on(TableOp::Checkpoint).always());
        fleet.run(6).await;
    });
    assert_eq!(outcome.fired(&[]), ["Stalled"]);
    let stalled = outcome.lines.iter().find(|line| line["Stalled"] == 1).unwrap();
    assert!(stalled["health"].as_str().unwrap().contains("storing a checkpoint"), "{stalled}");
}

// L11
#[test]
#[ignore = "slow"]
fn a_long_call_fires_no_alarm_if_the_limits_allow_it() {
    for (minutes, expected) in [(5, &["Stalled"][..]), (20, &[])] {
        let outcome = play(async |fleet| {
            fleet.stop().await;
            let limits = HealthLimits::default().unsettled(seconds(minutes * 60));
            fleet.metrics = fleet.metrics.clone().health_limits(limits);
            fleet.join(stream(), Sink::LongOnce).await;
            fleet.run(20).await;
        });
        assert_eq!(outcome.fired(&[("MaxWorkLagSeconds", "1200")]), expected, "{minutes} min");
    }
}

// L11
#[test]
#[ignore = "slow"]
fn no_alarm_fires_for_a_rolling_deploy_with_twelve_starts_in_twelve_minutes() {
    let outcome = play(async |fleet| {
        fleet.run(8).await;
        for _ in 0..12 {
            fleet.join(stream(), Sink::Works).await;
            fleet.run(1).await;
            fleet.members.remove(0).broker.shutdown().await.unwrap();
        }
        fleet.run(4).await;
    });
    assert_eq!(outcome.fired(&[]), NONE);
    assert_eq!(sum(&outcome.lines, "Starts"), 15);
}

// L11
#[test]
fn frequent_runs_fire_the_restarts_unless_they_are_a_job() {
    let outcome = play(async |fleet| {
        // The alarm needs four periods of five minutes.
        for _ in 0..scaled(18, 30) {
            fleet.stop().await;
            fleet.run(1).await;
            fleet.join(stream(), Sink::Works).await;
            sleep(seconds(8)).await;
        }
    });
    assert_eq!(outcome.fired(&[("AlarmIfGone", "false")]), NONE);
    assert_eq!(outcome.fired(&[]), ["Restarts"]);
}
