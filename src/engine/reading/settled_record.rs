//! Handles the record that a checkpoint names, which the first read returns again. The logic is pure.
//!
//! A shard is opened *at* the checkpoint's record rather than after it, because only the record itself shows whether it
//! contains more user records than the checkpoint covers.

use crate::{
    client::{kinesis::PageRecords, wire::aggregate},
    position::Origin,
};

/// Removes the first record if `origin` comes from a checkpoint that covers all of that record's user records. A shard
/// is opened at the checkpoint's record, so the first read returns that settled record again.
pub(crate) fn remove_settled(records: &mut PageRecords, origin: &Origin) {
    let settled = settled_user_records(records, origin);
    let user_records = || records.data(0).and_then(aggregate::contents).map_or(1, |contents| contents.user_records);
    if settled > 0 && user_records() <= settled {
        records.remove_first();
    }
}

/// Returns how many user records of the first record, which may be aggregated, are already covered by the checkpoint
/// from which `origin` comes, and so must not be delivered again. Returns 0 unless `origin` is at that record.
pub(crate) fn settled_user_records(records: &PageRecords, origin: &Origin) -> u64 {
    match origin {
        Origin::At(from) if records.sequence_number(0) == Some(from.sequence_number().as_str()) => {
            from.sub_sequence_number()
        }
        _ => 0,
    }
}
