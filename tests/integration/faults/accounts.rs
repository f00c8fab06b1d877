//! Streams of other accounts, which are given by their ARNs.

use kinesis_stream::{DynamoDbLeaseStore, KinesisBroker, KinesisError, KinesisStream, MemoryLeaseStore, Outgoing};
use kinesis_stream_support::{DynamoDb, Emulator, Op, unique};
use tokio::time::Duration;

use super::{SHARD, STREAM, kinesis};
use crate::wire::{eventually, instance, quick, reading, record, records, texts, working_sink};

const ACCOUNT: &str = "210987654321";
const THEIRS: &str = "arn:aws:kinesis:us-east-1:210987654321:stream/stream";

/// Two accounts with a stream of one name.
async fn two_accounts() -> Emulator {
    let kinesis = kinesis(1).await;
    kinesis.account(ACCOUNT).create_stream(STREAM, 1).await;
    kinesis
}

/// A table in another thread may be slow for a moment on a busy machine.
fn patient(stream: &str) -> KinesisStream {
    quick(stream).renew_interval(Duration::from_secs(2)).lease_ttl(Duration::from_secs(10))
}

// S2, S4
#[tokio::test]
async fn a_consumer_reads_the_streams_of_two_accounts_that_have_one_name() {
    let kinesis = two_accounts().await;
    kinesis.put(STREAM, "key", "ours").await;
    kinesis.account(ACCOUNT).put(STREAM, "key", "theirs").await;
    let table = DynamoDb::start();
    let store = DynamoDbLeaseStore::new(unique("leases")).unwrap().endpoint(table.endpoint()).test_credentials();
    let store = store.create_if_missing();
    for (stream, text) in [(STREAM, "ours"), (THEIRS, "theirs")] {
        let mut subscription = reading(&kinesis, &store, patient(stream)).await;
        let delivery = record(&mut subscription).await;
        assert_eq!((texts([&delivery]), delivery.stream()), (vec![text.to_owned()], stream));
        delivery.commit().await.unwrap();
        subscription.close().await;
    }
    // Each has a checkpoint of its own.
    for (account, stream) in [(kinesis.account("000000000000"), STREAM), (kinesis.account(ACCOUNT), THEIRS)] {
        account.put(STREAM, "key", "next").await;
        let mut subscription = reading(&kinesis, &store, patient(stream)).await;
        assert_eq!(texts(&records(&mut subscription, 1).await), ["next"]);
        subscription.close().await;
    }
}

// S2, S4
#[tokio::test]
async fn a_consumer_that_has_read_a_stream_by_its_name_does_not_start_anew_by_its_arn() {
    let kinesis = kinesis(1).await;
    let (store, arn) = (MemoryLeaseStore::new(), "arn:aws:kinesis:us-east-1:000000000000:stream/stream");
    kinesis.put(STREAM, "key", "one").await;
    let mut subscription = reading(&kinesis, &store, quick(STREAM)).await;
    record(&mut subscription).await.commit().await.unwrap();
    subscription.close().await;

    let broker = instance(&kinesis, &store).await;
    let refused = broker.subscribe(quick(arn)).await.unwrap_err().to_string();
    assert!(refused.starts_with("invalid stream ARN: consumer default has its checkpoints"), "{refused}");
    let mut anew = broker.subscribe(quick(arn).consumer("other")).await.unwrap();
    record(&mut anew).await.commit().await.unwrap();
    anew.close().await;
    // By now it has leases under the ARN.
    drop(broker.subscribe(quick(arn).consumer("other")).await.unwrap());
}

// S2
#[tokio::test]
async fn records_and_dead_letters_go_to_the_stream_of_another_account() {
    let kinesis = two_accounts().await;
    let broker = instance(&kinesis, &MemoryLeaseStore::new()).await;
    let (one, two) = (Outgoing::new("key", "one"), Outgoing::new("key", "two"));
    broker.publisher().publish(THEIRS, one).await.unwrap();
    broker.publisher().publish_all(THEIRS, [two]).await.remove(0).unwrap();
    let stored = kinesis.account(ACCOUNT).records(STREAM, SHARD).await;
    assert_eq!(stored.iter().map(|record| &record.data[..]).collect::<Vec<_>>(), [b"one", b"two"]);

    kinesis.put(STREAM, "key", "poison").await;
    let mut subscription = broker.subscribe(quick(STREAM).dead_letter(THEIRS).sink_check(working_sink)).await.unwrap();
    record(&mut subscription).await.reject("it is poison");
    let is_there = async || kinesis.account(ACCOUNT).records(STREAM, SHARD).await.len() == 3;
    eventually("the dead letter is there", is_there).await;
    subscription.close().await;
    assert_eq!(kinesis.records(STREAM, SHARD).await.len(), 1);
}

// S2
#[tokio::test]
async fn the_arn_of_a_stream_in_another_region_is_refused_before_any_call() {
    let kinesis = kinesis(1).await;
    let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().region("eu-west-1");
    let broker = broker.connect().await.unwrap();
    kinesis.faults().clear();
    let reading = broker.subscribe(KinesisStream::reliable(THEIRS)).await.unwrap_err();
    let with_letters = KinesisStream::reliable(STREAM).dead_letter(THEIRS).sink_check(working_sink);
    let dead_letter = broker.subscribe(with_letters).await.unwrap_err();
    let publishing = broker.publisher().publish(THEIRS, Outgoing::new("key", "data")).await.unwrap_err();
    let publishing_all = broker.publisher().publish_all(THEIRS, [Outgoing::new("key", "data")]).await.remove(0);
    for error in [reading, dead_letter, publishing, publishing_all.unwrap_err().cause().clone()] {
        assert!(matches!(&error, KinesisError::Invalid { what: "stream ARN", .. }), "{error}");
        assert!(error.to_string().contains("eu-west-1, the region of this broker"), "{error}");
    }
    for op in [Op::DescribeStreamSummary, Op::PutRecord, Op::PutRecords] {
        assert_eq!(kinesis.faults().count(op), 0);
    }
}
