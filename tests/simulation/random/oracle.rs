//! An observer that sees everything, keeps the true state of a stream and its consumers, and notes every violation of
//! the invariants:
//!
//! - Every record is delivered. The first deliveries of a key's records follow the order in which they were put.
//! - A shard is read once its parents are read and settled, and from its checkpoint on without a gap. Under
//!   `remember_acks` it may leave out records that were settled when its lease was taken, and no others.
//! - A record is delivered again only if it was given back, or under a new lease whose checkpoint does not cover it.
//! - A checkpoint never moves back and never passes a record that is not settled. A released lease covers every record
//!   that was settled. A record whose commit returned `Stored` is covered, under one epoch.
//! - A record counts as settled, too, once it is a dead letter. Then it has failed `max_attempts` times under one
//!   lease, apart from outages that the check can see. It never has more counted calls. An error settles nothing.
//! - A probe repeats only an acknowledged record, and only after leases have ended without progress.
//! - A checkpoint is reported as lost only if the service no longer keeps it, and only once under each lease.
//! - Epochs grow by one, and an old epoch writes nothing. An instance takes a lease from another one only after the
//!   lease stood still for its time to live. From then on the old owner delivers nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
    thread,
};

use kinesis_stream_seeds::Rng;

use self::ordeal::OpenRecord;
use super::outages::{Checker, Outages};
use crate::simulation::model::clock::Clock;

use crate::types::{commit::Commit, extended_sequence_number::ExtendedSequenceNumber, id::ShardId};

mod counts;
mod latency;
mod lease_writes;
mod losses;
mod ordeal;
mod recorded_table;
mod replay;

pub(crate) use self::{counts::Counts, recorded_table::RecordedTable};

/// How many entries of its log a run prints.
const LOG: &str = "KINESIS_STREAM_LOG";

/// A record: its shard, and its index in the shard.
pub(crate) type RecordRef = (String, usize);

/// How far the clocks of instances may differ, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClockSkew {
    /// A lease may seem to expire this much too early.
    pub(crate) early: u64,
    /// A holder may believe in its lease for this long after another instance has taken it.
    pub(crate) late: u64,
}

/// The true state of a stream and its consumers.
#[derive(Debug)]
pub(crate) struct Oracle {
    pub(crate) clock: Clock,
    pub(crate) skew: ClockSkew,
    /// How many attempts a record has.
    pub(crate) max_attempts: Option<u32>,
    /// The instances whose programs have ended at a refused aggregate (R12).
    pub(crate) refused_owners: BTreeSet<String>,
    /// The instances with a shard that is stalled at a record which an error has carried (L12).
    pub(crate) stalled_owners: BTreeSet<String>,
    /// Owner ids under which two instances run.
    pub(crate) duplicate_owners: BTreeSet<String>,
    models: BTreeMap<String, ShardModel>,
    keys: Vec<KeyModel>,
    /// The changes of leases, in words.
    log: Vec<String>,
    violations: Vec<String>,
    /// A hash of everything that happened.
    fingerprint: DefaultHasher,
    pub(crate) counts: Counts,
    /// No worker gives records back any more.
    pub(crate) faults_are_over: bool,
    /// Workers do not pause between records, so that a record waits for the library alone.
    pub(crate) workers_are_quick: bool,
    pub(crate) outages: Arc<Outages>,
}

/// The true state of one shard.
#[derive(Debug, Default)]
struct ShardModel {
    parents: Vec<String>,
    closed: bool,
    records: Vec<RecordModel>,
    /// The records that the sink always refuses.
    bad: BTreeSet<usize>,
    settled: BTreeSet<usize>,
    /// How many records from the front are settled.
    run: usize,
    delivered: usize,
    /// How many records the checkpoint in the row covers, and whether it is the end.
    covered: usize,
    /// How many records from the front are no longer kept.
    trimmed: usize,
    ended: bool,
    swept: bool,
    owner: Option<String>,
    wanted_by: Option<String>,
    /// When its owner last wrote, and how long its lease lives without a write, in milliseconds.
    alive_at: u64,
    ttl: u64,
    epochs: BTreeMap<u64, Term>,
    /// The most leases in a row that have ended before the checkpoint moved, and the length of the current row.
    most_idle_leases: usize,
    idle_leases: usize,
    /// The epoch under which each record's commit returned `Stored`.
    commits: BTreeMap<usize, u64>,
    /// How often each instance reported each checkpoint as lost.
    lost: BTreeMap<(String, usize), usize>,
    /// The instances that have reported the shard as gone. None while such a report would be wrong.
    reported_gone_by: Option<BTreeSet<String>>,
}

#[derive(Clone, Copy, Debug)]
struct RecordModel {
    key: usize,
    /// Its index among the records of its key.
    place: usize,
    /// When it was put, and how long it took until its first delivery, in milliseconds.
    put_at: u64,
    latency: Option<u64>,
}

impl ShardModel {
    fn newest(&self) -> u64 {
        self.epochs.last_key_value().map_or(0, |(newest, _)| *newest)
    }

    fn settle(&mut self, index: usize) {
        self.settled.insert(index);
        while self.settled.contains(&self.run) {
            self.run += 1;
        }
    }
}

/// One holding of a lease.
#[derive(Debug)]
struct Term {
    owner: String,
    taken_at: u64,
    /// The owner asked for the lease, and the former owner released it.
    handed_over: bool,
    /// The next record to be delivered.
    next: usize,
    /// The records that it may pass over, and the first one that it did.
    remembered: BTreeSet<usize>,
    first_passed: Option<usize>,
    open: BTreeMap<usize, OpenRecord>,
    /// Records that became dead letters, while the answer to that write is under way.
    unanswered: BTreeSet<usize>,
    /// The end was stored before this epoch.
    ended: bool,
}

#[derive(Debug)]
struct KeyModel {
    shard: String,
    written: usize,
    delivered: usize,
}

impl Term {
    /// The first record that is not settled under this epoch.
    fn settled_upto(&self) -> usize {
        self.open.keys().next().copied().unwrap_or_else(|| self.next_owed())
    }

    /// The next record that it must not pass over.
    fn next_owed(&self) -> usize {
        (self.next..usize::MAX).find(|index| !self.remembered.contains(index)).unwrap()
    }

    /// The first record that the owner of the lease cannot know to be settled.
    fn known_to_be_settled_upto(&self) -> usize {
        let unanswered = self.unanswered.first().copied().unwrap_or(usize::MAX);
        // The anchor that confirms what was passed over may be the last remembered record.
        let unconfirmed = self.first_passed.filter(|_| self.remembered.last() >= Some(&self.next));
        self.settled_upto().min(unconfirmed.unwrap_or(self.next)).min(unanswered)
    }
}

impl Oracle {
    /// A stream with this many keys, spread over these shards.
    pub(crate) fn new(clock: Clock, shards: &[&str], keys: usize) -> Self {
        let key = |n: usize| KeyModel { shard: shards[n % shards.len()].to_owned(), written: 0, delivered: 0 };
        Self {
            models: shards.iter().map(|shard| ((*shard).to_owned(), ShardModel::default())).collect(),
            keys: (0..keys).map(key).collect(),
            counts: Counts { shards: shards.len(), ..Counts::default() },
            outages: Outages::new(clock.clone()),
            clock,
            skew: ClockSkew::default(),
            max_attempts: None,
            refused_owners: BTreeSet::new(),
            stalled_owners: BTreeSet::new(),
            duplicate_owners: BTreeSet::new(),
            log: Vec::new(),
            violations: Vec::new(),
            fingerprint: DefaultHasher::new(),
            faults_are_over: false,
            workers_are_quick: false,
        }
    }

    /// Puts user records with one random key. Returns their shard.
    pub(crate) fn put(&mut self, rng: &mut Rng, user_records: usize) -> String {
        let key = rng.index(self.keys.len());
        let KeyModel { shard, written, .. } = &mut self.keys[key];
        let records = &mut self.models.get_mut(shard).unwrap().records;
        let put_at = self.clock.millis();
        let places = *written..*written + user_records;
        records.extend(places.map(|place| RecordModel { key, place, put_at, latency: None }));
        *written += user_records;
        self.counts.records += user_records;
        shard.clone()
    }

    /// Whether an instance ever read this shard.
    pub(crate) fn is_known(&self, shard: &str) -> bool {
        !self.models[shard].epochs.is_empty()
    }

    pub(crate) fn parents(&self, shard: &str) -> &[String] {
        &self.models[shard].parents
    }

    pub(crate) fn open_shards(&self) -> Vec<String> {
        self.models.iter().filter(|(_, model)| !model.closed).map(|(shard, _)| shard.clone()).collect()
    }

    /// A name for a new shard.
    pub(crate) fn new_shard(&self, offset: usize) -> String {
        format!("s{}.", self.models.len() + offset)
    }

    /// Closes the parents and moves their keys to the children.
    pub(crate) fn reshard(&mut self, parents: &[String], children: &[String]) {
        for parent in parents {
            self.models.get_mut(parent).unwrap().closed = true;
        }
        for child in children {
            self.models.insert(child.clone(), ShardModel { parents: parents.to_vec(), ..ShardModel::default() });
        }
        for (n, key) in self.keys.iter_mut().enumerate().filter(|(_, key)| parents.contains(&key.shard)) {
            key.shard = children[n / 2 % children.len()].clone();
        }
        self.counts.shards += children.len();
    }

    /// The shards whose end is stored.
    pub(crate) fn finished(&self) -> Vec<String> {
        self.models.iter().filter(|(_, model)| model.ended).map(|(shard, _)| shard.clone()).collect()
    }

    /// How many records the row of a shard covers.
    pub(crate) fn covered(&self, shard: &str) -> usize {
        self.models[shard].covered
    }

    /// Notes how many records from the front of a shard are no longer kept.
    pub(crate) fn trimmed(&mut self, shard: &str, trimmed: usize) {
        self.models.get_mut(shard).unwrap().trimmed = trimmed;
    }

    /// Notes the delivery of a record.
    pub(crate) fn delivered(&mut self, (shard, index): &RecordRef, epoch: u64, attempt: u32, checker: &Arc<Checker>) {
        let at = self.clock.millis();
        (at, shard, index, epoch, attempt).hash(&mut self.fingerprint);
        let what = format!("{shard}{index}, epoch {epoch}, attempt {attempt}, at {at} ms");
        self.counts.deliveries += 1;
        for parent in &self.models[shard].parents {
            let parent_model = &self.models[parent];
            if parent_model.settled.len() < parent_model.records.len() {
                self.violations.push(format!("{what}: parent {parent} is not settled"));
            }
        }
        let model = self.models.get_mut(shard).unwrap();
        let first_time = *index == model.delivered;
        if *index > model.delivered {
            self.violations.push(format!("{what}: after {} records of the shard", model.delivered));
        }
        if first_time {
            model.delivered += 1;
            let record = &mut model.records[*index];
            record.latency = Some(at - record.put_at);
            let RecordModel { key, place, .. } = *record;
            if self.keys[key].delivered != place {
                let delivered = self.keys[key].delivered;
                self.violations.push(format!("{what}: it is number {place} of key {key}, after {delivered}"));
            }
            self.keys[key].delivered += 1;
        }
        let mut later = model.epochs.range(epoch..).map(|(_, later)| later);
        let owner = later.next().map(|current| &current.owner);
        if let Some(other) = later.next()
            && (Some(&other.owner) != owner && at > other.taken_at.saturating_add(self.skew.late))
        {
            self.violations.push(format!("{what}: {} has it since {} ms", other.owner, other.taken_at));
        }
        // A later owner may have settled the next records, and the service may have trimmed them since.
        let may_skip = epoch < model.newest() && *index <= model.trimmed;
        let Some(current) = model.epochs.get_mut(&epoch) else {
            return self.violations.push(format!("{what}: no such lease"));
        };
        // An attempt is repeated without counting if the record was postponed, or the sink was down.
        if current.open.get(index).is_some_and(|open| open.is_given_back && attempt <= open.attempt + 1) {
            self.counts.redeliveries += 1;
        } else if attempt == 1 {
            self.counts.repeats += usize::from(!first_time);
            self.counts.handed_over_twice += usize::from(!first_time && current.handed_over);
            if *index < current.next || *index > current.next_owed() && !may_skip || current.ended {
                self.violations.push(format!("{what}: {} is next, ended: {}", current.next, current.ended));
            }
            if *index > current.next && !may_skip {
                self.counts.passed_over += index - current.next;
                current.first_passed.get_or_insert(current.next);
            }
            current.next = index + 1;
        } else {
            self.violations.push(format!("{what}: it was not given back: {:?}", current.open.get(index)));
        }
        if self.max_attempts.is_some_and(|max| attempt > max) {
            self.violations.push(format!("{what}: it has {:?} attempts", self.max_attempts));
        }
        let open = current.open.entry(*index).or_insert_with(|| OpenRecord::new(checker));
        (open.attempt, open.is_given_back) = (attempt, false);
        open.deliveries += 1;
    }

    /// Notes that a record is about to be settled.
    pub(crate) fn settled(&mut self, (shard, index): &RecordRef, epoch: u64) {
        let model = self.models.get_mut(shard).unwrap();
        model.settle(*index);
        model.epochs.get_mut(&epoch).unwrap().open.remove(index);
    }

    /// Notes the result of a commit.
    pub(crate) fn committed(&mut self, (shard, index): &RecordRef, epoch: u64, commit: Commit) {
        (shard, index, epoch, commit).hash(&mut self.fingerprint);
        if commit != Commit::Stored {
            return;
        }
        let model = self.models.get_mut(shard).unwrap();
        if model.covered <= *index {
            self.violations.push(format!("{shard}{index}, epoch {epoch}: stored, but {} are covered", model.covered));
        }
        if let Some(other) = model.commits.insert(*index, epoch).filter(|other| *other != epoch) {
            self.violations.push(format!("{shard}{index}: stored under epochs {other} and {epoch}"));
        }
    }

    pub(crate) fn is_duplicate(&self, owner: &str) -> bool {
        self.duplicate_owners.contains(owner)
    }

    /// How many shards that are not at their end each instance holds.
    pub(crate) fn shares(&self) -> BTreeMap<&str, usize> {
        let mut shares = BTreeMap::new();
        for owner in self.models.values().filter(|model| !model.ended).filter_map(|model| model.owner.as_deref()) {
            *shares.entry(owner).or_default() += 1;
        }
        shares
    }

    /// The shards that an instance asks for, with that instance.
    pub(crate) fn requests(&self) -> Vec<(&str, &str)> {
        self.models.iter().filter_map(|(shard, model)| Some((shard.as_str(), model.wanted_by.as_deref()?))).collect()
    }

    /// The shards that have an owner, without those at their end, which nobody needs.
    pub(crate) fn owned(&self) -> Vec<(&str, &str)> {
        self.models
            .iter()
            .filter(|(_, model)| !model.ended)
            .filter_map(|(shard, model)| Some((shard.as_str(), model.owner.as_deref()?)))
            .collect()
    }

    /// Whether any row has an owner, also at the end of its shard.
    pub(crate) fn has_owner(&self) -> bool {
        self.models.values().any(|model| model.owner.is_some())
    }

    /// Adds an entry to the log.
    pub(crate) fn note(&mut self, what: &str) {
        self.log.push(format!("{what} at {} ms", self.clock.millis()));
    }

    /// Notes a violation that another part found.
    pub(crate) fn violation(&mut self, what: String) {
        self.violations.push(what);
    }

    pub(crate) fn violations(&self) -> &[String] {
        &self.violations
    }

    /// The work that is left: records to settle, and rows to update.
    pub(crate) fn missing(&self) -> Vec<String> {
        let mut missing = Vec::new();
        for (shard, model) in &self.models {
            let (settled, records) = (model.settled.len(), model.records.len());
            if settled < records || model.covered < records || model.closed && !model.ended {
                let (covered, ended) = (model.covered, model.ended);
                missing
                    .push(format!("{shard}: {records} records, {settled} settled, {covered} covered, ended: {ended}"));
            }
        }
        missing
    }

    /// A hash of the whole run.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut fingerprint = self.fingerprint.clone();
        self.log.hash(&mut fingerprint);
        fingerprint.finish()
    }
}

/// A failed run prints the end of its log; any run prints as much of it as the environment asks for.
impl Drop for Oracle {
    fn drop(&mut self) {
        let asked = env::var(LOG).ok().and_then(|log| log.parse().ok());
        let entries = asked.unwrap_or(if thread::panicking() { 20 } else { 0 });
        self.log[self.log.len().saturating_sub(entries)..].iter().for_each(|entry| println!("{entry}"));
    }
}

/// The user record at this position.
pub(crate) fn record_ref(shard: &ShardId, position: &ExtendedSequenceNumber) -> RecordRef {
    let number: usize = position.sequence_number().as_str()[shard.as_str().len()..].parse().unwrap();
    (shard.to_string(), number + usize::try_from(position.sub_sequence_number()).unwrap())
}
