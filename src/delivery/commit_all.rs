//! Settles many deliveries together, with one lock acquisition and at most one checkpoint write per shard.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::try_join_all;

use crate::{
    delivery::acker::Acker,
    engine::state::{
        progress::tracker::RecordId,
        shard::{PendingCommit, Shard},
    },
    error::KinesisError,
    types::commit::Commit,
};

/// Settles deliveries from any number of shards, with one checkpoint write per shard, and waits for all writes.
///
/// Returns the weakest result among the individual commits: [`Commit::Stored`] only if stored checkpoints cover every
/// record, and [`Commit::Superseded`] if any record was superseded. If `deliveries` is empty, the result is
/// [`Commit::Stored`]. [`Batch::commit`](crate::Batch::commit) behaves the same way.
///
/// ```
/// # use kinesis_stream::{Delivery, ErrorClass, KinesisError, commit_all};
/// # async fn insert(rows: &[&[u8]]) {}
/// async fn store(deliveries: Vec<Delivery>) -> Result<(), KinesisError> {
///     let rows: Vec<&[u8]> = deliveries.iter().map(|delivery| delivery.payload().as_ref()).collect();
///     insert(&rows).await;
///     match commit_all(deliveries).await {
///         Err(error) if error.class() != ErrorClass::Transient => Err(error),
///         _ => Ok(()), // After a transient error, the library keeps trying to store the checkpoint.
///     }
/// }
/// ```
///
/// # Errors
///
/// Returns the same error as [`Delivery::commit`](crate::Delivery::commit), for the first shard whose write keeps
/// failing.
///
/// # Cancel safety
///
/// The first poll settles all deliveries, as with [`Delivery::commit`](crate::Delivery::commit).
pub async fn commit_all<D: Into<Acker>>(deliveries: impl IntoIterator<Item = D>) -> Result<Commit, KinesisError> {
    let settled = settle_all(deliveries);
    wait_for_checkpoints(settled).await
}

/// Waits for the checkpoints that cover the `settled` records of each shard, and returns the weakest result:
/// `Commit::Stored` only if stored checkpoints cover every record. This is the waiting half of `commit_all` and
/// `AckSet::commit`.
pub(super) async fn wait_for_checkpoints(settled: Vec<(Arc<Shard>, Vec<RecordId>)>) -> Result<Commit, KinesisError> {
    let pending: Vec<_> =
        settled.into_iter().map(|(shard, record_ids)| (shard.commit_settled(&record_ids), shard)).collect();
    let outcome = |(pending, shard): (PendingCommit, Arc<Shard>)| async move { pending.wait(&shard).await };
    let commits = try_join_all(pending.into_iter().map(outcome)).await?;
    Ok(commits.into_iter().max().unwrap_or(Commit::Stored))
}

/// Acknowledges deliveries from any number of shards, without waiting for their checkpoints.
pub(crate) fn ack_all<D: Into<Acker>>(deliveries: impl IntoIterator<Item = D>) {
    settle_all(deliveries);
}

/// Acknowledges the deliveries, and returns their record IDs grouped by shard. The shards are in order of first
/// appearance.
fn settle_all<D: Into<Acker>>(deliveries: impl IntoIterator<Item = D>) -> Vec<(Arc<Shard>, Vec<RecordId>)> {
    let mut ackers: Vec<Acker> = deliveries.into_iter().map(Into::into).collect();
    let shards = group_by_shard(&ackers);
    if ackers.iter().any(|acker| acker.split_record().is_some()) {
        ackers.into_iter().for_each(Acker::ack);
    } else {
        for (shard, record_ids) in &shards {
            shard.ack(record_ids);
        }
        for acker in &mut ackers {
            acker.delivered.on_ack();
            acker.delivered.mark_settled();
        }
    }
    shards
}

/// Groups the ackers' record IDs by shard, so that each shard is locked only once to settle them. Consecutive
/// deliveries usually belong to the same shard, so the shard is looked up only once per run of such deliveries.
fn group_by_shard(ackers: &[Acker]) -> Vec<(Arc<Shard>, Vec<RecordId>)> {
    let mut shards: Vec<(Arc<Shard>, Vec<RecordId>)> = Vec::new();
    let mut index_by_shard: BTreeMap<usize, usize> = BTreeMap::new();
    for run in ackers.chunk_by(|one, next| Arc::ptr_eq(&one.delivered.handle.state, &next.delivered.handle.state)) {
        let Some(first) = run.first() else { continue };
        let shard = &first.delivered.handle.state;
        let index = *index_by_shard.entry(Arc::as_ptr(shard).addr()).or_insert(shards.len());
        if index == shards.len() {
            shards.push((Arc::clone(shard), Vec::with_capacity(run.len())));
        }
        shards[index].1.extend(run.iter().map(|acker| acker.delivered.handle.record_id));
    }
    shards
}
