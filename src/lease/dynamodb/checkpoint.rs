//! Encodes a checkpoint as row attributes.
//!
//! If the KCL cannot express a checkpoint, the `checkpoint` attribute is set to `TRIM_HORIZON`, so that the KCL repeats
//! records instead of skipping any. One of this library's `openAt*` attributes then holds the exact checkpoint.

use aws_sdk_dynamodb::types::AttributeValue;

use super::{
    attribute::{
        CHECKPOINT, MAX_COUNT, OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP, OWNER_SWITCHES,
        PENDING_CHECKPOINT, SHARD_END, SUB_SEQUENCE, TRIM_HORIZON, number, text,
    },
    expression::Expression,
};
use crate::{error::service::StoreError, position::Checkpoint};

/// The attributes that hold checkpoints that the KCL cannot express. A row has at most one of them.
const OPEN_AT_ATTRIBUTES: [&str; 3] = [OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP];

/// Checks that `checkpoint` can be stored. Fails if its sequence number is not all digits, and so could be read back as
/// a KCL sentinel, or if its sub-sequence number is too large for the KCL.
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

/// Adds the attribute changes that store `checkpoint` to `write`. `None` stores the "no checkpoint" state.
///
/// As in the KCL, this also resets the count of owner switches and removes any pending checkpoint.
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

/// Returns whether `text` is a sequence number (all digits), as opposed to a KCL sentinel such as `TRIM_HORIZON`.
pub(super) fn is_sequence_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
