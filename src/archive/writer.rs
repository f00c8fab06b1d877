//! [`Archive`]: connects a subscription to the logs of its shards.

use std::{
    collections::HashMap,
    fmt,
    future::ready,
    pin::{Pin, pin},
    sync::{Arc, Mutex, OnceLock},
};

use futures::{Stream, StreamExt, TryStreamExt, channel::oneshot};
use object_store::{ObjectStore, path::Path};

use super::{
    encoder::Encoder,
    error::ArchiveError,
    files::Files,
    open_files::OpenFiles,
    shard_log::{Head, ShardLog},
};
use crate::{
    adapters::{delivery_stream_ext::DeliveryStreamExt, resequence::Resequence, shard_folds::Folded},
    config::position_sink::{OwnSink, PositionSink},
    delivery::{
        Delivery,
        holder::{Hold, ShardHandle},
    },
    error::KinesisError,
    position::resume::{ResumeFrom, SinkClaim, SinkKey},
    subscription::descriptor::KinesisStream,
    types::id::ShardId,
    util::mutex::lock,
};

/// With this many commits in flight, the archive applies backpressure.
const COMMITS: usize = 16;

const NOT_CLAIMED: &str = "the archive has not claimed their shard; subscribe to `archive.resume(..)`";

/// The archive of one stream, under a prefix of an object store. See the [module](super) for an example.
///
/// Each instance of the consumer makes its own, for one subscription at a time. Clones share their claims.
#[derive(Clone)]
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// For each shard, the entry that the next commit must follow.
    heads: Arc<Mutex<HashMap<ShardId, Arc<Head>>>>,
    /// The stream that was given to `resume`, and another one that was, too.
    stream: Arc<OnceLock<Arc<str>>>,
    second_stream: Arc<OnceLock<Arc<str>>>,
    sink: OwnSink,
}

impl Archive {
    /// An archive under `prefix`, which may be empty. The store must support [`object_store::PutMode::Create`].
    pub fn new(store: Arc<dyn ObjectStore>, prefix: impl Into<Path>) -> Self {
        Self {
            store,
            prefix: prefix.into(),
            heads: Arc::default(),
            stream: Arc::default(),
            second_stream: Arc::default(),
            sink: OwnSink::default(),
        }
    }

    /// Sets [`resume_from`](KinesisStream::resume_from), so that each shard resumes after its last commit and its
    /// previous owner is fenced. Subscribe to the result.
    ///
    /// The subscription yields [`KinesisError::Resume`] and retries while the store fails or ignores conditional puts,
    /// or the prefix holds the archive of another stream or of a newer release.
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        let (archive, stream) = (self.clone(), stream.into());
        // An ARN ends with the name.
        let name: Arc<str> = stream.name().rsplit('/').next().unwrap_or_default().into();
        if *self.stream.get_or_init(|| Arc::clone(&name)) != name {
            self.second_stream.get_or_init(|| Arc::clone(&name));
        }
        let claim = move |key: SinkKey, epoch| archive.clone().claim(Arc::clone(&name), key.shard, epoch);
        stream.resume_own(ResumeFrom::new(claim), self.sink.clone())
    }

    /// Writes and settles the items until their stream ends. Any steps may stand before it: it
    /// [resequences](crate::DeliveryStreamExt::resequence) them.
    ///
    /// The open files of a shard are committed together: at a limit of `files`, and when the shard is handed over, ends
    /// or closes. If a commit fails, the archive logs a warning and reads the shard again from its last commit. An item
    /// that cannot be encoded rejects its record; the other items of that record may still be archived. A bounded read
    /// waits for its last commits, and retries those that fail.
    ///
    /// # Errors
    ///
    /// - The first error of `items`, after the open files are committed.
    /// - [`KinesisError::Invalid`] if an item's subscription was not made with [`resume`](Self::resume), or if the
    ///   items come from two streams. Give each stream its own archive.
    /// - [`KinesisError::Incomplete`] if a bounded read has ended or was closed with work left.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses and repeats nothing. The next owner of a shard completes or discards its commit.
    pub async fn write<T, C, E>(
        &self,
        items: impl Stream<Item = Result<Delivery<T>, E>> + Send,
        files: Files<T, C>,
    ) -> Result<(), E>
    where
        T: Send,
        C: Encoder<T>,
        E: From<KinesisError> + Send,
    {
        self.check_stream()?;
        let (mut error, mut source) = (None, None);
        // An error ends the items. Their subscription lives on until the commits are done.
        let items = items.scan((), |(), item| {
            let item = item.and_then(|item| Ok(self.admit(item, &mut source)?));
            ready(item.map_err(|failed| error = Some(failed)).ok().map(Ok))
        });
        let completion = {
            let folds =
                Resequence::new(items, true).fold_by_shard(|_| OpenFiles::new(), |open, item| open.add(&files, item));
            let folds = pin!(folds.of_own_sink().max_weight(files.max_bytes).max_wait(files.max_wait));
            self.commit_all(folds).await?;
            self.sink.completion(Vec::new())
        };
        error.map_or(Ok(()), Err)?;
        Ok(completion.await?)
    }

    fn check_stream(&self) -> Result<(), KinesisError> {
        let Some((first, second)) = self.stream.get().zip(self.second_stream.get()) else { return Ok(()) };
        let problem = format!("it holds one stream; given: {first} and {second}. Give each its own archive and prefix");
        Err(KinesisError::invalid("archive", problem))
    }

    /// Refuses an item for whose shard the archive has no claim. `source` is a shard of the item before.
    fn admit<T>(&self, item: Delivery<T>, source: &mut Option<ShardHandle>) -> Result<Delivery<T>, KinesisError> {
        let shard = item.handle();
        if source.as_ref().is_some_and(|source| source.shares_subscription(shard)) {
            return Ok(item);
        }
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::Own(sink) if *sink == self.sink);
        let problem = if source.as_ref().is_some_and(|other| other.is_running() && shard.is_running()) {
            "they come from two subscriptions; give each its own archive and prefix"
        } else if is_resumed || shard.is_ephemeral() && self.stream.get().is_some() {
            *source = Some(shard.clone());
            return Ok(item);
        } else {
            NOT_CLAIMED
        };
        item.nack_unseen();
        Err(KinesisError::invalid("items", problem))
    }

    /// Commits the folds of each shard in their order.
    async fn commit_all<T, C: Encoder<T>>(
        &self,
        folds: Pin<&mut (impl Stream<Item = Result<Folded<OpenFiles<C>>, KinesisError>> + Send)>,
    ) -> Result<(), KinesisError> {
        let mut latest = HashMap::new();
        let commit_in_order = |fold: Folded<OpenFiles<C>>| {
            let (running, ended) = oneshot::channel::<()>();
            let previous = latest.insert(fold.position.shard().clone(), ended);
            let work = fold.acks.handle().as_ref().map(Hold::of_work);
            async move {
                if let Some(previous) = previous {
                    _ = previous.await;
                }
                self.commit(fold).await?;
                drop((running, work));
                Ok(())
            }
        };
        folds.try_for_each_concurrent(COMMITS, commit_in_order).await
    }

    async fn claim(self, stream: Arc<str>, shard: ShardId, epoch: u64) -> Result<SinkClaim, ArchiveError> {
        if let Some(own) = self.stream.get().filter(|own| **own != stream) {
            return Err(ArchiveError::OtherStream(own.to_string()));
        }
        let head = ShardLog::new(&*self.store, &self.prefix, &shard).claim(&stream, epoch).await?;
        let claim = SinkClaim::new(head.entry.epoch, head.entry.position.clone());
        if head.entry.epoch == epoch {
            lock(&self.heads).insert(shard, Arc::new(head));
        }
        Ok(claim)
    }

    /// Commits a fold and settles its records.
    async fn commit<T, C: Encoder<T>>(&self, fold: Folded<OpenFiles<C>>) -> Result<(), KinesisError> {
        let Folded { value: open, acks, position, .. } = fold;
        if acks.is_superseded() {
            return Ok(());
        }
        let shard = position.shard().clone();
        let head = || lock(&self.heads).get(&shard).cloned();
        // Records that do not outlive their subscription have nothing to resume from, so nobody has made the claim.
        if let Some(stream) =
            self.stream.get().filter(|_| acks.handle().is_some_and(|of| !of.settings().sink_decides()))
            && head().is_none_or(|head| head.entry.epoch != position.epoch())
        {
            let claim = self.clone().claim(Arc::clone(stream), shard.clone(), position.epoch()).await;
            _ = claim.map_err(|cause| KinesisError::invalid("archive", cause.to_string()))?;
        }
        let last = head().ok_or_else(|| KinesisError::invalid("items", NOT_CLAIMED))?;
        let committed = match open.finish().await {
            Ok(files) => ShardLog::new(&*self.store, &self.prefix, &shard).commit(&last, files, position).await,
            Err(cause) => Err(ArchiveError::Encode(cause)),
        };
        let stream = &last.entry.stream;
        match committed {
            Ok(commit) => {
                // This instance may have claimed the shard again in the meantime.
                if let Some(head) = lock(&self.heads).get_mut(&shard).filter(|head| Arc::ptr_eq(head, &last)) {
                    *head = Arc::new(commit);
                }
                acks.ack();
            }
            Err(error) => {
                tracing::warn!(%stream, %shard, %error, "a commit to the archive failed; its records are read again");
                acks.nack_because(error);
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The `Debug` of a store may show its credentials or its content.
        let store = self.store.to_string();
        f.debug_struct("Archive").field("store", &store).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
