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
const BYTES_PER_TURN: usize = 640 << 10;
const FEWEST_TURNS: usize = 32;

/// A turn ends after so many bytes or this time, if other shards wait. Its last batch is not full, so it spans several.
pub(crate) const TURN_BYTES: usize = 8 << 20;
const TURN_TIME: Duration = Duration::from_secs(10);

/// How long a turn may go without a read.
const EXPIRES_AFTER: Duration = Duration::from_secs(20);

/// The turns of one subscription. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct CatchUpTurns(Arc<Mutex<TurnState>>);

#[derive(Debug)]
struct TurnState {
    most: usize,
    /// When each turn was last used, by its number.
    held: BTreeMap<u64, Instant>,
    granted: u64,
    waiting: VecDeque<oneshot::Sender<CatchUpTurn>>,
}

impl CatchUpTurns {
    pub(crate) fn new(max_buffered_bytes: usize) -> Self {
        let most = (max_buffered_bytes / BYTES_PER_TURN).max(FEWEST_TURNS);
        Self(Arc::new(Mutex::new(TurnState { most, held: BTreeMap::new(), granted: 0, waiting: VecDeque::new() })))
    }

    /// Waits for a turn, first come, first served.
    ///
    /// # Cancel safety
    ///
    /// A dropped future leaves the queue, and gives back a turn that it got but did not return.
    pub(crate) async fn take(&self, is_sink_behind: bool) -> CatchUpTurn {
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
            state.held.retain(|_, used_at| now < *used_at + EXPIRES_AFTER);
            if is_sink_behind { 0 } else { state.most / 2 }
        });
    }

    /// Changes the state, and grants the turns that are free, or as many as `change` returns if those are more.
    fn update(&self, change: impl FnOnce(&mut TurnState) -> usize) {
        let mut state = lock(&self.0);
        let count = change(&mut state).max(state.most.saturating_sub(state.held.len()));
        let (now, mut granted) = (Instant::now(), Vec::new());
        while granted.len() < count
            && let Some(waiter) = state.waiting.pop_front()
        {
            if !waiter.is_closed() {
                state.granted += 1;
                let number = state.granted;
                state.held.insert(number, now);
                granted.push((waiter, number));
            }
        }
        // If a waiter has left meanwhile, its turn is dropped, which takes the lock.
        drop(state);
        for (waiter, number) in granted {
            drop(waiter.send(CatchUpTurn { turns: self.clone(), number, began: now, bytes: 0 }));
        }
    }
}

/// The turn of one shard. Dropping it lets the next shard in.
#[derive(Debug)]
pub(crate) struct CatchUpTurn {
    turns: CatchUpTurns,
    number: u64,
    began: Instant,
    /// The bytes that were read in this turn.
    pub(crate) bytes: usize,
}

impl CatchUpTurn {
    /// Whether the shard may make another read in this turn.
    pub(crate) fn continues(&self, is_sink_behind: bool, now: Instant) -> bool {
        let mut state = lock(&self.turns.0);
        let is_spent = self.bytes >= TURN_BYTES || now >= self.began + TURN_TIME;
        let is_wanted = state.held.len() > state.most || is_spent && !state.waiting.is_empty();
        let Some(used_at) = state.held.get_mut(&self.number) else { return false };
        *used_at = now;
        !(is_sink_behind && is_wanted)
    }
}

impl Drop for CatchUpTurn {
    fn drop(&mut self) {
        self.turns.update(|state| {
            state.held.remove(&self.number);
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
        (0..count).map_while(|_| unconstrained(turns.take(is_sink_behind)).now_or_never()).collect()
    }

    // B10
    #[tokio::test(start_paused = true)]
    async fn turns_are_limited_only_while_the_sink_is_behind() {
        assert_eq!(take_all(&CatchUpTurns::new(64 << 20), 1_000, true).len(), 102);
        let turns = CatchUpTurns::new(1);
        let mut held = take_all(&turns, 40, false);
        assert!(held.len() == 40 && held[0].continues(false, Instant::now()));
        held.retain(|turn| turn.continues(true, Instant::now()));
        assert_eq!(held.len(), FEWEST_TURNS);
    }

    // B10
    #[tokio::test(start_paused = true)]
    async fn a_turn_goes_to_the_next_shard_when_it_is_spent_or_expires() {
        let (turns, now) = (CatchUpTurns::new(1), Instant::now());
        let mut held = take_all(&turns, FEWEST_TURNS, true);
        held[0].bytes = TURN_BYTES;
        assert!(held[0].continues(true, now), "nobody waits");
        let [mut first, mut second] = [0; 2].map(|_| Box::pin(turns.take(true)));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let continues = [(0, now), (1, now), (1, now + TURN_TIME)].map(|(turn, at)| held[turn].continues(true, at));
        assert_eq!(continues, [false, true, false]);

        held.remove(0);
        let _first = first.now_or_never().unwrap();
        turns.recheck(true, now + EXPIRES_AFTER / 2);
        assert!((&mut second).now_or_never().is_none());
        turns.recheck(true, now + EXPIRES_AFTER);
        assert!(second.now_or_never().is_some() && !held[1].continues(true, now));
    }
}
