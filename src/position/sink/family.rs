//! Whether the sink has all that precedes a shard (Z1).
//!
//! The lineage is judged by the lease rows, which may be newer than the sink, or lost. So a shard with which the sink
//! has not begun is checked against its ancestors before it is read. Each of them is finished if its
//! [place](Records::place) is its end, or if the sink has begun with a shard below it.
//!
//! **A function that lacks an answer of the sink returns the shard to ask about,** and is then called again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::place::{Basis, InitialKind, Records, Setup};
use crate::{
    position::{
        Checkpoint,
        marks::Marks,
        resume::SinkClaim,
        start::{Ancestry, Start},
    },
    types::id::ShardId,
};

/// What the listing and the lease row say about a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Member {
    /// The stream lists the shard, so it can be read.
    pub(crate) is_listed: bool,
    pub(crate) parents: Vec<ShardId>,
    /// The checkpoint, unless it is [tentative](Marks::is_tentative).
    pub(crate) row: Option<Checkpoint>,
    pub(crate) tentative: Option<Checkpoint>,
    /// The epoch of the lease row, or 0.
    pub(crate) epoch: u64,
    pub(crate) marks: Marks,
}

static UNKNOWN: Member = Member {
    is_listed: false,
    parents: Vec::new(),
    row: None,
    tentative: None,
    epoch: 0,
    marks: Marks {
        quiet_until: None,
        stopped_at: None,
        front: None,
        empty_front: None,
        moved: None,
        began: None,
        is_tentative: false,
    },
};

/// The shards of a stream as one pass over the lease rows saw them, before its takes.
#[derive(Debug)]
pub(crate) struct Family {
    pub(crate) members: BTreeMap<ShardId, Member>,
    pub(crate) start: Start,
    /// When the stream was created.
    pub(crate) created: Option<i64>,
    /// `adopt_checkpoints`
    pub(crate) adopts: bool,
    /// The sink is one of the library's, and stores beginnings and ends.
    pub(crate) takes_notes: bool,
}

/// What the sink has answered so far.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    pub(crate) shards: BTreeMap<ShardId, SinkClaim>,
    /// The sink has no epochs, and has a position in a shard without a lease row. So it may know any shard.
    pub(crate) has_outlived_leases: bool,
    /// See [`Setup::earlier`].
    pub(crate) earlier: Option<i64>,
}

/// The shard to ask the sink about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ask(pub(crate) ShardId);

/// What the sink has of the ancestors of a shard.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Ancestors {
    /// See [`Setup::line`].
    pub(crate) line: Option<i64>,
    /// The ancestors that have to be opened first, each with the epoch of its row.
    pub(crate) unfinished: Vec<(ShardId, u64)>,
    /// The ancestors whose end the sink lacks, and that the stream no longer has.
    pub(crate) lost: Vec<ShardId>,
}

/// What an ancestor, or all parents together, mean for a child.
#[derive(Clone, Copy, Default)]
struct Standing {
    line: Option<i64>,
    is_awaited: bool,
}

impl Family {
    pub(crate) fn member(&self, shard: &ShardId) -> &Member {
        self.members.get(shard).unwrap_or(&UNKNOWN)
    }

    /// The shards without a checkpoint.
    pub(crate) fn without_rows(&self) -> impl Iterator<Item = &ShardId> {
        self.members.iter().filter(|(_, member)| member.row.is_none()).map(|(shard, _)| shard)
    }

    /// The setup of a shard of which nothing else is known.
    pub(crate) fn setup(&self, shard: &ShardId, ancestry: Ancestry) -> Setup {
        let kind = match [ancestry, Ancestry::Root].map(|ancestry| self.start.is_relative(shard, ancestry)) {
            [true, _] => InitialKind::Relative,
            [false, true] => InitialKind::ChildAtLatest,
            [false, false] => InitialKind::Fixed,
        };
        let tentative = self.member(shard).tentative.clone().filter(|_| kind == InitialKind::Relative);
        let initial = tentative.unwrap_or_else(|| self.start.first_place(shard, ancestry).checkpoint);
        let has_read = |below| matches!(self.member(below).row, Some(Checkpoint::After(_) | Checkpoint::ShardEnd));
        let was_finished = self.descendants(shard).any(has_read);
        Setup { initial, kind, adopts: self.adopts, was_finished, line: None, earlier: None }
    }

    fn descendants<'a>(&'a self, shard: &'a ShardId) -> impl Iterator<Item = &'a ShardId> {
        let (mut open, mut seen) = (VecDeque::from([shard]), BTreeSet::from([shard]));
        let next = move || {
            let parent = open.pop_front()?;
            let children = self.members.iter().filter(|(_, member)| member.parents.contains(parent));
            open.extend(children.map(|(child, _)| child).filter(|child| seen.insert(child)));
            Some(parent)
        };
        std::iter::from_fn(next).skip(1)
    }

    /// Whether an earlier start has come to this shard, and nothing says any more where it began there.
    ///
    /// That holds also if the sink has begun with a child. Its sibling may never have been claimed, and would inherit
    /// the time of this start. A sink without epochs makes that sibling itself count as claimed.
    pub(crate) fn has_forgotten(&self, shard: &ShardId, answers: &Answers) -> Result<bool, Ask> {
        if !self.was_only_claimed(shard, answers)? {
            return Ok(false);
        }
        Ok(answers.shards[shard].epoch.is_some() || !self.has_begun_below(shard, answers)?)
    }

    pub(crate) fn ancestors(&self, shard: &ShardId, answers: &Answers) -> Result<Ancestors, Ask> {
        let mut walk = Walk { family: self, answers, seen: BTreeMap::new(), found: Ancestors::default() };
        let line = walk.parents(shard)?.line;
        Ok(Ancestors { line, ..walk.found })
    }

    fn records<'a>(&'a self, shard: &ShardId, answers: &'a Answers) -> Result<Records<'a>, Ask> {
        let (member, claim) = (self.member(shard), answers.shards.get(shard).ok_or_else(|| Ask(shard.clone()))?);
        Ok(Records { row: member.row.as_ref(), marks: &member.marks, sink: &claim.progress })
    }

    fn was_only_claimed(&self, shard: &ShardId, answers: &Answers) -> Result<bool, Ask> {
        let records = self.records(shard, answers)?;
        let was_claimed = answers.shards[shard].epoch.map_or(answers.has_outlived_leases, |epoch| epoch > 0);
        Ok(was_claimed && records.row.is_none() && !records.has_begun())
    }

    pub(crate) fn has_begun_below(&self, shard: &ShardId, answers: &Answers) -> Result<bool, Ask> {
        for below in self.descendants(shard) {
            if self.records(below, answers)?.has_begun() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// The way up from one shard. It ends at the ancestors with which the sink has begun.
struct Walk<'a> {
    family: &'a Family,
    answers: &'a Answers,
    seen: BTreeMap<&'a ShardId, Standing>,
    found: Ancestors,
}

impl<'a> Walk<'a> {
    fn parents(&mut self, shard: &ShardId) -> Result<Standing, Ask> {
        let mut all = Standing::default();
        for parent in &self.family.member(shard).parents {
            if !self.seen.contains_key(parent) {
                // This also ends a circle.
                self.seen.insert(parent, Standing::default());
                let standing = self.ancestor(parent)?;
                self.seen.insert(parent, standing);
            }
            let Standing { line, is_awaited } = self.seen[parent];
            all = Standing { line: all.line.into_iter().chain(line).min(), is_awaited: all.is_awaited || is_awaited };
        }
        Ok(all)
    }

    fn ancestor(&mut self, shard: &'a ShardId) -> Result<Standing, Ask> {
        let Self { family, answers, .. } = *self;
        let (member, records) = (family.member(shard), family.records(shard, answers)?);
        let above = if records.has_begun() { Standing::default() } else { self.parents(shard)? };
        let mut setup = Setup { line: above.line, earlier: answers.earlier, ..family.setup(shard, Ancestry::Root) };
        // A shard without a row was passed over, unless the sink knows a shard above it.
        if records.row.is_none() && setup.line.is_none() {
            setup.initial = Checkpoint::ShardEnd;
        }
        let (place, basis) = records.place(&setup);
        // A shard is claimed only if some start has opened it.
        let was_open = family.was_only_claimed(shard, answers)?;
        let lacks_end = match basis {
            _ if above.is_awaited || !place.is_end() => true,
            // Opening the shard stores the end, which then outlasts the setting, or says what the sink has lost.
            Basis::Adoption | Basis::LostRows => true,
            _ => was_open && !family.takes_notes,
        };
        let is_left = records.row.is_none_or(Checkpoint::is_end);
        let is_unfinished = lacks_end && !(is_left && family.has_begun_below(shard, answers)?);
        if is_unfinished && member.is_listed {
            self.found.unfinished.push((shard.clone(), member.epoch));
        } else if is_unfinished && is_left && records.sink.began.is_some() {
            self.found.lost.push(shard.clone());
        }
        let is_known = records.sink.position.is_some() || was_open && answers.shards[shard].epoch.is_some();
        let line = if is_known { Some(0) } else { records.began().or(above.line) };
        Ok(Standing { line, is_awaited: is_unfinished && member.is_listed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::{Position, sink::progress::Progress};

    /// The shards are written as `b<a`, and those with `=end` have that checkpoint. The sink has `a:position`, `a:end`,
    /// `a:began` or `a:claimed`. Returns what the leaf `z` finds, and the shards that the sink was asked about.
    fn walk(position: Position, shards: &str, sink: &str, takes_notes: bool) -> String {
        let member = |word: &str| {
            let (word, row) = word.strip_suffix("=end").map_or((word, None), |word| (word, Some(Checkpoint::ShardEnd)));
            let (shard, parents) = word.split_once('<').unwrap_or((word, ""));
            let parents = parents.split_terminator(',').map(ShardId::from).collect();
            (shard.into(), Member { is_listed: true, parents, row, ..Member::default() })
        };
        let (members, start) = (shards.split(' ').map(member).collect(), Start::new(position, false, 90));
        let family = Family { members, start, created: None, adopts: false, takes_notes };
        let mut answers = Answers::default();
        loop {
            let shard = match family.ancestors(&"z".into(), &answers) {
                Err(Ask(shard)) => shard,
                Ok(Ancestors { line, unfinished, lost }) => {
                    let names = |shards: Vec<&ShardId>| shards.into_iter().map(ShardId::as_str).collect::<String>();
                    let unfinished = names(unfinished.iter().map(|(shard, _)| shard).collect());
                    let (lost, asked) = (names(lost.iter().collect()), names(answers.shards.keys().collect()));
                    return format!("{line:?} open:{unfinished} lost:{lost} asked:{asked}");
                }
            };
            let has = |what| sink.contains(&format!("{shard}:{what}"));
            let position = (has("position") || has("end")).then(|| format!("{shard}.1.5.9.0").parse().unwrap());
            let marks = [has("began").then_some("began/1 7"), has("end").then_some("end/1 1.5 -")];
            let progress = Progress::parse(position, &marks.map(Option::unwrap_or_default).join("; "));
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
