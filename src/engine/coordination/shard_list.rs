//! Tracks the shards of a stream, combined from several listings. The logic is pure: callers pass the time in.
//!
//! **Listings are combined because they are eventually consistent.** A shard that is missing from one listing may still
//! exist. A shard that its parent's last page names exists before any listing shows it, and so does the parent of a new
//! shard.
//!
//! **Removing shards.** A shard is removed if it is missing from one listing and Kinesis has reported it as not found
//! (H6). It is also removed if it is missing from two complete listings at least 10 s apart, and no lookup has found it
//! in between (see [`LookupResult`]). Until then, the shard stays in the list unchanged, and its children wait for it.
//!
//! **Inferred shards.** A shard can be known before any listing shows it: from its lease row, or as the parent of a
//! listed shard. Such a shard can be read once a listing, its parent's last page or a lookup has confirmed that it
//! exists.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::{Duration, Instant};

use crate::{client::kinesis::ListedShard, lease::Lease, position::Checkpoint, types::id::ShardId};

/// A shard counts as removed if it is missing from two listings that are at least this far apart.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The result of looking up, in Kinesis, a shard that is missing from a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LookupResult {
    Found,
    NotFound,
    /// The call failed, and the planner should not wait for a retry. For example, a consumer with enhanced fan-out may
    /// have no permission for the call.
    Inconclusive,
}

/// The known shards of a stream, merged from listings, lookups, parents' last pages and lease rows.
#[derive(Debug, Default)]
pub(crate) struct ShardList {
    shards: BTreeMap<ShardId, KnownShard>,
    removed: BTreeSet<ShardId>,
    has_listed: bool,
    change_count: u64,
}

/// A shard in the [`ShardList`], with the evidence for its existence.
#[derive(Debug)]
struct KnownShard {
    shard: ListedShard,
    source: ShardSource,
    /// When a listing, the parent's last page or a lookup last showed the shard. `None` for an inferred shard.
    seen_at: Option<Instant>,
    /// When the first of the consecutive listings that omit the shard completed. A lookup that finds the shard resets
    /// this field.
    missing_since: Option<Instant>,
}

/// Where the description of a shard came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShardSource {
    /// A listing, or the last page of the shard's parent.
    Kinesis,
    /// The shard's lease row.
    Row,
    /// A new child names the shard as a parent, so the shard's own parents are unknown. The shard is probably new too,
    /// and about to be listed.
    NamedByChild,
    /// Like `ShardSource::NamedByChild`, but a lookup has found the shard.
    NamedByChildAndFound,
    /// Like `ShardSource::NamedByChild`, but the child is in the first listing. Such a parent has usually expired long
    /// ago.
    NamedByInitialChild,
}

impl KnownShard {
    fn new(shard: ListedShard, seen_at: Instant) -> Self {
        Self { shard, source: ShardSource::Kinesis, seen_at: Some(seen_at), missing_since: None }
    }

    fn is_inferred(&self) -> bool {
        self.seen_at.is_none()
    }
}

/// A shard that was removed from the stream.
#[derive(Debug)]
pub(crate) struct RemovedShard {
    pub(crate) shard: ShardId,
    /// Whether the shard was never listed, and was known only from its row or its children.
    pub(crate) was_inferred: bool,
}

impl ShardList {
    /// Returns every shard that has not been removed, in order of id.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &ListedShard> {
        self.shards.values().map(|known| &known.shard)
    }

    /// Returns the shards that can be read. This excludes inferred shards, which are not read although their children
    /// wait for them.
    pub(crate) fn takeable(&self) -> impl Iterator<Item = &ListedShard> {
        self.shards.values().filter(|known| !known.is_inferred()).map(|known| &known.shard)
    }

    /// Returns the shards that are known only from a lease row or a child.
    pub(crate) fn inferred(&self) -> impl Iterator<Item = &ListedShard> {
        self.shards.values().filter(|known| known.is_inferred()).map(|known| &known.shard)
    }

    /// Returns the shards that are missing from the last listing and that no lookup has found since.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &ShardId> {
        self.shards.iter().filter(|(_, known)| known.missing_since.is_some()).map(|(id, _)| id)
    }

    /// Returns the shards that only their children describe, and whose own parents are therefore unknown.
    pub(crate) fn with_unknown_parents(&self) -> impl Iterator<Item = &ShardId> {
        let is_named_by_child = |known: &KnownShard| !matches!(known.source, ShardSource::Kinesis | ShardSource::Row);
        self.shards.iter().filter(move |(_, known)| is_named_by_child(known)).map(|(id, _)| id)
    }

    /// Returns the description of `shard`, if the shard is known and has not been removed.
    pub(crate) fn get(&self, shard: &ShardId) -> Option<&ListedShard> {
        self.shards.get(shard).map(|known| &known.shard)
    }

    pub(crate) fn contains(&self, shard: &ShardId) -> bool {
        self.shards.contains_key(shard)
    }

    /// Returns whether `shard` is [`takeable`](Self::takeable).
    pub(crate) fn is_takeable(&self, shard: &ShardId) -> bool {
        self.shards.get(shard).is_some_and(|known| !known.is_inferred())
    }

    /// Returns whether `shard` existed and was removed. A shard that was never seen does not count, because it may just
    /// be newer than the last listing.
    pub(crate) fn is_removed(&self, shard: &ShardId) -> bool {
        self.removed.contains(shard) && !self.contains(shard)
    }

    /// Returns whether `shard` was seen so recently that no instance can consider it removed yet. Otherwise a missing
    /// lease row may mean that the shard was finished and its row deleted.
    pub(crate) fn was_seen_recently(&self, shard: &ShardId, now: Instant) -> bool {
        self.shards
            .get(shard)
            .and_then(|known| known.seen_at)
            .is_some_and(|seen_at| now < seen_at + REMOVAL_GRACE_PERIOD)
    }

    /// Returns a counter that increases whenever a listing shows that a shard appeared, was closed or was removed. An
    /// unchanged value means that the listings showed nothing new.
    pub(crate) fn change_count(&self) -> u64 {
        self.change_count
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    /// Records that a page of the listing in flight showed `shard` at time `at`, because a shard without a lease row
    /// may only be taken if it was seen recently. Has no effect on unknown shards, or on inferred shards, which are
    /// known only from a row or a child.
    pub(crate) fn record_sighting(&mut self, shard: &ShardId, at: Instant) {
        if let Some(known) = self.shards.get_mut(shard) {
            known.seen_at = known.seen_at.map(|seen_at| seen_at.max(at));
        }
    }

    /// Applies a complete listing that ran from `started_at` to `finished_at`, and returns the shards that it proves
    /// removed.
    ///
    /// Each shard in `listing` comes with the time when its page arrived. `is_not_found` returns whether Kinesis has
    /// reported a shard as not found.
    pub(crate) fn apply_listing(
        &mut self,
        listing: Vec<(ListedShard, Instant)>,
        (started_at, finished_at): (Instant, Instant),
        is_not_found: impl Fn(&ShardId) -> bool,
    ) -> Vec<RemovedShard> {
        let mut missing = std::mem::take(&mut self.shards);
        let mut parents = Vec::new();
        for (shard, at) in listing {
            let mut known = KnownShard::new(shard, at);
            if let Some(previous) =
                missing.remove(&known.shard.id).filter(|previous| previous.source == ShardSource::Kinesis)
            {
                self.change_count += u64::from(previous.shard.closed != known.shard.closed);
                // The parent's last page may have named the shard while the listing was in flight.
                known.seen_at = known.seen_at.max(previous.seen_at);
            } else {
                self.change_count += 1;
                parents.extend(known.shard.parents.iter().filter(|_| self.has_listed).cloned());
            }
            self.shards.insert(known.shard.id.clone(), known);
        }
        let mut removed = Vec::new();
        for (id, mut known) in missing {
            let since = *known.missing_since.get_or_insert(finished_at);
            if started_at >= since + REMOVAL_GRACE_PERIOD || is_not_found(&id) {
                self.change_count += 1;
                self.removed.insert(id.clone());
                removed.push(RemovedShard { shard: id, was_inferred: known.is_inferred() });
            } else {
                self.shards.insert(id, known);
            }
        }
        self.add_parents(parents, finished_at);
        self.has_listed = true;
        removed
    }

    /// Applies the results of looking up, in Kinesis, the shards that were missing from a listing. Returns the shards
    /// that the lookups prove removed.
    ///
    /// Only an inferred shard, which Kinesis has never shown, can be removed here: if it is known from its lease row or
    /// as a parent in the first listing, and is not found. For such a parent, an inconclusive lookup is enough.
    pub(crate) fn apply_lookups(&mut self, lookups: Vec<(ShardId, LookupResult)>, now: Instant) -> Vec<RemovedShard> {
        let parents: BTreeSet<ShardId> = self.shards().flat_map(|shard| shard.parents.iter().cloned()).collect();
        let mut removed = Vec::new();
        for (id, lookup) in lookups {
            let Some(known) = self.shards.get_mut(&id) else { continue };
            let is_removed = match lookup {
                // The last listing may still show the parents of a new shard as open. So the shard stays inferred, and
                // is read only if it is missing from another listing too.
                LookupResult::Found if known.source == ShardSource::NamedByChild => {
                    known.source = ShardSource::NamedByChildAndFound;
                    known.missing_since = None;
                    false
                }
                LookupResult::Found => {
                    // For an inferred shard, `closed` was only an assumption.
                    let is_listed_as_closed = known.source == ShardSource::Kinesis && known.shard.closed;
                    known.shard.closed = is_listed_as_closed || parents.contains(&id);
                    known.seen_at = Some(now);
                    known.missing_since = None;
                    false
                }
                // Remove only inferred shards that are not new. Kinesis may briefly report a new shard as not found,
                // and does so for a listed shard after the stream was recreated.
                LookupResult::NotFound => {
                    known.is_inferred() && matches!(known.source, ShardSource::Row | ShardSource::NamedByInitialChild)
                }
                LookupResult::Inconclusive => known.is_inferred() && known.source == ShardSource::NamedByInitialChild,
            };
            if is_removed {
                self.shards.remove(&id);
                self.removed.insert(id.clone());
                removed.push(RemovedShard { shard: id, was_inferred: true });
            }
        }
        removed
    }

    /// Adds, as inferred shards, the parents that `first_listing` names but does not contain, except for the shards in
    /// `rows`, which have lease rows. `listed_at` is the time of that listing. An inferred shard is not read until
    /// Kinesis confirms that it exists, but its children wait for it unless it is skipped or counts as read.
    pub(crate) fn add_unlisted_parents(
        &mut self,
        first_listing: &[ListedShard],
        rows: &BTreeSet<&ShardId>,
        listed_at: Instant,
    ) {
        for id in first_listing.iter().flat_map(|shard| &shard.parents).filter(|parent| !rows.contains(parent)) {
            self.infer(id, &[], ShardSource::NamedByInitialChild, listed_at);
        }
    }

    /// Forgets the parents that were missing from the first listing and are not in `needed`, as if the listing had
    /// never named them. The planner calls this once, at initialization, to keep only the parents that it is about to
    /// look up.
    pub(crate) fn forget_unlisted_parents(&mut self, needed: &[ShardId]) {
        let needed: BTreeSet<&ShardId> = needed.iter().collect();
        self.shards.retain(|id, known| known.source != ShardSource::NamedByInitialChild || needed.contains(id));
    }

    /// Adds the `parents` of new shards as inferred shards, unless they are already known or removed. The listings must
    /// have missed such parents. An inferred shard is not read until Kinesis confirms that it exists, but its children
    /// wait for it.
    fn add_parents(&mut self, parents: impl IntoIterator<Item = ShardId>, now: Instant) {
        for id in parents {
            if !self.removed.contains(&id) {
                self.infer(&id, &[], ShardSource::NamedByChild, now);
            }
        }
    }

    /// Adds child shards that their parent's last page named, before any listing shows them.
    pub(crate) fn add_children(&mut self, children: &[ListedShard], now: Instant) {
        for shard in children {
            if self.shards.get(&shard.id).is_none_or(|known| known.source != ShardSource::Kinesis) {
                self.shards.insert(shard.id.clone(), KnownShard::new(shard.clone(), now));
                self.add_parents(shard.parents.iter().cloned(), now);
            }
        }
    }

    /// Adds the unknown shards in the lease `rows` as inferred shards that are missing since `listed_at`, because the
    /// listing may have missed them. Their children wait until they are read to their end or count as removed.
    ///
    /// Skips a shard that was not read to its end although one of its children was read. Such a shard must have been
    /// removed earlier.
    pub(crate) fn add_from_rows(&mut self, rows: &[&Lease], listed_at: Instant) {
        let read = rows.iter().filter(|row| !matches!(row.checkpoint, None | Some(Checkpoint::Since(_))));
        let with_read_child: BTreeSet<&ShardId> = read.flat_map(|row| &row.parents).collect();
        for row in rows.iter().filter(|row| row.is_ended() || !with_read_child.contains(&row.key.shard)) {
            self.infer(&row.key.shard, &row.parents, ShardSource::Row, listed_at);
        }
    }

    /// Adds the unknown `shards`, whose lease rows are malformed, as inferred (unconfirmed) shards that are missing
    /// from the listings since `listed_at`, so that their children wait for them.
    pub(crate) fn add_unreadable<'a>(&mut self, shards: impl Iterator<Item = &'a ShardId>, listed_at: Instant) {
        for id in shards {
            self.infer(id, &[], ShardSource::Row, listed_at);
        }
    }

    /// Adds a shard that is known only from its lease row or its children, unless the list has it already. The shard is
    /// assumed to be closed.
    fn infer(&mut self, id: &ShardId, parents: &[ShardId], source: ShardSource, missing_since: Instant) {
        self.shards.entry(id.clone()).or_insert_with(|| {
            let shard = ListedShard { id: id.clone(), parents: parents.to_vec(), closed: true, hash_keys: None };
            KnownShard { shard, source, seen_at: None, missing_since: Some(missing_since) }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(id: &str) -> ListedShard {
        ListedShard { id: id.into(), parents: Vec::new(), closed: false, hash_keys: None }
    }

    fn ids<'a>(shards: impl IntoIterator<Item = &'a ListedShard>) -> Vec<&'a str> {
        shards.into_iter().map(|shard| shard.id.as_str()).collect()
    }

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn at(time: Instant, shards: Vec<ListedShard>) -> Vec<(ListedShard, Instant)> {
        shards.into_iter().map(|shard| (shard, time)).collect()
    }

    fn list(shard_list: &mut ShardList, shards: &[&str], now: Instant) -> Vec<ShardId> {
        let removed =
            shard_list.apply_listing(at(now, shards.iter().map(|id| shard(id)).collect()), (now, now), |_| false);
        removed.into_iter().map(|removed| removed.shard).collect()
    }

    // H6
    #[test]
    fn a_shard_is_removed_when_two_listings_ten_seconds_apart_lack_it() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        list(&mut shard_list, &["a", "b"], start);
        assert!(list(&mut shard_list, &["b"], start + seconds(1)).is_empty());
        assert!(list(&mut shard_list, &["b"], start + seconds(10)).is_empty());
        assert_eq!(ids(shard_list.shards()), ["a", "b"]);
        assert_eq!(list(&mut shard_list, &["b"], start + seconds(11)), ["a".into()]);
        assert_eq!(ids(shard_list.shards()), ["b"]);
    }

    // H6
    #[test]
    fn a_slow_listing_counts_from_when_it_began() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        list(&mut shard_list, &["a"], start);
        list(&mut shard_list, &[], start + seconds(1));
        let slow = (start + seconds(5), start + seconds(12));
        assert!(shard_list.apply_listing(Vec::new(), slow, |_| false).is_empty());
        assert_eq!(list(&mut shard_list, &[], start + seconds(11)), ["a".into()]);
    }

    // H6
    #[test]
    fn a_shard_that_is_listed_again_was_never_removed() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        list(&mut shard_list, &["a"], start);
        list(&mut shard_list, &[], start + seconds(1));
        list(&mut shard_list, &["a"], start + seconds(2));
        assert!(list(&mut shard_list, &[], start + seconds(13)).is_empty());
        assert_eq!(list(&mut shard_list, &[], start + seconds(23)), ["a".into()]);
    }

    // H6
    #[test]
    fn a_shard_that_the_service_denies_is_removed_with_the_first_listing_that_lacks_it() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        list(&mut shard_list, &["a", "b"], start);
        let removed = shard_list.apply_listing(at(start, vec![shard("b")]), (start, start), |id| id.as_str() == "a");
        assert!(matches!(&removed[..], [RemovedShard { shard, was_inferred: false }] if shard.as_str() == "a"));
        assert!(shard_list.apply_listing(at(start, vec![shard("b")]), (start, start), |_| true).is_empty());
    }

    // H6
    #[test]
    fn a_listing_after_the_first_infers_the_parents_that_it_lacks() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        let child = |id: &str, parent: &str| ListedShard { parents: vec![parent.into()], ..shard(id) };
        shard_list.apply_listing(at(start, vec![child("b", "a")]), (start, start), |_| false);
        assert_eq!(ids(shard_list.shards()), ["b"]);
        let later = start + seconds(1);
        shard_list.apply_listing(at(later, vec![child("b", "a"), child("d", "c")]), (later, later), |_| false);
        assert_eq!((ids(shard_list.shards()), ids(shard_list.takeable())), (vec!["b", "c", "d"], vec!["b", "d"]));
        // A listing shows the parent now, but not the parent's own parent.
        shard_list.apply_listing(at(later, vec![child("d", "c"), child("c", "b2")]), (later, later), |_| false);
        assert_eq!(
            (ids(shard_list.shards()), ids(shard_list.takeable())),
            (vec!["b", "b2", "c", "d"], vec!["b", "c", "d"])
        );
        let shard_list = &mut ShardList::default();
        shard_list.apply_listing(at(start, Vec::new()), (start, start), |_| false);
        shard_list.apply_listing(at(later, vec![child("d", "c")]), (later, later), |_| false);
        let removed = shard_list.apply_listing(
            at(start + seconds(11), vec![child("d", "c")]),
            (start + seconds(11), start + seconds(11)),
            |_| false,
        );
        assert!(matches!(&removed[..], [RemovedShard { shard, was_inferred: true }] if shard.as_str() == "c"));
    }

    // H6
    #[test]
    fn a_lookup_decides_at_once_about_a_shard_that_no_listing_has_shown() {
        use LookupResult::{Found, Inconclusive, NotFound};
        // The shard and the result; whether the shard is then known, whether it is takeable, and whether it is missing.
        let table = [
            ("row", Found, (true, true, false)),
            ("row", NotFound, (false, false, false)),
            ("row", Inconclusive, (true, false, true)),
            ("parent", Found, (true, true, false)),
            ("parent", NotFound, (false, false, false)),
            ("parent", Inconclusive, (false, false, false)),
            ("listed", Found, (true, true, false)),
            ("listed", NotFound, (true, true, true)),
        ];
        for (id, lookup, expected) in table {
            let (mut shard_list, now, id) = (ShardList::default(), Instant::now(), ShardId::from(id));
            let first = vec![shard("listed"), ListedShard { parents: vec!["parent".into()], ..shard("child") }];
            shard_list.apply_listing(at(now, first.clone()), (now, now), |_| false);
            shard_list.add_unreadable([ShardId::from("row")].iter(), now);
            shard_list.add_unlisted_parents(&first, &BTreeSet::new(), now);
            shard_list.apply_listing(at(now, first[1..].to_vec()), (now, now), |_| false);
            let removed = shard_list.apply_lookups(vec![(id.clone(), lookup)], now);
            let is_missing = shard_list.missing().any(|missing| *missing == id);
            assert_eq!(
                (shard_list.contains(&id), shard_list.is_takeable(&id), is_missing),
                expected,
                "{id}, {lookup:?}"
            );
            assert_eq!(removed.is_empty(), shard_list.contains(&id), "{id}, {lookup:?}");
        }
    }

    // H1, H6
    #[test]
    fn one_lookup_neither_removes_nor_opens_the_unlisted_parent_of_a_new_child() {
        let (mut shard_list, now, parent) = (ShardList::default(), Instant::now(), ShardId::from("parent"));
        list(&mut shard_list, &["a"], now);
        shard_list.add_children(&[ListedShard { parents: vec!["a".into(), parent.clone()], ..shard("child") }], now);
        for lookup in [LookupResult::NotFound, LookupResult::Inconclusive, LookupResult::Found] {
            assert!(shard_list.apply_lookups(vec![(parent.clone(), lookup)], now).is_empty(), "{lookup:?}");
            assert!(shard_list.contains(&parent) && !shard_list.is_takeable(&parent), "{lookup:?}");
        }
        assert_eq!(shard_list.missing().count(), 0);
        list(&mut shard_list, &["a", "child"], now);
        shard_list.apply_lookups(vec![(parent.clone(), LookupResult::Found)], now);
        assert!(shard_list.is_takeable(&parent));
    }

    // H4
    #[test]
    fn a_child_is_known_before_a_listing_shows_it() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        list(&mut shard_list, &["a"], start);
        shard_list.add_children(&[shard("a1"), shard("a2")], start);
        list(&mut shard_list, &["a"], start + seconds(1));
        assert_eq!(ids(shard_list.shards()), ["a", "a1", "a2"]);
    }

    // H6
    #[test]
    fn a_sighting_is_as_young_as_its_page() {
        let (mut shard_list, start) = (ShardList::default(), Instant::now());
        let listing = vec![(shard("a"), start + seconds(1)), (shard("b"), start + seconds(30))];
        shard_list.apply_listing(listing, (start, start + seconds(30)), |_| false);
        let seen = |shard_list: &ShardList, time| {
            ["a", "b"].map(|id| shard_list.was_seen_recently(&id.into(), start + seconds(time)))
        };
        assert_eq!((seen(&shard_list, 30), seen(&shard_list, 40)), ([false, true], [false, false]));
        // The first page of the next listing came.
        shard_list.record_sighting(&"a".into(), start + seconds(41));
        shard_list.record_sighting(&"x".into(), start + seconds(41));
        assert_eq!((seen(&shard_list, 50), seen(&shard_list, 51)), ([true, false], [false, false]));
        // A shard that only its row or its child shows has not been seen.
        shard_list.add_unreadable([ShardId::from("c")].iter(), start);
        shard_list.record_sighting(&"c".into(), start + seconds(60));
        assert!(!shard_list.was_seen_recently(&"c".into(), start + seconds(60)));
    }
}
