//! Shares the single call of `process_chunks` between new chunks and the rows that have failed (B17). The logic is
//! pure: callers pass the time in.
//!
//! **The turns are measured in time, not in calls.** A call that hangs takes a thousand times as long as one that
//! succeeds, so alternating calls would leave new chunks next to nothing.

use tokio::time::{Duration, Instant};

use crate::config::timing::CHUNK_TURN;

/// Decides whether a new chunk or the failed rows get the next call.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Until when new chunks go first. The chunk that passes this time still does.
    new_chunks_until: Option<Instant>,
    rest: Option<Rest>,
    /// The number of new chunks whose first call has failed slowly since the last success.
    slow_failures: u32,
}

/// The time after a slow failure in which failed rows get no call, even if no new chunk is ready. The upstream steps
/// were held back during that failure, and need time to bring the backlog.
#[derive(Clone, Copy, Debug)]
struct Rest {
    until: Instant,
    /// When a call last ended. The rest ends once no new chunk has come for a turn's length.
    idle_since: Instant,
}

impl Turns {
    /// Returns whether a turn of failed rows that began at `since` must end before its next call.
    pub(super) fn is_over(since: Instant, now: Instant) -> bool {
        now >= since + CHUNK_TURN
    }

    /// Records the end of a turn of failed rows that began at `since`, and gives new chunks as much time. `failure` is
    /// the duration of the turn's last call, if that has failed.
    pub(super) fn on_turn_ended(&mut self, since: Instant, failure: Option<Duration>, now: Instant) {
        self.new_chunks_until = Some(now + (now - since));
        self.rest = failure.filter(|took| *took > CHUNK_TURN).map(|took| Rest { until: now + took, idle_since: now });
    }

    /// Records that a new chunk is finished, and has needed no more than its own turn.
    pub(super) fn on_new_chunk_ended(&mut self, now: Instant) {
        self.new_chunks_until.take_if(|until| *until <= now);
        if let Some(rest) = &mut self.rest {
            rest.idle_since = now;
        }
    }

    /// Records that the first call for a new chunk has failed after this time.
    pub(super) fn on_new_chunk_failed(&mut self, took: Duration) {
        self.slow_failures += u32::from(took > CHUNK_TURN);
    }

    pub(super) fn on_success(&mut self) {
        self.slow_failures = 0;
    }

    /// Returns whether two new chunks in a row have failed slowly. The cause is then probably not a row, but their size
    /// or an outage.
    pub(super) fn do_new_chunks_stall(&self) -> bool {
        self.slow_failures >= 2
    }

    /// Returns whether a new chunk that is ready goes before failed rows that are due.
    pub(super) fn prefers_new_chunk(&self) -> bool {
        self.new_chunks_until.is_some()
    }

    /// Returns when failed rows may have a call, given that their own wait ends at `due_at`.
    pub(super) fn after_rest(&self, due_at: Instant) -> Instant {
        self.rest.map_or(due_at, |rest| due_at.max(rest.until.min(rest.idle_since + CHUNK_TURN)))
    }

    /// Lets failed rows go on at once, because the step is about to end or to lose a shard.
    pub(super) fn end_rest(&mut self) {
        self.rest = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B17
    #[test]
    fn new_chunks_stall_once_two_have_failed_slowly() {
        // A new chunk fails slowly (s) or quickly (q), or a call succeeds (o).
        for (events, stalls) in [("s", false), ("ss", true), ("qqq", false), ("sso", false), ("sos", false)] {
            let mut turns = Turns::default();
            for event in events.chars() {
                match event {
                    's' => turns.on_new_chunk_failed(Duration::from_secs(30)),
                    'q' => turns.on_new_chunk_failed(Duration::from_millis(40)),
                    _ => turns.on_success(),
                }
            }
            assert_eq!(turns.do_new_chunks_stall(), stalls, "{events}");
        }
    }

    // B17
    #[test]
    fn new_chunks_get_as_much_time_as_the_failed_rows_have_taken() {
        // In seconds: the turn and its failed last call, and when the last new chunk ended after the turn. Then whether
        // new chunks still go first, and when the failed rows may go on.
        let table = [
            (0, None, None, true, 0),
            (0, None, Some(0), false, 0),
            (2, None, Some(1), true, 0),
            (2, Some(1), Some(2), false, 0),
            (30, Some(30), None, true, 1),
            (30, Some(30), Some(10), true, 11),
            (31, Some(30), Some(30), true, 30),
            (30, Some(30), Some(31), false, 30),
        ];
        for row @ (turn, failure, chunk_ended, prefers_new_chunk, due) in table {
            let (mut turns, since) = (Turns::default(), Instant::now());
            let end = since + Duration::from_secs(turn);
            turns.on_turn_ended(since, failure.map(Duration::from_secs), end);
            if let Some(after) = chunk_ended {
                turns.on_new_chunk_ended(end + Duration::from_secs(after));
            }
            assert_eq!(turns.prefers_new_chunk(), prefers_new_chunk, "{row:?}");
            assert_eq!(turns.after_rest(end) - end, Duration::from_secs(due), "{row:?}");
        }
    }
}
