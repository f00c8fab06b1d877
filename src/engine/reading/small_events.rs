//! Keeps the small fan-out events of a quiet shard flowing while other shards receive the large events of a backlog
//! (B10).
//!
//! **Queued events are joined into one page.** A shard delivers one page per turn in the merged stream. The service
//! sends about ten events per second, so with one page per event, a shard would fall behind whenever its turns are less
//! frequent than that.
//!
//! **Small events have a separate budget.** Unlike a read, an event cannot be capped, so a few large events fill the
//! main budget for as long as the sink takes to process one of them.

use std::mem;

use tokio::{
    select,
    time::{Duration, timeout},
};

use super::{feed::FanOutFeed, read_size::held_bytes};
use crate::{
    client::kinesis::{FanOutEvent, PageRecords},
    engine::{
        budget::{AdmissionPosition, Forecast, ReadGrant},
        state::context::SubscriptionContext,
    },
};

/// The maximum size of a small event: about a fifth of a second of traffic at a shard's write limit.
const MAX_SMALL_EVENT_BYTES: usize = 256 << 10;

/// The maximum size of a page of joined events.
const MAX_JOINED_PAGE_BYTES: usize = 2 << 20;

/// The time allowed for taking already arrived events from the connection.
const JOIN_TIMEOUT: Duration = Duration::from_millis(5);

/// Waits for a grant of buffer capacity for a fan-out event of `bytes`. The new grant replaces `held_grant`.
///
/// The event queues in the main budget at `queue_position`. A small event also queues in the small-event budget, and
/// takes whichever grant comes first, so that the large events of other shards cannot starve a quiet shard.
pub(super) async fn admit(
    context: &SubscriptionContext,
    queue_position: AdmissionPosition,
    bytes: usize,
    held_grant: Option<ReadGrant>,
) -> ReadGrant {
    let forecast = Forecast::Exactly(bytes);
    let is_small = bytes <= MAX_SMALL_EVENT_BYTES.min(context.small_event_budget.limit());
    select! {
        biased;
        grant = context.budget.admit_at(queue_position, forecast, held_grant) => grant,
        grant = context.small_event_budget.admit(forecast), if is_small => grant,
    }
}

/// Appends the small events that are queued in `feed` to the small event `first`, as long as `grant` can grow to cover
/// them. Returns the number of events appended. A shard delivers only one page per turn, so with one page per event, it
/// could fall behind.
pub(super) async fn join_queued(first: &mut FanOutEvent, feed: &mut FanOutFeed, grant: &mut ReadGrant) -> usize {
    let mut bytes = held_bytes(&first.records);
    if bytes > MAX_SMALL_EVENT_BYTES || first.continuation.is_none() {
        return 0;
    }
    let mut reserve = |event_bytes: usize| {
        bytes = bytes.saturating_add(event_bytes);
        event_bytes <= MAX_SMALL_EVENT_BYTES && bytes <= MAX_JOINED_PAGE_BYTES && grant.try_grow(event_bytes)
    };
    let mut later = Vec::new();
    let take_all = async {
        while let Some(event) = feed.next_if(&mut reserve).await {
            first.continuation = event.continuation;
            first.millis_behind = event.millis_behind;
            later.push(event.records);
        }
    };
    _ = timeout(JOIN_TIMEOUT, take_all).await;
    let joined = later.len();
    if joined > 0 {
        later.insert(0, mem::take(&mut first.records));
        first.records = PageRecords::concat(&later).expect("small events are far from 4 GiB");
    }
    joined
}
