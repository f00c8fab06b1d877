//! The Kinesis limits on names, records and reads (S2), and the checks that apply them before a request is sent.
//!
//! Sources: the [CreateStream], [PutRecord], [PutRecords] and [GetRecords] references, and the [developer guide] on
//! large records.
//!
//! [CreateStream]: https://docs.aws.amazon.com/kinesis/latest/APIReference/API_CreateStream.html
//! [GetRecords]: https://docs.aws.amazon.com/kinesis/latest/APIReference/API_GetRecords.html
//! [PutRecord]: https://docs.aws.amazon.com/kinesis/latest/APIReference/API_PutRecord.html
//! [PutRecords]: https://docs.aws.amazon.com/kinesis/latest/APIReference/API_PutRecords.html
//! [developer guide]: https://docs.aws.amazon.com/streams/latest/dev/large-records.html

use std::fmt::Debug;

use crate::error::KinesisError;

/// The maximum length of a stream name, in characters.
const MAX_STREAM_NAME_LEN: usize = 128;

/// The maximum length of a partition key, in Unicode characters rather than bytes.
const MAX_PARTITION_KEY_CHARS: usize = 256;

/// The maximum size of a record's data and partition key together, in bytes.
///
/// A stream accepts 1 MiB unless its limit was raised, up to this value. The stream's actual limit is not available
/// here, so a record between the two limits is left for the service to reject.
const MAX_RECORD_BYTES: usize = 10 << 20;

/// The maximum number of records in one PutRecords request.
pub(crate) const MAX_REQUEST_RECORDS: usize = 500;
/// The maximum total size of the data and partition keys in one PutRecords request.
pub(crate) const MAX_REQUEST_BYTES: usize = 10 << 20;

/// The maximum number of records that one GetRecords call returns.
pub(crate) const MAX_READ_RECORDS: u32 = 10_000;

/// The number of records to request per read while a reader keeps up: as many as a shard accepts per second.
pub(crate) const DEFAULT_READ_RECORDS: u32 = 1_000;

/// Checks that the value `given` for `setting` is within `min..=max`.
pub(crate) fn check_range<T>(setting: &'static str, given: T, min: T, max: T) -> Result<(), KinesisError>
where
    T: PartialOrd + Copy + Debug,
{
    if given >= min && given <= max {
        return Ok(());
    }
    Err(KinesisError::invalid(setting, format!("expected {min:?} to {max:?}; given: {given:?}")))
}

/// Checks that a consumer name or an owner id is not empty.
pub(crate) fn check_name(setting: &'static str, name: &str) -> Result<(), KinesisError> {
    if name.is_empty() {
        Err(KinesisError::invalid(setting, "expected at least 1 character; given: 0"))
    } else {
        Ok(())
    }
}

/// Checks that a stream name has a valid length and only allowed characters.
pub(crate) fn check_stream_name(name: &str) -> Result<(), KinesisError> {
    let invalid = |given: String| {
        let limit = format!("expected 1 to {MAX_STREAM_NAME_LEN} letters, digits, '_', '.' and '-'; given: {given}");
        KinesisError::invalid("stream name", limit)
    };
    if let Some(invalid_char) = name.chars().find(|c| !(c.is_ascii_alphanumeric() || "_.-".contains(*c))) {
        return Err(invalid(format!("{invalid_char:?} among them")));
    }
    match name.len() {
        1..=MAX_STREAM_NAME_LEN => Ok(()),
        length => Err(invalid(format!("{length}"))),
    }
}

/// Checks that a partition key has 1 to [`MAX_PARTITION_KEY_CHARS`] characters.
pub(crate) fn check_partition_key(key: &str) -> Result<(), KinesisError> {
    // A key never has more characters than bytes, so only a long key needs its characters counted.
    match if key.len() <= MAX_PARTITION_KEY_CHARS { key.len() } else { key.chars().count() } {
        1..=MAX_PARTITION_KEY_CHARS => Ok(()),
        length => Err(KinesisError::invalid(
            "partition key",
            format!("expected 1 to {MAX_PARTITION_KEY_CHARS} characters; given: {length}"),
        )),
    }
}

/// Returns the maximum data size, in bytes, of a record with this partition key.
pub(crate) fn max_data_bytes(key: &str) -> usize {
    MAX_RECORD_BYTES.saturating_sub(key.len())
}

/// Checks a record's partition key and total size. `data_bytes` is the data size in bytes, including the header
/// envelope.
#[inline]
pub(crate) fn check_record(key: &str, data_bytes: usize) -> Result<(), KinesisError> {
    check_partition_key(key)?;
    match data_bytes.saturating_add(key.len()) {
        ..=MAX_RECORD_BYTES => Ok(()),
        size => {
            let problem =
                format!("expected at most {MAX_RECORD_BYTES} bytes of data, headers and partition key; given: {size}");
            Err(KinesisError::invalid("record size", problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(result: Result<(), KinesisError>) -> String {
        result.unwrap_err().to_string()
    }

    // S2
    #[test]
    fn a_stream_name_is_1_to_128_letters_digits_underscores_dots_and_hyphens() {
        for name in ["a", "orders.v2_EU-west", &"x".repeat(128)] {
            check_stream_name(name).unwrap();
        }
        for name in ["", "a b", "a/b", "größe", "a\n", &"x".repeat(129)] {
            assert!(check_stream_name(name).is_err(), "{name:?}");
        }
    }

    // S2
    #[test]
    fn a_partition_key_is_counted_in_characters_not_in_bytes() {
        for key in ["k", &"k".repeat(256), &"ß".repeat(256), &"🦀".repeat(256)] {
            check_partition_key(key).unwrap();
        }
        for key in ["", &"k".repeat(257), &"🦀".repeat(257)] {
            assert!(check_partition_key(key).is_err(), "{key:?}");
        }
    }

    // S2
    #[test]
    fn a_record_is_at_most_10_mib_of_data_and_key_in_bytes() {
        check_record("ß", (10 << 20) - 2).unwrap();
        assert!(check_record("ß", (10 << 20) - 1).is_err());
        assert!(check_record("k", usize::MAX).is_err());
    }

    // S2
    #[test]
    fn a_refusal_names_the_limit_and_the_given_value() {
        assert_eq!(
            problem(check_stream_name(&"x".repeat(129))),
            "invalid stream name: expected 1 to 128 letters, digits, '_', '.' and '-'; given: 129"
        );
        assert_eq!(
            problem(check_stream_name("a/b")),
            "invalid stream name: expected 1 to 128 letters, digits, '_', '.' and '-'; given: '/' among them"
        );
        assert_eq!(problem(check_partition_key("")), "invalid partition key: expected 1 to 256 characters; given: 0");
        assert_eq!(
            problem(check_record("key", 10 << 20)),
            "invalid record size: expected at most 10485760 bytes of data, headers and partition key; given: 10485763"
        );
    }
}
