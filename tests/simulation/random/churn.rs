//! Changes to a stream while it is read: records arrive, shards split and merge, listings lag, and records that were
//! read reach the end of their retention. Each change goes to both the model and the [`Oracle`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use tokio::time::Duration;

use kinesis_stream_seeds::Rng;

use self::retention::Retention;
use crate::{
    simulation::{
        model::{
            clock::Clock,
            harness::{millis, seconds},
            kinesis::{Kinesis, OnTrimmed},
        },
        random::oracle::Oracle,
    },
    util::mutex::lock,
};

mod retention;

/// How long after its end was stored a shard stays listed, in milliseconds. Listings lag by less.
const KEPT: u64 = 20_000;

/// Changes the stream and tells the oracle.
pub(crate) struct Churn {
    pub(crate) kinesis: Arc<Kinesis>,
    oracle: Arc<Mutex<Oracle>>,
    clock: Clock,
    /// The shards that listings hide, each with the time until which they hide it. A shard is hidden only once, and for
    /// less than the time after which it would count as gone.
    hidden: BTreeMap<String, u64>,
    /// The shards whose stored end the churn has seen, and the shards that left the stream.
    finished: BTreeMap<String, u64>,
    forgotten: BTreeSet<String>,
    /// Some records are aggregated ones.
    aggregates: bool,
    retention: Retention,
}

impl Churn {
    pub(crate) fn new(kinesis: &Arc<Kinesis>, oracle: &Arc<Mutex<Oracle>>, clock: Clock, rng: &mut Rng) -> Self {
        kinesis.list_by(1 + rng.index(8));
        // A trimmed position that the service accepts is noticed after a minute of empty pages, so iterators live
        // longer.
        let (lifetime, trimmed) = *rng.pick(&[
            (millis(900), OnTrimmed::Reject),
            (seconds(4), OnTrimmed::Land),
            (seconds(300), OnTrimmed::Reject),
            (seconds(300), OnTrimmed::Land),
            (seconds(300), OnTrimmed::Stick),
            (seconds(70), OnTrimmed::Stick),
        ]);
        kinesis.iterators_live(lifetime);
        kinesis.keeps(Duration::from_hours(24), trimmed);
        if rng.one_in(2) {
            kinesis.name_children();
        }
        Self {
            kinesis: Arc::clone(kinesis),
            oracle: Arc::clone(oracle),
            clock,
            hidden: BTreeMap::new(),
            finished: BTreeMap::new(),
            forgotten: BTreeSet::new(),
            aggregates: rng.one_in(2),
            retention: Retention::default(),
        }
    }

    /// Puts a few records with random keys.
    pub(crate) fn put(&self, rng: &mut Rng) {
        for _ in 0..rng.index(30) {
            self.put_one(rng);
        }
    }

    /// Puts up to `most` bad records with random keys. They may be the first or the last records of their shards.
    pub(crate) fn put_bad(&self, rng: &mut Rng, most: u64) {
        let before = lock(&self.oracle).lengths();
        (0..=rng.below(most)).for_each(|_| self.put_one(rng));
        lock(&self.oracle).add_bad_since(&before);
    }

    /// Puts a record with a random key.
    pub(crate) fn put_one(&self, rng: &mut Rng) {
        let user_records = if self.aggregates { 1 + rng.index(5) } else { 1 };
        let shard = lock(&self.oracle).put(rng, user_records);
        match user_records {
            1 => self.kinesis.put(&shard, 1),
            _ => self.kinesis.put_aggregate(&shard, user_records),
        }
    }

    pub(crate) fn reshard(&mut self, rng: &mut Rng) {
        let open = lock(&self.oracle).open_shards();
        let (parent, other) = (rng.pick(&open).clone(), rng.pick(&open).clone());
        let [low, high] = [0, 1].map(|offset| lock(&self.oracle).new_shard(offset));
        if open.len() < 6 && rng.one_in(2) {
            self.kinesis.split(&parent, [&low, &high]);
            lock(&self.oracle).reshard(&[parent], &[low.clone(), high]);
        } else if parent != other {
            self.kinesis.merge([&parent, &other], &low);
            lock(&self.oracle).reshard(&[parent, other], std::slice::from_ref(&low));
        } else {
            return;
        }
        if rng.one_in(2) {
            self.hide(&low, rng);
        }
    }

    /// Hides one of the open shards from listings for a while.
    pub(crate) fn hide_any(&mut self, rng: &mut Rng) {
        let open = lock(&self.oracle).open_shards();
        let shard = rng.pick(&open).clone();
        self.hide(&shard, rng);
    }

    fn hide(&mut self, shard: &str, rng: &mut Rng) {
        if !self.hidden.contains_key(shard) {
            self.hidden.insert(shard.to_owned(), self.clock.millis() + 1 + rng.below(3_000));
            self.kinesis.hide(shard);
        }
    }

    /// Shows the hidden shards whose time is over.
    pub(crate) fn show_due(&self) {
        let now = self.clock.millis();
        self.hidden.iter().filter(|(_, until)| **until <= now).for_each(|(shard, _)| self.kinesis.show(shard));
    }

    /// Ends all changes that hold records back.
    pub(crate) fn heal(&self) {
        self.kinesis.show_all();
        self.kinesis.end_gaps();
    }

    /// The shards that left the stream.
    pub(crate) fn forgotten(&self) -> &BTreeSet<String> {
        &self.forgotten
    }

    /// Shows the hidden shards that nobody has read. If the first listing lacks a shard that has no lease row either,
    /// no instance could ever know about it.
    pub(crate) fn show_unread(&self) {
        self.hidden
            .keys()
            .filter(|shard| !lock(&self.oracle).is_known(shard))
            .for_each(|shard| self.kinesis.show(shard));
    }

    /// Ends the retention of records and shards that were read.
    pub(crate) fn trim(&mut self, rng: &mut Rng) {
        let open = lock(&self.oracle).open_shards();
        let shard = rng.pick(&open).clone();
        let covered = lock(&self.oracle).covered(&shard);
        let trimmed = self.kinesis.trim_upto(&shard, covered);
        lock(&self.oracle).trimmed(&shard, trimmed);
        let now = self.clock.millis();
        for shard in lock(&self.oracle).finished() {
            self.finished.entry(shard).or_insert(now);
        }
        let old = self.finished.iter().filter(|(_, since)| now >= **since + KEPT);
        if let Some(oldest) = old.map(|(shard, _)| shard).find(|shard| self.is_oldest_of_its_line(shard)).cloned() {
            self.kinesis.forget(&oldest);
            self.forgotten.insert(oldest);
        }
    }

    /// Whether the stream keeps this shard and none of its parents. Parents close first, so their retention ends first.
    fn is_oldest_of_its_line(&self, shard: &str) -> bool {
        !self.forgotten.contains(shard)
            && lock(&self.oracle).parents(shard).iter().all(|parent| self.forgotten.contains(parent))
    }
}
