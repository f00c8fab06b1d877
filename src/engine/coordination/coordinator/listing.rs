//! Lists the shards, looks up shards that are missing from a listing, and checks whether the stream was recreated.
//!
//! **The end of a shard triggers a listing only if a child is unknown,** so that neither an earlier listing nor the
//! shard's last page has named it. A listing in flight is then repeated, because it was requested before the end.
//!
//! **The stream's creation time is checked on request, not routinely.** A refused position, a shard that is not found
//! and an expired iterator each request the check. The next listing then also calls DescribeStreamSummary, and that
//! single call covers any number of consecutive failures.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, future::ready, stream};
use tokio::time::{Duration, Instant, timeout};

use super::MAX_CONCURRENT_CALLS;
use crate::{
    client::kinesis::{
        ListedPage,
        listing_pages::{ListedAt, list_all_pages},
    },
    engine::{
        coordination::{planner::ListingResult, shard_list::LookupResult},
        state::context::SubscriptionContext,
    },
    error::{ErrorClass, KinesisError, chain::ErrorChain, service::FailureKind, work::SubscriptionWork},
    position::Origin,
    types::id::ShardId,
    util::mutex::lock,
};

/// How long a pass waits for all its lookups. The pass opens no shard in the meantime, and `subscribe` waits only 5 s
/// (L5).
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks whether each of `shards` exists in Kinesis, by requesting an iterator for it. The planner requests this for
/// shards that are missing from the last listing, to tell an expired shard from an incomplete listing.
///
/// A shard is omitted from the result if its call fails transiently or times out, and the next planner pass looks it up
/// again.
pub(super) async fn look_up(context: &SubscriptionContext, shards: Vec<ShardId>) -> Vec<(ShardId, LookupResult)> {
    let look_up = |shard: ShardId| async move {
        let Err(failure) = context.service.get_shard_iterator(&context.stream, &shard, &Origin::Latest).await else {
            return Some((shard, LookupResult::Found));
        };
        tracing::debug!(%shard, error = %ErrorChain(&failure), "the lookup of an unlisted shard has failed");
        match failure.kind() {
            _ if failure.has_unknown_credentials() => None,
            FailureKind::NotFound => Some((shard, LookupResult::NotFound)),
            FailureKind::Denied | FailureKind::Rejected | FailureKind::InvalidPosition => {
                Some((shard, LookupResult::Inconclusive))
            }
            _ => None,
        }
    };
    let lookups = stream::iter(shards).map(look_up).buffer_unordered(MAX_CONCURRENT_CALLS).filter_map(ready);
    let deadline = timeout(LOOKUP_TIMEOUT, context.lifecycle.wait_closing());
    let results: BTreeMap<ShardId, LookupResult> = lookups.take_until(deadline).collect().await;
    results.into_iter().collect()
}

/// Lists the shards for the planner, and reports the error if the listing fails. If a stream check was requested, first
/// fetches the stream's creation time, from which the planner detects that the stream was deleted and recreated.
pub(super) async fn list(
    context: Arc<SubscriptionContext>,
    sightings: Sightings,
    started_at: Instant,
) -> ListingResult {
    let created = if context.wakeups.take_stream_check() { fetch_creation_time(&context).await } else { None };
    let shards = list_or_detect_deletion(&context, &sightings).await;
    match &shards {
        Ok(_) => context.on_work_succeeded(SubscriptionWork::ListShards),
        Err(error) if error.class() == ErrorClass::Fatal => context.fail(error.clone()),
        Err(error) => {
            context.log_error("the shards could not be listed", error);
            context.report(None, error.clone());
        }
    }
    ListingResult { started_at, created, shards: shards.ok() }
}

/// Returns the stream's creation time in Unix milliseconds, or `None` if it is unavailable. The planner compares it
/// with the known time to detect a recreated stream.
///
/// If the call fails, the check is requested again. The error is not reported here, because the listing that follows
/// reports it.
async fn fetch_creation_time(context: &SubscriptionContext) -> Option<i64> {
    let summary = context.service.describe(&context.stream).await;
    if summary.is_err() {
        context.wakeups.request_stream_check();
    }
    summary.ok()?.created_at
}

async fn list_or_detect_deletion(
    context: &SubscriptionContext,
    sightings: &Sightings,
) -> Result<Vec<ListedAt>, KinesisError> {
    // The sightings tell the planner that a page's shards still exist before a slow listing is complete.
    let on_page = |page: &ListedPage, now| {
        context.service_clock.on_response(page.service_time);
        lock(sightings).extend(page.shards.iter().map(|shard| (shard.id.clone(), now)));
    };
    let failure = match list_all_pages(&*context.service, &context.stream, on_page).await {
        Ok(listed) => return Ok(listed),
        Err(failure) => failure,
    };
    let stream = Arc::clone(&context.stream);
    // If the stream itself was deleted, the subscription ends (X1).
    if failure.kind() == FailureKind::NotFound
        && let Err(source) = context.service.describe(&stream).await
        && source.kind() == FailureKind::NotFound
    {
        return Err(KinesisError::StreamGone { stream, source });
    }
    Err(KinesisError::List { stream, source: failure })
}

/// The shards seen so far by the listing in flight, each with the time when its page arrived.
pub(super) type Sightings = Arc<Mutex<Vec<(ShardId, Instant)>>>;
