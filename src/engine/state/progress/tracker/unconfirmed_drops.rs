//! The records that were dropped under `ack_on_drop()`, until the program has shown that it goes on (A2). This module
//! does no I/O.
//!
//! A `?` or a cancellation drops deliveries too, and only the absence of later polls reveals that. So a dropped record
//! is settled immediately, which frees its capacity and its key, but no checkpoint passes it until it is confirmed.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::watermark::WatermarkCap;
use crate::config::timing::{DROP_CONFIRMATION_DELAY, DROP_GROUP_PERIOD};

#[derive(Debug)]
struct DropGroup {
    /// A poll confirms the group from this time on.
    due_at: Instant,
    /// Lies before the first of the group's records.
    cap: WatermarkCap,
    records: u64,
}

/// The unconfirmed drops of one generation. Both the due times and the caps of the groups ascend.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedDrops {
    groups: VecDeque<DropGroup>,
    /// When the program was last seen working on other records instead of polling.
    busy_at: Option<Instant>,
}

impl UnconfirmedDrops {
    /// Adds the record at `offset`, before which `cap` lies. Returns when it is due, if it starts a new group.
    pub(super) fn add(&mut self, offset: u64, cap: impl FnOnce() -> WatermarkCap, now: Instant) -> Option<Instant> {
        let earliest = now + DROP_CONFIRMATION_DELAY;
        let open_until = self.groups.back().map(|last| last.due_at).filter(|due_at| earliest <= *due_at);
        let (due_at, mut records) = (open_until.unwrap_or(earliest + DROP_GROUP_PERIOD), 1);
        // The checkpoint cannot pass later records sooner than this one, so they join its group.
        while let Some(later) = self.groups.pop_back_if(|group| offset < group.cap.offset()) {
            records += later.records;
        }
        match self.groups.back_mut() {
            Some(last) if last.due_at == due_at => last.records += records,
            _ => self.groups.push_back(DropGroup { due_at, cap: cap(), records }),
        }
        open_until.is_none().then_some(due_at)
    }

    /// Confirms the drops that are due, because the program polls the subscription at `now`.
    pub(super) fn confirm(&mut self, now: Instant) {
        self.groups.retain(|group| now < group.due_at);
    }

    pub(super) fn cap(&self) -> Option<&WatermarkCap> {
        self.groups.front().map(|first| &first.cap)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(crate) fn records(&self) -> u64 {
        self.groups.iter().map(|group| group.records).sum()
    }

    pub(crate) fn first_offset(&self) -> Option<u64> {
        self.cap().map(WatermarkCap::offset)
    }

    /// Returns the time until which a drain waits for the confirmation. A program that still reads has polled by then,
    /// and one that has stopped must not wait for the whole `drain_timeout`.
    pub(crate) fn awaited_until(&self) -> Option<Instant> {
        let due_at = self.groups.back()?.due_at;
        Some(self.busy_at.map_or(due_at, |busy_at| busy_at.max(due_at)) + DROP_CONFIRMATION_DELAY)
    }

    pub(super) fn on_program_busy(&mut self, now: Instant) {
        self.busy_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Duration;

    use super::{super::Watermark, *};
    use crate::types::id::SequenceNumber;

    // A2
    #[test]
    fn the_cap_lies_before_the_first_record_that_was_not_dropped_a_second_ago() {
        let (mut drops, start) = (UnconfirmedDrops::default(), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        let number = SequenceNumber::from("1").into();
        for (offset, now, due) in [(2, 0, Some(1_100)), (1, 100, None), (7, 101, Some(1_201)), (5, 500, Some(1_600))] {
            let cap = || WatermarkCap(Some(Watermark { end_offset: offset, number: Clone::clone(&number) }));
            assert_eq!(drops.add(offset, cap, at(now)), due.map(at), "record {offset}");
        }
        assert_eq!(drops.awaited_until(), Some(at(2_600)));
        drops.on_program_busy(at(2_000));
        assert_eq!(drops.awaited_until(), Some(at(3_000)));
        for (now, first, records) in [(1_099, Some(1), 4), (1_100, Some(5), 2), (1_599, Some(5), 2), (1_600, None, 0)] {
            drops.confirm(at(now));
            assert_eq!((drops.first_offset(), drops.records()), (first, records), "at {now}");
        }
    }
}
