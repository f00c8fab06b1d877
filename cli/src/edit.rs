//! Edits lease rows safely while consumers may be running.
//!
//! An edit uses only operations that any instance may perform: it takes the lease, stores a checkpoint and releases the
//! lease. Taking a lease increments its epoch and counter, so the previous holder, whether this library or the KCL, can
//! no longer write and detects the loss. All leases are taken before the first checkpoint is stored, so no consumer
//! sees a partial reset. If this program dies in between, its leases expire.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Result, anyhow};
use futures::{StreamExt, stream};
use kinesis_stream::{Checkpoint, Held, Lease, LeaseKey, LeaseStore, Renewal, Seen, ShardId, Take, Write};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::{
    cli_error::CliError,
    consumer::Consumer,
    liveness::{HolderLiveness, LivenessTracker},
};

/// The maximum number of rows that are written concurrently.
const MAX_CONCURRENT_WRITES: usize = 32;

/// The time to live of the leases that this program takes. It must be long enough to edit all rows of a large table.
const EDIT_LEASE_TTL: Duration = Duration::from_secs(30);

/// The maximum number of attempts to take a lease whose holder keeps writing to the row. It is high enough to win the
/// race against a holder that commits continuously.
const MAX_TAKE_ATTEMPTS: u32 = 50;

/// How often the rows are read to check whether their holders are alive.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The planned change to one lease row.
#[derive(Clone, Debug)]
pub(crate) struct LeaseEdit {
    pub(crate) key: LeaseKey,
    /// The version of the row when it was read, or `None` if there was no row.
    pub(crate) seen: Option<Seen>,
    pub(crate) parents: Vec<ShardId>,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) stream_created: Option<i64>,
    /// The stream's creation time as stored in the row, in Unix milliseconds.
    pub(crate) row_stream_created: Option<i64>,
    /// The new checkpoint. `None` keeps the stored checkpoint.
    pub(crate) checkpoint: Option<Checkpoint>,
}

impl LeaseEdit {
    /// Returns whether the row's checkpoint belongs to an older stream of the same name.
    fn is_for_older_stream(&self) -> bool {
        let row = Lease::new(self.key.clone(), Seen::new(0, 0)).with_stream_created(self.row_stream_created);
        !row.is_of_stream(self.stream_created)
    }
}

/// Fails if a live instance holds any of `shards`. `reset` and `release` call this before they change any row, unless
/// `--force` is given.
///
/// Polls the rows until a holder renews its lease or all leases have expired, which takes at most one lease time to
/// live.
pub(crate) async fn ensure_no_live_holder(consumer: &Consumer, shards: &BTreeSet<&ShardId>) -> Result<()> {
    let mut liveness = LivenessTracker::default();
    loop {
        let mut rows = consumer.leases().await?.rows;
        rows.retain(|row| shards.contains(&row.key.shard));
        let now = Instant::now();
        liveness.observe(&rows, now);
        let holder = |row: &Lease| liveness.liveness(row, now);
        if let Some(live) = rows.iter().find(|row| holder(row) == HolderLiveness::Live) {
            let (shard, owner) = (&live.key.shard, live.owner.as_deref().unwrap_or_default());
            return Err(CliError::Refused(format!(
                "{owner} holds {shard} and renews its lease; nothing was changed. Stop the consumer first, or use \
                 --force to take the leases from it: it then delivers its open records again"
            ))
            .into());
        }
        if !rows.iter().any(|row| matches!(holder(row), HolderLiveness::Undetermined(_))) {
            return Ok(());
        }
        sleep(LIVENESS_POLL_INTERVAL).await;
    }
}

/// Applies the edits: takes all leases, writes the checkpoints, and releases the leases. No checkpoint is written
/// unless every lease was taken.
///
/// With `force`, a lease is taken even if its holder has renewed it since the row was read.
pub(crate) async fn apply(store: &dyn LeaseStore, edits: &[LeaseEdit], force: bool) -> Result<()> {
    let owner = format!("kinesis-stream-cli-{}", Uuid::new_v4());
    let taking = stream::iter(edits).map(|edit| take_lease(store, edit, &owner, force));
    let taken: Vec<Result<Lease>> = taking.buffered(MAX_CONCURRENT_WRITES).collect().await;
    let held: Vec<_> = taken.iter().zip(edits).filter_map(|(lease, edit)| Some((lease.as_ref().ok()?, edit))).collect();
    let is_complete = held.len() == edits.len();
    let written = if is_complete { write_checkpoints(store, &held).await } else { Ok(()) };
    let releases =
        stream::iter(&held).map(|(lease, edit)| release_or_delete(store, lease, edit.seen.is_none() && !is_complete));
    let release_results: Vec<Result<()>> = releases.buffer_unordered(MAX_CONCURRENT_WRITES).collect().await;
    taken.into_iter().collect::<Result<Vec<_>>>()?;
    written?;
    release_results.into_iter().collect()
}

/// Releases a lease that this program took, or deletes its row if `should_delete` is set.
///
/// A row that was created for an aborted edit must be deleted: a shard without a row may count as fully read, and the
/// new row would change that.
async fn release_or_delete(store: &dyn LeaseStore, lease: &Lease, should_delete: bool) -> Result<()> {
    if should_delete {
        store.delete(&lease.key, lease.seen()).await?;
    } else {
        store.release(&as_held(lease)).await?;
    }
    Ok(())
}

/// Converts a lease that this program took into the `Held` value that store writes require.
fn as_held(lease: &Lease) -> Held {
    Held::new(lease.key.clone(), lease.owner.clone().unwrap_or_default(), lease.epoch)
}

/// Takes the lease of one row, so that the CLI can edit the row and its holder is fenced. Succeeds only if the row is
/// unchanged since it was read. With `force`, retries if the row has changed within the same epoch, as it does when its
/// holder renews the lease.
async fn take_lease(store: &dyn LeaseStore, edit: &LeaseEdit, owner: &str, force: bool) -> Result<Lease> {
    let mut seen = edit.seen;
    for _ in 0..MAX_TAKE_ATTEMPTS {
        let take = Take::new(edit.key.clone(), owner).with_ttl(Some(EDIT_LEASE_TTL)).with_seen(seen);
        let mut take = take.with_parents(edit.parents.clone()).with_stream_created(edit.stream_created);
        if edit.is_for_older_stream() {
            // The take assigns the row to the new stream, so drop the old checkpoint and start at the oldest record.
            take = take.with_forget_checkpoint(true).with_since(Some(0));
        }
        match store.take(&take).await? {
            Write::Applied(lease) => return Ok(lease),
            // The holder wrote to the row after it was read. Retry against the row's current version.
            Write::Refused(Some(row)) if force && seen.is_some_and(|seen| seen.epoch == row.epoch) => {
                seen = Some(row.seen());
            }
            Write::Refused(_) => break,
        }
    }
    let shard = &edit.key.shard;
    Err(CliError::Refused(format!(
        "the row of {shard} has changed since it was read, so no checkpoint was changed; look again, and repeat the \
         command"
    ))
    .into())
}

/// Stores the new checkpoints in the taken rows. Attempts every write, and then returns the first error, if any.
async fn write_checkpoints(store: &dyn LeaseStore, taken: &[(&Lease, &LeaseEdit)]) -> Result<()> {
    let writes = taken.iter().filter_map(|(lease, edit)| Some((*lease, edit.checkpoint.as_ref()?)));
    let writes = stream::iter(writes).map(|(lease, checkpoint)| async move {
        let held = as_held(lease);
        match store.renew_with(&held, &Renewal::moving_to(&held, checkpoint.clone())).await {
            Ok(Write::Applied(())) => Ok(()),
            Ok(Write::Refused(_)) => Err(anyhow!("another instance took it")),
            Err(error) => Err(error.into()),
        }
        .map_err(|error| {
            let shard = &lease.key.shard;
            error
                .context(format!("{shard} has its old checkpoint, and others may have the new one: repeat the command"))
        })
    });
    let written: Vec<Result<()>> = writes.buffer_unordered(MAX_CONCURRENT_WRITES).collect().await;
    written.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use kinesis_stream::MemoryLeaseStore;

    use super::*;

    fn key(shard: &str) -> LeaseKey {
        LeaseKey::new("c", "s", shard)
    }

    fn edit(shard: &str, seen: Option<Seen>) -> LeaseEdit {
        let checkpoint = Some(Checkpoint::Since(7));
        let (parents, created) = (vec!["p".into()], Some(1));
        LeaseEdit { key: key(shard), seen, parents, stream_created: created, row_stream_created: created, checkpoint }
    }

    /// A store in which `i` holds the shard `a`.
    async fn held_store() -> (MemoryLeaseStore, Lease, Held) {
        let store = MemoryLeaseStore::new();
        let Write::Applied(lease) = store.take(&Take::new(key("a"), "i")).await.unwrap() else { panic!("it is new") };
        let held = Held::new(key("a"), "i", lease.epoch);
        (store, lease, held)
    }

    // E2, A3
    #[tokio::test]
    async fn an_edit_stores_the_checkpoint_and_fences_the_holder() {
        let (store, lease, held) = held_store().await;
        apply(&store, &[edit("a", Some(lease.seen())), edit("b", None)], false).await.unwrap();
        assert!(matches!(store.renew(&held).await.unwrap(), Write::Refused(_)));
        let mut rows = store.leases("c", "s").await.unwrap();
        rows.sort_by_key(|row| row.key.shard.clone());
        let short: Vec<_> = rows.iter().map(|row| (row.owner.clone(), row.epoch, row.checkpoint.clone())).collect();
        assert_eq!(short, [(None, 2, Some(Checkpoint::Since(7))), (None, 1, Some(Checkpoint::Since(7)))]);
    }

    // E2
    #[tokio::test]
    async fn a_row_that_changed_stops_all_edits_unless_forced() {
        let (store, lease, held) = held_store().await;
        store.renew(&held).await.unwrap();
        let edits = [edit("b", None), edit("a", Some(lease.seen()))];
        let refused = apply(&store, &edits, false).await.unwrap_err();
        assert!(matches!(refused.downcast_ref(), Some(CliError::Refused(_))), "{refused:#}");
        let rows = store.leases("c", "s").await.unwrap();
        let short: Vec<_> =
            rows.iter().map(|row| (row.key.shard.as_str(), row.owner.is_some(), &row.checkpoint)).collect();
        assert_eq!(short, [("a", true, &None)]);
        let edits = [edit("a", Some(lease.seen()))];
        apply(&store, &edits, true).await.unwrap();
        assert!(matches!(store.renew(&held).await.unwrap(), Write::Refused(_)));
    }

    // H7
    #[tokio::test]
    async fn an_edit_that_fails_leaves_no_checkpoint_of_an_older_stream_in_a_row_of_the_new_one() {
        let (store, lease, held) = held_store().await;
        store.checkpoint(&held, &Checkpoint::ShardEnd).await.unwrap();
        let seen = store.leases("c", "s").await.unwrap()[0].seen();
        let edits = [LeaseEdit { stream_created: Some(9_000), ..edit("a", Some(seen)) }, edit("b", Some(lease.seen()))];
        apply(&store, &edits, false).await.unwrap_err();
        let row = store.leases("c", "s").await.unwrap().remove(0);
        assert_eq!((row.checkpoint, row.stream_created), (Some(Checkpoint::Since(0)), Some(9_000)));
    }
}
