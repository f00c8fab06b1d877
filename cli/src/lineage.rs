//! A stream's shards as a tree of splits and merges. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_kinesis::types;
use kinesis_stream::ShardId;

/// A shard as `ListShards` returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Shard {
    pub(crate) id: ShardId,
    /// Empty for an original shard, one parent after a split, or two after a merge.
    pub(crate) parents: Vec<ShardId>,
    /// Whether the shard no longer accepts records.
    pub(crate) closed: bool,
    /// The first and last hash key of the shard's range, inclusive.
    pub(crate) hash_keys: (u128, u128),
    /// No record of the shard has a lower sequence number.
    pub(crate) starting_sequence_number: Option<String>,
}

impl Shard {
    /// Returns the shard's share of the hash key space, in percent.
    pub(crate) fn hash_range_percent(&self) -> f64 {
        let (first, last) = self.hash_keys;
        let parts = last.saturating_sub(first) / (u128::MAX / 10_000);
        f64::from(u32::try_from(parts).unwrap_or(10_000)) / 100.0
    }
}

impl From<types::Shard> for Shard {
    /// Converts a shard from the SDK's `ListShards` response. A shard with an ending sequence number is closed.
    fn from(shard: types::Shard) -> Self {
        let parents = [shard.parent_shard_id, shard.adjacent_parent_shard_id].into_iter().flatten();
        let range = shard.hash_key_range.map(|range| (range.starting_hash_key, range.ending_hash_key));
        let number = |text: String| text.parse().unwrap_or_default();
        Self {
            id: shard.shard_id.into(),
            parents: parents.map(ShardId::from).collect(),
            starting_sequence_number: shard
                .sequence_number_range
                .as_ref()
                .map(|range| range.starting_sequence_number.clone()),
            closed: shard.sequence_number_range.is_some_and(|range| range.ending_sequence_number.is_some()),
            hash_keys: range.map(|(first, last)| (number(first), number(last))).unwrap_or_default(),
        }
    }
}

/// One line of the printed shard tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TreeLine<'a> {
    /// The box-drawing characters before the shard id, such as `│  ├─ `.
    pub(crate) prefix: String,
    pub(crate) shard: &'a Shard,
}

/// Arranges the shards as a tree, each below its parent. A merged shard appears below the listed parent with the lower
/// id.
pub(crate) fn tree(shards: &[Shard]) -> Vec<TreeLine<'_>> {
    let listed: BTreeSet<_> = shards.iter().map(|shard| &shard.id).collect();
    let mut children: BTreeMap<Option<&ShardId>, Vec<&Shard>> = BTreeMap::new();
    for shard in shards {
        let parent = shard.parents.iter().filter(|parent| listed.contains(parent)).min();
        children.entry(parent).or_default().push(shard);
    }
    let mut lines = Vec::with_capacity(shards.len());
    // Use a stack instead of recursion, because a lineage can be long. Each entry has the prefix for the shard's own
    // line, the prefix for its children, and the shard.
    let mut stack: Vec<_> = children.remove(&None).into_iter().flatten().rev().map(root).collect();
    while let Some((prefix, child_prefix, shard)) = stack.pop() {
        lines.push(TreeLine { prefix, shard });
        let children = children.remove(&Some(&shard.id)).unwrap_or_default();
        let child = |(from_last, child)| {
            let (here, further) = if from_last == 0 { ("└─ ", "   ") } else { ("├─ ", "│  ") };
            (format!("{child_prefix}{here}"), format!("{child_prefix}{further}"), child)
        };
        stack.extend(children.into_iter().rev().enumerate().map(child));
    }
    lines
}

/// Returns the stack entry in [`tree`] for a top-level shard, whose prefixes are both empty.
fn root(shard: &Shard) -> (String, String, &Shard) {
    (String::new(), String::new(), shard)
}

/// Returns all shards that descend from `ancestor` through any number of splits and merges.
pub(crate) fn descendants<'a>(shards: &'a [Shard], ancestor: &ShardId) -> BTreeSet<&'a ShardId> {
    let mut found: BTreeSet<&ShardId> = BTreeSet::new();
    loop {
        let before = found.len();
        let is_in_lineage = |parent: &ShardId| parent == ancestor || found.contains(parent);
        let more: Vec<_> = shards.iter().filter(|shard| shard.parents.iter().any(is_in_lineage)).collect();
        found.extend(more.into_iter().map(|shard| &shard.id));
        if found.len() == before {
            return found;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// `c!<p,q` is a closed shard `c` with the parents `p` and `q`.
    pub(crate) fn listing(text: &str) -> Vec<Shard> {
        let shard = |word: &str| {
            let (name, parents) = word.split_once('<').unwrap_or((word, ""));
            Shard {
                id: name.trim_end_matches('!').into(),
                parents: parents.split_terminator(',').map(ShardId::from).collect(),
                closed: name.ends_with('!'),
                hash_keys: (0, u128::MAX),
                starting_sequence_number: None,
            }
        };
        text.split_whitespace().map(shard).collect()
    }

    #[test]
    fn each_shard_stands_below_its_parent() {
        let table: [(&str, &[&str]); 5] = [
            ("", &[]),
            ("a b", &["a", "b"]),
            ("a! b c<a d!<a e<d", &["a", "├─ c", "└─ d", "   └─ e", "b"]),
            ("a! b! c!<a,b d<c e<c", &["a", "└─ c", "   ├─ d", "   └─ e", "b"]),
            // The parent is no longer listed.
            ("c<a d", &["c", "d"]),
        ];
        for (shards, expected) in table {
            let shards = listing(shards);
            let lines: Vec<_> =
                tree(&shards).iter().map(|branch| format!("{}{}", branch.prefix, branch.shard.id)).collect();
            assert_eq!(lines, expected);
        }
    }

    #[test]
    fn descendants_are_found_through_splits_and_merges() {
        let shards = listing("a! b! c!<a d<b,c e<c f");
        let below =
            |shard: &str| descendants(&shards, &shard.into()).into_iter().map(ShardId::as_str).collect::<String>();
        assert_eq!(["a", "b", "c", "d", "f"].map(below), ["cde", "d", "de", "", ""]);
    }

    #[test]
    fn the_share_of_the_hash_keys_is_a_percentage() {
        let percent = |first, last| Shard { hash_keys: (first, last), ..listing("a").remove(0) }.hash_range_percent();
        assert!((percent(0, u128::MAX) - 100.0).abs() < 0.01);
        assert!((percent(0, u128::MAX / 8) - 12.5).abs() < 0.01);
        assert!(percent(0, 0).abs() < 0.01);
    }
}
