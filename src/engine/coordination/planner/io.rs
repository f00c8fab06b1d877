//! The planner's inputs and actions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::time::{Duration, Instant};

use crate::{
    client::kinesis::ListedShard,
    engine::{
        coordination::shard_list::LookupResult,
        reading::reader::SinkClaimMode,
        state::{job::RangeProgress, service::siblings::LeaseShares, shard::ShardView},
    },
    error::{
        KinesisError,
        service::{ServiceFailure, StoreError},
        work::{Recovery, SubscriptionWork},
    },
    lease::{Consistency, Lease, Leases, QuietMark, StreamOrigin, Take},
    position::{
        Checkpoint,
        marks::RepositionMark,
        start::{OpeningPosition, ResolvedStart},
        stop::StopPoint,
    },
    types::id::ShardId,
};

#[derive(Debug)]
pub(crate) struct PlannerStart {
    /// When the stream was created, in Unix milliseconds.
    pub(crate) created: Option<i64>,
    pub(crate) origin: Option<StreamOrigin>,
    pub(crate) initial: ResolvedStart,
    pub(crate) forced: Option<ResolvedStart>,
    /// The stop of a bounded read, and the service's time at its start, in Unix milliseconds.
    pub(crate) stop: Option<(StopPoint, i64)>,
}

/// An event that the coordinator passes to the planner.
#[derive(Debug)]
pub(crate) enum PlannerInput {
    /// The time returned by [`poll_timeout`](super::Planner::poll_timeout) has been reached.
    Timeout,
    /// Another task requested a pass over the lease rows.
    PassRequested,
    /// A listing was requested, for example because Kinesis reported a shard as not found.
    ListingRequested,
    /// This instance has stored the end of a shard.
    ShardEnded,
    /// The user requested a seek. The planner replies with [`PlannerAction::CompleteSeek`].
    Seek(ResolvedStart),
    /// The result of [`PlannerAction::ListShards`].
    Listed(ListingResult),
    /// The result of [`PlannerAction::ReadRows`].
    RowsRead(Result<Leases, StoreError>),
    /// The results of [`PlannerAction::LookUp`]. A shard is omitted if its call failed and is worth retrying.
    LookedUp(Vec<(ShardId, LookupResult)>),
    /// The results of [`PlannerAction::Open`]. A step is omitted if the subscription closed before the step started.
    Opened(Vec<(OpenStep, OpenOutcome)>),
    /// All actions up to [`PlannerAction::EndPass`] have been performed.
    PassEnded,
}

#[derive(Debug)]
pub(crate) struct ListingResult {
    pub(crate) started_at: Instant,
    /// When the stream was created. `None` if no stream check was requested, or if the service did not return the time.
    pub(crate) created: Option<i64>,
    /// Each shard, with the time when its page arrived. `None` if the listing failed.
    pub(crate) shards: Option<Vec<(ListedShard, Instant)>>,
}

/// A snapshot of this instance's local state, taken for each planner input.
#[derive(Debug, Default)]
pub(crate) struct LocalState {
    pub(crate) shards: BTreeMap<ShardId, ShardView>,
    /// The child shards named by their parents' last pages since the previous input.
    pub(crate) children: Vec<ListedShard>,
    /// The shards whose end was found to be missing from the sink since the previous input, each with its row's epoch.
    pub(crate) unfinished_in_sink: Vec<(ShardId, u64)>,
    /// The shards seen by the listing in flight since the previous input, each with the time when its page arrived.
    pub(crate) sightings: Vec<(ShardId, Instant)>,
    /// How long a lease must have been free before this instance takes it. Set only while this instance is unable to
    /// read (R10).
    pub(crate) take_delay: Option<Duration>,
    pub(crate) is_read_probe_due: bool,
    /// Each instance's share, summed over the consumer's other streams that this instance reads (E7).
    pub(crate) other_streams: LeaseShares,
    /// The common origin from which the subscriptions to all these streams schedule their routine passes, so that they
    /// can share table reads. `None` if there is only one stream.
    pub(crate) schedule_origin: Option<Instant>,
    /// A time that the service's clock has reached, in Unix milliseconds.
    pub(crate) service_time: Option<i64>,
    /// The kinds of work that are currently failing, each with how it can recover.
    pub(crate) failures: Vec<(SubscriptionWork, Recovery)>,
}

impl LocalState {
    pub(super) fn view(&self, shard: &ShardId) -> ShardView {
        self.shards.get(shard).copied().unwrap_or_default()
    }

    pub(super) fn count(&self, predicate: impl Fn(&ShardView) -> bool) -> usize {
        self.shards.values().filter(|view| predicate(view)).count()
    }
}

/// An action for the coordinator to perform. The coordinator performs actions in order.
#[derive(Debug)]
pub(crate) enum PlannerAction {
    ListShards,
    ReadRows(Consistency),
    /// Check whether these shards, which are missing from the last listing, exist in Kinesis.
    LookUp(Vec<ShardId>),
    /// Keep the time of the consumer's first start in the held rows, or stop keeping it if `None` (R5).
    KeepFirstStart(Option<i64>),
    /// Take or reposition these shards, concurrently.
    Open(Vec<OpenStep>),
    /// Request a hand-over from the owner of each of these rows.
    RequestLeases(Vec<Lease>),
    DeleteRows(Vec<Lease>),
    /// Store `SHARD_END` in these rows, whose shards are gone from the stream.
    StoreShardEnds(Vec<Lease>),
    /// Read this shard once, to test whether this instance can read again.
    ProbeRead(ShardId),
    /// List the shards immediately, and fetch the stream's creation time.
    CheckStream,
    /// Discard the state of every shard, because the stream was recreated.
    ResetAllShards,
    /// A listing has ended: mark these shards as closed, and allow shards whose readers gave up to be taken again.
    ApplyListing(Vec<ShardId>),
    /// Record that these shards are ready to be read. Each shard comes with its lease row, if it has one.
    UpdateReadyShards(Vec<(ListedShard, Option<Lease>)>),
    /// Record that these shards have been read to their end, and that each has a child that is ready or done.
    MarkFinishedParents(BTreeSet<ShardId>),
    /// Stop reading a shard that was removed from the stream.
    Leave(ShardId),
    /// Hand this row's shard over to the named instance, which requested it.
    HandOver(Lease, Arc<str>),
    /// Drop the local state of a shard that was removed from the stream.
    Forget(ShardId),
    Report(Option<ShardId>, KinesisError),
    /// Set or clear the error about a shard that cannot be read because of its lease row.
    SetHeldBackError(Option<KinesisError>),
    /// End the subscription with this error.
    Fail(KinesisError),
    /// Store these values in the subscription's [`Gauges`](crate::engine::state::context::gauges::Gauges).
    UpdateGauges {
        awaited: usize,
        unowned: usize,
        has_live_peers: bool,
    },
    /// Clear any recorded failure of this kind of work. No such calls are being made, so no success would ever clear
    /// it.
    ClearFailure(SubscriptionWork),
    /// Set whether a bounded read has read all records of this instance's shards.
    SetAllRead(bool),
    SetRangeProgress(RangeProgress),
    CompleteSeek(Result<(), KinesisError>),
    /// Reply with `PlannerInput::PassEnded`, because all earlier actions of the pass have been performed.
    EndPass,
    ApplyStartDecision(StartDecision),
}

/// Whether `subscribe` returns, waits for another pass or fails, as decided after each startup pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartDecision {
    /// `subscribe` returns successfully.
    Started,
    /// `subscribe` keeps waiting, and another pass follows soon.
    Retry,
    /// `subscribe` fails with the lease store's error.
    Failed,
}

/// The plan for opening one shard at one position.
#[derive(Debug)]
pub(crate) struct OpenStep {
    pub(crate) shard: ListedShard,
    /// The write that takes the lease. `None` if this instance already holds the lease.
    pub(crate) take: Option<Take>,
    pub(crate) position: OpeningPosition,
    /// The last reposition recorded in the lease row.
    pub(crate) last_reposition: Option<RepositionMark>,
    /// The records after the checkpoint that the previous owner listed as settled (A17).
    pub(crate) acks: Option<QuietMark>,
    /// Whether the previous owner has not released the lease, as after a crash (A18).
    pub(crate) was_abandoned: bool,
    pub(crate) purpose: OpenPurpose,
    /// How to start the reader. `None` if the step only writes the row and then releases the lease.
    pub(crate) reader: Option<ReaderPlan>,
}

impl OpenStep {
    pub(super) fn log_overwrite(&self, old: Option<&Checkpoint>) {
        if let (OpenPurpose::Reposition(_), Some(old)) = (self.purpose, old) {
            let (shard, new) = (&self.shard.id, &self.position.checkpoint);
            tracing::info!(%shard, %old, %new, "overwriting the checkpoint for a seek or a forced start");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenPurpose {
    /// The shard continues at the checkpoint in its row.
    Resume,
    /// The shard has no checkpoint, so the initial position and the shard's ancestry determine where it opens (R5).
    Initial,
    /// The shard's row has no checkpoint, and the initial position is relative to this start. A custom sink may hold a
    /// position for the shard from an earlier start, so the take stores no checkpoint, and the first write stores a
    /// tentative checkpoint.
    TentativeInitial,
    /// A seek or a forced start. The step succeeds once the row stores the position, and fails at the given deadline.
    Reposition(Instant),
}

#[derive(Clone, Debug)]
pub(crate) struct ReaderPlan {
    /// Whether the sink's position determines where the reader starts, if there is a sink.
    pub(crate) sink: SinkClaimMode,
    /// No record after the start position arrived before this time (R14).
    pub(crate) quiet_until: Option<i64>,
    /// The time at which a bounded read stopped at the checkpoint (H7).
    pub(crate) stopped_at: Option<i64>,
    /// Set while `subscribe` has not returned: the deadline until which it waits for the first iterator (L5).
    pub(crate) startup_deadline: Option<Instant>,
    /// Whether the time of the consumer's first start is unknown, so that a shard without a checkpoint opens at its
    /// oldest record instead (R5).
    pub(crate) is_first_start_unknown: bool,
}

#[derive(Debug)]
pub(crate) enum OpenOutcome {
    Done,
    /// The take was refused, because another instance wrote to the row first. `is_taken` is whether that instance took
    /// the lease.
    Refused {
        is_taken: bool,
    },
    /// The take failed or timed out, so the store may or may not have applied it.
    Unconfirmed(StoreError),
    /// The lease ended, or the subscription closed, before the step was complete.
    Interrupted,
    /// The position was not stored in the row before the deadline.
    CheckpointNotStored(StoreError),
    /// No iterator could be fetched for the new position, so the shard keeps its old position.
    IteratorFailed(ServiceFailure),
}
