//! Adds to a shared count for as long as a value lives.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// A guard that adds an amount to a shared count, and subtracts it again on drop.
#[derive(Debug)]
pub(crate) struct CountGuard {
    count: Arc<AtomicUsize>,
    amount: usize,
}

impl CountGuard {
    pub(crate) fn new(count: &Arc<AtomicUsize>, amount: usize) -> Self {
        count.fetch_add(amount, Relaxed);
        Self { count: Arc::clone(count), amount }
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.count.fetch_sub(self.amount, Relaxed);
    }
}
