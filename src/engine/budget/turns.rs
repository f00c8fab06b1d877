//! Makes lagging shards take turns at catching up while the sink is the bottleneck (B10).
//!
//! **A thousand shards would split the memory into batches of only a few records,** although the sink writes only a few
//! shards at a time. So only about a hundred lagging shards read concurrently, and the records of the other shards stay
//! in Kinesis. While the sink keeps up, every shard gets a turn immediately.
//!
//! **A shard yields its turn only when it is ready to read again,** so it keeps the turn while its records wait for the
//! sink. A turn that stays unused for too long expires, because the shard's calls may be hanging.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use tokio::{
    sync::oneshot,
    time::{Duration, Instant},
};

use crate::util::mutex::lock;

/// One concurrent turn is allowed for every this many bytes of `max_buffered_bytes`. With smaller batches, the per-call
/// overhead would dominate.
const BUFFER_BYTES_PER_TURN: usize = 640 << 10;
const MIN_CONCURRENT_TURNS: usize = 32;

/// If other shards are waiting, a turn ends after this many bytes or after [`MAX_TURN_DURATION`]. The last batch of a
/// turn is not full, so a turn is long enough for several batches.
pub(crate) const MAX_TURN_BYTES: usize = 8 << 20;
const MAX_TURN_DURATION: Duration = Duration::from_secs(10);

/// A turn expires if it goes this long without a read.
const TURN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Hands out the catch-up turns of one subscription. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct CatchUpTurns(Arc<Mutex<TurnState>>);

#[derive(Debug)]
struct TurnState {
    max_turns: usize,
    /// The time at which each held turn was last used, by turn ID.
    held: BTreeMap<u64, Instant>,
    last_id: u64,
    waiting: VecDeque<oneshot::Sender<CatchUpTurn>>,
}

impl CatchUpTurns {
    pub(crate) fn new(max_buffered_bytes: usize) -> Self {
        let max_turns = (max_buffered_bytes / BUFFER_BYTES_PER_TURN).max(MIN_CONCURRENT_TURNS);
        Self(Arc::new(Mutex::new(TurnState { max_turns, held: BTreeMap::new(), last_id: 0, waiting: VecDeque::new() })))
    }

    /// Waits, in FIFO order, for a catch-up turn, which permits a lagging shard to read. Turns limit how many lagging
    /// shards read at the same time while the sink is the bottleneck. If the sink is not behind, the call grants a turn
    /// even if the maximum number of turns is already held.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future leaves the queue, and releases any turn that was granted but not yet returned.
    pub(crate) async fn acquire(&self, is_sink_behind: bool) -> CatchUpTurn {
        let (sender, turn) = oneshot::channel();
        self.update(|state| {
            state.waiting.push_back(sender);
            usize::from(!is_sink_behind)
        });
        turn.await.expect("the queue lives as long as this future, and drops no sender that is awaited")
    }

    /// Expires the catch-up turns (permits for lagging shards to read) that have gone unused for too long. If the sink
    /// is not behind, also grants turns beyond the maximum to waiting shards, up to half of `max_turns` per call. The
    /// watchdog calls this periodically.
    pub(crate) fn recheck(&self, is_sink_behind: bool, now: Instant) {
        self.update(|state| {
            state.held.retain(|_, used_at| now < *used_at + TURN_IDLE_TIMEOUT);
            if is_sink_behind { 0 } else { state.max_turns / 2 }
        });
    }

    /// Applies `change` to the state, then grants the free catch-up turns (permits to read) to waiting lagging shards.
    /// `change` returns the minimum number of turns to grant, even if fewer are free.
    fn update(&self, change: impl FnOnce(&mut TurnState) -> usize) {
        let mut state = lock(&self.0);
        let count = change(&mut state).max(state.max_turns.saturating_sub(state.held.len()));
        let (now, mut granted) = (Instant::now(), Vec::new());
        while granted.len() < count
            && let Some(waiter) = state.waiting.pop_front()
        {
            if !waiter.is_closed() {
                state.last_id += 1;
                let id = state.last_id;
                state.held.insert(id, now);
                granted.push((waiter, id));
            }
        }
        // Unlock before sending: if a waiter has been cancelled, its turn is dropped, which takes the lock.
        drop(state);
        for (waiter, id) in granted {
            drop(waiter.send(CatchUpTurn { turns: self.clone(), id, started_at: now, bytes: 0 }));
        }
    }
}

/// A lagging shard's permit to read. Dropping it frees the turn for the next waiting shard.
#[derive(Debug)]
pub(crate) struct CatchUpTurn {
    turns: CatchUpTurns,
    id: u64,
    started_at: Instant,
    /// The bytes read during this turn.
    pub(crate) bytes: usize,
}

impl CatchUpTurn {
    /// Marks the catch-up turn as used, and returns whether the lagging shard may make another read in it. If not, the
    /// shard must queue for a new turn.
    ///
    /// Returns `false` if the turn has expired. While the sink is behind, also returns `false` if more than `max_turns`
    /// are held, or if this turn has used up its bytes or time and other shards are waiting.
    pub(crate) fn try_continue(&self, is_sink_behind: bool, now: Instant) -> bool {
        let mut state = lock(&self.turns.0);
        let is_exhausted = self.bytes >= MAX_TURN_BYTES || now >= self.started_at + MAX_TURN_DURATION;
        let should_yield = state.held.len() > state.max_turns || is_exhausted && !state.waiting.is_empty();
        let Some(used_at) = state.held.get_mut(&self.id) else { return false };
        *used_at = now;
        !(is_sink_behind && should_yield)
    }
}

impl Drop for CatchUpTurn {
    /// Frees this catch-up turn, so that the next waiting lagging shard may read.
    fn drop(&mut self) {
        self.turns.update(|state| {
            state.held.remove(&self.id);
            0
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::task::coop::unconstrained;

    use super::*;

    fn take_all(turns: &CatchUpTurns, count: usize, is_sink_behind: bool) -> Vec<CatchUpTurn> {
        (0..count).map_while(|_| unconstrained(turns.acquire(is_sink_behind)).now_or_never()).collect()
    }

    // B10
    #[tokio::test(start_paused = true)]
    async fn turns_are_limited_only_while_the_sink_is_behind() {
        assert_eq!(take_all(&CatchUpTurns::new(64 << 20), 1_000, true).len(), 102);
        let turns = CatchUpTurns::new(1);
        let mut held = take_all(&turns, 40, false);
        assert!(held.len() == 40 && held[0].try_continue(false, Instant::now()));
        held.retain(|turn| turn.try_continue(true, Instant::now()));
        assert_eq!(held.len(), MIN_CONCURRENT_TURNS);
    }

    // B10
    #[tokio::test(start_paused = true)]
    async fn a_turn_goes_to_the_next_shard_when_it_is_spent_or_expires() {
        let (turns, now) = (CatchUpTurns::new(1), Instant::now());
        let mut held = take_all(&turns, MIN_CONCURRENT_TURNS, true);
        held[0].bytes = MAX_TURN_BYTES;
        assert!(held[0].try_continue(true, now), "nobody waits");
        let [mut first, mut second] = [0; 2].map(|_| Box::pin(turns.acquire(true)));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let continues =
            [(0, now), (1, now), (1, now + MAX_TURN_DURATION)].map(|(turn, at)| held[turn].try_continue(true, at));
        assert_eq!(continues, [false, true, false]);

        held.remove(0);
        let _first = first.now_or_never().unwrap();
        turns.recheck(true, now + TURN_IDLE_TIMEOUT / 2);
        assert!((&mut second).now_or_never().is_none());
        turns.recheck(true, now + TURN_IDLE_TIMEOUT);
        assert!(second.now_or_never().is_some() && !held[1].try_continue(true, now));
    }
}
