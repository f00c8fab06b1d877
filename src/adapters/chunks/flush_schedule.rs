//! Decides when to flush the open chunk early because a shard is waiting for its records (B16).
//!
//! The items of a chunk can be of any type, so it is unknown whether the chunk contains the waiting shard's records.
//! They may still be in an upstream lookup, or in a running write. Flushes are therefore repeated: at a fixed interval
//! while a shard drains, and with a backoff while a blocked shard makes no progress.

use std::mem;

use tokio::time::{Duration, Instant};

use crate::delivery::step::{ChunkFit, ShardWait, StepInput};

/// The maximum number of flushes within one `drain_timeout`. A single flush would miss the lookups that are still
/// running, and a flush for each lookup result would flood the sink with tiny writes.
const FLUSHES_PER_DRAIN: u32 = 20;

/// A chunk that receives no item for this long is considered to have stopped filling. A shard with a backlog is read
/// every 200 ms.
const IDLE_TIME: Duration = Duration::from_millis(250);

/// How long a blocked shard waits before a flush. Other shards may fill the chunk meanwhile, or earlier steps may
/// settle the records of the shard.
const MAX_FILL_TIME: Duration = Duration::from_secs(1);

/// The delay before flushing a chunk that seems too short to unblock a shard. For this long, the chunk must receive no
/// item and the shard must make no progress. The shard may be waiting for a slow lookup or write, and not for the
/// chunk.
const LONG_IDLE_TIME: Duration = Duration::from_secs(10);

/// The factor by which a blocked shard's wait grows with each chunk that failed to unblock it.
const BACKOFF_FACTOR: u32 = 4;

/// The timestamps that determine when the open chunk is flushed for a blocked shard.
#[derive(Clone, Copy, Debug)]
struct ChunkTimes {
    first_item_at: Instant,
    last_item_at: Instant,
    previous_chunk_at: Option<Instant>,
    /// Whether the previous chunk was also flushed for a blocked shard.
    follows_flush: bool,
}

impl ChunkTimes {
    /// Returns the earliest time at which any blocked shard could cause a flush.
    fn earliest_flush(self) -> Instant {
        (self.last_item_at + IDLE_TIME).min(self.first_item_at + MAX_FILL_TIME)
    }

    /// Returns when to flush the open chunk early for the blocked shard that `wait` describes. That shard cannot
    /// continue until its records are settled, and they may be in this chunk. If the chunk has enough items to unblock
    /// the shard, the flush comes soon. If it has too few, the shard is probably waiting for something else, so the
    /// flush needs a long idle time.
    fn flush_time_for(self, wait: ShardWait) -> Instant {
        let blocked_at = wait.since;
        let fill_deadline = self.first_item_at.max(blocked_at) + MAX_FILL_TIME;
        let flush_at = match wait.fit {
            // Flush as soon as the chunk is idle. Otherwise a small `max_in_flight` would limit the shard to one chunk
            // a second.
            ChunkFit::Enough if self.follows_flush => fill_deadline.min(self.last_item_at + IDLE_TIME),
            ChunkFit::Enough => fill_deadline,
            ChunkFit::TooFew => self.last_item_at.max(blocked_at) + LONG_IDLE_TIME,
        };
        let Some(previous) = self.previous_chunk_at.filter(|previous| *previous >= blocked_at) else { return flush_at };
        // The previous chunk did not unblock the shard, which may be stuck on a record that fails or hangs. Back off.
        let waited = (previous - blocked_at).max(MAX_FILL_TIME);
        flush_at.max(blocked_at + waited * BACKOFF_FACTOR)
    }
}

#[derive(Debug, Default)]
pub(super) struct FlushSchedule {
    previous_chunk_at: Option<Instant>,
    /// Whether the previous chunk was flushed for a blocked shard. `is_flushing` is the same for the open chunk.
    was_previous_flushed: bool,
    is_flushing: bool,
    /// The `drain_timeout`, if a shard was draining at the last check of the open chunk.
    drain_timeout: Option<Duration>,
    /// The earliest time of the next flush for a drain. Set if the previous chunk was taken during a drain.
    next_drain_flush: Option<Instant>,
    /// The length of the open chunk, and when that length was first seen. This avoids reading the clock for every item.
    last_growth: Option<(usize, Instant)>,
    /// When to scan the blocked shards next. A scan locks each of these shards, so it does not happen at every poll.
    next_scan: Option<Instant>,
    /// When the step's last call ended. That call may have kept the shards from filling the open chunk.
    call_ended_at: Option<Instant>,
}

impl FlushSchedule {
    /// Returns when to flush the open chunk for a draining shard, or `None` if no shard is draining. `drain_timeout` is
    /// that of the shard's subscription.
    pub(super) fn check_drain(&mut self, drain_timeout: Option<Duration>, now: Instant) -> Option<Instant> {
        self.drain_timeout = drain_timeout;
        drain_timeout.map(|_| self.next_drain_flush.unwrap_or(now))
    }

    /// Returns `now` if the open chunk, which has `len` items, has to be flushed for a blocked shard, or else the time
    /// of the next check. Returns `None` if no shard is blocked. A blocked shard cannot continue until its delivered
    /// records are settled, for example because it is at `max_in_flight`.
    pub(super) fn check_blocked(
        &mut self,
        len: usize,
        first_item_at: Instant,
        input: &StepInput,
        now: Instant,
    ) -> Option<Instant> {
        if !input.may_have_blocked_shards() {
            return None;
        }
        self.last_growth.take_if(|(earlier_len, _)| *earlier_len != len);
        let (_, last_item_at) = *self.last_growth.get_or_insert((len, now));
        let call_ended_at = self.call_ended_at.unwrap_or(first_item_at);
        let times = ChunkTimes {
            first_item_at: first_item_at.max(call_ended_at),
            last_item_at: last_item_at.max(call_ended_at),
            previous_chunk_at: self.previous_chunk_at,
            follows_flush: self.was_previous_flushed,
        };
        let scan_at = times.earliest_flush().max(self.next_scan.unwrap_or(now));
        if now < scan_at {
            return Some(scan_at);
        }
        if input.shard_waits(len, now).into_iter().any(|wait| times.flush_time_for(wait) <= now) {
            self.is_flushing = true;
            return Some(now);
        }
        self.next_scan = Some(now + IDLE_TIME);
        self.next_scan
    }

    /// Records that the step's call has ended, so that the shards which the call has unblocked get time to fill the
    /// open chunk.
    pub(super) fn on_call_ended(&mut self, now: Instant) {
        self.call_ended_at = Some(now);
    }

    /// Records that the open chunk was taken, for whatever reason, and schedules the next flush of an ongoing drain.
    pub(super) fn on_chunk_taken(&mut self, now: Instant) {
        self.previous_chunk_at = Some(now);
        self.was_previous_flushed = mem::take(&mut self.is_flushing);
        self.next_drain_flush = self.drain_timeout.take().map(|drain| now + drain / FLUSHES_PER_DRAIN);
        self.last_growth = None;
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ChunkFit::{Enough, TooFew},
        *,
    };

    // B16
    #[test]
    fn a_blocked_shard_waits_while_the_chunk_fills_and_longer_after_each_chunk_that_has_not_helped() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        // The fit, and whether the previous chunk was flushed. Then in milliseconds: the first item, the last item, the
        // previous chunk, the last progress, and the flush.
        let table = [
            (Enough, false, 0, 0, None, 0, 1_000),
            (Enough, false, 0, 5_900, None, 5_000, 6_000),
            (Enough, true, 5_000, 5_000, Some(0), 1, 5_250),
            (Enough, true, 5_000, 5_900, Some(0), 1, 6_000),
            (Enough, true, 0, 100, Some(0), 0, 4_000),
            (Enough, true, 16_100, 16_100, Some(16_000), 0, 64_000),
            (Enough, true, 30_000, 30_000, Some(1_000), 0, 30_250),
            (TooFew, false, 0, 3_000, None, 0, 13_000),
            (TooFew, true, 0, 0, Some(0), 3_000, 13_000),
        ];
        for row @ (fit, follows_flush, first, last, previous, blocked, expected) in table {
            let times = ChunkTimes {
                first_item_at: at(first),
                last_item_at: at(last),
                previous_chunk_at: previous.map(at),
                follows_flush,
            };
            let wait = ShardWait { since: at(blocked), fit };
            assert_eq!(times.flush_time_for(wait), at(expected), "{row:?}");
            assert!(times.earliest_flush() <= at(expected), "{row:?}");
        }
    }
}
