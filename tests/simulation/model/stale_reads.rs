//! Eventually consistent reads of the lease table.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex},
};

use kinesis_stream_seeds::Rng;
use tokio::time::{Duration, Instant};

use crate::{lease::Leases, util::mutex::lock};

/// The last reads of each stream, the newest first. Rows are in the order of their keys.
type Past = BTreeMap<Arc<str>, VecDeque<(Instant, Leases)>>;

/// Answers some rows as they were at an earlier read, which is staler than DynamoDB usually is.
#[derive(Debug)]
pub(crate) struct StaleReads {
    /// How long a row may lag.
    most: Duration,
    /// Every row stays as it was at the first read.
    is_frozen: bool,
    state: Mutex<(Rng, Past)>,
}

impl StaleReads {
    pub(crate) fn new(rng: Rng, most: Duration) -> Self {
        Self { most, is_frozen: false, state: Mutex::new((rng, BTreeMap::new())) }
    }

    pub(crate) fn frozen() -> Self {
        Self { is_frozen: true, ..Self::new(Rng(0), Duration::ZERO) }
    }

    /// What a replica shows of these rows. One row in four lags, so a new row may be missing and a deleted one present.
    pub(crate) fn of(&self, stream: &Arc<str>, mut fresh: Leases) -> Leases {
        fresh.rows.sort_by(|one, other| one.key.cmp(&other.key));
        let (rng, past) = &mut *lock(&self.state);
        let past = past.entry(Arc::clone(stream)).or_default();
        if let Some((_, first)) = past.front().filter(|_| self.is_frozen) {
            return first.clone();
        }
        let unreadable = fresh.unreadable.clone();
        past.push_front((Instant::now(), fresh));
        past.retain(|(at, _)| at.elapsed() <= self.most);
        if past.len() == 1 {
            return past[0].1.clone();
        }
        let keys: BTreeSet<_> = past.iter().flat_map(|(_, leases)| &leases.rows).map(|row| &row.key).collect();
        let rows = keys.into_iter().filter_map(|key| {
            let age = if rng.one_in(4) { rng.index(past.len()) } else { 0 };
            let rows = &past[age].1.rows;
            rows.binary_search_by_key(&key, |row| &row.key).ok().map(|found| rows[found].clone())
        });
        Leases { rows: rows.collect(), unreadable }
    }
}
