//! Decides which shards may be read, given the order that splits and merges impose (H1, H5, H6). The logic is pure: it
//! maps a listing and the lease rows to a [`ShardReadiness`] for each shard.
//!
//! A shard is read only after every parent that the stream still lists. The parent's row shows whether the parent was
//! read to its end. Children do not wait for a parent without a row if this consumer skipped the parent
//! ([`ShardReadiness::Skipped`]), or if the parent's row was deleted, which a descendant's checkpoint implies.
//!
//! **A skipped shard stays skipped.** Under LATEST, a shard has no records to deliver if it was closed before the
//! subscription started and nothing in its lineage was ever read. This is decided once, from the first listing. If that
//! listing arrives only after `subscribe` has returned, no shard is skipped and LATEST is replaced with a timestamp.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    client::kinesis::ListedShard,
    position::{
        Checkpoint,
        start::{Ancestry, ResolvedStart},
        stream_shard::{StreamShard, parents_first},
    },
    types::id::ShardId,
};

/// How far the consumer has read a shard that has a lease row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseProgress {
    /// The shard is to be read from its oldest record, so its row implies nothing about its ancestors.
    NotStarted,
    /// There is a checkpoint before the end of the shard.
    Started,
    /// The end of the shard is stored.
    Ended,
    /// The row is malformed, so the progress is unknown.
    Unreadable,
}

impl From<Option<&Checkpoint>> for LeaseProgress {
    /// Classifies a lease row's checkpoint as `LeaseProgress`. A timestamp of 0 or less stands for the oldest record,
    /// so it counts as not started, like a missing checkpoint.
    fn from(checkpoint: Option<&Checkpoint>) -> Self {
        match checkpoint {
            None | Some(Checkpoint::Since(..=0)) => Self::NotStarted,
            Some(Checkpoint::Since(_) | Checkpoint::At(_) | Checkpoint::After(_)) => Self::Started,
            Some(Checkpoint::ShardEnd) => Self::Ended,
        }
    }
}

/// Whether a listed shard may be read, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ShardReadiness {
    /// The shard may be read. Where it opens without a checkpoint depends on its ancestry.
    Ready(Ancestry),
    /// The shard waits until these parents are read to their end.
    WaitsForParents(BTreeSet<ShardId>),
    /// The shard was read to its end.
    Done,
    /// The shard's row is malformed. The shard is not read, and its children wait.
    Unreadable,
    /// The shard has no records to deliver (H5): it was closed before the subscription started, no instance ever read
    /// it or any of its ancestors, and the subscription reads new records only.
    ///
    /// The rules for child shards (R5) do not apply to its children. A child without a checkpoint still opens at the
    /// tip, even if other children have checkpoints by then.
    Skipped,
}

/// The shards in a subscription's first complete listing. Any other shard appeared later.
#[derive(Clone, Debug)]
pub(crate) struct InitialShards {
    /// For each shard, whether it is skipped if it has never been read: it was closed, and the start position would
    /// open it at the tip.
    ///
    /// This is decided once. A shard that closes later was open when the subscription started, so the records that it
    /// received since then must be read.
    skip_if_unread: BTreeMap<ShardId, bool>,
    /// The initial shards for which the consumer had no lease row of any ancestor.
    new_lineages: BTreeSet<ShardId>,
    /// Whether the consumer had lease rows for shards that are missing from the first listing. If so, a shard with
    /// unknown parents may descend from one of these shards.
    has_unlisted_rows: bool,
}

impl InitialShards {
    /// Records the `listed` shards as the shards that existed when the subscription started. Decides for each whether
    /// it is skipped if it has never been read, which is the case if it is closed, and `start` would open it at the tip
    /// or names a record of its descendant.
    pub(crate) fn new<'a>(start: &ResolvedStart, listed: impl IntoIterator<Item = &'a ListedShard>) -> Self {
        let listed: BTreeMap<_, _> = listed.into_iter().map(|shard| (&shard.id, shard)).collect();
        let (mut ancestors, mut to_visit) = (BTreeSet::new(), Vec::from_iter(start.named_shard()));
        while let Some(shard) = to_visit.pop() {
            let parents = listed.get(shard).into_iter().flat_map(|shard| &shard.parents);
            to_visit.extend(parents.filter(|parent| ancestors.insert(*parent)));
        }
        let is_before_start = |shard: &ShardId| start.skips_if_closed() || ancestors.contains(shard);
        let shards = listed.values().map(|shard| (shard.id.clone(), shard.closed && is_before_start(&shard.id)));
        Self { skip_if_unread: shards.collect(), new_lineages: BTreeSet::new(), has_unlisted_rows: false }
    }

    /// Determines which shards belong to a new lineage, because none of their ancestors had a lease row.
    ///
    /// `first_listing` must not contain inferred shards. `rows` is the set of shards that had lease rows at that time.
    pub(crate) fn with_rows(mut self, first_listing: &[ListedShard], rows: &BTreeSet<&ShardId>) -> Self {
        let listed: BTreeSet<&ShardId> = first_listing.iter().map(|shard| &shard.id).collect();
        self.has_unlisted_rows = !rows.is_subset(&listed);
        for shard in parents_first(&first_listing.iter().map(ListedShard::as_stream_shard).collect::<Vec<_>>()) {
            let is_new = |parent| {
                if listed.contains(parent) { self.new_lineages.contains(parent) } else { !self.has_unlisted_rows }
            };
            if shard.parents.iter().all(|parent| !rows.contains(parent) && is_new(parent)) {
                self.new_lineages.insert(shard.id.clone());
            }
        }
        self
    }

    /// Returns the [`Ancestry`] of a ready shard, which determines where it opens without a checkpoint.
    /// `is_parent_read` is whether the consumer has read any of the shard's parents.
    ///
    /// An initial shard, listed or inferred, with no parent read is `Ancestry::NoParentRead`. With a parent read, a
    /// shard of the first listing is `Ancestry::LineageFirstReadInThisRun` if no ancestor had a lease row when this
    /// subscription started. Any other shard, including a shard that appeared later, is
    /// `Ancestry::ContinuesEarlierReading`.
    fn ancestry(&self, shard: &ShardId, is_parent_read: bool) -> Ancestry {
        match (is_parent_read || !self.skip_if_unread.contains_key(shard), self.new_lineages.contains(shard)) {
            (false, _) => Ancestry::NoParentRead,
            (true, true) => Ancestry::LineageFirstReadInThisRun,
            (true, false) => Ancestry::ContinuesEarlierReading,
        }
    }

    /// Returns whether `shard` existed when the subscription started.
    pub(crate) fn contains(&self, shard: &ShardId) -> bool {
        self.skip_if_unread.contains_key(shard)
    }

    fn skips_unread(&self, shard: &ShardId) -> bool {
        self.skip_if_unread.get(shard).is_some_and(|skips| *skips)
    }
}

/// The parents of every listed shard.
type ParentMap<'a> = BTreeMap<&'a ShardId, &'a [ShardId]>;

/// Returns the readiness of every listed shard: whether it may be read now, waits for its parents, was read to its end,
/// has a malformed row, or is skipped because it closed before a start at the tip.
///
/// `row_progress` holds the progress of every row, including rows of shards that are no longer listed.
///
/// Runs in nearly linear time in the number of shards and parents. If the listing's parent links form a cycle, the edge
/// that closes the cycle is ignored, so that no shard waits forever.
pub(crate) fn classify_shards<'a>(
    listed: impl IntoIterator<Item = &'a ListedShard>,
    row_progress: &BTreeMap<ShardId, LeaseProgress>,
    initial: &InitialShards,
) -> BTreeMap<ShardId, ShardReadiness> {
    let listed = parents_first(&listed.into_iter().map(ListedShard::as_stream_shard).collect::<Vec<_>>());
    let parents = listed.iter().map(|StreamShard { id, parents, .. }| (*id, *parents)).collect();
    let order: Vec<_> = listed.iter().map(|shard| shard.id).collect();
    let has_checkpoint = |progress| matches!(progress, LeaseProgress::Started | LeaseProgress::Ended);
    let with_read_descendant = ancestors_of_matching(&order, &parents, row_progress, has_checkpoint);
    let with_unreadable_descendant =
        ancestors_of_matching(&order, &parents, row_progress, |progress| progress == LeaseProgress::Unreadable);
    let mut readiness = BTreeMap::new();
    for id in order {
        let parent_progress =
            ParentProgress::for_shard(id, &parents, row_progress, initial.has_unlisted_rows, &readiness);
        let shard_readiness = match row_progress.get(id) {
            Some(LeaseProgress::Ended) => ShardReadiness::Done,
            Some(LeaseProgress::Unreadable) => ShardReadiness::Unreadable,
            None if initial.skips_unread(id) && parent_progress.unread.is_empty() && !parent_progress.is_any_read => {
                // A descendant with an unreadable row may have a checkpoint. `Done` then makes the other descendants
                // open at their oldest record instead of at the tip.
                if with_unreadable_descendant.contains(id) { ShardReadiness::Done } else { ShardReadiness::Skipped }
            }
            None if with_read_descendant.contains(id) => ShardReadiness::Done,
            _ if parent_progress.unread.is_empty() => {
                ShardReadiness::Ready(initial.ancestry(id, parent_progress.is_any_read))
            }
            _ => ShardReadiness::WaitsForParents(parent_progress.unread),
        };
        readiness.insert(id.clone(), shard_readiness);
    }
    readiness
}

/// How far a shard's parents have been read.
struct ParentProgress {
    /// Listed parents that must be read first.
    unread: BTreeSet<ShardId>,
    /// Whether at least one parent was read, either to its end or until it was removed from the stream.
    is_any_read: bool,
}

impl ParentProgress {
    /// Summarizes the progress of the parents of shard `id`.
    ///
    /// Shards are classified parents first, so `readiness` already contains every listed parent, except across an edge
    /// that closes a cycle. An unlisted parent counts as read if it has a row, or if `has_unlisted_rows` is set.
    fn for_shard(
        id: &ShardId,
        parents: &ParentMap<'_>,
        row_progress: &BTreeMap<ShardId, LeaseProgress>,
        has_unlisted_rows: bool,
        readiness: &BTreeMap<ShardId, ShardReadiness>,
    ) -> Self {
        let mut progress = Self { unread: BTreeSet::new(), is_any_read: false };
        for parent in parents[id] {
            match readiness.get(parent) {
                Some(ShardReadiness::Ready(_) | ShardReadiness::WaitsForParents(_) | ShardReadiness::Unreadable) => {
                    progress.unread.insert(parent.clone());
                }
                Some(ShardReadiness::Done) => progress.is_any_read = true,
                Some(ShardReadiness::Skipped) => {}
                None => {
                    progress.is_any_read |=
                        !parents.contains_key(parent) && (has_unlisted_rows || row_progress.contains_key(parent));
                }
            }
        }
        progress
    }
}

/// Returns all shards that have a descendant whose row progress satisfies `predicate`.
///
/// For example, a shard without a row counts as read if a descendant has a checkpoint (H6).
fn ancestors_of_matching<'a>(
    parents_first: &[&'a ShardId],
    parents: &ParentMap<'a>,
    row_progress: &BTreeMap<ShardId, LeaseProgress>,
    predicate: impl Fn(LeaseProgress) -> bool,
) -> BTreeSet<&'a ShardId> {
    let mut ancestors = BTreeSet::new();
    for id in parents_first.iter().rev() {
        if ancestors.contains(id) || row_progress.get(*id).copied().is_some_and(&predicate) {
            ancestors.extend(parents[id]);
        }
    }
    ancestors
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::Index};

    use super::*;
    use crate::{position::Position, types::extended_sequence_number::ExtendedSequenceNumber};

    type Rows = BTreeMap<ShardId, LeaseProgress>;

    /// `c!<p,q` is a closed shard `c` with the parents `p` and `q`.
    fn listing(text: &str) -> Vec<ListedShard> {
        let shard = |word: &str| {
            let (name, parents) = word.split_once('<').unwrap_or((word, ""));
            ListedShard {
                id: name.trim_end_matches('!').into(),
                parents: parents.split_terminator(',').map(ShardId::from).collect(),
                closed: name.ends_with('!'),
                hash_keys: None,
            }
        };
        text.split_whitespace().map(shard).collect()
    }

    /// `p=ended c=open`
    fn rows(text: &str) -> Rows {
        let row = |word: &str| {
            let (shard, progress) = word.split_once('=').unwrap();
            let progress = match progress {
                "open" => LeaseProgress::NotStarted,
                "begun" => LeaseProgress::Started,
                "ended" => LeaseProgress::Ended,
                "spoilt" => LeaseProgress::Unreadable,
                _ => panic!("{word}"),
            };
            (shard.into(), progress)
        };
        text.split_whitespace().map(row).collect()
    }

    fn plan(name: &str) -> ResolvedStart {
        let position = match name {
            "latest" => Position::Latest,
            "horizon" => Position::Horizon,
            "record of m" => Position::Sequence("m".into(), ExtendedSequenceNumber::new("1", 0)),
            _ => panic!("{name}"),
        };
        ResolvedStart::new(position, false, 9)
    }

    fn text(verdicts: &BTreeMap<ShardId, ShardReadiness>) -> String {
        let word = |(id, verdict): (&ShardId, &ShardReadiness)| match verdict {
            ShardReadiness::Ready(Ancestry::NoParentRead) => format!("{id}:ready"),
            ShardReadiness::Ready(_) => format!("{id}:child"),
            ShardReadiness::WaitsForParents(parents) => {
                let parents: Vec<_> = parents.iter().map(ShardId::as_str).collect();
                format!("{id}:after({})", parents.join(","))
            }
            ShardReadiness::Done => format!("{id}:done"),
            ShardReadiness::Unreadable => format!("{id}:unreadable"),
            ShardReadiness::Skipped => format!("{id}:passed"),
        };
        verdicts.iter().map(word).collect::<Vec<_>>().join(" ")
    }

    /// Each line: what it shows, plan, listing (the first listing goes before a `/` if it differs), rows, verdicts.
    fn check(table: &[(&str, &str, &str, &str, &str)]) {
        for (name, from, listings, known, expected) in table {
            let (first, now) = listings.split_once('/').unwrap_or((listings, listings));
            let initial = InitialShards::new(&plan(from), &listing(first));
            assert_eq!(text(&classify_shards(&listing(now), &rows(known), &initial)), *expected, "{name}");
        }
    }

    // E6, H5
    #[test]
    fn a_shard_whose_row_makes_no_sense_holds_back_its_children_alone() {
        check(&[
            ("no other shard", "horizon", "a b", "a=spoilt b=begun", "a:unreadable b:ready"),
            ("its children", "horizon", "p! c<p d", "p=spoilt", "c:after(p) d:ready p:unreadable"),
            ("under LATEST, too", "latest", "p! c<p d", "p=spoilt", "c:after(p) d:ready p:unreadable"),
            (
                "not its parents and siblings, which are read from the start rather than skipped",
                "latest",
                "p! c<p d<p",
                "c=spoilt",
                "c:unreadable d:child p:done",
            ),
            (
                "a parent that is to be read is read",
                "horizon",
                "p! c<p d<p",
                "c=spoilt",
                "c:unreadable d:after(p) p:ready",
            ),
        ]);
    }

    // H1
    #[test]
    fn children_wait_for_all_their_listed_parents() {
        check(&[
            ("a split", "horizon", "p! a<p b<p", "", "a:after(p) b:after(p) p:ready"),
            ("a split, the parent in the middle", "horizon", "p! a<p b<p", "p=begun", "a:after(p) b:after(p) p:ready"),
            ("a split, the parent read", "horizon", "p! a<p b<p", "p=ended", "a:child b:child p:done"),
            ("a merge", "horizon", "p! q! c<p,q", "", "c:after(p,q) p:ready q:ready"),
            ("a merge, one parent read", "horizon", "p! q! c<p,q", "p=ended q=begun", "c:after(q) p:done q:ready"),
            ("a merge, both parents read", "horizon", "p! q! c<p,q", "p=ended q=ended", "c:child p:done q:done"),
            (
                "a split of a split",
                "horizon",
                "p! a!<p b<p c<a d<a",
                "",
                "a:after(p) b:after(p) c:after(a) d:after(a) p:ready",
            ),
            (
                "a split of a split, the first read",
                "horizon",
                "p! a!<p b<p c<a d<a",
                "p=ended",
                "a:child b:child c:after(a) d:after(a) p:done",
            ),
            (
                "a merge of the children of two splits",
                "horizon",
                "p! q! a<p b!<p c!<q d<q m<b,c",
                "p=ended b=ended",
                "a:child b:done c:after(q) d:after(q) m:after(c) p:done q:ready",
            ),
            (
                "three generations between two listings",
                "latest",
                "p q / p! q! a<p b!<p c!<q d<q m!<b,c x<m y<m",
                "p=open q=begun",
                "a:after(p) b:after(p) c:after(q) d:after(q) m:after(b,c) p:ready q:ready x:after(m) y:after(m)",
            ),
        ]);
    }

    // H1, H6
    #[test]
    fn children_do_not_wait_for_a_parent_that_is_no_longer_listed() {
        check(&[
            ("never read", "horizon", "a<p b<p", "", "a:ready b:ready"),
            ("never read, from the tip", "latest", "a<p b<p", "", "a:ready b:ready"),
            ("read to its end", "latest", "a<p b<p", "p=ended", "a:child b:child"),
            ("trimmed while it was read", "latest", "a!<p b<a", "p=begun", "a:child b:after(a)"),
            ("one of a merge", "horizon", "q! c<p,q", "", "c:after(q) q:ready"),
        ]);
    }

    // H6
    #[test]
    fn a_listed_parent_without_a_row_is_unread_unless_a_descendant_has_a_checkpoint() {
        check(&[
            ("a child is leased and has no checkpoint", "horizon", "p! a<p", "a=open", "a:after(p) p:ready"),
            ("a child has a checkpoint", "horizon", "p! a<p b<p", "a=begun", "a:child b:child p:done"),
            ("a child was read", "horizon", "p! a!<p c<a", "a=ended", "a:done c:child p:done"),
            ("a grandchild has a checkpoint", "horizon", "p! q! a!<p c<a", "c=begun", "a:done c:child p:done q:ready"),
            ("the parent has a row, and the row decides", "horizon", "p! a<p", "p=open a=begun", "a:after(p) p:ready"),
        ]);
    }

    // H5
    #[test]
    fn a_new_consumer_passes_over_shards_closed_before_it_unless_it_reads_history() {
        let resharded = "p! q! a!<p b<p c<a d<a m<q";
        check(&[
            ("from the tip", "latest", resharded, "", "a:passed b:ready c:ready d:ready m:ready p:passed q:passed"),
            (
                "from the horizon",
                "horizon",
                resharded,
                "",
                "a:after(p) b:after(p) c:after(a) d:after(a) m:after(q) p:ready q:ready",
            ),
            (
                "from a record of a closed shard, which skips only the ancestors of that shard",
                "record of m",
                "p! m!<p c!<m d<c o! e<o",
                "",
                "c:after(m) d:after(c) e:after(o) m:ready o:ready p:passed",
            ),
            ("nothing but a closed shard", "latest", "p!", "", "p:passed"),
            ("an empty closed shard", "horizon", "p!", "", "p:ready"),
        ]);
    }

    // H5, R5
    #[test]
    fn a_passed_over_shard_stays_passed_over_and_its_unread_children_open_at_the_tip_again() {
        check(&[
            ("one child has a checkpoint", "latest", "p! a<p b<p", "a=begun b=open", "a:ready b:ready p:passed"),
            ("a child was read to its end", "latest", "p! a!<p b<p c<a", "a=ended", "a:done b:ready c:child p:passed"),
        ]);
    }

    // H5, R6
    #[test]
    fn no_descendant_of_a_read_shard_is_passed_over() {
        check(&[
            ("read to its end", "latest", "p! a!<p c<a", "p=ended", "a:child c:after(a) p:done"),
            ("in the middle", "latest", "p! a!<p c<a", "p=begun", "a:after(p) c:after(a) p:ready"),
            ("taken, and no record was read", "latest", "p! a!<p c<a", "p=open", "a:after(p) c:after(a) p:ready"),
            ("one of two parents", "latest", "p! q! m!<p,q c<m", "q=ended", "c:after(m) m:child p:passed q:done"),
            ("its row was deleted", "latest", "p! a!<p c!<a d<a", "p=ended d=begun", "a:done c:child d:child p:done"),
        ]);
    }

    // H1, R6
    #[test]
    fn a_restart_continues_with_the_children_of_a_finished_parent() {
        check(&[
            ("from the tip", "latest", "p! a<p b<p", "p=ended a=begun", "a:child b:child p:done"),
            ("a closed child too", "latest", "p! a!<p c<a", "p=ended a=begun", "a:child c:after(a) p:done"),
        ]);
    }

    // R6, L5
    #[test]
    fn a_shard_that_appears_after_the_opening_is_a_child_and_never_passed_over() {
        check(&[
            ("its parent was read", "latest", "p / p! a<p b<p", "p=ended", "a:child b:child p:done"),
            ("its parent is being read", "latest", "p / p! a<p b<p", "p=open", "a:after(p) b:after(p) p:ready"),
            ("its parent could not be opened yet", "latest", "p / p! a<p", "", "a:after(p) p:ready"),
            ("it is closed already", "latest", "p / p! a!<p c<a", "p=ended", "a:child c:after(a) p:done"),
            ("it has no parent", "latest", "p / p a", "", "a:child p:ready"),
            ("its parent was passed over", "latest", "p! / p! a!<p", "", "a:child p:passed"),
        ]);
    }

    #[test]
    fn a_contradictory_listing_is_used_as_far_as_it_makes_sense() {
        check(&[
            ("nothing", "horizon", "", "p=ended", ""),
            ("its own parent", "horizon", "p<p a<p", "", "a:after(p) p:ready"),
            ("twice the same parent", "horizon", "p! a<p,p", "", "a:after(p) p:ready"),
            ("twice the same shard", "horizon", "p! a<p a<p", "", "a:after(p) p:ready"),
            ("a circle", "horizon", "a<c b<a c<b d<c", "", "a:after(c) b:ready c:after(b) d:after(c)"),
        ]);
    }

    #[test]
    fn a_lineage_may_be_a_thousand_shards_deep_or_wide() {
        let deep: Vec<_> = (1..1_000).map(|n| format!("s{n}!<s{}", n - 1)).collect();
        let wide: Vec<_> = (1..1_000).map(|n| format!("s{n}<s0")).collect();
        for shards in [deep, wide] {
            let listed = listing(&format!("s0! {}", shards.join(" ")));
            let initial = InitialShards::new(&plan("horizon"), &listed);
            let verdicts = classify_shards(&listed, &Rows::new(), &initial);
            assert_eq!(
                verdicts.values().filter(|verdict| matches!(verdict, ShardReadiness::WaitsForParents(_))).count(),
                999
            );
        }
    }

    /// A stream that was split and merged at random; some of its oldest closed shards are no longer listed.
    fn history() -> impl Strategy<Value = (Vec<ListedShard>, Vec<ListedShard>)> {
        let step = (any::<bool>(), any::<Index>(), any::<Index>());
        (1..4_usize, vec(step, 0..12), any::<Index>(), any::<Index>()).prop_map(|(roots, steps, opened, trimmed)| {
            let mut shards: Vec<_> = (0..roots).map(|n| shard(n, vec![])).collect();
            let mut snapshots = vec![shards.clone()];
            for (split, one, other) in steps {
                reshard(&mut shards, split, one, other);
                snapshots.push(shards.clone());
            }
            let kept = shards.iter().take_while(|shard| shard.closed).count();
            shards.drain(..trimmed.index(kept + 1));
            (opened.get(&snapshots).clone(), shards)
        })
    }

    fn shard(number: usize, parents: Vec<ShardId>) -> ListedShard {
        ListedShard { id: format!("s{number:02}").into(), parents, closed: false, hash_keys: None }
    }

    fn reshard(shards: &mut Vec<ListedShard>, split: bool, one: Index, other: Index) {
        let open: Vec<_> = (0..shards.len()).filter(|n| !shards[*n].closed).collect();
        let parents = BTreeSet::from(if split { [*one.get(&open); 2] } else { [*one.get(&open), *other.get(&open)] });
        let ids: Vec<_> = parents.iter().map(|n| shards[*n].id.clone()).collect();
        for n in parents {
            shards[n].closed = true;
        }
        for _ in 0..=usize::from(split) {
            shards.push(shard(shards.len(), ids.clone()));
        }
    }

    /// Arbitrary parents, including circles and unknown shards.
    fn garbage() -> impl Strategy<Value = (Vec<ListedShard>, Vec<ListedShard>)> {
        let shards = vec((0..8_usize, vec(0..10_usize, 0..3), any::<bool>()), 0..12).prop_map(|shards| {
            let one = |(number, parents, closed): (usize, Vec<usize>, bool)| ListedShard {
                closed,
                ..shard(number, parents.into_iter().map(|parent| shard(parent, vec![]).id).collect())
            };
            shards.into_iter().map(one).collect::<Vec<_>>()
        });
        (shards.clone(), shards)
    }

    fn progress() -> impl Strategy<Value = Vec<Option<LeaseProgress>>> {
        let states =
            [None, None, Some(LeaseProgress::NotStarted), Some(LeaseProgress::Started), Some(LeaseProgress::Ended)];
        vec(proptest::sample::select(states.to_vec()), 32)
    }

    fn known(states: Vec<Option<LeaseProgress>>) -> Rows {
        states.into_iter().enumerate().filter_map(|(n, state)| Some((shard(n, vec![]).id, state?))).collect()
    }

    // R5
    #[test]
    fn a_line_is_new_if_the_consumer_had_no_row_above_it() {
        // The listing, the rows at the opening, and the shards on new lines.
        let table = [
            ("p! a!<p c<a", "", "a c p"),
            ("p! a!<p c<a q", "p", "p q"),
            ("p! q! m<p,q", "q", "p q"),
            ("a<gone b", "", "a b"),
            ("a<gone b", "older", "b"),
        ];
        for (shards, rows, new) in table {
            let (listed, rows) = (listing(shards), listing(rows));
            let rows = rows.iter().map(|row| &row.id).collect();
            let initial = InitialShards::new(&plan("horizon"), &listed).with_rows(&listed, &rows);
            assert_eq!(initial.new_lineages.iter().map(ShardId::as_str).collect::<Vec<_>>().join(" "), new, "{shards}");
        }
    }

    fn has_checkpoint_below(id: &ShardId, listed: &[ListedShard], known: &Rows) -> bool {
        listed.iter().filter(|shard| shard.parents.contains(id)).any(|child| {
            matches!(known.get(&child.id), Some(LeaseProgress::Started | LeaseProgress::Ended))
                || has_checkpoint_below(&child.id, listed, known)
        })
    }

    /// Reads one ready shard after the other to its end. Returns the verdicts on the shards that could not be read.
    fn read_all(listed: &[ListedShard], mut known: Rows, initial: &InitialShards) -> Vec<ShardReadiness> {
        for _ in listed {
            let verdicts = classify_shards(listed, &known, initial);
            let ready = verdicts.into_iter().find(|(_, verdict)| matches!(verdict, ShardReadiness::Ready(_)));
            known.extend(ready.map(|(id, _)| (id, LeaseProgress::Ended)));
        }
        let left = classify_shards(listed, &known, initial).into_values();
        left.filter(|verdict| !matches!(verdict, ShardReadiness::Done | ShardReadiness::Skipped)).collect()
    }

    proptest! {
        // H1, H6
        #[test]
        fn no_shard_is_ready_below_an_unread_parent(
            (first, listed) in history(), states in progress(), from in prop_oneof!["latest", "horizon"],
        ) {
            let known = known(states);
            let verdicts = classify_shards(&listed, &known, &InitialShards::new(&plan(&from), &first));
            prop_assert_eq!(verdicts.len(), listed.len());
            let ready = listed.iter().filter(|shard| matches!(verdicts[&shard.id], ShardReadiness::Ready(_)));
            for parent in ready.flat_map(|shard| &shard.parents).filter(|parent| verdicts.contains_key(parent)) {
                let read = match known.get(parent) {
                    Some(progress) => *progress == LeaseProgress::Ended,
                    None => has_checkpoint_below(parent, &listed, &known),
                };
                prop_assert!(read || verdicts[parent] == ShardReadiness::Skipped, "{parent}: {}", text(&verdicts));
            }
        }

        // H5
        #[test]
        fn only_closed_unread_shards_are_passed_over_and_only_when_opening_at_the_tip(
            (first, listed) in history(), states in progress(), from in prop_oneof!["latest", "horizon"],
        ) {
            let known = known(states);
            let verdicts = classify_shards(&listed, &known, &InitialShards::new(&plan(&from), &first));
            for (id, _) in verdicts.iter().filter(|(_, verdict)| **verdict == ShardReadiness::Skipped) {
                prop_assert_eq!(&from, "latest");
                prop_assert!(first.iter().any(|shard| shard.id == *id && shard.closed));
                prop_assert!(!known.contains_key(id));
            }
        }

        // H1
        #[test]
        fn every_shard_is_read_in_the_end(
            (first, listed) in prop_oneof![history(), garbage()],
            states in progress(),
            from in prop_oneof!["latest", "horizon", "record of m"],
        ) {
            let initial = InitialShards::new(&plan(&from), &first);
            prop_assert_eq!(read_all(&listed, known(states), &initial), vec![]);
        }
    }
}
