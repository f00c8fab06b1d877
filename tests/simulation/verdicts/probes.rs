//! What the repeat of an acknowledged record may do, and when none is sent.

use std::{convert::Infallible, sync::Mutex};

use futures::{StreamExt, TryStreamExt, future::join};
use tokio::time::sleep;

use super::{ENDINGS, Handle, ORDERED, Table, index, letters, put_with_keys, with_letters};
use crate::{
    AckSet, Delivery, DeliveryStreamExt, FailureKind, HandlerError, KinesisError,
    simulation::model::{
        harness::{CapturedLogs, Harness, millis, name, seconds},
        script::Rule,
        scripted_service::ServiceOp,
    },
    util::mutex::lock,
};

/// A job of five records with one key, and a table that refuses the last.
fn job_with_a_bad_end() -> (Harness, Table) {
    let harness = Harness::new(&["a"]);
    put_with_keys(&harness, 5, 1);
    (harness, Table::new().refusing(|record| record == "a4"))
}

// B3
#[tokio::test(start_paused = true)]
async fn the_probe_is_the_newest_acknowledged_record_and_is_marked_as_a_redelivery() {
    let (harness, table) = job_with_a_bad_end();
    let records = harness.instance("me").subscribe(with_letters().stop_at_tip()).await;
    let stats = records.stats_handle();
    Handle.run(records, &table).await.unwrap();
    assert_eq!(lock(&table.rows)[4..], [("a3".to_owned(), "0".to_owned(), 2)]);
    assert_eq!((stats.snapshot().shards[0].acked, letters(&harness)), (4, 1));
    assert!(harness.millis() < 21_000, "{}", harness.millis());
}

// B3, R12
#[tokio::test(start_paused = true)]
async fn the_probe_of_an_aggregated_record_is_one_user_record() {
    let (harness, written) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    harness.kinesis.put_aggregate("a", 4);
    let records = harness.instance("me").subscribe(with_letters().stop_at_tip()).await;
    let write = async |record: &Delivery| match record.sub_sequence_number().unwrap() {
        3 => Err("bad"),
        number => {
            lock(&written).push((number, record.payload().clone()));
            Ok(())
        }
    };
    records.handle(1, write).await.unwrap();
    let written = written.into_inner().unwrap();
    assert_eq!((written.len(), &written[3], letters(&harness)), (4, &written[2], 1));
}

// B3
#[tokio::test(start_paused = true)]
async fn a_slow_probe_does_not_overwrite_the_record_that_succeeds_after_it() {
    let scenes = [2, 8, 50].into_iter().flat_map(|slow| (17..25).map(move |back_at| (slow, back_at)));
    for scene @ (slow, back_at) in scenes {
        for (is_ordered, is_lookup_slow) in [(true, false), (true, true), (false, false)] {
            // Without an ordered step, a probe holds the other records back for half a minute.
            if !is_ordered && slow > 30 {
                continue;
            }
            let (harness, table) =
                (Harness::new(&["a"]), Table::new().down(move |at| (3..back_at).contains(&at.as_secs())));
            let dawdle = async |record: &Delivery, applies: bool| {
                if applies && name(record) == "a0" && record.attempt() > 1 {
                    sleep(seconds(slow)).await;
                }
            };
            let look_up = async |record: Result<Delivery, KinesisError>| {
                dawdle(record.as_ref().unwrap(), is_lookup_slow).await;
                record
            };
            let write = async |record: &Delivery| {
                dawdle(record, !is_lookup_slow).await;
                table.write([record]).await
            };
            let produce = async {
                put_with_keys(&harness, 1, 1);
                sleep(millis(3_100)).await;
                put_with_keys(&harness, if is_ordered { 3 } else { 1 }, 1);
                harness.kinesis.split("a", ["b", "c"]);
            };
            let records = harness.instance("me").subscribe(with_letters()).await.close_on(sleep(seconds(120)));
            let handle = records.map(look_up).buffer_unordered(8).handle(8, write);
            let handled = async { if is_ordered { handle.in_key_order().await } else { handle.await } };
            join(handled, produce).await.0.unwrap();
            assert_eq!(letters(&harness), 0);
            table.assert_no_older_value((scene, is_ordered, is_lookup_slow));
        }
    }
}

// B3, B13
#[tokio::test(start_paused = true)]
async fn a_slow_probe_does_not_overwrite_a_record_that_an_overloaded_sink_accepts_meanwhile() {
    for is_probe_refused in [false, true] {
        let (harness, table) = (Harness::new(&["a"]), Table::new().refusing(|record| record == "a1"));
        put_with_keys(&harness, 3, 2);
        harness.kinesis.split("a", ["b", "c"]);
        let write = async |record: &Delivery| -> anyhow::Result<()> {
            let is_probe = name(record) == "a0" && record.attempt() > 1;
            if (name(record) == "a2" || is_probe && is_probe_refused) && harness.millis() < 30_000 {
                return Err(HandlerError::overloaded("busy").into());
            }
            sleep(seconds(if is_probe { 25 } else { 0 })).await;
            table.write([record]).await.map_err(anyhow::Error::msg)
        };
        let records = harness.instance("me").subscribe(with_letters()).await.close_on(sleep(seconds(200)));
        records.handle(8, write).in_key_order().await.unwrap();
        assert_eq!((table.len(), letters(&harness)), (2, 1), "{is_probe_refused}");
        table.assert_no_older_value(is_probe_refused);
    }
}

// B3, A9
#[tokio::test(start_paused = true)]
async fn the_probe_of_a_split_record_is_its_newest_written_part() {
    for (bad, repeated) in [(12, 11), (10, 3)] {
        let (harness, written) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
        harness.kinesis.put_keys("a", "kk");
        let records = harness.instance("me").subscribe(with_letters().stop_at_tip()).await;
        let parts = records.split_each(|_| Ok::<_, &str>(0..5_usize)).filter_acking(|part| *part.payload() < 4);
        let write = async |part: &Delivery<usize>| match 10 * index(name(part)) + *part.payload() {
            row if row == bad => Err("bad"),
            row => {
                lock(&written).push(row);
                Ok(())
            }
        };
        parts.handle(8, write).in_key_order().await.unwrap();
        let mut expected: Vec<_> =
            [0, 1, 2, 3, 10, 11, 12, 13, repeated].into_iter().filter(|row| *row != bad).collect();
        expected.sort_unstable();
        assert_eq!((written.into_inner().unwrap(), letters(&harness)), (expected, 1));
    }
}

// B3, A10
#[tokio::test(start_paused = true)]
async fn no_probe_counts_in_a_fold() {
    for nacks_by_hand in [false, true] {
        let (harness, table) = job_with_a_bad_end();
        let records = harness.instance("me").subscribe(with_letters().stop_at_tip()).await;
        let by_hand = async |record: Delivery| match table.write([&record]).await {
            Ok(()) => Ok(Some(record.map(drop))),
            Err(reason) => Ok(None).inspect(|_| record.nack_because(reason)),
        };
        let found = if nacks_by_hand {
            records.try_filter_map(by_hand).boxed_local()
        } else {
            records.map_retrying(8, async |record| table.write([record]).await).boxed_local()
        };
        let folds = found.fold_by_shard(
            |_| 0,
            |rows, _| {
                *rows += 1;
                Ok::<_, Infallible>(1)
            },
        );
        let rows = folds.map_ok(|fold| (fold.value, fold.acks.ack()).0).try_collect::<Vec<usize>>().await.unwrap();
        assert_eq!((rows.iter().sum::<usize>(), table.repeats(), letters(&harness)), (4, 1, 1));
    }
}

// B3, A10
#[tokio::test(start_paused = true)]
async fn no_probe_reaches_a_program_that_collects_sets() {
    for nacks_by_hand in [false, true] {
        let (harness, table) = job_with_a_bad_end();
        let records = harness.instance("me").subscribe(with_letters().stop_at_tip()).await;
        let look_up = async |record: &Delivery| if nacks_by_hand { Ok(()) } else { table.write([record]).await };
        let (mut found, mut rows, mut has_failed) = (Box::pin(records.map_retrying(8, look_up)), 0, false);
        while let Some(record) = found.next().await {
            match record {
                Ok(record) if name(&record) == "a4" => record.nack(),
                Ok(record) => {
                    let mut set = AckSet::new();
                    set.insert(record);
                    rows += 1;
                    set.ack();
                }
                Err(_) => has_failed = true,
            }
        }
        assert_eq!((rows, has_failed, letters(&harness)), (4, nacks_by_hand, usize::from(!nacks_by_hand)));
    }
}

// B2, B3
#[tokio::test(start_paused = true)]
async fn no_probe_is_sent_during_a_declared_outage_or_with_unlimited_attempts() {
    for declares in [false, true] {
        let (harness, table) = job_with_a_bad_end();
        harness.kinesis.split("a", ["b", "c"]);
        let stream = if declares { with_letters() } else { with_letters().max_attempts(u32::MAX) };
        let records = harness.instance("me").subscribe(stream).await.close_on(sleep(seconds(300)));
        let write = async |record: &Delivery| -> anyhow::Result<()> {
            match table.write([record]).await {
                Err(reason) if declares => Err(HandlerError::unavailable(reason).into()),
                written => written.map_err(anyhow::Error::msg),
            }
        };
        records.handle(8, write).await.unwrap();
        assert_eq!((table.repeats(), letters(&harness)), (0, 0));
    }
}

// B3
#[tokio::test(start_paused = true)]
async fn no_probe_is_sent_while_another_shard_brings_new_records() {
    for ending in ENDINGS {
        let harness = Harness::new(&["a", "z"]);
        let table = Table::new().refusing(|record| record.starts_with('a') && index(record) >= 3);
        put_with_keys(&harness, 5, 5);
        harness.kinesis.split("a", ["b", "c"]);
        let produce = async {
            for _ in 0..100 {
                harness.kinesis.put("z", 1);
                sleep(seconds(1)).await;
            }
        };
        join(ending.serve(&harness, with_letters(), &table, 110), produce).await.0.unwrap();
        assert_eq!((table.len(), table.repeats(), letters(&harness)), (103, 0, 2), "{ending:?}");
    }
}

// B3, L10
#[tokio::test(start_paused = true)]
async fn a_service_without_a_probe_keeps_waiting_and_reports_the_stall() {
    for (ending, is_unreadable) in ORDERED.into_iter().flat_map(|ending| [(ending, false), (ending, true)]) {
        let (harness, logs) = (Harness::new(&["a"]), CapturedLogs::new());
        let table = Table::new().refusing(move |record| record == if is_unreadable { "a1" } else { "a0" });
        let instance = harness.instance("me");
        let records = instance.subscribe(with_letters()).await;
        let stats = records.stats_handle();
        let watch = async {
            put_with_keys(&harness, 1, 1);
            sleep(seconds(2)).await;
            instance.service.fail(Rule::on(ServiceOp::GetShardIterator).always(), FailureKind::Throttled);
            put_with_keys(&harness, 2, 1);
            sleep(seconds(200)).await;
            assert_eq!((stats.snapshot().health().as_str(), letters(&harness)), ("stalled", 0), "{ending:?}");
            instance.service.script.heal();
        };
        join(ending.run(records.close_on(sleep(seconds(260))), &table), watch).await.0.unwrap();
        assert_eq!(letters(&harness), usize::from(is_unreadable), "{ending:?}");
        assert_eq!(logs.with("no acknowledged record can test the sink").len().min(1), 1, "{ending:?}");
    }
}
