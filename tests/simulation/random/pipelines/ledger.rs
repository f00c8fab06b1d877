//! The failures of each record under each lease, by which its attempts and its dead letter are judged (A7, B3).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use super::{
    super::{
        attempts::{CertainAttempts, ENDS_BEFORE_SEARCH, PossibleAttempts},
        outages::Checker,
    },
    item::{Item, Payload, RecordId, generation},
};
use crate::Delivery;

/// One subscription of one process.
pub(super) struct Subscriber {
    pub(super) owner: Arc<str>,
    pub(super) checker: Arc<Checker>,
    /// None if attempts are unlimited.
    pub(super) max_attempts: Option<u32>,
    /// Its pipeline ends, and drops the deliveries that the program's own code holds.
    pub(super) is_ending: AtomicBool,
}

/// Marks subscriptions as ending when it is dropped along with their pipeline.
pub(super) struct EndWatch(pub(super) Vec<Arc<Subscriber>>);

impl Drop for EndWatch {
    fn drop(&mut self) {
        self.0.iter().for_each(|subscriber| subscriber.is_ending.store(true, Ordering::Relaxed));
    }
}

/// What has happened to a record under one lease.
struct Account {
    subscriber: Arc<Subscriber>,
    epoch: u64,
    generation: u64,
    possible: PossibleAttempts,
    /// The writes that have failed only because of another record, which is bad.
    shared: PossibleAttempts,
    at_first_delivery: CertainAttempts,
    certain: BTreeMap<Item, CertainAttempts>,
    /// The bad items that have had a failure which is doubtful.
    doubted: BTreeSet<Item>,
    /// When a relay got the record. Its sink may nack it at any later time.
    relayed_at: Option<u64>,
}

impl Account {
    fn is_of<T>(&self, delivery: &Delivery<T>) -> bool {
        (self.epoch, self.generation) == (delivery.epoch(), generation(delivery).1)
    }

    fn end_relaying(&mut self) {
        if let Some(since) = self.relayed_at.take() {
            self.possible.add_since(since, &self.subscriber.checker);
        }
    }
}

/// What may stand in for a failure of the record's own.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent of each other")]
pub(super) struct Allowance {
    /// The last attempt may have shared its write with a bad record.
    pub(super) shared_write: bool,
    /// The last attempt may be a drop by a pipeline that ends.
    pub(super) drop_at_end: bool,
    /// The last attempt may be a drop by the panic of a call for another record.
    pub(super) drop_by_panic: bool,
    /// The failures may be panics on the blocking pool, which the library sees only when its step is polled again.
    pub(super) seen_late: bool,
    /// The failures may be panics in folds, each of which has ended a lease of the same subscription (A15).
    pub(super) across_leases: bool,
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The process that runs at the moment.
    pub(super) running: Option<Arc<str>>,
    accounts: BTreeMap<RecordId, Vec<Account>>,
    rejected: BTreeSet<RecordId>,
}

impl Ledger {
    pub(super) fn delivered<T>(&mut self, record: RecordId, delivery: &Delivery<T>, subscriber: &Arc<Subscriber>) {
        let accounts = self.accounts.entry(record).or_default();
        let is_open = |account: &&mut Account| Arc::ptr_eq(&account.subscriber, subscriber) && account.is_of(delivery);
        match accounts.iter_mut().find(is_open) {
            Some(account) => account.end_relaying(),
            None => accounts.push(Account {
                subscriber: Arc::clone(subscriber),
                epoch: delivery.epoch(),
                generation: generation(delivery).1,
                possible: PossibleAttempts::default(),
                shared: PossibleAttempts::default(),
                at_first_delivery: CertainAttempts::new(&subscriber.checker),
                certain: BTreeMap::new(),
                doubted: BTreeSet::new(),
                relayed_at: None,
            }),
        }
    }

    /// The account of the latest lease under which the running process has got this record.
    fn current(&mut self, record: RecordId) -> Option<&mut Account> {
        let running = self.running.as_ref()?;
        self.accounts.get_mut(&record)?.iter_mut().rfind(|account| account.subscriber.owner == *running)
    }

    /// Notes one failed call. `is_shared`: it has failed because of another record.
    pub(super) fn failed(&mut self, record: RecordId, is_shared: bool) {
        if let Some(account) = self.current(record) {
            if is_shared { &mut account.shared } else { &mut account.possible }.add(&account.subscriber.checker);
        }
    }

    /// Notes a failed call for an item that always fails. Returns the number of its calls that must have counted, and
    /// `max_attempts`.
    pub(super) fn failed_for_certain(&mut self, delivery: &Delivery<Payload>, is_doubtful: bool) -> Option<(u32, u32)> {
        let item = delivery.payload().item;
        let account = self.current(item.record).filter(|account| account.is_of(delivery) && !delivery.is_probe())?;
        let attempts = account.subscriber.max_attempts?;
        // A last attempt is repeated if it is the first to fail in a batch, or a first drop (A7).
        if is_doubtful && account.doubted.insert(item) && delivery.attempt() == attempts {
            return None;
        }
        let calls = account.certain.entry(item).or_insert(account.at_first_delivery).add(&account.subscriber.checker);
        Some((calls, attempts))
    }

    pub(super) fn rejected(&mut self, items: &[Item]) {
        self.rejected.extend(items.iter().map(|item| item.record));
    }

    pub(super) fn relayed(&mut self, record: RecordId) {
        if let Some(account) = self.current(record) {
            account.relayed_at.get_or_insert(account.subscriber.checker.now());
        }
    }

    /// Notes that a `?` drops these records, and ends the pipeline of the running process.
    pub(super) fn returns_early(&mut self, items: &[Item]) {
        for item in items {
            if let Some(account) = self.current(item.record) {
                account.subscriber.is_ending.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Whether enough leases have delivered this record for a crash search to begin (A18).
    pub(super) fn is_suspect(&self, record: RecordId) -> bool {
        self.accounts.get(&record).is_some_and(|accounts| accounts.len() >= ENDS_BEFORE_SEARCH)
    }

    pub(super) fn has_suspect(&self, stream: usize) -> bool {
        self.accounts.keys().any(|record| record.stream == stream && self.is_suspect(*record))
    }

    /// Whether a record was rejected, or may have used all its attempts under one lease.
    pub(super) fn may_be_given_up(&mut self, record: RecordId, allowance: Allowance) -> bool {
        let is_spent = |account: &mut Account| {
            account.end_relaying();
            let Subscriber { checker, max_attempts, is_ending, .. } = &*account.subscriber;
            let is_dropped = allowance.drop_by_panic || allowance.drop_at_end && is_ending.load(Ordering::Relaxed);
            let failures =
                if allowance.seen_late { account.possible.count_all() } else { account.possible.count(checker) };
            let own = failures + u32::from(is_dropped);
            max_attempts.is_some_and(|max| own + account.shared.count(checker) >= max)
                && (own > 0 || allowance.shared_write)
        };
        self.rejected.contains(&record)
            || allowance.across_leases && self.has_spoilt_enough_folds(record)
            || self.accounts.get_mut(&record).into_iter().flatten().any(is_spent)
    }

    fn has_spoilt_enough_folds(&self, record: RecordId) -> bool {
        let accounts = || self.accounts.get(&record).into_iter().flatten();
        accounts().any(|Account { subscriber, .. }| {
            let own = accounts().filter(|other| Arc::ptr_eq(&other.subscriber, subscriber));
            let panics: u32 = own.map(|account| account.possible.count(&subscriber.checker)).sum();
            subscriber.max_attempts.is_some_and(|max| panics >= max.max(2))
        })
    }

    /// The failures that may have counted under each lease, for a report.
    pub(super) fn describe(&self, record: RecordId) -> String {
        let describe = |Account { subscriber, epoch, possible, shared, .. }: &Account| {
            let [own, shared] = [possible, shared].map(|failures| failures.count(&subscriber.checker));
            format!("{own} and {shared} shared under epoch {epoch}")
        };
        self.accounts.get(&record).into_iter().flatten().map(describe).collect::<Vec<_>>().join(", ")
    }
}
