//! A box for a [`DeliveredRecord`] that reuses the allocation of an earlier one.
//!
//! A batch or a split record allocates hundreds of boxes and then frees them all. glibc's allocator caches only seven
//! blocks of a size, so each of the others would take its slow path.

use std::{
    cell::RefCell,
    ops::{Deref, DerefMut},
};

use super::delivered_record::DeliveredRecord;

/// The most allocations that a thread keeps: one page at the default `read_limit`, or about 300 KB.
const MAX_SPARES: usize = 1_000;

type Allocation = Box<Option<DeliveredRecord>>;

thread_local! {
    static SPARES: RefCell<Spares> = const { RefCell::new(Spares::new()) };
}

/// The allocations that a thread keeps for its later records.
struct Spares {
    allocations: Vec<Allocation>,
    /// Grows as the thread allocates, so that one that only drops deliveries, as in `spawn_blocking`, keeps nothing.
    limit: usize,
}

impl Spares {
    const fn new() -> Self {
        Self { allocations: Vec::new(), limit: 0 }
    }

    #[inline]
    fn take(&mut self) -> Allocation {
        self.allocations.pop().unwrap_or_else(|| {
            self.limit = MAX_SPARES.min(self.limit + 1);
            Box::default()
        })
    }

    #[inline]
    fn keep(&mut self, allocation: Allocation) {
        if self.allocations.len() < self.limit {
            self.allocations.push(allocation);
        }
    }
}

/// Both the outer and the inner `Option` are `Some` until the box is dropped.
pub(super) struct RecordBox(Option<Allocation>);

impl RecordBox {
    /// Takes a function, so that the compiler can build the record in place.
    #[inline]
    pub(super) fn new(record: impl FnOnce() -> DeliveredRecord) -> Self {
        // `SPARES` may be gone already if the destructor of another thread-local drops a delivery.
        let mut allocation = SPARES.try_with(|spares| spares.borrow_mut().take()).unwrap_or_default();
        allocation.get_or_insert_with(record);
        Self(Some(allocation))
    }

    /// Moves the record to a new box without a copy. This box is empty afterwards, so only a destructor may call it.
    #[inline]
    pub(super) fn move_out(&mut self) -> Self {
        Self(self.0.take())
    }
}

impl Deref for RecordBox {
    type Target = DeliveredRecord;

    #[inline]
    fn deref(&self) -> &DeliveredRecord {
        self.0.as_deref().and_then(Option::as_ref).expect("only a drop empties the box")
    }
}

impl DerefMut for RecordBox {
    #[inline]
    fn deref_mut(&mut self) -> &mut DeliveredRecord {
        self.0.as_deref_mut().and_then(Option::as_mut).expect("only a drop empties the box")
    }
}

impl Drop for RecordBox {
    fn drop(&mut self) {
        let Some(mut allocation) = self.0.take() else { return };
        // Drop the record before `SPARES` is borrowed. It may wake a task, and so drop other deliveries.
        *allocation = None;
        _ = SPARES.try_with(|spares| spares.borrow_mut().keep(allocation));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_no_more_than_it_allocated_and_no_more_than_the_maximum() {
        for (allocated, kept) in [(0, 0), (1, 1), (MAX_SPARES, MAX_SPARES), (2 * MAX_SPARES, MAX_SPARES)] {
            let mut spares = Spares::new();
            (0..allocated).for_each(|_| drop(spares.take()));
            (0..3 * MAX_SPARES).for_each(|_| spares.keep(Box::default()));
            assert_eq!(spares.allocations.len(), kept);
        }
    }
}
