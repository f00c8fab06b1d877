//! Maps partition keys to shards by their hash key ranges, without I/O.

use md5::{Digest, Md5};

/// The inclusive range of hash keys that a shard covers. A record's hash key is the MD5 digest of its partition key,
/// unless its producer set an explicit hash key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ShardHashRange {
    first: u128,
    last: u128,
}

impl ShardHashRange {
    /// Parses the decimal bounds of a shard's range, as they appear in a listing. Returns `None` if either bound is not
    /// a `u128`.
    pub(crate) fn parse(first: &str, last: &str) -> Option<Self> {
        Some(Self { first: first.parse().ok()?, last: last.parse().ok()? })
    }

    /// Returns whether a record with the given keys belongs to this shard. If the explicit hash key is not a number,
    /// the shard cannot be determined, and the result is `true`. Deaggregation uses this to discard the user records of
    /// an aggregate that belong to another shard.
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

    /// Returns whether `ranges`, in the given order, cover the whole hash key space without gaps or overlaps. The
    /// publisher uses this to check that it knows all open shards.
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
