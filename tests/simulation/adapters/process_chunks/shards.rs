//! One shard of a chunk is paused, handed over or lost, while the other shards go on.

use std::cell::Cell;

use tokio::time::{Instant, sleep};

use super::{Answer, Table, all_except, backlog, looked_up, subscribe};
use crate::{
    HandlerError,
    simulation::{
        model::{
            harness::{Harness, millis, range, reliable, seconds},
            script::{Fault, Rule},
        },
        pipelines::steps::{items, look_up},
        sinks::database::during,
    },
};

fn rows_of(table: &Table<'_>, shard: char) -> Vec<String> {
    table.rows.borrow().iter().filter(|row| row.starts_with(shard)).cloned().collect()
}

/// Refuses every call in the first `time` milliseconds, so that rows of both shards wait in the step.
fn busy_until(harness: &Harness, time: u128) -> Answer {
    if harness.millis() < time { Answer::of(HandlerError::overloaded("busy")) } else { Answer::Write }
}

fn two_shards() -> Harness {
    let harness = Harness::new(&["a", "b"]);
    harness.kinesis.put("a", 70);
    harness.kinesis.put("b", 70);
    harness
}

// B4, B17
#[tokio::test(start_paused = true)]
async fn the_rows_of_a_paused_shard_wait_in_their_order_and_delay_no_other_shard() {
    let harness = two_shards();
    let table = Table::new(|_| busy_until(&harness, 2_000));
    let subscription = subscribe(&harness, reliable()).await;
    let pauser = subscription.pauser();
    let script = async {
        sleep(seconds(1)).await;
        pauser.pause_shard("a");
        harness.kinesis.put("a", 300);
        harness.kinesis.put("b", 300);
        sleep(seconds(20)).await;
        assert_eq!((rows_of(&table, 'a').len(), rows_of(&table, 'b').len()), (0, 370));
        pauser.resume_shard("a");
        sleep(seconds(2)).await;
    };
    during(table.write(items(subscription), None), script).await;
    assert_eq!(rows_of(&table, 'a'), range("a", 0..370));
    assert!(table.calls.borrow().iter().all(|rows| *rows <= 100));
}

// B17, E3
#[tokio::test(start_paused = true)]
async fn the_rows_of_a_lost_shard_get_no_call() {
    let harness = two_shards();
    // The other owner never renews, so the shard returns later under a higher epoch.
    let table = Table::new(|rows| {
        let has_stale_row = rows.iter().any(|row| row.shard().as_str() == "a" && row.epoch() == 1);
        assert!(!has_stale_row || harness.millis() < 10_000, "a call at {} ms", harness.millis());
        busy_until(&harness, 15_000)
    });
    let subscription = subscribe(&harness, reliable()).await;
    let script = async {
        sleep(seconds(1)).await;
        harness.steal("a", "other").await;
        harness.until(60_000).await;
    };
    during(table.write(items(subscription), None), script).await;
    assert_eq!((rows_of(&table, 'a').len(), rows_of(&table, 'b').len()), (70, 70));
}

// B17, E3
#[tokio::test(start_paused = true)]
async fn no_call_begins_while_the_leases_are_in_doubt() {
    let harness = two_shards();
    let table = Table::new(|_| busy_until(&harness, 60_000));
    let instance = harness.instance("me");
    let subscription = instance.subscribe(reliable()).await;
    let script = async {
        sleep(seconds(1)).await;
        instance.table.script.plan_first(Rule::everything(), Fault::Hang);
        harness.until(90_000).await;
        assert_eq!(table.rows.borrow().len(), 0);
        instance.table.script.heal();
        sleep(seconds(60)).await;
    };
    during(table.write(items(subscription), None), script).await;
    assert_eq!((table.rows.borrow().len(), table.repeats()), (140, 0));
}

// B7, B13, B17
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_deploy_in_a_backlog_is_quick_and_repeats_next_to_nothing() {
    // The sink takes a call every so many milliseconds, and the most repeats: those of the lookups' disorder.
    for (interval, most_repeats) in [(0, 0), (500, 64)] {
        let harness = backlog(3_000);
        let next_call_at = Cell::new(Instant::now());
        let table = Table::new(|_| {
            if Instant::now() < next_call_at.get() {
                return Answer::of(HandlerError::overloaded("busy"));
            }
            next_call_at.set(Instant::now() + millis(interval));
            Answer::Write
        });
        let slow_lookups = |subscription| look_up(looked_up(subscription), 8, |_| millis(40));
        let first = subscribe(&harness, reliable()).await;
        let deploy = async {
            sleep(seconds(1)).await;
            let second = harness.instance("other").subscribe(reliable()).await;
            let check = async {
                sleep(seconds(18)).await;
                assert_eq!(harness.shares().await.len(), 2, "a call every {interval} ms");
                assert!(table.rows.borrow().len() < 12_000, "the backlog outlasts the hand-over");
                sleep(seconds(120)).await;
            };
            during(table.write(slow_lookups(second), None), check).await;
        };
        during(table.write(slow_lookups(first), None), deploy).await;
        let mut rows = table.sorted_rows();
        rows.dedup();
        assert_eq!(rows, all_except(3_000, &[]));
        assert!(table.repeats() <= most_repeats, "a call every {interval} ms: {} repeats", table.repeats());
    }
}
