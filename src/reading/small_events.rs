//! How the small events of a quiet shard keep up beside the large ones of a backlog (B10).
//!
//! **Events that have queued up make one page.** A shard gets one page in each turn. The service sends some ten events
//! a second, so with a page for each, a shard would fall behind whenever the turns come less often.
//!
//! **Small events have room of their own.** An event cannot be cut as a read can, so a few large ones fill the budget
//! for as long as the sink takes for one of them.

use std::mem;

use tokio::{
    select,
    time::{Duration, timeout},
};

use super::{feed::FanOutFeed, read_size::held_bytes};
use crate::{
    budget::{AdmissionPosition, Forecast, ReadGrant},
    kinesis::{FanOutEvent, PageRecords},
    state::context::SubscriptionContext,
};

/// The most bytes of a small event: about a fifth of a second of a shard at its write limit.
const MAX_SMALL_EVENT_BYTES: usize = 256 << 10;

/// The most bytes of a page of joined events.
const MAX_JOINED_PAGE_BYTES: usize = 2 << 20;

/// The time for taking the events that have arrived out of their connection.
const JOIN_TIMEOUT: Duration = Duration::from_millis(5);

/// Waits for room for an event of so many bytes, in place of the room that the reader holds.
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

/// Appends to a small event those that have queued up behind it, as far as its grant can grow. Returns their number.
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
