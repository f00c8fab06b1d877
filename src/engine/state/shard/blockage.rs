//! Detects a shard that cannot deliver until some records are settled, and estimates whether an open chunk holds those
//! records (B16).

use tokio::time::Instant;

use crate::engine::state::shard::inner::Shard;

/// The state of a shard that has unsettled records, and has reached `max_in_flight` or its end.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blockage {
    pub(crate) progress: DeliveryProgress,
    pub(crate) cause: BlockageCause,
    /// The number of unsettled records that do not wait for a redelivery.
    in_flight: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockageCause {
    MaxInFlight,
    /// The shard's last record was delivered, and its children wait for the unsettled records.
    ShardEnd,
    /// The shard has ended, and one of its records keeps failing although the sink works.
    FailingRecord,
}

/// A snapshot that is compared with an earlier snapshot to detect progress.
///
/// It changes whenever a new record is delivered or a record is settled. A failure changes it only during an outage,
/// because time spent in an outage does not show that the shard is stuck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryProgress {
    generation: u64,
    delivered: u64,
    unsettled: usize,
    failed_in_outage_at: Option<Instant>,
}

/// Whether an open chunk is long enough to hold the records that block a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkFit {
    /// The chunk has enough items to hold the blocking records.
    Enough,
    /// The blocking records are probably in an upstream step or in a write that is in flight. This is not certain: one
    /// item may stand for many records, or the other records may be in the open chunk of another branch.
    TooFew,
}

impl Blockage {
    /// Estimates whether an open chunk of `chunk_len` items holds the unsettled records that keep the shard from
    /// continuing. The step that fills the chunk uses this to decide whether and when to flush early: soon for
    /// `ChunkFit::Enough`, and only after a long idle time for `ChunkFit::TooFew`. Returns `None` if flushing the chunk
    /// would not help the shard, so that no early flush is scheduled.
    pub(crate) fn chunk_fit(self, chunk_len: usize) -> Option<ChunkFit> {
        if self.in_flight == 0 {
            return None;
        }
        let needed = match self.cause {
            // Require more than half of the bound. If the chunk size does not divide the bound, the remainder is always
            // less than half of the bound, so such a partial chunk does not qualify.
            BlockageCause::MaxInFlight => self.in_flight / 2 + 1,
            // A longer chunk has other items besides the retries, and must not be cut short at every attempt.
            BlockageCause::FailingRecord if chunk_len > self.in_flight => return None,
            BlockageCause::ShardEnd | BlockageCause::FailingRecord => self.in_flight,
        };
        Some(if chunk_len >= needed { ChunkFit::Enough } else { ChunkFit::TooFew })
    }
}

impl Shard {
    pub(crate) fn has_failed_record(&self) -> bool {
        self.with_lock(|inner| inner.watch.failed_records.any_open(&inner.tracker))
    }

    /// Returns the blockage if the shard, or its children, cannot deliver until records are settled: the shard has
    /// reached `max_in_flight` or its end.
    ///
    /// The bound on bytes is ignored, because records in chunks do not count toward it (A5).
    pub(crate) fn blockage(&self) -> Option<Blockage> {
        self.with_lock(|inner| {
            let tracker = &inner.tracker;
            let failed_in_outage_at = inner.watch.failed_in_outage_at;
            let cause = if tracker.unsettled_count() == 0 {
                return None;
            } else if inner.has_delivered_to_the_end() {
                let keeps_failing = inner.watch.failed_records.first_repeatedly_failing(tracker).is_some();
                if keeps_failing && failed_in_outage_at.is_none() {
                    BlockageCause::FailingRecord
                } else {
                    BlockageCause::ShardEnd
                }
            } else if tracker.has_capacity(self.context.settings.max_in_flight) {
                return None;
            } else {
                BlockageCause::MaxInFlight
            };
            let progress = DeliveryProgress {
                generation: tracker.generation(),
                delivered: tracker.delivered_count(),
                unsettled: tracker.unsettled_count(),
                failed_in_outage_at,
            };
            Some(Blockage { progress, cause, in_flight: tracker.in_flight_count() })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{
        BlockageCause::{FailingRecord, MaxInFlight, ShardEnd},
        ChunkFit::{Enough, TooFew},
        *,
    };

    // B16
    #[test]
    fn a_chunk_has_to_be_long_enough_for_the_records_that_block_the_shard() {
        // The cause, the records that the program holds, the length of the chunk, and the result.
        let table = [
            (MaxInFlight, 0, 50, None),
            (MaxInFlight, 100, 50, Some(TooFew)),
            (MaxInFlight, 100, 51, Some(Enough)),
            (ShardEnd, 100, 99, Some(TooFew)),
            (ShardEnd, 100, 100, Some(Enough)),
            (ShardEnd, 1, 100, Some(Enough)),
            (FailingRecord, 1, 1, Some(Enough)),
            (FailingRecord, 1, 2, None),
        ];
        let progress = DeliveryProgress { generation: 1, delivered: 100, unsettled: 100, failed_in_outage_at: None };
        for row @ (cause, in_flight, chunk_len, expected) in table {
            assert_eq!(Blockage { progress, cause, in_flight }.chunk_fit(chunk_len), expected, "{row:?}");
        }
    }
}
