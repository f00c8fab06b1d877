//! A stream and a lease table that the KCL and this library use in turn.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Mutex,
};

use aws_sdk_dynamodb::types::AttributeValue;
use futures::{StreamExt, future::join_all};
use kinesis_stream::{
    Commit, ConnectedKinesisBroker, Delivery, DynamoDbLeaseStore, KinesisBroker, KinesisPosition, KinesisStream,
    Outgoing, PublishSink, PublishTo, Subscription,
};
use kinesis_stream_support::{DynamoDb, Emulator, unique};
use tokio::time::{Duration, Instant, sleep, timeout};

use super::{
    PATIENCE,
    handled::{Handled, Progress},
    worker::Worker,
};

/// See the module.
pub(crate) struct Site {
    /// Of the stream, the application and its table.
    pub(crate) name: String,
    pub(crate) kinesis: Emulator,
    pub(crate) dynamodb: DynamoDb,
    pub(crate) progress: Progress,
    broker: ConnectedKinesisBroker,
    records: usize,
    /// The table is one for several streams.
    is_multi: bool,
}

/// The stream as an application of the KCL names it that reads several. The last part is any number.
fn identifier(name: &str) -> String {
    format!("000000000000:{name}:1700000000")
}

impl Site {
    pub(crate) async fn new(name: &str, shards: u32) -> Self {
        Self::with(name, shards, false).await
    }

    /// With a table for several streams.
    pub(crate) async fn multi_stream(name: &str, shards: u32) -> Self {
        Self::with(name, shards, true).await
    }

    async fn with(name: &str, shards: u32, is_multi: bool) -> Self {
        let (name, kinesis, dynamodb) = (unique(name), Emulator::start(), DynamoDb::start());
        kinesis.create_stream(&name, shards).await;
        let leases = DynamoDbLeaseStore::new(name.as_str()).unwrap().endpoint(dynamodb.endpoint()).test_credentials();
        let leases = leases.create_if_missing();
        let leases = if is_multi { leases.kcl_streams([identifier(&name)]).unwrap() } else { leases.bare_shard_ids() };
        let broker = KinesisBroker::new()
            .consumer("default")
            .endpoint(kinesis.endpoint())
            .test_credentials()
            .lease_store(leases);
        let broker = broker.connect().await.unwrap();
        let progress = Progress::default();
        Self { name, kinesis, dynamodb, progress, broker, records: 0, is_multi }
    }

    pub(crate) fn stream_of_the_kcl(&self) -> String {
        if self.is_multi { identifier(&self.name) } else { self.name.clone() }
    }

    /// Puts plain records, each with a key of its own.
    pub(crate) async fn put(&mut self, records: usize) {
        let publisher = self.broker.publisher();
        for record in self.texts(records) {
            let put = publisher.publish(self.name.as_str(), Outgoing::new(record.clone(), record.clone())).await;
            self.progress.put(put.unwrap().shard().as_str(), record);
        }
    }

    /// The same over some seconds, so that leases move meanwhile.
    pub(crate) async fn put_slowly(&mut self, records: usize) {
        for _ in 0..records {
            self.put(1).await;
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until each record was handled by one of the two.
    pub(crate) async fn all_handled(&self, theirs: &BTreeSet<String>, ours: &Mutex<BTreeSet<String>>) {
        let is_open = |text: &&String| !theirs.contains(*text) && !ours.lock().unwrap().contains(*text);
        let end = Instant::now() + PATIENCE;
        while let Some(text) = self.progress.texts().find(is_open) {
            assert!(Instant::now() < end, "nobody handled {text}");
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Puts records that share a key as one aggregated record.
    pub(crate) async fn put_aggregated(&mut self, records: usize) {
        let (key, records) = (unique("key"), self.texts(records));
        let to = PublishTo::new(self.name.as_str()).aggregate().linger(Duration::from_millis(200));
        let outgoing: Vec<_> = records.iter().map(|record| Outgoing::new(key.clone(), record.clone())).collect();
        let put = self.broker.publisher().publish_all(to, outgoing).await;
        for (place, (put, record)) in put.into_iter().zip(records).enumerate() {
            let put = put.unwrap();
            assert_eq!(put.sub_sequence_number(), Some(place as u64), "they are one aggregate");
            self.progress.put(put.shard().as_str(), record);
        }
    }

    pub(crate) fn sink_across_keys(&self) -> PublishSink {
        let to = PublishTo::new(self.name.as_str()).aggregate_across_keys().linger(Duration::from_secs(1));
        self.broker.publisher().sink(to).unwrap()
    }

    /// Puts records of twenty keys in turn, which the sink must aggregate.
    pub(crate) async fn put_through(&mut self, sink: &PublishSink, records: usize) {
        let records = self.texts(records);
        let keys = (0..20).cycle().map(|key| format!("key {key}"));
        let put = join_all(keys.zip(&records).map(|(key, text)| sink.publish(Outgoing::new(key, text.clone())))).await;
        let mut put: Vec<_> = put.into_iter().map(Result::unwrap).zip(records).collect();
        put.sort_by_key(|(put, _)| {
            (put.sequence_number().to_string(), put.sub_sequence_number().expect("it is in an aggregate"))
        });
        for (put, record) in put {
            self.progress.put(put.shard().as_str(), record);
        }
    }

    fn texts(&mut self, records: usize) -> Vec<String> {
        self.records += records;
        (self.records - records..self.records).map(|number| format!("r{number}")).collect()
    }

    /// This library's subscription on the table of the KCL.
    pub(crate) async fn subscribe(&self, change: impl FnOnce(KinesisStream) -> KinesisStream) -> Subscription {
        let stream = KinesisStream::reliable(self.name.as_str())
            .poll_interval(Duration::from_millis(50))
            .reads_per_second(100)
            .renew_interval(Duration::from_millis(500))
            .lease_ttl(Duration::from_secs(2))
            .list_interval(Duration::from_secs(1));
        self.broker.subscribe(change(stream)).await.unwrap()
    }

    /// This library handles and commits so many records, and closes.
    pub(crate) async fn handle(&mut self, records: usize) -> Handled {
        // Each row has a checkpoint, so this must not matter.
        self.handle_from(KinesisPosition::latest(), records).await
    }

    /// The same, with an initial position.
    pub(crate) async fn handle_from(&mut self, position: KinesisPosition, records: usize) -> Handled {
        let rows = self.rows_of_the_kcl().await;
        let mut subscription = self.subscribe(|stream| stream.initial_position(position).yield_handled_errors()).await;
        let handled = handle(&mut subscription, records).await;
        assert!(subscription.close().await.is_clean());
        assert_eq!(self.rows_of_the_kcl().await, rows, "rows that are no leases stay as they are");
        self.progress.continued("this library", &handled);
        handled
    }

    /// Stops a worker of the KCL, and checks what it did.
    pub(crate) async fn take_over_from(&mut self, worker: Worker) -> Handled {
        let handled = worker.stop().await;
        self.progress.continued("the KCL", &handled);
        handled
    }

    pub(crate) async fn shards(&self) -> Vec<String> {
        self.kinesis.shards(&self.name).await.into_iter().map(|shard| shard.id).collect()
    }

    /// The rows of the table that are no leases, by their keys.
    async fn rows_of_the_kcl(&self) -> BTreeMap<String, HashMap<String, AttributeValue>> {
        let scan = self.dynamodb.client().scan().table_name(&self.name).consistent_read(true).send().await;
        // This library creates the table if it is first.
        let rows = scan.map(|page| page.items.unwrap_or_default()).unwrap_or_default();
        let is_lease = |kind: &AttributeValue| kind.as_s().is_ok_and(|kind| kind == "LEASE");
        let foreign = rows.into_iter().filter(|row| !row.get("entityType").is_none_or(is_lease));
        foreign.map(|row| (row["leaseKey"].as_s().unwrap().clone(), row)).collect()
    }
}

/// Handles and commits so many records.
pub(crate) async fn handle(subscription: &mut Subscription, records: usize) -> Handled {
    let mut handled = Handled::default();
    for _ in 0..records {
        let next = timeout(PATIENCE, subscription.next()).await;
        let delivery = next.unwrap_or_else(|_| panic!("no more records after {handled:#?}")).unwrap().unwrap();
        let (shard, text) = (delivery.shard().to_string(), text(&delivery));
        handled.record(&shard, &text);
        assert_eq!(delivery.commit().await.unwrap(), Commit::Stored);
        handled.checkpoint(&shard, &text);
    }
    handled
}

pub(crate) fn text(delivery: &Delivery) -> String {
    String::from_utf8(delivery.payload().to_vec()).unwrap()
}
