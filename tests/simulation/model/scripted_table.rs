//! The lease table as one instance sees it.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::join_all};
use kinesis_stream_seeds::Rng;

use super::{
    script::{Fault, Rule, Script},
    stale_reads::StaleReads,
};
use crate::{
    error::service::StoreError,
    lease::{Held, InMemory, Lease, LeaseKey, LeaseStore, Leases, Renewal, Seen, StoreFuture, Take, Write},
    types::id::ShardId,
    util::mutex::lock,
};

/// What the script notes of an eventually consistent read.
pub(crate) const STALE: &str = "stale";

/// The kinds of calls on a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TableOp {
    Leases,
    Take,
    Renew,
    Checkpoint,
    Release,
    Want,
    Withdraw,
    Delete,
}

/// The answer to a take as a durable store gives it. The tables of the model outlive their instances.
pub(super) fn durable(mut taken: Write<Lease>) -> Write<Lease> {
    if let Write::Applied(lease) = &mut taken {
        lease.in_memory = InMemory(false);
    }
    taken
}

/// The lease table behind a script of faults.
#[derive(Debug)]
pub(crate) struct ScriptedTable {
    rows: Arc<dyn LeaseStore>,
    pub(crate) script: Script<TableOp, StoreError>,
    stale: Mutex<StaleReads>,
}

impl ScriptedTable {
    pub(crate) fn new(rows: &Arc<dyn LeaseStore>) -> Self {
        Self {
            rows: Arc::clone(rows),
            script: Script::new(),
            stale: Mutex::new(StaleReads::new(Rng(0), Duration::ZERO)),
        }
    }

    /// How eventually consistent reads lag from now on.
    pub(crate) fn read_stale_rows(&self, stale: StaleReads) {
        *lock(&self.stale) = stale;
    }

    /// Makes these calls fail without effect.
    pub(crate) fn fail(&self, rule: Rule<TableOp>) {
        self.script.plan(rule, Fault::Fail(StoreError::new("scripted")));
    }

    /// The checkpoints that were sent for a shard.
    pub(crate) fn checkpoints(&self, shard: &str) -> Vec<String> {
        let of = Some(ShardId::from(shard));
        let calls = self.script.calls(TableOp::Checkpoint).into_iter();
        calls.filter(|call| call.shard == of).map(|call| call.what).collect()
    }

    /// The calls on one lease in order, without renewals.
    pub(crate) fn log(&self, shard: &str) -> Vec<String> {
        let log = self.script.of(shard).into_iter().filter(|call| call.op != TableOp::Renew);
        log.map(|call| format!("{:?} {}", call.op, call.what).trim_end().to_owned()).collect()
    }

    fn call<'a, T: Send + 'a>(
        &'a self,
        (op, shard, what): (TableOp, Option<&ShardId>, String),
        answer: StoreFuture<'a, T>,
    ) -> StoreFuture<'a, T> {
        let shard = shard.cloned();
        async move { self.script.play((op, shard, what), answer).await }.boxed()
    }
}

impl LeaseStore for ScriptedTable {
    fn read_leases<'a>(&'a self, consumer: &'a str, stream: &'a str) -> StoreFuture<'a, Leases> {
        self.call((TableOp::Leases, None, String::new()), self.rows.read_leases(consumer, stream))
    }

    fn read_streams<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        let each = join_all(streams.iter().map(|stream| self.rows.read_leases(consumer, stream)));
        Some(self.call((TableOp::Leases, None, String::new()), each.map(Ok).boxed()))
    }

    fn read_stale<'a>(
        &'a self,
        consumer: &'a str,
        streams: &'a [Arc<str>],
    ) -> Option<StoreFuture<'a, Vec<Result<Leases, StoreError>>>> {
        let each = async move {
            let mut each = Vec::new();
            for stream in streams {
                let fresh = self.rows.read_leases(consumer, stream).await;
                each.push(fresh.map(|fresh| lock(&self.stale).of(stream, fresh)));
            }
            Ok(each)
        };
        Some(self.call((TableOp::Leases, None, STALE.to_owned()), each.boxed()))
    }

    fn take<'a>(&'a self, take: &'a Take) -> StoreFuture<'a, Write<Lease>> {
        let taken = self.rows.take(take).map(|taken| taken.map(durable)).boxed();
        self.call((TableOp::Take, Some(&take.key.shard), take.owner.to_string()), taken)
    }

    fn renew_with<'a>(&'a self, held: &'a Held, renewal: &'a Renewal) -> StoreFuture<'a, Write> {
        let (op, what) = match &renewal.checkpoint {
            Some(checkpoint) => (TableOp::Checkpoint, checkpoint.to_string()),
            None => (TableOp::Renew, String::new()),
        };
        self.call((op, Some(&held.key.shard), what), self.rows.renew_with(held, renewal))
    }

    fn keeps_weights(&self) -> bool {
        self.rows.keeps_weights()
    }

    fn release<'a>(&'a self, held: &'a Held) -> StoreFuture<'a, Write> {
        self.call((TableOp::Release, Some(&held.key.shard), String::new()), self.rows.release(held))
    }

    fn ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen, by: &'a str) -> StoreFuture<'a, Write> {
        self.call((TableOp::Want, Some(&key.shard), by.to_owned()), self.rows.ask(key, seen, by))
    }

    fn withdraw_ask<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.call((TableOp::Withdraw, Some(&key.shard), String::new()), self.rows.withdraw_ask(key, seen))
    }

    fn delete<'a>(&'a self, key: &'a LeaseKey, seen: Seen) -> StoreFuture<'a, Write> {
        self.call((TableOp::Delete, Some(&key.shard), String::new()), self.rows.delete(key, seen))
    }
}
