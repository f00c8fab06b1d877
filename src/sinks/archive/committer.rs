//! Runs the commits of one `Archive::write` call: in order within each shard, and concurrently across shards.
//!
//! **A queued commit applies backpressure only to its own shard.** The other shards stop only when the archive reaches
//! its memory limit.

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
    encoder::Encoder, error::ArchiveError, files::Files, logs::ArchiveLogs, open_files::OpenFiles,
    queued_commits::QueuedCommits, shard_log::MAX_REQUESTS_PER_COMMIT,
};
use crate::{
    adapters::fold::shard_folds::Folded,
    delivery::step::{FlowControlHold, ShardHandle},
    error::{KinesisError, chain::ErrorChain, service::StoreError},
};

/// The maximum number of concurrent object store requests across all commits. It is below the usual limit on open
/// files.
const MAX_TOTAL_REQUESTS: usize = 512;
/// The minimum number of request permits that a commit takes. A commit takes a permit for each file, up to
/// `MAX_REQUESTS_PER_COMMIT`. There is a minimum because most of a commit's time goes into small sequential requests.
const MIN_REQUESTS_PER_COMMIT: usize = 4;

pub(super) struct ArchiveCommitter<'a, T, C> {
    logs: &'a ArchiveLogs,
    files: &'a Files<T, C>,
    /// Limits concurrent encoding to one commit per core, so that the runtime's worker threads are not starved.
    encode_permits: Semaphore,
    request_permits: Semaphore,
    /// The number of commits that are queued or running.
    unfinished_commits: AtomicUsize,
    warned_file_limit: AtomicBool,
    warned_memory_limit: AtomicBool,
    warned_shadowed_field: AtomicBool,
}

impl<'a, T, C: Encoder<T>> ArchiveCommitter<'a, T, C> {
    pub(super) fn new(logs: &'a ArchiveLogs, files: &'a Files<T, C>) -> Self {
        let encode_permits = Semaphore::new(thread::available_parallelism().map_or(1, NonZero::get));
        let (warned_file_limit, warned_memory_limit, warned_shadowed_field) = Default::default();
        Self {
            logs,
            files,
            encode_permits,
            request_permits: Semaphore::new(MAX_TOTAL_REQUESTS),
            unfinished_commits: AtomicUsize::new(0),
            warned_file_limit,
            warned_memory_limit,
            warned_shadowed_field,
        }
    }

    pub(super) fn has_unfinished(&self) -> bool {
        self.unfinished_commits.load(Relaxed) > 0
    }

    /// Commits every fold from `folds`, in order within each shard and concurrently across shards.
    ///
    /// While a fold waits for the previous commit of its shard, it is counted in `queued` and applies backpressure to
    /// that shard.
    pub(super) async fn commit_all(
        &self,
        folds: Pin<&mut (impl Stream<Item = Result<Folded<OpenFiles<C>>, KinesisError>> + Send)>,
        queued: &QueuedCommits,
    ) -> Result<(), KinesisError> {
        let mut last_commit_by_shard = HashMap::new();
        let commit_in_order = |mut fold: Folded<OpenFiles<C>>| {
            fold.value.reservation.start_commit();
            let (done_sender, done_receiver) = oneshot::channel::<()>();
            let previous = last_commit_by_shard.insert(fold.position.shard().clone(), done_receiver);
            let shard = fold.acks.shard_handle().map(|shard| {
                let mut hold = FlowControlHold::for_work(&shard);
                hold.apply_backpressure(&shard);
                (queued.add(shard.key().shard), shard, hold)
            });
            self.unfinished_commits.fetch_add(1, Relaxed);
            let commit = async move {
                if let Some(previous) = previous {
                    _ = previous.await;
                }
                let Some((queued, shard, mut hold)) = shard else { return Ok(()) };
                drop(queued);
                hold.lift_backpressure();
                self.commit(&shard, fold).await?;
                drop((done_sender, hold));
                Ok(())
            };
            commit.inspect(|_| _ = self.unfinished_commits.fetch_sub(1, Relaxed))
        };
        folds.try_for_each_concurrent(None, commit_in_order).await
    }

    /// Encodes and commits the files of a fold, and then acks its records.
    ///
    /// If the commit fails, the records are nacked and read again. A superseded fold is discarded. Returns an error
    /// only if the archive cannot get a claim for the shard, or if a default folder would hide a field.
    async fn commit(&self, shard: &ShardHandle, fold: Folded<OpenFiles<C>>) -> Result<(), KinesisError> {
        let Folded { value: open, acks, position, .. } = fold;
        if acks.is_superseded() {
            return Ok(());
        }
        let claim = self.logs.claim_for_commit(shard, position.epoch()).await?;
        self.warn_if_limit_reached(shard, &open);
        let (sealed, mut memory) = open.into_parts();
        let mut refusal = Ok(());
        let committed = async {
            let encode_permit = self.encode_permits.acquire().await;
            let partitions = self.files.partition_names().map(String::from).collect();
            let (files, fields) = sealed.finish(partitions).await.map_err(ArchiveError::Encode)?;
            drop(encode_permit);
            memory.resize(files.iter().map(|file| file.content.content_length()).sum());
            refusal = self.check_shadowed_fields(shard, &fields);
            if refusal.is_err() {
                return Ok(false);
            }
            let requests =
                u32::try_from(files.len().clamp(MIN_REQUESTS_PER_COMMIT, MAX_REQUESTS_PER_COMMIT)).unwrap_or(1);
            let _request_permits = self.request_permits.acquire_many(requests).await;
            // The lease may have been released while the commit waited for its permits.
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
        refusal
    }

    /// Logs a warning if `max_total_bytes` or `max_files` forced an early commit, which makes the files small.
    fn warn_if_limit_reached(&self, shard: &ShardHandle, open: &OpenFiles<C>) {
        let files = open.len();
        if open.hit_memory_limit && !self.warned_memory_limit.swap(true, Relaxed) {
            tracing::warn!(
                stream = %shard.stream(), shard = %shard.id(), files,
                "a shard has reached its share of `max_total_bytes`: it commits smaller files. For larger ones, raise \
                 the limit, or use fewer partitions"
            );
        }
        if files >= self.files.max_open && !self.warned_file_limit.swap(true, Relaxed) {
            tracing::warn!(
                stream = %shard.stream(), shard = %shard.id(), files,
                "a shard has reached `max_files`: it commits small files. Raise the limit, or use fewer partitions"
            );
        }
    }

    /// Checks whether a partition or time folder is named like one of the item `fields` (given in lower case). Query
    /// engines would show the folder's value instead of the field's value. That is an error for a default name, and
    /// causes one warning for a name that the user has chosen.
    fn check_shadowed_fields(&self, shard: &ShardHandle, fields: &BTreeSet<String>) -> Result<(), KinesisError> {
        let mut defaults = self.files.time_folders.names().iter().filter(|_| self.files.has_default_time_folders);
        if let Some(name) = defaults.find(|name| fields.contains(*name)) {
            let problem = format!(
                "the items have a field `{name}`, and query engines would show the value of the folder `{name}` in its \
                 place. Name the folders with `hourly` or `daily`"
            );
            return Err(KinesisError::invalid("files", problem));
        }
        let mut folders =
            self.files.partition_names().chain(self.files.time_folders.names().iter().map(String::as_str));
        if let Some(name) = folders.find(|name| fields.contains(&name.to_lowercase()))
            && !self.warned_shadowed_field.swap(true, Relaxed)
        {
            tracing::warn!(
                stream = %shard.stream(), name,
                "a field of the items has the name of a folder: query engines show the value of the folder in its \
                 place. Rename the folder, with `hourly`, `daily` or `partition_by`"
            );
        }
        Ok(())
    }
}
