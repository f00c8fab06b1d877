//! Restricts a subscription to selected shards, by marking all other shards as read to their end in its private lease
//! store. Does no I/O.

use std::collections::BTreeMap;

use anyhow::Result;
use kinesis_stream::{Checkpoint, KinesisPosition, LeaseKey, ShardId, StreamShard};

use crate::{edit::LeaseEdit, lineage::Shard, shard_name, stream_client::StreamInfo};

pub(crate) const CONSUMER: &str = "tail";

/// Returns the lease edits that make a subscription read only the `selected` shards, starting at `from`. All other
/// shards get the checkpoint `ShardEnd`. `tail --shard` and the fetch in `redrive` apply the edits to a private
/// in-memory lease store, so no real consumer is affected.
pub(crate) fn lease_edits(
    stream: &str,
    shards: &[Shard],
    selected: &[ShardId],
    from: &KinesisPosition,
    StreamInfo { created, clock, .. }: StreamInfo,
) -> Result<Vec<LeaseEdit>> {
    selected.iter().try_for_each(|shard| shard_name::find(shards, shard).map(drop))?;
    let listed: Vec<_> = shards.iter().map(|shard| StreamShard::new(&shard.id, &shard.parents, shard.closed)).collect();
    // A position at a record yields no checkpoint for unrelated shards, so these default to `latest`.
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
