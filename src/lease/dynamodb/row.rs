//! Decodes a row that was written by this library, by the KCL or by hand. A malformed value causes an error that names
//! the row and the attribute.

use std::time::Duration;

use aws_sdk_dynamodb::types::AttributeValue;

use super::{
    attribute::{
        AT_TIMESTAMP, AttributeMap, CHECKPOINT, COUNTER, ENTITY_TYPE, EPOCH, KEY, LATEST, LEASE, MAX_COUNT,
        OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP, OWNER, PARENTS, QUIET_MARK, SHARD_END, STREAM_CREATED,
        SUB_SEQUENCE, TAKE_ID, TRIM_HORIZON, TTL_MILLIS, WANTED_BY, WEIGHT, WEIGHT_EPOCH,
    },
    checkpoint::is_sequence_number,
    take_id,
};
use crate::{
    error::service::{StoreError, StoreErrorKind},
    lease::{InMemory, Lease, LeaseKey},
    position::Checkpoint,
    types::{extended_sequence_number::ExtendedSequenceNumber, id::ShardId},
    util::truncate::truncate,
};

/// A row as DynamoDB returned it.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaseItem<'a> {
    pub(super) table: &'a str,
    pub(super) item: &'a AttributeMap,
    /// Whether the row's key is in a KCL format, which means that a KCL worker may hold the lease.
    pub(super) has_kcl_key: bool,
}

impl<'a> LeaseItem<'a> {
    /// Returns the row's hash key. Every row in a lease table has a key, but if it is missing, this returns an empty
    /// string.
    pub(super) fn key(&self) -> &'a str {
        match self.item.get(KEY) {
            Some(AttributeValue::S(key)) => key,
            _ => "",
        }
    }

    /// Returns whether the row is a lease. The KCL keeps other kinds of entities in the same table.
    pub(super) fn is_lease(&self) -> bool {
        self.item.get(ENTITY_TYPE).is_none_or(|kind| kind.as_s().is_ok_and(|kind| kind == LEASE))
    }

    /// Returns whether the row stores `take_id`, which means that the take with this ID was applied.
    pub(super) fn was_taken_by(&self, take_id: &str) -> bool {
        self.item.get(TAKE_ID).is_some_and(|id| id.as_s().is_ok_and(|id| id == take_id))
    }

    /// Returns whether the lease is free, or its current owner took it through this library. Otherwise the holder may
    /// be a KCL worker, which must not be sent hand-over requests.
    ///
    /// The KCL preserves this library's attributes when it takes a lease, so their presence proves nothing. Instead,
    /// this checks that the owner hash in the take ID matches the current owner.
    ///
    /// Take IDs from release 0.1.0 contain no owner hash. They are accepted only with a key format that the KCL cannot
    /// use.
    fn is_free_or_taken_by_library(&self) -> bool {
        let Some(AttributeValue::S(owner)) = self.item.get(OWNER) else { return true };
        self.item
            .get(TAKE_ID)
            .is_some_and(|id| id.as_s().is_ok_and(|id| !self.has_kcl_key || take_id::matches_owner(id, owner)))
    }

    /// Decodes the DynamoDB item into the `Lease` for `key`. Fails with `UnreadableRow` if an attribute that the lease
    /// needs is malformed.
    pub(super) fn decode(&self, key: LeaseKey) -> Result<Lease, StoreError> {
        Ok(Lease {
            key,
            owner: self.get_string(OWNER)?.map(Into::into),
            epoch: self.get_count(EPOCH)?,
            counter: self.get_count(COUNTER)?,
            checkpoint: self.checkpoint()?,
            parents: self.parents()?,
            stream_created: self.get_millis(STREAM_CREATED)?,
            wanted_by: self.get_string(WANTED_BY)?.map(Into::into),
            is_foreign: !self.is_free_or_taken_by_library(),
            ttl: if self.has_attribute(TTL_MILLIS) {
                Some(Duration::from_millis(self.get_count(TTL_MILLIS)?))
            } else {
                None
            },
            // A mark is only an optimization, so ignore a malformed mark instead of blocking the shard.
            quiet: self.get_string(QUIET_MARK).ok().flatten().map(Into::into),
            weight: self.weight(),
            in_memory: InMemory(false),
        })
    }

    /// Returns the shard's weight, its throughput in bytes per second, if the last owner wrote it. Returns `None` if
    /// the weight is absent, malformed or left by an earlier owner.
    fn weight(&self) -> Option<u64> {
        let is_current =
            self.get_count(WEIGHT_EPOCH).ok()? == self.get_count(EPOCH).ok()? && self.is_free_or_taken_by_library();
        self.get_count(WEIGHT).ok().filter(|_| self.has_attribute(WEIGHT) && is_current)
    }

    /// Decodes the checkpoint, in either this library's or the KCL's format. Returns `None` if the row has no
    /// checkpoint, which includes the KCL's `LATEST` and `AT_TIMESTAMP`.
    fn checkpoint(&self) -> Result<Option<Checkpoint>, StoreError> {
        match self.get_string(CHECKPOINT)? {
            None | Some(LATEST | AT_TIMESTAMP) => Ok(None),
            Some(SHARD_END) => Ok(Some(Checkpoint::ShardEnd)),
            Some(TRIM_HORIZON) => self.open_at_checkpoint(),
            Some(digits) if is_sequence_number(digits) => {
                Ok(Some(Checkpoint::After(ExtendedSequenceNumber::new(digits, self.get_count(SUB_SEQUENCE)?))))
            }
            Some(_) => Err(self.malformed_error(CHECKPOINT, "a sequence number or one of the words of the KCL")),
        }
    }

    /// Decodes the checkpoint of a row whose `checkpoint` attribute is `TRIM_HORIZON`.
    ///
    /// This library stores checkpoints that the KCL cannot express in its `openAt*` attributes, and `None` means that
    /// they record "no checkpoint". Without such an attribute, the row really means the oldest record, which is
    /// `Checkpoint::Since(0)`.
    fn open_at_checkpoint(&self) -> Result<Option<Checkpoint>, StoreError> {
        if let Some(number) = self.get_string(OPEN_AT_SEQUENCE)? {
            return Ok(Some(Checkpoint::At(number.into())));
        }
        if let Some(millis) = self.get_millis(OPEN_AT_TIMESTAMP)? {
            return Ok(Some(Checkpoint::Since(millis)));
        }
        Ok(if self.has_attribute(OPEN_AT_INITIAL) { None } else { Some(Checkpoint::Since(0)) })
    }

    pub(super) fn has_attribute(&self, attribute: &str) -> bool {
        self.item.contains_key(attribute)
    }

    /// Reads a string attribute of the lease row. Returns `None` if it is absent, and fails if it has another type.
    pub(super) fn get_string(&self, attribute: &str) -> Result<Option<&'a str>, StoreError> {
        match self.item.get(attribute) {
            None => Ok(None),
            Some(AttributeValue::S(text)) => Ok(Some(text)),
            Some(_) => Err(self.malformed_error(attribute, "a string (S)")),
        }
    }

    /// Reads a non-negative integer attribute, and returns 0 if it is absent. A value above [`MAX_COUNT`] is malformed,
    /// because every write must be able to add one.
    pub(super) fn get_count(&self, attribute: &str) -> Result<u64, StoreError> {
        let expected = "a whole number (N) from 0 to 2^63 - 2";
        match self.item.get(attribute) {
            None => Ok(0),
            Some(AttributeValue::N(digits)) => {
                let count = digits.parse().ok().filter(|count| *count <= MAX_COUNT);
                count.ok_or_else(|| self.malformed_error(attribute, expected))
            }
            Some(_) => Err(self.malformed_error(attribute, expected)),
        }
    }

    /// Reads an attribute of the lease row as Unix milliseconds. Returns `None` if it is absent, and fails if it is
    /// malformed.
    pub(super) fn get_millis(&self, attribute: &str) -> Result<Option<i64>, StoreError> {
        let expected = "Unix milliseconds (N)";
        match self.item.get(attribute) {
            None => Ok(None),
            Some(AttributeValue::N(digits)) => {
                digits.parse().map(Some).map_err(|error| self.malformed_error(attribute, expected).caused_by(error))
            }
            Some(_) => Err(self.malformed_error(attribute, expected)),
        }
    }

    /// Returns the IDs of the parent shards. They are sorted, because a DynamoDB set has no order.
    fn parents(&self) -> Result<Vec<ShardId>, StoreError> {
        match self.item.get(PARENTS) {
            None => Ok(Vec::new()),
            Some(AttributeValue::Ss(parents)) => {
                let mut parents: Vec<_> = parents.iter().map(|parent| ShardId::from(parent.as_str())).collect();
                parents.sort();
                Ok(parents)
            }
            Some(_) => Err(self.malformed_error(PARENTS, "a set of strings (SS)")),
        }
    }

    /// Builds the `UnreadableRow` error for a malformed `attribute`. `expected` describes a valid value.
    pub(super) fn malformed_error(&self, attribute: &str, expected: &str) -> StoreError {
        let given = format!("{:?}", self.item.get(attribute));
        let given = truncate(&given);
        StoreError::new(format!(
            "table {:?}, row {:?}: {attribute} is malformed: expected {expected}; given: {given}; fix the row, \
             because deleting it can skip records",
            self.table,
            self.key()
        ))
        .with_kind(StoreErrorKind::UnreadableRow)
    }
}

#[cfg(test)]
mod tests {
    use aws_sdk_dynamodb::primitives::Blob;

    use super::*;
    use crate::{
        lease::dynamodb::attribute::{
            CHECKPOINT, OPEN_AT_INITIAL, OPEN_AT_SEQUENCE, OPEN_AT_TIMESTAMP, SUB_SEQUENCE, number, text,
        },
        position::Checkpoint,
    };

    fn read<const N: usize>(attributes: [(&str, AttributeValue); N]) -> Result<Lease, StoreError> {
        let mut item: AttributeMap = attributes.into_iter().map(|(name, value)| (name.to_owned(), value)).collect();
        item.insert(KEY.into(), text("c/s/x"));
        let key = LeaseKey { consumer: "c".into(), stream: "s".into(), shard: "x".into() };
        LeaseItem { table: "leases", item: &item, has_kcl_key: true }.decode(key)
    }

    #[test]
    fn a_bare_row_is_a_free_lease_of_epoch_zero() {
        let lease = read([]).unwrap();
        assert_eq!((lease.owner, lease.epoch, lease.counter, lease.checkpoint), (None, 0, 0, None));
    }

    #[test]
    fn checkpoints_of_this_library_and_of_the_kcl_are_read_as_meant() {
        let yes = AttributeValue::Bool(true);
        let user_record = |number: &str, sub| ExtendedSequenceNumber::new(number, sub);
        let checkpoint = |word: &str, name: &str, value| read([(CHECKPOINT, text(word)), (name, value)]).unwrap();
        let table = [
            ("LATEST", "x", text(""), None),
            ("AT_TIMESTAMP", "x", text(""), None),
            ("TRIM_HORIZON", "x", text(""), Some(Checkpoint::Since(0))),
            ("TRIM_HORIZON", OPEN_AT_INITIAL, yes, None),
            ("TRIM_HORIZON", OPEN_AT_TIMESTAMP, number(-5), Some(Checkpoint::Since(-5))),
            ("TRIM_HORIZON", OPEN_AT_SEQUENCE, text("007"), Some(Checkpoint::At("007".into()))),
            ("SHARD_END", SUB_SEQUENCE, number(0), Some(Checkpoint::ShardEnd)),
            ("12", "x", text(""), Some(Checkpoint::After(user_record("12", 0)))),
            ("12", SUB_SEQUENCE, number(0), Some(Checkpoint::After(user_record("12", 0)))),
            ("12", SUB_SEQUENCE, number(3), Some(Checkpoint::After(user_record("12", 3)))),
            // The KCL continued with a row of this library and kept the attribute that it does not know.
            ("12", OPEN_AT_SEQUENCE, text("7"), Some(Checkpoint::After(user_record("12", 0)))),
        ];
        for (word, name, value, meant) in table {
            assert_eq!(checkpoint(word, name, value.clone()).checkpoint, meant, "{word}, {name} {value:?}");
        }
    }

    #[test]
    fn a_value_that_is_malformed_is_an_error_that_names_row_and_attribute() {
        let table = [
            (OWNER, number(1)),
            (COUNTER, text("1")),
            (COUNTER, number(-1)),
            (COUNTER, number("1.5")),
            (COUNTER, number("9223372036854775807")),
            (EPOCH, number("9223372036854775807")),
            (COUNTER, number("18446744073709551616")),
            (EPOCH, AttributeValue::Bool(true)),
            (CHECKPOINT, text("")),
            (CHECKPOINT, text("12a")),
            (CHECKPOINT, number(12)),
            (PARENTS, text("shardId-0")),
            (STREAM_CREATED, text("1")),
            (STREAM_CREATED, number("1e99")),
            (WANTED_BY, AttributeValue::B(Blob::new([0]))),
        ];
        for (name, value) in table {
            let error = read([(name, value.clone())]).unwrap_err().to_string();
            let start = format!("table \"leases\", row \"c/s/x\": {name} is malformed: ");
            assert!(error.starts_with(&start), "{name} {value:?}: {error}");
        }
    }

    // X3
    #[test]
    fn an_error_about_a_long_value_is_short_and_says_what_to_do() {
        let error = read([(CHECKPOINT, text("x".repeat(300_000)))]).unwrap_err();
        let said = error.to_string();
        assert!(said.starts_with("table \"leases\", row \"c/s/x\": checkpoint is malformed: "), "{said}");
        assert!(said.ends_with("bytes); fix the row, because deleting it can skip records"), "{said}");
        assert!(said.len() < 1_000 && format!("{error:?}").len() < 1_000);
    }

    // E5
    #[test]
    fn a_row_is_foreign_unless_our_take_made_its_owner() {
        let owner = |owner: &str| (OWNER, text(owner));
        let taken = |owner: &str| (TAKE_ID, text(take_id::new(owner)));
        let table = [
            (read([]), false),
            (read([taken("a")]), false),
            (read([owner("a"), taken("a")]), false),
            (read([owner("a b"), taken("a b")]), false),
            (read([owner("worker"), (EPOCH, number(0))]), true),
            // The KCL took it from us.
            (read([owner("worker"), (EPOCH, number(7)), taken("a")]), true),
            // A version of this library that wrote no owner.
            (read([owner("a"), (EPOCH, number(7)), (TAKE_ID, text("11111111-2222-4333-8444-555555555555"))]), true),
            (read([owner("a"), (TAKE_ID, number(1))]), true),
        ];
        for (row, is_foreign) in table {
            let row = row.unwrap();
            assert_eq!(row.is_foreign, is_foreign, "{row:?}");
        }
    }

    // E8
    #[test]
    fn a_weight_counts_only_if_the_last_owner_wrote_it() {
        let weight = |weight, epoch: u64, owner: &str| {
            let taken = (TAKE_ID, text(take_id::new("a")));
            let row = read([
                (WEIGHT, weight),
                (WEIGHT_EPOCH, number(7)),
                (EPOCH, number(epoch)),
                (OWNER, text(owner)),
                taken,
            ]);
            row.unwrap().weight
        };
        assert_eq!(weight(number(900), 7, "a"), Some(900));
        assert_eq!(weight(number(900), 8, "a"), None, "a release without weights took the row");
        assert_eq!(weight(number(900), 7, "worker"), None, "the KCL took the row");
        assert_eq!(weight(text("heavy"), 7, "a"), None);
        assert_eq!(read([]).unwrap().weight, None);
    }

    #[test]
    fn only_rows_of_leases_are_leases() {
        let is_lease = |kind: AttributeValue| {
            let item = AttributeMap::from([(ENTITY_TYPE.to_owned(), kind)]);
            LeaseItem { table: "leases", item: &item, has_kcl_key: true }.is_lease()
        };
        assert!(
            is_lease(text("LEASE"))
                && LeaseItem { table: "leases", item: &AttributeMap::new(), has_kcl_key: true }.is_lease()
        );
        assert!(!is_lease(text("WORKER_METRIC_STATS")) && !is_lease(text("lease")) && !is_lease(number(1)));
    }
}
