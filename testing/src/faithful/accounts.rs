//! Streams by their ARN, and streams of several accounts.
//!
//! The emulator has one account, and takes names only. Here a caller whose access key is a number of twelve digits
//! belongs to that account, and any other caller to [`OWN`]. A stream of another account than [`OWN`] has a name of its
//! own in the emulator. An ARN is refused where the service would refuse it, and missed where a call would go to the
//! wrong account without it.

use axum::http::{HeaderMap, header};
use ferrokinesis::shard_iterator::decode_shard_iterator;
use serde_json::Value;

use crate::op::Op;

/// The account of callers that name none.
const OWN: &str = "000000000000";

/// The region of every stream.
const REGION: &str = "us-east-1";

/// An error of the service: its type and its message.
pub(super) type Refusal = (&'static str, &'static str);

const NOT_HERE: Refusal = ("ResourceNotFoundException", "There is no stream with this ARN in this region.");
const NO_ARN: Refusal = ("InvalidArgumentException", "StreamARN cannot be given here.");
const NOT_YOURS: Refusal = ("AccessDeniedException", "The iterator is one of another account: StreamARN must name it.");

/// Who calls, by the access key of the signature.
pub(super) struct Caller(String);

impl Caller {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let signature = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let key =
            signature.split_once("Credential=").map_or("", |(_, rest)| rest.split('/').next().unwrap_or_default());
        Self(if is_account(key) { key } else { OWN }.to_owned())
    }

    /// Whether the stream with this name in the emulator is of the caller's account.
    pub(super) fn owns(&self, stream: &str) -> bool {
        account_of(stream) == self.0
    }
}

/// Whether the emulator takes the stream of this operation by its ARN only.
pub(super) fn takes_an_arn(operation: &str) -> bool {
    matches!(operation, "UpdateMaxRecordSize" | "UpdateStreamMode" | "UpdateStreamWarmThroughput")
}

/// The ARN of the stream with this name in the emulator.
pub(super) fn inner_arn(name: &str) -> String {
    format!("arn:aws:kinesis:{REGION}:{OWN}:stream/{name}")
}

/// Replaces the stream of a request by its name in the emulator. Returns whether the request changed.
///
/// # Errors
/// What the service answers if the ARN is wrong, missing or too much.
pub(super) fn resolve(op: Op, caller: &Caller, request_json: &mut Value) -> Result<bool, Refusal> {
    let Some(request) = request_json.as_object_mut() else { return Ok(false) };
    let given = request.remove("StreamARN");
    let has_arn = given.is_some();
    if has_arn && (op == Op::CreateStream || request.contains_key("NextToken")) {
        return Err(NO_ARN);
    }
    let arn = given.as_ref().map(|arn| parts(arn.as_str().unwrap_or_default()).ok_or(NOT_HERE)).transpose()?;
    if op == Op::GetRecords {
        let iterator = request.get("ShardIterator").and_then(Value::as_str).unwrap_or_default();
        return if may_read(iterator, arn, caller) { Ok(has_arn) } else { Err(NOT_YOURS) };
    }
    let named = request.get("StreamName").and_then(Value::as_str);
    let Some((account, name)) = arn.or_else(|| Some((&*caller.0, named?))) else { return Ok(false) };
    let inner = inner(account, name);
    let is_changed = named != Some(&*inner) || has_arn;
    request.insert("StreamName".to_owned(), inner.into());
    Ok(is_changed)
}

/// Whether `GetRecords` finds the stream of this iterator. The call takes no name: only an ARN leads it to another
/// account. An iterator that cannot be read is for the emulator to refuse.
fn may_read(iterator: &str, arn: Option<(&str, &str)>, caller: &Caller) -> bool {
    let Ok((_, stream, ..)) = decode_shard_iterator(iterator) else { return true };
    match arn {
        Some((account, name)) => stream == inner(account, name),
        None => account_of(&stream) == caller.0,
    }
}

/// Names a described stream as its account does.
pub(super) fn restore(summary: &mut Value) {
    let stream = summary["StreamName"].as_str().unwrap_or_default().to_owned();
    if let Some((account, name)) = stream.split_once('.').filter(|(account, _)| is_account(account)) {
        summary["StreamName"] = name.into();
        summary["StreamARN"] = format!("arn:aws:kinesis:{REGION}:{account}:stream/{name}").into();
    }
}

/// The name of a stream in the emulator.
fn inner(account: &str, name: &str) -> String {
    if account == OWN { name.to_owned() } else { format!("{account}.{name}") }
}

/// The account of a stream with this name in the emulator.
fn account_of(inner: &str) -> &str {
    inner.split_once('.').map(|(account, _)| account).filter(|account| is_account(account)).unwrap_or(OWN)
}

/// The account and the name in an ARN of this region.
fn parts(arn: &str) -> Option<(&str, &str)> {
    let parts: Vec<&str> = arn.split(':').collect();
    match parts[..] {
        ["arn", "aws", "kinesis", REGION, account, resource] if is_account(account) => {
            Some((account, resource.strip_prefix("stream/")?))
        }
        _ => None,
    }
}

fn is_account(text: &str) -> bool {
    text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_digit())
}
