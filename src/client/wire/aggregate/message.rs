//! A zero-copy parser for the protobuf message of an aggregated record.
//!
//! ```text
//! message AggregatedRecord { repeated string partition_key_table = 1; repeated string explicit_hash_key_table = 2;
//!                            repeated Record records = 3; }
//! message Record { required uint64 partition_key_index = 1; optional uint64 explicit_hash_key_index = 2;
//!                  required bytes data = 3; repeated Tag tags = 4; }
//! message Tag { required string key = 1; optional string value = 2; }
//! ```
//!
//! Like the KCL's parser, it skips unknown fields and known fields with an unexpected wire type. A message that is
//! missing a required field does not parse. If a field occurs twice, the last occurrence wins.
//!
//! **Why no protobuf crate.** Every program must be able to read aggregated records, even without the `kpl` feature,
//! and the three messages have only eight fields in total.

/// The maximum size of a key, in bytes. It fits the 256 characters that Kinesis allows. Any number of user records can
/// share a key, and each copies and hashes it.
const MAX_KEY_BYTES: usize = 1_024;

#[derive(Clone, Copy)]
pub(super) enum ProtobufValue<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    /// A 32-bit or 64-bit value. No known field has such a type, so the value is skipped.
    Fixed,
}

/// The fields of a user record. Its keys are indices into the message's key tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UserRecordFields<'a> {
    pub(super) partition_key: u64,
    pub(super) explicit_hash_key: Option<u64>,
    pub(super) data: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AggregateSummary {
    pub(crate) user_records: u64,
    /// Whether every user record's key indices are within the key tables, and no key exceeds [`MAX_KEY_BYTES`]. If not,
    /// the producer wrote an invalid aggregate.
    pub(crate) has_all_keys: bool,
}

/// Counts the user records in `message` and checks their key indices. Returns `None` if the bytes do not parse as an
/// `AggregatedRecord` message.
pub(super) fn summarize(message: &[u8]) -> Option<AggregateSummary> {
    let (mut partition_keys, mut hash_keys, mut user_records) = (0_u64, 0_u64, 0);
    let mut needed = (0_u64, 0_u64);
    let mut has_long_key = false;
    let is_valid = visit_fields(message, |number, value| {
        match (number, value) {
            (1 | 2, ProtobufValue::Bytes(key)) if key.len() > MAX_KEY_BYTES => has_long_key = true,
            (1, ProtobufValue::Bytes(_)) => partition_keys += 1,
            (2, ProtobufValue::Bytes(_)) => hash_keys += 1,
            (3, ProtobufValue::Bytes(record)) => {
                let Some(record) = parse_user_record(record) else { return false };
                user_records += 1;
                needed.0 = needed.0.max(record.partition_key.saturating_add(1));
                needed.1 = needed.1.max(record.explicit_hash_key.map_or(0, |index| index.saturating_add(1)));
            }
            _ => {}
        }
        true
    });
    let has_all_keys = !has_long_key && needed.0 <= partition_keys && needed.1 <= hash_keys;
    is_valid.then_some(AggregateSummary { user_records, has_all_keys })
}

pub(super) fn parse_user_record(record: &[u8]) -> Option<UserRecordFields<'_>> {
    let (mut partition_key, mut explicit_hash_key, mut data) = (None, None, None);
    let is_valid = visit_fields(record, |number, value| {
        match (number, value) {
            (1, ProtobufValue::Varint(index)) => partition_key = Some(index),
            (2, ProtobufValue::Varint(index)) => explicit_hash_key = Some(index),
            (3, ProtobufValue::Bytes(bytes)) => data = Some(bytes),
            (4, ProtobufValue::Bytes(tag)) => return is_valid_tag(tag),
            _ => {}
        }
        true
    });
    let (partition_key, data) = partition_key.zip(data).filter(|_| is_valid)?;
    Some(UserRecordFields { partition_key, explicit_hash_key, data })
}

fn is_valid_tag(tag: &[u8]) -> bool {
    let mut has_key = false;
    let is_valid = visit_fields(tag, |number, value| {
        has_key |= matches!((number, value), (1, ProtobufValue::Bytes(_)));
        true
    });
    is_valid && has_key
}

/// Calls `visit` with the number and value of each field in a protobuf message. Returns `false` as soon as a field is
/// malformed or `visit` returns `false`, and `true` otherwise.
pub(super) fn visit_fields<'a>(mut message: &'a [u8], mut visit: impl FnMut(u64, ProtobufValue<'a>) -> bool) -> bool {
    while !message.is_empty() {
        match read_field(&mut message) {
            Some((number, value)) if visit(number, value) => {}
            _ => return false,
        }
    }
    true
}

/// Consumes one protobuf field from `input`, and returns its number and value. Returns `None` if the field is malformed
/// or uses the obsolete group encoding.
pub(super) fn read_field<'a>(input: &mut &'a [u8]) -> Option<(u64, ProtobufValue<'a>)> {
    let tag = read_varint(input)?;
    let (number, wire_type) = (tag >> 3, tag & 7);
    if number == 0 || u32::try_from(tag).is_err() {
        return None;
    }
    let value = match wire_type {
        0 => read_varint(input).map(ProtobufValue::Varint)?,
        1 => input.split_off(..8).map(|_| ProtobufValue::Fixed)?,
        2 => {
            let length = usize::try_from(read_varint(input)?).ok()?;
            ProtobufValue::Bytes(input.split_off(..length)?)
        }
        5 => input.split_off(..4).map(|_| ProtobufValue::Fixed)?,
        _ => return None,
    };
    Some((number, value))
}

/// Consumes a protobuf varint of up to ten bytes. Returns `None` if it is truncated or longer.
fn read_varint(input: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for index in 0..10 {
        let byte = input.split_off_first()?;
        number |= u64::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    // R12
    #[test]
    fn only_whole_fields_with_the_required_ones_parse() {
        let table: [(&str, &[u8], bool); 16] = [
            ("no user record", b"\x0a\x03key", true),
            ("a user record", b"\x1a\x05\x08\x00\x1a\x01x", true),
            ("an explicit hash key", b"\x1a\x07\x08\x00\x10\x00\x1a\x01x", true),
            ("a tag", b"\x1a\x0a\x08\x00\x1a\x01x\x22\x03\x0a\x01k", true),
            ("an unknown field", b"\x78\x01", true),
            ("unknown fixed numbers", b"\x79\x01\x02\x03\x04\x05\x06\x07\x08\x7d\x01\x02\x03\x04", true),
            ("a known field of another type", b"\x08\x01", true),
            ("a field without a value", b"\x78", false),
            ("half a number", b"\x78\x80", false),
            ("a number of eleven bytes", b"\x78\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", false),
            ("a length past the end", b"\x0a\x04key", false),
            ("field number 0", b"\x02\x00", false),
            ("a group", b"\x0b\x0c", false),
            ("a user record without data", b"\x1a\x02\x08\x00", false),
            ("a user record without a key", b"\x1a\x03\x1a\x01x", false),
            ("a tag without a key", b"\x1a\x0a\x08\x00\x1a\x01x\x22\x03\x12\x01v", false),
        ];
        for (name, message, expected) in table {
            assert_eq!(summarize(message).is_some(), expected, "{name}");
        }
    }

    // R12
    #[test]
    fn a_user_record_whose_key_is_in_no_table_is_noticed() {
        let table: [(&str, &[u8], u64, bool); 6] = [
            ("nothing", b"\x78\x01", 0, true),
            ("a key that no record uses", b"\x0a\x01k", 0, true),
            ("the key after its record", b"\x1a\x05\x08\x00\x1a\x01x\x0a\x01k", 1, true),
            ("no such key", b"\x0a\x01k\x1a\x05\x08\x01\x1a\x01x", 1, false),
            ("no such hash key", b"\x0a\x01k\x1a\x07\x08\x00\x10\x00\x1a\x01x", 1, false),
            ("the largest index", b"\x0a\x01k\x1a\x0e\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\x1a\x01x", 1, false),
        ];
        for (name, message, user_records, has_all_keys) in table {
            assert_eq!(summarize(message), Some(AggregateSummary { user_records, has_all_keys }), "{name}");
        }
    }

    // R12
    #[test]
    fn a_key_has_at_most_1024_bytes() {
        for field in [0x0a, 0x12] {
            for (extra, has_all_keys) in [(0, true), (1, false)] {
                let message = [&[field, 0x80 + extra, 8], &b"7".repeat(1_024 + usize::from(extra))[..]].concat();
                assert_eq!(summarize(&message), Some(AggregateSummary { user_records: 0, has_all_keys }));
            }
        }
    }

    // R12
    #[test]
    fn the_last_of_two_equal_fields_counts() {
        let fields = UserRecordFields { partition_key: 2, explicit_hash_key: Some(1), data: b"y" };
        assert_eq!(parse_user_record(b"\x08\x00\x1a\x01x\x10\x01\x08\x02\x1a\x01y"), Some(fields));
    }
}
