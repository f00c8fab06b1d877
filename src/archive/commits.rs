//! The commits of one `write`: those of a shard in their order, and shards side by side.
//!
//! **A shard that has a commit waiting is held back alone.** The others are stopped only by the bound of the memory.

use std::{
    collections::{BTreeSet, HashMap},
    num::NonZero,
    pin::Pin,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
};

use futures::{FutureExt, Stream, TryStreamExt, channel::oneshot};
use tokio::sync::Semaphore;

use super::{
    encoder::Encoder, error::ArchiveError, files::Files, logs::Logs, open_files::OpenFiles,
    queued_commits::QueuedCommits, shard_log::REQUESTS,
};
use crate::{
    adapters::fold::shard_folds::Folded,
    delivery::step::{FlowControlHold, ShardHandle},
    error::{KinesisError, chain::ErrorChain, service::StoreError},
};

/// The requests that all commits may make at once, which stay below the usual limit of open files. A commit counts for
/// one request for each file, but for at least `LEAST_REQUESTS`: most of its time goes into small calls in a row.
const ALL_REQUESTS: usize = 512;
const LEAST_REQUESTS: usize = 4;

pub(super) struct Commits<'a, T, C> {
    logs: &'a Logs,
    files: &'a Files<T, C>,
    /// One for each core, so that the runtime's threads keep getting their turns.
    encodings: Semaphore,
    requests: Semaphore,
    /// The commits that wait or run.
    unfinished: AtomicUsize,
    warned_of_files: AtomicBool,
    warned_of_memory: AtomicBool,
    warned_of_field: AtomicBool,
}

impl<'a, T, C: Encoder<T>> Commits<'a, T, C> {
    pub(super) fn new(logs: &'a Logs, files: &'a Files<T, C>) -> Self {
        let encodings = Semaphore::new(thread::available_parallelism().map_or(1, NonZero::get));
        let (warned_of_files, warned_of_memory, warned_of_field) = Default::default();
        Self {
            logs,
            files,
            encodings,
            requests: Semaphore::new(ALL_REQUESTS),
            unfinished: AtomicUsize::new(0),
            warned_of_files,
            warned_of_memory,
            warned_of_field,
        }
    }

    pub(super) fn has_unfinished(&self) -> bool {
        self.unfinished.load(Relaxed) > 0
    }

    pub(super) async fn commit_all(
        &self,
        folds: Pin<&mut (impl Stream<Item = Result<Folded<OpenFiles<C>>, KinesisError>> + Send)>,
        queued: &QueuedCommits,
    ) -> Result<(), KinesisError> {
        let mut latest = HashMap::new();
        let commit_in_order = |mut fold: Folded<OpenFiles<C>>| {
            fold.value.share.begin_commit();
            let (running, ended) = oneshot::channel::<()>();
            let previous = latest.insert(fold.position.shard().clone(), ended);
            let shard = fold.acks.shard_handle().map(|shard| {
                let mut work = FlowControlHold::for_work(&shard);
                work.apply_backpressure(&shard);
                (queued.add(shard.key().shard), shard, work)
            });
            self.unfinished.fetch_add(1, Relaxed);
            let commit = async move {
                if let Some(previous) = previous {
                    _ = previous.await;
                }
                let Some((queued, shard, mut work)) = shard else { return Ok(()) };
                drop(queued);
                work.lift_backpressure();
                self.commit(&shard, fold).await?;
                drop((running, work));
                Ok(())
            };
            commit.inspect(|_| _ = self.unfinished.fetch_sub(1, Relaxed))
        };
        folds.try_for_each_concurrent(None, commit_in_order).await
    }

    /// Commits a fold and settles its records.
    async fn commit(&self, shard: &ShardHandle, fold: Folded<OpenFiles<C>>) -> Result<(), KinesisError> {
        let Folded { value: open, acks, position, .. } = fold;
        if acks.is_superseded() {
            return Ok(());
        }
        let claim = self.logs.claim_for(shard, position.epoch()).await?;
        self.warn_if_early(shard, &open);
        let (due, mut memory) = open.into_due();
        let committed = async {
            let encoding = self.encodings.acquire().await;
            let partitions = self.files.partition_names().map(String::from).collect();
            let (files, fields) = due.finish(partitions).await.map_err(ArchiveError::Encode)?;
            drop(encoding);
            memory.resize(files.iter().map(|file| file.content.content_length()).sum());
            self.warn_if_hidden(shard, &fields);
            let requests = u32::try_from(files.len().clamp(LEAST_REQUESTS, REQUESTS)).unwrap_or(1);
            let _requests = self.requests.acquire_many(requests).await;
            // The lease may have been released while the commit waited for its turn.
            if acks.is_superseded() {
                return Ok(false);
            }
            self.logs.commit(&claim, files, position.clone()).await.map(|()| true)
        };
        match committed.await.map_err(StoreError::from) {
            Ok(false) => {}
            Ok(true) => {
                shard.on_sink_commit(&position);
                acks.ack();
            }
            Err(failure) => {
                let (stream, error) = (shard.stream(), ErrorChain(&failure));
                tracing::warn!(
                    %stream, shard = %shard.id(), %error, "a commit to the archive failed; its records are read again"
                );
                if failure.may_need_operator() {
                    shard.on_sink_denied(&error);
                }
                acks.nack_because(error);
            }
        }
        Ok(())
    }

    fn warn_if_early(&self, shard: &ShardHandle, open: &OpenFiles<C>) {
        let files = open.len();
        if open.is_crowded && !self.warned_of_memory.swap(true, Relaxed) {
            tracing::warn!(
                stream = %shard.stream(), shard = %shard.id(), files,
                "a shard has reached its share of `max_total_bytes`: it commits smaller files. For larger ones, raise \
                 the limit, or use fewer partitions"
            );
        }
        if files >= self.files.max_open && !self.warned_of_files.swap(true, Relaxed) {
            tracing::warn!(
                stream = %shard.stream(), shard = %shard.id(), files,
                "a shard has reached `max_files`: it commits small files. Raise the limit, or use fewer partitions"
            );
        }
    }

    fn warn_if_hidden(&self, shard: &ShardHandle, fields: &BTreeSet<String>) {
        let mut folders =
            self.files.partition_names().chain(self.files.time_folders.names().iter().map(String::as_str));
        if let Some(name) = folders.find(|name| fields.contains(&name.to_lowercase()))
            && !self.warned_of_field.swap(true, Relaxed)
        {
            tracing::warn!(
                stream = %shard.stream(), name,
                "a field of the items has the name of a folder: query engines show the value of the folder in its \
                 place. Rename the folder, with `hourly`, `daily` or `partition_by`"
            );
        }
    }
}
