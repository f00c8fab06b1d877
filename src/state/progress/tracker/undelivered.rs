//! The records that were read and have no ticket yet. They count for the lag and for the watermarks in time (B8).

use std::collections::VecDeque;

/// The rest of one page.
#[derive(Debug)]
pub(super) struct UndeliveredPage {
    remaining: usize,
    /// None of the records arrived before this time, in Unix milliseconds.
    pub(super) arrived_at: Option<i64>,
}

/// The pages of one generation that are not fully delivered, the oldest first.
#[derive(Debug, Default)]
pub(super) struct UndeliveredPages {
    pages: VecDeque<UndeliveredPage>,
    /// Every record that arrived before this time was read, in Unix milliseconds.
    read_until: Option<i64>,
}

impl UndeliveredPages {
    /// Adds a page: its records, and when the first one arrived.
    pub(super) fn push(&mut self, records: usize, arrived_at: Option<i64>) {
        if records > 0 {
            self.pages.push_back(UndeliveredPage { remaining: records, arrived_at });
        }
    }

    /// Removes the oldest record, which arrived at this time.
    #[inline]
    pub(super) fn pop(&mut self, arrived_at: Option<i64>) {
        if let Some(page) = self.pages.front_mut().filter(|page| page.remaining > 1) {
            *page = UndeliveredPage { remaining: page.remaining - 1, arrived_at };
        } else {
            self.pages.pop_front();
            self.read_until = self.read_until.max(arrived_at);
        }
    }

    /// Notes that every record from before this time was read.
    pub(super) fn set_read_until(&mut self, time: i64) {
        self.read_until = self.read_until.max(Some(time));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub(super) fn oldest(&self) -> Option<&UndeliveredPage> {
        self.pages.front()
    }

    /// The time before which every record was delivered.
    pub(super) fn delivered_until(&self) -> Option<i64> {
        self.oldest().map_or(self.read_until, |page| page.arrived_at)
    }
}
