//! `SubscribeToShard` as the service does it, made of the emulator's `GetShardIterator` and `GetRecords`.
//!
//! The emulator's own one ignores the starting position, accepts any number of subscribers, and never says that a shard
//! has ended.

use std::{
    collections::HashMap,
    convert::Infallible,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{
    body::{Body, Bytes},
    http::{StatusCode, header, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};
use futures::stream;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant, sleep};

use super::{
    Faithful,
    response::{refusal, would_succeed},
};
use crate::{
    events::Frames,
    op::Op,
    wire::{EVENT_STREAM, WireRequest},
};

/// How often a subscription looks for records, and how often an idle one sends an event.
const LOOK: Duration = Duration::from_millis(5);
const HEARTBEAT: Duration = Duration::from_secs(5);

/// The times of subscriptions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubscriptionTimes {
    /// How long a consumer cannot subscribe to a shard again.
    pub(crate) least: Duration,
    /// After how long a subscription ends.
    pub(crate) most: Duration,
}

/// The last subscription of each consumer and shard: its number, and when it began.
#[derive(Clone, Debug, Default)]
pub(super) struct Subscriptions(Arc<Mutex<HashMap<Key, (u64, Instant)>>>);

/// The ARN of a consumer, and a shard.
type Key = (String, String);

impl Subscriptions {
    /// The number of a new subscription, which ends the one before. None if that one is too young.
    fn begin(&self, key: &Key, least: Duration) -> Option<u64> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let number = match all.get(key) {
            Some((_, began)) if began.elapsed() < least => return None,
            Some((number, _)) => number + 1,
            None => 0,
        };
        all.insert(key.clone(), (number, Instant::now()));
        Some(number)
    }

    fn is_current(&self, key: &Key, number: u64) -> bool {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.get(key).is_some_and(|(current, _)| *current == number)
    }
}

/// A live subscription.
struct Subscription {
    faithful: Faithful,
    next: Next,
    head: Parts,
    frames: Frames,
    key: Key,
    number: u64,
    began: Instant,
    last_event: Instant,
    /// None once it is over.
    iterator: Option<String>,
    continuation: String,
}

impl Faithful {
    /// Answers `SubscribeToShard`. The emulator checks the request.
    pub(super) async fn subscribe(&self, asked: WireRequest, next: Next) -> Result<Response, StatusCode> {
        let request_json = asked.json();
        let text = |name: &str| request_json[name].as_str().unwrap_or_default().to_owned();
        let key = (text("ConsumerARN"), text("ShardId"));
        let head = asked.head().clone();
        let checked = next.clone().run(asked.into_request()).await;
        if !checked.status().is_success() {
            return Ok(checked);
        }
        if request_json["DryRun"] == true {
            return Ok(would_succeed());
        }
        let stream = key.0.split('/').nth(1).unwrap_or_default().to_owned();
        let place = self.place(&stream, &key.1, &request_json["StartingPosition"]);
        let start = self.start_of(&stream, &key.1).await;
        let placed = self.call(Op::GetShardIterator, &head, &next, &place).await?;
        let Some(iterator) = placed["ShardIterator"].as_str().map(ToOwned::to_owned) else {
            return Ok(refusal("InvalidArgumentException", "The starting position is not valid."));
        };
        let Some(number) = self.subscriptions.begin(&key, self.times.least) else {
            return Ok(refusal("ResourceInUseException", "Another subscription of the consumer reads the shard."));
        };
        // A record with this number was before the start, or there is none.
        let continuation =
            place["StartingSequenceNumber"].as_str().filter(|_| is_after(&place)).map_or(start, Into::into);
        let (now, frames) = (Instant::now(), Frames::answering(&head));
        let subscription = Subscription {
            faithful: self.clone(),
            next,
            head,
            frames,
            key,
            number,
            began: now,
            last_event: now,
            iterator: Some(iterator),
            continuation,
        };
        let first = stream::iter([Ok::<_, Infallible>(frames.event("initial-response", &json!({})))]);
        let events = futures::StreamExt::chain(first, stream::unfold(subscription, Subscription::next));
        let content = [(header::CONTENT_TYPE, EVENT_STREAM)];
        Ok((StatusCode::OK, content, Body::from_stream(events)).into_response())
    }

    /// The request for the iterator of a starting position.
    fn place(&self, stream: &str, shard: &str, position: &Value) -> Value {
        let mut place = json!({ "StreamName": stream, "ShardId": shard, "ShardIteratorType": position["Type"] });
        if position["Type"] == "LATEST" {
            // By number, so that the continuation is exact before the first record.
            place["ShardIteratorType"] = "TRIM_HORIZON".into();
            if let Some(newest) = self.memory().newest(stream, shard) {
                place["ShardIteratorType"] = "AFTER_SEQUENCE_NUMBER".into();
                place["StartingSequenceNumber"] = newest.into();
            }
        }
        for (from, to) in [("SequenceNumber", "StartingSequenceNumber"), ("Timestamp", "Timestamp")] {
            if !position[from].is_null() {
                place[to] = position[from].clone();
            }
        }
        // A time becomes a number, too.
        self.better("GetShardIterator", &place).unwrap_or(place)
    }

    /// The number at which a shard starts. No record has it.
    async fn start_of(&self, stream: &str, shard: &str) -> String {
        let Ok(stream) = self.store.get_stream(stream).await else { return String::new() };
        let shard = stream.shards.iter().find(|listed| listed.shard_id == shard);
        shard.map(|shard| shard.sequence_number_range.starting_sequence_number.clone()).unwrap_or_default()
    }

    /// Makes another call with the head of this request. Null if the emulator refuses it.
    async fn call(&self, op: Op, head: &Parts, next: &Next, body: &Value) -> Result<Value, StatusCode> {
        let asked = WireRequest::instead(op, head, body);
        let answered = Box::pin(self.corrected(asked, body.clone(), next.clone())).await?;
        Ok(if answered.succeeded() { answered.json() } else { Value::Null })
    }
}

fn is_after(place: &Value) -> bool {
    place["ShardIteratorType"] == "AFTER_SEQUENCE_NUMBER"
}

impl Subscription {
    /// The next frame.
    async fn next(mut self) -> Option<(Result<Bytes, Infallible>, Self)> {
        loop {
            let iterator = self.iterator.take().filter(|_| self.began.elapsed() < self.faithful.times.most)?;
            if !self.faithful.subscriptions.is_current(&self.key, self.number) {
                return Some((Ok(self.frames.exception("ResourceInUseException", "Another one took over.")), self));
            }
            let consumer = self.faithful.store.get_consumer(&self.key.0).await;
            let request = json!({ "ShardIterator": iterator, "Limit": 1_000 });
            let page = self.faithful.call(Op::GetRecords, &self.head, &self.next, &request).await.unwrap_or_default();
            if consumer.is_none() || page.is_null() {
                return Some((Ok(self.frames.exception("ResourceNotFoundException", "It is gone.")), self));
            }
            self.iterator = page["NextShardIterator"].as_str().map(ToOwned::to_owned);
            let last = page["Records"].as_array().and_then(|records| records.last());
            if last.is_none() && self.iterator.is_some() && self.last_event.elapsed() < HEARTBEAT {
                sleep(LOOK).await;
                continue;
            }
            if let Some(number) = last.and_then(|record| record["SequenceNumber"].as_str()) {
                number.clone_into(&mut self.continuation);
            }
            self.last_event = Instant::now();
            return Some((Ok(self.event(&page)), self));
        }
    }

    /// The last event of a shard has the children and no continuation.
    fn event(&self, page: &Value) -> Bytes {
        let mut event = json!({ "Records": page["Records"], "MillisBehindLatest": page["MillisBehindLatest"] });
        match self.iterator {
            Some(_) => event["ContinuationSequenceNumber"] = self.continuation.as_str().into(),
            None => event["ChildShards"] = page["ChildShards"].clone(),
        }
        self.frames.event("SubscribeToShardEvent", &event)
    }
}
