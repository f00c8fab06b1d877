//! [`Archive`], which connects a subscription to its shards' logs.

use std::{
    fmt,
    future::ready,
    ops::DerefMut,
    pin::{Pin, pin},
    sync::{Arc, Mutex, OnceLock},
    task::{self, Context, Poll},
};

use futures::{Stream, StreamExt, stream};
use object_store::{ObjectStore, path::Path};
use pin_project::pin_project;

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
    adapters::{
        delivery_stream_ext::DeliveryStreamExt,
        ending::{Calls, Ending},
        order::Resequence,
    },
    config::position_sink::{BuiltInSink, PositionSink},
    delivery::{
        Delivery,
        step::{EndingNeeds, ShardHandle, StepInput},
    },
    error::{KinesisError, chain::ErrorChain},
    sinks::archive::input_gate::SinkInputGate,
    subscription::descriptor::KinesisStream,
    util::mutex::lock,
};

/// An archive of one stream, stored under a prefix in an object store. See the [module](super) for an example.
///
/// Each consumer instance creates its own `Archive`, and uses it for one subscription at a time. Clones share their
/// claims.
#[derive(Clone)]
pub struct Archive {
    logs: ArchiveLogs,
    /// Set if `resume` was also called with a second, different stream. `write` then fails.
    second_stream: Arc<OnceLock<Arc<str>>>,
    sink: BuiltInSink,
}

impl Archive {
    /// Creates an archive under `prefix`, which may be empty. The store must support [`object_store::PutMode::Create`].
    pub fn new(store: Arc<dyn ObjectStore>, prefix: impl Into<Path>) -> Self {
        Self {
            logs: ArchiveLogs::new(store, prefix.into()),
            second_stream: Arc::default(),
            sink: BuiltInSink::default(),
        }
    }

    /// Switches an older prefix to the Hive folder names that new prefixes use. Call it before
    /// [`resume`](Self::resume).
    ///
    /// By default, a prefix that was created by release 0.1.2 keeps its naming: non-ASCII characters are
    /// percent-encoded too, and an empty value stays empty. Spark misreads both. With this setting, each shard switches
    /// permanently at its next claim. Existing files are not moved, so an affected partition value then has two
    /// folders.
    #[must_use]
    pub fn hive_names(mut self) -> Self {
        self.logs.naming_override = Some(FolderNaming::Hive);
        self
    }

    /// Sets [`resume_from`](KinesisStream::resume_from) on `stream`, so that each shard resumes after its last commit
    /// and its previous owner is fenced. Subscribe to the returned stream.
    ///
    /// The subscription reports [`KinesisError::Resume`] and retries while the store fails or ignores conditional puts,
    /// or while the prefix holds an archive of another stream or from a newer release. If a claim or a commit fails in
    /// a way that only an operator can fix, such as denied access, the failure also becomes [`KinesisError::Lasting`].
    pub fn resume(&self, stream: impl Into<KinesisStream>) -> KinesisStream {
        let (logs, stream) = (self.logs.clone(), stream.into());
        // The stream may be given as an ARN, which ends with the stream name.
        let name: Arc<str> = stream.name().rsplit('/').next().unwrap_or_default().into();
        if *self.logs.stream.get_or_init(|| Arc::clone(&name)) != name {
            self.second_stream.get_or_init(|| Arc::clone(&name));
        }
        stream.resume_from_built_in(ArchiveProgressStore(logs, name), self.sink.clone())
    }

    /// Writes and settles the items until their stream ends. You may filter, split or reorder records upstream,
    /// because the archive [resequences](crate::DeliveryStreamExt::resequence) them.
    ///
    /// A shard's open files are committed together when they reach a limit set in `files`, and when the shard is handed
    /// over, ends or closes. If a commit fails, the archive logs a warning and reads the shard again from its last
    /// commit. If an item cannot be encoded, its record is rejected, but the record's other items may still be
    /// archived.
    ///
    /// A bounded read waits for its last commits, and retries them if they fail. Any other subscription may close while
    /// a commit is failing. The result is then `Ok`, and the next start writes that commit's records. The same applies
    /// to commits that exceed the [`drain_timeout`](KinesisStream::drain_timeout) of a close, which are cancelled.
    ///
    /// # Errors
    ///
    /// - The first error from `items`, returned after the open files are committed. Without dead letters, a rejected
    ///   record causes such an error, and nothing after that record is committed.
    /// - [`KinesisError::Invalid`] if an item's subscription was not created with [`resume`](Self::resume), or if the
    ///   items come from two streams. Give each stream its own archive.
    /// - [`KinesisError::Invalid`] if two folders in `files` have the same name, or if the files could be too large for
    ///   S3.
    /// - The error of a [job](crate::KinesisStream::stop_at_tip) that has not processed its whole range.
    /// - [`KinesisError::Store`] if the lease store did not accept the last checkpoint or the release.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future neither loses nor duplicates items. A shard's next owner completes or discards an unfinished
    /// commit.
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
        let input = StepInput::for_ending(EndingNeeds { stops_probes: true, ..EndingNeeds::default() });
        let input = &Mutex::new(input.with_length(items.size_hint().1));
        // Passes a shard of each new subscription from `admit` to the input. `admit` runs while the input is locked for
        // polling, and the resequencer may hold the item itself for a long time.
        let (new_source, error) = (&Mutex::new(None), &Mutex::new(None));
        let committer = &ArchiveCommitter::new(&self.logs, &files);
        let mut commits = Box::pin(async {
            let mut source = None;
            // End the input at the first error, but keep the subscription alive until the commits are done.
            let items = items.scan((), |(), item| {
                let item = item.and_then(|item| Ok(self.admit(item, &mut source, new_source)?));
                ready(item.map_err(|failure| *lock(error) = Some(failure)).ok().map(Ok))
            });
            let mut items = pin!(Resequence::new(items, true));
            let mut gate = SinkInputGate::new(input);
            let queued = QueuedCommits::default();
            let items = stream::poll_fn(|cx| {
                queued.register(cx);
                let is_full = memory.poll_capacity(cx).is_pending();
                gate.poll_next(items.as_mut(), is_full, |shard| queued.contains(shard), cx)
            });
            let open = |first: &Delivery<T>| OpenFiles::new(self.logs.folder_naming(first.handle().id()), &memory);
            let folds = items.fold_by_shard(open, |open, item| {
                open.add(&files, item).map_err(|error| ErrorChain(&*error).to_string())
            });
            let folds = pin!(folds.for_builtin_sink().max_weight(files.max_bytes).max_wait(files.max_wait));
            committer.commit_all(folds, &queued).await
        });
        let poll = move |cx: &mut Context<'_>| {
            let polled = commits.as_mut().poll(cx);
            let mut input = lock(input);
            lock(new_source).take().inspect(|shard| input.on_item(shard));
            match polled {
                Poll::Ready(result) => result?,
                Poll::Pending => task::ready!(input.poll_drain_expired(committer.has_unfinished(), cx)),
            }
            Poll::Ready(lock(error).take().map_or(Ok(()), Err))
        };
        Ending::new(ArchiveCalls { input, poll }).await
    }

    /// Fails if `resume` was called with two different streams, because an archive holds only one stream.
    fn check_single_stream(&self) -> Result<(), KinesisError> {
        let Some((first, second)) = self.logs.stream.get().zip(self.second_stream.get()) else { return Ok(()) };
        let problem = format!("it holds one stream; given: {first} and {second}. Give each its own archive and prefix");
        Err(KinesisError::invalid("archive", problem))
    }

    /// Checks that the archive can write `item`. Nacks the item and fails if its subscription was not resumed from this
    /// archive, or if the previous item came from another subscription and both are still running. An ephemeral (test)
    /// subscription counts as resumed once `resume` has been called.
    ///
    /// `source` is a shard of the previous item's subscription. The first item of a new subscription stores its shard
    /// in both `source` and `new_source`.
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

/// The commits of one `write`. They share the `input` with the gate, which is polled inside of them.
#[pin_project]
struct ArchiveCalls<'a, F> {
    input: &'a Mutex<StepInput>,
    poll: F,
}

impl<E, F: FnMut(&mut Context<'_>) -> Poll<Result<(), E>>> Calls<E> for ArchiveCalls<'_, F> {
    fn input(self: Pin<&mut Self>) -> impl DerefMut<Target = StepInput> {
        lock(self.input)
    }

    fn poll_calls(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), E>> {
        (self.project().poll)(cx)
    }
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Use `Display`, because a store's `Debug` output may show its credentials or its content.
        let store = self.logs.store.to_string();
        f.debug_struct("Archive").field("store", &store).field("prefix", &self.logs.prefix).finish_non_exhaustive()
    }
}
