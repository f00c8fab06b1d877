//! What the probe of the search for a record that ends the program may do (A18). It is the only repeat of an
//! acknowledged record within a process.

use std::{cell::Cell, convert::Infallible, future::ready, sync::Mutex};

use futures::{StreamExt, TryStreamExt};
use tokio::time::sleep;

use super::{Handle, HandleInKeyOrder, KeyedLoop, Records, Table, index, letters, put_with_keys};
use crate::{
    AckSet, Delivery, DeliveryStreamExt, KinesisError,
    simulation::model::harness::{Harness, name, seconds},
    util::mutex::lock,
};

/// Writes the records that the shard has, adds `records` with the same key, and lets the program end at the first of
/// these until a process gets a probe. That process is a deploy which no record ends, and it runs for two minutes.
async fn deploy_at_probe(
    harness: &Harness,
    records: usize,
    pipeline: impl AsyncFn(Records<'_>) -> Result<(), KinesisError>,
) {
    let stream = || Table::new().stream();
    Handle.serve(harness, stream(), &Table::new(), 2).await.unwrap();
    put_with_keys(harness, records, 1);
    for start in 0..10 {
        let is_fixed = Cell::new(false);
        let end = |record: Delivery| {
            is_fixed.set(is_fixed.get() || record.is_probe());
            ready(if is_fixed.get() { Ok(record) } else { Err(KinesisError::invalid("record", "a bug")) })
        };
        let records = harness.instance(&start.to_string()).subscribe(stream()).await.close_on(sleep(seconds(120)));
        let result = pipeline(records.and_then(end).boxed_local()).await;
        if is_fixed.get() {
            result.unwrap();
            assert_eq!(letters(harness), 0);
            return;
        }
        sleep(seconds(1)).await;
    }
    panic!("no process has got a probe");
}

fn with_three_records() -> (Harness, Table) {
    let harness = Harness::new(&["a"]);
    put_with_keys(&harness, 3, 1);
    (harness, Table::new())
}

// A18
#[tokio::test(start_paused = true)]
async fn the_probe_is_the_newest_acknowledged_record_and_is_marked_as_a_redelivery() {
    let (harness, table) = with_three_records();
    deploy_at_probe(&harness, 2, async |records| Handle.run(records, &table).await).await;
    let rows: Vec<_> = lock(&table.rows).iter().map(|(name, _, attempt)| (index(name), *attempt)).collect();
    assert_eq!(rows, [(2, 2), (3, 1), (4, 1)]);
}

// A18, R12
#[tokio::test(start_paused = true)]
async fn the_probe_of_an_aggregated_record_is_one_user_record() {
    let (harness, written) = (Harness::new(&["a"]), Mutex::new(Vec::new()));
    harness.kinesis.put_aggregate("a", 4);
    let write = async |record: &Delivery| {
        lock(&written).push(record.payload().clone());
        Ok::<_, &str>(())
    };
    deploy_at_probe(&harness, 1, async |records| records.handle(1, write).await).await;
    assert_eq!(*lock(&written), ["3", "quake"]);
}

// A18, A9
#[tokio::test(start_paused = true)]
async fn the_probe_of_a_split_record_leaves_its_newest_part_as_the_last_write() {
    let ((harness, _), written) = (with_three_records(), Mutex::new(Vec::new()));
    let write = async |part: &Delivery<usize>| {
        lock(&written).push(10 * index(name(part)) + *part.payload());
        Ok::<_, &str>(())
    };
    let pipeline = async |records: Records<'_>| {
        records.split_each(|_| Ok::<_, &str>(0..3_usize)).handle(8, write).in_key_order().await
    };
    deploy_at_probe(&harness, 1, pipeline).await;
    assert_eq!(*lock(&written), [20, 21, 22, 30, 31, 32]);
}

// A18, A10
#[tokio::test(start_paused = true)]
async fn no_probe_counts_in_a_fold() {
    let ((harness, _), rows) = (with_three_records(), Cell::new(0));
    let add = |rows: &mut usize, _: &Delivery| {
        *rows += 1;
        Ok::<_, Infallible>(1)
    };
    let pipeline = async |records: Records<'_>| {
        let folds = records.fold_by_shard(|_| 0, add).max_wait(seconds(5));
        folds.map_ok(|fold| (rows.set(rows.get() + fold.value), fold.acks.ack()).0).try_collect().await
    };
    deploy_at_probe(&harness, 4, pipeline).await;
    assert_eq!(rows.get(), 4);
}

// A18, A10
#[tokio::test(start_paused = true)]
async fn no_probe_counts_in_a_set() {
    let ((harness, _), rows) = (with_three_records(), Cell::new(0));
    let count = |record| {
        let mut set = AckSet::new();
        set.insert(record);
        rows.set(rows.get() + set.len());
        set.ack();
    };
    deploy_at_probe(&harness, 4, async |records| records.map_ok(count).try_collect().await).await;
    assert_eq!(rows.get(), 4);
}

// A18, B10
#[tokio::test(start_paused = true)]
async fn a_slow_probe_overwrites_nothing_newer_in_a_keyed_step() {
    // The other records wait for a probe for 45 s.
    for scene @ (slow, is_lookup_slow) in [(8, false), (8, true), (60, false), (60, true)] {
        let (harness, table) = with_three_records();
        let dawdle = async |record: &Delivery, applies: bool| {
            sleep(seconds(if applies && name(record) == "a2" { slow } else { 0 })).await;
        };
        let look_up = async |record: Delivery| {
            dawdle(&record, is_lookup_slow).await;
            Ok(record)
        };
        let write = async |record: &Delivery| {
            dawdle(record, !is_lookup_slow).await;
            table.write([record]).await
        };
        let pipeline = async |records: Records<'_>| {
            records.map_ok(look_up).try_buffer_unordered(8).handle(8, write).in_key_order().await
        };
        deploy_at_probe(&harness, 3, pipeline).await;
        assert!(table.has("a5"), "{scene:?}");
        table.assert_no_older_value(scene);
    }
}

// A18, B10
#[tokio::test(start_paused = true)]
async fn a_probe_that_fails_in_a_keyed_step_blocks_no_key() {
    for ending in [HandleInKeyOrder, KeyedLoop] {
        let (harness, table) = with_three_records();
        let table = table.refusing(|record| record == "a2");
        deploy_at_probe(&harness, 3, async |records| ending.run(records, &table).await).await;
        assert_eq!((table.lone_calls("a2"), table.len(), table.repeats()), (1, 3, 0), "{ending:?}");
    }
}
