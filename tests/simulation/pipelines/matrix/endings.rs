//! The endings of a pipeline. All make the same call, and four at a time where they can.

use std::{
    collections::BTreeSet,
    future::pending,
    slice,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use futures::{
    FutureExt, TryFutureExt, TryStreamExt,
    future::{LocalBoxFuture, try_join_all},
};
use tokio::time::{Duration, sleep};

use crate::{
    DeliveryStreamExt, KinesisError, KinesisStream, TryChunkStreamExt,
    simulation::{
        model::harness::{horizon, millis, seconds},
        pipelines::steps::{Bucket, Item, Items, Transactions, files},
    },
    sinks::database::recovery::FaultKind,
    util::mutex::lock,
};

/// The record whose first call may fail, or whose calls may hang.
pub(super) const FAILING: &str = "a3";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// `try_for_each_concurrent`.
    Oracle,
    Handle,
    KeyOrder,
    Retrying,
    ByKey,
    ByShard,
    Chunks,
    EachChunk,
    ProcessChunks,
    /// `process_chunks` with a timeout that only a hung call exceeds.
    TimedChunks,
    Process,
    InOrder,
    Database,
    Archive,
}

impl Ending {
    pub(super) const OURS: [Self; 13] = [
        Self::Handle,
        Self::KeyOrder,
        Self::Retrying,
        Self::ByKey,
        Self::ByShard,
        Self::Chunks,
        Self::EachChunk,
        Self::ProcessChunks,
        Self::TimedChunks,
        Self::Process,
        Self::InOrder,
        Self::Database,
        Self::Archive,
    ];
}

/// An ending, and what it has written.
pub(super) struct Target {
    ending: Ending,
    call_time: Duration,
    will_fail: AtomicBool,
    hangs: AtomicBool,
    written: Mutex<BTreeSet<String>>,
    database: Transactions,
    bucket: Bucket,
    archive: crate::sinks::archive::Archive,
}

impl Target {
    pub(super) fn new(ending: Ending, call_time: Duration, will_fail: bool) -> Self {
        let bucket = Bucket::default();
        Self {
            ending,
            call_time,
            will_fail: will_fail.into(),
            hangs: false.into(),
            written: Mutex::default(),
            database: Transactions::default(),
            archive: bucket.slow_archive(call_time / 30),
            bucket,
        }
    }

    pub(super) fn set_hanging(&self, hangs: bool) {
        self.hangs.store(hangs, Relaxed);
    }

    pub(super) fn stream(&self) -> KinesisStream {
        match self.ending {
            Ending::Database => self.database.resumes(horizon()),
            Ending::Archive => self.archive.resume(horizon()),
            _ => horizon(),
        }
    }

    pub(super) async fn written(&self) -> BTreeSet<String> {
        match self.ending {
            Ending::Database => self.database.rows().into_iter().collect(),
            Ending::Archive => self.bucket.rows().await.into_iter().collect(),
            _ => lock(&self.written).clone(),
        }
    }

    async fn call(&self, items: &[Item]) -> Result<(), &'static str> {
        sleep(self.call_time).await;
        let has_failing = items.iter().any(|item| item.payload() == FAILING);
        if has_failing && self.hangs.load(Relaxed) {
            pending::<()>().await;
        }
        if has_failing && self.will_fail.swap(false, Relaxed) {
            return Err("once");
        }
        lock(&self.written).extend(items.iter().map(|item| item.payload().clone()));
        Ok(())
    }

    async fn call_and_settle(&self, item: Item) -> Result<(), KinesisError> {
        match self.call(slice::from_ref(&item)).await {
            Ok(()) => item.ack(),
            Err(reason) => item.nack_because(reason),
        }
        Ok(())
    }

    pub(super) fn write(&self, items: Items) -> LocalBoxFuture<'_, Result<(), KinesisError>> {
        let call = async move |item: &Item| self.call(slice::from_ref(item)).await;
        let settle = move |item| self.call_and_settle(item);
        let write = move |chunk: Vec<Item>| try_join_all(chunk.into_iter().map(settle)).map_ok(drop);
        let process = move |items: Items| {
            items.batches(4).unwrap().process(1, move |batch| async move { self.call(batch.deliveries()).await })
        };
        let process_chunks = move |items: Items| {
            let chunks = items.try_chunks_timeout(4, millis(50));
            chunks.process_chunks(move |chunk| async move { self.call(chunk.deliveries()).await })
        };
        match self.ending {
            Ending::Oracle => items.try_for_each_concurrent(4, settle).boxed_local(),
            Ending::Handle => items.handle(4, call).boxed_local(),
            Ending::KeyOrder => items.handle(4, call).in_key_order().boxed_local(),
            Ending::Retrying => items.map_retrying(4, call).map_ok(crate::Delivery::ack).try_collect().boxed_local(),
            Ending::ByKey => items.buffer_by_key(4, settle).try_collect().boxed_local(),
            Ending::ByShard => items.buffer_by_shard(4, settle).try_collect().boxed_local(),
            Ending::Chunks => items.try_chunks_timeout(4, millis(50)).and_then(write).try_collect().boxed_local(),
            Ending::EachChunk => items.try_chunks_timeout(4, millis(50)).try_for_each_chunk(write).boxed_local(),
            Ending::ProcessChunks => process_chunks(items).boxed_local(),
            Ending::TimedChunks => process_chunks(items).timeout(seconds(5)).boxed_local(),
            Ending::Process => process(items).boxed_local(),
            Ending::InOrder => process(items).in_order().boxed_local(),
            Ending::Database => {
                let written = self.database.sink.write(items, async move |pending, rows| {
                    pending.rows = rows.iter().map(|row| row.payload().clone()).collect();
                    self.call(rows).await.map_err(|reason| FaultKind::Unknown.with_reason(reason))
                });
                written.boxed_local()
            }
            Ending::Archive => self.archive.write(items, files(1)).boxed_local(),
        }
    }
}
