//! The turns in which shards catch up while the sink is the limit (B10).
//!
//! **A thousand shards would divide the memory into batches of a few records,** although the sink writes only a few
//! shards at a time. So only about a hundred shards that lag read at once, and the records of the others stay in
//! Kinesis. While the sink keeps up, every shard gets a turn at once.
//!
//! **A shard gives its turn up only when it could read again,** so it keeps the turn while its records wait for the
//! sink. A turn that is not used for long expires, since the calls of its shard may hang.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
};

use tokio::{
    sync::oneshot,
    time::{Duration, Instant},
};

use crate::util::mutex::lock;

/// There is one turn for so many bytes of `max_buffered_bytes`. With a smaller batch, the cost of a call dominates.
const BUFFER_BYTES_PER_TURN: usize = 640 << 10;
const MIN_CONCURRENT_TURNS: usize = 32;

/// A turn ends after so many bytes or this time, if other shards wait. Its last batch is not full, so it spans several.
pub(crate) const MAX_TURN_BYTES: usize = 8 << 20;
const MAX_TURN_DURATION: Duration = Duration::from_secs(10);

/// How long a turn may go without a read.
const TURN_IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The turns of one subscription. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CatchUpTurns(Arc<Mutex<TurnState>>);

#[derive(Debug)]
struct TurnState {
    max_turns: usize,
    /// When each turn was last used, by its number.
    held: BTreeMap<u64, Instant>,
    last_id: u64,
    waiting: VecDeque<oneshot::Sender<CatchUpTurn>>,
}

impl CatchUpTurns {
    pub(crate) fn new(max_buffered_bytes: usize) -> Self {
        let max_turns = (max_buffered_bytes / BUFFER_BYTES_PER_TURN).max(MIN_CONCURRENT_TURNS);
        Self(Arc::new(Mutex::new(TurnState { max_turns, held: BTreeMap::new(), last_id: 0, waiting: VecDeque::new() })))
    }

    /// Waits for a turn, first come, first served.
    ///
    /// # Cancel safety
    ///
    /// A dropped future leaves the queue, and gives back a turn that it got but did not return.
    pub(crate) async fn acquire(&self, is_sink_behind: bool) -> CatchUpTurn {
        let (sender, turn) = oneshot::channel();
        self.update(|state| {
            state.waiting.push_back(sender);
            usize::from(!is_sink_behind)
        });
        turn.await.expect("the queue lives as long as this future, and drops no sender that is awaited")
    }

    /// Ends the turns that have expired. While the sink keeps up, this lets more shards in, a part at a time.
    pub(crate) fn recheck(&self, is_sink_behind: bool, now: Instant) {
        self.update(|state| {
            state.held.retain(|_, used_at| now < *used_at + TURN_IDLE_TIMEOUT);
            if is_sink_behind { 0 } else { state.max_turns / 2 }
        });
    }

    /// Changes the state, and grants the turns that are free, or as many as `change` returns if those are more.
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
        // If a waiter has left meanwhile, its turn is dropped, which takes the lock.
        drop(state);
        for (waiter, id) in granted {
            drop(waiter.send(CatchUpTurn { turns: self.clone(), id, started_at: now, bytes: 0 }));
        }
    }
}

/// The turn of one shard. Dropping it lets the next shard in.
#[derive(Debug)]
pub(crate) struct CatchUpTurn {
    turns: CatchUpTurns,
    id: u64,
    started_at: Instant,
    /// The bytes that were read in this turn.
    pub(crate) bytes: usize,
}

impl CatchUpTurn {
    /// Whether the shard may make another read in this turn.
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
