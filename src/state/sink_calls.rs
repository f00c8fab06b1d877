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
    pub(crate) fn for_shard(shard: &Shard) -> Option<Self> {
        let store = Arc::clone(&shard.context.settings.resume_from.as_ref()?.0);
        Some(Self { context: Arc::clone(&shard.context), store, key: shard.sink_key() })
    }

    pub(crate) async fn claim(&self, epoch: u64) -> Result<SinkClaim, SinkError> {
        with_sink_timeout(self.store.claim(&self.key, epoch)).await
    }

    pub(crate) async fn update_position(&self, update: &PositionUpdate) -> Result<Option<SinkProgress>, SinkError> {
        with_sink_timeout(self.store.update_position(&self.key, update)).await
    }

    pub(crate) async fn query_other_rows(&self) -> Result<OtherSinkRows, SinkError> {
        with_sink_timeout(self.store.other_rows(&self.key)).await
    }

    /// Asks about one shard after another, until `decide` has all that it needs.
    pub(crate) async fn query_until_decided<T>(
        &self,
        family: &LineageSnapshot,
        responses: &mut SinkResponses,
        decide: impl Fn(&SinkResponses) -> Result<T, NeedsSinkRead>,
    ) -> Result<T, SinkError> {
        loop {
            match decide(responses) {
                Ok(decided) => return Ok(decided),
                Err(NeedsSinkRead(shard)) => {
                    drop(responses.shards.insert(shard.clone(), self.query_shard(family, &shard).await?));
                }
            }
        }
    }

    /// What is known before any question about a shard.
    pub(crate) fn empty_responses(&self) -> SinkResponses {
        SinkResponses {
            has_outlived_leases: self.context.sink_outlived_leases.get() == Some(&true),
            ..SinkResponses::default()
        }
    }

    /// Asks about this shard, which has no lease row. A sink without epochs shows no earlier claim, so the first call of
    /// a subscription then looks for a position in any such shard. The others wait, since they would soon write one.
    pub(crate) async fn query_rowless_shard(&self, family: &LineageSnapshot) -> Result<SinkResponses, SinkError> {
        let own = self.query_shard(family, &self.key.shard).await?;
        let has_position = async || {
            for shard in family.shards_without_checkpoint() {
                if self.query_shard(family, shard).await?.progress.position.is_some() {
                    return Ok(true);
                }
            }
            Ok::<_, SinkError>(false)
        };
        if own.epoch.is_none() {
            self.context.sink_outlived_leases.get_or_try_init(has_position).await?;
        }
        Ok(SinkResponses { shards: [(self.key.shard.clone(), own)].into(), ..self.empty_responses() })
    }

    /// The name of the stream instead of its ARN or the reverse, if only that has progress (S2). `answers` are those
    /// about this shard and its ancestors.
    pub(crate) async fn find_stream_alias(
        &self,
        family: &LineageSnapshot,
        responses: &SinkResponses,
    ) -> Result<Option<Arc<str>>, SinkError> {
        let name = StreamArn::parse(&self.key.stream).map(|arn| Arc::from(arn.name));
        let Some(alias) = name.or_else(|| self.key.arn.clone()) else { return Ok(None) };
        if responses.shards.values().any(|own| own.progress.has_started()) {
            return Ok(None);
        }
        for shard in responses.shards.keys() {
            let key = SinkKey { stream: Arc::clone(&alias), shard: shard.clone(), ..self.key.clone() };
            let mut found = with_sink_timeout(self.store.read_stream_alias(&key)).await;
            if found.is_err() {
                // The program has never used this key, so a database that works may have no table for it.
                _ = self.query_shard(family, shard).await?;
                found = with_sink_timeout(self.store.read_stream_alias(&key)).await;
            }
            if found
                .ok()
                .flatten()
                .is_some_and(|found| discard_deleted_stream_end(found, family).progress.has_started())
            {
                let has_progress =
                    self.context.sink_has_progress.get_or_try_init(|| self.has_any_progress(family)).await?;
                return Ok(if *has_progress { None } else { Some(alias) });
            }
        }
        Ok(None)
    }

    async fn has_any_progress(&self, family: &LineageSnapshot) -> Result<bool, SinkError> {
        for shard in family.shards.keys() {
            if self.query_shard(family, shard).await?.progress.has_started() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn query_shard(&self, family: &LineageSnapshot, shard: &ShardId) -> Result<SinkClaim, SinkError> {
        let key = SinkKey { shard: shard.clone(), ..self.key.clone() };
        let member = family.shard(shard);
        let epoch = if member.checkpoint.is_some() { member.epoch } else { 0 };
        Ok(discard_deleted_stream_end(with_sink_timeout(self.store.read(&key, epoch)).await?, family))
    }
}

/// The answer, in which the progress in a deleted stream of the same name finishes no shard (H7).
///
/// The position stays, and Kinesis refuses it. An instance that has not yet noticed the new stream may have stored a
/// position of that one.
pub(crate) fn discard_deleted_stream_end(mut claim: SinkClaim, family: &LineageSnapshot) -> SinkClaim {
    claim.progress.end.take_if(|end| !is_same_stream(end.stream_created, family.stream_created));
    claim.progress.is_of_deleted_stream = !is_same_stream(claim.progress.stream_created, family.stream_created);
    claim
}

async fn with_sink_timeout<T>(call: SinkFuture<'_, T>) -> Result<T, SinkError> {
    let timed_out = |_| Err(format!("no answer within {SINK_CALL_TIMEOUT:?}").into());
    timeout(SINK_CALL_TIMEOUT, call).await.unwrap_or_else(timed_out)
}
