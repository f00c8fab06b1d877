//! A stream whose shards throttle what exceeds their quota of records or bytes.

use std::sync::Arc;

use md5::{Digest, Md5};
use tokio::time::{Duration, Instant};

use crate::{
    client::kinesis::PutEntry,
    error::service::FailureKind,
    simulation::model::put_service::{Outcome, PutService, ROUND_TRIP},
};

/// The bytes that a shard stores in a second.
pub(super) const BYTES: usize = 1 << 20;

/// The two ways to enforce a quota, as milliseconds between refills: a token bucket, and a fixed window.
pub(super) const REFILLS: [usize; 2] = [1, 1_000];

/// Even shards. Each saves up its quota of one second at most.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    /// The number of shards at a time since the start.
    pub(super) shards: fn(Duration) -> usize,
    /// The records that a shard stores in a second.
    pub(super) records: usize,
    /// Milliseconds between refills.
    pub(super) refill: usize,
    pub(super) round_trip: Duration,
}

impl Quota {
    pub(super) fn one_shard(records: usize, refill: usize) -> Self {
        Self { shards: |_| 1, records, refill, round_trip: ROUND_TRIP }
    }

    pub(super) fn service(self) -> Arc<PutService> {
        let (start, mut refilled) = (Instant::now(), 0);
        let shards = move || (self.shards)(start.elapsed());
        // Records and bytes of each shard, in thousandths.
        let mut used: Vec<(usize, usize)> = Vec::new();
        let plan = move |_, entries: &[PutEntry]| {
            let now = usize::try_from(start.elapsed().as_millis()).unwrap() / self.refill * self.refill;
            used.resize(shards(), (0, 0));
            for (records, bytes) in &mut used {
                *records = records.saturating_sub((now - refilled) * self.records);
                *bytes = bytes.saturating_sub((now - refilled) * BYTES);
            }
            refilled = now;
            let mut throttled = Vec::new();
            for (place, entry) in entries.iter().enumerate() {
                let used = &mut used[shard_of(entry, shards())];
                let with = (used.0 + 1_000, used.1 + 1_000 * (entry.data.len() + entry.partition_key.len()));
                if with.0 <= 1_000 * self.records && with.1 <= 1_000 * BYTES {
                    *used = with;
                } else {
                    throttled.push((place, FailureKind::Throttled));
                }
            }
            Outcome::Fails(throttled)
        };
        let name = move |entry: &PutEntry| format!("{} of {}", shard_of(entry, shards()), shards()).into();
        PutService::with_shards(name, self.round_trip, plan)
    }
}

fn shard_of(entry: &PutEntry, shards: usize) -> usize {
    if shards == 1 {
        return 0;
    }
    let hash = entry.explicit_hash_key.unwrap_or_else(|| u128::from_be_bytes(Md5::digest(&entry.partition_key).into()));
    (usize::try_from(hash >> 112).unwrap() * shards) >> 16
}
