//! A consumer that settles its deliveries at random.

use std::sync::{Arc, Mutex};

use futures::{StreamExt, TryStreamExt, future::ready};
use tokio::time::{sleep, timeout};

use kinesis_stream_seeds::Rng;

use crate::{
    adapters::{batches::batch::Batch, delivery_stream_ext::DeliveryStreamExt},
    delivery::Delivery,
    error::{ErrorClass, KinesisError, chain::ErrorChain},
    simulation::{
        model::{
            harness::{millis, seconds},
            network::NetworkedTable,
        },
        random::{
            oracle::{Oracle, RecordRef, record_ref},
            outages::Checker,
            shortcut::{KINDS, Shortcuts},
        },
    },
    subscription::Subscription,
    util::mutex::lock,
};

/// A consumer that settles at random and reports each step to the oracle.
pub(crate) struct Worker {
    pub(crate) rng: Rng,
    pub(crate) oracle: Arc<Mutex<Oracle>>,
    pub(crate) checker: Arc<Checker>,
    pub(crate) shortcuts: Shortcuts,
    /// The table that knows the deadline of each lease.
    pub(crate) table: Option<Arc<NetworkedTable>>,
    /// It never gives a record back.
    pub(crate) never_gives_back: bool,
    /// Now and then it pauses for up to this many milliseconds.
    pub(crate) max_pause: u64,
    /// It consumes batches of this size.
    pub(crate) batches: Option<usize>,
}

impl Worker {
    pub(crate) async fn work(mut self, subscription: Subscription) {
        let (oracle, table, checker) = (Arc::clone(&self.oracle), self.table.clone(), Arc::clone(&self.checker));
        let owner = subscription.stats().owner;
        let yields_handled_errors = subscription.context().settings.yields_handled_errors;
        let observe =
            move |item: Result<&Delivery, &KinesisError>| observe(&oracle, &owner, &checker, table.as_deref(), item);
        let items = if yields_handled_errors {
            subscription.boxed()
        } else {
            let observe = observe.clone();
            subscription.tolerant_with(move |error| observe(Err(error))).boxed()
        };
        let observed = items
            .inspect(move |item| observe(item.as_ref()))
            .take_while(|item| ready(!matches!(item, Err(KinesisError::AggregatedRecord { .. }))));
        let mut batches = match self.batches {
            None => observed.map_ok(|delivery| Batch::from_iter([delivery])).boxed(),
            Some(size) => observed.batches(size).unwrap().boxed(),
        };
        let mut held = Held { deliveries: Vec::new(), oracle: Arc::clone(&self.oracle) };
        loop {
            match timeout(seconds(5), batches.next()).await {
                Ok(None) => break,
                Ok(Some(Ok(batch)))
                    if batch.len() > 1
                        && self.rng.one_in(3)
                        && batch.iter().all(|it| !it.is_probe() && self.writes(it)) =>
                {
                    commit(&self.oracle, batch).await;
                }
                Ok(Some(Ok(batch))) => held.deliveries.extend(batch),
                Ok(Some(Err(_))) | Err(_) => {}
            }
            let held = &mut held.deliveries;
            while !held.is_empty() && (held.len() > 8 || self.faults_are_over() || !self.rng.one_in(3)) {
                let delivery = held.remove(self.rng.index(held.len()));
                self.settle(delivery).await;
            }
            self.pause().await;
        }
        // The pipeline drains, or is cut off.
        if self.faults_are_over() || !self.rng.one_in(4) {
            while let Some(delivery) = held.deliveries.pop() {
                self.settle(delivery).await;
            }
        }
    }

    /// Whether the handler succeeds for this record now, with or without a call on the sink.
    fn writes(&mut self, delivery: &Delivery) -> bool {
        let (oracle, record) = (lock(&self.oracle), record(delivery));
        let (kind, now) = (record.1 % KINDS, oracle.clock.millis());
        if oracle.is_bad(&record) {
            return false;
        }
        if self.shortcuts.skips(kind, oracle.is_settled(&record), now) {
            return true;
        }
        if oracle.outages.is_down() {
            return false;
        }
        self.shortcuts.called(kind, now);
        true
    }

    fn faults_are_over(&self) -> bool {
        lock(&self.oracle).faults_are_over
    }

    async fn pause(&mut self) {
        if lock(&self.oracle).workers_are_quick {
            return;
        }
        sleep(millis(self.rng.below(4) * self.rng.below(200))).await;
        if self.max_pause > 0 && self.rng.one_in(100) {
            for _ in 0..self.rng.below(self.max_pause) / 500 {
                if self.faults_are_over() {
                    return;
                }
                sleep(millis(500)).await;
            }
        }
    }

    async fn settle(&mut self, delivery: Delivery) {
        let (record, epoch) = (record(&delivery), delivery.epoch());
        if delivery.is_probe() {
            let fails = !self.writes(&delivery) || !self.faults_are_over() && self.rng.one_in(5);
            return if fails { delivery.nack() } else { delivery.ack() };
        }
        if !self.writes(&delivery) {
            lock(&self.oracle).failed(&record, epoch);
            return delivery.nack();
        }
        match self.rng.below(10) {
            n @ 0..2 if !self.never_gives_back && !self.faults_are_over() => {
                if n == 0 && self.rng.one_in(3) {
                    lock(&self.oracle).postponed(&record, epoch);
                    return delivery.nack_after(millis(self.rng.below(3_000)));
                }
                if n == 0 {
                    lock(&self.oracle).failed(&record, epoch);
                    return delivery.nack();
                }
                lock(&self.oracle).dropped(&record, epoch);
                drop(delivery);
            }
            2 => commit(&self.oracle, Batch::from_iter([delivery])).await,
            3 => {
                let oracle = Arc::clone(&self.oracle);
                drop(tokio::spawn(async move { commit(&oracle, Batch::from_iter([delivery])).await }));
            }
            _ => {
                lock(&self.oracle).settled(&record, epoch);
                delivery.ack();
            }
        }
    }
}

/// The deliveries that a worker holds. They are given back when they are dropped.
struct Held {
    deliveries: Vec<Delivery>,
    oracle: Arc<Mutex<Oracle>>,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut oracle = lock(&self.oracle);
        let deliveries = self.deliveries.iter().filter(|delivery| !delivery.is_probe());
        deliveries.for_each(|delivery| oracle.dropped(&record(delivery), delivery.epoch()));
    }
}

/// Commits a batch with one call.
async fn commit(oracle: &Mutex<Oracle>, batch: Batch) {
    let records: Vec<(RecordRef, u64)> = batch.iter().map(|delivery| (record(delivery), delivery.epoch())).collect();
    for (record, epoch) in &records {
        lock(oracle).settled(record, *epoch);
    }
    if let Ok(commit) = batch.commit().await {
        for (record, epoch) in &records {
            lock(oracle).committed(record, *epoch, commit);
        }
    }
}

/// Tells the oracle what the subscription of this owner yields.
fn observe(
    oracle: &Mutex<Oracle>,
    owner: &str,
    checker: &Arc<Checker>,
    table: Option<&NetworkedTable>,
    item: Result<&Delivery, &KinesisError>,
) {
    let mut oracle = lock(oracle);
    match item {
        Ok(delivery) if delivery.is_probe() => oracle.probed(&record(delivery), delivery.epoch()),
        Ok(delivery) => {
            let record = record(delivery);
            oracle.delivered(&record, delivery.epoch(), delivery.attempt(), checker);
            if let Some(late) = table.and_then(|table| table.lateness(&record.0, delivery.epoch())) {
                oracle.violation(format!("{record:?} is delivered {late:?} past the deadline"));
            }
        }
        Err(KinesisError::AttemptsSpent { record, .. }) => {
            oracle.left_unsettled(owner, &record_ref(record.shard(), &record.extended_sequence_number()));
        }
        Err(KinesisError::AggregatedRecord { shard, sequence_number, .. }) => {
            oracle.note(&format!("{owner} refuses {sequence_number} of {shard}"));
            oracle.refused_owners.insert(owner.to_owned());
        }
        Err(KinesisError::CheckpointLost { shard, checkpoint, .. }) => {
            oracle.checkpoint_lost(owner, shard, checkpoint.as_str());
        }
        Err(KinesisError::ShardGone { shard, .. }) => oracle.shard_gone(owner, shard),
        Err(error @ KinesisError::Read { shard, failures, gave_up: true, source, .. }) => {
            oracle.note(&format!("{owner} gives {shard} up after {failures} failures, the last {:?},", source.kind()));
            check(&mut oracle, error);
        }
        Err(error) => check(&mut oracle, error),
    }
}

fn check(oracle: &mut Oracle, error: &KinesisError) {
    let gone = matches!(error, KinesisError::ShardGone { .. } | KinesisError::StreamRecreated { .. });
    let twin = matches!(error, KinesisError::DuplicateOwner { owner, .. } if oracle.is_duplicate(owner));
    // Chance may deny every call of a kind for longer than the patience of the subscription.
    let passes = matches!(error.class(), ErrorClass::Transient | ErrorClass::Loss | ErrorClass::Lasting);
    if gone || !passes && !twin {
        oracle.violation(ErrorChain(error).to_string());
    }
}

fn record(delivery: &Delivery) -> RecordRef {
    record_ref(delivery.shard(), &delivery.extended_sequence_number())
}
