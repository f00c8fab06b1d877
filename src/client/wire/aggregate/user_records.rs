//! Iterates over the user records of an aggregated record.

use std::ops::Range;

use bytes::Bytes;

use super::{
    MAGIC, TRAILER_LEN,
    message::{self, ProtobufValue},
};

/// A user record. Its data is a slice of the aggregated record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UserRecord {
    pub(crate) partition_key: Box<str>,
    pub(crate) explicit_hash_key: Option<Box<str>>,
    pub(crate) data: Bytes,
}

/// An iterator over the user records of an aggregated record. It parses each user record on demand, so it stores little
/// more than the key tables.
#[derive(Debug)]
pub(crate) struct UserRecords {
    message: Bytes,
    /// The offset of the next field in `message`.
    offset: usize,
    partition_keys: Vec<Range<usize>>,
    explicit_hash_keys: Vec<Range<usize>>,
}

impl UserRecords {
    /// Creates the iterator. `blob` must be an aggregated record for which [`contents`](super::contents) reports
    /// `has_all_keys`.
    pub(crate) fn new(blob: &Bytes) -> Self {
        let message = blob.slice(MAGIC.len()..blob.len() - TRAILER_LEN);
        let (mut partition_keys, mut explicit_hash_keys) = (Vec::new(), Vec::new());
        message::visit_fields(&message, |number, value| {
            match (number, value) {
                (1, ProtobufValue::Bytes(key)) => partition_keys.push(subslice_range(&message, key)),
                (2, ProtobufValue::Bytes(key)) => explicit_hash_keys.push(subslice_range(&message, key)),
                _ => {}
            }
            true
        });
        Self { message, offset: 0, partition_keys, explicit_hash_keys }
    }

    /// Returns the key at `index` in `table`, or `None` if the index is out of range. Invalid UTF-8 becomes replacement
    /// characters, as in the KCL.
    fn key(&self, table: &[Range<usize>], index: u64) -> Option<Box<str>> {
        let range = table.get(usize::try_from(index).ok()?)?;
        Some(String::from_utf8_lossy(&self.message[range.clone()]).into())
    }
}

impl Iterator for UserRecords {
    type Item = UserRecord;

    /// Parses the next user record (protobuf field 3) of the aggregate, and looks up its keys in the key tables.
    fn next(&mut self) -> Option<UserRecord> {
        loop {
            let mut rest = &self.message[self.offset..];
            let (number, value) = message::read_field(&mut rest)?;
            self.offset = self.message.len() - rest.len();
            let (3, ProtobufValue::Bytes(record)) = (number, value) else { continue };
            let record = message::parse_user_record(record)?;
            return Some(UserRecord {
                partition_key: self.key(&self.partition_keys, record.partition_key)?,
                explicit_hash_key: match record.explicit_hash_key {
                    Some(index) => Some(self.key(&self.explicit_hash_keys, index)?),
                    None => None,
                },
                data: self.message.slice_ref(record.data),
            });
        }
    }
}

/// Returns the byte range of `part` within `message`. `part` must be a subslice of `message`.
fn subslice_range(message: &[u8], part: &[u8]) -> Range<usize> {
    let start = part.as_ptr().addr() - message.as_ptr().addr();
    start..start + part.len()
}

#[cfg(all(test, feature = "kpl"))]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::client::wire::aggregate::{AggregateSummary, contents, encode_with_keys, seal};

    fn user_record(partition_key: &str, explicit_hash_key: Option<&str>, data: &[u8]) -> UserRecord {
        UserRecord {
            partition_key: partition_key.into(),
            explicit_hash_key: explicit_hash_key.map(Into::into),
            data: Bytes::copy_from_slice(data),
        }
    }

    /// The bytes that other programs made of the user records below: `RecordAggregator` of the Python package
    /// `aws_kinesis_agg`, and `aggregate` of the Node.js package `aws-kinesis-agg`, in the versions of the file names.
    const GOLDEN: [&[u8]; 2] =
        [include_bytes!("golden/aws_kinesis_agg-1.2.3.bin"), include_bytes!("golden/aws-kinesis-agg-4.2.8.bin")];

    // R12
    #[test]
    fn aggregates_of_other_producers_are_read() {
        let user_records = [
            user_record("customer-1", None, b"one"),
            user_record("customer-2", Some("7"), b"\xff\0"),
            user_record("customer-1", Some("340282366920938463463374607431768211455"), "zwölf".as_bytes()),
            user_record("customer-1", None, b""),
        ];
        for golden in GOLDEN {
            assert_eq!(contents(golden), Some(AggregateSummary { user_records: 4, has_all_keys: true }));
            assert_eq!(UserRecords::new(&Bytes::from_static(golden)).collect::<Vec<_>>(), user_records);
        }
    }

    // R12
    #[test]
    fn a_key_that_is_no_text_is_read_with_replacement_characters() {
        let blob = seal(b"\x0a\x02\xffk\x1a\x05\x08\x00\x1a\x01x");
        assert_eq!(UserRecords::new(&blob).next(), Some(user_record("\u{fffd}k", None, b"x")));
    }

    proptest! {
        // R12
        #[test]
        fn user_records_are_slices_of_what_was_aggregated(
            user_records in vec(("[a-d]{1,2}", option::of("[0-9]{1,3}"), vec(any::<u8>(), 0..50)), 0..20),
        ) {
            let all = user_records.iter().map(|(key, hash, data)| (&**key, hash.as_deref(), Bytes::copy_from_slice(data)));
            let blob = encode_with_keys(all.clone());
            let read: Vec<_> = UserRecords::new(&blob).collect();
            let expected: Vec<_> = all.map(|(key, hash, data)| user_record(key, hash, &data)).collect();
            prop_assert_eq!(&read, &expected);
            let inside = blob.as_ptr_range();
            prop_assert!(read.iter().all(|read| read.data.is_empty() || inside.contains(&read.data.as_ptr())));
        }

        // R12
        #[test]
        fn any_message_has_as_many_user_records_as_its_check_says(
            fields in vec(prop_oneof![
                Just(b"\x0a\x01k".to_vec()), Just(b"\x12\x017".to_vec()), Just(b"\x1a\x05\x08\x00\x1a\x01x".to_vec()),
                Just(b"\x1a\x07\x08\x01\x10\x00\x1a\x01y".to_vec()), vec(any::<u8>(), 0..6),
            ], 0..12),
        ) {
            let blob = seal(&fields.concat());
            if let Some(contents) = contents(&blob).filter(|contents| contents.has_all_keys) {
                prop_assert_eq!(UserRecords::new(&blob).count() as u64, contents.user_records);
            }
        }
    }
}
