//! Tracks the age of the oldest record across all senders to a stream. The senders share one gauge, which must show the
//! maximum age rather than the sum.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::util::mutex::lock;

/// The stream, the age of the oldest record and the sender id, for each sender with a nonzero age.
static AGES: Mutex<BTreeSet<(Arc<str>, Duration, u64)>> = Mutex::new(BTreeSet::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// One sender's entry in `AGES`. Update it to zero before dropping it, because only that removes the entry.
pub(super) struct OldestAge {
    stream: Arc<str>,
    age: Duration,
    id: u64,
}

impl OldestAge {
    pub(super) fn new(stream: &Arc<str>) -> Self {
        Self { stream: Arc::clone(stream), age: Duration::ZERO, id: NEXT_ID.fetch_add(1, Ordering::Relaxed) }
    }

    /// Replaces the age of this sender's oldest unsettled record, and passes the maximum age among all senders to its
    /// stream to `export`. `export` runs under the lock, so that a stale value cannot overwrite a newer value.
    pub(super) fn update(&mut self, age: Duration, export: impl FnOnce(Duration)) {
        let entry = |age, id| (Arc::clone(&self.stream), age, id);
        let mut ages = lock(&AGES);
        ages.remove(&entry(self.age, self.id));
        if !age.is_zero() {
            ages.insert(entry(age, self.id));
        }
        let greatest = ages.range(entry(Duration::ZERO, 0)..=entry(Duration::MAX, u64::MAX)).next_back();
        export(greatest.map_or(Duration::ZERO, |(_, age, _)| *age));
        self.age = age;
    }
}
