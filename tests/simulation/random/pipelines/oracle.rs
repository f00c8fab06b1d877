//! Judges what the sinks hold against what was put.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    hash::{DefaultHasher, Hash, Hasher},
    mem,
};

use super::{
    item::{Item, Payload, RecordId, generation},
    plan::{Order, Plan, Step},
};
use crate::{Delivery, TooOld, simulation::model::clock::Clock};

/// The `max_age` of a run that has one, in milliseconds.
pub(super) const MAX_AGE: u64 = 20_000;

/// Where an item belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Sink,
    /// The second sink of the step with this index.
    Tee(usize),
}

/// A generation of a shard, and a partition key.
type Lane = ((usize, u64), Option<String>);

pub(super) struct Oracle {
    plan: Plan,
    clock: Clock,
    /// What has yet to arrive, each with the time at which its record was put.
    owed: BTreeMap<(Item, Place), u64>,
    /// What the sink has got, in order, each with that time if it was owed.
    arrived: Vec<(Item, Option<u64>)>,
    given_up: BTreeSet<RecordId>,
    /// When a record of each shard was last given up.
    given_up_at: BTreeMap<u64, u64>,
    /// When an item of each record was last written.
    written_at: BTreeMap<RecordId, u64>,
    /// The records that a function of the program has failed.
    blamed: BTreeSet<RecordId>,
    /// The records that have failed in one outage, each with the end of that outage.
    in_outage: BTreeMap<RecordId, u64>,
    /// The records that always fail, and the good records that were put around them.
    bad: BTreeSet<RecordId>,
    bystanders: BTreeSet<RecordId>,
    /// What was put before the first start of a consumer that does not read history.
    history: BTreeSet<Item>,
    /// What the sink has never got of that history, which a start reads once it has been given `horizon()`.
    unwritten_history: BTreeSet<Item>,
    rows: BTreeSet<Item>,
    /// The last row of each shard.
    last: BTreeMap<(usize, u64), Item>,
    /// The latest row of each shard and key of a relay.
    latest_of_key: BTreeMap<(usize, u64, u64), Item>,
    /// What an ending has written under each lease, for each key if it keeps only the order of keys.
    written_in_order: BTreeMap<Lane, BTreeSet<Item>>,
    /// The streams that a seek may have moved back.
    sought: BTreeSet<usize>,
    violation: Option<String>,
    log: Vec<String>,
}

impl Oracle {
    pub(super) fn new(plan: Plan, clock: Clock) -> Self {
        let (owed, rows, last, sought) = Default::default();
        let (arrived, given_up, blamed, history) = Default::default();
        Self {
            plan,
            clock,
            owed,
            arrived,
            given_up,
            given_up_at: BTreeMap::new(),
            written_at: BTreeMap::new(),
            blamed,
            in_outage: BTreeMap::new(),
            bad: BTreeSet::new(),
            bystanders: BTreeSet::new(),
            history,
            unwritten_history: BTreeSet::new(),
            rows,
            last,
            latest_of_key: BTreeMap::new(),
            written_in_order: BTreeMap::new(),
            sought,
            violation: None,
            log: Vec::new(),
        }
    }

    /// Notes a record, and what the steps will make of it.
    pub(super) fn put(&mut self, record: RecordId) {
        let (mut items, now) = (vec![Item::whole(record)], self.clock.millis());
        for (at, step) in self.plan.steps.iter().enumerate() {
            match *step {
                Step::Split(most) => items = items.into_iter().flat_map(|item| item.parts(at, most)).collect(),
                Step::Filter => items.retain(|item| item.is_kept(at)),
                Step::Tee(_) | Step::TeeToSet(_) => {
                    self.owed.extend(items.iter().map(|item| ((*item, Place::Tee(at)), now)));
                }
                _ => {}
            }
        }
        self.owed.extend(items.into_iter().map(|item| ((item, Place::Sink), now)));
    }

    /// Notes rows that take effect.
    pub(super) fn written(&mut self, place: Place, items: &[Item]) {
        self.note(&format!("{place:?} stores {items:?}"));
        for item in items {
            self.written_at.insert(item.record, self.clock.millis());
            let put = self.owed.remove(&(*item, place));
            self.arrived.extend((place == Place::Sink).then_some((*item, put)));
            if place == Place::Sink {
                self.unwritten_history.remove(item);
                self.check_key_order(*item, put.is_some_and(|put| !self.may_be_skipped(put)));
            }
            if place != Place::Sink || self.sought.contains(&item.record.stream) {
                continue;
            }
            if self.history.contains(item) && !self.plan.may_forget_its_beginning() {
                self.violate(format!("too early: {item:?} is from before the first start"));
            }
            if !self.rows.insert(*item) && self.plan.is_exactly_once() {
                self.violate(format!("repeated: {item:?} is in the sink twice"));
            }
            let last = self.last.insert((item.record.stream, item.record.shard), *item);
            if let Some(last) = last.filter(|last| last > item && self.plan.is_ordered()) {
                self.violate(format!("disorder: {item:?} is written after {last:?}"));
            }
        }
    }

    fn check_key_order(&mut self, item: Item, is_first_copy: bool) {
        let Some(relaying) = self.plan.ordered_relay() else { return };
        let key = (item.record.stream, item.record.shard, relaying.key_of(item));
        let latest = self.latest_of_key.get(&key).map_or(item, |latest| item.max(*latest));
        self.latest_of_key.insert(key, latest);
        if is_first_copy && latest > item {
            self.violate(format!("overtaken: the first copy of {item:?} follows {latest:?} of its key"));
        }
    }

    /// Checks that these rows, which an ending has just written, have overtaken none of the same lease.
    pub(super) fn check_requested_order<'a>(&mut self, rows: impl IntoIterator<Item = &'a Delivery<Payload>>) {
        let Some(order) = self.plan.requested_order() else { return };
        for row in rows.into_iter().filter(|row| !row.is_probe()) {
            let key = match (order, row.partition_key()) {
                (Order::Shard, _) => None,
                (Order::Key, Some(key)) => Some(key.to_owned()),
                (Order::Key, None) => continue,
            };
            let (item, written) =
                (row.payload().item, self.written_in_order.entry((generation(row), key)).or_default());
            let is_new = written.insert(item);
            if let Some(later) = written.last().copied().filter(|last| is_new && *last != item) {
                self.violate(format!("disorder: {item:?} is written after {later:?}"));
            }
        }
    }

    /// Notes that a function of the program has failed these items.
    pub(super) fn blame(&mut self, items: &[Item]) {
        self.blamed.extend(items.iter().map(|item| item.record));
    }

    /// Notes that these items have failed in an outage that ends at this time. A second outage looks like poison.
    pub(super) fn failed_in_outage(&mut self, items: &[Item], until: u64) {
        for item in items {
            if *self.in_outage.entry(item.record).or_insert(until) != until {
                self.blamed.insert(item.record);
            }
        }
    }

    /// Whether a record may be given up although it has failed only in an outage (B3).
    fn may_fall_to_outage(&self, record: RecordId) -> bool {
        // Two sinks that the program settles by hand count as one function.
        let has_other_sink = self.plan.any(|step| matches!(step, Step::TeeToSet(_)));
        has_other_sink && self.in_outage.contains_key(&record)
    }

    /// Notes records that always fail, or good records beside them.
    pub(super) fn classify(&mut self, records: &[RecordId], are_bad: bool) {
        if are_bad { &mut self.bad } else { &mut self.bystanders }.extend(records);
    }

    pub(super) fn has_bad(&self, items: &[Item]) -> bool {
        items.iter().any(|item| self.bad.contains(&item.record))
    }

    /// Whether a record is to blame. A bystander that has shared a write with a bad record is not, unless an outage has
    /// failed it too, or the library cannot give its last attempt a write of its own.
    fn is_to_blame(&self, record: RecordId) -> bool {
        let is_protected = self.bystanders.contains(&record)
            && !self.in_outage.contains_key(&record)
            && self.plan.isolates_last_attempts();
        self.blamed.contains(&record) && !is_protected
    }

    /// Checks that a record has deserved its dead letter or its error. A batch that the library takes back has not.
    pub(super) fn check_blame(&mut self, record: RecordId, reason: &str) {
        // The sinks of `process_chunks` blame the rows that time out alone, but `map_retrying` has a timeout too.
        let may_time_out = !self.plan.processes_chunks() || self.plan.any(|step| matches!(step, Step::Retrying { .. }));
        let has_timed_out = may_time_out && reason.starts_with("the call took more");
        let is_by_time = reason.starts_with("older than") || has_timed_out;
        // The target of a relay has denied the record, or its `delivery_timeout` is over.
        if reason.contains("was not published") {
            return;
        }
        let is_dropped = reason == "dropped" || reason == "dropped by a panic" && self.plan.panics.is_some();
        let is_by_program = is_dropped && self.plan.may_drop_deliveries();
        if !self.is_to_blame(record) && !self.may_fall_to_outage(record) && !is_by_time && !is_by_program {
            self.violate(format!(
                "blameless: {record:?} is given up as {reason:?}, although at most an outage has failed it"
            ));
        }
    }

    /// Notes a dead letter.
    pub(super) fn given_up(&mut self, record: RecordId) {
        self.note(&format!("{record:?} is given up"));
        self.owed.retain(|(item, _), _| item.record != record);
        self.given_up.insert(record);
        self.given_up_at.insert(record.shard, self.clock.millis());
    }

    /// When an older record of the same shard was last written.
    pub(super) fn last_written_before(&self, record: RecordId) -> Option<u64> {
        self.written_at.range(RecordId { index: 0, ..record }..record).map(|(_, at)| *at).max()
    }

    pub(super) fn last_arrived(&self) -> Option<Item> {
        self.arrived.last().map(|(item, _)| *item)
    }

    pub(super) fn last_given_up(&self, shard: u64) -> Option<u64> {
        self.given_up_at.get(&shard).copied()
    }

    /// Notes the first start at `latest` or `ago`: nothing that was put so far is to be read.
    pub(super) fn begins(&mut self) {
        self.history = mem::take(&mut self.owed).into_keys().map(|(item, _)| item).collect();
        self.unwritten_history.clone_from(&self.history);
    }

    pub(super) fn unwritten_history(&self) -> usize {
        self.unwritten_history.len()
    }

    /// Notes that the operator has asked for the records from before the first start.
    pub(super) fn reads_history(&mut self) {
        self.history.clear();
    }

    /// Notes that a stream is deleted with all its records.
    pub(super) fn deleted(&mut self, stream: usize) {
        self.owed.retain(|(item, _), _| item.record.stream != stream);
        for (_, put) in self.arrived.iter_mut().filter(|(item, _)| item.record.stream == stream) {
            *put = None;
        }
    }

    /// How many rows the sink has got.
    pub(super) fn rows(&self) -> usize {
        self.arrived.len()
    }

    /// Notes that the sink has only its first rows again.
    pub(super) fn restored(&mut self, rows: usize) {
        for (item, put) in self.arrived.split_off(rows) {
            let put = put.filter(|_| !self.given_up.contains(&item.record));
            self.owed.extend(put.map(|put| ((item, Place::Sink), put)));
        }
        self.rows = self.arrived.iter().map(|(item, _)| *item).collect();
        self.last = self.arrived.iter().map(|(item, _)| ((item.record.stream, item.record.shard), *item)).collect();
    }

    pub(super) fn seeks(&mut self, stream: usize) {
        self.sought.insert(stream);
    }

    /// What has yet to arrive of the records that were put before this time.
    pub(super) fn missing(&self, before: u64) -> Vec<(Item, Place)> {
        let is_owed = |put: u64| put < before && !self.may_be_skipped(put);
        self.owed.iter().filter(|(_, put)| is_owed(**put)).map(|(owed, _)| *owed).collect()
    }

    /// A record that is skipped for its age leaves no trace, so any record of that age may be one.
    fn may_be_skipped(&self, put: u64) -> bool {
        self.plan.source.too_old == Some(TooOld::Skip) && put + MAX_AGE <= self.clock.millis()
    }

    /// Keeps the first violation.
    pub(super) fn violate(&mut self, what: String) {
        self.note(&what);
        self.violation.get_or_insert(what);
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.violation.clone()
    }

    pub(super) fn note(&mut self, what: &str) {
        self.log.push(format!("{:>7} {what}", self.clock.millis()));
    }

    /// A hash of all that has happened.
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.log.hash(&mut hasher);
        hasher.finish()
    }

    /// Prints as many of the last entries as `KINESIS_STREAM_LOG` says.
    pub(super) fn print_log(&self) {
        let entries = env::var("KINESIS_STREAM_LOG").map_or(0, |entries| entries.parse().unwrap());
        for entry in &self.log[self.log.len().saturating_sub(entries)..] {
            println!("{entry}");
        }
    }
}
