//! The traps of the protocol by hand, none of which a `DatabaseSink` has (Z6).

use std::{collections::BTreeSet, sync::Mutex};

use futures::FutureExt;
use tokio::time::sleep;

use super::steps::{EACH_ONCE, Item, Transactions, index, items, run_for, split, tally, to_end, write};
use crate::{
    DeliveryStreamExt, FailureKind, KinesisError, MemoryLeaseStore, Subscription,
    simulation::{
        model::{
            harness::{Harness, horizon, millis, range, reliable, seconds},
            script::Rule,
            scripted_service::ServiceOp,
        },
        positions::exactly_once::sink::{SecondLock, Sink},
        sinks::database::{dead, during},
    },
    sinks::database::recovery::{DatabaseFailure, FaultKind},
    util::mutex::lock,
};

/// Fails for each chosen row the first time.
fn fails_once(fault: FaultKind, is_chosen: fn(usize) -> bool) -> impl Fn(&Item) -> Result<(), DatabaseFailure> + Sync {
    let failed = Mutex::new(BTreeSet::new());
    move |row| {
        if is_chosen(index(row)) && lock(&failed).insert(index(row)) { Err(fault.with_reason("once")) } else { Ok(()) }
    }
}

fn table_with(second_lock: SecondLock) -> Transactions {
    let mut table = Sink::default();
    table.second_lock = second_lock;
    Transactions::on(&table)
}

/// Subscribes to all that the stream has, with a single attempt for each record.
async fn backfill(harness: &Harness, table: &Transactions) -> Subscription {
    let stream = horizon().max_attempts(1).dead_letter("dead").stop_at_tip();
    harness.instance("backfill").subscribe(table.resumes(stream)).await
}

// Z6, Z3
#[tokio::test(start_paused = true)]
async fn a_backfill_whose_last_batch_fails_once_is_whole_or_says_that_it_is_not() {
    for fault in [FaultKind::Outage, FaultKind::Conflict, FaultKind::Unknown, FaultKind::TooLarge] {
        let (harness, mut table) = (Harness::new(&["a"]), Transactions::default());
        table.sink = table.sink.batch_size(64).unwrap();
        harness.kinesis.put("a", 500);
        let records = items(backfill(&harness, &table).await);
        to_end(table.write(records, fails_once(fault, |row| row == 499))).await.unwrap();
        assert_eq!(tally(&table.rows(), &range("a", 0..500)), EACH_ONCE, "{fault:?}");
    }
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 500);
    let records = items(backfill(&harness, &table).await.close_on(sleep(seconds(10))));
    let written = to_end(table.write(records, |_| Err(FaultKind::Outage.with_reason("down")))).await;
    assert!(matches!(written, Err(KinesisError::Incomplete { .. })), "{written:?}");
}

// Z6, A7
#[tokio::test(start_paused = true)]
async fn a_bad_row_outlasts_a_deploy_while_the_dead_letters_are_down() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 100);
    let insert = |row: &Item| if index(row) == 5 { Err(FaultKind::BadRow.with_reason("too long")) } else { Ok(()) };
    let old = harness.instance("old");
    old.service.fail(Rule::on(ServiceOp::PutRecord).always(), FailureKind::Unreachable);
    let records = old.subscribe(table.resumes(reliable().dead_letter("dead"))).await.close_on(sleep(seconds(10)));
    let closer = records.closer();
    to_end(table.write(items(records), insert)).await.unwrap();
    assert!(!closer.close().await.is_clean());
    assert_eq!((table.rows(), dead(&harness).len()), (range("a", 0..5), 0));

    let table = Transactions::on(&table.table);
    to_end(table.write(items(backfill(&harness, &table).await), insert)).await.unwrap();
    assert_eq!((table.rows(), dead(&harness)), ([range("a", 0..5), range("a", 6..100)].concat(), ["a5".into()].into()));
}

// Z6
#[tokio::test(start_paused = true)]
async fn a_row_that_fails_alone_is_written_once_whenever_the_close_comes() {
    for closes_after in [100, 500, 900, 5_000] {
        let (harness, table) = (Harness::new(&["a"]), Transactions::default());
        harness.kinesis.put("a", 100);
        let fails = |row: &Item| index(row) == 50 && harness.millis() < 1_000;
        let records = harness.instance("old").subscribe(table.resumes(horizon())).await;
        let records = items(records.close_on(sleep(millis(closes_after))));
        let insert = |row: &Item| if fails(row) { Err(FaultKind::Unknown.with_reason("not yet")) } else { Ok(()) };
        to_end(table.write(records, insert)).await.unwrap();
        assert_eq!(table.rows().len(), if closes_after < 1_000 { 50 } else { 100 });

        let table = Transactions::on(&table.table);
        to_end(table.write(items(backfill(&harness, &table).await), |_| Ok(()))).await.unwrap();
        assert_eq!(table.rows(), range("a", 0..100), "{closes_after} ms");
    }
}

// Z6
#[tokio::test(start_paused = true)]
async fn failures_of_two_in_a_hundred_and_an_outage_cost_little_time() {
    let takes = async |insert: &(dyn Fn(&Item, u128) -> Result<(), DatabaseFailure> + Sync)| {
        let (harness, table) = (Harness::new(&["a"]), Transactions::default());
        harness.kinesis.put("a", 10_000);
        let records = items(harness.instance("me").subscribe(table.resumes(horizon().stop_at_tip())).await);
        to_end(table.write(records, |row| insert(row, harness.millis()))).await.unwrap();
        assert_eq!(tally(&table.rows(), &range("a", 0..10_000)), EACH_ONCE);
        harness.millis()
    };
    let once = fails_once(FaultKind::Unknown, |row| row % 50 == 7);
    let (plain, failing) = (takes(&|_, _| Ok(())).await, takes(&|row, _| once(row)).await);
    assert!(10_000 * 1_000 / failing >= 3_200, "{failing} ms, and {plain} ms without failures");
    let is_down = |now| (500..10_500).contains(&now);
    let with_outage =
        takes(&|_, now| if is_down(now) { Err(FaultKind::Outage.with_reason("down")) } else { Ok(()) }).await;
    assert!(with_outage <= plain + 10_000 + 6_000, "{with_outage} ms, and {plain} ms without the outage");
}

// Z6
#[tokio::test(start_paused = true)]
async fn a_commit_whose_lost_response_is_misjudged_makes_no_dead_letter() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 1);
    let written = table.sink.write(items(backfill(&harness, &table).await), async |pending, rows| {
        pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
        pending.lost_response = Some(FaultKind::BadRow.with_reason("the connection was reset"));
        Ok(())
    });
    to_end(written).await.unwrap();
    assert_eq!((table.rows(), dead(&harness).len()), (range("a", 0..1), 0));
}

// Z6
#[tokio::test(start_paused = true)]
async fn commits_that_a_failover_has_lost_cost_no_attempt() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    let records = harness.instance("me").subscribe(table.resumes(horizon().max_attempts(1).dead_letter("dead"))).await;
    let put = async |wait| {
        harness.kinesis.put("a", 20);
        sleep(seconds(wait)).await;
    };
    let script = async {
        put(5).await;
        let backup = table.table.backup();
        put(5).await;
        table.table.restore(&backup);
        put(60).await;
    };
    during(table.write(items(records), |_| Ok(())), script).await;
    assert_eq!((table.rows(), dead(&harness).len()), (range("a", 0..60), 0));
}

// Z6
#[tokio::test(start_paused = true)]
async fn a_database_that_cannot_lock_twice_is_written_without_marks() {
    for second_lock in [SecondLock::MissesStore, SecondLock::Hangs, SecondLock::Conflicts] {
        let (harness, table) = (Harness::new(&["a", "b"]), table_with(second_lock));
        harness.kinesis.put("a", 5_000);
        harness.kinesis.put("b", 10);
        to_end(table.write(items(backfill(&harness, &table).await), |_| Ok(()))).await.unwrap();
        assert_eq!(tally(&table.rows(), &[range("a", 0..5_000), range("b", 0..10)].concat()), EACH_ONCE);
        assert!(harness.millis() < 6_000, "{second_lock:?}: {} ms", harness.millis());
    }
}

// Z6
#[tokio::test(start_paused = true)]
async fn one_slow_lock_leaves_the_marks_on() {
    let (harness, table) = (Harness::new(&["a"]), table_with(SecondLock::IsSlowOnce));
    harness.kinesis.put("a", 10);
    let written = table.sink.write(items(backfill(&harness, &table).await), async |pending, _| {
        pending.state = None;
        Ok(())
    });
    assert!(to_end(written).await.unwrap_err().to_string().contains("rolled back"));
}

// Z6
#[tokio::test(start_paused = true)]
async fn the_commit_that_confirms_a_lost_response_locks_before_each_store() {
    let (harness, table) = (Harness::new(&["a"]), table_with(SecondLock::IsSlowOnce));
    harness.kinesis.put("a", 10);
    let written = table.sink.write(items(backfill(&harness, &table).await), async |pending, rows| {
        pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
        pending.lost_response = Some(FaultKind::Outage.with_reason("the connection was reset"));
        Ok(())
    });
    to_end(written).await.unwrap();
    assert_eq!(table.rows(), range("a", 0..10));
}

// Z6
#[tokio::test(start_paused = true)]
async fn a_batch_that_looks_like_an_outage_is_halved_until_it_fits() {
    let (harness, table) = (Harness::new(&["a"]), Transactions::default());
    harness.kinesis.put("a", 5_000);
    let written = table.sink.write(items(backfill(&harness, &table).await), async |pending, rows| {
        pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
        if rows.len() > 10 { Err(FaultKind::Outage.with_reason("the connection is closed")) } else { Ok(()) }
    });
    to_end(written).await.unwrap();
    assert_eq!((table.rows(), dead(&harness).len()), (range("a", 0..5_000), 0));
    assert!(harness.millis() < 15_000, "{} ms", harness.millis());
}

// Z1, A13
#[tokio::test(start_paused = true)]
async fn a_dead_letter_becomes_no_row_after_a_stop_or_a_kill_that_loses_the_leases() {
    for (records, is_killed) in [(500, false), (12, true)] {
        let (harness, table) = (Harness::new(&["a"]), Transactions::default());
        harness.kinesis.put("a", records);
        let instance = harness.instance("broken");
        let stream = table.resumes(horizon().dead_letter("dead").stop_after_rejections(100));
        let refuse =
            |row: &Item| if index(row) < 10 { Ok(()) } else { Err(FaultKind::BadRow.with_reason("a new constraint")) };
        let written = table.write(items(instance.subscribe(stream).await), refuse);
        let mut before_kill = None;
        if is_killed {
            before_kill = Some(during(written, sleep(seconds(3)).map(|()| table.table.backup())).await);
        } else {
            to_end(written).await.unwrap_err();
        }
        sleep(seconds(5)).await;

        let mended = Transactions::on(before_kill.as_ref().unwrap_or(&table.table));
        let without_leases = harness.with_table(MemoryLeaseStore::new());
        to_end(mended.write(items(backfill(&without_leases, &mended).await), |_| Ok(()))).await.unwrap();
        let all = [mended.rows(), dead(&harness).into_iter().collect()].concat();
        assert_eq!(tally(&all, &range("a", 0..records)), EACH_ONCE, "killed: {is_killed}");
    }
}

// Z4
#[tokio::test(start_paused = true)]
async fn process_has_exact_positions_under_resume_from_even_without_in_order() {
    let (harness, sink) = (Harness::new(&["a"]), Sink::default());
    harness.kinesis.put("a", 100);
    let records = items(harness.instance("me").subscribe(sink.resumes(horizon())).await);
    // Batches of ten would otherwise end within a record, which a restart would then repeat.
    let process = split(records, 3).batches(10).unwrap().process(8, |batch| {
        assert_eq!(batch.sink_positions(), [batch.deliveries()[batch.len() - 1].unchecked_position()]);
        write(&sink, &batch)
    });
    run_for(10, process).await;
    assert_eq!(sink.rows().len(), 300);
}
