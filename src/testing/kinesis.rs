//! An in-memory Kinesis service that serves one test's records and errors. All layers above it are the production code.
//!
//! **All shards are closed,** so that `stop_at_tip` ends the stream once every shard's end is stored. The library
//! stores a shard's end only after every record is settled or set aside.
//!
//! **Errors are yielded in order with their shard's records.** A reader runs one page ahead of the stream, so an error
//! is held back until the preceding record has been delivered.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, Mutex, OnceLock, Weak},
};

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::Instant;

use super::{item::TestItem, record::TestRecord};
use crate::{
    client::kinesis::{
        ConsumerRef, FanOutService, FetchedPage, ListedPage, ListedShard, ListingCursor, PageRecords, PutBatch,
        PutEntry, PutReceipt, PutResults, RawRecord, RegisteredConsumer, Service, ServiceFuture, ServiceTime,
        ShardIteratorResponse, StreamSize, StreamStatus, StreamSummary, StreamUpdate, SubscribeResponse,
    },
    engine::{
        dead_letters::dead_letter::DeadLetter,
        state::{context::SubscriptionContext, verdicts::VerdictKey},
    },
    error::{
        ErrorClass, KinesisError,
        service::{Action, FailureKind, ServiceFailure},
    },
    position::Origin,
    types::id::ShardId,
    util::{clock, mutex::lock},
};

#[derive(Debug)]
pub(super) struct ScriptedKinesis {
    shards: BTreeMap<ShardId, Vec<ScriptEntry>>,
    /// The subscription that reads from this service. Scripted errors are reported directly to it.
    subscription: OnceLock<Weak<SubscriptionContext>>,
    /// The records that were put, into any stream.
    written: Mutex<Vec<PutEntry>>,
    started_at: Instant,
    started_millis: i64,
}

#[derive(Debug)]
enum ScriptEntry {
    Record(RawRecord),
    Error(KinesisError),
}

impl ScriptedKinesis {
    /// Creates a fake Kinesis service that serves a test's `items`. Also returns each record's shard and sequence
    /// number, in order, by which the test finds the record's outcome.
    ///
    /// An error goes into the shard of the preceding record, or into the default shard if no record precedes it.
    ///
    /// # Panics
    ///
    /// Panics if two records have the same shard and sequence number, or if a record's attempt is not 1.
    pub(super) fn new(items: Vec<TestItem>) -> (Self, Vec<VerdictKey>) {
        let keys = record_keys(items.iter().filter_map(|item| item.0.as_ref().ok()));
        let mut shards: BTreeMap<ShardId, Vec<ScriptEntry>> = BTreeMap::new();
        let mut record_indexes = 0..;
        let mut current = TestRecord::new(Bytes::new()).shard;
        for item in items {
            let entry = match item.0 {
                Ok(record) => {
                    let attempt = record.attempt;
                    assert_eq!(attempt, 1, "a subscription counts the attempts itself; attempt {attempt} was given");
                    current = record.shard.clone();
                    ScriptEntry::Record(record.into_raw(record_indexes.next().unwrap_or_default()))
                }
                Err(error) => ScriptEntry::Error(error),
            };
            shards.entry(current.clone()).or_default().push(entry);
        }
        if shards.is_empty() {
            shards.insert(current, Vec::new());
        }
        let (started_at, started_millis) = (Instant::now(), clock::unix_millis());
        let (subscription, written) = (OnceLock::new(), Mutex::default());
        (Self { shards, subscription, written, started_at, started_millis }, keys)
    }

    pub(super) fn attach(&self, context: &Arc<SubscriptionContext>) {
        self.subscription.get_or_init(|| Arc::downgrade(context));
    }

    pub(super) fn dead_letters(&self) -> Vec<DeadLetter> {
        let parse = |entry: &PutEntry| DeadLetter::parse(&entry.partition_key, entry.data.clone()).ok();
        lock(&self.written).iter().filter_map(parse).collect()
    }

    /// Returns the service's current time. It follows tokio's clock, so it moves when a paused clock is advanced.
    fn now(&self) -> ServiceTime {
        ServiceTime(self.started_millis.saturating_add(clock::to_millis(self.started_at.elapsed())))
    }

    /// Resolves a `GetShardIterator` position in the test's script, its list of records and errors: returns the index
    /// of the first entry to read from `origin`. Fails if the shard or the sequence number is not in the script.
    fn start_index(&self, shard: &ShardId, origin: &Origin) -> Result<usize, ServiceFailure> {
        let failed = |kind| ServiceFailure::new(Action::GetShardIterator, kind, "the test has no such place");
        let entries = self.shards.get(shard).ok_or_else(|| failed(FailureKind::NotFound))?;
        let first = |matches: &dyn Fn(&RawRecord) -> bool| {
            entries.iter().position(|entry| matches!(entry, ScriptEntry::Record(record) if matches(record)))
        };
        let start = match origin {
            Origin::Horizon => Some(0),
            Origin::Latest => Some(entries.len()),
            Origin::Timestamp(millis) => {
                Some(first(&|record| record.arrived_at >= Some(*millis)).unwrap_or(entries.len()))
            }
            Origin::At(number) => first(&|record| record.sequence_number == number.sequence_number().as_str()),
            Origin::After(number) => first(&|record| record.sequence_number == number.as_str()).map(|index| index + 1),
        };
        start.ok_or_else(|| failed(FailureKind::InvalidPosition))
    }

    /// Reports the consecutive errors that start at `index` in a test's script to the subscription, once the preceding
    /// record has been delivered. This keeps errors and records in the order that the test listed them. Returns the
    /// index of the first entry after the errors.
    async fn emit_errors(&self, shard: &ShardId, entries: &[ScriptEntry], mut index: usize) -> usize {
        while let Some(ScriptEntry::Error(error)) = entries.get(index) {
            let Some(context) = self.subscription.get().and_then(Weak::upgrade) else { return index };
            if let Some(before) = entries[..index].iter().rev().find_map(ScriptEntry::record) {
                let key = (shard.clone(), before.sequence_number.as_str().into());
                context.verdicts.wait_for(&key).await;
            }
            if error.class() == ErrorClass::Fatal {
                context.fail(error.clone());
            } else {
                // The event queue keeps only one pending error per shard and priority. Report each error under a unique
                // fake shard id, so that no error is lost.
                context.report(Some(format!("{shard}/{index:09}").into()), error.clone());
            }
            index += 1;
        }
        index
    }

    /// Serves a `GetRecords` call. Reports any scripted errors at the iterator's position, and then returns up to
    /// `limit` records, stopping before the next error.
    async fn fetch(&self, iterator: &str, limit: u32) -> Result<FetchedPage, ServiceFailure> {
        let parsed = iterator.split_once(' ').and_then(|(index, shard)| Some((index.parse().ok()?, shard.into())));
        let found =
            parsed.and_then(|(index, shard): (usize, ShardId)| Some((index, self.shards.get_key_value(&shard)?)));
        let Some((index, (shard, entries))) = found else {
            return Err(ServiceFailure::new(Action::GetRecords, FailureKind::Rejected, "no iterator of this test"));
        };
        let first = self.emit_errors(shard, entries, index).await;
        let rest = entries.get(first..).unwrap_or_default();
        let records: Vec<_> = rest.iter().map_while(ScriptEntry::record).take(limit as usize).cloned().collect();
        let next = first + records.len();
        let is_last = next >= entries.len();
        Ok(FetchedPage {
            records: PageRecords::copy_from(&records).expect("the records of a test have less than 4 GiB"),
            next_iterator: (!is_last).then(|| iterator_at(next, shard)),
            millis_behind: Some(i64::from(!is_last)),
            children: Vec::new(),
        })
    }

    fn write(&self, entry: PutEntry) -> PutReceipt {
        let mut written = lock(&self.written);
        written.push(entry);
        let number = format!("49{:054}", written.len());
        PutReceipt { shard: "shardId-000000000000".into(), sequence_number: number.into() }
    }
}

impl ScriptEntry {
    fn record(&self) -> Option<&RawRecord> {
        match self {
            Self::Record(record) => Some(record),
            Self::Error(_) => None,
        }
    }
}

/// Returns each test record's shard and sequence number, in order. These are the keys under which the records' outcomes
/// are stored.
///
/// # Panics
///
/// Panics if two records have the same shard and sequence number.
pub(super) fn record_keys<'a>(records: impl IntoIterator<Item = &'a TestRecord>) -> Vec<VerdictKey> {
    let key = |(index, record): (usize, &TestRecord)| (record.shard.clone(), record.sequence_number_at(index));
    let keys: Vec<_> = records.into_iter().enumerate().map(key).collect();
    let mut seen = HashSet::new();
    for key in &keys {
        assert!(seen.insert(key), "two records of shard {} have the sequence number {}", key.0, key.1);
    }
    keys
}

fn iterator_at(index: usize, shard: &ShardId) -> String {
    format!("{index} {shard}")
}

/// Fails an enhanced fan-out call. Test subscriptions always poll, which takes no real time with a paused clock.
fn no_fan_out<'a, T: Send + 'a>(action: Action) -> ServiceFuture<'a, T> {
    async move { Err(ServiceFailure::new(action, FailureKind::Rejected, "a test has no enhanced fan-out")) }.boxed()
}

impl FanOutService for ScriptedKinesis {
    fn describe_consumer<'a>(&'a self, _consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer> {
        no_fan_out(Action::DescribeStreamConsumer)
    }

    fn register_consumer<'a>(&'a self, _stream_arn: &'a str, _name: &'a str) -> ServiceFuture<'a, RegisteredConsumer> {
        no_fan_out(Action::RegisterStreamConsumer)
    }

    fn deregister_consumer<'a>(&'a self, _consumer_arn: &'a str) -> ServiceFuture<'a, ()> {
        no_fan_out(Action::DeregisterStreamConsumer)
    }

    fn subscribe<'a>(
        &'a self,
        _arn: &'a str,
        _shard: &'a ShardId,
        _origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse> {
        no_fan_out(Action::SubscribeToShard)
    }

    fn subscribe_dry_run<'a>(&'a self, _consumer_arn: &'a str, _shard: &'a ShardId) -> ServiceFuture<'a, ()> {
        no_fan_out(Action::SubscribeToShard)
    }
}

impl Service for ScriptedKinesis {
    fn is_ephemeral(&self) -> bool {
        true
    }

    fn describe<'a>(&'a self, _stream: &'a str) -> ServiceFuture<'a, StreamSummary> {
        let (created_at, retention) = (Some(self.started_millis), None);
        let arn = "arn:aws:kinesis:us-east-1:000000000000:stream/test".into();
        let summary = StreamSummary {
            status: StreamStatus::Usable,
            is_updating: false,
            arn,
            created_at,
            retention,
            ignores_keys: false,
            max_record_kib: None,
            kms_key: None,
            service_time: Some(self.now()),
        };
        async { Ok(summary) }.boxed()
    }

    fn create<'a>(&'a self, _stream: &'a str, _size: StreamSize) -> ServiceFuture<'a, ()> {
        async { Ok(()) }.boxed()
    }

    fn update<'a>(&'a self, _stream: &'a str, _update: &'a StreamUpdate) -> ServiceFuture<'a, ()> {
        async { Ok(()) }.boxed()
    }

    /// Lists the test's shards in one page. All shards are reported as closed, so that the test subscription ends after
    /// their last records.
    fn list<'a>(&'a self, _from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage> {
        let listed = |id: &ShardId| ListedShard { id: id.clone(), parents: Vec::new(), closed: true, hash_keys: None };
        let page =
            ListedPage { shards: self.shards.keys().map(listed).collect(), service_time: None, next_token: None };
        async { Ok(page) }.boxed()
    }

    fn get_shard_iterator<'a>(
        &'a self,
        _stream: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse> {
        let response = self.start_index(shard, origin);
        let response = response
            .map(|index| ShardIteratorResponse { iterator: iterator_at(index, shard), service_time: Some(self.now()) });
        async { response }.boxed()
    }

    fn read<'a>(&'a self, _stream: &'a str, iterator: &'a str, limit: u32) -> ServiceFuture<'a, FetchedPage> {
        self.fetch(iterator, limit).boxed()
    }

    fn put<'a>(&'a self, _stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt> {
        let put = self.write(entry);
        async { Ok(put) }.boxed()
    }

    fn put_all<'a>(&'a self, _stream: &'a str, batch: PutBatch) -> ServiceFuture<'a, PutResults> {
        let put = batch.entries().into_iter().map(|entry| Ok(self.write(entry))).collect();
        async { Ok(put) }.boxed()
    }
}
