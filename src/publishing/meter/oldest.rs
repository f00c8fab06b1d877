//! The age of the oldest record among all senders of a stream. They share one gauge, and ages do not add up.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::util::mutex::lock;

/// The stream, the age and the id of each sender whose oldest record has an age.
static AGES: Mutex<BTreeSet<(Arc<str>, Duration, u64)>> = Mutex::new(BTreeSet::new());
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// The entry of one sender. Its last age must be zero.
pub(super) struct OldestAge {
    stream: Arc<str>,
    age: Duration,
    id: u64,
}

impl OldestAge {
    pub(super) fn new(stream: &Arc<str>) -> Self {
        Self { stream: Arc::clone(stream), age: Duration::ZERO, id: NEXT_ID.fetch_add(1, Ordering::Relaxed) }
    }

    /// Replaces the age of this sender, and exports the greatest of its stream. That happens under the lock, so that
    /// the last export has the last value.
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
