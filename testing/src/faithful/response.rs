//! Corrects responses of the emulator.

use axum::{http::StatusCode, response::Response};
use ferrokinesis::{error::KinesisErrorResponse, shard_iterator::decode_shard_iterator, store::Store, types::Shard};
use serde_json::{Value, json};

use super::{
    accounts::{self, Caller},
    memory::{Memory, Millis},
    request::page_size,
};
use crate::wire::answer;

/// An error with which the service refuses a call.
pub(super) fn refusal(code: &str, message: &str) -> Response {
    answer(StatusCode::BAD_REQUEST, json!({ "__type": code, "message": message }).to_string())
}

/// The answer to a dry run that passed its checks.
pub(super) fn would_succeed() -> Response {
    refusal("DryRunOperationException", "The request would have succeeded.")
}

/// An error of the emulator's store.
pub(super) fn refused(error: &KinesisErrorResponse) -> Response {
    refusal(&error.body.error_type, error.body.message.as_deref().unwrap_or_default())
}

/// `PutRecord`, `PutRecords`: remembers when the records arrived. Failed entries have no sequence number.
pub(super) fn remember(memory: &mut Memory, request_json: &Value, answer: &Value, now: Millis) {
    let stream = request_json["StreamName"].as_str().unwrap_or_default();
    let entries = answer["Records"].as_array().map_or(std::slice::from_ref(answer), Vec::as_slice);
    for entry in entries {
        if let (Some(shard), Some(number)) = (entry["ShardId"].as_str(), entry["SequenceNumber"].as_str()) {
            memory.arrive(stream, shard, number, now);
        }
    }
}

/// `GetRecords`: sets arrival times in milliseconds, and how far the page is behind the tip.
pub(super) fn date(memory: &Memory, request_json: &Value, answer: &mut Value, now: Millis) {
    let iterator = request_json["ShardIterator"].as_str().unwrap_or_default();
    let Ok((_, stream, shard, _)) = decode_shard_iterator(iterator) else { return };
    let mut last = None;
    for record in answer["Records"].as_array_mut().into_iter().flatten() {
        let number = record["SequenceNumber"].as_str().unwrap_or_default();
        if let Some(at) = memory.arrived(&stream, &shard, number) {
            last = Some((number.to_owned(), at));
            record["ApproximateArrivalTimestamp"] = seconds(at);
        }
    }
    // The lag is the distance to the present. A read that has all the records it asked for looks no further, so it does
    // not know that its last record is the newest.
    let is_full = answer["Records"].as_array().is_some_and(|records| request_json["Limit"] == records.len());
    if let Some((number, at)) = last
        && (is_full || memory.newest(&stream, &shard) != Some(number.as_str()))
    {
        answer["MillisBehindLatest"] = now.saturating_sub(at).max(1).into();
    }
}

/// `GetRecords`: adds the children of the shard at its end.
pub(super) async fn name_children(store: &Store, request_json: &Value, answer: &mut Value) {
    let iterator = request_json["ShardIterator"].as_str().unwrap_or_default();
    let Ok((_, stream, shard, _)) = decode_shard_iterator(iterator) else { return };
    if answer["NextShardIterator"].is_null()
        && let Ok(stream) = store.get_stream(&stream).await
    {
        let of_this = |child: &&Shard| parents(child).any(|parent| parent == shard);
        let children: Vec<Value> = stream.shards.iter().filter(of_this).map(child).collect();
        answer["ChildShards"] = children.into();
    }
}

/// `ListShards`: puts the stream into the token, and removes closed shards if the caller asked for open ones only.
pub(super) fn relist(request_json: &Value, answer: &mut Value) {
    if let Some(last) = answer["NextToken"].as_str() {
        answer["NextToken"] = format!("{}:{last}", request_json["StreamName"].as_str().unwrap_or_default()).into();
    }
    if request_json["ShardFilter"]["Type"] == "AT_LATEST"
        && let Some(shards) = answer["Shards"].as_array_mut()
    {
        shards.retain(|shard| shard["SequenceNumberRange"]["EndingSequenceNumber"].is_null());
    }
}

/// Sets the creation time of a described stream, so that two streams of the same name differ, and its name.
pub(super) fn describe(memory: &Memory, description: &mut Value) {
    if let Some(at) = description["StreamName"].as_str().and_then(|stream| memory.created(stream)) {
        description["StreamCreationTimestamp"] = seconds(at);
    }
    accounts::restore(description);
}

/// `DescribeStream`: keeps the shards of the page that was asked for.
pub(super) fn page_of_shards(request_json: &Value, description: &mut Value) {
    let Some(shards) = description["Shards"].as_array_mut() else { return };
    shards.retain(|shard| shard["ShardId"].as_str() > request_json["ExclusiveStartShardId"].as_str());
    let has_more = shards.len() > page_size(request_json);
    shards.truncate(page_size(request_json));
    description["HasMoreShards"] = has_more.into();
}

/// `ListStreams`: leaves out the streams of other accounts, and adds the summaries and the token of the next page.
pub(super) async fn summarize(store: &Store, caller: &Caller, answer: &mut Value) {
    let names = answer["StreamNames"].as_array().cloned().unwrap_or_default();
    let mut summaries = Vec::new();
    for name in names.iter().filter_map(Value::as_str).filter(|name| caller.owns(name)) {
        if let Ok(stream) = store.get_stream(name).await {
            summaries.push(json!({
                "StreamName": name, "StreamARN": stream.stream_arn, "StreamStatus": stream.stream_status,
                "StreamModeDetails": stream.stream_mode_details,
                "StreamCreationTimestamp": stream.stream_creation_timestamp,
            }));
        }
    }
    summaries.iter_mut().for_each(accounts::restore);
    answer["StreamNames"] = summaries.iter().map(|summary| summary["StreamName"].clone()).collect();
    answer["StreamSummaries"] = summaries.into();
    if let Some(last) = names.last().filter(|_| answer["HasMoreStreams"] == true) {
        answer["NextToken"] = last.clone();
    }
}

fn parents(shard: &Shard) -> impl Iterator<Item = &str> {
    [&shard.parent_shard_id, &shard.adjacent_parent_shard_id].into_iter().filter_map(Option::as_deref)
}

fn child(shard: &Shard) -> Value {
    json!({
        "ShardId": shard.shard_id,
        "ParentShards": parents(shard).collect::<Vec<_>>(),
        "HashKeyRange": {
            "StartingHashKey": shard.hash_key_range.starting_hash_key,
            "EndingHashKey": shard.hash_key_range.ending_hash_key,
        },
    })
}

/// The wire format has seconds with a fraction.
fn seconds(at: Millis) -> Value {
    std::time::Duration::from_millis(at).as_secs_f64().into()
}
