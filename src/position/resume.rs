//! The questions to a sink that stores positions, and its answers (Z1, Z2).

use std::{error::Error, fmt, sync::Arc};

use futures::{FutureExt, TryFutureExt, future::BoxFuture};

use crate::{
    position::sink::progress::{PositionUpdate, SinkProgress},
    types::{id::ShardId, sink_position::SinkPosition},
};

/// What a sink answers when this instance opens a shard: see
/// [`resume_from`](crate::KinesisStream::resume_from).
///
/// A sink that fences older owners answers with the epoch that it holds after the claim. A sink that is written by one
/// process alone may answer with its position only: `Option<SinkPosition>` converts to this type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the library needs the answer to open the shard"]
pub struct SinkClaim {
    pub(crate) epoch: Option<u64>,
    pub(crate) progress: SinkProgress,
}

impl SinkClaim {
    /// The sink holds this epoch for the shard, and this is the last record that took effect, if there is one.
    ///
    /// If the epoch is higher than the one that asked, the claim failed. The library then reads nothing of the shard.
    /// It gives the lease up, and takes it again under an epoch above that of the sink, if no other instance has it. It
    /// does the same if the position has the epoch that asked: then lease rows were lost, and epochs began again.
    pub fn new(epoch: u64, position: Option<SinkPosition>) -> Self {
        Self { epoch: Some(epoch), ..position.into() }
    }

    /// An epoch above this one, if the sink has seen this one or a higher one before.
    ///
    /// Nothing is delivered under an epoch before its claim. So a position with the same epoch is from a lease row that
    /// was lost, and new records would compare as older than it.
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

/// The key of a row in a [`SinkDatabase`](crate::SinkDatabase). All three parts belong into the key of the table, and
/// their case matters: every stream has the same shard ids, and every consumer its own position.
#[derive(Clone, Debug)]
pub struct SinkKey {
    pub(crate) consumer: Arc<str>,
    pub(crate) stream: Arc<str>,
    /// The ARN of the stream, which tells streams of one name in different regions or accounts apart.
    pub(crate) arn: Option<Arc<str>>,
    pub(crate) shard: ShardId,
}

impl SinkKey {
    /// The [name of the consumer](crate::KinesisBroker::consumer).
    #[must_use]
    pub fn consumer(&self) -> &str {
        &self.consumer
    }

    /// The name or the ARN of the stream, as the subscription gives it.
    #[must_use]
    pub fn stream(&self) -> &str {
        &self.stream
    }

    /// The id of the shard, or `*` for a row that concerns the whole stream.
    #[must_use]
    pub fn shard(&self) -> &str {
        self.shard.as_str()
    }
}

/// The error of a sink.
pub(crate) type SinkError = Box<dyn Error + Send + Sync>;

/// The answer of a sink.
pub(crate) type SinkFuture<'a, T> = BoxFuture<'a, Result<T, SinkError>>;

/// What a sink holds besides the shard that it was asked about.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OtherSinkRows {
    /// When the consumer began with another shard of the stream, in Unix milliseconds.
    pub(crate) started_at: Option<i64>,
    /// The other consumers and streams with a position in a shard of this id, for the log.
    pub(crate) other_consumers: Vec<String>,
    /// The position of one of the `holders` was not written by the library, so it may be meant for this consumer.
    pub(crate) has_migrated_position: bool,
}

/// Where a sink keeps its progress. A `resume_from` of the user's only claims, and the other calls make do with that.
pub(crate) trait ProgressStore: Send + Sync {
    /// Stores the epoch, unless the sink holds a higher one. Returns what it then holds.
    fn claim<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim>;

    /// Reads without a claim. `epoch` is that of the lease row, or 0: a claim with it fences no current owner.
    fn read<'a>(&'a self, key: &'a SinkKey, epoch: u64) -> SinkFuture<'a, SinkClaim> {
        self.claim(key, epoch)
    }

    /// Stores a note. Returns what the sink then holds, or none if it is not as this instance left it.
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

    fn other_rows<'a>(&'a self, _: &'a SinkKey) -> SinkFuture<'a, OtherSinkRows> {
        futures::future::ok(OtherSinkRows::default()).boxed()
    }

    /// Reads a row whose key spells the stream in another way. None unless the row is of the key's very ARN (S2).
    fn read_stream_alias<'a>(&'a self, _: &'a SinkKey) -> SinkFuture<'a, Option<SinkClaim>> {
        futures::future::ok(None).boxed()
    }
}

/// The function of `resume_from`.
struct ClaimFunction<F>(F);

impl<F, Fut, C, E> ProgressStore for ClaimFunction<F>
where
    F: Fn(ShardId, u64) -> Fut + Send + Sync,
    Fut: Future<Output = Result<C, E>> + Send + 'static,
    C: Into<SinkClaim>,
    E: Into<SinkError>,
{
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

/// The sink that the user set. Two settings are equal if they share one.
#[derive(Clone)]
pub(crate) struct ResumeFrom(pub(crate) Arc<dyn ProgressStore>);

impl ResumeFrom {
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
