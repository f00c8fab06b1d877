//! The commit protocol of one shard.
//!
//! The log is a series of numbered entries, each written with `PutMode::Create`, so each number has one winner. An
//! owner only ever tries the number after its own last entry. A claim takes that number, which fences the owner.
//!
//! A commit stages its files, appends an entry that names them, and publishes them. No entry is appended before the
//! files of the previous one are published, so recovery needs only the last entry.
//!
//! **A staged file is deleted only once its copy is seen whole.** S3 can answer a failed copy with status 200.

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
    layout::{self, FolderNames, Layout},
    open_files::File,
};
use crate::{
    position::sink::progress::SinkProgress,
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

/// Concurrent requests for the files of one commit.
pub(super) const REQUESTS: usize = 16;

/// How many logs are searched for the beginning of the archive. Each new shard asks, so this keeps a start linear.
const OLDEST_SHARDS: usize = 4;

/// How long a listing of the logs serves the shards that have none yet.
const LISTING_LIFE: Duration = Duration::from_mins(1);

/// The shards that had a log at a recent time, the oldest first. Each new shard looks at a few of them, and a listing
/// for each would make a first start quadratic. A listing of fewer than [`OLDEST_SHARDS`] is not kept.
#[derive(Debug, Default)]
pub(super) struct KnownLogs(Mutex<Option<(Arc<[ShardId]>, Instant)>>);

/// The sizes of staged files.
type Staged = HashMap<Path, u64>;

/// An entry and its number.
#[derive(Debug)]
pub(super) struct Head {
    number: u64,
    pub(super) entry: Entry,
}

pub(super) struct ShardLog<'a> {
    store: &'a dyn ObjectStore,
    prefix: &'a Path,
    layout: Layout,
    known: &'a KnownLogs,
}

impl<'a> ShardLog<'a> {
    pub(super) fn new(store: &'a dyn ObjectStore, prefix: &'a Path, known: &'a KnownLogs, shard: &ShardId) -> Self {
        Self { store, prefix, layout: Layout::new(prefix, shard), known }
    }

    /// Completes the last commit and appends a claim, unless the log has a higher epoch. Returns the last entry.
    /// Without `names`, the prefix keeps those that it has.
    pub(super) async fn claim(
        &self,
        stream: &str,
        epoch: u64,
        names: Option<FolderNames>,
    ) -> Result<Head, ArchiveError> {
        let mut last = self.last().await?;
        loop {
            let (number, kept, progress) = match last {
                None => (0, self.names_of_others().await?, SinkProgress::default()),
                Some(last) if last.entry.stream != stream => return Err(ArchiveError::OtherStream(last.entry.stream)),
                Some(last) if last.entry.epoch > epoch => return Ok(last),
                Some(last) => {
                    self.publish(&last, &self.staged().await?).await?;
                    (last.number.saturating_add(1), last.entry.names(), last.entry.progress())
                }
            };
            let claim = Head { number, entry: Entry::new(stream, epoch, progress, names.unwrap_or(kept)) };
            last = self.append(&claim).await?;
            if last.is_none() {
                // Some S3-compatible servers ignore the condition, and would fence nobody.
                if self.create(&claim).await? {
                    return Err(ArchiveError::Unconditional);
                }
                let mut orphans = self.staged().await?;
                orphans.retain(|file, _| layout::number(file).is_some_and(|staged_for| staged_for <= number));
                self.discard(orphans).await;
                return Ok(claim);
            }
        }
    }

    /// Commits the files and the position together, if `last` is still the last entry. After an error the outcome is
    /// unknown until the next claim.
    pub(super) async fn commit(&self, last: &Head, files: Vec<File>, to: SinkPosition) -> Result<Head, ArchiveError> {
        if last.entry.epoch != to.epoch() {
            return Err(ArchiveError::Fenced);
        }
        let progress = SinkProgress { position: Some(to), ..last.entry.progress() };
        let mut entry = Entry::new(&last.entry.stream, last.entry.epoch, progress, last.entry.names());
        let (number, mut staged, mut uploads) = (last.number.saturating_add(1), Staged::new(), Vec::new());
        for (index, File { folder, extension, content }) in files.into_iter().enumerate() {
            let path = self.layout.staged(number, &entry.id, index);
            entry.files.push(self.layout.file(&folder, &path, extension));
            staged.insert(path.clone(), content.content_length() as u64);
            uploads.push(self.upload(path, content));
        }
        stream::iter(uploads).buffer_unordered(REQUESTS).try_collect::<()>().await?;
        let commit = Head { number, entry };
        if self.append(&commit).await?.is_some() {
            self.discard(staged).await;
            return Err(ArchiveError::Fenced);
        }
        self.publish(&commit, &staged).await?;
        Ok(commit)
    }

    /// Appends an entry without files, if `last` is still the last one.
    pub(super) async fn note(&self, last: &Head, progress: SinkProgress) -> Result<Option<Head>, ArchiveError> {
        let entry = Entry::new(&last.entry.stream, last.entry.epoch, progress, last.entry.names());
        let note = Head { number: last.number.saturating_add(1), entry };
        Ok(self.append(&note).await?.is_none().then_some(note))
    }

    /// The shards that have a log, the oldest first.
    async fn shards(&self) -> Result<Arc<[ShardId]>, ArchiveError> {
        if let Some((shards, listed_at)) = &*lock(&self.known.0)
            && listed_at.elapsed() < LISTING_LIFE
        {
            return Ok(Arc::clone(shards));
        }
        let mut logs = self.store.list_with_delimiter(Some(&self.layout.logs)).await?.common_prefixes;
        logs.sort_unstable();
        let shards: Arc<[ShardId]> = logs.iter().filter_map(|log| Some(log.filename()?.into())).collect();
        if shards.len() >= OLDEST_SHARDS {
            *lock(&self.known.0) = Some((Arc::clone(&shards), Instant::now()));
        }
        Ok(shards)
    }

    /// The names of the newest other shard, so that the children of a split continue in the folders of their parent.
    async fn names_of_others(&self) -> Result<FolderNames, ArchiveError> {
        for shard in self.shards().await?.iter().rev() {
            if let Some(last) = Self::new(self.store, self.prefix, self.known, shard).last().await? {
                return Ok(last.entry.names());
            }
        }
        Ok(FolderNames::Hive)
    }

    /// The time at which the archive began, as far as its oldest shards say.
    pub(super) async fn began_of_others(&self) -> Result<Option<i64>, ArchiveError> {
        for shard in self.shards().await?.iter().take(OLDEST_SHARDS) {
            let last = Self::new(self.store, self.prefix, self.known, shard).last().await?;
            if let Some(began) = last.and_then(|last| last.entry.progress().started_at) {
                return Ok(Some(began).filter(|began| *began > 0));
            }
        }
        Ok(None)
    }

    /// Finds the last entry. Older ones may have expired, and listings need not be sorted.
    pub(super) async fn last(&self) -> Result<Option<Head>, ArchiveError> {
        let mut folders = self.store.list_with_delimiter(Some(&self.layout.log)).await?.common_prefixes;
        folders.sort_by_key(|folder| Reverse(layout::number(folder)));
        // On a file system, a crash can leave an empty folder.
        for folder in folders {
            let entries = self.store.list_with_delimiter(Some(&folder)).await?.objects;
            if let Some(number) = entries.iter().filter_map(|entry| layout::number(&entry.location)).max() {
                return self.read(number).await.map(Some);
            }
        }
        Ok(None)
    }

    async fn read(&self, number: u64) -> Result<Head, ArchiveError> {
        let path = self.layout.entry(number);
        let json = self.store.get(&path).await?.bytes().await?;
        Ok(Head { number, entry: Entry::parse(&json).map_err(|problem| ArchiveError::Unreadable { path, problem })? })
    }

    /// Appends an entry, or returns the one that took its number.
    async fn append(&self, head: &Head) -> Result<Option<Head>, ArchiveError> {
        if self.create(head).await? {
            return Ok(None);
        }
        // The client retries after a lost response, and then conflicts with its own write.
        let winner = self.read(head.number).await?;
        Ok((winner.entry != head.entry).then_some(winner))
    }

    async fn create(&self, head: &Head) -> Result<bool, ArchiveError> {
        let json = serde_json::to_vec(&head.entry).map_err(|cause| ArchiveError::Encode(cause.into()))?;
        Ok(self.put_if_absent(&self.layout.entry(head.number), json.into()).await?)
    }

    async fn upload(&self, path: Path, content: PutPayload) -> Result<(), Error> {
        if !self.put_if_absent(&path, content).await? {
            // The name is unique, so a retry met the first attempt. S3 reports that even if the attempt then fails.
            self.store.head(&path).await?;
        }
        Ok(())
    }

    async fn put_if_absent(&self, path: &Path, content: PutPayload) -> Result<bool, Error> {
        match self.store.put_opts(path, content, PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn staged(&self) -> Result<Staged, Error> {
        self.store.list(Some(&self.layout.staging)).map_ok(|file| (file.location, file.size)).try_collect().await
    }

    /// Publishes those files of an entry that are still staged.
    async fn publish(&self, head: &Head, staged: &Staged) -> Result<(), ArchiveError> {
        let mut copies = Vec::new();
        for (index, file) in head.entry.files.iter().enumerate() {
            if let Some((from, size)) = staged.get_key_value(&self.layout.staged(head.number, &head.entry.id, index)) {
                copies.push(self.copy(from, self.layout.published(file)?, *size));
            }
        }
        let mut published = Vec::new();
        let copies = stream::iter(copies).buffer_unordered(REQUESTS);
        let outcome = copies.map_ok(|from| published.push(from)).try_collect::<()>().await;
        let deleted = self.delete(published).await;
        outcome.and(deleted.map_err(ArchiveError::from))
    }

    /// Returns `from` once `to` is whole. The old and the new owner may both publish a file, and servers disagree on
    /// the error for a missing source, so only the target counts.
    async fn copy(&self, from: &Path, to: Path, size: u64) -> Result<Path, ArchiveError> {
        // On a file system, a copy that may overwrite makes a temporary file in `data/`, which readers would see.
        let copied = match self.store.copy_if_not_exists(from, &to).await {
            Err(Error::NotSupported { .. } | Error::NotImplemented { .. }) => self.store.copy(from, &to).await,
            Err(Error::AlreadyExists { .. }) if !self.is_whole(&to, size).await? => self.store.copy(from, &to).await,
            copied => copied,
        };
        match (copied, self.is_whole(&to, size).await) {
            (_, Ok(true)) => Ok(from.clone()),
            (Err(error), _) | (_, Err(error)) => Err(error.into()),
            (Ok(()), Ok(false)) => Err(ArchiveError::NotCopied(to)),
        }
    }

    async fn is_whole(&self, path: &Path, size: u64) -> Result<bool, Error> {
        match self.store.head(path).await {
            Err(Error::NotFound { .. }) => Ok(false),
            found => Ok(found?.size == size),
        }
    }

    /// Tries every file, and returns the first error.
    async fn delete(&self, files: Vec<Path>) -> Result<(), Error> {
        let deletions = self.store.delete_stream(stream::iter(files).map(Ok).boxed());
        let first = |outcome: Result<(), Error>, deletion| match deletion {
            Ok(_) | Err(Error::NotFound { .. }) => ready(outcome),
            Err(error) => ready(outcome.and(Err(error))),
        };
        deletions.fold(Ok(()), first).await
    }

    /// Deletes staged files that can no longer be committed. The next claim deletes what remains.
    async fn discard(&self, files: Staged) {
        if let Err(error) = self.delete(files.into_keys().collect()).await {
            tracing::debug!(%error, "cannot delete an uncommitted file of the archive");
        }
    }
}
