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

/// Clones share their claims.
#[derive(Clone)]
pub(super) struct ArchiveLogs {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) prefix: Path,
    /// The names for new claims, if they are not to be those of the prefix.
    pub(super) naming_override: Option<FolderNaming>,
    /// The first stream that was given to `resume`.
    pub(super) stream: Arc<OnceLock<Arc<str>>>,
    claims: Arc<Mutex<HashMap<ShardId, Arc<ShardLogClaim>>>>,
    listing_cache: Arc<LogListingCache>,
}

/// A claim that this instance has made.
pub(super) struct ShardLogClaim {
    epoch: u64,
    naming: FolderNaming,
    /// The entry that the next one must follow. A commit or a note holds the lock while it writes.
    head: tokio::sync::Mutex<NumberedEntry>,
}

/// The logs, as the subscription to the stream with this name reaches them.
pub(super) struct ArchiveProgressStore(pub(super) ArchiveLogs, pub(super) Arc<str>);

impl ArchiveLogs {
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

    /// How the folders of a shard are named.
    pub(super) fn folder_naming(&self, shard: &ShardId) -> FolderNaming {
        self.held_claim(shard).map_or(FolderNaming::Hive, |claim| claim.naming)
    }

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

    /// The claim under which a commit of this epoch is made.
    pub(super) async fn claim_for_commit(
        &self,
        shard: &ShardHandle,
        epoch: u64,
    ) -> Result<Arc<ShardLogClaim>, KinesisError> {
        // Records that do not outlive their subscription have nothing to resume from, so nobody has made the claim.
        if let Some(stream) = self.stream.get().filter(|_| !shard.settings().resumes_from_sink())
            && self.held_claim(shard.id()).is_none_or(|claim| claim.epoch != epoch)
        {
            let claim = self.claim(stream, shard.id(), epoch).await;
            _ = claim.map_err(|cause| KinesisError::invalid("archive", cause.to_string()))?;
        }
        self.held_claim(shard.id()).ok_or_else(|| KinesisError::invalid("items", NOT_CLAIMED_MESSAGE))
    }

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

    fn other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        Box::pin(async move {
            Ok(OtherSinkRows {
                started_at: self.0.shard_log(&key.shard).archive_start_time().await.map_err(to_sink_error)?,
                ..OtherSinkRows::default()
            })
        })
    }
}

/// The error with its kind, which says whether a person has to act.
fn to_sink_error(error: ArchiveError) -> SinkError {
    StoreError::from(error).into()
}
