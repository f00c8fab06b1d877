//! Enhanced fan-out of the model: consumers, and their subscriptions to shards.
//!
//! The rules are those of the service: one subscription for each consumer and shard, none within five seconds after the
//! last one began, a takeover after that, an end after five minutes, a heartbeat every five seconds, and an end of the
//! shard without a continuation.

use std::{collections::BTreeMap, mem, pin::pin, sync::Arc};

use futures::{StreamExt, stream};
use tokio::{
    select,
    time::{Duration, sleep},
};

use super::{Answer, Kinesis, parse};
use crate::{
    client::kinesis::{
        ConsumerRef, ConsumerStatus, FanOutEvent, FanOutItem, FetchedPage, RegisteredConsumer, SubscribeResponse,
    },
    engine::budget::RECORD_OVERHEAD,
    error::service::{Action, FailureKind, ServiceFailure},
    position::Origin,
    types::id::{SequenceNumber, ShardId},
    util::mutex::lock,
};

/// How long a new consumer is not active yet.
const CREATING: u64 = 500;
const LEAST_LIFE: u64 = 5_000;
const HEARTBEAT: u64 = 5_000;
const LIFE: u64 = 300_000;

/// The most records of one event, by default.
const EVENT: u32 = 100;

const STREAM_ARN: &str = "arn:aws:kinesis:us-east-1:000000000000:stream/s";

/// The consumers of the stream.
#[derive(Debug, Default)]
pub(super) struct Consumers {
    /// The number and the creation time of each, by name. The number makes the ARN unique.
    registered: BTreeMap<String, (usize, u64)>,
    made: usize,
    /// The last subscription of each consumer and shard: its number, and when it began.
    last: BTreeMap<(String, ShardId), (usize, u64)>,
    subscriptions: usize,
    /// The next event lacks its continuation.
    is_spoilt: bool,
    /// Subscriptions end before their first event.
    end_at_once: bool,
    event_limits: BTreeMap<ShardId, u32>,
}

fn arn(name: &str, number: usize) -> String {
    format!("{STREAM_ARN}/consumer/{name}:{number}")
}

impl Consumers {
    fn find(&self, consumer: ConsumerRef<'_>) -> Option<(String, u64)> {
        let wanted = |(name, (number, _)): &(&String, &(usize, u64))| match consumer {
            ConsumerRef::Named { name: wanted, .. } => *name == wanted,
            ConsumerRef::Arn(wanted) => arn(name, *number) == wanted,
        };
        self.registered.iter().find(wanted).map(|(name, (number, created))| (arn(name, *number), *created))
    }
}

/// A subscription of the model.
struct Subscription {
    kinesis: Arc<Kinesis>,
    arn: String,
    shard: ShardId,
    number: usize,
    began: u64,
    last_event: u64,
    iterator: Option<String>,
}

impl Kinesis {
    /// The ARN of the stream.
    pub(in crate::simulation) fn arn() -> Arc<str> {
        STREAM_ARN.into()
    }

    /// The ARN of a consumer that is registered.
    pub(in crate::simulation) fn consumer_arn(&self, name: &str) -> String {
        lock(&self.consumers).find(ConsumerRef::Named { stream_arn: STREAM_ARN, name }).unwrap().0
    }

    /// Makes the next event lack its continuation, as if an open shard had ended.
    pub(in crate::simulation) fn spoil_next_event(&self) {
        lock(&self.consumers).is_spoilt = true;
    }

    /// Makes all subscriptions end before their first event.
    pub(in crate::simulation) fn end_subscriptions_at_once(&self) {
        lock(&self.consumers).end_at_once = true;
    }

    pub(in crate::simulation) fn describe_consumer(&self, consumer: ConsumerRef<'_>) -> Answer<RegisteredConsumer> {
        let (arn, created) = lock(&self.consumers).find(consumer).ok_or(FailureKind::NotFound)?;
        let is_active = self.clock.millis() >= created + CREATING;
        let status = if is_active { ConsumerStatus::Active } else { ConsumerStatus::Creating };
        Ok(RegisteredConsumer { arn: arn.into(), status })
    }

    pub(in crate::simulation) fn register_consumer(&self, name: &str) -> Answer<RegisteredConsumer> {
        let consumers = &mut *lock(&self.consumers);
        if consumers.registered.contains_key(name) {
            return Err(FailureKind::NotReady);
        }
        consumers.made += 1;
        consumers.registered.insert(name.to_owned(), (consumers.made, self.clock.millis()));
        Ok(RegisteredConsumer { arn: arn(name, consumers.made).into(), status: ConsumerStatus::Creating })
    }

    /// Removes a consumer, and ends its subscriptions.
    pub(crate) fn deregister_consumer(&self, name_or_arn: &str) -> Answer<()> {
        let consumers = &mut lock(&self.consumers);
        let before = consumers.registered.len();
        consumers.registered.retain(|name, (number, _)| name != name_or_arn && arn(name, *number) != name_or_arn);
        self.changed.notify_waiters();
        if consumers.registered.len() < before { Ok(()) } else { Err(FailureKind::NotFound) }
    }

    /// Sets the most records of one event of a shard.
    pub(in crate::simulation) fn limit_events(&self, shard: &str, records: u32) {
        lock(&self.consumers).event_limits.insert(shard.into(), records);
    }

    pub(in crate::simulation) fn subscribe(
        self: &Arc<Self>,
        arn: &str,
        shard: &ShardId,
        origin: &Origin,
    ) -> Answer<SubscribeResponse> {
        let placed = self.place(shard, origin)?;
        let consumers = &mut *lock(&self.consumers);
        let (now, key) = (self.clock.millis(), (arn.to_owned(), shard.clone()));
        consumers.find(ConsumerRef::Arn(arn)).ok_or(FailureKind::NotFound)?;
        if consumers.last.get(&key).is_some_and(|(_, began)| now < began + LEAST_LIFE) {
            return Err(FailureKind::NotReady);
        }
        consumers.subscriptions += 1;
        consumers.last.insert(key, (consumers.subscriptions, now));
        // The subscription before it ends.
        self.changed.notify_waiters();
        let subscription = Subscription {
            kinesis: Arc::clone(self),
            arn: arn.to_owned(),
            shard: shard.clone(),
            number: consumers.subscriptions,
            began: now,
            last_event: now,
            iterator: Some(placed.iterator),
        };
        let events = stream::unfold(subscription, Subscription::next).flat_map(|event| stream::iter(incoming(event)));
        Ok(SubscribeResponse { events: events.boxed(), service_time: placed.service_time })
    }
}

impl Subscription {
    async fn next(mut self) -> Option<(Result<FanOutEvent, ServiceFailure>, Self)> {
        let kinesis = Arc::clone(&self.kinesis);
        loop {
            let mut changed = pin!(kinesis.changed.notified());
            changed.as_mut().enable();
            match self.event() {
                Ok(Some(event)) => return Some((Ok(event), self)),
                Ok(None) => {}
                Err(Some(kind)) => {
                    self.iterator = None;
                    return Some((Err(ServiceFailure::new(Action::SubscribeToShard, kind, format!("{kind:?}"))), self));
                }
                Err(None) => return None,
            }
            let now = kinesis.clock.millis();
            let wait = (self.last_event + HEARTBEAT).min(self.began + LIFE).saturating_sub(now).max(1);
            select! {
                biased;
                () = changed => {}
                () = sleep(Duration::from_millis(wait)) => {}
            }
        }
    }

    /// The event that is due. The error is the end of the subscription, with the reason if there is one.
    fn event(&mut self) -> Result<Option<FanOutEvent>, Option<FailureKind>> {
        let (now, key) = (self.kinesis.clock.millis(), (self.arn.clone(), self.shard.clone()));
        let Some(iterator) = self.iterator.as_ref().filter(|_| now < self.began + LIFE) else { return Err(None) };
        let consumers = lock(&self.kinesis.consumers);
        if consumers.end_at_once {
            return Err(None);
        }
        if consumers.find(ConsumerRef::Arn(&self.arn)).is_none() {
            return Err(Some(FailureKind::NotFound));
        }
        if consumers.last.get(&key).is_none_or(|(number, _)| *number != self.number) {
            return Err(Some(FailureKind::NotReady));
        }
        let limit = consumers.event_limits.get(&self.shard).copied().unwrap_or(EVENT);
        drop(consumers);
        let FetchedPage { records, next_iterator, millis_behind, children } =
            self.kinesis.read(iterator, limit).map_err(Some)?;
        if records.is_empty() && next_iterator.is_some() && now < self.last_event + HEARTBEAT {
            return Ok(None);
        }
        let is_spoilt = mem::take(&mut lock(&self.kinesis.consumers).is_spoilt);
        let continuation = next_iterator.as_deref().map(continuation).filter(|_| !is_spoilt);
        (self.iterator, self.last_event) = (next_iterator, now);
        Ok(Some(FanOutEvent { records, continuation, millis_behind: millis_behind.unwrap_or_default(), children }))
    }
}

/// An event, after its announcement unless it is small. The records of most tests are tiny, so two count as large.
fn incoming(event: Result<FanOutEvent, ServiceFailure>) -> impl Iterator<Item = Result<FanOutItem, ServiceFailure>> {
    let records = event.as_ref().ok().map(|event| &event.records);
    let large = records.filter(|records| records.len() > 1 || records.bytes() > 1 << 10);
    let announced =
        large.map(|records| FanOutItem::Announced(records.bytes() * 4 / 3 + records.len() * RECORD_OVERHEAD));
    announced.map(Ok).into_iter().chain([event.map(FanOutItem::Event)])
}

/// The continuation for an iterator. It is the number of no record.
fn continuation(iterator: &str) -> SequenceNumber {
    let (place, _) = parse(iterator);
    let index = place.index.map_or("nowhere".to_owned(), |index| index.to_string());
    format!("{}~{index}~{}", place.shard, place.older).as_str().into()
}

/// The index that a continuation names, and the stream that it belongs to. None for the number of a record.
pub(super) fn continued(number: &str) -> Option<(Option<usize>, usize)> {
    let mut parts = number.split('~').skip(1);
    let index = parts.next()?.parse().ok();
    Some((index, parts.next()?.parse().ok()?))
}
