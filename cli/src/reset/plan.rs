//! Plans the checkpoints that a reset writes. Does no I/O.
//!
//! The library computes the checkpoints, as it does for a seek. They cover the whole lineage, including shards that
//! were read to their end and whose rows have since been deleted.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::Result;
use kinesis_stream::{Checkpoint, KinesisPosition, Lease, Seen, ShardId, StreamShard};

use crate::{cli_error::CliError, lineage::Shard};

/// The planned checkpoint change for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckpointChange {
    pub(super) shard: ShardId,
    pub(super) parents: Vec<ShardId>,
    pub(super) owner: Option<Arc<str>>,
    /// The version of the lease row when it was read, or `None` if there is no row.
    pub(super) seen: Option<Seen>,
    /// The stream's creation time as stored in the row, in Unix milliseconds.
    pub(super) row_stream_created: Option<i64>,
    pub(super) from: Option<Checkpoint>,
    pub(super) to: Checkpoint,
}

/// Returns the checkpoint changes that move a consumer to the position `to`. `now` is in Unix milliseconds.
pub(super) fn plan(
    shards: &[Shard],
    rows: Vec<Lease>,
    to: &KinesisPosition,
    now: i64,
) -> Result<Vec<CheckpointChange>> {
    let listed: Vec<_> = shards.iter().map(|shard| StreamShard::new(&shard.id, &shard.parents, shard.closed)).collect();
    let mut checkpoints: BTreeMap<_, _> = to.checkpoints(&listed, now)?.into_iter().collect();
    if checkpoints.is_empty() {
        return Err(CliError::Usage(format!("the stream lists no shard for the position {to}")).into());
    }
    let mut rows: BTreeMap<_, _> = rows.into_iter().map(|row| (row.key.shard.clone(), row)).collect();
    let change = |shard: &Shard| {
        let (row, to) = (rows.remove(&shard.id), checkpoints.remove(&shard.id)?);
        let change = CheckpointChange {
            shard: shard.id.clone(),
            parents: shard.parents.clone(),
            owner: row.as_ref().and_then(|row| row.owner.clone()),
            seen: row.as_ref().map(Lease::seen),
            row_stream_created: row.as_ref().and_then(|row| row.stream_created),
            from: row.and_then(|row| row.checkpoint),
            to,
        };
        // A shard that stays at its end needs no write.
        (change.to != Checkpoint::ShardEnd || change.from != Some(Checkpoint::ShardEnd)).then_some(change)
    };
    Ok(shards.iter().filter_map(change).collect())
}

#[cfg(test)]
mod tests {
    use kinesis_stream::LeaseKey;

    use super::*;
    use crate::lineage::tests::listing;

    const NOW: i64 = 1_767_225_600_000;

    /// Each row: the shard, and `end` or the number of the record in its checkpoint.
    fn rows(text: &str) -> Vec<Lease> {
        let row = |word: &str| {
            let (shard, checkpoint) = word.split_once('=').unwrap();
            let checkpoint = if checkpoint == "end" { Checkpoint::ShardEnd } else { Checkpoint::At(checkpoint.into()) };
            Lease::new(LeaseKey::new("c", "s", shard), Seen::new(1, 1)).with_checkpoint(Some(checkpoint))
        };
        text.split_whitespace().map(row).collect()
    }

    // H1, H6
    #[test]
    fn a_reset_covers_every_shard_that_has_to_be_read_again() {
        let table = [
            ("horizon", "a b", "a=5", "a:since 0 ms b:since 0 ms"),
            ("1h ago", "a", "a=5", "a:since 1767222000000 ms"),
            ("horizon", "p! a<p b<p", "a=5 b=6", "p:since 0 ms a:since 0 ms b:since 0 ms"),
            ("latest", "p! a<p", "p=end a=5", "a:since 1767225600000 ms"),
            ("latest", "p! a<p", "p=4", "p:SHARD_END a:since 1767225600000 ms"),
            ("at a:7", "a b", "a=9 b=9", "a:at 7"),
            ("at p:7", "p! a<p q! b<a,q c<q", "p=end a=5 q=end c=8", "p:at 7 a:since 0 ms b:since 0 ms"),
            ("after a:7", "p! a<p", "p=end a=9", "a:after 7"),
        ];
        for (to, shards, leases, expected) in table {
            let changes = plan(&listing(shards), rows(leases), &to.parse().unwrap(), NOW).unwrap();
            let changes: Vec<_> = changes.iter().map(|change| format!("{}:{}", change.shard, change.to)).collect();
            assert_eq!(changes.join(" "), expected, "{to}, {shards}, {leases}");
        }
    }

    #[test]
    fn a_position_that_no_shard_has_is_refused() {
        for (to, expected) in [
            ("at x:7", "the stream lists no shard for the position at x:7"),
            ("1767225600", "invalid position: expected a time since December 2013"),
        ] {
            let refused = plan(&listing("a"), Vec::new(), &to.parse().unwrap(), NOW).unwrap_err();
            assert!(refused.to_string().starts_with(expected), "{refused}");
        }
    }
}
