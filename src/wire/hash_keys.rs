//! Which shard a partition key belongs to: pure.

use md5::{Digest, Md5};

/// The hash keys of a shard, both ends included. The hash key of a record is the MD5 of its partition key, or the
/// explicit hash key that its producer set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardHashRange {
    first: u128,
    last: u128,
}

impl ShardHashRange {
    /// Reads the two decimal numbers of a listing.
    pub(crate) fn parse(first: &str, last: &str) -> Option<Self> {
        Some(Self { first: first.parse().ok()?, last: last.parse().ok()? })
    }

    /// Whether a record with these keys belongs to the shard. If the explicit hash key is no number, nobody can say,
    /// and it does.
    pub(crate) fn contains_record(&self, partition_key: &str, explicit_hash_key: Option<&str>) -> bool {
        let hash_key = match explicit_hash_key.map(str::parse) {
            Some(Ok(hash_key)) => hash_key,
            Some(Err(_)) => return true,
            None => u128::from_be_bytes(Md5::digest(partition_key).into()),
        };
        self.contains(hash_key)
    }

    pub(crate) fn contains(&self, hash_key: u128) -> bool {
        (self.first..=self.last).contains(&hash_key)
    }

    pub(crate) fn last(&self) -> u128 {
        self.last
    }

    /// Whether these ranges, in this order, hold each hash key once.
    pub(crate) fn cover_key_space(ranges: &[Self]) -> bool {
        ranges.first().is_some_and(|lowest| lowest.first == 0)
            && ranges.last().is_some_and(|highest| highest.last == u128::MAX)
            && ranges.windows(2).all(|pair| pair[0].last.checked_add(1) == Some(pair[1].first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // S1, R12
    #[test]
    fn a_record_belongs_to_the_shard_that_has_its_hash_key() {
        let half = (1_u128 << 127).to_string();
        let upper = ShardHashRange::parse(&half, &u128::MAX.to_string()).unwrap();
        // The MD5 of "a" begins with 0x0c, that of "b" with 0x92.
        let table = [
            ("a", None, false),
            ("b", None, true),
            ("a", Some(half.as_str()), true),
            ("b", Some("0"), false),
            ("a", Some("no number"), true),
            ("a", Some("340282366920938463463374607431768211456"), true),
        ];
        for (partition_key, explicit, expected) in table {
            assert_eq!(upper.contains_record(partition_key, explicit), expected, "{partition_key}, {explicit:?}");
        }
        assert_eq!(ShardHashRange::parse("0", "x"), None);
    }

    // P5
    #[test]
    fn ranges_cover_all_hash_keys_if_they_have_no_gap_and_no_overlap() {
        const MAX: u128 = u128::MAX;
        let table: [(&[(u128, u128)], bool); 7] = [
            (&[(0, MAX)], true),
            (&[(0, 4), (5, MAX)], true),
            (&[], false),
            (&[(1, MAX)], false),
            (&[(0, 4)], false),
            (&[(0, 4), (6, MAX)], false),
            (&[(0, MAX), (0, MAX)], false),
        ];
        for (ranges, expected) in table {
            let ranges: Vec<_> = ranges.iter().map(|&(first, last)| ShardHashRange { first, last }).collect();
            assert_eq!(ShardHashRange::cover_key_space(&ranges), expected, "{ranges:?}");
        }
    }
}
