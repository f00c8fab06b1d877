//! Every error of the class `Loss`, in programs that start again and again (H6, H7).

use futures::{StreamExt, TryStreamExt};
use kinesis_stream_seeds::sampled;
use tokio::time::sleep;

use super::{
    pairs::pairs,
    steps::{items, tally, to_end},
    targets::Target,
};
use crate::{
    ErrorClass, KinesisError, KinesisStream, Subscription,
    error::service::FailureKind,
    simulation::model::{
        harness::{Harness, horizon, latest, millis, name, range, seconds},
        script::{Fault, Rule},
        scripted_service::ServiceOp,
    },
};

/// What happens to the shards `a` and `z` while no consumer runs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Expiry,
    Split,
    TwoSplits,
    Recreation,
    /// The new stream has `z` as a child of `a`.
    RecreationAndSplit,
    RecreationWithOtherShards,
}

impl Loss {
    /// Returns the unread records that Kinesis still has.
    fn happen(self, Harness { kinesis, .. }: &Harness) -> Vec<String> {
        kinesis.put("a", 10);
        kinesis.set_time(kinesis.millis() + 48 * 3_600_000);
        match self {
            Self::Expiry => {
                kinesis.trim("a", 10);
                range("a", 10..15)
            }
            Self::Split => {
                kinesis.split("a", ["b", "c"]);
                kinesis.forget("a");
                kinesis.put("b", 5);
                range("b", 0..5)
            }
            Self::TwoSplits => {
                kinesis.split("a", ["b", "c"]);
                kinesis.merge(["b", "c"], "d");
                kinesis.split("d", ["e", "f"]);
                for gone in ["a", "b", "c", "d"] {
                    kinesis.forget(gone);
                }
                kinesis.put("e", 5);
                kinesis.put("f", 5);
                [range("e", 0..5), range("f", 0..5)].concat()
            }
            Self::RecreationWithOtherShards => {
                kinesis.recreate(&["q"]);
                kinesis.put("q", 5);
                range("q'", 0..5)
            }
            Self::Recreation | Self::RecreationAndSplit => {
                kinesis.recreate(&["a"]);
                kinesis.put("a", 5);
                if self == Self::RecreationAndSplit {
                    kinesis.split("a", ["y", "z"]);
                }
                range("a'", 0..5)
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Program {
    /// A job and a service exit at their first error, with no time to close.
    Job,
    Service,
    /// A service that goes on after a loss.
    Persistent,
}

/// Runs one process for at most a minute. Returns its records and its number of losses.
async fn run(harness: &Harness, stream: KinesisStream, program: Program) -> (Vec<String>, usize) {
    let instance = harness.instance(&harness.millis().to_string());
    instance.service.script.plan(Rule::everything(), Fault::Delay(millis(20)));
    instance.table.script.plan(Rule::everything(), Fault::Delay(millis(20)));
    let stream = if program == Program::Job { stream.stop_at_tip() } else { stream };
    let mut subscription = instance.subscribe(stream).await.close_on(sleep(seconds(60)));
    let mut records = Vec::new();
    let mut losses = 0;
    while let Some(item) = subscription.next().await {
        match item {
            Ok(delivery) => {
                records.push(name(&delivery).to_owned());
                delivery.commit().await.unwrap();
            }
            Err(error) => {
                assert_eq!(error.class(), ErrorClass::Loss, "{error}");
                if matches!(error, KinesisError::StreamRecreated { .. }) {
                    assert!(records.is_empty(), "a program may clear its state at this error");
                }
                losses += 1;
                if program != Program::Persistent {
                    instance.die(subscription);
                    break;
                }
            }
        }
    }
    sleep(seconds(5)).await;
    records.sort();
    (records, losses)
}

/// A consumer has read five records of `a`, and has then stopped.
async fn stopped(has_crashed: bool) -> Harness {
    let harness = Harness::new(&["a", "z"]);
    harness.kinesis.put("a", 5);
    let instance = harness.instance("first");
    let mut subscription = instance.subscribe(horizon()).await;
    subscription.by_ref().take(5).try_for_each(async |delivery| delivery.commit().await.map(drop)).await.unwrap();
    if has_crashed {
        instance.die(subscription);
    } else {
        subscription.close().await;
    }
    sleep(seconds(60)).await;
    harness
}

// H6, H7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_lost_shard_or_checkpoint_fails_one_start_and_a_job_gets_it_last() {
    let mut wrong = Vec::new();
    for loss in [Loss::Expiry, Loss::Split, Loss::TwoSplits] {
        for program in [Program::Job, Program::Service, Program::Persistent] {
            for has_crashed in [false, true] {
                let harness = stopped(has_crashed).await;
                let kept = loss.happen(&harness);
                let mut runs = Vec::new();
                for _ in 0..4 {
                    runs.push(run(&harness, latest(), program).await);
                }
                let (records, losses): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
                let starts = if program == Program::Service { 2 } else { 1 };
                if records[..starts].concat() != kept || losses != [1, 0, 0, 0] {
                    wrong.push(format!("{loss:?}, {program:?}, crashed: {has_crashed}: {losses:?}, {records:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

// H7
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_recreation_precedes_the_records_and_is_reported_until_the_old_rows_are_replaced() {
    let mut wrong = Vec::new();
    for loss in [Loss::Recreation, Loss::RecreationAndSplit, Loss::RecreationWithOtherShards] {
        for program in [Program::Job, Program::Service, Program::Persistent] {
            for has_crashed in [false, true] {
                let harness = stopped(has_crashed).await;
                let kept = loss.happen(&harness);
                let mut runs = Vec::new();
                for program in [program, program, Program::Persistent, program] {
                    runs.push(run(&harness, latest(), program).await);
                }
                let (records, losses): (Vec<_>, Vec<_>) = runs.into_iter().unzip();
                let expected = match (program, has_crashed, loss) {
                    // A program that exits at the error never sees the old leases expire.
                    (Program::Job | Program::Service, true, _) => [1, 1, 1, 0],
                    // The child keeps the row of the old stream until a start has seen that its parent has begun.
                    (Program::Job | Program::Service, false, Loss::RecreationAndSplit) => [1, 1, 0, 0],
                    _ => [1, 0, 0, 0],
                };
                if records.concat() != kept || losses != expected {
                    wrong.push(format!("{loss:?}, {program:?}, crashed: {has_crashed}: {losses:?}, {records:?}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

// H6, H7, Z1
#[tokio::test(start_paused = true)]
async fn an_exactly_once_sink_gets_one_loss_and_all_that_is_kept() {
    let mut wrong = Vec::new();
    for (loss, is_job) in pairs(&[Loss::Expiry, Loss::Split, Loss::TwoSplits], &[true, false]) {
        for (kind, target) in sampled(3, Target::all().into_iter().enumerate()) {
            let harness = Harness::new(&["a", "z"]);
            harness.kinesis.put("a", 5);
            to_end(target.run(&harness, horizon().stop_at_tip(), items)).await.unwrap();
            let expected = [range("a", 0..5), loss.happen(&harness)];
            let mut losses = Vec::new();
            for start in 0..3 {
                let stream = if is_job { horizon().stop_at_tip() } else { horizon() };
                let for_a_minute = |records: Subscription| items(records.close_on(sleep(seconds(60))));
                let result = to_end(target.run(&harness, stream, for_a_minute)).await;
                losses.push(result.err().map(|error| error.class()));
                if (is_job || start > 0) && target.tally(&expected).await != tally(&[], &[]) {
                    wrong.push(format!("{loss:?}, sink {kind}, job: {is_job}: the rows after start {start}"));
                }
            }
            if losses != [Some(ErrorClass::Loss), None, None] {
                wrong.push(format!("{loss:?}, sink {kind}, job: {is_job}: {losses:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

// H6
#[tokio::test(start_paused = true)]
async fn a_parent_that_kinesis_has_not_denied_is_read_once_it_is_listed_again() {
    for failure in [FailureKind::Throttled, FailureKind::Denied] {
        let harness = stopped(false).await;
        harness.kinesis.put("a", 2);
        harness.kinesis.split("a", ["b", "c"]);
        harness.kinesis.hide("a");
        let instance = harness.instance("misled");
        instance.service.fail(Rule::on(ServiceOp::GetShardIterator).always(), failure);
        let items: Vec<_> = instance.subscribe(latest()).await.close_on(sleep(seconds(30))).collect().await;
        assert!(items.iter().any(|item| matches!(item, Err(KinesisError::ShardGone { .. }))));
        harness.kinesis.show("a");
        assert_eq!(run(&harness, latest(), Program::Persistent).await, (range("a", 5..7), 0));
    }
}

// H6, R5
#[tokio::test(start_paused = true)]
async fn the_row_of_a_gone_shard_stays_until_all_that_may_descend_from_it_have_begun() {
    let harness = stopped(false).await;
    let kept = Loss::TwoSplits.happen(&harness);
    let (first, _) = run(&harness, latest().max_leases(1), Program::Persistent).await;
    let (second, losses) = run(&harness, latest(), Program::Persistent).await;
    assert_eq!(([first, second].concat(), losses), (kept, 0));
    assert!(harness.row("a").await.is_none());
}
