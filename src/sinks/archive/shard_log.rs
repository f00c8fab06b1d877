//! The commit protocol for one shard.
//!
//! The log is a series of numbered entries. Each entry is written with `PutMode::Create`, so only one writer can take
//! each number. An owner only ever tries the number after its own last entry. A new owner's claim takes that number,
//! which fences the previous owner.
//!
//! A commit uploads its files to the staging folder, appends an entry that lists them, and then publishes them by
//! copying them to `data/`. No entry is appended until the previous entry's files are published, so recovery needs only
//! the last entry.
//!
//! **A staged file is deleted only after its copy is verified to be complete,** because S3 can return status 200 for a
//! failed copy.

use std::{
    cmp::Reverse,
    collections::HashMap,
    future::ready,
    sync::{Arc, Mutex},
};

use futures::{StreamExt, TryStreamExt, stream};
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, PutPayload, path::Path};
use tokio::time::{Duration, Instant};

use super::{
    entry::Entry,
    error::ArchiveError,
    layout::{self, FolderNaming, ShardLayout},
    open_files::EncodedFile,
};
use crate::{
    position::sink::progress::SinkProgress,
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

/// The maximum number of concurrent requests for the files of one commit.
pub(super) const MAX_REQUESTS_PER_COMMIT: usize = 16;

/// The maximum number of shard logs that are searched for the archive's start time. Every new shard runs this search,
/// so the limit keeps the startup cost linear in the number of shards.
const MAX_SEARCHED_LOGS: usize = 4;

/// How long the cached listing of shard logs stays valid.
const LISTING_TTL: Duration = Duration::from_mins(1);

/// A cached listing of the shards that have a log, oldest first, with the time of the listing.
///
/// Every new shard reads a few other shards' logs, so a separate listing for each new shard would make the first start
/// quadratic. A listing with fewer than [`MAX_SEARCHED_LOGS`] shards is not cached.
#[derive(Debug, Default)]
pub(super) struct LogListingCache(Mutex<Option<(Arc<[ShardId]>, Instant)>>);

/// The size of each staged file in bytes, by path.
type StagedFileSizes = HashMap<Path, u64>;

/// An entry and its number.
#[derive(Debug)]
pub(super) struct NumberedEntry {
    number: u64,
    pub(super) entry: Entry,
}

/// The operations on one shard's log and staged files in the object store.
pub(super) struct ShardLog<'a> {
    store: &'a dyn ObjectStore,
    prefix: &'a Path,
    layout: ShardLayout,
    listing_cache: &'a LogListingCache,
}

impl<'a> ShardLog<'a> {
    /// Creates a handle to one shard's commit log and staged files in the archive under `prefix`. This does no I/O.
    pub(super) fn new(
        store: &'a dyn ObjectStore,
        prefix: &'a Path,
        listing_cache: &'a LogListingCache,
        shard: &ShardId,
    ) -> Self {
        Self { store, prefix, layout: ShardLayout::new(prefix, shard), listing_cache }
    }

    /// Claims the shard for `epoch`: finishes publishing the last commit, appends a claim entry, and deletes orphaned
    /// staged files.
    ///
    /// Returns the log's last entry. This is the new claim, unless the log already has a higher epoch. If `naming` is
    /// `None`, the prefix keeps its existing folder naming.
    pub(super) async fn claim(
        &self,
        stream: &str,
        epoch: u64,
        naming: Option<FolderNaming>,
    ) -> Result<NumberedEntry, ArchiveError> {
        let mut last = self.last_entry().await?;
        loop {
            let (number, current_naming, progress) = match last {
                None => (0, self.inherited_naming().await?, SinkProgress::default()),
                Some(last) if last.entry.stream != stream => return Err(ArchiveError::OtherStream(last.entry.stream)),
                Some(last) if last.entry.epoch > epoch => return Ok(last),
                Some(last) => {
                    self.publish(&last, &self.list_staged().await?).await?;
                    (last.number.saturating_add(1), last.entry.folder_naming(), last.entry.progress())
                }
            };
            let claim =
                NumberedEntry { number, entry: Entry::new(stream, epoch, progress, naming.unwrap_or(current_naming)) };
            last = self.try_append(&claim).await?;
            if last.is_none() {
                // Write the entry again, which must fail. Some S3-compatible servers ignore the condition, and could
                // not fence a previous owner.
                if self.create_entry(&claim).await? {
                    return Err(ArchiveError::ConditionalPutIgnored);
                }
                let mut orphans = self.list_staged().await?;
                orphans
                    .retain(|file, _| layout::parse_entry_number(file).is_some_and(|staged_for| staged_for <= number));
                self.discard(orphans).await;
                return Ok(claim);
            }
        }
    }

    /// Atomically commits `files` and `position` as the entry after `last`, and returns the new entry.
    ///
    /// Fails with `Fenced` if `last` is not the log's last entry, or has a different epoch than `position`. After an
    /// error, it is unknown until the next claim whether the commit took effect.
    pub(super) async fn commit(
        &self,
        last: &NumberedEntry,
        files: Vec<EncodedFile>,
        position: SinkPosition,
    ) -> Result<NumberedEntry, ArchiveError> {
        if last.entry.epoch != position.epoch() {
            return Err(ArchiveError::Fenced);
        }
        let progress = SinkProgress { position: Some(position), ..last.entry.progress() };
        let mut entry = Entry::new(&last.entry.stream, last.entry.epoch, progress, last.entry.folder_naming());
        let (number, mut staged, mut uploads) = (last.number.saturating_add(1), StagedFileSizes::new(), Vec::new());
        for (index, EncodedFile { folder, extension, content }) in files.into_iter().enumerate() {
            let path = self.layout.staged_path(number, &entry.id, index);
            entry.files.push(self.layout.relative_data_path(&folder, &path, extension));
            staged.insert(path.clone(), content.content_length() as u64);
            uploads.push(self.upload(path, content));
        }
        stream::iter(uploads).buffer_unordered(MAX_REQUESTS_PER_COMMIT).try_collect::<()>().await?;
        let commit = NumberedEntry { number, entry };
        if self.try_append(&commit).await?.is_some() {
            self.discard(staged).await;
            return Err(ArchiveError::Fenced);
        }
        self.publish(&commit, &staged).await?;
        Ok(commit)
    }

    /// Appends an entry with `progress` and no files after `last`. Returns the new entry, or `None` if another writer
    /// has already appended an entry.
    pub(super) async fn append_progress(
        &self,
        last: &NumberedEntry,
        progress: SinkProgress,
    ) -> Result<Option<NumberedEntry>, ArchiveError> {
        let entry = Entry::new(&last.entry.stream, last.entry.epoch, progress, last.entry.folder_naming());
        let update = NumberedEntry { number: last.number.saturating_add(1), entry };
        Ok(self.try_append(&update).await?.is_none().then_some(update))
    }

    /// Returns the shards that have a log, oldest first. The result may come from the cache.
    async fn list_shards(&self) -> Result<Arc<[ShardId]>, ArchiveError> {
        if let Some((shards, listed_at)) = &*lock(&self.listing_cache.0)
            && listed_at.elapsed() < LISTING_TTL
        {
            return Ok(Arc::clone(shards));
        }
        let mut logs = self.store.list_with_delimiter(Some(&self.layout.logs_root)).await?.common_prefixes;
        logs.sort_unstable();
        let shards: Arc<[ShardId]> = logs.iter().filter_map(|log| Some(log.filename()?.into())).collect();
        if shards.len() >= MAX_SEARCHED_LOGS {
            *lock(&self.listing_cache.0) = Some((Arc::clone(&shards), Instant::now()));
        }
        Ok(shards)
    }

    /// Returns the folder naming for a shard without a log. It is taken from the newest shard that has a log, so that
    /// the children of a split keep writing to their parent's folders. A new archive uses Hive naming.
    async fn inherited_naming(&self) -> Result<FolderNaming, ArchiveError> {
        for shard in self.list_shards().await?.iter().rev() {
            if let Some(last) = Self::new(self.store, self.prefix, self.listing_cache, shard).last_entry().await? {
                return Ok(last.entry.folder_naming());
            }
        }
        Ok(FolderNaming::Hive)
    }

    /// Returns the archive's start time in Unix milliseconds, as stored in the logs of its oldest shards. Returns
    /// `None` if these logs have no start time, or if the archive started at the oldest record. A shard without
    /// progress uses this time in place of a later relative initial position, such as `latest`.
    pub(super) async fn archive_start_time(&self) -> Result<Option<i64>, ArchiveError> {
        for shard in self.list_shards().await?.iter().take(MAX_SEARCHED_LOGS) {
            let last = Self::new(self.store, self.prefix, self.listing_cache, shard).last_entry().await?;
            if let Some(started_at) = last.and_then(|last| last.entry.progress().started_at) {
                return Ok(Some(started_at).filter(|started_at| *started_at > 0));
            }
        }
        Ok(None)
    }

    /// Returns the log's last entry, or `None` if the log is empty. Does not assume that older entries still exist,
    /// since they may have expired, or that listings are sorted.
    pub(super) async fn last_entry(&self) -> Result<Option<NumberedEntry>, ArchiveError> {
        let mut folders = self.store.list_with_delimiter(Some(&self.layout.log_dir)).await?.common_prefixes;
        folders.sort_by_key(|folder| Reverse(layout::parse_entry_number(folder)));
        // On a file system, a crash can leave an empty folder, so fall back to earlier folders.
        for folder in folders {
            let entries = self.store.list_with_delimiter(Some(&folder)).await?.objects;
            if let Some(number) = entries.iter().filter_map(|entry| layout::parse_entry_number(&entry.location)).max() {
                return self.read_entry(number).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Fetches and parses the entry with this `number` from the shard's archive log.
    async fn read_entry(&self, number: u64) -> Result<NumberedEntry, ArchiveError> {
        let path = self.layout.entry_path(number);
        let json = self.store.get(&path).await?.bytes().await?;
        Ok(NumberedEntry {
            number,
            entry: Entry::parse(&json).map_err(|problem| ArchiveError::Unreadable { path, problem })?,
        })
    }

    /// Tries to append an entry. Returns `None` on success, or the other writer's entry if the number is already taken.
    /// The caller has then lost the race for the log: a commit is fenced, and a claim continues from the returned
    /// entry.
    async fn try_append(&self, candidate: &NumberedEntry) -> Result<Option<NumberedEntry>, ArchiveError> {
        if self.create_entry(candidate).await? {
            return Ok(None);
        }
        // After a lost response, the client retries and conflicts with its own write. So check whose entry is stored.
        let winner = self.read_entry(candidate.number).await?;
        Ok((winner.entry != candidate.entry).then_some(winner))
    }

    /// Writes an entry with a conditional put. Returns `false` if an entry with that number already exists.
    async fn create_entry(&self, candidate: &NumberedEntry) -> Result<bool, ArchiveError> {
        let json = serde_json::to_vec(&candidate.entry).map_err(|cause| ArchiveError::Encode(cause.into()))?;
        Ok(self.put_if_absent(&self.layout.entry_path(candidate.number), json.into()).await?)
    }

    /// Uploads a file to its staging path.
    async fn upload(&self, path: Path, content: PutPayload) -> Result<(), Error> {
        if !self.put_if_absent(&path, content).await? {
            // The path is unique, so a retry conflicted with its own first attempt. S3 reports the conflict even if
            // that attempt later fails, so check that the file exists.
            self.store.head(&path).await?;
        }
        Ok(())
    }

    /// Creates the object at `path`. Returns `false` if it already exists.
    async fn put_if_absent(&self, path: &Path, content: PutPayload) -> Result<bool, Error> {
        match self.store.put_opts(path, content, PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn list_staged(&self) -> Result<StagedFileSizes, Error> {
        self.store.list(Some(&self.layout.staging_dir)).map_ok(|file| (file.location, file.size)).try_collect().await
    }

    /// Makes the files of a committed log entry visible to readers: copies the files that are still in `staged` to
    /// `data/`, and deletes each staged file whose copy is verified. A new owner's claim calls this too, to finish an
    /// interrupted commit.
    async fn publish(&self, head: &NumberedEntry, staged: &StagedFileSizes) -> Result<(), ArchiveError> {
        let mut copies = Vec::new();
        for (index, file) in head.entry.files.iter().enumerate() {
            if let Some((from, size)) =
                staged.get_key_value(&self.layout.staged_path(head.number, &head.entry.id, index))
            {
                copies.push(self.copy_and_verify(from, self.layout.published_path(file)?, *size));
            }
        }
        let mut published = Vec::new();
        let copies = stream::iter(copies).buffer_unordered(MAX_REQUESTS_PER_COMMIT);
        let outcome = copies.map_ok(|from| published.push(from)).try_collect::<()>().await;
        let deleted = self.delete(published).await;
        outcome.and(deleted.map_err(ArchiveError::from))
    }

    /// Copies a staged file to `to`, and returns `from` once `to` exists with the expected `size`.
    ///
    /// The old and the new owner may both publish the same file, and servers return different errors for a missing
    /// source. So only the state of the target decides whether the copy succeeded.
    async fn copy_and_verify(&self, from: &Path, to: Path, size: u64) -> Result<Path, ArchiveError> {
        // Prefer a conditional copy. On a file system, an overwriting copy creates a temporary file in `data/`, which
        // readers would see.
        let copied = match self.store.copy_if_not_exists(from, &to).await {
            Err(Error::NotSupported { .. } | Error::NotImplemented { .. }) => self.store.copy(from, &to).await,
            Err(Error::AlreadyExists { .. }) if !self.exists_with_size(&to, size).await? => {
                self.store.copy(from, &to).await
            }
            copied => copied,
        };
        match (copied, self.exists_with_size(&to, size).await) {
            (_, Ok(true)) => Ok(from.clone()),
            (Err(error), _) | (_, Err(error)) => Err(error.into()),
            (Ok(()), Ok(false)) => Err(ArchiveError::NotCopied(to)),
        }
    }

    async fn exists_with_size(&self, path: &Path, size: u64) -> Result<bool, Error> {
        match self.store.head(path).await {
            Err(Error::NotFound { .. }) => Ok(false),
            found => Ok(found?.size == size),
        }
    }

    /// Tries to delete every file, and returns the first error. A file that is already gone is not an error.
    async fn delete(&self, files: Vec<Path>) -> Result<(), Error> {
        let deletions = self.store.delete_stream(stream::iter(files).map(Ok).boxed());
        let keep_first_error = |outcome: Result<(), Error>, deletion| match deletion {
            Ok(_) | Err(Error::NotFound { .. }) => ready(outcome),
            Err(error) => ready(outcome.and(Err(error))),
        };
        deletions.fold(Ok(()), keep_first_error).await
    }

    /// Deletes staged files that can never be committed. A failure is only logged, because the next claim deletes any
    /// remaining files.
    async fn discard(&self, files: StagedFileSizes) {
        if let Err(error) = self.delete(files.into_keys().collect()).await {
            tracing::debug!(%error, "cannot delete an uncommitted file of the archive");
        }
    }
}
