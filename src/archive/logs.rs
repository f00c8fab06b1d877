//! The logs of all shards under one prefix, and the claims that this instance holds in them.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use object_store::{ObjectStore, path::Path};

use super::{
    error::ArchiveError,
    layout::FolderNames,
    open_files::File,
    shard_log::{Head, ShardLog},
};
use crate::{
    delivery::holder::ShardHandle,
    error::KinesisError,
    position::resume::SinkClaim,
    types::{id::ShardId, sink_position::SinkPosition},
    util::mutex::lock,
};

pub(super) const NOT_CLAIMED: &str = "the archive has not claimed their shard; subscribe to `archive.resume(..)`";

/// Clones share their claims.
#[derive(Clone)]
pub(super) struct Logs {
    pub(super) store: Arc<dyn ObjectStore>,
    pub(super) prefix: Path,
    /// The names for new claims, if they are not to be those of the prefix.
    pub(super) forced_names: Option<FolderNames>,
    /// The first stream that was given to `resume`.
    pub(super) stream: Arc<OnceLock<Arc<str>>>,
    /// For each shard, the entry that the next commit must follow.
    heads: Arc<Mutex<HashMap<ShardId, Arc<Head>>>>,
}

impl Logs {
    pub(super) fn new(store: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        Self { store, prefix, forced_names: None, stream: Arc::default(), heads: Arc::default() }
    }

    fn of(&self, shard: &ShardId) -> ShardLog<'_> {
        ShardLog::new(&*self.store, &self.prefix, shard)
    }

    fn head(&self, shard: &ShardId) -> Option<Arc<Head>> {
        lock(&self.heads).get(shard).cloned()
    }

    /// How the folders of a shard are named.
    pub(super) fn names(&self, shard: &ShardId) -> FolderNames {
        self.head(shard).map_or(FolderNames::Hive, |head| head.entry.names())
    }

    pub(super) async fn claim(&self, stream: &str, shard: &ShardId, epoch: u64) -> Result<SinkClaim, ArchiveError> {
        if let Some(own) = self.stream.get().filter(|own| ***own != *stream) {
            return Err(ArchiveError::OtherStream(own.to_string()));
        }
        let head = self.of(shard).claim(stream, epoch, self.forced_names).await?;
        let claim = SinkClaim::new(head.entry.epoch, head.entry.position.clone());
        if head.entry.epoch == epoch {
            lock(&self.heads).insert(shard.clone(), Arc::new(head));
        }
        Ok(claim)
    }

    /// The entry that a commit under this epoch must follow.
    pub(super) async fn head_for(&self, shard: &ShardHandle, epoch: u64) -> Result<Arc<Head>, KinesisError> {
        // Records that do not outlive their subscription have nothing to resume from, so nobody has made the claim.
        if let Some(stream) = self.stream.get().filter(|_| !shard.settings().sink_decides())
            && self.head(shard.id()).is_none_or(|head| head.entry.epoch != epoch)
        {
            let claim = self.claim(stream, shard.id(), epoch).await;
            _ = claim.map_err(|cause| KinesisError::invalid("archive", cause.to_string()))?;
        }
        self.head(shard.id()).ok_or_else(|| KinesisError::invalid("items", NOT_CLAIMED))
    }

    pub(super) async fn commit(
        &self,
        last: &Arc<Head>,
        files: Vec<File>,
        to: SinkPosition,
    ) -> Result<(), ArchiveError> {
        let shard = to.shard().clone();
        let commit = self.of(&shard).commit(last, files, to).await?;
        // This instance may have claimed the shard again in the meantime.
        if let Some(head) = lock(&self.heads).get_mut(&shard).filter(|head| Arc::ptr_eq(head, last)) {
            *head = Arc::new(commit);
        }
        Ok(())
    }
}
