//! A checkpoint as attributes. For a checkpoint that the KCL cannot express, the row says `TRIM_HORIZON`, so the KCL
//! reads records again rather than skips any. An attribute of this library holds the exact checkpoint.

use aws_sdk_dynamodb::types::AttributeValue;

use super::{
    attribute::{
        CHECKPOINT, MAX_COUNT, OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP, OWNER_SWITCHES,
        PENDING_CHECKPOINT, SHARD_END, SUB_SEQUENCE, TRIM_HORIZON, number, text,
    },
    expression::Expression,
};
use crate::{error::service::StoreError, position::Checkpoint};

/// The attributes of this library for a checkpoint. A row has at most one.
const OPEN_AT_ATTRIBUTES: [&str; 3] = [OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP];

/// Refuses a sequence number that could be mistaken for a word of the KCL when it is read, and a sub-sequence number
/// that the KCL cannot read.
pub(super) fn validate(checkpoint: &Checkpoint) -> Result<(), StoreError> {
    let (number, sub) = match checkpoint {
        Checkpoint::At(number) => (number, 0),
        Checkpoint::After(settled) => (settled.sequence_number(), settled.sub_sequence_number()),
        Checkpoint::Since(_) | Checkpoint::ShardEnd => return Ok(()),
    };
    let problem = match (is_sequence_number(number.as_str()), sub <= MAX_COUNT) {
        (true, true) => return Ok(()),
        (false, _) => "a sequence number is digits",
        (_, false) => "a sub-sequence number is below 2^63 - 1",
    };
    Err(StoreError::new(format!("the checkpoint {checkpoint} cannot be stored: {problem}")))
}

/// Writes a checkpoint, or the fact that there is none.
pub(super) fn set_attributes(write: Expression, checkpoint: Option<&Checkpoint>) -> Expression {
    let (kcl_checkpoint, open_at) = match checkpoint {
        None => (TRIM_HORIZON, Some((OPEN_AT_INITIAL, AttributeValue::Bool(true)))),
        Some(Checkpoint::Since(millis)) => (TRIM_HORIZON, Some((OPEN_AT_TIMESTAMP, number(millis)))),
        Some(Checkpoint::At(at)) => (TRIM_HORIZON, Some((OPEN_AT_SEQUENCE, text(at.as_str())))),
        Some(Checkpoint::After(settled)) => (settled.sequence_number().as_str(), None),
        Some(Checkpoint::ShardEnd) => (SHARD_END, None),
    };
    let sub_sequence =
        if let Some(Checkpoint::After(settled)) = checkpoint { settled.sub_sequence_number() } else { 0 };
    let others =
        OPEN_AT_ATTRIBUTES.into_iter().filter(|name| open_at.as_ref().is_none_or(|(open_at, _)| open_at != name));
    let write = write
        .set(CHECKPOINT, text(kcl_checkpoint))
        .set(SUB_SEQUENCE, number(sub_sequence))
        .set(OWNER_SWITCHES, number(0))
        .remove(others)
        .remove(PENDING_CHECKPOINT);
    match open_at {
        Some((name, value)) => write.set(name, value),
        None => write,
    }
}

/// Whether a checkpoint of the KCL is a sequence number and not one of its words.
pub(super) fn is_sequence_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
