//! The one watchdog (L10). Twice a second it checks the unsettled records of every shard, whichever adapter waits for
//! them, or none. [`judge`](crate::status::stall::judge) decides what follows.
//!
//! - [`waits`]: how long the first unsettled records of a shard have made no progress,
//! - [`failed_records`]: which of them have failed, and since when,
//! - [`rejections`]: whether nearly all records of a shard are given up,
//! - [`calls`]: whether the calls for a shard still end,
//! - [`watch`]: these four for one shard, and the facts that they give,
//! - [`overloads`]: which records an overloaded sink refuses,
//! - [`recoveries`]: whether many records succeed only at a retry,
//! - [`chunk_calls`]: which calls for chunks are running,
//! - [`subscription_watch`]: these three, and what else holds for all shards,
//! - [`lag_trend`]: whether the subscription keeps falling behind an overloaded sink.
//!
//! **The watchdog samples, so an ack costs it next to nothing.** Only failures and waits are reported to it.

use std::sync::{Arc, atomic::Ordering};

use tokio::time::{Instant, timeout};
use tracing::Instrument;

use self::{
    calls::CallHangDetector,
    lag_trend::{LagSample, LagTrend},
    waits::OldestProgress,
};
use crate::{
    config::{
        position_sink::PositionSink,
        redelivery::NackReason,
        timing::{SILENCE_LIMIT, WATCHDOG_INTERVAL},
    },
    error::KinesisError,
    state::{
        context::{FailSubscriptionOnDrop, SubscriptionContext},
        lifecycle::CloseCause,
        shard::{Shard, Shards},
    },
    util::mutex::lock,
};

pub(crate) mod calls;
pub(crate) mod chunk_calls;
pub(crate) mod failed_records;
pub(crate) mod lag_trend;
pub(crate) mod overloads;
pub(crate) mod rejections;
pub(crate) mod retry_recoveries;
pub(crate) mod subscription_watch;
pub(crate) mod waits;
pub(crate) mod watch;

/// Starts the task of the watchdog. It ends when the subscription begins to close.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let span = tracing::error_span!("watchdog", stream = %context.stream, consumer = %context.consumer);
    let (context, shards) = (Arc::clone(context), Arc::clone(shards));
    let watch = async move {
        // A failed assertion must not leave the subscription running unwatched.
        let _guard = FailSubscriptionOnDrop(Arc::clone(&context));
        let (mut chunk_calls, mut lag_trend) = (CallHangDetector::default(), LagTrend::default());
        while timeout(WATCHDOG_INTERVAL, context.lifecycle.wait_closing()).await.is_err() {
            check_shards(&context, &shards, &mut chunk_calls, &mut lag_trend);
        }
    };
    tokio::spawn(watch.instrument(span));
}

/// Checks every shard.
fn check_shards(
    context: &SubscriptionContext,
    shards: &Shards,
    chunk_calls: &mut CallHangDetector,
    lag_trend: &mut LagTrend,
) {
    let (shards, now) = (shards.all(), Instant::now());
    let progress =
        shards.iter().map(|shard| shard.sample_progress(now)).fold(OldestProgress::default(), OldestProgress::merge);
    let is_delivery_blocked = shards.iter().any(|shard| shard.is_delivery_blocked(now));
    context.watchdog.is_delivery_blocked.store(is_delivery_blocked, Ordering::Relaxed);
    chunk_calls.sample(context.watchdog.chunk_calls.oldest_without_timeout(), now);
    context.watchdog.is_chunk_call_hanging.store(chunk_calls.is_single_call_hanging(now), Ordering::Relaxed);
    for shard in &shards {
        shard.check_for_stall(progress, now);
    }
    check_lag(context, &shards, lag_trend, now);
    context.catch_up_turns.recheck(context.is_sink_behind(), now);
    if let Some(waited) = context.budget.recheck(now).filter(|waited| *waited >= SILENCE_LIMIT) {
        context.warn_of_parked_pages(waited);
    }
    let stop =
        lock(&context.watchdog.deferred_stop).take_if(|_| !shards.iter().any(|shard| shard.has_given_up_records()));
    if let Some(error) = stop {
        context.close_because(&CloseCause::Rejections(error));
    }
}

/// Updates the trend of the lag, and warns when the subscription begins to fall behind an overloaded sink (B13).
fn check_lag(context: &SubscriptionContext, shards: &[Arc<Shard>], trend: &mut LagTrend, now: Instant) {
    let sample = shards.iter().map(|shard| shard.sample_lag(now)).fold(LagSample::default(), LagSample::merge);
    let has_refused = lock(&context.watchdog.overloads).has_any(now);
    trend.record(sample, has_refused, now);
    let was_falling_behind = context.watchdog.is_falling_behind.swap(trend.is_falling_behind(), Ordering::Relaxed);
    if trend.is_falling_behind() && !was_falling_behind {
        let error = lock(&context.watchdog.overloads).last_reason().map(NackReason::redacted);
        tracing::warn!(
            lag = ?trend.lag(), error,
            "the sink is overloaded, and the consumer keeps falling behind: the lag has grown for three minutes while \
             records were refused. Raise the limit of the sink, or send it less. If the sink refuses only stray \
             calls, allow more concurrent calls"
        );
    }
}

/// Ends the subscription because of a run of rejections. Running calls drain, and the other records stay unsettled.
pub(crate) fn stop_after_rejections(context: &SubscriptionContext, error: KinesisError) {
    if !context.lifecycle.is_running() {
        return;
    }
    if context.settings.position_sink != PositionSink::User {
        return context.close_because(&CloseCause::Rejections(error));
    }
    // A sink of the user's may have passed the records that were given up, so their dead letters come first. Until then
    // nothing is delivered, and a bounded read stays open.
    context.pauses.set(None, true);
    context.pipeline.pending_work.fetch_add(1, Ordering::Relaxed);
    lock(&context.watchdog.deferred_stop).get_or_insert(error);
}
