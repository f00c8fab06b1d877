//! The record that a checkpoint names, which the first read brings once more: pure.
//!
//! A checkpoint opens its shard AT the record that it names, because only the record itself shows whether it holds more
//! user records than the checkpoint covers.

use crate::{kinesis::PageRecords, position::Origin, wire::aggregate};

/// Removes the first of these records if the checkpoint that led to this origin covers all of it.
pub(crate) fn remove_settled(records: &mut PageRecords, origin: &Origin) {
    let settled = settled_user_records(records, origin);
    let user_records = || records.data(0).and_then(aggregate::contents).map_or(1, |contents| contents.user_records);
    if settled > 0 && user_records() <= settled {
        records.remove_first();
    }
}

/// How many user records of the first of these records the checkpoint covers that led to this origin.
pub(crate) fn settled_user_records(records: &PageRecords, origin: &Origin) -> u64 {
    match origin {
        Origin::At(from) if records.sequence_number(0) == Some(from.sequence_number().as_str()) => {
            from.sub_sequence_number()
        }
        _ => 0,
    }
}
