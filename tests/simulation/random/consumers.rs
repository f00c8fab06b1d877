//! What the consumers of a random run have in common, and the settings of each.

use std::sync::{Arc, Mutex};

use tokio::time::Duration;

use kinesis_stream_seeds::Rng;

use super::{
    attempts::DEFAULT_MAX_ATTEMPTS,
    outages::{Check, Checker, Outages},
    shortcut::{Shortcut, Shortcuts},
    worker::Worker,
};
use crate::{
    position::KinesisPosition,
    simulation::{
        model::{
            harness::{millis, reliable, seconds},
            kinesis::Kinesis,
        },
        random::oracle::Oracle,
    },
    subscription::descriptor::KinesisStream,
    util::mutex::lock,
};

/// Whether somebody restarts an instance that has stalled at a record without a dead letter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    Present,
    Absent,
}

/// The settings that all consumers of a run share.
pub(crate) struct Consumers {
    /// Every instance starts at LATEST, also after all others died. The records come after the first start, so none may
    /// be lost.
    pub(crate) from_the_tip: bool,
    /// The times to live from which each instance has one, as during a rolling deployment that changes it.
    ttls: &'static [u64],
    max_attempts: Option<u32>,
    pub(crate) has_dead_letters: bool,
    shortcut: Option<Shortcut>,
    outages: Arc<Outages>,
}

impl Consumers {
    pub(crate) fn draw(rng: &mut Rng, kinesis: &Kinesis, oracle: &Arc<Mutex<Oracle>>, operator: Operator) -> Self {
        let max_attempts = *rng.pick(&[None, None, Some(1), Some(3)]);
        kinesis.report_dead_letters(oracle);
        let consumers = Self {
            from_the_tip: rng.one_in(3),
            ttls: rng.pick::<&[u64]>(&[&[10], &[10], &[10, 15, 30]]),
            max_attempts,
            has_dead_letters: rng.one_in(2) || max_attempts.is_some() && operator == Operator::Absent,
            shortcut: Shortcut::draw(rng),
            outages: Arc::clone(&lock(oracle).outages),
        };
        lock(oracle).max_attempts = max_attempts.or(consumers.has_dead_letters.then_some(DEFAULT_MAX_ATTEMPTS));
        consumers
    }

    /// The settings that concern the start, errors and records that fail.
    fn descriptor(&self, rng: &mut Rng) -> KinesisStream {
        let mut stream = reliable();
        if self.from_the_tip {
            stream = stream.initial_position(KinesisPosition::latest());
        }
        if rng.one_in(2) {
            stream = stream.yield_handled_errors();
        }
        if let Some(attempts) = self.max_attempts {
            stream = stream.max_attempts(attempts);
        }
        if self.has_dead_letters {
            stream = stream.dead_letter("dead");
        }
        stream
    }

    /// The check of one instance. Without dead letters it may have none.
    pub(crate) fn checker(&self, rng: &mut Rng) -> Arc<Checker> {
        Checker::new((self.has_dead_letters || rng.one_in(2)).then(|| Check::draw(rng)), &self.outages)
    }

    /// The subscription of one instance, and how long its leases live.
    pub(crate) fn stream(&self, rng: &mut Rng, checker: &Arc<Checker>) -> (KinesisStream, Duration) {
        let stream = checker.attach(self.descriptor(rng));
        let ttl = seconds(*rng.pick(self.ttls));
        let mut stream = stream
            .lease_ttl(ttl)
            .read_limit(1 + u32::try_from(rng.below(20)).unwrap())
            .max_buffered_bytes(*rng.pick(&[4 << 10, 64 << 20, 64 << 20]))
            .max_in_flight(*rng.pick(&[2, 12, 100]))
            .checkpoint_interval(*rng.pick(&[millis(100), seconds(1), seconds(20)]));
        if !rng.one_in(5) {
            stream = stream.remember_acks();
        }
        (stream, ttl)
    }

    /// The worker of one instance. Now and then it pauses for up to `max_pause` milliseconds.
    pub(crate) fn worker(
        &self,
        rng: &mut Rng,
        oracle: &Arc<Mutex<Oracle>>,
        checker: Arc<Checker>,
        max_pause: u64,
    ) -> Worker {
        Worker {
            rng: Rng(rng.below(u64::MAX)),
            oracle: Arc::clone(oracle),
            checker,
            shortcuts: Shortcuts::new(self.shortcut),
            table: None,
            never_gives_back: rng.one_in(3),
            max_pause,
            batches: *rng.pick(&[None, None, Some(3), Some(20)]),
        }
    }

    /// The longest time that a lease lives, in milliseconds.
    pub(crate) fn longest_ttl(&self) -> u64 {
        self.ttls.iter().max().map_or(0, |ttl| ttl * 1_000)
    }
}
