//! Which deliveries of one shard are settled, and how far its checkpoint may move: pure, without I/O.
//!
//! Records are numbered in the order of their first delivery. The watermark is the end of the longest run of settled
//! records from the front. Behind it, settled records between unsettled ones are kept as ranges. A generation is one
//! opening of the shard under one lease: a ticket of an earlier generation is stale.
//!
//! **A pin keeps the watermark before a record,** settled or not. An `AckSet` pins its first record and settles all of
//! its records at once, so that they merge into ranges like any others (A10).
//!
//! **An open record has a [`ResequenceStage`].** The first one that has not reached a stage is the *gap* of that stage: a
//! resequencer passes what lies before it (A12).
//!
//! **The watermark also stays before a record that was passed over,** until its identity is confirmed (A17).

use std::collections::{BTreeMap, VecDeque};

use tokio::time::{Duration, Instant};

use crate::{
    state::progress::{
        ack_mark::{AckRun, RunEndRecord},
        stage::{ResequenceStage, SinkId},
        tracker::{
            checkpoint_hold::RecordHolds,
            entry::{RecordState, TrackedRecord},
            undelivered::UndeliveredPages,
        },
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
};

mod checkpoint_hold;
mod entry;
mod position_limit;
mod record_id;
mod undelivered;

pub(crate) use crate::state::progress::tracker::{
    checkpoint_hold::CheckpointHold,
    position_limit::{BlockingRecord, PositionLimit, RecordPosition},
    record_id::RecordId,
};

/// The most positions between the oldest open record and the newest record, settled ones included, unless
/// `max_in_flight` is larger.
const MAX_SPAN: u64 = 100_000;

/// How many settled entries, beyond the number of open ones, may collect behind an open one before they are merged into
/// ranges. Merging walks all entries, so it waits until it removes about as many entries as it walks.
const MERGE_SLACK: usize = 64;

/// The most records of a range, except behind a set. Only the last record of a range can become an anchor (A17).
const MAX_RANGE_RECORDS: u64 = 1_024;

/// The end of the settled run: every record below `upto` is settled, and `number` is the last of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) end_offset: u64,
    pub(crate) number: ExtendedSequenceNumber,
}

/// The first record that was passed over and is not confirmed.
#[derive(Debug)]
struct UnconfirmedSkip {
    offset: u64,
    /// The highest watermark before it.
    max_watermark: Option<Watermark>,
}

/// The deliveries of one shard.
#[derive(Debug)]
pub(crate) struct Tracker {
    generation: u64,
    next_offset: u64,
    /// Starts at the first open position: the front entry is always open or pinned.
    entries: VecDeque<TrackedRecord>,
    undelivered: UndeliveredPages,
    /// By position.
    holds: BTreeMap<u64, RecordHolds>,
    /// How many records are settled here, and wait in an `AckSet` for their verdict.
    records_in_sets: usize,
    watermark: Option<Watermark>,
    unconfirmed: Option<UnconfirmedSkip>,
    /// No record was passed over from this position on. The span begins here, or a chunk of leftovers might never fill.
    skipped_until: u64,
    open_count: usize,
    nacked_count: usize,
    settled_entries: usize,
    merge_threshold: usize,
    /// For each stage that was asked for: no gap lies before this position.
    gap_cursors: Vec<(ResequenceStage, u64)>,
    /// How often a record has reached a stage.
    arrivals: u64,
    /// Records before this position are delivered beyond the bounds.
    probes_until: u64,
    /// The sink has taken no record from this position on.
    written_until: u64,
}

impl Tracker {
    /// Numbers the next record.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        number: ExtendedSequenceNumber,
        arrived_at: Option<i64>,
        now: Instant,
    ) -> RecordId {
        let offset = self.next_offset;
        self.next_offset += 1;
        self.undelivered.pop(arrived_at);
        self.open_count += 1;
        self.entries.push_back(TrackedRecord {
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
        RecordId { generation: self.generation, offset }
    }

    /// Settles a record at any position, even one that waits for a redelivery. False if the ticket is stale or settled.
    pub(crate) fn settle(&mut self, record_id: RecordId) -> bool {
        let Some(index) = self.find_index(record_id) else { return false };
        let RecordState::Open { nacked, .. } = self.entries[index].state else { return false };
        self.entries[index].state = RecordState::Settled;
        self.open_count -= 1;
        self.nacked_count -= usize::from(nacked);
        self.settled_entries += 1;
        // The front entry is the one that holds the watermark, so no other record can move it.
        if index == 0 {
            self.advance_watermark();
            return true;
        }
        if self.settled_entries > self.merge_threshold {
            self.merge_settled();
        }
        true
    }

    /// Moves the watermark over the settled entries at the front.
    fn advance_watermark(&mut self) {
        while let Some(TrackedRecord { last_offset, number, .. }) =
            self.entries.pop_front_if(|entry| entry.is_settled())
        {
            self.settled_entries -= 1;
            self.watermark = Some(Watermark { end_offset: last_offset + 1, number });
        }
    }

    /// Merges neighbouring settled entries into ranges.
    fn merge_settled(&mut self) {
        let mut merged: VecDeque<TrackedRecord> = VecDeque::with_capacity(self.open_count * 2 + 1);
        for entry in self.entries.drain(..) {
            let can_grow = |range: &TrackedRecord| {
                !(range.last_offset + 1).is_multiple_of(MAX_RANGE_RECORDS) || !self.holds.is_empty()
            };
            match merged.back_mut() {
                Some(back) if back.is_settled() && entry.is_settled() && can_grow(back) => *back = entry,
                _ => merged.push_back(entry),
            }
        }
        self.settled_entries = merged.len() - self.open_count;
        self.merge_threshold = self.settled_entries + self.open_count + MERGE_SLACK;
        self.entries = merged;
    }

    /// The end of the settled run. None until the first record of the generation is settled.
    pub(crate) fn watermark(&self) -> Option<&Watermark> {
        let watermark = self.watermark.as_ref()?;
        match &self.unconfirmed {
            Some(first) if watermark.end_offset > first.offset => first.max_watermark.as_ref(),
            _ => Some(watermark),
        }
    }

    /// Whether the watermark covers this record.
    pub(crate) fn covers(&self, record_id: RecordId) -> bool {
        record_id.generation == self.generation
            && self.watermark().is_some_and(|watermark| record_id.offset < watermark.end_offset)
    }

    pub(crate) fn new() -> Self {
        Self {
            generation: 0,
            next_offset: 0,
            entries: VecDeque::new(),
            undelivered: UndeliveredPages::default(),
            holds: BTreeMap::new(),
            records_in_sets: 0,
            watermark: None,
            unconfirmed: None,
            skipped_until: 0,
            open_count: 0,
            nacked_count: 0,
            settled_entries: 0,
            merge_threshold: MERGE_SLACK,
            gap_cursors: Vec::new(),
            arrivals: 0,
            probes_until: 0,
            written_until: 0,
        }
    }

    /// Begins a generation: every earlier ticket becomes stale.
    pub(crate) fn start_generation(&mut self) -> u64 {
        *self = Self { generation: self.generation + 1, ..Self::new() };
        self.generation
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Notes a page that was read in this generation: its records, and when the first one arrived.
    pub(crate) fn on_page_read(&mut self, generation: u64, records: usize, arrived_at: Option<i64>) {
        if generation == self.generation {
            self.undelivered.push(records, arrived_at);
        }
    }

    /// Whether a record was read and is not delivered yet.
    pub(crate) fn has_undelivered(&self) -> bool {
        !self.undelivered.is_empty()
    }

    /// Whether every record that was read is settled.
    pub(crate) fn is_drained(&self) -> bool {
        self.unsettled_count() == 0 && self.undelivered.is_empty()
    }

    /// The time since the oldest record arrived that is read and not settled. The service's time is a lower bound, so
    /// the time since the delivery counts where that is longer.
    pub(crate) fn lag(&self, now: Instant, service_time: Option<i64>) -> Option<Duration> {
        let (since, arrived_at) = self.oldest_times().or_else(|| Some((now, self.undelivered.oldest()?.arrived_at)))?;
        let age = service_time.zip(arrived_at).and_then(|(time, at)| u64::try_from(time.saturating_sub(at)).ok());
        Some(Duration::from_millis(age.unwrap_or(0)).max(now - since))
    }

    /// Numbers the next record, and settles it subject to [`confirm`](Self::confirm_skipped).
    pub(crate) fn skip_acked(&mut self, number: ExtendedSequenceNumber, arrived_at: Option<i64>, now: Instant) {
        // If the shard has lost records, the mark means another one, and a checkpoint past this one would skip it. So
        // the watermark gets a ceiling just before the first record in doubt.
        if self.unconfirmed.is_none() {
            // The record before this one is the last entry, or else the watermark has passed it already.
            let last = self
                .entries
                .back()
                .map(|entry| Watermark { end_offset: self.next_offset, number: entry.number.clone() });
            self.unconfirmed = Some(UnconfirmedSkip {
                offset: self.next_offset,
                max_watermark: last.or_else(|| self.watermark.clone()),
            });
        }
        let record_id = self.deliver(number, arrived_at, now);
        self.settle(record_id);
        self.skipped_until = self.next_offset;
    }

    /// Lets the watermark cover the records that were passed over.
    pub(crate) fn confirm_skipped(&mut self) {
        self.unconfirmed = None;
    }

    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// The offset of the first pin, or else of the next record. A settled record after a pin may be in an open set.
    pub(crate) fn end_before_sets(&self) -> u64 {
        self.holds.first_key_value().map_or(self.next_offset, |(offset, _)| *offset)
    }

    /// How many records before the first pin are settled.
    pub(crate) fn settled_before_sets(&self) -> u64 {
        let open =
            if self.has_sets() { self.ack_runs().filter(|run| !run.is_settled).count() } else { self.open_count };
        self.end_before_sets() - open as u64
    }

    /// The records before the first pin. From the first unconfirmed one on they have no identity, because an anchor
    /// there would confirm it to the next reader.
    pub(crate) fn ack_runs(&self) -> impl Iterator<Item = AckRun<'_>> {
        let front = self.watermark.iter().map(|watermark| (watermark.end_offset, true, &watermark.number));
        let entries = self.entries.iter().take_while(|entry| !entry.has_hold);
        let later = entries.map(|entry| (entry.last_offset + 1, entry.is_settled(), &entry.number));
        front.chain(later).map(|(end, is_settled, number)| {
            let is_confirmed = self.unconfirmed.as_ref().is_none_or(|first| end <= first.offset);
            AckRun {
                end,
                is_settled,
                last: if is_confirmed { RunEndRecord::Number(number) } else { RunEndRecord::Unknown },
            }
        })
    }

    /// Counts an open record as one of a set. If it is the first of the set, it takes the set's pin. False if the
    /// ticket is stale or settled.
    pub(crate) fn join_set(&mut self, record_id: RecordId, sink: SinkId, hold: &mut Option<CheckpointHold>) -> bool {
        let Some(index) = self.find_index(record_id) else { return false };
        let RecordState::Open { delivered_at, arrived_at, .. } = self.entries[index].state else { return false };
        self.records_in_sets += 1;
        self.written_until = self.written_until.max(record_id.offset + 1);
        if hold.is_none_or(|hold| record_id < hold.record_id) {
            self.entries[index].has_hold = true;
            self.holds
                .entry(record_id.offset)
                .or_insert(RecordHolds { sinks: Vec::new(), delivered_at, arrived_at })
                .sinks
                .push(sink);
            if let Some(before) = hold.replace(CheckpointHold { record_id, sink }) {
                self.release_hold(before, 0);
            }
        }
        true
    }

    /// Removes the pin of a set with this many records. False if the ticket is stale.
    pub(crate) fn release_hold(&mut self, CheckpointHold { record_id, sink }: CheckpointHold, records: usize) -> bool {
        let Some((index, holds)) = self.find_index(record_id).zip(self.holds.get_mut(&record_id.offset)) else {
            return false;
        };
        debug_assert!(
            records <= self.records_in_sets,
            "a set has {records} of {} records in sets",
            self.records_in_sets
        );
        self.records_in_sets -= records;
        holds.sinks.extract_if(.., |own| *own == sink).next();
        if holds.sinks.is_empty() {
            self.holds.remove(&record_id.offset);
            self.entries[index].has_hold = false;
            self.advance_watermark();
        }
        true
    }

    pub(crate) fn has_sets(&self) -> bool {
        !self.holds.is_empty()
    }

    /// The last record that no obstacle precedes or is, apart from those that `passes` accepts.
    pub(crate) fn position_limit(&self, mut can_pass: impl FnMut(&BlockingRecord) -> bool) -> PositionLimit {
        let to_position = |(offset, number): (u64, &ExtendedSequenceNumber)| {
            (RecordId { generation: self.generation, offset }, number.clone())
        };
        let mut before = self.watermark.as_ref().map(|watermark| (watermark.end_offset - 1, &watermark.number));
        for entry in &self.entries {
            let blocker =
                (!entry.is_settled()).then(|| self.describe_unsettled(entry)).filter(|blocker| !can_pass(blocker));
            if blocker.is_some() {
                return PositionLimit { last: before.map(to_position), blocker };
            }
            before = Some((entry.last_offset, &entry.number));
        }
        PositionLimit { last: before.map(to_position), blocker: None }
    }

    /// Notes that an open record has reached a stage. Returns whether all records before it have.
    #[inline]
    pub(crate) fn reach_stage(&mut self, record_id: RecordId, target: ResequenceStage) -> bool {
        self.arrivals += 1;
        // Most records arrive in order, and before the next one is delivered.
        if let (
            Some((cursor_stage, cursor)),
            Some(TrackedRecord { last_offset, state: RecordState::Open { stage, .. }, .. }),
        ) = (self.gap_cursors.first_mut(), self.entries.back_mut())
            && (*cursor_stage, *cursor, *last_offset, self.generation)
                == (target, record_id.offset, record_id.offset, record_id.generation)
        {
            (*stage, *cursor) = (target, record_id.offset + 1);
            return true;
        }
        self.reach_stage_slow(record_id, target)
    }

    fn reach_stage_slow(&mut self, record_id: RecordId, target: ResequenceStage) -> bool {
        if let Some((stage, _)) = self.stages_mut(record_id) {
            *stage = target;
        }
        match self.gap_cursors.iter_mut().find(|(stage, _)| *stage == target) {
            Some((_, cursor)) if *cursor == record_id.offset => {
                *cursor += 1;
                true
            }
            _ => self.first_gap(target).is_none_or(|gap| record_id < gap.record_id),
        }
    }

    /// Notes that an open record has to reach the stages after this one again.
    pub(crate) fn reset_stage(&mut self, record_id: RecordId, target: ResequenceStage, is_in_sink: bool) {
        let Some((stage, setback)) = self.stages_mut(record_id) else { return };
        *setback = (*setback).max(Some(if is_in_sink { ResequenceStage::SINK } else { *stage }));
        *stage = target.min(*stage);
        for (_, cursor) in self.gap_cursors.iter_mut().filter(|(stage, _)| target < *stage) {
            *cursor = record_id.offset.min(*cursor);
        }
    }

    /// Whether an earlier attempt of a record has reached the sink. Only the first call after that attempt says so.
    pub(crate) fn take_reached_sink(&mut self, record_id: RecordId) -> bool {
        let Some((_, setback @ Some(ResequenceStage::SINK))) = self.stages_mut(record_id) else { return false };
        *setback = Some(ResequenceStage::DELIVERED);
        true
    }

    /// The first record that is open and has not reached this stage.
    pub(crate) fn first_gap(&mut self, target: ResequenceStage) -> Option<BlockingRecord> {
        let index = self.gap_cursors.iter().position(|(stage, _)| *stage == target).unwrap_or_else(|| {
            self.gap_cursors.push((target, 0));
            self.gap_cursors.len() - 1
        });
        let offset =
            self.gap_cursors[index].1.max(self.entries.front().map_or(self.next_offset, |front| front.last_offset));
        let from = self.find_index(RecordId { generation: self.generation, offset }).unwrap_or(self.entries.len());
        let gap = self
            .entries
            .range(from..)
            .find(|entry| matches!(entry.state, RecordState::Open { stage, .. } if stage < target));
        self.gap_cursors[index].1 = gap.map_or(self.next_offset, |gap| gap.last_offset);
        gap.map(|gap| self.describe_unsettled(gap))
    }

    /// Whether these are the first unsettled records, without another one between them, and no `AckSet` holds one.
    pub(crate) fn is_unsettled_prefix(&self, first: RecordId, last: RecordId, records: usize) -> bool {
        self.holds.is_empty() && self.find_index(first) == Some(0) && last.offset + 1 == first.offset + records as u64
    }

    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// Whether a record is neither settled nor in a set.
    pub(crate) fn is_open(&self, record_id: RecordId) -> bool {
        self.find_index(record_id).is_some_and(|index| matches!(self.entries[index].state, RecordState::Open { .. }))
    }

    /// Admits this many records beyond the bounds.
    pub(crate) fn allow_probes(&mut self, records: usize) {
        self.probes_until = self.probes_until.max(self.next_offset + records as u64);
    }

    /// The first record that is neither settled nor in a set, and when it was delivered.
    pub(crate) fn first_open(&self) -> Option<(RecordId, Instant)> {
        self.entries.iter().take_while(|_| self.open_count > 0).find_map(|entry| match entry.state {
            RecordState::Open { delivered_at, .. } => Some((self.record_id(entry.last_offset), delivered_at)),
            RecordState::Settled => None,
        })
    }

    /// The first record of the first set, and when it was delivered.
    pub(crate) fn first_in_set(&self) -> Option<(RecordId, Instant)> {
        self.holds.first_key_value().map(|(offset, holds)| (self.record_id(*offset), holds.delivered_at))
    }

    /// A record that is open or begins a set, and when it was delivered.
    pub(crate) fn unsettled_record(&self, record_id: RecordId) -> Option<(BlockingRecord, Instant)> {
        let entry = &self.entries[self.find_index(record_id)?];
        let delivered_at = match entry.state {
            RecordState::Open { delivered_at, .. } => delivered_at,
            RecordState::Settled => self.holds.get(&record_id.offset)?.delivered_at,
        };
        Some((self.describe_unsettled(entry), delivered_at))
    }

    /// Notes that the sink has taken a record, and not merely that it is settled.
    #[inline]
    pub(crate) fn mark_written(&mut self, record_id: RecordId) {
        if record_id.generation == self.generation {
            self.written_until = self.written_until.max(record_id.offset + 1);
        }
    }

    /// The last record that the sink or a set has taken.
    pub(crate) fn last_written(&self) -> Option<RecordId> {
        self.written_until.checked_sub(1).map(|offset| self.record_id(offset))
    }

    /// Notes that an open record gets no more attempts. False if that is known already.
    pub(crate) fn mark_given_up(&mut self, record_id: RecordId) -> bool {
        let Some(index) = self.find_index(record_id) else { return false };
        let RecordState::Open { is_given_up, .. } = &mut self.entries[index].state else { return false };
        !std::mem::replace(is_given_up, true)
    }

    /// Whether a record with this number is neither settled nor in a set.
    pub(crate) fn has_open(&self, number: &SequenceNumber) -> bool {
        let is_open = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { .. });
        self.entries.iter().filter(is_open).any(|entry| entry.number.sequence_number() == number)
    }

    /// The unsettled records that get no more attempts, oldest first.
    pub(crate) fn given_up(&self) -> impl Iterator<Item = RecordId> {
        let is_given_up = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, .. });
        self.entries.iter().filter(is_given_up).map(|entry| self.record_id(entry.last_offset))
    }

    /// Whether a record is held for its dead letter.
    pub(crate) fn awaits_dead_letter(&self) -> bool {
        let awaits =
            |entry: &TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, nacked: false, .. });
        self.entries.iter().any(awaits)
    }

    /// Whether a record that was delivered up to this time is on its way to the first resequencer.
    pub(crate) fn has_unstaged_records(&self, until: Instant) -> bool {
        self.entries.iter().any(|entry| match entry.state {
            RecordState::Open { delivered_at, nacked, stage, .. } => {
                !nacked && stage == ResequenceStage::DELIVERED && delivered_at <= until
            }
            RecordState::Settled => false,
        })
    }

    /// How many records from `first` to `last` the sink has taken or may still take, at most, if so many of them are
    /// given up. A settled record behind the last one that was written or passed over was filtered.
    pub(crate) fn count_not_given_up(&self, first: RecordId, last: RecordId, given_up: u64) -> u64 {
        if self.written_until.max(self.skipped_until) > first.offset {
            return last.offset + 1 - first.offset - given_up;
        }
        let [from, to] = [first, last].map(|end| self.entries.partition_point(|entry| entry.last_offset < end.offset));
        let is_undecided = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: false, .. });
        self.entries.range(from..to).filter(is_undecided).count() as u64
    }

    /// Names a counter or a cursor that disagrees with the entries. It walks them all, so it is for debug builds.
    pub(crate) fn find_inconsistency(&self) -> Option<&'static str> {
        let count =
            |predicate: fn(&RecordState) -> bool| self.entries.iter().filter(|entry| predicate(&entry.state)).count();
        let has_gap_before = |(target, cursor): &(ResequenceStage, u64)| {
            let mut before = self.entries.iter().take_while(|entry| entry.last_offset < *cursor);
            *cursor > self.next_offset
                || before.any(|entry| matches!(entry.state, RecordState::Open { stage, .. } if stage < *target))
        };
        let hold_offsets = self.entries.iter().filter(|entry| entry.has_hold).map(|entry| &entry.last_offset);
        let end_offset = self.watermark.as_ref().map_or(0, |watermark| watermark.end_offset);
        let checks = [
            ("open", self.open_count == count(|state| matches!(state, RecordState::Open { .. }))),
            ("nacked", self.nacked_count == count(|state| matches!(state, RecordState::Open { nacked: true, .. }))),
            ("settled_entries", self.settled_entries == count(|state| matches!(state, RecordState::Settled))),
            ("pins", hold_offsets.eq(self.holds.keys())),
            ("in_sets", self.holds.is_empty() == (self.records_in_sets == 0)),
            ("watermark", end_offset == self.entries.front().map_or(self.next_offset, |front| front.last_offset)),
            ("next", self.entries.back().is_none_or(|back| back.last_offset + 1 == self.next_offset)),
            ("cursors", !self.gap_cursors.iter().any(has_gap_before)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(name, _)| name)
    }

    fn record_id(&self, offset: u64) -> RecordId {
        RecordId { generation: self.generation, offset }
    }

    pub(crate) fn sequence_number(&self, record_id: RecordId) -> Option<&SequenceNumber> {
        Some(self.entries[self.find_index(record_id)?].number.sequence_number())
    }

    /// Notes that every record from before this time was read in this generation.
    pub(crate) fn set_read_until(&mut self, generation: u64, time: i64) {
        if generation == self.generation {
            self.undelivered.set_read_until(time);
        }
    }

    /// The time before which every record was delivered, and none waits for a redelivery.
    pub(crate) fn delivered_until(&self) -> Option<i64> {
        let nacked = self.entries.iter().take_while(|_| self.nacked_count > 0).find_map(|entry| match entry.state {
            RecordState::Open { nacked: true, arrived_at, .. } => Some(arrived_at),
            _ => None,
        });
        nacked.unwrap_or_else(|| self.undelivered.delivered_until())
    }

    /// The time before which every record is settled or in a set.
    pub(crate) fn acked_until(&self) -> Option<i64> {
        let open = self.entries.iter().find_map(|entry| match entry.state {
            RecordState::Open { arrived_at, .. } => Some(arrived_at),
            RecordState::Settled => None,
        });
        open.unwrap_or_else(|| self.delivered_until())
    }

    /// When the oldest unsettled record was first delivered, and when it arrived.
    fn oldest_times(&self) -> Option<(Instant, Option<i64>)> {
        match self.entries.front()? {
            TrackedRecord { state: RecordState::Open { delivered_at, arrived_at, .. }, .. } => {
                Some((*delivered_at, *arrived_at))
            }
            settled => self.holds.get(&settled.last_offset).map(|holds| (holds.delivered_at, holds.arrived_at)),
        }
    }

    /// Notes that the record is nacked: it stays open, but the user no longer holds it. False if the ticket is
    /// stale or settled.
    pub(crate) fn nack(&mut self, record_id: RecordId) -> bool {
        self.set_nacked(record_id, true)
    }

    /// Notes that the record is redelivered. False if the ticket is stale or settled.
    pub(crate) fn redeliver(&mut self, record_id: RecordId) -> bool {
        self.set_nacked(record_id, false)
    }

    /// How many records were delivered in this generation.
    pub(crate) fn delivered_count(&self) -> u64 {
        self.next_offset
    }

    /// The number of unsettled records, including those that wait for a redelivery.
    pub(crate) fn unsettled_count(&self) -> usize {
        self.open_count + self.records_in_sets
    }

    /// The number of unsettled records that the user or the dead-letter writer holds.
    pub(crate) fn in_flight_count(&self) -> usize {
        self.unsettled_count() - self.nacked_count
    }

    /// Whether one more record may be delivered under this bound of unsettled records.
    pub(crate) fn has_capacity(&self, max_in_flight: usize) -> bool {
        let span = self.entries.front().map_or(0, |front| self.next_offset - front.last_offset.max(self.skipped_until));
        self.open_count < max_in_flight && (span < MAX_SPAN || span < max_in_flight as u64 || !self.holds.is_empty())
    }

    /// Whether a probe admits one more record, up to twice the bound.
    pub(crate) fn is_probing(&self, max_in_flight: usize) -> bool {
        self.next_offset < self.probes_until && self.open_count < max_in_flight.saturating_mul(2)
    }

    /// The oldest unsettled record, and the time of its first delivery.
    pub(crate) fn oldest_unsettled(&self) -> Option<(&SequenceNumber, Instant)> {
        Some((self.entries.front()?.number.sequence_number(), self.oldest_times()?.0))
    }

    /// The oldest unsettled record among those that were nacked, or among those that were not.
    pub(crate) fn oldest_nacked(&self, is_nacked: bool) -> Option<&SequenceNumber> {
        self.entries.iter().find_map(|entry| match entry.state {
            RecordState::Open { nacked, .. } if nacked == is_nacked => Some(entry.number.sequence_number()),
            _ => (entry.has_hold && !is_nacked).then(|| entry.number.sequence_number()),
        })
    }

    fn set_nacked(&mut self, record_id: RecordId, value: bool) -> bool {
        let Some(index) = self.find_index(record_id) else { return false };
        let RecordState::Open { nacked, .. } = &mut self.entries[index].state else { return false };
        match (*nacked, value) {
            (false, true) => self.nacked_count += 1,
            (true, false) => self.nacked_count -= 1,
            _ => {}
        }
        *nacked = value;
        true
    }

    fn stages_mut(&mut self, record_id: RecordId) -> Option<(&mut ResequenceStage, &mut Option<ResequenceStage>)> {
        let index = self.find_index(record_id)?;
        let RecordState::Open { stage, reset_from, .. } = &mut self.entries[index].state else { return None };
        Some((stage, reset_from))
    }

    fn describe_unsettled(&self, entry: &TrackedRecord) -> BlockingRecord {
        let sinks =
            entry.has_hold.then(|| self.holds.get(&entry.last_offset)).flatten().map_or(&[][..], |holds| &holds.sinks);
        let (stage, is_nacked, is_given_up, was_stage_reset) = match entry.state {
            RecordState::Open { stage, nacked, is_given_up, reset_from, .. } => {
                (Some(stage), nacked, is_given_up, reset_from.is_some())
            }
            RecordState::Settled => (None, false, false, false),
        };
        BlockingRecord {
            record_id: RecordId { generation: self.generation, offset: entry.last_offset },
            stage,
            is_nacked,
            is_given_up,
            was_stage_reset,
            hold_count: sinks.len(),
            sink: sinks.first().copied().filter(|first| sinks.iter().all(|sink| sink == first)),
        }
    }

    /// The index of the entry that covers this position. Unless ranges are merged on both sides, that is plain
    /// arithmetic.
    #[inline]
    fn find_index(&self, record_id: RecordId) -> Option<usize> {
        let front = self.entries.front()?.last_offset;
        if record_id.generation != self.generation || record_id.offset < front {
            return None;
        }
        let guess = usize::try_from(record_id.offset - front).ok()?;
        if self.entries.get(guess).is_some_and(|entry| entry.last_offset == record_id.offset) {
            return Some(guess);
        }
        self.find_index_slow(record_id)
    }

    fn find_index_slow(&self, record_id: RecordId) -> Option<usize> {
        let guess =
            self.entries.len().wrapping_sub(usize::try_from(self.next_offset.checked_sub(record_id.offset)?).ok()?);
        if self.entries.get(guess).is_some_and(|entry| entry.last_offset == record_id.offset) {
            return Some(guess);
        }
        let index = self.entries.partition_point(|entry| entry.last_offset < record_id.offset);
        (index < self.entries.len()).then_some(index)
    }
}

#[cfg(test)]
mod tests;
