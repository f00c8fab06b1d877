//! Judges what the sinks hold against what was put.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    hash::{DefaultHasher, Hash, Hasher},
    mem,
};

use super::{
    item::{Item, Payload, RecordId, generation, items},
    ledger::{Allowance, Ledger},
    plan::{Order, Plan, Sink, Site, Step},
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
    /// When each record was last given up.
    given_up: BTreeMap<RecordId, u64>,
    /// When a record of each shard was last given up.
    given_up_at: BTreeMap<u64, u64>,
    /// When an item of each record was last written.
    written_at: BTreeMap<RecordId, u64>,
    pub(super) ledger: Ledger,
    /// The records that always fail, each with the function that fails it.
    bad: BTreeMap<RecordId, Site>,
    /// The good records that were put around bad ones once the faults were over.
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
        let (arrived, given_up, history) = Default::default();
        Self {
            plan,
            clock,
            owed,
            arrived,
            given_up,
            given_up_at: BTreeMap::new(),
            written_at: BTreeMap::new(),
            ledger: Ledger::default(),
            bad: BTreeMap::new(),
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

    /// Notes that one call has failed these items, in a way that uses an attempt unless the sink is down.
    pub(super) fn blame(&mut self, items: &[Item]) {
        for record in records(items) {
            self.ledger.failed(record, false);
        }
    }

    /// Notes that the function at this site has failed these deliveries with a plain error, and checks that a bad
    /// record gets no more calls than it has attempts.
    pub(super) fn failed<'a>(&mut self, site: Site, deliveries: impl IntoIterator<Item = &'a Delivery<Payload>>) {
        let deliveries: Vec<_> = deliveries.into_iter().collect();
        self.judge_failure(site, &deliveries, deliveries.len() > 1 && !self.plan.halves());
    }

    /// The same for a delivery that the function drops.
    pub(super) fn dropped(&mut self, site: Site, delivery: &Delivery<Payload>) {
        self.judge_failure(site, &[delivery], delivery.attempt() == 1);
    }

    /// `is_doubtful`: the failure may be that of another record, or a cancellation.
    fn judge_failure(&mut self, site: Site, deliveries: &[&Delivery<Payload>], is_doubtful: bool) {
        let items = items(deliveries.iter().copied());
        if site == Site::Sink && self.plan.halves() && !self.is_alone(&items) {
            return;
        }
        self.blame_together(site, &items);
        for delivery in deliveries {
            let item = delivery.payload().item;
            if self.has_bad(site, &[item])
                && let Some((calls, attempts)) = self.ledger.failed_for_certain(delivery, is_doubtful)
                && calls > attempts
            {
                self.violate(format!("too often: {item:?} has {calls} counted calls, and {attempts} attempts"));
            }
        }
    }

    /// Notes that these items are nacked together. A bystander is not to blame for a bad record among them.
    pub(super) fn blame_together(&mut self, site: Site, items: &[Item]) {
        let has_bad = self.has_bad(site, items);
        for record in records(items) {
            self.ledger.failed(record, has_bad && self.bystanders.contains(&record));
        }
    }

    /// Whether halving ends at these items: one item, or one record that has to stay whole.
    pub(super) fn is_alone(&self, items: &[Item]) -> bool {
        items.len() == 1 || self.plan.has_exact_positions() && records(items).len() == 1
    }

    /// Notes records that always fail at this site.
    pub(super) fn add_bad(&mut self, records: &[RecordId], site: Site) {
        self.note(&format!("{records:?} are bad at {site:?}"));
        self.bad.extend(records.iter().map(|record| (*record, site)));
    }

    pub(super) fn add_bystanders(&mut self, records: &[RecordId]) {
        self.bystanders.extend(records);
    }

    /// Whether the function at this site always fails one of these items. Half of a bad record's parts are bad.
    pub(super) fn has_bad(&self, site: Site, items: &[Item]) -> bool {
        let is_bad_part = |item: Item| item == Item::whole(item.record) || item.hash(15, 2) == 0;
        items.iter().any(|item| self.bad.get(&item.record) == Some(&site) && is_bad_part(*item))
    }

    /// How many records make a function panic each time.
    pub(super) fn panicking_records(&self) -> usize {
        self.bad.values().filter(|site| self.plan.panics_at(**site)).count()
    }

    /// Whether a sink has got this item, or for a step any item of its record.
    pub(super) fn is_repeat(&self, site: Site, item: Item) -> bool {
        if site == Site::Sink { self.rows.contains(&item) } else { self.written_at.contains_key(&item.record) }
    }

    /// Checks that a record has deserved its dead letter or its error.
    pub(super) fn check_blame(&mut self, record: RecordId, reason: &str) {
        let allowance = Allowance {
            shared_write: !self.plan.isolates_last_attempts(),
            drop_at_end: reason == "dropped" && self.plan.may_drop_deliveries(),
            drop_by_panic: reason == "dropped by a panic" && self.plan.panics.is_some(),
            seen_late: reason.starts_with("panicked") && self.plan.uses_blocking_pool(),
            across_leases: reason.starts_with("panicked")
                && matches!(self.plan.sink, Sink::Folds(_) | Sink::NamedFolds(_) | Sink::Archive(_)),
        };
        if !reason.starts_with("older than") && !self.ledger.may_be_given_up(record, allowance) {
            let failures = self.ledger.describe(record);
            self.violate(format!("blameless: {record:?} is given up as {reason:?}, after these failures: {failures}"));
        }
    }

    /// Notes a dead letter.
    pub(super) fn given_up(&mut self, record: RecordId) {
        self.note(&format!("{record:?} is given up"));
        self.owed.retain(|(item, _), _| item.record != record);
        self.given_up.insert(record, self.clock.millis());
        self.given_up_at.insert(record.shard, self.clock.millis());
    }

    /// When an older record of the same shard was last written.
    pub(super) fn last_written_before(&self, record: RecordId) -> Option<u64> {
        self.written_at.range(RecordId { index: 0, ..record }..record).map(|(_, at)| *at).max()
    }

    /// When a record of any shard was last written that had been put by this time.
    pub(super) fn last_written_of_older(&self, time: u64) -> Option<u64> {
        let older = self.arrived.iter().filter(|(_, put)| put.is_some_and(|put| put <= time));
        older.filter_map(|(item, _)| self.written_at.get(&item.record).copied()).max()
    }

    pub(super) fn last_arrived(&self) -> Option<Item> {
        self.arrived.last().map(|(item, _)| *item)
    }

    /// How many different records were given up since this time.
    pub(super) fn given_up_since(&self, time: u64) -> usize {
        self.given_up.values().filter(|at| **at >= time).count()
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

    /// Notes that the operator has asked for the records of this stream from before the first start.
    pub(super) fn reads_history(&mut self, stream: usize) {
        self.history.retain(|item| item.record.stream != stream);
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
            let put = put.filter(|_| !self.given_up.contains_key(&item.record));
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

fn records(items: &[Item]) -> BTreeSet<RecordId> {
    items.iter().map(|item| item.record).collect()
}
