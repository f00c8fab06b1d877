//! Decides whether the sink has all records of a shard's ancestors (Z1).
//!
//! The coordinator evaluates the lineage from the lease rows, which may be newer than the sink, or may have been lost.
//! So before a shard that the sink has not started is read, its ancestors are checked against the sink. An ancestor is
//! finished if it [would open](ProgressSources::decide_start) at its end, or if the sink has started any of its
//! descendants.
//!
//! **These functions do no I/O.** A function that needs the sink's state for another shard returns [`NeedsSinkRead`].
//! The caller adds that state to the [`SinkResponses`], and calls the function again.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::LazyLock,
};

use super::start_point::{InitialKind, ProgressSources, ShardStartContext, StartReason};
use crate::{
    position::{
        Checkpoint,
        marks::Marks,
        resume::SinkClaim,
        start::{Ancestry, ResolvedStart},
    },
    types::{id::ShardId, sink_position::PositionOrder},
};

/// A shard's state according to the listing and its lease row.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardSnapshot {
    /// Whether the shard is in the stream's listing, so that it can be read.
    pub(crate) is_listed: bool,
    pub(crate) parents: Vec<ShardId>,
    /// The checkpoint, unless it is [tentative](Marks::is_tentative).
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) tentative_checkpoint: Option<Checkpoint>,
    /// The epoch of the lease row, or 0.
    pub(crate) epoch: u64,
    pub(crate) marks: Marks,
}

static UNKNOWN_SHARD: LazyLock<ShardSnapshot> = LazyLock::new(ShardSnapshot::default);

/// The shards of a stream as seen by one pass over the lease rows, before that pass took any lease.
#[derive(Debug)]
pub(crate) struct LineageSnapshot {
    pub(crate) shards: BTreeMap<ShardId, ShardSnapshot>,
    pub(crate) start: ResolvedStart,
    /// When the stream was created, in Unix milliseconds.
    pub(crate) stream_created: Option<i64>,
    pub(crate) adopts_checkpoints: bool,
    /// Whether the sink is built in, and so also stores where each shard started and whether it has ended.
    pub(crate) is_built_in_sink: bool,
}

/// The sink's state for the shards that have been queried so far.
#[derive(Debug, Default)]
pub(crate) struct SinkResponses {
    pub(crate) shards: BTreeMap<ShardId, SinkClaim>,
    /// Whether the sink stores no epochs, and has a position for a shard that has no checkpoint, or only a tentative
    /// checkpoint. Any shard may then have been claimed before.
    pub(crate) has_outlived_leases: bool,
    /// See [`ShardStartContext::earlier_start`].
    pub(crate) earlier_start: Option<i64>,
}

/// The shard whose sink state must be read before a decision is possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NeedsSinkRead(pub(crate) ShardId);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AncestorReport {
    /// See [`ShardStartContext::lineage_start`].
    pub(crate) lineage_start: Option<i64>,
    /// The ancestors that must be opened first, each with the epoch of its lease row.
    pub(crate) unfinished: Vec<(ShardId, u64)>,
    /// The ancestors that the sink has not finished, and that the stream no longer has.
    pub(crate) lost: Vec<ShardId>,
}

/// How one ancestor, or all parents together, affect a child shard.
#[derive(Clone, Copy, Default)]
struct AncestorStatus {
    lineage_start: Option<i64>,
    blocks_child: bool,
}

impl LineageSnapshot {
    pub(crate) fn shard(&self, shard: &ShardId) -> &ShardSnapshot {
        self.shards.get(shard).unwrap_or(&UNKNOWN_SHARD)
    }

    /// Returns the shards that have no checkpoint, or only a tentative checkpoint.
    pub(crate) fn shards_without_checkpoint(&self) -> impl Iterator<Item = &ShardId> {
        self.shards.iter().filter(|(_, snapshot)| snapshot.checkpoint.is_none()).map(|(shard, _)| shard)
    }

    /// Collects, from the settings and the lease rows, the inputs that decide where `shard` opens if the sink has no
    /// position for it. `lineage_start` and `earlier_start` depend on the sink, so they are left as `None`.
    pub(crate) fn start_context(&self, shard: &ShardId, ancestry: Ancestry) -> ShardStartContext {
        let initial_kind = match [ancestry, Ancestry::NoParentRead].map(|ancestry| self.start.is_relative(ancestry)) {
            [true, _] => InitialKind::Relative,
            [false, true] => InitialKind::ChildAtLatest,
            [false, false] => InitialKind::Fixed,
        };
        let tentative =
            self.shard(shard).tentative_checkpoint.clone().filter(|_| initial_kind == InitialKind::Relative);
        let initial = tentative.unwrap_or_else(|| self.start.first_position(shard, ancestry).checkpoint);
        let has_read =
            |descendant| matches!(self.shard(descendant).checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let was_finished = self.descendants(shard).any(has_read);
        ShardStartContext {
            initial,
            initial_kind,
            must_store_start: self.start.must_be_stored(Ancestry::NoParentRead),
            adopts_checkpoints: self.adopts_checkpoints,
            was_finished,
            lineage_start: None,
            earlier_start: None,
        }
    }

    /// Returns whether the lease rows show that the consumer has had a sink for `shard`.
    ///
    /// The shard's own row has no mark if it had ended before, or if the sink has not moved its checkpoint. In the rows
    /// of unrelated shards only a write counts, because a refused start may have opened them.
    pub(crate) fn has_had_sink(&self, shard: &ShardId) -> bool {
        let mut lineage = std::iter::once(shard).chain(self.descendants(shard));
        self.shards.values().any(|other| other.marks.settled_stamp > Some(PositionOrder::NONE))
            || lineage.any(|shard| self.shard(shard).marks.settled_stamp.is_some())
    }

    /// Returns a listed shard in which the consumer has read records, although no lease row shows a sink for it.
    pub(crate) fn shard_read_without_sink(&self) -> Option<&ShardId> {
        let has_read = |shard: &ShardSnapshot| {
            shard.is_listed && matches!(shard.checkpoint, Some(Checkpoint::After(_) | Checkpoint::ShardEnd))
        };
        // A seek sets a checkpoint before the sink has a position.
        let is_unmarked =
            |shard: &ShardSnapshot| shard.marks.settled_stamp.is_none() && shard.marks.reposition.is_none();
        let (id, _) = self.shards.iter().find(|(_, shard)| has_read(shard) && is_unmarked(shard))?;
        (!self.has_had_sink(id)).then_some(id)
    }

    /// Returns all descendants of `shard` in breadth-first order, each once, excluding `shard` itself.
    fn descendants<'a>(&'a self, shard: &'a ShardId) -> impl Iterator<Item = &'a ShardId> {
        let (mut queue, mut seen) = (VecDeque::from([shard]), BTreeSet::from([shard]));
        let next = move || {
            let parent = queue.pop_front()?;
            let children = self.shards.iter().filter(|(_, snapshot)| snapshot.parents.contains(parent));
            queue.extend(children.map(|(child, _)| child).filter(|child| seen.insert(child)));
            Some(parent)
        };
        std::iter::from_fn(next).skip(1)
    }

    /// Returns whether an earlier run reached `shard`, but neither the sink nor the lease row records where it started.
    /// Starting at `latest` or `ago` again could then skip records, so the reader goes back to the oldest record,
    /// unless the sink has started a descendant. `NeedsSinkRead` names a shard that the caller must read from the sink
    /// before it calls this again.
    ///
    /// For a sink with epochs, this holds even if the sink has started a child of the shard: that child's sibling may
    /// never have been claimed, and would inherit the start time of this run. For a sink without epochs, the sibling
    /// itself counts as claimed, so a started descendant makes this false.
    pub(crate) fn is_start_lost(&self, shard: &ShardId, responses: &SinkResponses) -> Result<bool, NeedsSinkRead> {
        if !self.was_only_claimed(shard, responses)? {
            return Ok(false);
        }
        Ok(responses.shards[shard].epoch.is_some() || !self.has_started_descendant(shard, responses)?)
    }

    /// Walks the ancestors of `shard`, and reports which of them the sink has not finished, and from what time the sink
    /// needs the lineage's records.
    ///
    /// The reader calls this before it opens a shard that the sink has not started, and gives up the lease if an
    /// ancestor must be read first. `NeedsSinkRead` names a shard that it must read from the sink before it calls this
    /// again.
    pub(crate) fn check_ancestors(
        &self,
        shard: &ShardId,
        responses: &SinkResponses,
    ) -> Result<AncestorReport, NeedsSinkRead> {
        let mut walk =
            AncestorWalk { lineage: self, responses, visited: BTreeMap::new(), report: AncestorReport::default() };
        let lineage_start = walk.visit_parents(shard)?.lineage_start;
        Ok(AncestorReport { lineage_start, ..walk.report })
    }

    fn progress_sources<'a>(
        &'a self,
        shard: &ShardId,
        responses: &'a SinkResponses,
    ) -> Result<ProgressSources<'a>, NeedsSinkRead> {
        let (snapshot, claim) =
            (self.shard(shard), responses.shards.get(shard).ok_or_else(|| NeedsSinkRead(shard.clone()))?);
        Ok(ProgressSources { checkpoint: snapshot.checkpoint.as_ref(), marks: &snapshot.marks, sink: &claim.progress })
    }

    /// Returns whether `shard` has been claimed in the sink, but has neither a checkpoint nor any progress in the sink.
    ///
    /// A sink without epochs does not record claims, so every shard counts as claimed if the sink has outlived the
    /// lease rows.
    fn was_only_claimed(&self, shard: &ShardId, responses: &SinkResponses) -> Result<bool, NeedsSinkRead> {
        let sources = self.progress_sources(shard, responses)?;
        let was_claimed = responses.shards[shard].epoch.map_or(responses.has_outlived_leases, |epoch| epoch > 0);
        Ok(was_claimed && sources.checkpoint.is_none() && !sources.has_started())
    }

    /// Returns whether the consumer has started any descendant of `shard` for this sink, which implies that `shard` was
    /// finished. Fails with `NeedsSinkRead` if the sink has not been queried for a descendant yet.
    pub(crate) fn has_started_descendant(
        &self,
        shard: &ShardId,
        responses: &SinkResponses,
    ) -> Result<bool, NeedsSinkRead> {
        for descendant in self.descendants(shard) {
            if self.progress_sources(descendant, responses)?.has_started() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A traversal of one shard's ancestors. It does not continue past an ancestor that the sink has started.
struct AncestorWalk<'a> {
    lineage: &'a LineageSnapshot,
    responses: &'a SinkResponses,
    visited: BTreeMap<&'a ShardId, AncestorStatus>,
    report: AncestorReport,
}

impl<'a> AncestorWalk<'a> {
    /// Visits each parent of `shard` once, and combines their statuses: the earliest time from which the sink needs
    /// their records (`lineage_start`), and whether any parent is unfinished in the sink and must be read before
    /// `shard`.
    fn visit_parents(&mut self, shard: &ShardId) -> Result<AncestorStatus, NeedsSinkRead> {
        let mut combined = AncestorStatus::default();
        for parent in &self.lineage.shard(shard).parents {
            if !self.visited.contains_key(parent) {
                // Insert a placeholder first, so that a cycle in the lineage terminates.
                self.visited.insert(parent, AncestorStatus::default());
                let status = self.visit_ancestor(parent)?;
                self.visited.insert(parent, status);
            }
            let AncestorStatus { lineage_start, blocks_child } = self.visited[parent];
            combined = AncestorStatus {
                lineage_start: combined.lineage_start.into_iter().chain(lineage_start).min(),
                blocks_child: combined.blocks_child || blocks_child,
            };
        }
        Ok(combined)
    }

    /// Determines whether the sink has all records of the ancestor `shard`. Returns whether its children must wait
    /// until it has been read, and from what time the sink needs the lineage's records.
    ///
    /// An unfinished ancestor is added to the report: as `unfinished` if the stream still lists it, or as `lost` if it
    /// is gone although the sink has a start time for it, and its checkpoint is `ShardEnd` or missing.
    fn visit_ancestor(&mut self, shard: &'a ShardId) -> Result<AncestorStatus, NeedsSinkRead> {
        let Self { lineage, responses, .. } = *self;
        let (snapshot, sources) = (lineage.shard(shard), lineage.progress_sources(shard, responses)?);
        let parents_status = if sources.has_started() { AncestorStatus::default() } else { self.visit_parents(shard)? };
        let mut context = ShardStartContext {
            lineage_start: parents_status.lineage_start,
            earlier_start: responses.earlier_start,
            ..lineage.start_context(shard, Ancestry::NoParentRead)
        };
        // A shard without a checkpoint was skipped, unless the sink has state for any of its ancestors.
        if sources.checkpoint.is_none() && context.lineage_start.is_none() {
            context.initial = Checkpoint::ShardEnd;
        }
        let (start, reason) = sources.decide_start(&context);
        // A claim proves that some run has opened the shard.
        let was_only_claimed = lineage.was_only_claimed(shard, responses)?;
        let lacks_end = match reason {
            _ if parents_status.blocks_child || !start.is_end() => true,
            // Open the shard even though it is at its end. That either stores the adopted end, which then no longer
            // depends on `adopt_checkpoints`, or reports that the sink has lost rows.
            StartReason::AdoptedCheckpoint | StartReason::LostRows => true,
            // The sink was restored from between its last write and the shard's end. An archive may not have published
            // that write yet, which only a claim of the shard does.
            StartReason::CheckpointCoveredBySink if lineage.is_built_in_sink && snapshot.is_listed => {
                sources.sink.position.is_some() && sources.reposition().is_none()
            }
            _ => was_only_claimed && !lineage.is_built_in_sink,
        };
        let is_ended_or_absent = sources.checkpoint.is_none_or(Checkpoint::is_end);
        let is_unfinished = lacks_end && !(is_ended_or_absent && lineage.has_started_descendant(shard, responses)?);
        if is_unfinished && snapshot.is_listed {
            self.report.unfinished.push((shard.clone(), snapshot.epoch));
        } else if is_unfinished && is_ended_or_absent && sources.sink.started_at.is_some() {
            self.report.lost.push(shard.clone());
        }
        let is_known = sources.sink.position.is_some() || was_only_claimed && responses.shards[shard].epoch.is_some();
        let lineage_start = if is_known { Some(0) } else { sources.started_at().or(parents_status.lineage_start) };
        Ok(AncestorStatus { lineage_start, blocks_child: is_unfinished && snapshot.is_listed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        position::{Position, marks::RepositionMark, sink::progress::SinkProgress},
        types::id::SequenceNumber,
    };

    /// The shards are written as `b<a`, and those with `=end` have that checkpoint. The sink has `a:position`, `a:end`,
    /// `a:began` or `a:claimed`. Returns what the leaf `z` finds, and the shards that the sink was asked about.
    fn walk(position: Position, shards: &str, sink: &str, is_built_in_sink: bool) -> String {
        let member = |word: &str| {
            let (word, checkpoint) =
                word.strip_suffix("=end").map_or((word, None), |word| (word, Some(Checkpoint::ShardEnd)));
            let (shard, parents) = word.split_once('<').unwrap_or((word, ""));
            let parents = parents.split_terminator(',').map(ShardId::from).collect();
            (shard.into(), ShardSnapshot { is_listed: true, parents, checkpoint, ..ShardSnapshot::default() })
        };
        let (members, start) = (shards.split(' ').map(member).collect(), ResolvedStart::new(position, false, 90));
        let family = LineageSnapshot {
            shards: members,
            start,
            stream_created: None,
            adopts_checkpoints: false,
            is_built_in_sink,
        };
        let mut answers = SinkResponses::default();
        loop {
            let shard = match family.check_ancestors(&"z".into(), &answers) {
                Err(NeedsSinkRead(shard)) => shard,
                Ok(AncestorReport { lineage_start, unfinished, lost }) => {
                    let names = |shards: Vec<&ShardId>| shards.into_iter().map(ShardId::as_str).collect::<String>();
                    let unfinished = names(unfinished.iter().map(|(shard, _)| shard).collect());
                    let (lost, asked) = (names(lost.iter().collect()), names(answers.shards.keys().collect()));
                    return format!("{lineage_start:?} open:{unfinished} lost:{lost} asked:{asked}");
                }
            };
            let has = |what| sink.contains(&format!("{shard}:{what}"));
            let position = (has("position") || has("end")).then(|| format!("{shard}.1.5.9.0").parse().unwrap());
            let marks = [has("began").then_some("began/1 7"), has("end").then_some("end/1 1.5 -")];
            let progress = SinkProgress::parse(position, &marks.map(Option::unwrap_or_default).join("; "));
            answers.shards.insert(shard.clone(), SinkClaim { epoch: Some(has("").into()), progress });
        }
    }

    // Z1
    #[test]
    fn a_shard_was_read_without_a_sink_if_its_row_has_a_record_and_no_mark_of_a_sink() {
        let after = Checkpoint::After(SequenceNumber::from("9").into());
        let opened = Marks { settled_stamp: Some(PositionOrder::NONE), ..Marks::default() };
        let seek = RepositionMark { effective_from: PositionOrder::NONE, target: after.clone() };
        let table = [
            (true, after.clone(), Marks::default(), true),
            (true, Checkpoint::ShardEnd, Marks::default(), true),
            (false, after.clone(), Marks::default(), false),
            (true, Checkpoint::Since(0), Marks::default(), false),
            (true, after.clone(), opened, false),
            (true, after, Marks { reposition: Some(seek), ..Marks::default() }, false),
        ];
        for (is_listed, checkpoint, marks, expected) in table {
            let shard = ShardSnapshot { is_listed, checkpoint: Some(checkpoint), marks, ..ShardSnapshot::default() };
            let lineage = LineageSnapshot {
                shards: [("a".into(), shard)].into(),
                start: ResolvedStart::new(Position::Horizon, false, 90),
                stream_created: None,
                adopts_checkpoints: false,
                is_built_in_sink: false,
            };
            assert_eq!(lineage.shard_read_without_sink().is_some(), expected, "{lineage:?}");
        }
    }

    // Z1, H5
    #[test]
    fn an_ancestor_is_opened_until_the_sink_has_its_end_or_has_begun_below_it() {
        use Position::{Horizon, Latest};
        let table = [
            (Latest, "z", "", "None open: lost: asked:"),
            (Latest, "a b<a z<b", "", "None open: lost: asked:ab"),
            (Latest, "a z<a", "a:position", "Some(0) open:a lost: asked:az"),
            (Latest, "a z<a", "a:began", "Some(7) open:a lost: asked:az"),
            (Latest, "a b<a z<b", "b:end", "Some(0) open: lost: asked:b"),
            (Latest, "a b<a z<b", "a:end", "Some(0) open:b lost: asked:abz"),
            (Latest, "a b z<a,b", "a:end b:began", "Some(0) open:b lost: asked:abz"),
            (Latest, "a y<a z<a", "a:position y:position", "Some(0) open: lost: asked:ay"),
            (Latest, "z<a", "a:position a:began", "Some(0) open: lost:a asked:az"),
            (Latest, "z<a", "a:end a:began", "Some(0) open: lost: asked:a"),
            (Latest, "a=end z<a", "", "None open: lost: asked:a"),
            (Horizon, "a=end z<a", "", "None open:a lost: asked:az"),
            (Horizon, "a=end b<a=end z<b", "a:position", "Some(0) open:ab lost: asked:abz"),
            (Horizon, "a=end b<a z<b", "a:end", "Some(0) open:b lost: asked:abz"),
            (Horizon, "a<b=end b<a=end z<b", "", "None open:ab lost: asked:abz"),
        ];
        for (position, shards, sink, expected) in table {
            assert_eq!(walk(position, shards, sink, true), expected, "{shards}; {sink}");
        }
    }

    // Z1
    #[test]
    fn a_parent_is_opened_again_if_a_built_in_sink_has_its_last_position_but_not_its_end() {
        let table = [
            (true, true, "began/1 0", 1),
            (true, true, "end/1 1.5 -", 0),
            (false, true, "", 0),
            (true, false, "began/1 0", 0),
        ];
        for row @ (is_built_in_sink, is_listed, marks, unfinished) in table {
            let progress = SinkProgress::parse("a.1.5.9.0".parse().ok(), marks);
            let parent = ShardSnapshot {
                is_listed,
                checkpoint: Some(Checkpoint::ShardEnd),
                marks: Marks { settled_stamp: Some(progress.stamp()), ..Marks::default() },
                ..ShardSnapshot::default()
            };
            let child = ShardSnapshot { is_listed: true, parents: vec!["a".into()], ..ShardSnapshot::default() };
            let lineage = LineageSnapshot {
                shards: [("a".into(), parent), ("z".into(), child)].into(),
                start: ResolvedStart::new(Position::Horizon, false, 90),
                stream_created: None,
                adopts_checkpoints: false,
                is_built_in_sink,
            };
            let claim = |progress| SinkClaim { epoch: Some(1), progress };
            let shards = [("a".into(), claim(progress)), ("z".into(), claim(SinkProgress::default()))].into();
            let report = lineage.check_ancestors(&"z".into(), &SinkResponses { shards, ..SinkResponses::default() });
            let report = report.unwrap();
            assert_eq!((report.unfinished.len(), report.lost.len()), (unfinished, 0), "{row:?}");
        }
    }

    // Z1
    #[test]
    fn a_parent_that_was_only_claimed_gives_its_children_all_their_records() {
        let found = [true, false].map(|takes_notes| walk(Position::Latest, "a z<a", "a:claimed", takes_notes));
        assert_eq!(found, ["Some(0) open: lost: asked:a", "Some(0) open:a lost: asked:az"]);
    }
}
