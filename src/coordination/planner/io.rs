//! What goes into the planner, and what comes out.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::time::{Duration, Instant};

use crate::{
    coordination::shard_list::LookupResult,
    error::{
        KinesisError,
        service::{ServiceFailure, StoreError},
        work::{Recovery, SubscriptionWork},
    },
    kinesis::ListedShard,
    lease::{Consistency, Lease, Leases, QuietMark, Take},
    position::{
        marks::RepositionMark,
        start::{OpeningPosition, ResolvedStart},
    },
    reading::reader::SinkClaimMode,
    state::{service::siblings::LeaseShares, shard::ShardView},
    types::id::ShardId,
};

/// Something that happened.
#[derive(Debug)]
pub(crate) enum PlannerInput {
    /// The time of [`poll_timeout`](super::Planner::poll_timeout) has come.
    Timeout,
    /// Another task asks for a pass over the rows.
    PassRequested,
    /// A shard ended, or the service denied one.
    ListingRequested { shard_ended: bool },
    /// The user asks for a seek. [`Action::CompleteSeek`] answers it.
    Seek(ResolvedStart),
    /// The result of [`Action::ListShards`].
    Listed(ListingResult),
    /// The result of [`Action::ReadRows`].
    RowsRead(Result<Leases, StoreError>),
    /// The results of [`Action::LookUp`]. A shard is missing if its call has failed and is worth repeating.
    LookedUp(Vec<(ShardId, LookupResult)>),
    /// The results of [`Action::Open`]. A step is missing if the subscription closes.
    Opened(Vec<(OpenStep, OpenOutcome)>),
    /// All actions up to [`Action::EndPass`] are done.
    PassEnded,
}

/// The result of a listing.
#[derive(Debug)]
pub(crate) struct ListingResult {
    pub(crate) started_at: Instant,
    /// When the stream was created. None if nothing requested the check, or if the service did not say.
    pub(crate) created: Option<i64>,
    /// Each shard, and when its page came. None if the listing failed.
    pub(crate) shards: Option<Vec<(ListedShard, Instant)>>,
}

/// What this instance knows of itself at the time of an input.
#[derive(Debug, Default)]
pub(crate) struct LocalState {
    pub(crate) shards: BTreeMap<ShardId, ShardView>,
    /// The shards that the last pages of their parents named since the input before.
    pub(crate) children: Vec<ListedShard>,
    /// The shards whose end the sink was found to lack since the input before, each with the epoch of its row.
    pub(crate) unfinished_in_sink: Vec<(ShardId, u64)>,
    /// The shards that a listing under way has shown since the input before.
    pub(crate) sightings: Vec<(ShardId, Instant)>,
    /// If this instance could not read: how long a lease must have stood free before it takes it (R10).
    pub(crate) take_delay: Option<Duration>,
    pub(crate) is_read_probe_due: bool,
    /// The shares of the other streams of this consumer that this instance reads, together (E7).
    pub(crate) other_streams: LeaseShares,
    /// The time from which their routine passes count their interval.
    pub(crate) schedule_origin: Option<Instant>,
    /// The work that fails at present.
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

/// Something for the coordinator to do. It does them in order.
#[derive(Debug)]
pub(crate) enum PlannerAction {
    ListShards,
    ReadRows(Consistency),
    /// Ask Kinesis whether it has these shards, which the last listing lacks.
    LookUp(Vec<ShardId>),
    /// Keep the time of the consumer's first start in the held rows, or stop keeping it (R5).
    KeepFirstStart(Option<i64>),
    /// Take or move these shards, concurrently.
    Open(Vec<OpenStep>),
    /// Ask the holders of these rows for their shards.
    RequestLeases(Vec<Lease>),
    DeleteRows(Vec<Lease>),
    /// Store the end of these shards, which are gone.
    StoreShardEnds(Vec<Lease>),
    /// Read this shard once, which shows whether this instance can read again.
    ProbeRead(ShardId),
    /// List at once, and ask when the stream was created.
    CheckStream,
    /// Forget all about every shard: the stream was recreated.
    ResetAllShards,
    /// A listing has ended, and these shards are closed. Shards whose readers gave up may be taken again.
    ApplyListing(Vec<ShardId>),
    /// The given shards are ready to be read. Each comes with its row, if it has one.
    UpdateReadyShards(Vec<(ListedShard, Option<Lease>)>),
    /// The given shards are read to their end, and a child of each is ready or done.
    MarkFinishedParents(BTreeSet<ShardId>),
    /// Stop reading a shard that left the stream.
    Leave(ShardId),
    /// Hand the shard of this row over to the instance that asks for it.
    HandOver(Lease, Arc<str>),
    Forget(ShardId),
    Report(Option<ShardId>, KinesisError),
    /// Report a loss that a subscription which is not tolerant yields only at this time.
    ReportDeferred(Instant, KinesisError),
    /// The error about a shard that its lease row holds back, if there is one.
    SetHeldBackError(Option<KinesisError>),
    Fail(KinesisError),
    UpdateGauges(FleetGauges),
    /// No call of this work is made, so no success would end an old failure.
    ClearFailure(SubscriptionWork),
    /// Whether a bounded read has read everything.
    SetAllRead(bool),
    CompleteSeek(Result<(), KinesisError>),
    EndPass,
    ApplyStartDecision(StartDecision),
}

/// See [`UpdateGauges`](crate::state::context::gauges::UpdateGauges).
#[derive(Clone, Copy, Debug)]
pub(crate) struct FleetGauges {
    pub(crate) awaited: usize,
    pub(crate) unowned: usize,
    pub(crate) has_live_peers: bool,
}

/// What `subscribe` does after a pass of the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartDecision {
    Started,
    Retry,
    Failed,
}

/// Opening one shard at one place.
#[derive(Debug)]
pub(crate) struct OpenStep {
    pub(crate) shard: ListedShard,
    /// None if this instance holds the lease already.
    pub(crate) take: Option<Take>,
    pub(crate) position: OpeningPosition,
    /// The move that the row records.
    pub(crate) last_move: Option<RepositionMark>,
    /// The settled records after the checkpoint, as the last owner has listed them (A17).
    pub(crate) acks: Option<QuietMark>,
    pub(crate) purpose: OpenPurpose,
    /// None if only the row is written, and the lease is released again.
    pub(crate) reader: Option<ReaderPlan>,
}

/// Why a shard is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OpenPurpose {
    /// To continue at the checkpoint of the shard's row.
    Resume,
    /// The shard's row has no checkpoint.
    Initial,
    /// The shard's row has no checkpoint, and gets one that counts from this start. A sink of the user's may know the
    /// shard from an earlier one, so the take stores no checkpoint, and the first write a tentative one.
    TentativeInitial,
    /// A seek or a forced start. The step is done once the row holds the place, and has failed at this time.
    Reset(Instant),
}

/// How a reader begins.
#[derive(Clone, Debug)]
pub(crate) struct ReaderPlan {
    /// What the answer of the sink decides, if there is a sink.
    pub(crate) sink: SinkClaimMode,
    /// No record behind the place arrived before this time (R14).
    pub(crate) quiet_until: Option<i64>,
    /// When a bounded read has stopped at the checkpoint (H7).
    pub(crate) stopped_at: Option<i64>,
    /// `subscribe` has not returned, and waits for the first iterator until this time (L5).
    pub(crate) startup_deadline: Option<Instant>,
    /// Without a checkpoint, the shard opens at its oldest record instead of at the consumer's first start (R5).
    pub(crate) is_first_start_unknown: bool,
}

/// What became of a step.
#[derive(Debug)]
pub(crate) enum OpenOutcome {
    Done,
    /// Another instance wrote to the row first. `is_taken`: it has taken the lease.
    Refused {
        is_taken: bool,
    },
    /// The take failed or was abandoned, so the store may have applied it.
    Unconfirmed(StoreError),
    /// The lease ended before the row held the place.
    Interrupted,
    /// The row does not hold the place in time.
    CheckpointNotStored(StoreError),
    /// The shard has no iterator at the place, and stays where it was.
    IteratorFailed(ServiceFailure),
}
