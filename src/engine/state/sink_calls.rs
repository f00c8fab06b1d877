//! Calls to a sink that stores positions, made on behalf of one shard. Each call times out after [`SINK_CALL_TIMEOUT`].

use std::sync::Arc;

use tokio::time::timeout;

use crate::{
    config::{stream_arn::StreamArn, timing::SINK_CALL_TIMEOUT},
    engine::state::{context::SubscriptionContext, shard::Shard},
    lease::is_same_stream,
    position::{
        resume::{OtherSinkRows, ProgressStore, SinkClaim, SinkError, SinkFuture, SinkKey},
        sink::{
            lineage_snapshot::{LineageSnapshot, NeedsSinkRead, SinkResponses},
            progress::{PositionUpdate, SinkProgress},
        },
    },
    types::id::ShardId,
};

pub(crate) struct SinkCalls {
    context: Arc<SubscriptionContext>,
    store: Arc<dyn ProgressStore>,
    key: SinkKey,
}

impl SinkCalls {
    /// Returns the handle for `shard`, or `None` if the subscription has no sink that stores positions.
    pub(crate) fn for_shard(shard: &Shard) -> Option<Self> {
        let store = Arc::clone(&shard.context.settings.resume_from.as_ref()?.0);
        Some(Self { context: Arc::clone(&shard.context), store, key: shard.sink_key() })
    }

    /// Claims the shard in the sink: stores `epoch` unless the sink holds a higher epoch, and returns the sink's state
    /// afterwards.
    pub(crate) async fn claim(&self, epoch: u64) -> Result<SinkClaim, SinkError> {
        with_sink_timeout(self.store.claim(&self.key, epoch)).await
    }

    /// Stores a position without rows. Returns the sink's progress afterwards, or `None` if the sink is not in the
    /// state in which this instance left it.
    pub(crate) async fn update_position(&self, update: &PositionUpdate) -> Result<Option<SinkProgress>, SinkError> {
        with_sink_timeout(self.store.update_position(&self.key, update)).await
    }

    /// Reads what the sink stores for the stream's other shards, and for other consumers of this shard.
    pub(crate) async fn query_other_rows(&self) -> Result<OtherSinkRows, SinkError> {
        with_sink_timeout(self.store.other_rows(&self.key)).await
    }

    /// Calls `decide` until it succeeds, and returns its result. Each time `decide` needs the sink's state for another
    /// shard, this reads that state and adds it to `responses`.
    pub(crate) async fn query_until_decided<T>(
        &self,
        lineage: &LineageSnapshot,
        responses: &mut SinkResponses,
        decide: impl Fn(&SinkResponses) -> Result<T, NeedsSinkRead>,
    ) -> Result<T, SinkError> {
        loop {
            match decide(responses) {
                Ok(decided) => return Ok(decided),
                Err(NeedsSinkRead(shard)) => {
                    drop(responses.shards.insert(shard.clone(), self.query_shard(lineage, &shard).await?));
                }
            }
        }
    }

    pub(crate) fn empty_responses(&self) -> SinkResponses {
        SinkResponses {
            has_outlived_leases: self.context.sink_outlived_leases.get() == Some(&true),
            ..SinkResponses::default()
        }
    }

    /// Reads the sink's state for this shard, which has no checkpoint in the lease store.
    ///
    /// A sink without epochs cannot show that a shard was claimed before. For such a sink, the subscription's first
    /// call also checks whether any shard without a checkpoint has a position, and caches that as
    /// `sink_outlived_leases`. Concurrent calls wait for this check, because their shards would otherwise soon write a
    /// position and distort it.
    pub(crate) async fn query_shard_without_checkpoint(
        &self,
        lineage: &LineageSnapshot,
    ) -> Result<SinkResponses, SinkError> {
        let own = self.query_shard(lineage, &self.key.shard).await?;
        let has_position = async || {
            for shard in lineage.shards_without_checkpoint() {
                if self.query_shard(lineage, shard).await?.progress.position.is_some() {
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

    /// Detects progress that the sink stored under the stream's other identifier: its name instead of its ARN, or the
    /// reverse (S2).
    ///
    /// Returns that identifier if the sink has progress only under it. `responses` holds the sink's state for this
    /// shard and its ancestors. The reader reports an alias as an error, because rows would be skipped or written
    /// twice.
    pub(crate) async fn find_stream_alias(
        &self,
        lineage: &LineageSnapshot,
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
                // The program has never used this key, so even a healthy database may have no table for it. Check that
                // the sink works under the normal key, retry once, and treat a second error as no progress.
                _ = self.query_shard(lineage, shard).await?;
                found = with_sink_timeout(self.store.read_stream_alias(&key)).await;
            }
            if found
                .ok()
                .flatten()
                .is_some_and(|found| discard_deleted_stream_end(found, lineage).progress.has_started())
            {
                return Ok(if self.has_any_progress(lineage).await? { None } else { Some(alias) });
            }
        }
        Ok(None)
    }

    /// Returns whether the sink has progress for any shard in `lineage`, under the stream identifier that this
    /// subscription uses. The first answer serves all shards.
    pub(crate) async fn has_any_progress(&self, lineage: &LineageSnapshot) -> Result<bool, SinkError> {
        let query = async || {
            for shard in lineage.shards.keys() {
                if self.query_shard(lineage, shard).await?.progress.has_started() {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        self.context.sink_has_progress.get_or_try_init(query).await.copied()
    }

    /// Reads the sink's state for `shard`, ignoring a shard end that belongs to a deleted stream.
    ///
    /// The read passes the epoch of the shard's lease row, or 0 if the shard has no checkpoint. So a sink that
    /// implements the read as a claim does not fence the current owner.
    async fn query_shard(&self, lineage: &LineageSnapshot, shard: &ShardId) -> Result<SinkClaim, SinkError> {
        let key = SinkKey { shard: shard.clone(), ..self.key.clone() };
        let member = lineage.shard(shard);
        let epoch = if member.checkpoint.is_some() { member.epoch } else { 0 };
        Ok(discard_deleted_stream_end(with_sink_timeout(self.store.read(&key, epoch)).await?, lineage))
    }
}

/// Returns `claim` without a shard end that belongs to a deleted stream of the same name, so that this end finishes no
/// shard of the current stream (H7). Also sets `is_of_deleted_stream`.
///
/// The position is kept, because an instance that has not yet noticed that the stream was recreated may have stored a
/// position in the new stream. Kinesis refuses a position that belongs to the deleted stream.
pub(crate) fn discard_deleted_stream_end(mut claim: SinkClaim, lineage: &LineageSnapshot) -> SinkClaim {
    claim.progress.end.take_if(|end| !is_same_stream(end.stream_created, lineage.stream_created));
    claim.progress.is_of_deleted_stream = !is_same_stream(claim.progress.stream_created, lineage.stream_created);
    claim
}

async fn with_sink_timeout<T>(call: SinkFuture<'_, T>) -> Result<T, SinkError> {
    let timed_out = |_| Err(format!("no answer within {SINK_CALL_TIMEOUT:?}").into());
    timeout(SINK_CALL_TIMEOUT, call).await.unwrap_or_else(timed_out)
}
