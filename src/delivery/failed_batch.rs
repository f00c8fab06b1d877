//! Reports the failure of a whole batch, so that neither the log nor the health status blames a particular record
//! (L10).

use foldhash::HashSet;

use crate::{
    config::redelivery::NackReason,
    delivery::{delivered_record::FailureScope, record::Delivery},
    engine::state::{
        progress::assignment::Assignment,
        watchdog::failed_records::{AttemptFailure, FailedBatch},
    },
};

/// Logs a single failure for deliveries that are all about to be nacked for the same reason, and suppresses the log
/// lines of the individual nacks. Does nothing, and returns `false`, if the deliveries belong to a single record.
pub(crate) fn report_batch_nack<T>(deliveries: &mut [Delivery<T>], reason: &NackReason) -> bool {
    if !has_several_records(deliveries) {
        return false;
    }
    log_failed_range(deliveries, reason);
    for delivery in deliveries {
        delivery.acker.delivered.failure_scope = FailureScope::Batch;
    }
    true
}

/// Reports a failed call to the log and the watchdog when the batch is being halved. The deliveries are not nacked,
/// because each half gets another call.
pub(crate) fn report_batch_halving<T>(deliveries: &[Delivery<T>], reason: &NackReason) {
    let Some(first) = deliveries.first() else { return };
    let is_in_batch = has_several_records(deliveries);
    if is_in_batch {
        log_failed_range(deliveries, reason);
    }
    let failure =
        AttemptFailure { part: first.acker.delivered.part_id(), is_in_batch, ..AttemptFailure::without_delay(reason) };
    first.handle().state.on_attempt_failed(first.handle().record_id, &failure, false);
}

/// Returns `true` if the deliveries belong to more than one record. The parts of a record count as one record.
fn has_several_records<T>(deliveries: &[Delivery<T>]) -> bool {
    deliveries.windows(2).any(|pair| pair[0].handle().key() != pair[1].handle().key())
}

/// Logs a failed batch with its range of sequence numbers. If the batch spans several shards, the range is taken from
/// the first shard that this instance still holds.
fn log_failed_range<T>(deliveries: &[Delivery<T>], reason: &NackReason) {
    // The watchdog logs its own advice for a nack without a reason.
    if !matches!(reason, NackReason::Because(_)) {
        return;
    }
    let handles = deliveries.iter().map(Delivery::handle);
    let Some(shard) = handles.clone().find(|shard| shard.assignment() != Assignment::Revoked) else { return };
    let same_shard = deliveries.iter().filter(|delivery| delivery.handle().shares_generation(shard));
    let first = same_shard.clone().min_by_key(|delivery| delivery.handle().record_id);
    let last = same_shard.max_by_key(|delivery| delivery.handle().record_id);
    let Some((first, last)) = first.zip(last) else { return };
    let shards: HashSet<usize> = handles.map(|shard| shard.key().shard).collect();
    let batch = FailedBatch {
        shards: shards.len(),
        records: deliveries.len(),
        first: first.sequence_number(),
        last: last.sequence_number(),
    };
    shard.state.log_batch_failure(batch, reason);
}
