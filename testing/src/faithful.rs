//! Corrects the emulator where it differs from the service. Only this layer edits calls without a rule of the test.
//!
//! | operation | the emulator | here |
//! |---|---|---|
//! | `CreateStream` | needs a number of shards, and ignores the mode | an on-demand stream has four shards, and refuses a number |
//! | `DescribeStream` | ignores `Limit` and `ExclusiveStartShardId` | pages of up to 100 shards |
//! | `DescribeStream`, `DescribeStreamSummary` | the creation time is a whole second, two seconds early | in the millisecond of `CreateStream` |
//! | `GetRecords` | `ApproximateArrivalTimestamp` in whole seconds | in milliseconds |
//! | | `MillisBehindLatest` is 0 before the tip, and on a full page | the age of the last record, at least 1 |
//! | | no `ChildShards` at the end of a shard | the shards that name it as a parent |
//! | `GetShardIterator` | `AT_TIMESTAMP` by the second; past the newest record, the whole shard | by the millisecond; no old record |
//! | `ListShards` | rejects `NextToken` | continues where the previous page ended |
//! | | `AT_LATEST` lists closed shards | open ones only |
//! | `ListStreams` | names only, 10 by default | the caller's streams, with summaries and tokens; 100 by default and at most |
//! | `UpdateShardCount` | the new shards have no parents | splits and merges: see `scaling` |
//! | all with `DryRun` | ignores it | checks the request, and has no effect |
//! | all with `StreamARN` | most reject it | finds the stream of any account, and checks where the ARN may be: see `accounts` |
//! | `SubscribeToShard` | ignores the starting position, has no takeover, and shards never end | as in the service: see `subscription` |
//!
//! The documentation of the crate lists the differences that remain.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::{
    extract::{Request, State},
    http::StatusCode,
    middleware::Next,
    response::{IntoResponse, Response},
};
use ferrokinesis::{
    store::Store,
    types::{StreamMode, StreamStatus},
    util::current_time_ms,
};
use serde_json::{Value, json};

mod accounts;
mod memory;
mod request;
mod response;
mod scaling;
mod subscription;

pub(crate) use self::subscription::SubscriptionTimes;
use self::{accounts::Caller, memory::Memory, subscription::Subscriptions};
use crate::{
    op::Op,
    wire::{self, WireRequest, WireResponse},
};

/// The shards of a new on-demand stream.
const ON_DEMAND_SHARDS: u32 = 4;

/// The name of no stream.
const NO_STREAM: &str = "kinesis-stream-testing.no-such-stream";

/// The data behind the corrections: the emulator's store, and the times that the emulator does not keep.
#[derive(Clone)]
pub(crate) struct Faithful {
    store: Store,
    memory: Arc<Mutex<Memory>>,
    shards_per_page: u64,
    subscriptions: Subscriptions,
    times: SubscriptionTimes,
}

pub(crate) async fn layer(State(faithful): State<Faithful>, request: Request, next: Next) -> Response {
    faithful.through(request, next).await.unwrap_or_else(IntoResponse::into_response)
}

impl Faithful {
    pub(crate) fn new(store: Store, shards_per_page: u64, times: SubscriptionTimes) -> Self {
        Self { store, memory: Arc::default(), shards_per_page, subscriptions: Subscriptions::default(), times }
    }

    async fn through(&self, request: Request, next: Next) -> Result<Response, StatusCode> {
        let mut asked = WireRequest::read(request).await?;
        if asked.op == Op::SubscribeToShard {
            return self.subscribe(asked, next).await;
        }
        if asked.operation().contains("Consumer") {
            return Ok(next.run(asked.into_request()).await);
        }
        let mut request_json = asked.json();
        match accounts::resolve(asked.op, &Caller::of(&asked.head().headers), &mut request_json) {
            Ok(true) => asked.rewrite(&request_json),
            Ok(false) => {}
            Err((code, message)) => return Ok(response::refusal(code, message)),
        }
        if let Some(name) = request_json["StreamName"].as_str().filter(|_| accounts::takes_an_arn(asked.operation())) {
            asked.rewrite(&request::with(&request_json, "StreamARN", accounts::inner_arn(name)));
        }
        let is_sized = request_json["ShardCount"].is_number();
        if asked.operation() == "CreateStream" && is_sized && request::is_on_demand(&request_json) {
            return Ok(response::refusal("InvalidArgumentException", "An on-demand stream takes no ShardCount."));
        }
        let is_dry_run = request_json["DryRun"] == true;
        let is_dry_put = is_dry_run && matches!(asked.op, Op::PutRecord | Op::PutRecords);
        if is_dry_put || asked.operation() == "UpdateShardCount" {
            return self.in_place_of_the_emulator(asked, &request_json, next).await;
        }
        let answer = self.corrected(asked, request_json, next).await?;
        Ok(if is_dry_run && answer.succeeded() { response::would_succeed() } else { answer.into_response() })
    }

    /// Answers a dry run of a put, or `UpdateShardCount`. The emulator checks the request before it looks for the
    /// stream, so it gets the request with the name of no stream, unless the name itself is invalid.
    async fn in_place_of_the_emulator(
        &self,
        mut asked: WireRequest,
        request_json: &Value,
        next: Next,
    ) -> Result<Response, StatusCode> {
        let (op, name) = (asked.op, request_json["StreamName"].as_str().unwrap_or_default());
        let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
        if (1..=128).contains(&name.len()) && name.chars().all(is_allowed) {
            asked.rewrite(&request::with(request_json, "StreamName", NO_STREAM));
        }
        let checked = WireResponse::read(next.run(asked.into_request()).await).await?;
        if checked.json()["__type"] != "ResourceNotFoundException" {
            return Ok(checked.into_response());
        }
        let answered = if op == Op::Other {
            let target = request_json["TargetShardCount"].as_u64().and_then(|target| target.try_into().ok());
            let target = target.unwrap_or(1).max(1);
            scaling::begin(&self.store, name, target).await.map(|current| {
                let mut update = json!({
                    "StreamName": name, "StreamARN": accounts::inner_arn(name),
                    "CurrentShardCount": current, "TargetShardCount": target,
                });
                accounts::restore(&mut update);
                wire::answer(StatusCode::OK, update.to_string())
            })
        } else {
            self.store.get_stream(name).await.map(|stream| match stream.stream_status {
                StreamStatus::Active | StreamStatus::Updating => response::would_succeed(),
                _ => response::refusal("ResourceNotFoundException", "The stream takes no records now."),
            })
        };
        Ok(answered.unwrap_or_else(|error| response::refused(&error)))
    }

    async fn corrected(
        &self,
        mut asked: WireRequest,
        mut request_json: Value,
        next: Next,
    ) -> Result<WireResponse, StatusCode> {
        let (operation, caller) = (asked.operation().to_owned(), Caller::of(&asked.head().headers));
        if let Some(better) = self.better(&operation, &request_json) {
            asked.rewrite(&better);
            request_json = better;
        }
        let mut answer = WireResponse::read(next.run(asked.into_request()).await).await?;
        if answer.succeeded() {
            self.correct(&operation, &caller, &request_json, &mut answer).await;
        }
        Ok(answer)
    }

    /// The request to send to the emulator instead, if it needs another one.
    fn better(&self, operation: &str, request_json: &Value) -> Option<Value> {
        match operation {
            "CreateStream" if request::is_on_demand(request_json) => {
                let sized = request::with(request_json, "ShardCount", ON_DEMAND_SHARDS);
                Some(request::with(&sized, "StreamModeDetails", json!({ "StreamMode": "ON_DEMAND" })))
            }
            "GetShardIterator" => request::place_by_number(request_json, &self.memory(), current_time_ms()),
            "ListShards" => Some(request::list_from_token(request_json, self.shards_per_page)),
            "ListStreams" => {
                let limited = request::with(request_json, "Limit", request::page_size(request_json));
                let token = request_json["NextToken"].as_str();
                Some(token.map(|token| request::with(&limited, "ExclusiveStartStreamName", token)).unwrap_or(limited))
            }
            _ => None,
        }
    }

    async fn correct(&self, operation: &str, caller: &Caller, request_json: &Value, answer: &mut WireResponse) {
        let now = current_time_ms();
        let mut body = answer.json();
        match operation {
            "CreateStream" => return self.created(request_json, now).await,
            "PutRecord" | "PutRecords" => return response::remember(&mut self.memory(), request_json, &body, now),
            "DescribeStream" => {
                response::describe(&self.memory(), &mut body["StreamDescription"]);
                response::page_of_shards(request_json, &mut body["StreamDescription"]);
            }
            "DescribeStreamSummary" => response::describe(&self.memory(), &mut body["StreamDescriptionSummary"]),
            "ListShards" => response::relist(request_json, &mut body),
            "ListStreams" => response::summarize(&self.store, caller, &mut body).await,
            "GetRecords" => {
                response::date(&self.memory(), request_json, &mut body, now);
                response::name_children(&self.store, request_json, &mut body).await;
            }
            _ => return,
        }
        answer.rewrite(&body);
    }

    /// Notes the time and the mode of a new stream.
    async fn created(&self, request_json: &Value, now: u64) {
        let name = request_json["StreamName"].as_str().unwrap_or_default();
        self.memory().create(name, now);
        if request::is_on_demand(request_json) {
            let updated = self.store.update_stream(name, |stream| {
                stream.stream_mode_details.stream_mode = StreamMode::OnDemand;
                Ok(())
            });
            // The stream may be gone.
            drop(updated.await);
        }
    }

    /// A panic leaves no half-done change here, so poison does not matter.
    fn memory(&self) -> MutexGuard<'_, Memory> {
        self.memory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
