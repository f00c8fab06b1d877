//! Tracks one reader's catch-up turn among the lagging shards (B10).

use std::{pin::pin, sync::atomic::Ordering::Relaxed};

use futures::FutureExt;
use tokio::{task::coop::unconstrained, time::Instant};

use crate::{
    engine::{
        budget::{CatchUpTurn, Forecast, MAX_TURN_BYTES},
        state::shard::{Shard, ShardCounts},
    },
    util::on_drop::OnDrop,
};

/// A reader's current permission to read while its shard lags.
#[derive(Debug, Default)]
pub(super) enum CatchUpState {
    /// The reader holds no turn. This is also the initial state.
    #[default]
    NoTurn,
    /// The number of bytes read since the shard was last at its tip. A burst of up to `MAX_TURN_BYTES` needs no turn.
    Burst(usize),
    Turn(CatchUpTurn),
}

impl CatchUpState {
    /// Waits for a catch-up turn if the next read needs one. Turns limit how many lagging shards read at the same time
    /// while the sink is the bottleneck.
    ///
    /// Only a lagging shard waits, and only once its current turn or its burst has ended. The burst is the first
    /// `MAX_TURN_BYTES` after the shard was last at its tip.
    pub(super) async fn wait_for_turn(&mut self, forecast: Forecast, shard: &Shard) {
        let context = &shard.context;
        match (forecast, &*self) {
            (Forecast::AtTip { .. }, _) => *self = Self::Burst(0),
            (Forecast::Unknown | Forecast::Exactly(_), _) | (_, Self::Burst(..MAX_TURN_BYTES)) => {}
            (_, Self::Turn(turn)) if turn.try_continue(context.is_sink_behind(), Instant::now()) => {}
            (Forecast::Behind { .. }, _) => {
                *self = Self::NoTurn;
                let mut turn = pin!(unconstrained(context.catch_up_turns.acquire(context.is_sink_behind())));
                if let Some(turn) = turn.as_mut().now_or_never() {
                    *self = Self::Turn(turn);
                    return;
                }
                shard.update_counts(ShardCounts::clear_unanswered);
                shard.awaits_turn.store(true, Relaxed);
                let _guard = OnDrop(|| shard.awaits_turn.store(false, Relaxed));
                *self = Self::Turn(turn.await);
            }
        }
    }

    /// Counts a page of `bytes` against what a lagging shard may read before it has to queue again: its current
    /// catch-up turn, or the burst that is allowed without a turn after the shard leaves its tip.
    pub(super) fn record_bytes(&mut self, bytes: usize) {
        match self {
            Self::NoTurn => {}
            Self::Burst(read) | Self::Turn(CatchUpTurn { bytes: read, .. }) => *read = read.saturating_add(bytes),
        }
    }
}
