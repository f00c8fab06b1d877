//! The queue of the records after the watermark, with the counts of their states.

use std::{collections::VecDeque, mem, ops::Deref};

use tokio::time::Instant;

use super::{
    entry::{RecordState, TrackedRecord},
    watermark::{Watermark, WatermarkCap},
};
use crate::{
    engine::state::progress::stage::ResequenceStage,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
};

/// The number of settled entries, in addition to the number of open entries, that may accumulate before they are merged
/// into ranges. A merge visits all entries, so it is deferred until it removes about as many entries as it visits.
pub(super) const MERGE_SLACK: usize = 64;

/// The maximum number of records in a range, unless an `AckSet` is open. Ranges are limited because only the last
/// record of a range can provide a sequence digest for the `acks/1` mark (A17).
const MAX_RANGE_RECORDS: u64 = 1_024;

/// Dereferences to the queue for reading. Every change is a method, so that the counts stay right.
#[derive(Debug)]
pub(crate) struct Entries {
    queue: VecDeque<TrackedRecord>,
    open_count: usize,
    nacked_count: usize,
    /// Counts entries, of which each may be a range of records.
    settled_count: usize,
    merge_threshold: usize,
}

impl Deref for Entries {
    type Target = VecDeque<TrackedRecord>;

    fn deref(&self) -> &Self::Target {
        &self.queue
    }
}

impl Default for Entries {
    fn default() -> Self {
        Self { queue: VecDeque::new(), open_count: 0, nacked_count: 0, settled_count: 0, merge_threshold: MERGE_SLACK }
    }
}

impl Entries {
    pub(super) fn open_count(&self) -> usize {
        self.open_count
    }

    pub(super) fn nacked_count(&self) -> usize {
        self.nacked_count
    }

    #[inline]
    pub(super) fn push_open(
        &mut self,
        offset: u64,
        number: ExtendedSequenceNumber,
        arrived_at: Option<i64>,
        now: Instant,
    ) {
        self.open_count += 1;
        self.queue.push_back(TrackedRecord {
            last_offset: offset,
            has_hold: false,
            number,
            state: RecordState::Open {
                delivered_at: now,
                arrived_at,
                nacked: false,
                is_given_up: false,
                stage: ResequenceStage::DELIVERED,
                reset_from: None,
            },
        });
    }

    /// Returns `false` if the entry is already settled.
    #[inline]
    pub(super) fn settle(&mut self, index: usize) -> bool {
        let RecordState::Open { nacked, .. } = self.queue[index].state else { return false };
        self.queue[index].state = RecordState::Settled;
        self.open_count -= 1;
        self.nacked_count -= usize::from(nacked);
        self.settled_count += 1;
        true
    }

    /// Removes the front entry if the watermark may pass it.
    #[inline]
    pub(super) fn pop_settled(&mut self) -> Option<TrackedRecord> {
        let entry = self.queue.pop_front_if(|entry| entry.is_settled())?;
        self.settled_count -= 1;
        Some(entry)
    }

    pub(super) fn is_merge_due(&self) -> bool {
        self.settled_count > self.merge_threshold
    }

    /// Merges adjacent settled entries into ranges, to bound the memory used behind an open record. A range
    /// does not grow past `ack_frontier`, because the newest acknowledged record needs its sequence number.
    pub(super) fn merge_settled(&mut self, has_sets: bool, ack_frontier: u64) {
        let mut merged: VecDeque<TrackedRecord> = VecDeque::with_capacity(self.open_count * 2 + 1);
        for entry in self.queue.drain(..) {
            let can_grow = |range: &TrackedRecord| {
                let end = range.last_offset + 1;
                (!end.is_multiple_of(MAX_RANGE_RECORDS) || has_sets) && end != ack_frontier
            };
            match merged.back_mut() {
                Some(back) if back.is_settled() && entry.is_settled() && can_grow(back) => *back = entry,
                _ => merged.push_back(entry),
            }
        }
        self.settled_count = merged.len() - self.open_count;
        self.merge_threshold = self.settled_count + self.open_count + MERGE_SLACK;
        self.queue = merged;
    }

    pub(super) fn set_hold(&mut self, index: usize, has_hold: bool) {
        self.queue[index].has_hold = has_hold;
    }

    /// Returns `false` if the record is not open.
    pub(super) fn set_nacked(&mut self, index: usize, value: bool) -> bool {
        let RecordState::Open { nacked, .. } = &mut self.queue[index].state else { return false };
        match (*nacked, value) {
            (false, true) => self.nacked_count += 1,
            (true, false) => self.nacked_count -= 1,
            _ => {}
        }
        *nacked = value;
        true
    }

    /// Returns `false` if the record was already marked or is not open.
    pub(super) fn mark_given_up(&mut self, index: usize) -> bool {
        let RecordState::Open { is_given_up, .. } = &mut self.queue[index].state else { return false };
        !mem::replace(is_given_up, true)
    }

    pub(super) fn stages_mut(&mut self, index: usize) -> Option<(&mut ResequenceStage, &mut Option<ResequenceStage>)> {
        let RecordState::Open { stage, reset_from, .. } = &mut self.queue[index].state else { return None };
        Some((stage, reset_from))
    }

    /// Returns the offset and the stage of the last record, if it is open.
    #[inline]
    pub(super) fn last_stage_mut(&mut self) -> Option<(u64, &mut ResequenceStage)> {
        let last = self.queue.back_mut()?;
        let RecordState::Open { stage, .. } = &mut last.state else { return None };
        Some((last.last_offset, stage))
    }

    /// Returns the index of the entry that contains `offset`. `next_offset` is the offset after the last entry.
    ///
    /// This takes constant time, unless there are merged ranges both before and after the record.
    #[inline]
    pub(super) fn find(&self, offset: u64, next_offset: u64) -> Option<usize> {
        let guess = usize::try_from(offset.checked_sub(self.queue.front()?.last_offset)?).ok()?;
        if self.queue.get(guess).is_some_and(|entry| entry.last_offset == offset) {
            return Some(guess);
        }
        self.find_after_range(offset, next_offset)
    }

    fn find_after_range(&self, offset: u64, next_offset: u64) -> Option<usize> {
        let guess = self.queue.len().wrapping_sub(usize::try_from(next_offset.checked_sub(offset)?).ok()?);
        if self.queue.get(guess).is_some_and(|entry| entry.last_offset == offset) {
            return Some(guess);
        }
        let index = self.queue.partition_point(|entry| entry.last_offset < offset);
        (index < self.queue.len()).then_some(index)
    }

    pub(super) fn first_open(&self) -> Option<(u64, Instant)> {
        self.queue.iter().take_while(|_| self.open_count > 0).find_map(|entry| match entry.state {
            RecordState::Open { delivered_at, .. } => Some((entry.last_offset, delivered_at)),
            RecordState::Settled => None,
        })
    }

    pub(super) fn given_up(&self) -> impl Iterator<Item = u64> {
        let is_given_up = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, .. });
        self.queue.iter().filter(is_given_up).map(|entry| entry.last_offset)
    }

    /// Counts the open records from the offset `first` to before `last` that are not given up.
    pub(super) fn count_undecided(&self, first: u64, last: u64) -> u64 {
        let [from, to] = [first, last].map(|end| self.queue.partition_point(|entry| entry.last_offset < end));
        let is_undecided = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: false, .. });
        self.queue.range(from..to).filter(is_undecided).count() as u64
    }

    pub(super) fn hold_offsets(&self) -> impl Iterator<Item = &u64> {
        self.queue.iter().filter(|entry| entry.has_hold).map(|entry| &entry.last_offset)
    }

    pub(super) fn first_nacked(&self) -> Option<&TrackedRecord> {
        let is_nacked = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { nacked: true, .. });
        self.queue.iter().take_while(|_| self.nacked_count > 0).find(is_nacked)
    }

    pub(crate) fn has_open(&self, number: &SequenceNumber) -> bool {
        let is_open = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { .. });
        self.queue.iter().filter(is_open).any(|entry| entry.number.sequence_number() == number)
    }

    /// Returns whether any given-up record still counts as in flight because its dead letter has yet to be written.
    pub(crate) fn awaits_dead_letter(&self) -> bool {
        let awaits =
            |entry: &TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, nacked: false, .. });
        self.queue.iter().any(awaits)
    }

    /// Returns the sequence number of the oldest nacked record if `is_nacked` is true. Otherwise returns the sequence
    /// number of the oldest record that is in flight or in an `AckSet`.
    pub(crate) fn oldest_by_nack_state(&self, is_nacked: bool) -> Option<&SequenceNumber> {
        self.queue.iter().find_map(|entry| match entry.state {
            RecordState::Open { nacked, .. } if nacked == is_nacked => Some(entry.number.sequence_number()),
            _ => (entry.has_hold && !is_nacked).then(|| entry.number.sequence_number()),
        })
    }

    /// Returns the cap for the next record after these entries, which follow `watermark`.
    pub(super) fn cap_at_end(&self, watermark: Option<&Watermark>) -> WatermarkCap {
        let end = |last: &TrackedRecord| Watermark { end_offset: last.last_offset + 1, number: last.number.clone() };
        WatermarkCap(self.queue.back().map(end).or_else(|| watermark.cloned()))
    }

    pub(super) fn check_counts(&self) -> [(&'static str, bool); 3] {
        let count =
            |predicate: fn(&RecordState) -> bool| self.queue.iter().filter(|entry| predicate(&entry.state)).count();
        [
            ("open", self.open_count == count(|state| matches!(state, RecordState::Open { .. }))),
            ("nacked", self.nacked_count == count(|state| matches!(state, RecordState::Open { nacked: true, .. }))),
            ("settled_count", self.settled_count == count(|state| matches!(state, RecordState::Settled))),
        ]
    }
}
