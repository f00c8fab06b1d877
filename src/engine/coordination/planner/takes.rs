//! Decides which shards to open in a pass, and at which positions.
//!
//! **Free and expired leases are taken immediately,** by the first instance that sees them, even if that makes the
//! shares uneven. Reading a shard matters more than which instance reads it. Rebalancing follows (`rebalancer.rs`).
//!
//! **A shard without a row is taken only if a listing showed it within the last ten seconds.** After an older sighting,
//! the shard may have been read to its end and its row deleted.
//!
//! **A shard's row is written even if this instance has no capacity to read the shard,** if the position comes from a
//! reset or is relative to this start. The instance that reads the shard later then starts at the same position (R5).

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{
    first_start::FirstStart,
    io::{OpenPurpose, OpenStep, ReaderPlan},
    pass_context::PassContext,
    resets::PendingResets,
    stream::ReadinessMap,
    table::LeaseHolder,
};
use crate::{
    client::kinesis::ListedShard,
    engine::{
        coordination::lineage::ShardReadiness,
        reading::reader::SinkClaimMode,
        state::{progress::ack_mark, shard::ShardView},
    },
    lease::marks,
    position::{
        marks::Marks,
        sink::lineage_snapshot::LineageSnapshot,
        start::{Ancestry, OpeningPosition},
    },
    types::id::ShardId,
};

/// An open step, with the flags that decide whether it runs if `max_leases` leaves too little capacity.
struct OpenCandidate {
    step: OpenStep,
    /// Whether this instance already holds the lease, or the lease was released for it. Such candidates get capacity
    /// first.
    is_preferred: bool,
    /// Whether the shard's row must be written even if there is no capacity to read the shard.
    must_be_stored: bool,
}

/// Collects the shards that a pass could open or request.
#[derive(Default)]
pub(super) struct TakePlan {
    candidates: Vec<OpenCandidate>,
    /// The shards that other instances hold and that this instance would take if they were free. Only these shards may
    /// be requested.
    pub(super) requestable: BTreeSet<ShardId>,
    /// How many shards must be listed again before they can be taken.
    pub(super) stale_sightings: usize,
    /// Whether a shard whose reader gave up waits for the next listing.
    pub(super) has_given_up: bool,
}

impl TakePlan {
    /// Adds a candidate for opening for each ready shard whose lease can be taken, unless a seek or a forced start is
    /// repositioning the shard. Adds the ready shards that other instances hold to `requestable`, from which the
    /// rebalancer picks hand-over requests.
    pub(super) fn add_ready(&mut self, ctx: PassContext<'_>, readiness: &ReadinessMap, resets: &PendingResets) {
        let PassContext { stream, table, local, .. } = ctx;
        let take_delay = table.take_delay(local);
        let lineage = LazyCell::new(|| Arc::new(ctx.lineage_snapshot()));
        for shard in stream.shards.takeable().filter(|shard| !local.view(&shard.id).is_held()) {
            let Some(ShardReadiness::Ready(ancestry)) = readiness.get(&shard.id) else { continue };
            if local.view(&shard.id).reader_gave_up {
                self.has_given_up = true;
            } else if !table.holder(&shard.id).is_takeable() {
                self.requestable.insert(shard.id.clone());
            } else if !resets.contains(&shard.id)
                && !defers_to_peers(ctx, &shard.id, take_delay)
                && self.check_fresh(ctx, shard)
            {
                self.candidates.push(ready_candidate(ctx, shard, *ancestry, &lineage));
            }
        }
    }

    /// Adds a candidate for opening for each lease row that a reset (a seek or a forced start) writes now. `due` holds
    /// each shard with its new position and the deadline for storing it.
    ///
    /// A candidate gets a reader only if the shard is ready and this instance may read it. Otherwise only the row is
    /// written.
    pub(super) fn add_resets(
        &mut self,
        ctx: PassContext<'_>,
        readiness: &ReadinessMap,
        due: Vec<(ShardId, OpeningPosition, Instant)>,
    ) {
        let PassContext { stream, table, local, .. } = ctx;
        let take_delay = table.take_delay(local);
        for (id, position, deadline) in due {
            let Some(shard) = stream.shards.get(&id).filter(|shard| self.check_fresh(ctx, shard)) else { continue };
            let view = local.view(&id);
            let may_read = if view.is_held() {
                view.can_reposition()
            } else {
                !view.reader_gave_up && !defers_to_peers(ctx, &id, take_delay)
            };
            let is_ready =
                matches!(readiness.get(&id), Some(ShardReadiness::Ready(_))) && !position.checkpoint.is_end();
            let reader = ReaderPlan {
                sink: SinkClaimMode::FenceOnly,
                quiet_until: None,
                stopped_at: None,
                startup_deadline: None,
                is_first_start_unknown: false,
            };
            let step = OpenStep {
                shard: shard.clone(),
                take: (!view.is_held()).then(|| ctx.build_take(shard, Some(&position.checkpoint))),
                position,
                last_reposition: None,
                acks: None,
                was_abandoned: false,
                purpose: OpenPurpose::Reposition(deadline),
                reader: (may_read && is_ready).then_some(reader),
            };
            self.candidates.push(OpenCandidate {
                step,
                is_preferred: table.holder(&id) == LeaseHolder::Mine,
                must_be_stored: true,
            });
        }
    }

    /// Returns whether no shard is waiting to be opened, either in this pass or after the next listing.
    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty() && self.stale_sightings == 0 && !self.has_given_up
    }

    /// Returns whether `shard` has a row or was listed recently, and so is safe to take. Any other shard may have been
    /// read to its end and had its row deleted. It is counted in `stale_sightings`, which makes the planner list the
    /// shards again.
    fn check_fresh(&mut self, PassContext { stream, table, .. }: PassContext<'_>, shard: &ListedShard) -> bool {
        let is_fresh = table.row(&shard.id).is_some() || stream.shards.was_seen_recently(&shard.id, table.read_at);
        self.stale_sightings += usize::from(!is_fresh);
        is_fresh
    }

    /// Turns the candidates into the steps that take and open shards, with only as many new readers as `max_leases`
    /// allows. A candidate beyond that limit is dropped, or only writes its row if its position must be stored. Returns
    /// the steps, and the number of shards that stay unowned for lack of capacity.
    pub(super) fn drain_steps(&mut self, ctx: PassContext<'_>) -> (Vec<OpenStep>, usize) {
        let mut capacity = ctx.settings.max_leases.saturating_sub(ctx.local.count(ShardView::counts_toward_max_leases));
        let needs_capacity = |step: &OpenStep| step.take.is_some() && step.reader.is_some();
        let wanted = self.candidates.iter().filter(|candidate| needs_capacity(&candidate.step)).count();
        if wanted > capacity {
            self.candidates.sort_by_key(|candidate| !candidate.is_preferred);
        }
        // A shard that must be listed again before it can be taken also needs capacity.
        let unowned = (wanted + self.stale_sightings).saturating_sub(capacity);
        let mut steps = Vec::new();
        for OpenCandidate { step, must_be_stored, .. } in self.candidates.drain(..) {
            if !needs_capacity(&step) || capacity > 0 {
                capacity -= usize::from(needs_capacity(&step));
                steps.push(step);
            } else if must_be_stored {
                steps.push(OpenStep { reader: None, ..step });
            }
        }
        (steps, unowned)
    }
}

/// Builds the candidate that takes a ready shard, and opens it at its checkpoint. Without a checkpoint, the initial
/// position and `ancestry` determine where the shard opens (R5).
///
/// `lineage` is evaluated only if the sink decides where the shard resumes.
fn ready_candidate(
    ctx: PassContext<'_>,
    shard: &ListedShard,
    ancestry: Ancestry,
    lineage: &LazyCell<Arc<LineageSnapshot>, impl FnOnce() -> Arc<LineageSnapshot>>,
) -> OpenCandidate {
    let PassContext { stream, table, settings, .. } = ctx;
    let (id, checkpoint) = (&shard.id, stream.checkpoint(table, &shard.id));
    let sink_decides = settings.resumes_from_sink();
    let Marks { quiet_until, stopped_at, reposition: last_reposition, .. } =
        checkpoint.and(table.row(id)).map(marks).unwrap_or_default();
    let position = checkpoint.map_or_else(|| stream.first_position(id, ancestry), |row| row.clone().into());
    let reader = ReaderPlan {
        sink: if sink_decides {
            SinkClaimMode::ResolveStart(Arc::clone(lineage), ancestry)
        } else {
            SinkClaimMode::FenceOnly
        },
        quiet_until: quiet_until.filter(|_| !sink_decides),
        stopped_at,
        startup_deadline: None,
        is_first_start_unknown: ancestry != Ancestry::ContinuesEarlierReading
            && stream.first_start == Some(FirstStart::Unknown),
    };
    let purpose = match checkpoint {
        Some(_) => OpenPurpose::Resume,
        None if sink_decides && !settings.sink_takes_position_updates() && stream.start.is_relative(ancestry) => {
            OpenPurpose::TentativeInitial
        }
        None => OpenPurpose::Initial,
    };
    let step = OpenStep {
        shard: shard.clone(),
        take: Some(ctx.build_take(shard, (purpose == OpenPurpose::Initial).then_some(&position.checkpoint))),
        position,
        last_reposition,
        acks: checkpoint.and(table.row(id)).and_then(ack_mark::from_last_owner),
        was_abandoned: checkpoint.and(table.row(id)).is_some_and(|row| row.owner.is_some()),
        purpose,
        reader: Some(reader),
    };
    let must_be_stored = checkpoint.is_none() && stream.start.must_be_stored(ancestry);
    OpenCandidate { step, is_preferred: table.holder(id) == LeaseHolder::Mine, must_be_stored }
}

/// Returns whether this instance leaves a free lease to its peers because its own reads have failed (R10). It does so
/// until the row has been unchanged for `take_delay`, unless the row has this instance's owner id.
fn defers_to_peers(PassContext { table, .. }: PassContext<'_>, shard: &ShardId, take_delay: Option<Duration>) -> bool {
    let is_mine = || table.row(shard).is_some_and(|row| table.has_my_owner_id(row));
    take_delay.is_some_and(|take_delay| !is_mine() && !table.is_unchanged_for(shard, take_delay))
}
