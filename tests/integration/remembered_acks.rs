//! `remember_acks` on the built-in lease stores, with marks of the largest size (A17).

use std::sync::Arc;

use aws_sdk_dynamodb::types::AttributeValue;
use kinesis_stream::{Delivery, KinesisStream, LeaseStore, contract};
use kinesis_stream_support::Emulator;

use crate::{
    dynamodb::lease_table::LeaseTable,
    wire::{eventually, reading, records, text},
};

const STREAM: &str = "orders-of-the-european-shops";

/// Acknowledges every other record, and restarts. `inspect` runs while the shard is read, and after its release.
pub(crate) async fn survive_a_restart(store: &(impl LeaseStore + Clone), inspect: impl AsyncFn(bool)) {
    let kinesis = Emulator::start();
    kinesis.create_stream(STREAM, 1).await;
    kinesis.put_all(STREAM, (0..4_000).map(|index| ("key", index.to_string()))).await;
    let stream = KinesisStream::reliable(STREAM).remember_acks().yield_handled_errors();
    let index = |delivery: &Delivery| text(delivery).parse::<usize>().expect("a number");

    let mut first = reading(&kinesis, store, stream.clone()).await;
    records(&mut first, 4_000).await.into_iter().filter(|delivery| index(delivery) % 2 == 1).for_each(Delivery::ack);
    let mark = async || store.leases("default", STREAM).await.expect("the store works").remove(0).quiet;
    eventually("the mark is full", async || mark().await.is_some_and(|mark| mark.as_str().len() > 350)).await;
    inspect(false).await;
    first.close().await;
    inspect(true).await;

    let mut second = reading(&kinesis, store, stream).await;
    assert!(records(&mut second, 1_400).await.iter().map(index).eq((0..2_800).step_by(2)));
    second.close().await;
    contract::run_long_mark(Arc::new(store.clone())).await;
}

// A17
#[tokio::test]
async fn a_row_in_dynamodb_takes_one_write_unit_and_four_at_its_release() {
    // A parent shard, and the request of another instance.
    const FURTHER_BYTES: usize = 100;
    let table = LeaseTable::new().await;
    let inspect = async |is_released| {
        let row = table.item(&format!("default/{STREAM}/shardId-000000000000")).await;
        let size = |(name, value): (&String, &AttributeValue)| match value {
            AttributeValue::S(text) => name.len() + text.len(),
            AttributeValue::N(digits) => name.len() + digits.len().div_ceil(2) + 1,
            other => panic!("{other:?}"),
        };
        let bytes = row.iter().map(size).sum::<usize>() + FURTHER_BYTES;
        println!("{bytes} bytes");
        assert_eq!(bytes.div_ceil(1_024), if is_released { 4 } else { 1 }, "{row:?}");
    };
    survive_a_restart(&table.store(), inspect).await;
}
