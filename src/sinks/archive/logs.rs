//! The logs of all shards under one prefix, and the claims that this instance holds in them.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use object_store::{ObjectStore, path::Path};

use super::{
    error::ArchiveError,
    layout::FolderNaming,
    open_files::EncodedFile,
    shard_log::{LogListingCache, NumberedEntry, ShardLog},
};
use crate::{
    delivery::step::ShardHandle,
    error::{KinesisError, service::StoreError},
    position::{
        resume::{OtherSinkRows, ProgressStore, SinkClaim, SinkError, SinkFuture, SinkKey},
        sink::progress::{PositionUpdate, SinkProgress},
    },
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

pub(super) const NOT_CLAIMED_MESSAGE: &str =
    "the archive has not claimed their shard; subscribe to `archive.resume(..)`";

/// The shard logs of an archive, and this instance's claims on them. Clones share the claims.
#[derive(Clone)]
pub(super) struct ArchiveLogs {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) prefix: Path,
    /// The folder naming for new claims. If `None`, the prefix keeps its existing naming.
    pub(super) naming_override: Option<FolderNaming>,
    /// The name of the first stream that was passed to `Archive::resume`.
    pub(super) stream: Arc<OnceLock<Arc<str>>>,
    claims: Arc<Mutex<HashMap<ShardId, Arc<ShardLogClaim>>>>,
    listing_cache: Arc<LogListingCache>,
}

/// This instance's claim on a shard's log.
pub(super) struct ShardLogClaim {
    epoch: u64,
    naming: FolderNaming,
    /// The last entry written under this claim, which the next entry must follow. A commit or a position update holds
    /// the lock while it writes.
    head: tokio::sync::Mutex<NumberedEntry>,
}

/// The archive's `ProgressStore` for a subscription. The second field is the name of the subscription's stream.
pub(super) struct ArchiveProgressStore(pub(super) ArchiveLogs, pub(super) Arc<str>);

impl ArchiveLogs {
    /// Creates the handle to an archive's shard logs under `prefix`, with no claims yet. This does no I/O.
    pub(super) fn new(store: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        Self {
            store,
            prefix,
            naming_override: None,
            stream: Arc::default(),
            claims: Arc::default(),
            listing_cache: Arc::default(),
        }
    }

    fn shard_log(&self, shard: &ShardId) -> ShardLog<'_> {
        ShardLog::new(&*self.store, &self.prefix, &self.listing_cache, shard)
    }

    fn held_claim(&self, shard: &ShardId) -> Option<Arc<ShardLogClaim>> {
        lock(&self.claims).get(shard).cloned()
    }

    /// Returns the folder naming of the shard's claim, or Hive naming if this instance holds no claim on the shard.
    pub(super) fn folder_naming(&self, shard: &ShardId) -> FolderNaming {
        self.held_claim(shard).map_or(FolderNaming::Hive, |claim| claim.naming)
    }

    /// Claims the shard's log for `epoch`, and keeps the claim for later commits.
    ///
    /// Returns the epoch and the progress that the log holds afterwards. If that epoch is higher than `epoch`, a newer
    /// owner has the shard, and no claim is kept.
    async fn claim(&self, stream: &str, shard: &ShardId, epoch: u64) -> Result<SinkClaim, ArchiveError> {
        if let Some(archived_stream) = self.stream.get().filter(|archived_stream| ***archived_stream != *stream) {
            return Err(ArchiveError::OtherStream(archived_stream.to_string()));
        }
        let head = self.shard_log(shard).claim(stream, epoch, self.naming_override).await?;
        let result = SinkClaim { epoch: Some(head.entry.epoch), progress: head.entry.progress() };
        if head.entry.epoch == epoch {
            let claim = ShardLogClaim { epoch, naming: head.entry.folder_naming(), head: head.into() };
            lock(&self.claims).insert(shard.clone(), Arc::new(claim));
        }
        Ok(result)
    }

    /// Returns this instance's claim on the shard, for a commit with `epoch`. A subscription that does not resume from
    /// a sink has made no claim, so the shard is claimed here first. Fails if there is no claim, which ends
    /// `Archive::write`.
    pub(super) async fn claim_for_commit(
        &self,
        shard: &ShardHandle,
        epoch: u64,
    ) -> Result<Arc<ShardLogClaim>, KinesisError> {
        // An ephemeral subscription, as in a test, has no position to resume from and so has made no claim. Make the
        // claim here.
        if let Some(stream) = self.stream.get().filter(|_| !shard.settings().resumes_from_sink())
            && self.held_claim(shard.id()).is_none_or(|claim| claim.epoch != epoch)
        {
            let claim = self.claim(stream, shard.id(), epoch).await;
            _ = claim.map_err(|cause| KinesisError::invalid("archive", cause.to_string()))?;
        }
        self.held_claim(shard.id()).ok_or_else(|| KinesisError::invalid("items", NOT_CLAIMED_MESSAGE))
    }

    /// Commits `files` together with `position` to the shard's log, and advances the claim's head to the new entry.
    pub(super) async fn commit(
        &self,
        claim: &ShardLogClaim,
        files: Vec<EncodedFile>,
        position: SinkPosition,
    ) -> Result<(), ArchiveError> {
        let (shard, mut head) = (position.shard().clone(), claim.head.lock().await);
        *head = self.shard_log(&shard).commit(&head, files, position).await?;
        Ok(())
    }

    /// Appends a log entry without files that applies `update`, and returns the new progress. This stores a shard's
    /// progress when there is nothing to archive, such as its start time or its end.
    ///
    /// Returns `None` if this instance holds no claim with the update's epoch, if the log is behind the position that
    /// it was known to hold, or if another writer has appended an entry.
    async fn write_position_update(
        &self,
        shard: &ShardId,
        update: &PositionUpdate,
    ) -> Result<Option<SinkProgress>, ArchiveError> {
        let Some(claim) = self.held_claim(shard).filter(|claim| claim.epoch == update.epoch) else { return Ok(None) };
        let mut head = claim.head.lock().await;
        let Some(progress) = update.apply(&head.entry.progress()) else { return Ok(None) };
        let Some(appended) = self.shard_log(shard).append_progress(&head, progress.clone()).await? else {
            return Ok(None);
        };
        *head = appended;
        Ok(Some(progress))
    }
}

impl ProgressStore for ArchiveProgressStore {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move { self.0.claim(&self.1, &key.shard, epoch).await.map_err(to_sink_error) })
    }

    /// Returns the epoch and the progress in the last entry of the shard's archive log, without claiming the shard. An
    /// empty log has epoch 0 and no position.
    fn read<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move {
            match self.0.shard_log(&key.shard).last_entry().await.map_err(to_sink_error)?.map(|last| last.entry) {
                None => Ok(SinkClaim::new(0, None)),
                Some(entry) if entry.stream != *self.1 => Err(to_sink_error(ArchiveError::OtherStream(entry.stream))),
                Some(entry) => Ok(SinkClaim { epoch: Some(entry.epoch), progress: entry.progress() }),
            }
        })
    }

    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        update: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        Box::pin(async move { self.0.write_position_update(&key.shard, update).await.map_err(to_sink_error) })
    }

    /// Returns the time at which the archive first started, as the logs of its oldest shards store it. A reader
    /// requests this for a shard that has no progress yet, so that a relative initial position such as `latest` skips
    /// no records since that first start.
    fn other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        Box::pin(async move {
            Ok(OtherSinkRows {
                started_at: self.0.shard_log(&key.shard).archive_start_time().await.map_err(to_sink_error)?,
                ..OtherSinkRows::default()
            })
        })
    }
}

/// Converts the error through `StoreError`, whose kind shows whether an operator has to act.
fn to_sink_error(error: ArchiveError) -> SinkError {
    StoreError::from(error).into()
}
