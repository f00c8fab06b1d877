//! The watchdog task, which detects stalls (L10). Twice a second it checks the unsettled records of every shard,
//! whether or not an adapter is waiting for them. [`assess`](crate::monitoring::status::stall::assess) decides what
//! action to take.
//!
//! - [`waits`] measures how long a shard's first unsettled records have made no progress.
//! - [`failed_records`] tracks which unsettled records have failed, and since when.
//! - [`rejections`] detects that nearly all records of a shard are given up.
//! - [`calls`] detects that a shard's calls have stopped completing.
//! - [`watch`] combines these four for one shard, and derives the inputs of the assessment.
//! - [`overloads`] tracks the records that an overloaded sink refuses.
//! - [`chunk_calls`] tracks the running calls for chunks.
//! - [`subscription_watch`] combines these two with the other subscription-wide state.
//! - [`lag_trend`] detects that the subscription keeps falling behind an overloaded sink.
//!
//! **The watchdog works by sampling, so it adds almost no cost to an ack.** Only failures and waits are reported to it.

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
    engine::state::{
        context::SubscriptionContext,
        lifecycle::CloseCause,
        shard::{Shard, Shards},
    },
    error::KinesisError,
    util::{mutex::lock, on_drop::OnDrop},
};

pub(crate) mod calls;
pub(crate) mod chunk_calls;
pub(crate) mod failed_records;
pub(crate) mod lag_trend;
pub(crate) mod overloads;
pub(crate) mod rejections;
pub(crate) mod subscription_watch;
pub(crate) mod waits;
pub(crate) mod watch;

/// Spawns the watchdog task, which runs until the subscription starts to close.
pub(crate) fn start(context: &Arc<SubscriptionContext>, shards: &Arc<Shards>) {
    let span = tracing::error_span!("watchdog", stream = %context.stream, consumer = %context.consumer);
    let (context, shards) = (Arc::clone(context), Arc::clone(shards));
    let watch = async move {
        // If this task panics, as on a failed assertion, fail the subscription instead of leaving it unwatched.
        let _guard = OnDrop(|| context.fail_if_running());
        let (mut chunk_calls, mut lag_trend) = (CallHangDetector::default(), LagTrend::default());
        while timeout(WATCHDOG_INTERVAL, context.lifecycle.wait_closing()).await.is_err() {
            check_shards(&context, &shards, &mut chunk_calls, &mut lag_trend);
        }
    };
    tokio::spawn(watch.instrument(span));
}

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
    if context.settings.retries.stop_after_rejections.is_some() {
        let runs = shards.iter().filter_map(|shard| Some((shard.serial, shard.rejection_run_length(now)?))).collect();
        *lock(&context.watchdog.rejection_runs) = runs;
    }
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

/// Updates the lag trend, and warns when the subscription starts to fall behind an overloaded sink (B13).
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

/// Ends the subscription with `error` because its shards have given up too many records with almost no success between
/// them. Running calls are drained, and the other records stay unsettled.
///
/// With a custom sink that stores positions, this only pauses delivery, and the watchdog closes the subscription once
/// the dead letters are written.
pub(crate) fn stop_after_rejections(context: &SubscriptionContext, error: KinesisError) {
    if !context.lifecycle.is_running() {
        return;
    }
    if context.settings.position_sink != PositionSink::User {
        return context.close_because(&CloseCause::Rejections(error));
    }
    // The user's sink may have stored a position after the given-up records, so their dead letters must be written
    // before the close. Until then, deliver nothing and keep a bounded read from ending.
    context.pauses.set(None, true);
    context.pipeline.pending_work.fetch_add(1, Ordering::Relaxed);
    lock(&context.watchdog.deferred_stop).get_or_insert(error);
}
