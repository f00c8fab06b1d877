//! Which shards to open now, and where.
//!
//! **Free and expired leases are taken at once,** by the first instance that sees them, even if that makes the shares
//! uneven. Reading a shard matters more than which instance reads it. Rebalancing follows (`sharing.rs`).
//!
//! **A shard without a row is taken only if a listing showed it within the last ten seconds.** An older sighting may be
//! of a shard that was read to its end since and whose row was deleted.
//!
//! **A shard for which this instance has no room still gets its row,** if its place is that of a reset or counts from
//! this start. The instance that reads it later then begins there, too (R5).

use std::{cell::LazyCell, collections::BTreeSet, sync::Arc};

use tokio::time::{Duration, Instant};

use super::{
    first_start::FirstStart,
    io::{Purpose, ReaderPlan, Step},
    resets::Resets,
    scene::Scene,
    stream::Verdicts,
    table::Holder,
};
use crate::{
    coordination::lineage::ShardVerdict,
    kinesis::ListedShard,
    lease::marks,
    position::{
        marks::Marks,
        sink::lineage_snapshot::LineageSnapshot,
        start::{Ancestry, OpeningPosition},
    },
    reading::reader::SinkClaimMode,
    state::{progress::ack_mark, shard::ShardView},
    types::id::ShardId,
};

/// A step, and how it competes for the room under `max_leases`.
struct Candidate {
    step: Step,
    /// The lease is this instance's own already, or was released for it.
    is_preferred: bool,
    /// The shard's row is written even if there is no room to read the shard.
    must_be_stored: bool,
}

/// The result of looking for shards to open.
#[derive(Default)]
pub(super) struct Takes {
    candidates: Vec<Candidate>,
    /// Shards that other instances hold and that this one would take if they were free. It requests no others.
    pub(super) would_take: BTreeSet<ShardId>,
    /// How many shards must be listed again before they can be taken.
    pub(super) stale_sightings: usize,
    /// Whether a shard whose reader gave up waits for the next listing.
    pub(super) has_given_up: bool,
}

impl Takes {
    /// Adds the shards that are ready and free, and that no reset has a claim on.
    pub(super) fn add_ready(&mut self, scene: Scene<'_>, verdicts: &Verdicts, resets: &Resets) {
        let Scene { stream, table, local, .. } = scene;
        let pause = table.holds_back(local);
        let family = LazyCell::new(|| Arc::new(scene.family()));
        for shard in stream.shards.takeable().filter(|shard| !local.of(&shard.id).is_held()) {
            let Some(ShardVerdict::Ready(ancestry)) = verdicts.get(&shard.id) else { continue };
            if local.of(&shard.id).reader_gave_up() {
                self.has_given_up = true;
            } else if !table.holder(&shard.id).is_free() {
                self.would_take.insert(shard.id.clone());
            } else if !resets.has(&shard.id)
                && !leaves_to_others(scene, &shard.id, pause)
                && self.is_fresh(scene, shard)
            {
                self.candidates.push(ready(scene, shard, *ancestry, &family));
            }
        }
    }

    /// Adds the shards whose rows a reset writes now, each with its place and the time by which it must be stored.
    pub(super) fn add_resets(
        &mut self,
        scene: Scene<'_>,
        verdicts: &Verdicts,
        due: Vec<(ShardId, OpeningPosition, Instant)>,
    ) {
        let Scene { stream, table, local, .. } = scene;
        let pause = table.holds_back(local);
        for (id, place, until) in due {
            let Some(shard) = stream.shards.get(&id).filter(|shard| self.is_fresh(scene, shard)) else { continue };
            let view = local.of(&id);
            let may_read = if view.is_held() {
                view.can_reposition()
            } else {
                !view.reader_gave_up() && !leaves_to_others(scene, &id, pause)
            };
            let is_ready = matches!(verdicts.get(&id), Some(ShardVerdict::Ready(_))) && !place.checkpoint.is_end();
            let reader = ReaderPlan {
                sink: SinkClaimMode::FenceOnly,
                quiet_until: None,
                stopped_at: None,
                awaited_until: None,
                is_first_start_unknown: false,
            };
            let step = Step {
                shard: shard.clone(),
                take: (!view.is_held()).then(|| scene.take(shard, Some(&place.checkpoint))),
                place,
                moved: None,
                acks: None,
                purpose: Purpose::Reset(until),
                reader: (may_read && is_ready).then_some(reader),
            };
            self.candidates.push(Candidate {
                step,
                is_preferred: table.holder(&id) == Holder::Mine,
                must_be_stored: true,
            });
        }
    }

    /// Whether no shard waits to be opened.
    pub(super) fn is_empty(&self) -> bool {
        self.candidates.is_empty() && self.stale_sightings == 0 && !self.has_given_up
    }

    /// Whether the shard has a row or was listed lately. Counts it if not.
    fn is_fresh(&mut self, Scene { stream, table, .. }: Scene<'_>, shard: &ListedShard) -> bool {
        let is_fresh = table.row(&shard.id).is_some() || stream.shards.was_seen_lately(&shard.id, table.read_at);
        self.stale_sightings += usize::from(!is_fresh);
        is_fresh
    }

    /// The steps within `max_leases`, and how many shards stay without an owner for lack of room.
    pub(super) fn steps(&mut self, scene: Scene<'_>) -> (Vec<Step>, usize) {
        let mut room = scene.settings.max_leases.saturating_sub(scene.local.count(ShardView::counts_toward_max_leases));
        let needs_room = |step: &Step| step.take.is_some() && step.reader.is_some();
        let wanted = self.candidates.iter().filter(|candidate| needs_room(&candidate.step)).count();
        if wanted > room {
            self.candidates.sort_by_key(|candidate| !candidate.is_preferred);
        }
        // A shard that must be listed again before it can be taken needs room, too.
        let unowned = (wanted + self.stale_sightings).saturating_sub(room);
        let mut steps = Vec::new();
        for Candidate { step, must_be_stored, .. } in self.candidates.drain(..) {
            if !needs_room(&step) || room > 0 {
                room -= usize::from(needs_room(&step));
                steps.push(step);
            } else if must_be_stored {
                steps.push(Step { reader: None, ..step });
            }
        }
        (steps, unowned)
    }
}

/// The take of a shard that is ready.
fn ready(
    scene: Scene<'_>,
    shard: &ListedShard,
    ancestry: Ancestry,
    family: &LazyCell<Arc<LineageSnapshot>, impl FnOnce() -> Arc<LineageSnapshot>>,
) -> Candidate {
    let Scene { stream, table, settings, .. } = scene;
    let (id, checkpoint) = (&shard.id, stream.checkpoint(table, &shard.id));
    let asks_sink = settings.resumes_from_sink();
    let Marks { quiet_until, stopped_at, reposition: moved, .. } =
        checkpoint.and(table.row(id)).map(marks).unwrap_or_default();
    let place = checkpoint.map_or_else(|| stream.start.first_position(id, ancestry), |row| row.clone().into());
    let reader = ReaderPlan {
        sink: if asks_sink {
            SinkClaimMode::ResolveStart(Arc::clone(family), ancestry)
        } else {
            SinkClaimMode::FenceOnly
        },
        quiet_until: quiet_until.filter(|_| !asks_sink),
        stopped_at,
        awaited_until: None,
        is_first_start_unknown: ancestry != Ancestry::KnownLineage && stream.first_start == Some(FirstStart::Unknown),
    };
    let purpose = match checkpoint {
        Some(_) => Purpose::Resume,
        None if asks_sink && !settings.sink_takes_position_updates() && stream.start.is_relative(id, ancestry) => {
            Purpose::BeginTentatively
        }
        None => Purpose::Begin,
    };
    let step = Step {
        shard: shard.clone(),
        take: Some(scene.take(shard, (purpose == Purpose::Begin).then_some(&place.checkpoint))),
        place,
        moved,
        acks: checkpoint.and(table.row(id)).and_then(ack_mark::from_last_owner),
        purpose,
        reader: Some(reader),
    };
    let must_be_stored = checkpoint.is_none() && stream.start.must_be_stored(id, ancestry);
    Candidate { step, is_preferred: table.holder(id) == Holder::Mine, must_be_stored }
}

/// Whether this instance, which could not read, leaves a free lease to those that can (R10).
fn leaves_to_others(Scene { table, .. }: Scene<'_>, shard: &ShardId, pause: Option<Duration>) -> bool {
    let is_mine = || table.row(shard).is_some_and(|row| table.is_in_my_name(row));
    pause.is_some_and(|pause| !is_mine() && !table.is_unchanged_for(shard, pause))
}
