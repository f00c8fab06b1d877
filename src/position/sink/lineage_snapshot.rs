//! Whether the sink has all that precedes a shard (Z1).
//!
//! The lineage is judged by the lease rows, which may be newer than the sink, or lost. So a shard with which the sink
//! has not begun is checked against its ancestors before it is read. Each of them is finished if its
//! [place](ProgressSources::decide_start) is its end, or if the sink has begun with a shard below it.
//!
//! **A function that lacks an answer of the sink returns the shard to ask about,** and is then called again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::start_point::{InitialKind, ProgressSources, ShardStartContext, StartReason};
use crate::{
    position::{
        Checkpoint,
        marks::Marks,
        resume::SinkClaim,
        start::{Ancestry, ResolvedStart},
    },
    types::id::ShardId,
};

/// What the listing and the lease row say about a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardSnapshot {
    /// The stream lists the shard, so it can be read.
    pub(crate) is_listed: bool,
    pub(crate) parents: Vec<ShardId>,
    /// The checkpoint, unless it is [tentative](Marks::is_tentative).
    pub(crate) checkpoint: Option<Checkpoint>,
    pub(crate) tentative_checkpoint: Option<Checkpoint>,
    /// The epoch of the lease row, or 0.
    pub(crate) epoch: u64,
    pub(crate) marks: Marks,
}

static UNKNOWN_SHARD: ShardSnapshot = ShardSnapshot {
    is_listed: false,
    parents: Vec::new(),
    checkpoint: None,
    tentative_checkpoint: None,
    epoch: 0,
    marks: Marks {
        quiet_until: None,
        stopped_at: None,
        settled_stamp: None,
        empty_sink_checkpoint: None,
        reposition: None,
        started_at: None,
        is_tentative: false,
    },
};

/// The shards of a stream as one pass over the lease rows saw them, before its takes.
#[derive(Debug)]
pub(crate) struct LineageSnapshot {
    pub(crate) shards: BTreeMap<ShardId, ShardSnapshot>,
    pub(crate) start: ResolvedStart,
    /// When the stream was created.
    pub(crate) stream_created: Option<i64>,
    /// `adopt_checkpoints`
    pub(crate) adopts_checkpoints: bool,
    /// The sink is one of the library's, and stores beginnings and ends.
    pub(crate) is_built_in_sink: bool,
}

/// What the sink has answered so far.
#[derive(Debug, Default)]
pub(crate) struct SinkResponses {
    pub(crate) shards: BTreeMap<ShardId, SinkClaim>,
    /// The sink has no epochs, and has a position in a shard without a lease row. So it may know any shard.
    pub(crate) has_outlived_leases: bool,
    /// See [`ShardStartContext::earlier_start`].
    pub(crate) earlier_start: Option<i64>,
}

/// The shard to ask the sink about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NeedsSinkRead(pub(crate) ShardId);

/// What the sink has of the ancestors of a shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct AncestorReport {
    /// See [`ShardStartContext::lineage_start`].
    pub(crate) lineage_start: Option<i64>,
    /// The ancestors that have to be opened first, each with the epoch of its row.
    pub(crate) unfinished: Vec<(ShardId, u64)>,
    /// The ancestors whose end the sink lacks, and that the stream no longer has.
    pub(crate) lost: Vec<ShardId>,
}

/// What an ancestor, or all parents together, mean for a child.
#[derive(Clone, Copy, Default)]
struct AncestorStatus {
    lineage_start: Option<i64>,
    blocks_child: bool,
}

impl LineageSnapshot {
    pub(crate) fn shard(&self, shard: &ShardId) -> &ShardSnapshot {
        self.shards.get(shard).unwrap_or(&UNKNOWN_SHARD)
    }

    /// The shards without a checkpoint.
    pub(crate) fn shards_without_checkpoint(&self) -> impl Iterator<Item = &ShardId> {
        self.shards.iter().filter(|(_, snapshot)| snapshot.checkpoint.is_none()).map(|(shard, _)| shard)
    }

    /// The setup of a shard of which nothing else is known.
    pub(crate) fn start_context(&self, shard: &ShardId, ancestry: Ancestry) -> ShardStartContext {
        let initial_kind = match [ancestry, Ancestry::Root].map(|ancestry| self.start.is_relative(shard, ancestry)) {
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
            adopts_checkpoints: self.adopts_checkpoints,
            was_finished,
            lineage_start: None,
            earlier_start: None,
        }
    }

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

    /// Whether an earlier start has come to this shard, and nothing says any more where it began there.
    ///
    /// That holds also if the sink has begun with a child. Its sibling may never have been claimed, and would inherit
    /// the time of this start. A sink without epochs makes that sibling itself count as claimed.
    pub(crate) fn is_start_lost(&self, shard: &ShardId, responses: &SinkResponses) -> Result<bool, NeedsSinkRead> {
        if !self.was_only_claimed(shard, responses)? {
            return Ok(false);
        }
        Ok(responses.shards[shard].epoch.is_some() || !self.has_started_descendant(shard, responses)?)
    }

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

    fn was_only_claimed(&self, shard: &ShardId, responses: &SinkResponses) -> Result<bool, NeedsSinkRead> {
        let sources = self.progress_sources(shard, responses)?;
        let was_claimed = responses.shards[shard].epoch.map_or(responses.has_outlived_leases, |epoch| epoch > 0);
        Ok(was_claimed && sources.checkpoint.is_none() && !sources.has_started())
    }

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

/// The way up from one shard. It ends at the ancestors with which the sink has begun.
struct AncestorWalk<'a> {
    lineage: &'a LineageSnapshot,
    responses: &'a SinkResponses,
    visited: BTreeMap<&'a ShardId, AncestorStatus>,
    report: AncestorReport,
}

impl<'a> AncestorWalk<'a> {
    fn visit_parents(&mut self, shard: &ShardId) -> Result<AncestorStatus, NeedsSinkRead> {
        let mut combined = AncestorStatus::default();
        for parent in &self.lineage.shard(shard).parents {
            if !self.visited.contains_key(parent) {
                // This also ends a circle.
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

    fn visit_ancestor(&mut self, shard: &'a ShardId) -> Result<AncestorStatus, NeedsSinkRead> {
        let Self { lineage, responses, .. } = *self;
        let (snapshot, sources) = (lineage.shard(shard), lineage.progress_sources(shard, responses)?);
        let parents_status = if sources.has_started() { AncestorStatus::default() } else { self.visit_parents(shard)? };
        let mut context = ShardStartContext {
            lineage_start: parents_status.lineage_start,
            earlier_start: responses.earlier_start,
            ..lineage.start_context(shard, Ancestry::Root)
        };
        // A shard without a row was passed over, unless the sink knows a shard above it.
        if sources.checkpoint.is_none() && context.lineage_start.is_none() {
            context.initial = Checkpoint::ShardEnd;
        }
        let (start, reason) = sources.decide_start(&context);
        // A shard is claimed only if some start has opened it.
        let was_open = lineage.was_only_claimed(shard, responses)?;
        let lacks_end = match reason {
            _ if parents_status.blocks_child || !start.is_end() => true,
            // Opening the shard stores the end, which then outlasts the setting, or says what the sink has lost.
            StartReason::AdoptedCheckpoint | StartReason::LostRows => true,
            _ => was_open && !lineage.is_built_in_sink,
        };
        let is_ended_or_absent = sources.checkpoint.is_none_or(Checkpoint::is_end);
        let is_unfinished = lacks_end && !(is_ended_or_absent && lineage.has_started_descendant(shard, responses)?);
        if is_unfinished && snapshot.is_listed {
            self.report.unfinished.push((shard.clone(), snapshot.epoch));
        } else if is_unfinished && is_ended_or_absent && sources.sink.started_at.is_some() {
            self.report.lost.push(shard.clone());
        }
        let is_known = sources.sink.position.is_some() || was_open && responses.shards[shard].epoch.is_some();
        let lineage_start = if is_known { Some(0) } else { sources.started_at().or(parents_status.lineage_start) };
        Ok(AncestorStatus { lineage_start, blocks_child: is_unfinished && snapshot.is_listed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::{Position, sink::progress::SinkProgress};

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
    fn a_parent_that_was_only_claimed_gives_its_children_all_their_records() {
        let found = [true, false].map(|takes_notes| walk(Position::Latest, "a z<a", "a:claimed", takes_notes));
        assert_eq!(found, ["Some(0) open: lost: asked:a", "Some(0) open:a lost: asked:az"]);
    }
}
