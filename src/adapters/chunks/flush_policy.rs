//! Decides which waiting shards may flush the open chunk early (B16). The logic is pure.
//!
//! A program on `KinesisStream::new` may rely on a chunk being full or having waited for its timeout, for example to
//! stay within a limit on calls, to space its retries, or to name a file after the minute. So its chunks are flushed
//! only where waiting fails: a hand-over would repeat records, a job would wait at every reshard, or the consumer would
//! never catch up.

use tokio::time::{Duration, Instant};

use crate::delivery::step::{BlockageCause, Drain, ShardWait, StepRole};

/// A shard that has made no progress for this fraction of a chunk's timeout counts as having waited for that timeout.
const TIMEOUT_DIVISOR: u32 = 4;

/// How long the lag must keep growing. A lag is an age, so it also grows while a consumer catches up on a burst.
const MIN_GROWTH_TIME: Duration = Duration::from_mins(3);

/// A change of the lag counts only if it exceeds this tolerance. Kinesis reports its time in whole seconds.
const LAG_TOLERANCE: Duration = Duration::from_secs(1);

/// The waits for which a step flushes its open chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlushPolicy {
    pub(super) role: StepRole,
    /// Whether any subscription of the step is `reliable`.
    pub(super) is_reliable: bool,
    /// Whether all subscriptions of the step are bounded reads.
    pub(super) is_bounded: bool,
    /// Whether waiting for the chunk's timeout has made a shard fall further behind.
    pub(super) has_fallen_behind: bool,
}

impl FlushPolicy {
    /// Returns whether every waiting shard flushes the chunk.
    pub(super) fn is_eager(self) -> bool {
        self.is_reliable || self.role == StepRole::ProcessChunks
    }

    /// Returns whether `drain` flushes a chunk with this `chunk_timeout`.
    pub(super) fn flushes_for_drain(self, drain: Drain, chunk_timeout: Duration) -> bool {
        if self.is_eager() || self.role == StepRole::ForEachChunk {
            return true;
        }
        // A close ends the input, which flushes the chunk. A shorter chunk timeout elapses within the drain. While the
        // sink fails, repeated flushes would exhaust the attempts of the shards that stay.
        !drain.is_close && !drain.is_sink_failing && chunk_timeout >= drain.timeout
    }

    /// Returns whether any blocked shard can flush the chunk.
    pub(super) fn may_flush_for_blocked_shards(self) -> bool {
        self.is_eager() || self.is_bounded || self.has_fallen_behind
    }

    /// Returns whether the blocked shard that `wait` describes flushes the chunk.
    pub(super) fn flushes_for(self, wait: ShardWait) -> bool {
        if self.is_eager() {
            return true;
        }
        // A flush would bring the next attempt forward, so a short outage could exhaust the record's attempts.
        if wait.has_failed_record {
            return false;
        }
        match wait.cause {
            BlockageCause::MaxInFlight => self.has_fallen_behind,
            BlockageCause::ShardEnd | BlockageCause::FailingRecord => self.is_bounded,
        }
    }
}

/// Detects that waiting for the chunk's timeout makes a shard at `max_in_flight` fall further behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TimeoutCost {
    /// No shard waited for the timeout of the previous chunk.
    #[default]
    NoWait,
    /// Shards have waited for the timeout of every chunk `since` this time, and their lag has not shrunk.
    Waiting { since: Instant, first_lag: Duration, max_lag: Duration },
    /// The lag has grown for `MIN_GROWTH_TIME`. This state is final, because the lag would grow again without flushes.
    FellBehind,
}

impl TimeoutCost {
    /// Returns the state after a chunk has gone out. `lag` is the result of [`lag_of_waiting_shards`] if the chunk
    /// timed out, and otherwise `None`.
    pub(super) fn after_chunk(self, lag: Option<Duration>, now: Instant) -> Self {
        match (self, lag) {
            (Self::FellBehind, _) => Self::FellBehind,
            (_, None) => Self::NoWait,
            (Self::Waiting { since, first_lag, max_lag }, Some(lag)) if lag + LAG_TOLERANCE >= max_lag => {
                if now - since >= MIN_GROWTH_TIME && lag > first_lag + LAG_TOLERANCE {
                    Self::FellBehind
                } else {
                    Self::Waiting { since, first_lag, max_lag: max_lag.max(lag) }
                }
            }
            (_, Some(lag)) => Self::Waiting { since: now, first_lag: lag, max_lag: lag },
        }
    }
}

/// Returns the largest work lag of the shards that have waited at `max_in_flight` for a chunk's timeout.
///
/// A shard that has made progress recently does not count, because an earlier step settles its records. Neither does a
/// shard with a failed record, whose lag may be due to an outage.
pub(super) fn lag_of_waiting_shards(waits: &[ShardWait], chunk_timeout: Duration, now: Instant) -> Option<Duration> {
    let has_waited = |wait: &&ShardWait| {
        wait.cause == BlockageCause::MaxInFlight
            && !wait.has_failed_record
            && now - wait.since >= chunk_timeout / TIMEOUT_DIVISOR
    };
    waits.iter().filter(has_waited).filter_map(|wait| wait.work_lag).max()
}

#[cfg(test)]
mod tests {
    use super::{
        BlockageCause::{MaxInFlight, ShardEnd},
        StepRole::{ChunkFiller, ForEachChunk, ProcessChunks},
        *,
    };
    use crate::delivery::step::ChunkFit;

    const PLAIN: FlushPolicy =
        FlushPolicy { role: ChunkFiller, is_reliable: false, is_bounded: false, has_fallen_behind: false };

    fn wait(cause: BlockageCause, has_failed_record: bool, since: Instant) -> ShardWait {
        ShardWait { since, fit: ChunkFit::Enough, cause, has_failed_record, work_lag: Some(Duration::from_secs(7)) }
    }

    // B16
    #[test]
    fn a_plain_stream_is_flushed_only_by_a_hand_over_that_its_timeout_would_outlast() {
        // The policy, whether the drain of 20 s is a close, the chunk's timeout in seconds, and the result.
        let table = [
            (PLAIN, false, 20, true),
            (PLAIN, false, 19, false),
            (PLAIN, true, 60, false),
            (FlushPolicy { role: ForEachChunk, ..PLAIN }, true, 1, true),
            (FlushPolicy { role: ProcessChunks, ..PLAIN }, true, 1, true),
            (FlushPolicy { is_reliable: true, ..PLAIN }, true, 1, true),
        ];
        for row @ (policy, is_close, seconds, expected) in table {
            let drain = Drain { timeout: Duration::from_secs(20), is_close, is_sink_failing: false };
            assert_eq!(policy.flushes_for_drain(drain, Duration::from_secs(seconds)), expected, "{row:?}");
            let failing = Drain { is_sink_failing: true, ..drain };
            assert!(!PLAIN.flushes_for_drain(failing, Duration::from_secs(seconds)), "{row:?}");
        }
    }

    // B16
    #[test]
    fn a_blocked_shard_flushes_a_plain_stream_only_in_a_job_or_after_it_has_fallen_behind() {
        let job = FlushPolicy { is_bounded: true, ..PLAIN };
        let behind = FlushPolicy { has_fallen_behind: true, ..PLAIN };
        // The policy, the cause, whether a record has failed, and the result.
        let table = [
            (PLAIN, MaxInFlight, false, false),
            (PLAIN, ShardEnd, false, false),
            (job, MaxInFlight, false, false),
            (job, ShardEnd, false, true),
            (job, ShardEnd, true, false),
            (behind, MaxInFlight, false, true),
            (behind, MaxInFlight, true, false),
            (behind, ShardEnd, false, false),
            (FlushPolicy { role: ProcessChunks, ..PLAIN }, ShardEnd, true, true),
            (FlushPolicy { is_reliable: true, ..PLAIN }, MaxInFlight, true, true),
        ];
        for row @ (policy, cause, has_failed_record, expected) in table {
            assert_eq!(policy.flushes_for(wait(cause, has_failed_record, Instant::now())), expected, "{row:?}");
            assert!(policy.may_flush_for_blocked_shards() || !expected, "{row:?}");
        }
    }

    // B16
    #[test]
    fn a_shard_has_fallen_behind_once_its_lag_has_grown_for_three_minutes() {
        // The lag in seconds at each chunk, a minute apart, with 0 if no shard waited. Then the result.
        let table: [(&[u64], bool); 8] = [
            (&[60, 87, 114], false),
            (&[60, 87, 114, 141], true),
            (&[60, 87, 114, 141, 0], true),
            (&[60, 61, 61, 62], true),
            (&[60, 60, 60, 61], false),
            (&[900, 800, 700, 600], false),
            (&[60, 140, 130, 120], false),
            (&[60, 87, 0, 141, 168], false),
        ];
        for (lags, expected) in table {
            let mut now = Instant::now();
            let mut cost = TimeoutCost::NoWait;
            for &lag in lags {
                cost = cost.after_chunk((lag > 0).then(|| Duration::from_secs(lag)), now);
                now += Duration::from_mins(1);
            }
            assert_eq!(cost == TimeoutCost::FellBehind, expected, "{lags:?}");
        }
    }

    // B16
    #[test]
    fn only_a_healthy_shard_that_has_long_been_at_its_bound_has_waited_for_the_timeout() {
        let since = Instant::now();
        // The cause, whether a record has failed, the seconds without progress, and whether the shard counts.
        let table = [
            (MaxInFlight, false, 15, true),
            (MaxInFlight, false, 14, false),
            (MaxInFlight, true, 60, false),
            (ShardEnd, false, 60, false),
        ];
        for row @ (cause, has_failed_record, seconds, counts) in table {
            let now = since + Duration::from_secs(seconds);
            let lag = lag_of_waiting_shards(&[wait(cause, has_failed_record, since)], Duration::from_mins(1), now);
            assert_eq!(lag, counts.then_some(Duration::from_secs(7)), "{row:?}");
        }
    }
}
