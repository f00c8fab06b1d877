//! The turn of one reader among the shards that lag (B10).

use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use futures::FutureExt;
use tokio::{task::coop::unconstrained, time::Instant};

use crate::{
    budget::{CatchUpTurn, Forecast, MAX_TURN_BYTES},
    state::shard::{Shard, ShardCounts},
};

/// What lets a reader read.
#[derive(Debug, Default)]
pub(super) enum CatchUpState {
    /// Nothing is known yet, or the reader has no turn.
    #[default]
    NoTurn,
    /// The shard was at its tip, and has had so many bytes since. A burst of up to one turn does not wait.
    Burst(usize),
    Turn(CatchUpTurn),
}

/// Shows that a reader waits, until it is dropped.
struct AwaitsTurnGuard<'a>(&'a AtomicBool);

impl Drop for AwaitsTurnGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Relaxed);
    }
}

impl CatchUpState {
    /// Waits until a read with this forecast may be made.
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
                let _guard = AwaitsTurnGuard(&shard.awaits_turn);
                *self = Self::Turn(turn.await);
            }
        }
    }

    /// Notes the bytes of a page.
    pub(super) fn record_bytes(&mut self, bytes: usize) {
        match self {
            Self::NoTurn => {}
            Self::Burst(read) | Self::Turn(CatchUpTurn { bytes: read, .. }) => *read = read.saturating_add(bytes),
        }
    }
}
