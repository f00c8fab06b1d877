//! Has a subscription read only some shards: its private lease store says that the others were read to their end. Pure.

use std::collections::BTreeMap;

use anyhow::Result;
use kinesis_stream::{Checkpoint, KinesisPosition, LeaseKey, ShardId, StreamShard};

use crate::{edit::LeaseEdit, lineage::Shard, shard_name, stream_client::StreamInfo};

pub(crate) const CONSUMER: &str = "tail";

/// The rows with which a subscription reads the `selected` shards from a position.
pub(crate) fn lease_edits(
    stream: &str,
    shards: &[Shard],
    selected: &[ShardId],
    from: &KinesisPosition,
    StreamInfo { created, clock, .. }: StreamInfo,
) -> Result<Vec<LeaseEdit>> {
    selected.iter().try_for_each(|shard| shard_name::find(shards, shard).map(drop))?;
    let listed: Vec<_> = shards.iter().map(|shard| StreamShard::new(&shard.id, &shard.parents, shard.closed)).collect();
    // A position at a record says nothing about unrelated shards.
    let mut checkpoints: BTreeMap<_, _> =
        KinesisPosition::latest().checkpoints(&listed, clock.now())?.into_iter().collect();
    checkpoints.extend(from.checkpoints(&listed, clock.now())?);
    checkpoints.retain(|shard, _| selected.contains(shard));
    let row = |shard: &Shard| LeaseEdit {
        key: LeaseKey::new(CONSUMER, stream, shard.id.clone()),
        seen: None,
        parents: shard.parents.clone(),
        stream_created: created,
        row_stream_created: created,
        checkpoint: Some(checkpoints.remove(&shard.id).unwrap_or(Checkpoint::ShardEnd)),
    };
    Ok(shards.iter().map(row).collect())
}
