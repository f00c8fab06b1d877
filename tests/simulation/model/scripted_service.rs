//! The service as one instance sees it.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicBool, Ordering},
};

use futures::{FutureExt, StreamExt, TryFutureExt, stream};

use super::{
    kinesis::{Kinesis, shard_of},
    quotas::Quotas,
    script::{Fault, LoggedCall, Rule, Script},
};
use crate::{
    client::kinesis::{
        ConsumerRef, FanOutItem, FanOutService, FanOutStream, FetchedPage, ListedPage, ListingCursor, PutBatch,
        PutEntry, PutReceipt, PutResults, RegisteredConsumer, Service, ServiceFuture, ShardIteratorResponse,
        StreamSize, StreamSummary, StreamUpdate, SubscribeResponse,
    },
    error::service::{Action, FailureKind, ServiceFailure},
    position::Origin,
    types::id::ShardId,
};

pub(crate) use crate::error::service::Action as ServiceOp;

/// The service behind a script of faults.
#[derive(Debug)]
pub(crate) struct ScriptedService {
    kinesis: Arc<Kinesis>,
    pub(crate) script: Arc<Script<Action, FailureKind>>,
    loses_connections: AtomicBool,
    has_new_keys: AtomicBool,
    quotas: OnceLock<Arc<Quotas>>,
}

impl ScriptedService {
    pub(crate) fn new(kinesis: &Arc<Kinesis>) -> Self {
        Self {
            kinesis: Arc::clone(kinesis),
            script: Arc::new(Script::new()),
            loses_connections: AtomicBool::new(false),
            has_new_keys: AtomicBool::new(false),
            quotas: OnceLock::new(),
        }
    }

    /// Makes these calls fail without effect.
    pub(crate) fn fail(&self, rule: Rule<Action>, kind: FailureKind) {
        self.script.plan(rule, Fault::Fail(kind));
    }

    /// From now on, `Unreachable` stands for a connection that breaks before the response begins.
    pub(crate) fn lose_connections(&self) {
        self.loses_connections.store(true, Ordering::Relaxed);
    }

    /// Makes these calls fail as with keys that the service does not know yet. From now on, `Denied` stands for that.
    pub(crate) fn refuse_keys(&self, rule: Rule<Action>) {
        self.has_new_keys.store(true, Ordering::Relaxed);
        self.fail(rule, FailureKind::Denied);
    }

    /// From now on, reads take time and are throttled. The script no longer applies to them, but still logs them.
    pub(crate) fn apply_quotas(&self) {
        self.share_quotas(&Arc::default());
    }

    /// Like [`apply_quotas`](Self::apply_quotas), with quotas that other instances may use too.
    pub(crate) fn share_quotas(&self, quotas: &Arc<Quotas>) {
        self.quotas.get_or_init(|| Arc::clone(quotas));
    }

    pub(crate) fn quotas(&self) -> &Quotas {
        self.quotas.get().expect("the quotas apply")
    }

    /// The positions of the iterators that were requested on a shard.
    pub(crate) fn places(&self, shard: &str) -> Vec<String> {
        let places = |call: LoggedCall<ServiceOp>| (call.op == ServiceOp::GetShardIterator).then_some(call.what);
        self.script.of(shard).into_iter().filter_map(places).collect()
    }

    /// The limit of each read of a shard.
    pub(crate) fn limits(&self, shard: &str) -> Vec<u32> {
        let reads = self.script.of(shard).into_iter().filter(|call| call.op == ServiceOp::GetRecords);
        reads.map(|call| call.what.split_once(' ').unwrap().0.parse().unwrap()).collect()
    }

    fn call<'a, T: Send + 'a>(
        &'a self,
        (op, shard, what): (ServiceOp, Option<ShardId>, String),
        act: impl FnOnce(&Kinesis) -> Result<T, FailureKind> + Send + 'a,
    ) -> ServiceFuture<'a, T> {
        let answer = async move {
            let answer = self.script.play((op, shard, what), async { act(&self.kinesis) }).await;
            answer.map_err(|kind| {
                let failure = ServiceFailure::new(op, kind, format!("{kind:?}"));
                match kind {
                    FailureKind::Unreachable if self.loses_connections.load(Ordering::Relaxed) => {
                        failure.with_lost_connection()
                    }
                    FailureKind::Denied if self.has_new_keys.load(Ordering::Relaxed) => {
                        failure.with_unknown_credentials()
                    }
                    _ => failure,
                }
            })
        };
        answer.boxed()
    }
}

/// An event of a subscription counts as a GetRecords call, so that the same faults apply to both ways to read.
impl FanOutService for ScriptedService {
    fn describe_consumer<'a>(&'a self, consumer: ConsumerRef<'a>) -> ServiceFuture<'a, RegisteredConsumer> {
        let call = (ServiceOp::DescribeStreamConsumer, None, format!("{consumer:?}"));
        self.call(call, move |kinesis| kinesis.describe_consumer(consumer))
    }

    fn register_consumer<'a>(&'a self, _stream_arn: &'a str, name: &'a str) -> ServiceFuture<'a, RegisteredConsumer> {
        let call = (ServiceOp::RegisterStreamConsumer, None, name.to_owned());
        self.call(call, move |kinesis| kinesis.register_consumer(name))
    }

    fn deregister_consumer<'a>(&'a self, consumer_arn: &'a str) -> ServiceFuture<'a, ()> {
        let call = (ServiceOp::DeregisterStreamConsumer, None, consumer_arn.to_owned());
        self.call(call, move |kinesis| kinesis.deregister_consumer(consumer_arn))
    }

    fn subscribe<'a>(
        &'a self,
        consumer_arn: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, SubscribeResponse> {
        let call = (ServiceOp::SubscribeToShard, Some(shard.clone()), format!("{origin:?}"));
        let script = Arc::clone(&self.script);
        self.call(call, move |_| {
            let SubscribeResponse { events, service_time } = self.kinesis.subscribe(consumer_arn, shard, origin)?;
            let next = async |(mut events, script, shard): (FanOutStream, Arc<Script<_, _>>, ShardId)| {
                let event = events.next().await?;
                if let Ok(FanOutItem::Announced(_)) = event {
                    return Some((event, (events, script, shard)));
                }
                let call = (ServiceOp::GetRecords, Some(shard.clone()), "event".to_owned());
                let event = match script.play(call, async { Ok(event) }).await {
                    Ok(event) => event,
                    Err(kind) => Err(ServiceFailure::new(ServiceOp::SubscribeToShard, kind, format!("{kind:?}"))),
                };
                // The first error ends it.
                let rest = if event.is_ok() { events } else { stream::empty().boxed() };
                Some((event, (rest, script, shard)))
            };
            Ok(SubscribeResponse {
                events: stream::unfold((events, script, shard.clone()), next).boxed(),
                service_time,
            })
        })
    }

    fn subscribe_dry_run<'a>(&'a self, consumer_arn: &'a str, shard: &'a ShardId) -> ServiceFuture<'a, ()> {
        let call = (ServiceOp::SubscribeToShard, Some(shard.clone()), "dry run".to_owned());
        self.call(call, move |kinesis| kinesis.describe_consumer(ConsumerRef::Arn(consumer_arn)).map(drop))
    }
}

impl Service for ScriptedService {
    fn describe<'a>(&'a self, stream: &'a str) -> ServiceFuture<'a, StreamSummary> {
        let call = (ServiceOp::DescribeStreamSummary, None, stream.to_owned());
        self.call(call, move |kinesis| kinesis.describe(stream))
    }

    fn create<'a>(&'a self, stream: &'a str, size: StreamSize) -> ServiceFuture<'a, ()> {
        let limit = size.max_record_kib.map(|kib| format!(" of {kib} KiB")).unwrap_or_default();
        let what = format!("{stream} {}{limit}", size.shards);
        self.call((ServiceOp::CreateStream, None, what), move |kinesis| kinesis.create_other(stream, size))
    }

    fn update<'a>(&'a self, stream: &'a str, update: &'a StreamUpdate) -> ServiceFuture<'a, ()> {
        self.call((update.action(), None, stream.to_owned()), move |kinesis| kinesis.update_other(stream, update))
    }

    fn list<'a>(&'a self, from: ListingCursor<'a>) -> ServiceFuture<'a, ListedPage> {
        self.call((ServiceOp::ListShards, None, format!("{from:?}")), move |kinesis| kinesis.list(from))
    }

    fn get_shard_iterator<'a>(
        &'a self,
        _stream: &'a str,
        shard: &'a ShardId,
        origin: &'a Origin,
    ) -> ServiceFuture<'a, ShardIteratorResponse> {
        let what = format!("{origin:?}");
        self.call((ServiceOp::GetShardIterator, Some(shard.clone()), what), move |kinesis| kinesis.place(shard, origin))
    }

    fn read<'a>(&'a self, _stream: &'a str, iterator: &'a str, limit: u32) -> ServiceFuture<'a, FetchedPage> {
        let what = format!("{limit} from {iterator}");
        let (op, shard) = (ServiceOp::GetRecords, shard_of(iterator));
        let Some(quotas) = self.quotas.get() else {
            return self.call((op, Some(shard), what), move |kinesis| kinesis.read(iterator, limit));
        };
        self.script.enter(op, Some(shard.clone()), what);
        let read = quotas.read(shard, move || self.kinesis.read(iterator, limit));
        read.map_err(move |kind| ServiceFailure::new(op, kind, format!("{kind:?}"))).boxed()
    }

    fn put<'a>(&'a self, stream: &'a str, entry: PutEntry) -> ServiceFuture<'a, PutReceipt> {
        let what = format!("{stream} {}", entry.partition_key);
        let PutEntry { partition_key, data, .. } = entry;
        let (key, copy) = (partition_key.clone(), data.clone());
        let write = self.call((ServiceOp::PutRecord, None, what), move |kinesis| Ok(kinesis.write(stream, &key, copy)));
        async move {
            let put = write.await?;
            self.kinesis.answered(&partition_key, data);
            Ok(put)
        }
        .boxed()
    }

    fn put_all<'a>(&'a self, _stream: &'a str, _batch: PutBatch) -> ServiceFuture<'a, PutResults> {
        self.call((ServiceOp::PutRecords, None, String::new()), |_| Err(FailureKind::Rejected))
    }
}
