//! The calls to a sink that stores positions, and their results (Z1, Z2).

use std::{error::Error, fmt, sync::Arc};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};

use crate::{
    position::sink::progress::{PositionUpdate, SinkProgress},
    types::{id::ShardId, sink_position::SinkPosition},
};

/// A sink's response to the claim that this instance makes when it opens a shard. See
/// [`resume_from`](crate::KinesisStream::resume_from).
///
/// A sink that fences previous owners returns the epoch that it holds after the claim. A sink that only one process
/// writes to may return just its position: `Option<SinkPosition>` converts to this type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the library needs the answer to open the shard"]
pub struct SinkClaim {
    pub(crate) epoch: Option<u64>,
    pub(crate) progress: SinkProgress,
}

impl SinkClaim {
    /// Creates a response from the epoch that the sink holds for the shard, and the position of the last record that
    /// took effect, if any.
    ///
    /// If `epoch` is higher than the epoch of the claim, the claim has failed, and the library reads nothing from the
    /// shard. It gives up the lease and, unless another instance has taken it, takes it again with an epoch above the
    /// sink's. The same happens if `position` has the epoch of the claim, which means that the lease rows were lost and
    /// the epochs restarted.
    pub fn new(epoch: u64, position: Option<SinkPosition>) -> Self {
        Self { epoch: Some(epoch), ..position.into() }
    }

    /// Checks the sink's response to a claim with `epoch`. Returns `None` if the claim has succeeded, or else an epoch
    /// above `epoch`, in which case the reader gives up the lease. A claim fails if the sink holds a higher epoch, or
    /// has a position with the same or a higher epoch.
    ///
    /// Nothing is delivered under an epoch before that epoch's claim. A position with the same epoch must therefore
    /// come from a lease row that was lost, and new records would compare as older than that position.
    pub(crate) fn conflicting_epoch(&self, epoch: u64) -> Option<u64> {
        let used = self.progress.position.as_ref().map(SinkPosition::epoch).filter(|used| *used >= epoch);
        let used = used.map(|used| used.max(epoch.saturating_add(1)));
        self.epoch.filter(|held| *held > epoch).max(used)
    }

    #[cfg(test)]
    pub(crate) fn into_position(self) -> Option<SinkPosition> {
        self.progress.position
    }
}

impl From<Option<SinkPosition>> for SinkClaim {
    fn from(position: Option<SinkPosition>) -> Self {
        Self { epoch: None, progress: SinkProgress { position, ..SinkProgress::default() } }
    }
}

impl From<SinkPosition> for SinkClaim {
    fn from(position: SinkPosition) -> Self {
        Some(position).into()
    }
}

/// The key of a row in a [`SinkDatabase`](crate::SinkDatabase).
///
/// The table's key must include all three parts, and must be case-sensitive: all streams use the same shard ids, and
/// each consumer has its own position.
#[derive(Clone, Debug)]
pub struct SinkKey {
    pub(crate) consumer: Arc<str>,
    pub(crate) stream: Arc<str>,
    /// The stream's ARN, which distinguishes streams with the same name in different regions or accounts.
    pub(crate) arn: Option<Arc<str>>,
    pub(crate) shard: ShardId,
}

impl SinkKey {
    /// Returns the [name of the consumer](crate::KinesisBroker::consumer).
    #[must_use]
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Returns the name or the ARN of the stream, as it was given to the subscription.
    #[must_use]
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// Returns the shard id, or `*` for a row that applies to the whole stream.
    #[must_use]
    pub fn shard(&self) -> &str {
        self.shard.as_str()
    }
}

/// The type-erased error of a call to a sink.
pub(crate) type SinkError = Box<dyn Error + Send + Sync>;

/// The future of a call to a sink.
pub(crate) type SinkFuture<'a, T> = BoxFuture<'a, Result<T, SinkError>>;

/// A summary of the sink's rows other than the row of the shard that is being opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OtherSinkRows {
    /// When the consumer started reading another shard of the stream, in Unix milliseconds.
    pub(crate) started_at: Option<i64>,
    /// The other consumers and streams that have a position for a shard with the same id, for log messages.
    pub(crate) other_consumers: Vec<String>,
    /// Whether a position in `other_consumers` was not written by the library. It may have been migrated for this
    /// consumer under the wrong name.
    pub(crate) has_migrated_position: bool,
}

/// The storage for a sink's progress.
///
/// A user's `resume_from` function provides only `claim`, so the other methods have defaults that need nothing else.
pub(crate) trait ProgressStore: Send + Sync {
    /// Stores `epoch`, unless the sink holds a higher epoch. Returns the sink's resulting epoch and progress.
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim>;

    /// Reads the sink's epoch and progress without fencing the shard's owner.
    ///
    /// `epoch` is the lease row's epoch, or 0, so the default implementation can claim with it and fence no current
    /// owner.
    fn read<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        self.claim(key, epoch)
    }

    /// Stores a position update, which is progress without rows, and returns the sink's resulting progress. Returns
    /// `None` if the sink no longer holds this instance's claim, or has lost a position that it had confirmed.
    ///
    /// The default implementation stores no position, and only claims again, to detect a higher epoch or a lost
    /// position.
    fn update_position<'a>(
        &'a self,
        key: &'a SinkKey,
        update: &'a PositionUpdate,
    ) -> SinkFuture<'a, Option<SinkProgress>> {
        let checked = |SinkClaim { epoch, progress }| {
            Some(progress).filter(|stored| epoch <= Some(update.epoch) && !update.is_ahead_of(stored))
        };
        self.claim(key, update.epoch).map_ok(checked).boxed()
    }

    /// Returns a summary of the sink's other rows. By default, the summary is empty.
    fn other_rows<'a>(&'a self, _: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        futures::future::ok(OtherSinkRows::default()).boxed()
    }

    /// Reads the row under a key that identifies the stream in its other form, by name instead of ARN or the reverse
    /// (S2). Returns `None` unless that row exists and stores exactly the key's ARN.
    fn read_stream_alias<'a>(&'a self, _: &'a SinkKey) -> SinkFuture<'a, Option<SinkClaim>> {
        futures::future::ok(None).boxed()
    }
}

/// Adapts a user's `resume_from` function to [`ProgressStore`].
struct ClaimFunction<F>(F);

impl<F, Fut, C, E> ProgressStore for ClaimFunction<F>
where
    F: Fn(ShardId, u64) -> Fut + Send + Sync,
    Fut: Future<Output = Result<C, E>> + Send + 'static,
    C: Into<SinkClaim>,
    E: Into<SinkError>,
{
    /// Claims the shard by calling the user's `resume_from` function. Fails if it returns the position of another
    /// shard.
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        let claimed = (self.0)(key.shard.clone(), epoch);
        Box::pin(async move {
            let claim: SinkClaim = claimed.await.map_err(Into::into)?.into();
            match &claim.progress.position {
                Some(position) if *position.shard() != key.shard => {
                    Err(format!("the sink returned the position of another shard: {position}").into())
                }
                _ => Ok(claim),
            }
        })
    }
}

/// The sink that a subscription resumes from. Two values are equal if they share the same store.
#[derive(Clone)]
pub(crate) struct ResumeFrom(pub(crate) Arc<dyn ProgressStore>);

impl ResumeFrom {
    /// Wraps the user's `resume_from` function, which claims a shard in the sink, as a type-erased `ProgressStore`.
    pub(crate) fn new<F, Fut, C, E>(claim: F) -> Self
    where
        F: Fn(ShardId, u64) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<C, E>> + Send + 'static,
        C: Into<SinkClaim>,
        E: Into<SinkError>,
    {
        Self(Arc::new(ClaimFunction(claim)))
    }
}

impl PartialEq for ResumeFrom {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for ResumeFrom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ResumeFrom(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::sink_position::PositionOrder;

    // Z1, Z2
    #[tokio::test]
    async fn a_users_sink_confirms_a_note_only_with_its_claim_and_all_that_it_has_held() {
        let key = SinkKey { consumer: "c".into(), stream: "s".into(), arn: None, shard: "a".into() };
        let note = PositionUpdate {
            epoch: 3,
            confirmed_order: PositionOrder { epoch: 3, delivery: 40 },
            ..PositionUpdate::default()
        };
        // The epoch and the position of the sink, and whether the note holds.
        let table = [(3, "a.3.40.9.0", true), (4, "a.3.40.9.0", false), (3, "a.3.39.8.0", false), (4, "", false)];
        for (epoch, position, holds) in table {
            let claim = SinkClaim::new(epoch, position.parse().ok());
            let sink = ResumeFrom::new(move |_, _| futures::future::ok::<_, SinkError>(claim.clone()));
            assert_eq!(sink.0.update_position(&key, &note).await.unwrap().is_some(), holds, "{epoch}, {position}");
        }
    }
}
