//! Reads one record again, so that it can be delivered as a probe (B3). An ack therefore has to keep no payload.

use std::sync::Arc;

use crate::{
    engine::state::{context::SubscriptionContext, page::first_user_record},
    error::chain::root_cause,
    position::Origin,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId, record::RetainedRecord},
};

/// The most calls of GetRecords for one record. Kinesis may return an empty page even at a record.
const MAX_READS: usize = 3;

/// Returns the user record `number` of `shard`, or the reason why it cannot be read. A failed call is not repeated,
/// because the next probe tries again.
pub(crate) async fn read_record(
    context: Arc<SubscriptionContext>,
    shard: ShardId,
    number: ExtendedSequenceNumber,
) -> Result<RetainedRecord, String> {
    let (service, stream) = (&context.service, &context.stream);
    let failed = |failure| format!("the record could not be read again: {}", root_cause(&failure));
    let origin = Origin::At(number.clone());
    let mut iterator = service.get_shard_iterator(stream, &shard, &origin).await.map_err(failed)?.iterator;
    for _ in 0..MAX_READS {
        let page = service.read(stream, &iterator, 1).await.map_err(failed)?;
        match (first_user_record(&page.records, &number), page.next_iterator) {
            (Some(record), _) => return Ok(record),
            (None, Some(next)) if page.records.is_empty() => iterator = next,
            (None, _) => break,
        }
    }
    Err("Kinesis does not have the record any more".to_owned())
}
