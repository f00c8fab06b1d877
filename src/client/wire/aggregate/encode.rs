//! Builds an aggregated record from user records.
//!
//! The protobuf fields are written directly, so that each key and payload is copied once and nothing else is allocated.

use bytes::Bytes;
use md5::{Digest, Md5};
#[cfg(test)]
use prost::Message;
use prost::{encode_length_delimiter, length_delimiter_len};

use super::{MAGIC, TRAILER_LEN};

/// Protobuf tags, each a field number and a wire type. The first three belong to the aggregate message, and the rest to
/// a user record.
const PARTITION_KEY_TAG: u8 = 1 << 3 | 2;
const EXPLICIT_HASH_KEY_TAG: u8 = 2 << 3 | 2;
const RECORD_TAG: u8 = 3 << 3 | 2;
const PARTITION_KEY_INDEX_TAG: u8 = 1 << 3;
const EXPLICIT_HASH_KEY_INDEX_TAG: u8 = 2 << 3;
const DATA_TAG: u8 = 3 << 3 | 2;

/// An upper bound on the indices into a key table, since an aggregate has at most 1 MiB.
const MAX_KEY_INDEX: usize = 1 << 20;

#[cfg(test)]
#[derive(Clone, PartialEq, Message)]
struct AggregatedRecord {
    #[prost(string, repeated, tag = "1")]
    partition_keys: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    explicit_hash_keys: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    records: Vec<EncodedUserRecord>,
}

#[cfg(test)]
#[derive(Clone, PartialEq, Message)]
struct EncodedUserRecord {
    #[prost(uint64, required, tag = "1")]
    partition_key: u64,
    #[prost(uint64, optional, tag = "2")]
    explicit_hash_key: Option<u64>,
    #[prost(bytes = "bytes", required, tag = "3")]
    data: Bytes,
}

/// The partition key and explicit hash key shared by a group of user records. Computes their encoded sizes, and encodes
/// aggregates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AggregateFormat<'a> {
    partition_key: &'a [u8],
    explicit_hash_key: Option<u128>,
}

impl<'a> AggregateFormat<'a> {
    pub(crate) fn new(partition_key: &'a (impl AsRef<[u8]> + ?Sized), explicit_hash_key: Option<u128>) -> Self {
        Self { partition_key: partition_key.as_ref(), explicit_hash_key }
    }

    /// Returns the encoded size of an aggregate with these keys and no user records.
    pub(crate) fn empty_size(self) -> usize {
        MAGIC.len() + self.keys_size() + TRAILER_LEN
    }

    /// Returns the bytes that a user record with `data_len` bytes of data adds to an aggregate that has only these
    /// keys.
    pub(crate) fn record_size(self, data_len: usize) -> usize {
        field_size(self.record_body_size(0, 0, data_len))
    }

    /// Returns an upper bound on the bytes that these keys and their user records add to an aggregate that already has
    /// other keys. `data` yields the data length of each user record.
    pub(crate) fn max_added_size(self, data: impl Iterator<Item = usize>) -> usize {
        self.keys_size()
            + data.map(|data| field_size(self.record_body_size(MAX_KEY_INDEX, MAX_KEY_INDEX, data))).sum::<usize>()
    }

    /// Encodes an aggregated record. Each item of `keys` pairs a group's keys with the data of its user records. `size`
    /// is the capacity to preallocate, in bytes.
    pub(crate) fn encode_all<'d>(
        keys: impl Iterator<Item = (Self, impl Iterator<Item = &'d [u8]>)> + Clone,
        size: usize,
    ) -> Bytes {
        let mut blob = Vec::with_capacity(size);
        blob.extend_from_slice(MAGIC);
        for (format, _) in keys.clone() {
            put_field(&mut blob, PARTITION_KEY_TAG, format.partition_key);
        }
        for hash in keys.clone().filter_map(|(format, _)| format.explicit_hash_key) {
            put_field(&mut blob, EXPLICIT_HASH_KEY_TAG, hash.to_string().as_bytes());
        }
        let mut hash_index = 0;
        for (key_index, (format, records)) in keys.enumerate() {
            for data in records {
                put_tag_and_varint(&mut blob, RECORD_TAG, format.record_body_size(key_index, hash_index, data.len()));
                put_tag_and_varint(&mut blob, PARTITION_KEY_INDEX_TAG, key_index);
                if format.explicit_hash_key.is_some() {
                    put_tag_and_varint(&mut blob, EXPLICIT_HASH_KEY_INDEX_TAG, hash_index);
                }
                put_field(&mut blob, DATA_TAG, data);
            }
            hash_index += usize::from(format.explicit_hash_key.is_some());
        }
        let trailer = Md5::digest(&blob[MAGIC.len()..]);
        blob.extend_from_slice(&trailer);
        blob.into()
    }

    /// Encodes an aggregate in which all user records have these keys, for tests.
    #[cfg(test)]
    pub(crate) fn encode(self, records: impl Iterator<Item = Bytes>) -> Bytes {
        let records: Vec<_> = records.collect();
        Self::encode_all(std::iter::once((self, records.iter().map(|data| &data[..]))), 0)
    }

    /// Returns the encoded size of these keys in the aggregate's key tables.
    fn keys_size(self) -> usize {
        field_size(self.partition_key.len()) + self.explicit_hash_key.map_or(0, |hash| field_size(decimal_digits(hash)))
    }

    /// Returns the encoded size of a user record's fields, without the record's own tag and length prefix. The indices
    /// refer to the key tables.
    fn record_body_size(self, key_index: usize, hash_index: usize, data_len: usize) -> usize {
        let hash = self.explicit_hash_key.map_or(0, |_| 1 + length_delimiter_len(hash_index));
        1 + length_delimiter_len(key_index) + hash + field_size(data_len)
    }
}

/// Encodes an aggregate of user records with different keys, as other producers do, for tests. Each item is a partition
/// key, an optional explicit hash key, and the data.
#[cfg(test)]
pub(crate) fn encode_with_keys<'a>(records: impl IntoIterator<Item = (&'a str, Option<&'a str>, Bytes)>) -> Bytes {
    fn index(table: &mut Vec<String>, key: &str) -> u64 {
        let index = table.iter().position(|known| known == key).unwrap_or_else(|| {
            table.push(key.to_owned());
            table.len() - 1
        });
        index as u64
    }
    let mut message = AggregatedRecord::default();
    for (partition_key, explicit_hash_key, data) in records {
        let partition_key = index(&mut message.partition_keys, partition_key);
        let explicit_hash_key = explicit_hash_key.map(|key| index(&mut message.explicit_hash_keys, key));
        message.records.push(EncodedUserRecord { partition_key, explicit_hash_key, data });
    }
    super::seal(&message.encode_to_vec())
}

/// Returns the data of each user record, or `None` if `blob` is not an aggregate. For tests.
#[cfg(test)]
pub(crate) fn decode(blob: &Bytes) -> Option<Vec<Bytes>> {
    let message = super::contents(blob).map(|_| &blob[MAGIC.len()..blob.len() - TRAILER_LEN])?;
    Some(AggregatedRecord::decode(message).ok()?.records.into_iter().map(|record| record.data).collect())
}

/// Returns the encoded size of a length-delimited field with a one-byte tag and `content_len` bytes of content.
fn field_size(content_len: usize) -> usize {
    1 + length_delimiter_len(content_len) + content_len
}

/// Writes `tag` followed by `number` as a varint. The number is either the field's value or the length of the content
/// that follows.
fn put_tag_and_varint(blob: &mut Vec<u8>, tag: u8, number: usize) {
    blob.push(tag);
    encode_length_delimiter(number, blob).expect("a vector grows");
}

fn put_field(blob: &mut Vec<u8>, tag: u8, content: &[u8]) {
    put_tag_and_varint(blob, tag, content.len());
    blob.extend_from_slice(content);
}

fn decimal_digits(number: u128) -> usize {
    number.checked_ilog10().map_or(1, |log| log as usize + 1)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::client::wire::aggregate::{AggregateSummary, contents};

    fn decoded(blob: &Bytes) -> AggregatedRecord {
        AggregatedRecord::decode(&blob[MAGIC.len()..blob.len() - TRAILER_LEN]).unwrap()
    }

    #[test]
    fn the_wire_format_is_the_one_of_the_kinesis_producer_library() {
        let records = [Bytes::from_static(b"one"), Bytes::from_static(b"two")];
        let blob = AggregateFormat::new("key", None).encode(records.into_iter());
        let message = b"\x0a\x03key\x1a\x07\x08\x00\x1a\x03one\x1a\x07\x08\x00\x1a\x03two";
        let md5 = b"\x70\x37\xde\x34\x1d\x8f\xa5\x4f\xb0\x57\xe9\xd8\xcb\x91\xca\xa6";
        assert_eq!(blob, [MAGIC, message, md5].concat());

        let blob = AggregateFormat::new("k", Some(7)).encode([Bytes::from_static(b"x")].into_iter());
        let message = b"\x0a\x01k\x12\x017\x1a\x07\x08\x00\x10\x00\x1a\x01x";
        assert_eq!(blob[MAGIC.len()..blob.len() - TRAILER_LEN], message[..]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kinesis_stream_seeds::cases(256)))]
        #[test]
        fn an_aggregate_of_several_keys_is_what_prost_encodes_and_within_the_announced_size(
            keys in vec((any::<bool>(), vec(vec(any::<u8>(), 0..140), 1..3)), 1..200),
        ) {
            let names: Vec<_> = (0..keys.len()).map(|number| number.to_string()).collect();
            let keys = keys.iter().zip(&names).map(|((has_hash, records), name)| {
                (AggregateFormat::new(name, name.parse().ok().filter(|_| *has_hash)), records.iter().map(Vec::as_slice))
            });
            let blob = AggregateFormat::encode_all(keys.clone(), 0);
            let sizes = keys.clone().map(|(format, records)| format.max_added_size(records.map(<[u8]>::len)));
            prop_assert!(blob.len() <= MAGIC.len() + sizes.sum::<usize>() + TRAILER_LEN);
            let records = keys.flat_map(|(format, records)| {
                let key = str::from_utf8(format.partition_key).unwrap();
                let hash = format.explicit_hash_key.map(|_| key);
                records.map(move |data| (key, hash, Bytes::copy_from_slice(data)))
            });
            prop_assert_eq!(blob, encode_with_keys(records));
        }

        #[test]
        fn every_aggregate_has_the_announced_size_and_decodes_to_its_records(
            key in ".{1,200}",
            hash in proptest::option::of(prop_oneof![Just(0), Just(9), Just(10), Just(u128::MAX), any::<u128>()]),
            records in vec(vec(any::<u8>(), 0..300), 1..20),
        ) {
            let format = AggregateFormat::new(&key, hash);
            let records: Vec<Bytes> = records.into_iter().map(Bytes::from).collect();
            let blob = format.encode(records.iter().cloned());
            let announced =
                format.empty_size() + records.iter().map(|data| format.record_size(data.len())).sum::<usize>();
            prop_assert_eq!(blob.len(), announced);
            prop_assert_eq!(
                contents(&blob),
                Some(AggregateSummary { user_records: records.len() as u64, has_all_keys: true })
            );
            let inside = decoded(&blob);
            prop_assert_eq!(inside.partition_keys, vec![key]);
            prop_assert_eq!(inside.explicit_hash_keys, hash.iter().map(u128::to_string).collect::<Vec<_>>());
            prop_assert_eq!(inside.records.into_iter().map(|record| record.data).collect::<Vec<_>>(), records);
        }
    }
}
