//! Tracks the records that an overloaded sink refuses, and how long each has been stuck (B13, L10). The logic is pure:
//! callers pass the time in.
//!
//! **It is random which refused record gets through.** Behind a slow sink with many slots, some records wait for
//! minutes although nothing is wrong. So a record gets an allowance, based on how long other records recently needed to
//! get through, before its wait counts as being stuck.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{SILENCE_LIMIT, UNSETTLED_LIMIT},
    },
    engine::state::progress::tracker::RecordId,
};

/// A record's allowance, as a multiple of the time for which a recently accepted record was refused.
const REFUSAL_ALLOWANCE_FACTOR: u32 = 3;

/// Identifies one refused item or batch across its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OverloadId {
    /// The serial number of the shard.
    shard: usize,
    number: u64,
}

/// A refused item, or the first item of a refused batch.
#[derive(Debug)]
pub(crate) struct RefusedRecord {
    pub(crate) record_id: RecordId,
    pub(crate) since: Instant,
    /// When the current backoff ends.
    pub(crate) due_at: Instant,
    pub(crate) reason: NackReason,
}

impl RefusedRecord {
    /// Returns whether the last refusal still explains the record's wait. Once `SILENCE_LIMIT` has passed since the
    /// backoff ended, the cause must be something else: the next call hangs, or the step is not being polled.
    fn is_current(&self, now: Instant) -> bool {
        now < self.due_at + SILENCE_LIMIT
    }
}

/// Tracks the refused records of one subscription.
#[derive(Debug, Default)]
pub(crate) struct OverloadTracker {
    refused: BTreeMap<OverloadId, RefusedRecord>,
    last_id: u64,
    last_reason: Option<NackReason>,
    /// When the sink last accepted a record that it had refused before.
    accepted_at: Option<Instant>,
    /// Defines the allowance: the time left until this instant is attributed to chance, and does not count as being
    /// stuck. The allowance therefore shrinks as time passes.
    allowance_until: Option<Instant>,
}

impl OverloadTracker {
    pub(crate) fn new_id(&mut self, shard: usize) -> OverloadId {
        self.last_id += 1;
        OverloadId { shard, number: self.last_id }
    }

    pub(crate) fn insert(&mut self, id: OverloadId, record: RefusedRecord) {
        self.last_reason = Some(record.reason.clone());
        self.refused.insert(id, record);
    }

    /// Returns the reason for the latest refusal, even if that record has been accepted since.
    pub(crate) fn last_reason(&self) -> Option<&NackReason> {
        self.last_reason.as_ref()
    }

    /// Records that the backoff of a record which an overloaded sink has refused was extended until at least `now`. The
    /// watchdog then keeps attributing the record's wait to the overload.
    pub(crate) fn extend_backoff(&mut self, id: OverloadId, now: Instant) {
        if let Some(record) = self.refused.get_mut(&id) {
            record.due_at = record.due_at.max(now);
        }
    }

    pub(crate) fn remove(&mut self, id: OverloadId) {
        self.refused.remove(&id);
    }

    /// Records that an overloaded sink accepted a record after refusing it for `waited`. This extends the allowance of
    /// the other refused records, which is the part of their wait that does not count towards a stall.
    pub(crate) fn on_accepted(&mut self, waited: Duration, now: Instant) {
        self.accepted_at = Some(now);
        self.allowance_until =
            self.allowance_until.max(Some(now + REFUSAL_ALLOWANCE_FACTOR * waited.min(UNSETTLED_LIMIT)));
    }

    /// Returns whether a record of any shard is currently being refused.
    pub(crate) fn has_any(&self, now: Instant) -> bool {
        self.refused.values().any(|record| record.is_current(now))
    }

    /// Returns the records that are currently being refused in the shard with the serial number `shard`.
    pub(crate) fn refused_in_shard(&self, shard: usize, now: Instant) -> impl Iterator<Item = &RefusedRecord> {
        let ids = OverloadId { shard, number: 0 }..=OverloadId { shard, number: u64::MAX };
        self.refused.range(ids).map(|(_, record)| record).filter(move |record| record.is_current(now))
    }

    /// Returns how long a record that an overloaded sink first refused at `since` counts as stuck, for the stall
    /// assessment.
    ///
    /// This is the longer of two times: the record's wait minus the allowance, and the part of its wait in which the
    /// sink has accepted no refused record. The allowance is based on how long other refused records recently needed to
    /// get through.
    pub(crate) fn stuck_for(&self, since: Instant, now: Instant) -> Duration {
        let allowance = self.allowance_until.map_or(Duration::ZERO, |until| until - now);
        let without_success = now - self.accepted_at.map_or(since, |at| at.max(since));
        (now - since).saturating_sub(allowance).max(without_success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // B13, L10
    #[test]
    fn a_record_is_stuck_once_it_waits_far_longer_than_others_or_none_gets_through() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        // When other records got through, and after how long. Then for how long a record of 100 s is stuck at 300 s.
        let table: [(&[(u64, u64)], u64); 6] = [
            (&[], 200),
            (&[(300, 1)], 197),
            (&[(300, 60)], 20),
            (&[(280, 60), (300, 1)], 40),
            (&[(150, 150)], 150),
            (&[(50, 300)], 200),
        ];
        for (others, expected) in table {
            let mut overloads = OverloadTracker::default();
            for (second, waited) in others {
                overloads.on_accepted(Duration::from_secs(*waited), at(*second));
            }
            assert_eq!(overloads.stuck_for(at(100), at(300)).as_secs(), expected, "{others:?}");
        }
    }
}
