//! Which deliveries of one shard are settled, and how far its checkpoint may move: pure, without I/O.
//!
//! Records are numbered in the order of their first delivery. The watermark is the end of the longest run of settled
//! records from the front. Behind it, settled records between unsettled ones are kept as ranges. A generation is one
//! opening of the shard under one lease: a ticket of an earlier generation is stale.
//!
//! **A pin keeps the watermark before a record,** settled or not. An `AckSet` pins its first record and settles all of
//! its records at once, so that they merge into ranges like any others (A10).
//!
//! **An open record has a [`Stage`].** The first one that has not reached a stage is the *gap* of that stage: a
//! resequencer passes what lies before it (A12).
//!
//! **The watermark also stays before a record that was passed over,** until its identity is confirmed (A17).

use std::collections::{BTreeMap, VecDeque};

use tokio::time::{Duration, Instant};

use crate::{
    state::progress::{
        ack_mark::{LastRecord, Run},
        stage::{SinkId, Stage},
        tracker::{
            entry::{RecordState, TrackedRecord},
            pin::Pins,
            undelivered::Undelivered,
        },
    },
    types::{extended_sequence_number::ExtendedSequenceNumber, id::SequenceNumber},
};

mod entry;
mod pin;
mod reach;
mod ticket;
mod undelivered;

pub(crate) use crate::state::progress::tracker::{
    pin::Pin,
    reach::{Obstacle, Place, Reach},
    ticket::Ticket,
};

/// The most positions between the oldest open record and the newest record, settled ones included, unless
/// `max_in_flight` is larger.
const MAX_SPAN: u64 = 100_000;

/// How many settled entries, beyond the number of open ones, may collect behind an open one before they are merged into
/// ranges. Merging walks all entries, so it waits until it removes about as many entries as it walks.
const LOOSE: usize = 64;

/// The most records of a range, except behind a set. Only the last record of a range can become an anchor (A17).
const RANGE: u64 = 1_024;

/// The end of the settled run: every record below `upto` is settled, and `number` is the last of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watermark {
    pub(crate) upto: u64,
    pub(crate) number: ExtendedSequenceNumber,
}

/// The first record that was passed over and is not confirmed.
#[derive(Debug)]
struct Unconfirmed {
    offset: u64,
    /// The highest watermark before it.
    ceiling: Option<Watermark>,
}

/// The deliveries of one shard.
#[derive(Debug)]
pub(crate) struct Tracker {
    generation: u64,
    next: u64,
    /// Starts at the first open position: the front entry is always open or pinned.
    entries: VecDeque<TrackedRecord>,
    undelivered: Undelivered,
    /// By position.
    pins: BTreeMap<u64, Pins>,
    /// How many records are settled here, and wait in an `AckSet` for their verdict.
    in_sets: usize,
    watermark: Option<Watermark>,
    unconfirmed: Option<Unconfirmed>,
    /// No record was passed over from this position on. The span begins here, or a chunk of leftovers might never fill.
    passed_until: u64,
    open: usize,
    nacked: usize,
    settled_entries: usize,
    merge_at: usize,
    /// For each stage that was asked for: no gap lies before this position.
    cursors: Vec<(Stage, u64)>,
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
    pub(crate) fn deliver(&mut self, number: ExtendedSequenceNumber, arrived_at: Option<i64>, now: Instant) -> Ticket {
        let offset = self.next;
        self.next += 1;
        self.undelivered.pop(arrived_at);
        self.open += 1;
        self.entries.push_back(TrackedRecord {
            last: offset,
            is_pinned: false,
            number,
            state: RecordState::Open {
                since: now,
                arrived_at,
                nacked: false,
                is_given_up: false,
                stage: Stage::DELIVERED,
                setback: None,
            },
        });
        Ticket { generation: self.generation, offset }
    }

    /// Settles a record at any position, even one that waits for a redelivery. False if the ticket is stale or settled.
    pub(crate) fn settle(&mut self, ticket: Ticket) -> bool {
        let Some(index) = self.find(ticket) else { return false };
        let RecordState::Open { nacked, .. } = self.entries[index].state else { return false };
        self.entries[index].state = RecordState::Settled;
        self.open -= 1;
        self.nacked -= usize::from(nacked);
        self.settled_entries += 1;
        // The front entry is the one that holds the watermark, so no other record can move it.
        if index == 0 {
            self.advance();
            return true;
        }
        if self.settled_entries > self.merge_at {
            self.merge();
        }
        true
    }

    /// Moves the watermark over the settled entries at the front.
    fn advance(&mut self) {
        while let Some(TrackedRecord { last, number, .. }) = self.entries.pop_front_if(|entry| entry.is_settled()) {
            self.settled_entries -= 1;
            self.watermark = Some(Watermark { upto: last + 1, number });
        }
    }

    /// Merges neighbouring settled entries into ranges.
    fn merge(&mut self) {
        let mut merged: VecDeque<TrackedRecord> = VecDeque::with_capacity(self.open * 2 + 1);
        for entry in self.entries.drain(..) {
            let can_grow = |range: &TrackedRecord| !(range.last + 1).is_multiple_of(RANGE) || !self.pins.is_empty();
            match merged.back_mut() {
                Some(back) if back.is_settled() && entry.is_settled() && can_grow(back) => *back = entry,
                _ => merged.push_back(entry),
            }
        }
        self.settled_entries = merged.len() - self.open;
        self.merge_at = self.settled_entries + self.open + LOOSE;
        self.entries = merged;
    }

    /// The end of the settled run. None until the first record of the generation is settled.
    pub(crate) fn watermark(&self) -> Option<&Watermark> {
        let mark = self.watermark.as_ref()?;
        match &self.unconfirmed {
            Some(first) if mark.upto > first.offset => first.ceiling.as_ref(),
            _ => Some(mark),
        }
    }

    /// Whether the watermark covers this record.
    pub(crate) fn covers(&self, ticket: Ticket) -> bool {
        ticket.generation == self.generation && self.watermark().is_some_and(|mark| ticket.offset < mark.upto)
    }

    pub(crate) fn new() -> Self {
        Self {
            generation: 0,
            next: 0,
            entries: VecDeque::new(),
            undelivered: Undelivered::default(),
            pins: BTreeMap::new(),
            in_sets: 0,
            watermark: None,
            unconfirmed: None,
            passed_until: 0,
            open: 0,
            nacked: 0,
            settled_entries: 0,
            merge_at: LOOSE,
            cursors: Vec::new(),
            arrivals: 0,
            probes_until: 0,
            written_until: 0,
        }
    }

    /// Begins a generation: every earlier ticket becomes stale.
    pub(crate) fn begin(&mut self) -> u64 {
        *self = Self { generation: self.generation + 1, ..Self::new() };
        self.generation
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Notes a page that was read in this generation: its records, and when the first one arrived.
    pub(crate) fn expect(&mut self, generation: u64, records: usize, arrived_at: Option<i64>) {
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
        self.open() == 0 && self.undelivered.is_empty()
    }

    /// The time since the oldest record arrived that is read and not settled. The service's time is a lower bound, so
    /// the time since the delivery counts where that is longer.
    pub(crate) fn lag(&self, now: Instant, service_time: Option<i64>) -> Option<Duration> {
        let (since, arrived_at) = self.front_times().or_else(|| Some((now, self.undelivered.oldest()?.arrived_at)))?;
        let age = service_time.zip(arrived_at).and_then(|(time, at)| u64::try_from(time.saturating_sub(at)).ok());
        Some(Duration::from_millis(age.unwrap_or(0)).max(now - since))
    }

    /// Numbers the next record, and settles it subject to [`confirm`](Self::confirm).
    pub(crate) fn pass_over(&mut self, number: ExtendedSequenceNumber, arrived_at: Option<i64>, now: Instant) {
        // If the shard has lost records, the mark means another one, and a checkpoint past this one would skip it. So
        // the watermark gets a ceiling just before the first record in doubt.
        if self.unconfirmed.is_none() {
            // The record before this one is the last entry, or else the watermark has passed it already.
            let last = self.entries.back().map(|entry| Watermark { upto: self.next, number: entry.number.clone() });
            self.unconfirmed =
                Some(Unconfirmed { offset: self.next, ceiling: last.or_else(|| self.watermark.clone()) });
        }
        let ticket = self.deliver(number, arrived_at, now);
        self.settle(ticket);
        self.passed_until = self.next;
    }

    /// Lets the watermark cover the records that were passed over.
    pub(crate) fn confirm(&mut self) {
        self.unconfirmed = None;
    }

    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.unconfirmed.is_some()
    }

    /// The offset of the first pin, or else of the next record. A settled record after a pin may be in an open set.
    pub(crate) fn end_before_sets(&self) -> u64 {
        self.pins.first_key_value().map_or(self.next, |(offset, _)| *offset)
    }

    /// How many records before the first pin are settled.
    pub(crate) fn settled_before_sets(&self) -> u64 {
        let open = if self.has_sets() { self.runs().filter(|run| !run.is_settled).count() } else { self.open };
        self.end_before_sets() - open as u64
    }

    /// The records before the first pin. From the first unconfirmed one on they have no identity, because an anchor
    /// there would confirm it to the next reader.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Run<'_>> {
        let front = self.watermark.iter().map(|mark| (mark.upto, true, &mark.number));
        let entries = self.entries.iter().take_while(|entry| !entry.is_pinned);
        let later = entries.map(|entry| (entry.last + 1, entry.is_settled(), &entry.number));
        front.chain(later).map(|(end, is_settled, number)| {
            let is_confirmed = self.unconfirmed.as_ref().is_none_or(|first| end <= first.offset);
            Run { end, is_settled, last: if is_confirmed { LastRecord::Number(number) } else { LastRecord::Unknown } }
        })
    }

    /// Counts an open record as one of a set. If it is the first of the set, it takes the set's pin. False if the
    /// ticket is stale or settled.
    pub(crate) fn join_set(&mut self, ticket: Ticket, sink: SinkId, pin: &mut Option<Pin>) -> bool {
        let Some(index) = self.find(ticket) else { return false };
        let RecordState::Open { since, arrived_at, .. } = self.entries[index].state else { return false };
        self.in_sets += 1;
        self.written_until = self.written_until.max(ticket.offset + 1);
        if pin.is_none_or(|pin| ticket < pin.ticket) {
            self.entries[index].is_pinned = true;
            self.pins.entry(ticket.offset).or_insert(Pins { sinks: Vec::new(), since, arrived_at }).sinks.push(sink);
            if let Some(before) = pin.replace(Pin { ticket, sink }) {
                self.unpin(before, 0);
            }
        }
        true
    }

    /// Removes the pin of a set with this many records. False if the ticket is stale.
    pub(crate) fn unpin(&mut self, Pin { ticket, sink }: Pin, records: usize) -> bool {
        let Some((index, pins)) = self.find(ticket).zip(self.pins.get_mut(&ticket.offset)) else { return false };
        debug_assert!(records <= self.in_sets, "a set has {records} of {} records in sets", self.in_sets);
        self.in_sets -= records;
        pins.sinks.extract_if(.., |own| *own == sink).next();
        if pins.sinks.is_empty() {
            self.pins.remove(&ticket.offset);
            self.entries[index].is_pinned = false;
            self.advance();
        }
        true
    }

    pub(crate) fn has_sets(&self) -> bool {
        !self.pins.is_empty()
    }

    /// The last record that no obstacle precedes or is, apart from those that `passes` accepts.
    pub(crate) fn reach(&self, mut passes: impl FnMut(&Obstacle) -> bool) -> Reach {
        let place = |(offset, number): (u64, &ExtendedSequenceNumber)| {
            (Ticket { generation: self.generation, offset }, number.clone())
        };
        let mut before = self.watermark.as_ref().map(|mark| (mark.upto - 1, &mark.number));
        for entry in &self.entries {
            let obstacle = (!entry.is_settled()).then(|| self.obstacle(entry)).filter(|obstacle| !passes(obstacle));
            if obstacle.is_some() {
                return Reach { last: before.map(place), obstacle };
            }
            before = Some((entry.last, &entry.number));
        }
        Reach { last: before.map(place), obstacle: None }
    }

    /// Notes that an open record has reached a stage. Returns whether all records before it have.
    #[inline]
    pub(crate) fn arrive(&mut self, ticket: Ticket, to: Stage) -> bool {
        self.arrivals += 1;
        // Most records arrive in order, and before the next one is delivered.
        if let (Some((of, cursor)), Some(TrackedRecord { last, state: RecordState::Open { stage, .. }, .. })) =
            (self.cursors.first_mut(), self.entries.back_mut())
            && (*of, *cursor, *last, self.generation) == (to, ticket.offset, ticket.offset, ticket.generation)
        {
            (*stage, *cursor) = (to, ticket.offset + 1);
            return true;
        }
        self.arrive_late(ticket, to)
    }

    fn arrive_late(&mut self, ticket: Ticket, to: Stage) -> bool {
        if let Some((stage, _)) = self.open_record(ticket) {
            *stage = to;
        }
        match self.cursors.iter_mut().find(|(stage, _)| *stage == to) {
            Some((_, cursor)) if *cursor == ticket.offset => {
                *cursor += 1;
                true
            }
            _ => self.gap(to).is_none_or(|gap| ticket < gap.ticket),
        }
    }

    /// Notes that an open record has to reach the stages after this one again.
    pub(crate) fn set_back(&mut self, ticket: Ticket, to: Stage, is_in_sink: bool) {
        let Some((stage, setback)) = self.open_record(ticket) else { return };
        *setback = (*setback).max(Some(if is_in_sink { Stage::SINK } else { *stage }));
        *stage = to.min(*stage);
        for (_, cursor) in self.cursors.iter_mut().filter(|(stage, _)| to < *stage) {
            *cursor = ticket.offset.min(*cursor);
        }
    }

    /// Whether an earlier attempt of a record has reached the sink. Only the first call after that attempt says so.
    pub(crate) fn take_repeat(&mut self, ticket: Ticket) -> bool {
        let Some((_, setback @ Some(Stage::SINK))) = self.open_record(ticket) else { return false };
        *setback = Some(Stage::DELIVERED);
        true
    }

    /// The first record that is open and has not reached this stage.
    pub(crate) fn gap(&mut self, of: Stage) -> Option<Obstacle> {
        let at = self.cursors.iter().position(|(stage, _)| *stage == of).unwrap_or_else(|| {
            self.cursors.push((of, 0));
            self.cursors.len() - 1
        });
        let offset = self.cursors[at].1.max(self.entries.front().map_or(self.next, |front| front.last));
        let from = self.find(Ticket { generation: self.generation, offset }).unwrap_or(self.entries.len());
        let gap = self
            .entries
            .range(from..)
            .find(|entry| matches!(entry.state, RecordState::Open { stage, .. } if stage < of));
        self.cursors[at].1 = gap.map_or(self.next, |gap| gap.last);
        gap.map(|gap| self.obstacle(gap))
    }

    /// Whether these are the first unsettled records, without another one between them, and no `AckSet` holds one.
    pub(crate) fn is_front(&self, first: Ticket, last: Ticket, records: usize) -> bool {
        self.pins.is_empty() && self.find(first) == Some(0) && last.offset + 1 == first.offset + records as u64
    }

    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// Whether a record is neither settled nor in a set.
    pub(crate) fn is_open(&self, ticket: Ticket) -> bool {
        self.find(ticket).is_some_and(|index| matches!(self.entries[index].state, RecordState::Open { .. }))
    }

    /// Admits this many records beyond the bounds.
    pub(crate) fn probe(&mut self, records: usize) {
        self.probes_until = self.probes_until.max(self.next + records as u64);
    }

    /// The first record that is neither settled nor in a set, and when it was delivered.
    pub(crate) fn first_open(&self) -> Option<(Ticket, Instant)> {
        self.entries.iter().take_while(|_| self.open > 0).find_map(|entry| match entry.state {
            RecordState::Open { since, .. } => Some((self.ticket(entry.last), since)),
            RecordState::Settled => None,
        })
    }

    /// The first record of the first set, and when it was delivered.
    pub(crate) fn first_pinned(&self) -> Option<(Ticket, Instant)> {
        self.pins.first_key_value().map(|(offset, pins)| (self.ticket(*offset), pins.since))
    }

    /// A record that is open or begins a set, and when it was delivered.
    pub(crate) fn unsettled(&self, ticket: Ticket) -> Option<(Obstacle, Instant)> {
        let entry = &self.entries[self.find(ticket)?];
        let since = match entry.state {
            RecordState::Open { since, .. } => since,
            RecordState::Settled => self.pins.get(&ticket.offset)?.since,
        };
        Some((self.obstacle(entry), since))
    }

    /// Notes that the sink has taken a record, and not merely that it is settled.
    #[inline]
    pub(crate) fn written(&mut self, ticket: Ticket) {
        if ticket.generation == self.generation {
            self.written_until = self.written_until.max(ticket.offset + 1);
        }
    }

    /// The last record that the sink or a set has taken.
    pub(crate) fn last_written(&self) -> Option<Ticket> {
        self.written_until.checked_sub(1).map(|offset| self.ticket(offset))
    }

    /// Notes that an open record gets no more attempts. False if that is known already.
    pub(crate) fn give_up(&mut self, ticket: Ticket) -> bool {
        let Some(index) = self.find(ticket) else { return false };
        let RecordState::Open { is_given_up, .. } = &mut self.entries[index].state else { return false };
        !std::mem::replace(is_given_up, true)
    }

    /// Whether a record with this number is neither settled nor in a set.
    pub(crate) fn has_open(&self, number: &SequenceNumber) -> bool {
        let is_open = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { .. });
        self.entries.iter().filter(is_open).any(|entry| entry.number.sequence_number() == number)
    }

    /// The unsettled records that get no more attempts, oldest first.
    pub(crate) fn given_up(&self) -> impl Iterator<Item = Ticket> {
        let is_given_up = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, .. });
        self.entries.iter().filter(is_given_up).map(|entry| self.ticket(entry.last))
    }

    /// Whether a record is held for its dead letter.
    pub(crate) fn awaits_letter(&self) -> bool {
        let awaits =
            |entry: &TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: true, nacked: false, .. });
        self.entries.iter().any(awaits)
    }

    /// Whether a record that was delivered up to this time is on its way to the first resequencer.
    pub(crate) fn has_in_steps(&self, until: Instant) -> bool {
        self.entries.iter().any(|entry| match entry.state {
            RecordState::Open { since, nacked, stage, .. } => !nacked && stage == Stage::DELIVERED && since <= until,
            RecordState::Settled => false,
        })
    }

    /// How many records from `first` to `last` the sink has taken or may still take, at most, if so many of them are
    /// given up. A settled record behind the last one that was written or passed over was filtered.
    pub(crate) fn spared(&self, first: Ticket, last: Ticket, given_up: u64) -> u64 {
        if self.written_until.max(self.passed_until) > first.offset {
            return last.offset + 1 - first.offset - given_up;
        }
        let [from, to] = [first, last].map(|end| self.entries.partition_point(|entry| entry.last < end.offset));
        let is_undecided = |entry: &&TrackedRecord| matches!(entry.state, RecordState::Open { is_given_up: false, .. });
        self.entries.range(from..to).filter(is_undecided).count() as u64
    }

    /// Names a counter or a cursor that disagrees with the entries. It walks them all, so it is for debug builds.
    pub(crate) fn inconsistency(&self) -> Option<&'static str> {
        let count = |is_so: fn(&RecordState) -> bool| self.entries.iter().filter(|entry| is_so(&entry.state)).count();
        let has_gap_before = |(of, cursor): &(Stage, u64)| {
            let mut before = self.entries.iter().take_while(|entry| entry.last < *cursor);
            *cursor > self.next
                || before.any(|entry| matches!(entry.state, RecordState::Open { stage, .. } if stage < *of))
        };
        let pinned = self.entries.iter().filter(|entry| entry.is_pinned).map(|entry| &entry.last);
        let upto = self.watermark.as_ref().map_or(0, |mark| mark.upto);
        let checks = [
            ("open", self.open == count(|state| matches!(state, RecordState::Open { .. }))),
            ("nacked", self.nacked == count(|state| matches!(state, RecordState::Open { nacked: true, .. }))),
            ("settled_entries", self.settled_entries == count(|state| matches!(state, RecordState::Settled))),
            ("pins", pinned.eq(self.pins.keys())),
            ("in_sets", self.pins.is_empty() == (self.in_sets == 0)),
            ("watermark", upto == self.entries.front().map_or(self.next, |front| front.last)),
            ("next", self.entries.back().is_none_or(|back| back.last + 1 == self.next)),
            ("cursors", !self.cursors.iter().any(has_gap_before)),
        ];
        checks.into_iter().find(|(_, holds)| !holds).map(|(name, _)| name)
    }

    fn ticket(&self, offset: u64) -> Ticket {
        Ticket { generation: self.generation, offset }
    }

    pub(crate) fn number_of(&self, ticket: Ticket) -> Option<&SequenceNumber> {
        Some(self.entries[self.find(ticket)?].number.sequence_number())
    }

    /// Notes that every record from before this time was read in this generation.
    pub(crate) fn read_until(&mut self, generation: u64, time: i64) {
        if generation == self.generation {
            self.undelivered.read_until(time);
        }
    }

    /// The time before which every record was delivered, and none waits for a redelivery.
    pub(crate) fn delivered_until(&self) -> Option<i64> {
        let nacked = self.entries.iter().take_while(|_| self.nacked > 0).find_map(|entry| match entry.state {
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
    fn front_times(&self) -> Option<(Instant, Option<i64>)> {
        match self.entries.front()? {
            TrackedRecord { state: RecordState::Open { since, arrived_at, .. }, .. } => Some((*since, *arrived_at)),
            settled => self.pins.get(&settled.last).map(|pins| (pins.since, pins.arrived_at)),
        }
    }

    /// Notes that the record is nacked: it stays open, but the user no longer holds it. False if the ticket is
    /// stale or settled.
    pub(crate) fn nack(&mut self, ticket: Ticket) -> bool {
        self.set_nacked(ticket, true)
    }

    /// Notes that the record is redelivered. False if the ticket is stale or settled.
    pub(crate) fn redeliver(&mut self, ticket: Ticket) -> bool {
        self.set_nacked(ticket, false)
    }

    /// How many records were delivered in this generation.
    pub(crate) fn delivered(&self) -> u64 {
        self.next
    }

    /// The number of unsettled records, including those that wait for a redelivery.
    pub(crate) fn open(&self) -> usize {
        self.open + self.in_sets
    }

    /// The number of unsettled records that the user or the dead-letter writer holds.
    pub(crate) fn held(&self) -> usize {
        self.open() - self.nacked
    }

    /// Whether one more record may be delivered under this bound of unsettled records.
    pub(crate) fn has_room(&self, max_in_flight: usize) -> bool {
        let span = self.entries.front().map_or(0, |front| self.next - front.last.max(self.passed_until));
        self.open < max_in_flight && (span < MAX_SPAN || span < max_in_flight as u64 || !self.pins.is_empty())
    }

    /// Whether a probe admits one more record, up to twice the bound.
    pub(crate) fn is_probing(&self, max_in_flight: usize) -> bool {
        self.next < self.probes_until && self.open < max_in_flight.saturating_mul(2)
    }

    /// The oldest unsettled record, and the time of its first delivery.
    pub(crate) fn oldest(&self) -> Option<(&SequenceNumber, Instant)> {
        Some((self.entries.front()?.number.sequence_number(), self.front_times()?.0))
    }

    /// The oldest unsettled record among those that were nacked, or among those that were not.
    pub(crate) fn oldest_nacked(&self, is_nacked: bool) -> Option<&SequenceNumber> {
        self.entries.iter().find_map(|entry| match entry.state {
            RecordState::Open { nacked, .. } if nacked == is_nacked => Some(entry.number.sequence_number()),
            _ => (entry.is_pinned && !is_nacked).then(|| entry.number.sequence_number()),
        })
    }

    fn set_nacked(&mut self, ticket: Ticket, value: bool) -> bool {
        let Some(index) = self.find(ticket) else { return false };
        let RecordState::Open { nacked, .. } = &mut self.entries[index].state else { return false };
        match (*nacked, value) {
            (false, true) => self.nacked += 1,
            (true, false) => self.nacked -= 1,
            _ => {}
        }
        *nacked = value;
        true
    }

    fn open_record(&mut self, ticket: Ticket) -> Option<(&mut Stage, &mut Option<Stage>)> {
        let index = self.find(ticket)?;
        let RecordState::Open { stage, setback, .. } = &mut self.entries[index].state else { return None };
        Some((stage, setback))
    }

    fn obstacle(&self, entry: &TrackedRecord) -> Obstacle {
        let sinks = entry.is_pinned.then(|| self.pins.get(&entry.last)).flatten().map_or(&[][..], |pins| &pins.sinks);
        let (stage, is_nacked, is_given_up, is_set_back) = match entry.state {
            RecordState::Open { stage, nacked, is_given_up, setback, .. } => {
                (Some(stage), nacked, is_given_up, setback.is_some())
            }
            RecordState::Settled => (None, false, false, false),
        };
        Obstacle {
            ticket: Ticket { generation: self.generation, offset: entry.last },
            stage,
            is_nacked,
            is_given_up,
            is_set_back,
            pins: sinks.len(),
            sink: sinks.first().copied().filter(|first| sinks.iter().all(|sink| sink == first)),
        }
    }

    /// The index of the entry that covers this position. Unless ranges are merged on both sides, that is plain
    /// arithmetic.
    #[inline]
    fn find(&self, ticket: Ticket) -> Option<usize> {
        let front = self.entries.front()?.last;
        if ticket.generation != self.generation || ticket.offset < front {
            return None;
        }
        let guess = usize::try_from(ticket.offset - front).ok()?;
        if self.entries.get(guess).is_some_and(|entry| entry.last == ticket.offset) {
            return Some(guess);
        }
        self.search(ticket)
    }

    fn search(&self, ticket: Ticket) -> Option<usize> {
        let guess = self.entries.len().wrapping_sub(usize::try_from(self.next.checked_sub(ticket.offset)?).ok()?);
        if self.entries.get(guess).is_some_and(|entry| entry.last == ticket.offset) {
            return Some(guess);
        }
        let index = self.entries.partition_point(|entry| entry.last < ticket.offset);
        (index < self.entries.len()).then_some(index)
    }
}

#[cfg(test)]
mod tests;
