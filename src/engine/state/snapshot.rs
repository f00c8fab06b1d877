//! Builds the statistics snapshot that the user and the metrics exporters read.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    config::position_sink::PositionSink,
    engine::state::{
        context::SubscriptionContext,
        shard::{Shard, Shards},
    },
    error::work::SubscriptionWork,
    monitoring::status::stats::{LeaseCounts, OngoingFailure, SinkFailure, SubscriptionStats},
    types::record::system_time,
};

/// This briefly takes a few locks per shard.
pub(crate) fn snapshot(context: &SubscriptionContext, shards: &Shards) -> SubscriptionStats {
    let gauges = &context.gauges;
    let bytes_held = context.budget.held_bytes() + context.small_event_budget.held_bytes();
    let known = shards.all();
    let shards: Vec<_> = known.iter().map(|shard| shard.stats()).collect();
    let watermarks = known.iter().zip(&shards).filter_map(|(shard, stats)| {
        let (is_included, acked_until) = shard.acked_until();
        is_included.then(|| (stats.delivered_until, acked_until.and_then(system_time)))
    });
    let (delivered_until, acked_until) =
        watermarks.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1))).unwrap_or_default();
    let has_unsettled = shards.iter().any(|shard| shard.in_flight > 0);
    let breaker_failure = context.breaker.lock().sink_failure(has_unsettled, Instant::now());
    // Report the longest-lasting failure. The breaker's duration alone is not enough, because each success on another
    // shard resets it.
    let sink_failures = known.iter().filter_map(|shard| shard.sink_failure()).chain(breaker_failure);
    let outage = context.breaker.lock().outage();
    let intended = context.watchdog.intended_waits();
    let [archive_bytes, max_archive_bytes] = match &context.settings.position_sink {
        PositionSink::BuiltIn(sink) => {
            [&sink.memory.bytes, &sink.memory.bound].map(|bytes| bytes.load(Ordering::Relaxed))
        }
        PositionSink::None | PositionSink::User => [0; 2],
    };
    SubscriptionStats {
        stream: Arc::clone(&context.stream),
        consumer: Arc::clone(&context.consumer),
        owner: Arc::clone(&context.owner),
        state: context.lifecycle.state(),
        bytes_held,
        bytes_kept: gauges.page_bytes.load(Ordering::Relaxed).saturating_sub(bytes_held),
        archive_bytes,
        max_archive_bytes,
        busy_time: Duration::from_nanos(gauges.busy_nanos.load(Ordering::Relaxed)),
        saturated_time: gauges.saturation.total(),
        unowned: gauges.unowned_shards.load(Ordering::Relaxed),
        awaited: gauges.awaited_shards.load(Ordering::Relaxed),
        leases: LeaseCounts {
            taken: context.leases_taken(),
            handed_over: gauges.leases_handed_over.load(Ordering::Relaxed),
            lost: gauges.leases_lost.load(Ordering::Relaxed),
            given_up: gauges.leases_given_up.load(Ordering::Relaxed),
        },
        failing: failing_work(context, &known),
        errors: context.error_counts(),
        last_loss: context.last_loss(),
        delivered_until,
        acked_until,
        sink_failure: sink_failures.max_by_key(|failure| failure.lasted).map(|failure| SinkFailure {
            is_paused: outage.is_some(),
            outage,
            ..failure
        }),
        intended_wait: intended.batches + intended.folds,
        is_falling_behind: context.watchdog.is_falling_behind.load(Ordering::Relaxed),
        shards,
    }
}

/// Returns one ongoing failure for each kind of work that is failing.
///
/// The shards track their lease writes and sink failures themselves. This adds the most severe failed lease write and
/// the longest-lasting sink failure of any shard to the subscription's failures.
fn failing_work(context: &SubscriptionContext, shards: &[Arc<Shard>]) -> Vec<OngoingFailure> {
    let mut failing = context.ongoing_failures();
    let severity = |failure: &OngoingFailure| (failure.needs_person, failure.lasted);
    if let Some(shard_failure) = shards.iter().filter_map(|shard| shard.write_failure()).max_by_key(severity) {
        let is_write = |failure: &OngoingFailure| {
            matches!(failure.error.interrupted_work(), Some((SubscriptionWork::WriteLeases, _)))
        };
        match failing.iter().position(is_write) {
            Some(index) if severity(&shard_failure) > severity(&failing[index]) => failing[index] = shard_failure,
            Some(_) => {}
            None => failing.push(shard_failure),
        }
    }
    failing.extend(shards.iter().filter_map(|shard| shard.lasting_sink_failure()).max_by_key(|failure| failure.lasted));
    for failure in &mut failing {
        failure.needs_person &= !failure.may_still_clear(context.settings.patience);
    }
    failing
}
