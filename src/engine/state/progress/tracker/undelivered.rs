//! Tracks the records that were read but not delivered yet. They count toward the lag and the time-based watermarks
//! (B8).

use std::collections::VecDeque;

/// The undelivered remainder of one page.
#[derive(Debug)]
pub(super) struct UndeliveredPage {
    remaining: usize,
    /// A lower bound on the arrival times of the remaining records, in Unix milliseconds.
    pub(super) arrived_at: Option<i64>,
}

/// The pages of one generation that are not fully delivered, oldest first.
#[derive(Debug, Default)]
pub(super) struct UndeliveredPages {
    pages: VecDeque<UndeliveredPage>,
    /// Every record that arrived before this time was read, in Unix milliseconds.
    read_until: Option<i64>,
}

impl UndeliveredPages {
    /// Adds a page of `records` records, the first of which arrived at `arrived_at`.
    pub(super) fn push(&mut self, records: usize, arrived_at: Option<i64>) {
        if records > 0 {
            self.pages.push_back(UndeliveredPage { remaining: records, arrived_at });
        }
    }

    /// Removes the oldest undelivered record, which arrived at `arrived_at`. Called at each first delivery, so that the
    /// lag is measured from the records that remain.
    #[inline]
    pub(super) fn pop(&mut self, arrived_at: Option<i64>) {
        if let Some(page) = self.pages.front_mut().filter(|page| page.remaining > 1) {
            *page = UndeliveredPage { remaining: page.remaining - 1, arrived_at };
        } else {
            self.pages.pop_front();
            self.read_until = self.read_until.max(arrived_at);
        }
    }

    /// Records that every record that arrived before `time` was read.
    pub(super) fn set_read_until(&mut self, time: i64) {
        self.read_until = self.read_until.max(Some(time));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(super) fn oldest(&self) -> Option<&UndeliveredPage> {
        self.pages.front()
    }

    /// Returns the arrival time before which every record was delivered, in Unix milliseconds.
    pub(super) fn delivered_until(&self) -> Option<i64> {
        self.oldest().map_or(self.read_until, |page| page.arrived_at)
    }
}
