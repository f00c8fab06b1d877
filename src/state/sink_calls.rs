//! The calls on a sink that stores positions, for one shard. Each is abandoned after [`SINK_CALL_TIMEOUT`].

use std::sync::Arc;

use tokio::time::timeout;

use crate::{
    config::{stream_arn::StreamArn, timing::SINK_CALL_TIMEOUT},
    lease::is_same_stream,
    position::{
        resume::{OtherSinkRows, ProgressStore, SinkClaim, SinkError, SinkFuture, SinkKey},
        sink::{
            lineage_snapshot::{LineageSnapshot, NeedsSinkRead, SinkResponses},
            progress::{PositionUpdate, SinkProgress},
        },
    },
    state::{context::SubscriptionContext, shard::Shard},
    types::id::ShardId,
};

/// See the module.
pub(crate) struct SinkCalls {
    context: Arc<SubscriptionContext>,
    store: Arc<dyn ProgressStore>,
    key: SinkKey,
}

impl SinkCalls {
    /// None if the subscription has no such sink.
    pub(crate) fn of(shard: &Shard) -> Option<Self> {
        let store = Arc::clone(&shard.context.settings.resume_from.as_ref()?.0);
        Some(Self { context: Arc::clone(&shard.context), store, key: shard.sink_key() })
    }

    pub(crate) async fn claim(&self, epoch: u64) -> Result<SinkClaim, SinkError> {
        in_time(self.store.claim(&self.key, epoch)).await
    }

    pub(crate) async fn note(&self, note: &PositionUpdate) -> Result<Option<SinkProgress>, SinkError> {
        in_time(self.store.update_position(&self.key, note)).await
    }

    pub(crate) async fn elsewhere(&self) -> Result<OtherSinkRows, SinkError> {
        in_time(self.store.other_rows(&self.key)).await
    }

    /// Asks about one shard after another, until `decide` has all that it needs.
    pub(crate) async fn gather<T>(
        &self,
        family: &LineageSnapshot,
        answers: &mut SinkResponses,
        decide: impl Fn(&SinkResponses) -> Result<T, NeedsSinkRead>,
    ) -> Result<T, SinkError> {
        loop {
            match decide(answers) {
                Ok(decided) => return Ok(decided),
                Err(NeedsSinkRead(shard)) => {
                    drop(answers.shards.insert(shard.clone(), self.look(family, &shard).await?))
                }
            }
        }
    }

    /// What is known before any question about a shard.
    pub(crate) fn answers(&self) -> SinkResponses {
        SinkResponses {
            has_outlived_leases: self.context.sink_outlived_leases.get() == Some(&true),
            ..SinkResponses::default()
        }
    }

    /// Asks about this shard, which has no lease row. A sink without epochs shows no earlier claim, so the first call of
    /// a subscription then looks for a position in any such shard. The others wait, since they would soon write one.
    pub(crate) async fn survey(&self, family: &LineageSnapshot) -> Result<SinkResponses, SinkError> {
        let own = self.look(family, &self.key.shard).await?;
        let has_position = async || {
            for shard in family.shards_without_checkpoint() {
                if self.look(family, shard).await?.progress.position.is_some() {
                    return Ok(true);
                }
            }
            Ok::<_, SinkError>(false)
        };
        if own.epoch.is_none() {
            self.context.sink_outlived_leases.get_or_try_init(has_position).await?;
        }
        Ok(SinkResponses { shards: [(self.key.shard.clone(), own)].into(), ..self.answers() })
    }

    /// The name of the stream instead of its ARN or the reverse, if only that has progress (S2). `answers` are those
    /// about this shard and its ancestors.
    pub(crate) async fn former_spelling(
        &self,
        family: &LineageSnapshot,
        answers: &SinkResponses,
    ) -> Result<Option<Arc<str>>, SinkError> {
        let name = StreamArn::parse(&self.key.stream).map(|arn| Arc::from(arn.name));
        let Some(other) = name.or_else(|| self.key.arn.clone()) else { return Ok(None) };
        if answers.shards.values().any(|own| own.progress.has_started()) {
            return Ok(None);
        }
        for shard in answers.shards.keys() {
            let key = SinkKey { stream: Arc::clone(&other), shard: shard.clone(), ..self.key.clone() };
            let mut found = in_time(self.store.read_stream_alias(&key)).await;
            if found.is_err() {
                // The program has never used this key, so a database that works may have no table for it.
                _ = self.look(family, shard).await?;
                found = in_time(self.store.read_stream_alias(&key)).await;
            }
            if found.ok().flatten().is_some_and(|found| of_this_stream(found, family).progress.has_started()) {
                let has_begun = self.context.sink_has_begun.get_or_try_init(|| self.has_begun_any(family)).await?;
                return Ok(if *has_begun { None } else { Some(other) });
            }
        }
        Ok(None)
    }

    async fn has_begun_any(&self, family: &LineageSnapshot) -> Result<bool, SinkError> {
        for shard in family.shards.keys() {
            if self.look(family, shard).await?.progress.has_started() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn look(&self, family: &LineageSnapshot, shard: &ShardId) -> Result<SinkClaim, SinkError> {
        let key = SinkKey { shard: shard.clone(), ..self.key.clone() };
        let member = family.shard(shard);
        let epoch = if member.checkpoint.is_some() { member.epoch } else { 0 };
        Ok(of_this_stream(in_time(self.store.read(&key, epoch)).await?, family))
    }
}

/// The answer, in which the progress in a deleted stream of the same name finishes no shard (H7).
///
/// The position stays, and Kinesis refuses it. An instance that has not yet noticed the new stream may have stored a
/// position of that one.
pub(crate) fn of_this_stream(mut claim: SinkClaim, family: &LineageSnapshot) -> SinkClaim {
    claim.progress.end.take_if(|end| !is_same_stream(end.stream_created, family.stream_created));
    claim.progress.is_of_deleted_stream = !is_same_stream(claim.progress.stream_created, family.stream_created);
    claim
}

async fn in_time<T>(call: SinkFuture<'_, T>) -> Result<T, SinkError> {
    let late = |_| Err(format!("no answer within {SINK_CALL_TIMEOUT:?}").into());
    timeout(SINK_CALL_TIMEOUT, call).await.unwrap_or_else(late)
}
