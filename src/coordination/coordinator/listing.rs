//! Listing the shards, looking up those that a listing lacks, and checking whether the stream is still the same.
//!
//! **A shard that ends during a listing triggers another listing,** because the one under way was requested before the
//! end. Two kinds of children need no listing: those that the last page of the parent named, and those whose other
//! parents ended earlier.
//!
//! **Checking the stream's creation time is done on request, not as a routine.** A refused position, a shard that is
//! not found and an expired iterator each request it. The next listing then calls DescribeStreamSummary as well; one
//! such call answers any number of failures in a row.

use std::sync::{Arc, Mutex};

use futures::{StreamExt, future::ready, stream};
use tokio::time::{Duration, Instant, timeout};

use super::MAX_CONCURRENT_CALLS;
use crate::{
    coordination::{planner::ListingResult, shard_list::LookupResult},
    error::{
        ErrorClass, KinesisError,
        chain::ErrorChain,
        service::{FailureKind, ServiceFailure},
        work::SubscriptionWork,
    },
    kinesis::listing_pages::{ListedAt, ListingPages},
    position::Origin,
    state::context::SubscriptionContext,
    types::id::ShardId,
    util::mutex::lock,
};

/// How long a pass waits for all its lookups. It opens no shard meanwhile, and `subscribe` waits only 5 s (L5).
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks Kinesis whether it has these shards. A shard has no result if its call fails transiently or takes too long, and
/// the next pass asks again.
pub(super) async fn look_up(context: &SubscriptionContext, shards: Vec<ShardId>) -> Vec<(ShardId, LookupResult)> {
    let look_up = |shard: ShardId| async move {
        let Err(failure) = context.service.get_shard_iterator(&context.stream, &shard, &Origin::Latest).await else {
            return Some((shard, LookupResult::Found));
        };
        tracing::debug!(%shard, error = %ErrorChain(&failure), "the lookup of an unlisted shard has failed");
        match failure.kind() {
            FailureKind::NotFound => Some((shard, LookupResult::NotFound)),
            FailureKind::Denied | FailureKind::Rejected => Some((shard, LookupResult::Refused)),
            _ => None,
        }
    };
    let lookups = stream::iter(shards).map(look_up).buffer_unordered(MAX_CONCURRENT_CALLS).filter_map(ready);
    lookups.take_until(timeout(LOOKUP_TIMEOUT, context.lifecycle.wait_closing())).collect().await
}

/// Lists the shards, and checks the stream's creation time first if a failed call requested that. Reports a failure.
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

/// When the stream was created. A failure of this call is not reported: the listing that follows reports it.
async fn fetch_creation_time(context: &SubscriptionContext) -> Option<i64> {
    let described = context.service.describe(&context.stream).await;
    if described.is_err() {
        context.wakeups.request_stream_check();
    }
    described.ok()?.created_at
}

async fn list_or_detect_deletion(
    context: &SubscriptionContext,
    sightings: &Sightings,
) -> Result<Vec<ListedAt>, KinesisError> {
    let failure = match list_all_pages(context, sightings).await {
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

/// The shards that the pages of a listing under way have shown, each with the time when its page came.
pub(super) type Sightings = Arc<Mutex<Vec<(ShardId, Instant)>>>;

/// All shards of the stream, page by page.
async fn list_all_pages(context: &SubscriptionContext, sightings: &Sightings) -> Result<Vec<ListedAt>, ServiceFailure> {
    let mut pages = ListingPages::default();
    loop {
        let page = context.service.list(pages.next_request(&context.stream)).await?;
        let now = Instant::now();
        context.service_clock.on_response(page.service_time);
        lock(sightings).extend(page.shards.iter().map(|shard| (shard.id.clone(), now)));
        if pages.add(page, now)? {
            return Ok(pages.listed);
        }
    }
}
