//! Writes to lease rows that this instance does not hold: hand-over requests (E5), and the shard ends and row deletions
//! for removed shards (H6).

use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::MAX_CONCURRENT_CALLS;
use crate::{
    engine::state::context::SubscriptionContext,
    error::{chain::ErrorChain, service::FailureKind, work::SubscriptionWork},
    lease::{Held, Lease, Take, Write},
    position::{Checkpoint, Origin},
    util::truncate::truncate,
};

/// The maximum number of attempts to make or withdraw a request while the row keeps changing. The owner changes the row
/// with every renewal or checkpoint.
const MAX_WRITE_ATTEMPTS: u32 = 5;

/// Requests a hand-over of the lease in each of `rows`, concurrently.
pub(super) async fn request_leases(context: &SubscriptionContext, rows: Vec<Lease>) {
    stream::iter(rows).for_each_concurrent(MAX_CONCURRENT_CALLS, |row| request_lease(context, row)).await;
}

/// Asks the current owner to hand its shard over to this instance, by writing a request into `row`. Retries if the
/// owner only renewed the lease in the meantime. Failures are only logged.
async fn request_lease(context: &SubscriptionContext, mut row: Lease) {
    let shard_id = row.key.shard.clone();
    for _ in 0..MAX_WRITE_ATTEMPTS {
        match context.call_store_with_timeout("ask", context.store.ask(&row.key, row.seen(), &context.owner)).await {
            Ok(Write::Applied(())) => {
                context.on_work_succeeded(SubscriptionWork::WriteLeases);
                let owner = row.owner.as_deref().map(truncate);
                return tracing::info!(shard = %shard_id, owner = owner.as_deref(), "requested the shard");
            }
            Ok(Write::Refused(Some(newer)))
                if newer.epoch == row.epoch
                    && newer.owner == row.owner
                    && newer.wanted_by.is_none()
                    && !newer.is_ended() =>
            {
                row = newer;
            }
            Ok(Write::Refused(_)) => break,
            Err(error) => {
                return tracing::debug!(
                    shard = %shard_id, error = %ErrorChain(&error), "the request for the shard failed"
                );
            }
        }
    }
    // The next pass requests the shard again if the fleet is still unbalanced.
    tracing::debug!(shard = %shard_id, "the row changed, so the shard was not requested");
}

/// Withdraws all pending hand-over requests of this instance when it closes. A shard that its owner releases afterwards
/// is then immediately free for any instance, instead of being reserved for this instance.
pub(super) async fn withdraw_all(context: &SubscriptionContext) {
    let rows = match context
        .call_store_with_timeout("read_leases", context.store.read_leases(&context.consumer, &context.stream))
        .await
    {
        Ok(leases) => leases.rows,
        Err(error) => {
            return tracing::debug!(error = %ErrorChain(&error), "the requests for shards were not taken back");
        }
    };
    let requested = rows.into_iter().filter(|row| row.wanted_by.as_ref() == Some(&context.owner));
    stream::iter(requested).for_each_concurrent(MAX_CONCURRENT_CALLS, |row| withdraw_request(context, row)).await;
}

/// Removes this instance's hand-over request from `row` when the subscription closes, and retries while the row changes
/// but still holds the request. Failures are only logged.
async fn withdraw_request(context: &SubscriptionContext, mut row: Lease) {
    for _ in 0..MAX_WRITE_ATTEMPTS {
        match context.call_store_with_timeout("withdraw_ask", context.store.withdraw_ask(&row.key, row.seen())).await {
            // The owner wrote to the row in the meantime, so retry with the newer row.
            Ok(Write::Refused(Some(newer))) if newer.wanted_by == row.wanted_by => row = newer,
            Ok(Write::Applied(()) | Write::Refused(_)) => return,
            Err(error) => {
                let shard_id = &row.key.shard;
                return tracing::debug!(
                    shard = %shard_id, error = %ErrorChain(&error), "the request for the shard was not taken back"
                );
            }
        }
    }
}

/// Stores `SHARD_END` in each of `rows` whose shard Kinesis reports as not found (H6). These shards expired before they
/// were read to their end, and the stored end keeps later starts from reporting the same loss again.
///
/// A shard that is merely missing from the listings must still be read, so each shard is looked up first. Failures are
/// ignored: the next start then reports the lost shard again.
pub(super) async fn store_shard_ends(context: &SubscriptionContext, rows: Vec<Lease>) {
    let end = |row: Lease| async move {
        let lookup = context.service.get_shard_iterator(&context.stream, &row.key.shard, &Origin::Latest);
        let take = Take::new(row.key.clone(), &*context.owner).with_seen(Some(row.seen()));
        let take = take.with_parents(row.parents).with_stream_created(row.stream_created);
        if let Ok(Err(failure)) = timeout(context.settings.renew_interval, lookup).await
            && failure.kind() == FailureKind::NotFound
            && let Ok(Write::Applied(taken)) = context.call_store_with_timeout("take", context.store.take(&take)).await
        {
            let held = Held::new(taken.key, take.owner, taken.epoch);
            _ = context
                .call_store_with_timeout("checkpoint", context.store.checkpoint(&held, &Checkpoint::ShardEnd))
                .await;
            _ = context.call_store_with_timeout("release", context.store.release(&held)).await;
        }
    };
    stream::iter(rows).for_each_concurrent(MAX_CONCURRENT_CALLS, end).await;
}

/// Deletes the obsolete lease `rows` of removed shards or of an older stream, concurrently. A failed deletion is
/// retried by the planner pass that follows the next listing.
pub(super) async fn delete_rows(context: &SubscriptionContext, rows: Vec<Lease>) {
    let delete = |row: Lease| async move {
        if let Err(error) = context.call_store_with_timeout("delete", context.store.delete(&row.key, row.seen())).await
        {
            tracing::debug!(error = %ErrorChain(&error), "the row of a removed shard was not deleted");
        }
    };
    stream::iter(rows).for_each_concurrent(MAX_CONCURRENT_CALLS, delete).await;
}
