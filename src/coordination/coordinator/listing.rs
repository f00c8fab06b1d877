//! Listing the shards, and checking whether the stream is still the same.
//!
//! **A shard that ends during a listing triggers another listing,** because the one under way was requested before the
//! end. Two kinds of children need no listing: those that the last page of the parent named, and those whose other
//! parents ended earlier.
//!
//! **Checking the stream's creation time is done on request, not as a routine.** A refused position, a shard that is
//! not found and an expired iterator each request it. The next listing then calls DescribeStreamSummary as well; one
//! such call answers any number of failures in a row.

use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::{
    coordination::planner::ListingResult,
    error::{
        ErrorClass, KinesisError,
        service::{FailureKind, ServiceFailure},
        work::Work,
    },
    kinesis::listing_pages::{ListedAt, ListingPages},
    state::context::SubscriptionContext,
    types::id::ShardId,
    util::mutex::lock,
};

/// Lists the shards, and checks the stream's creation time first if a failed call requested that. Reports a failure.
pub(super) async fn list(context: Arc<SubscriptionContext>, sightings: Sightings, begun: Instant) -> ListingResult {
    let created = if context.wakeups.take_stream_check() { created(&context).await } else { None };
    let shards = shards(&context, &sightings).await;
    match &shards {
        Ok(_) => context.succeeded(Work::ListShards),
        Err(error) if error.class() == ErrorClass::Fatal => context.fail(error.clone()),
        Err(error) => {
            context.log_error("the shards could not be listed", error);
            context.report(None, error.clone());
        }
    }
    ListingResult { begun, created, shards: shards.ok() }
}

/// When the stream was created. A failure of this call is not reported: the listing that follows reports it.
async fn created(context: &SubscriptionContext) -> Option<i64> {
    let described = context.service.describe(&context.stream).await;
    if described.is_err() {
        context.wakeups.check_stream();
    }
    described.ok()?.created
}

async fn shards(context: &SubscriptionContext, sightings: &Sightings) -> Result<Vec<ListedAt>, KinesisError> {
    let failure = match list_all(context, sightings).await {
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
async fn list_all(context: &SubscriptionContext, sightings: &Sightings) -> Result<Vec<ListedAt>, ServiceFailure> {
    let mut pages = ListingPages::default();
    loop {
        let page = context.service.list(pages.next(&context.stream)).await?;
        let now = Instant::now();
        context.service_clock.saw(page.now);
        lock(sightings).extend(page.shards.iter().map(|shard| (shard.id.clone(), now)));
        if pages.add(page, now)? {
            return Ok(pages.listed);
        }
    }
}
