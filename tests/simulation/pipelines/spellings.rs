//! A `DatabaseSink` with leases in memory whose stream is given by its name, and later by its ARN (S2).

use super::steps::{Transactions, items, to_end};
use crate::{
    KinesisError, KinesisPosition, KinesisStream, MemoryLeaseStore, SinkDatabase, SinkKey,
    position::sink::progress::SinkProgress,
    simulation::{
        model::{harness::Harness, kinesis::Kinesis},
        positions::exactly_once::sink::{Pending, Sink},
    },
    sinks::database::row_state::RowState,
};

async fn job(harness: &Harness, table: &Sink, stream: &str, from: KinesisPosition) -> Result<(), KinesisError> {
    let table = Transactions::on(table);
    let stream = table.resumes(KinesisStream::reliable(stream).initial_position(from).stop_at_tip());
    let subscription = harness.instance("me").subscribe_in_memory(stream, &MemoryLeaseStore::new()).await;
    to_end(table.write(items(subscription), |_| Ok(()))).await
}

/// Stores under the name `s` that a shard of the stream with this ARN was begun.
async fn begin_by_name(table: &Sink, shard: &str, arn: &str) {
    let key = SinkKey { consumer: "test".into(), stream: "s".into(), arn: None, shard: shard.into() };
    let state =
        RowState { arn: Some(arn.into()), progress: SinkProgress::parse(None, "began/1 0"), ..RowState::default() };
    let mut pending = Pending::default();
    table.store(&mut pending, &key, &state.to_json()).await.unwrap();
    table.commit(pending).await.unwrap();
}

// S2
#[tokio::test(start_paused = true)]
async fn a_switch_between_name_and_arn_is_refused_until_it_is_undone() {
    let arn = Kinesis::arn();
    for (old, new) in [("s", &*arn), (&*arn, "s")] {
        for (from, splits) in [KinesisPosition::horizon(), KinesisPosition::latest()]
            .into_iter()
            .flat_map(|from| [(from.clone(), false), (from, true)])
        {
            let harness = Harness::new(&["a"]);
            let table = Sink::default();
            job(&harness, &table, old, from.clone()).await.unwrap();
            harness.kinesis.put("a", 10);
            if splits {
                harness.kinesis.split("a", ["b", "c"]);
            }
            for _ in 0..2 {
                let error = job(&harness, &table, new, from.clone()).await.unwrap_err();
                assert!(matches!(error, KinesisError::Invalid { .. }), "{error}");
                assert!(error.to_string().contains(&format!("under {old:?}")), "{error}");
            }
            job(&harness, &table, old, from).await.unwrap();
            assert_eq!(table.rows().len(), 10);
        }
    }
}

// S2
#[tokio::test(start_paused = true)]
async fn a_stream_of_the_same_name_in_another_account_is_no_switch() {
    let harness = Harness::new(&["a"]);
    let table = Sink::default();
    begin_by_name(&table, "a", "arn:aws:kinesis:us-east-1:111111111111:stream/s").await;
    harness.kinesis.put("a", 10);
    job(&harness, &table, &Kinesis::arn(), KinesisPosition::horizon()).await.unwrap();
    assert_eq!(table.rows().len(), 10);
}

// S2
#[tokio::test(start_paused = true)]
async fn a_sink_with_progress_under_both_spellings_goes_on() {
    let harness = Harness::new(&["a", "b"]);
    let table = Sink::default();
    harness.kinesis.hide("b");
    job(&harness, &table, &Kinesis::arn(), KinesisPosition::horizon()).await.unwrap();
    harness.kinesis.show("b");
    begin_by_name(&table, "b", &Kinesis::arn()).await;
    harness.kinesis.put("b", 10);
    job(&harness, &table, &Kinesis::arn(), KinesisPosition::horizon()).await.unwrap();
    assert_eq!(table.rows().len(), 10);
}
