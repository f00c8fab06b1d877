//! The writes on rows that this instance does not hold: requests for shards (E5), and ends and deletions (H6).

use futures::{StreamExt, stream};
use tokio::time::timeout;

use super::MAX_CONCURRENT_CALLS;
use crate::{
    error::{chain::ErrorChain, service::FailureKind, work::SubscriptionWork},
    lease::{Held, Lease, Take, Write},
    position::{Checkpoint, Origin},
    state::context::SubscriptionContext,
    util::truncate::truncate,
};

/// How often a request is made or taken back whose row changes meanwhile. Its owner writes once per renewal or
/// checkpoint.
const MAX_WRITE_ATTEMPTS: u32 = 5;

/// Requests these leases.
pub(super) async fn request_leases(context: &SubscriptionContext, rows: Vec<Lease>) {
    stream::iter(rows).for_each_concurrent(MAX_CONCURRENT_CALLS, |row| request_lease(context, row)).await;
}

/// Requests one lease, also if its owner renews it meanwhile.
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
    // The next pass requests it again if the fleet is still uneven.
    tracing::debug!(shard = %shard_id, "the row changed, so the shard was not requested");
}

/// Takes back what this instance asked for and did not get, because it closes. A shard that its owner releases from
/// now on is free for all at once.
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

async fn withdraw_request(context: &SubscriptionContext, mut row: Lease) {
    for _ in 0..MAX_WRITE_ATTEMPTS {
        match context.call_store_with_timeout("withdraw_ask", context.store.withdraw_ask(&row.key, row.seen())).await {
            // The owner wrote meanwhile.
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

/// Stores the end of each of these shards that Kinesis denies. One that only the listings lack must still be read.
/// After a failure, the next start reports the shard again.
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

/// Deletes these rows. The pass after the next listing tries again where that fails.
pub(super) async fn delete_rows(context: &SubscriptionContext, rows: Vec<Lease>) {
    let delete = |row: Lease| async move {
        if let Err(error) = context.call_store_with_timeout("delete", context.store.delete(&row.key, row.seen())).await
        {
            tracing::debug!(error = %ErrorChain(&error), "the row of a removed shard was not deleted");
        }
    };
    stream::iter(rows).for_each_concurrent(MAX_CONCURRENT_CALLS, delete).await;
}
