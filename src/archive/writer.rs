//! [`Archive`]: connects a subscription to the logs of its shards.

use std::{
    fmt,
    future::{poll_fn, ready},
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    task::Poll,
};

use futures::{Stream, StreamExt, stream};
use object_store::{ObjectStore, path::Path};
use tokio::time::Instant;

use super::{
    committer::ArchiveCommitter,
    encoder::Encoder,
    files::Files,
    layout::FolderNaming,
    logs::{ArchiveLogs, ArchiveProgressStore, NOT_CLAIMED_MESSAGE},
    memory::ArchiveMemory,
    open_files::OpenFiles,
    queued_commits::QueuedCommits,
};
use crate::{
    adapters::{delivery_stream_ext::DeliveryStreamExt, order::Resequence},
    archive::input_gate::SinkInputGate,
    config::position_sink::{BuiltInSink, PositionSink},
    delivery::{Delivery, step::ShardHandle},
    error::{KinesisError, chain::ErrorChain},
    position::resume::SinkKey,
    subscription::descriptor::KinesisStream,
    util::mutex::lock,
};

/// The archive of one stream, under a prefix of an object store. See the [module](super) for an example.
///
/// Each instance of the consumer makes its own, for one subscription at a time. Clones share their claims.
#[derive(Clone)]
pub struct Archive {
    logs: ArchiveLogs,
    /// Another stream than the first that was given to `resume`.
    second_stream: Arc<OnceLock<Arc<str>>>,
    sink: BuiltInSink,
}

impl Archive {
    /// An archive under `prefix`, which may be empty. The store must support [`object_store::PutMode::Create`].
    pub fn new(store: Arc<dyn ObjectStore>, prefix: impl Into<Path>) -> Self {
        Self {
            logs: ArchiveLogs::new(store, prefix.into()),
            second_stream: Arc::default(),
            sink: BuiltInSink::default(),
        }
    }

    /// Gives the folders of an older prefix the names that a new one has. Call it before [`resume`](Self::resume).
    ///
    /// A prefix that release 0.1.2 began keeps its names by default: all of UTF-8 is percent-encoded, and an empty
    /// value stays empty. Spark misreads both. With this setting, each shard changes for good at its next claim.
    /// Existing files stay where they are, so such a value then has two folders.
    #[must_use]
    pub fn hive_names(mut self) -> Self {
        self.logs.naming_override = Some(FolderNaming::Hive);
        self
    }

    /// Sets [`resume_from`](KinesisStream::resume_from), so that each shard resumes after its last commit and its
    /// previous owner is fenced. Subscribe to the result.
    ///
    /// The subscription yields [`KinesisError::Resume`] and retries while the store fails or ignores conditional puts,
    /// or the prefix holds the archive of another stream or of a newer release. A failure of a claim or a commit that
    /// only a person can end, such as a denial, also becomes [`KinesisError::Lasting`].
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        let (logs, stream) = (self.logs.clone(), stream.into());
        // An ARN ends with the name.
        let name: Arc<str> = stream.name().rsplit('/').next().unwrap_or_default().into();
        if *self.logs.stream.get_or_init(|| Arc::clone(&name)) != name {
            self.second_stream.get_or_init(|| Arc::clone(&name));
        }
        stream.resume_from_built_in(ArchiveProgressStore(logs, name), self.sink.clone())
    }

    /// Writes and settles the items until their stream ends. You may filter, split or reorder records upstream,
    /// because the archive [resequences](crate::DeliveryStreamExt::resequence) them.
    ///
    /// The open files of a shard are committed together: at a limit of `files`, and when the shard is handed over, ends
    /// or closes. If a commit fails, the archive logs a warning and reads the shard again from its last commit. An item
    /// that cannot be encoded rejects its record; the other items of that record may still be archived. A bounded read
    /// waits for its last commits, and retries those that fail. Any other subscription may close while a commit fails:
    /// the result is then `Ok`, and the next start writes those records. That also holds for commits that outlast the
    /// [`drain_timeout`](KinesisStream::drain_timeout) of a close, which are cancelled.
    ///
    /// # Errors
    ///
    /// - The first error of `items`, after the open files are committed. Without dead letters, a rejected record is
    ///   one, and nothing behind it is committed.
    /// - [`KinesisError::Invalid`] if an item's subscription was not made with [`resume`](Self::resume), or if the
    ///   items come from two streams. Give each stream its own archive. Also if two folders of `files` have one name,
    ///   or its files may be too large for S3.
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
        self.check_single_stream()?;
        files.validate(&self.logs.store.to_string())?;
        let memory = ArchiveMemory::new(files.memory_limit(), Arc::clone(&self.sink.memory));
        let (mut error, mut source) = (None, None);
        // A shard of a new subscription. The gate is polling when it comes, and may not get its item for a long time.
        let new_source = Mutex::new(None);
        // An error ends the items. Their subscription lives on until the commits are done.
        let items = items.scan((), |(), item| {
            let item = item.and_then(|item| Ok(self.admit(item, &mut source, &new_source)?));
            ready(item.map_err(|failure| error = Some(failure)).ok().map(Ok))
        });
        {
            let mut items = pin!(Resequence::new(items, true));
            let gate = Mutex::new(SinkInputGate::new());
            let queued = QueuedCommits::default();
            let items = stream::poll_fn(|cx| {
                queued.register(cx);
                let is_full = memory.poll_capacity(cx).is_pending();
                lock(&gate).poll_next(items.as_mut(), is_full, |shard| queued.contains(shard), cx)
            });
            let open = |first: &Delivery<T>| OpenFiles::new(self.logs.folder_naming(first.handle().id()), &memory);
            let folds = items.fold_by_shard(open, |open, item| {
                open.add(&files, item).map_err(|error| ErrorChain(&*error).to_string())
            });
            let folds = pin!(folds.for_builtin_sink().max_weight(files.max_bytes).max_wait(files.max_wait));
            let commits = ArchiveCommitter::new(&self.logs, &files);
            let mut committed = pin!(commits.commit_all(folds, &queued));
            let committed_or_overdue = poll_fn(|cx| {
                let poll_started_at = Instant::now();
                if let Poll::Ready(result) = committed.as_mut().poll(cx) {
                    return Poll::Ready(result);
                }
                let input = &mut lock(&gate).input;
                if let Some(shard) = lock(&new_source).take() {
                    input.on_item(&shard);
                }
                input.record_busy_since(poll_started_at);
                input.poll_drain_expired(commits.has_unfinished(), cx).map(Ok)
            });
            committed_or_overdue.await?;
        }
        // The items are dropped by now, so a bounded read that the user has cut off has ended.
        let read = source.and_then(|source| {
            let SinkKey { consumer, stream, .. } = source.sink_key();
            self.sink.take_bounded_read(&[consumer, stream])
        });
        let completion = self.sink.completion(Vec::from_iter(read));
        error.map_or(Ok(()), Err)?;
        Ok(completion.await?)
    }

    fn check_single_stream(&self) -> Result<(), KinesisError> {
        let Some((first, second)) = self.logs.stream.get().zip(self.second_stream.get()) else { return Ok(()) };
        let problem = format!("it holds one stream; given: {first} and {second}. Give each its own archive and prefix");
        Err(KinesisError::invalid("archive", problem))
    }

    /// Refuses an item for whose shard the archive has no claim. `source` is a shard of the item before.
    fn admit<T>(
        &self,
        item: Delivery<T>,
        source: &mut Option<ShardHandle>,
        new_source: &Mutex<Option<ShardHandle>>,
    ) -> Result<Delivery<T>, KinesisError> {
        let shard = item.handle();
        if source.as_ref().is_some_and(|source| source.shares_subscription(shard)) {
            return Ok(item);
        }
        let is_resumed = matches!(&shard.settings().position_sink, PositionSink::BuiltIn(sink) if *sink == self.sink);
        let problem = if source.as_ref().is_some_and(|other| other.is_running() && shard.is_running()) {
            "they come from two subscriptions; give each its own archive and prefix"
        } else if is_resumed || shard.is_ephemeral() && self.logs.stream.get().is_some() {
            *source = Some(shard.clone());
            lock(new_source).clone_from(source);
            return Ok(item);
        } else {
            NOT_CLAIMED_MESSAGE
        };
        item.nack_unseen();
        Err(KinesisError::invalid("items", problem))
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The `Debug` of a store may show its credentials or its content.
        let store = self.logs.store.to_string();
        f.debug_struct("Archive").field("store", &store).field("prefix", &self.logs.prefix).finish_non_exhaustive()
    }
}
