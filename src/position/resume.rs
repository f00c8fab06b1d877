//! The function with which a sink says where a shard resumes (Z1, Z2).

use std::{error::Error, fmt, sync::Arc};

use futures::future::BoxFuture;

use crate::types::{id::ShardId, sink_position::SinkPosition};

/// What a sink answers when this instance opens a shard: see
/// [`resume_from`](crate::KinesisStream::resume_from).
///
/// A sink that fences older owners answers with the epoch that it holds after the claim. A sink that is written by one
/// process alone may answer with its position only: `Option<SinkPosition>` converts to this type.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the library needs the answer to open the shard"]
pub struct SinkClaim {
    epoch: Option<u64>,
    position: Option<SinkPosition>,
}

impl SinkClaim {
    /// The sink holds this epoch for the shard, and this is the last record that took effect, if there is one.
    ///
    /// If the epoch is higher than the one that asked, the claim failed. The library then reads nothing of the shard.
    /// It gives the lease up, and takes it again under an epoch above that of the sink, if no other instance has it. It
    /// does the same if the position has the epoch that asked: then lease rows were lost, and epochs began again.
    pub fn new(epoch: u64, position: Option<SinkPosition>) -> Self {
        Self { epoch: Some(epoch), position }
    }

    /// An epoch above this one, if the sink has seen this one or a higher one before.
    ///
    /// Nothing is delivered under an epoch before its claim. So a position with the same epoch is from a lease row that
    /// was lost, and new records would compare as older than it.
    pub(crate) fn overtakes(&self, epoch: u64) -> Option<u64> {
        let used = self.position.as_ref().map(SinkPosition::epoch).filter(|used| *used >= epoch);
        let used = used.map(|used| used.max(epoch.saturating_add(1)));
        self.epoch.filter(|held| *held > epoch).max(used)
    }

    pub(crate) fn into_position(self) -> Option<SinkPosition> {
        self.position
    }
}

impl From<Option<SinkPosition>> for SinkClaim {
    fn from(position: Option<SinkPosition>) -> Self {
        Self { epoch: None, position }
    }
}

impl From<SinkPosition> for SinkClaim {
    fn from(position: SinkPosition) -> Self {
        Some(position).into()
    }
}

/// Whose position is asked for.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "only that sink serves several consumers"))]
pub(crate) struct SinkKey {
    pub(crate) consumer: Arc<str>,
    pub(crate) stream: Arc<str>,
    /// It tells streams of one name in different regions or accounts apart.
    pub(crate) arn: Option<Arc<str>>,
    pub(crate) shard: ShardId,
}

/// The error of a sink.
pub(crate) type SinkError = Box<dyn Error + Send + Sync>;

type ClaimFuture = BoxFuture<'static, Result<SinkClaim, SinkError>>;

/// The function that the user set. Two settings are equal if they share one function.
#[derive(Clone)]
pub(crate) struct ResumeFrom(Arc<dyn Fn(SinkKey, u64) -> ClaimFuture + Send + Sync>);

impl ResumeFrom {
    pub(crate) fn new<F, Fut, C, E>(claim: F) -> Self
    where
        F: Fn(SinkKey, u64) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<C, E>> + Send + 'static,
        C: Into<SinkClaim>,
        E: Into<SinkError>,
    {
        Self(Arc::new(move |key, epoch| {
            let claimed = claim(key, epoch);
            Box::pin(async move { claimed.await.map(Into::into).map_err(Into::into) })
        }))
    }

    /// Asks the sink once.
    pub(crate) async fn ask(&self, key: SinkKey, epoch: u64) -> Result<SinkClaim, SinkError> {
        let shard = key.shard.clone();
        let claim = (self.0)(key, epoch).await?;
        match &claim.position {
            Some(position) if *position.shard() != shard => {
                Err(format!("the sink returned the position of another shard: {position}").into())
            }
            _ => Ok(claim),
        }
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
