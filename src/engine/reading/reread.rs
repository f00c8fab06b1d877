//! Reads one record again, so that it can be delivered as a probe (A18). An ack therefore has to keep no payload.

use std::sync::Arc;

use tokio::time::{Duration, Instant, sleep};

use crate::{
    engine::state::{context::SubscriptionContext, page::first_user_record},
    error::{
        chain::root_cause,
        service::{FailureKind, ServiceFailure},
    },
    position::Origin,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId, record::RetainedRecord},
};

/// The most calls of GetRecords for one record. Kinesis may return an empty page even at a record.
const MAX_READS: usize = 3;

/// How long a throttled call is repeated. The shard's reader has just started, and one large read of it can use up the
/// shard's quota for five seconds.
const THROTTLE_PATIENCE: Duration = Duration::from_secs(30);
const THROTTLE_BACKOFF: Duration = Duration::from_millis(500);

/// Returns the user record `number` of `shard`, or the reason why it cannot be read.
pub(crate) async fn read_record(
    context: Arc<SubscriptionContext>,
    shard: ShardId,
    number: ExtendedSequenceNumber,
) -> Result<RetainedRecord, String> {
    let (service, stream) = (&context.service, &context.stream);
    let failed = |failure| format!("the record could not be read again: {}", root_cause(&failure));
    let origin = Origin::At(number.clone());
    let mut iterator =
        outlast_throttle(|| service.get_shard_iterator(stream, &shard, &origin)).await.map_err(failed)?.iterator;
    for _ in 0..MAX_READS {
        let page = outlast_throttle(|| service.read(stream, &iterator, 1)).await.map_err(failed)?;
        match (first_user_record(&page.records, &number), page.next_iterator) {
            (Some(record), _) => return Ok(record),
            (None, Some(next)) if page.records.is_empty() => iterator = next,
            (None, _) => break,
        }
    }
    Err("Kinesis does not have the record any more".to_owned())
}

async fn outlast_throttle<T, Fut>(call: impl Fn() -> Fut) -> Result<T, ServiceFailure>
where
    Fut: Future<Output = Result<T, ServiceFailure>>,
{
    let deadline = Instant::now() + THROTTLE_PATIENCE;
    loop {
        match call().await {
            Err(failure) if failure.kind() == FailureKind::Throttled && Instant::now() < deadline => {}
            result => return result,
        }
        sleep(THROTTLE_BACKOFF).await;
    }
}
