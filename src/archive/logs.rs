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
    shard_log::{Head, KnownLogs, ShardLog},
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
    claims: Arc<Mutex<HashMap<ShardId, Arc<Claim>>>>,
    known: Arc<KnownLogs>,
}

/// A claim that this instance has made.
pub(super) struct Claim {
    epoch: u64,
    names: FolderNames,
    /// The entry that the next one must follow. A commit or a note holds the lock while it writes.
    head: tokio::sync::Mutex<Head>,
}

/// The logs, as the subscription to the stream with this name reaches them.
pub(super) struct StreamLogs(pub(super) Logs, pub(super) Arc<str>);

impl Logs {
    pub(super) fn new(store: Arc<dyn ObjectStore>, prefix: Path) -> Self {
        Self {
            store,
            prefix,
            forced_names: None,
            stream: Arc::default(),
            claims: Arc::default(),
            known: Arc::default(),
        }
    }

    fn of(&self, shard: &ShardId) -> ShardLog<'_> {
        ShardLog::new(&*self.store, &self.prefix, &self.known, shard)
    }

    fn held(&self, shard: &ShardId) -> Option<Arc<Claim>> {
        lock(&self.claims).get(shard).cloned()
    }

    /// How the folders of a shard are named.
    pub(super) fn names(&self, shard: &ShardId) -> FolderNames {
        self.held(shard).map_or(FolderNames::Hive, |claim| claim.names)
    }

    async fn claim(&self, stream: &str, shard: &ShardId, epoch: u64) -> Result<SinkClaim, ArchiveError> {
        if let Some(own) = self.stream.get().filter(|own| ***own != *stream) {
            return Err(ArchiveError::OtherStream(own.to_string()));
        }
        let head = self.of(shard).claim(stream, epoch, self.forced_names).await?;
        let answer = SinkClaim { epoch: Some(head.entry.epoch), progress: head.entry.progress() };
        if head.entry.epoch == epoch {
            let claim = Claim { epoch, names: head.entry.names(), head: head.into() };
            lock(&self.claims).insert(shard.clone(), Arc::new(claim));
        }
        Ok(answer)
    }

    /// The claim under which a commit of this epoch is made.
    pub(super) async fn claim_for(&self, shard: &ShardHandle, epoch: u64) -> Result<Arc<Claim>, KinesisError> {
        // Records that do not outlive their subscription have nothing to resume from, so nobody has made the claim.
        if let Some(stream) = self.stream.get().filter(|_| !shard.settings().resumes_from_sink())
            && self.held(shard.id()).is_none_or(|claim| claim.epoch != epoch)
        {
            let claim = self.claim(stream, shard.id(), epoch).await;
            _ = claim.map_err(|cause| KinesisError::invalid("archive", cause.to_string()))?;
        }
        self.held(shard.id()).ok_or_else(|| KinesisError::invalid("items", NOT_CLAIMED))
    }

    pub(super) async fn commit(&self, claim: &Claim, files: Vec<File>, to: SinkPosition) -> Result<(), ArchiveError> {
        let (shard, mut head) = (to.shard().clone(), claim.head.lock().await);
        *head = self.of(&shard).commit(&head, files, to).await?;
        Ok(())
    }

    async fn note(&self, shard: &ShardId, note: &PositionUpdate) -> Result<Option<SinkProgress>, ArchiveError> {
        let Some(claim) = self.held(shard).filter(|claim| claim.epoch == note.epoch) else { return Ok(None) };
        let mut head = claim.head.lock().await;
        let Some(noted) = note.apply(&head.entry.progress()) else { return Ok(None) };
        let Some(appended) = self.of(shard).note(&head, noted.clone()).await? else { return Ok(None) };
        *head = appended;
        Ok(Some(noted))
    }
}

impl ProgressStore for StreamLogs {
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move { self.0.claim(&self.1, &key.shard, epoch).await.map_err(judged) })
    }

    fn read<'a>(&'a self, key: &'a SinkKey, _: u64) -> SinkFuture<'a, SinkClaim> {
        Box::pin(async move {
            match self.0.of(&key.shard).last().await.map_err(judged)?.map(|last| last.entry) {
                None => Ok(SinkClaim::new(0, None)),
                Some(entry) if entry.stream != *self.1 => Err(judged(ArchiveError::OtherStream(entry.stream))),
                Some(entry) => Ok(SinkClaim { epoch: Some(entry.epoch), progress: entry.progress() }),
            }
        })
    }

    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        note: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        Box::pin(async move { self.0.note(&key.shard, note).await.map_err(judged) })
    }

    fn other_rows<'a>(&'a self, key: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        Box::pin(async move {
            Ok(OtherSinkRows {
                started_at: self.0.of(&key.shard).began_of_others().await.map_err(judged)?,
                ..OtherSinkRows::default()
            })
        })
    }
}

/// The error with its kind, which says whether a person has to act.
fn judged(error: ArchiveError) -> SinkError {
    StoreError::from(error).into()
}
