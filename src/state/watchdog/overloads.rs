//! The records that an overloaded sink refuses, and for how long one is stuck (B13, L10): pure, with the time passed
//! in.
//!
//! **Which refused record gets through is chance.** Behind a slow sink with many slots, some wait for minutes although
//! nothing is wrong. So the time that other records have lately needed to get through does not count.

use std::collections::BTreeMap;

use tokio::time::{Duration, Instant};

use crate::{
    config::{
        redelivery::NackReason,
        timing::{SILENCE_LIMIT, UNSETTLED_LIMIT},
    },
    state::progress::tracker::RecordId,
};

/// A record may be refused this many times as long as one that has got through.
const REFUSAL_ALLOWANCE_FACTOR: u32 = 3;

/// Names the refusals of one item or batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct OverloadId {
    /// The serial number of the shard.
    shard: usize,
    number: u64,
}

/// A refused item, or the first one of a batch.
#[derive(Debug)]
pub(crate) struct RefusedRecord {
    pub(crate) record_id: RecordId,
    pub(crate) since: Instant,
    /// The end of the current pause.
    pub(crate) due_at: Instant,
    pub(crate) reason: NackReason,
}

impl RefusedRecord {
    /// Long after the pause, the next call hangs or the step is not polled. The last refusal explains neither.
    fn is_current(&self, now: Instant) -> bool {
        now < self.due_at + SILENCE_LIMIT
    }
}

/// The refused records of one subscription.
#[derive(Debug, Default)]
pub(crate) struct OverloadTracker {
    refused: BTreeMap<OverloadId, RefusedRecord>,
    last_id: u64,
    last_reason: Option<NackReason>,
    /// When a refused record last got through.
    accepted_at: Option<Instant>,
    /// The time from now until then is put down to bad luck, so the allowance shrinks as it ages.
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

    /// The reason of the latest refusal, even if its record has got through since.
    pub(crate) fn last_reason(&self) -> Option<&NackReason> {
        self.last_reason.as_ref()
    }

    /// Records that the pause of a refused record has lasted until `now`.
    pub(crate) fn extend_backoff(&mut self, id: OverloadId, now: Instant) {
        if let Some(record) = self.refused.get_mut(&id) {
            record.due_at = record.due_at.max(now);
        }
    }

    pub(crate) fn remove(&mut self, id: OverloadId) {
        self.refused.remove(&id);
    }

    /// Notes that a record has got through after it was refused for this long.
    pub(crate) fn on_accepted(&mut self, waited: Duration, now: Instant) {
        self.accepted_at = Some(now);
        self.allowance_until =
            self.allowance_until.max(Some(now + REFUSAL_ALLOWANCE_FACTOR * waited.min(UNSETTLED_LIMIT)));
    }

    /// Whether a record of any shard is being refused.
    pub(crate) fn has_any(&self, now: Instant) -> bool {
        self.refused.values().any(|record| record.is_current(now))
    }

    pub(crate) fn refused_in_shard(&self, shard: usize, now: Instant) -> impl Iterator<Item = &RefusedRecord> {
        let ids = OverloadId { shard, number: 0 }..=OverloadId { shard, number: u64::MAX };
        self.refused.range(ids).map(|(_, record)| record).filter(move |record| record.is_current(now))
    }

    /// For how long a record that is refused `since` then has been refused beyond bad luck, or no record has got
    /// through.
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
