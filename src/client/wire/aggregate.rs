//! Detects, decodes and encodes the aggregated records of the Kinesis Producer Library (R12), without I/O.
//!
//! An [aggregated record](https://github.com/awslabs/amazon-kinesis-producer/blob/master/aggregation-format.md)
//! consists of a magic number, a protobuf message with the user records, and the message's MD5 digest as a trailer. Any
//! payload may happen to start with the four magic bytes. So, as in the KCL, a blob with a wrong trailer or an
//! unparsable message is treated as a plain record.

#[cfg(any(test, fuzzing))]
use bytes::{BufMut, Bytes, BytesMut};
use md5::{Digest, Md5};

#[cfg(not(feature = "kpl"))]
mod disabled;
#[cfg(feature = "kpl")]
mod encode;
mod message;
mod user_records;

#[cfg(not(feature = "kpl"))]
pub(crate) use self::disabled::NoAggregates as AggregateFormat;
#[cfg(feature = "kpl")]
pub(crate) use self::encode::AggregateFormat;
#[cfg(all(test, feature = "kpl"))]
pub(crate) use self::encode::{decode, encode_with_keys};
pub(crate) use self::{message::AggregateSummary, user_records::UserRecords};

const MAGIC: &[u8] = b"\xf3\x89\x9a\xc2";

/// The size of an MD5 digest, in bytes.
const TRAILER_LEN: usize = 16;

/// Builds an aggregated record from a protobuf message, by adding the magic number and the MD5 trailer.
#[cfg(any(test, fuzzing))]
pub(crate) fn seal(message: &[u8]) -> Bytes {
    let mut blob = BytesMut::with_capacity(MAGIC.len() + message.len() + TRAILER_LEN);
    blob.put_slice(MAGIC);
    blob.put_slice(message);
    blob.put_slice(&Md5::digest(message));
    blob.freeze()
}

/// Returns whether `blob` is a valid aggregated record.
pub(crate) fn is_aggregated(blob: &[u8]) -> bool {
    contents(blob).is_some()
}

/// Validates `blob` as a KPL aggregated record and returns its summary (the number of user records, and whether their
/// key indices are valid), or `None` for a plain record. A blob without the magic number costs one comparison.
pub(crate) fn contents(blob: &[u8]) -> Option<AggregateSummary> {
    let (message, trailer) = blob.strip_prefix(MAGIC)?.split_last_chunk::<TRAILER_LEN>()?;
    let is_checksum_valid = !message.is_empty() && Md5::digest(message).as_slice() == trailer;
    is_checksum_valid.then(|| message::summarize(message))?
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two user records, `one` and `two`, both with the partition key `key`.
    const MESSAGE: &[u8] = b"\x0a\x03key\x1a\x07\x08\x00\x1a\x03one\x1a\x07\x08\x00\x1a\x03two";
    const MD5: &[u8] = b"\x70\x37\xde\x34\x1d\x8f\xa5\x4f\xb0\x57\xe9\xd8\xcb\x91\xca\xa6";
    const MD5_OF_NOTHING: &[u8] = b"\xd4\x1d\x8c\xd9\x8f\x00\xb2\x04\xe9\x80\x09\x98\xec\xf8\x42\x7e";

    const MD5_OF_X: &[u8] = b"\x9d\xd4\xe4\x61\x26\x8c\x80\x34\xf5\xc8\x56\x4e\x15\x5c\x67\xa6";

    // R12
    #[test]
    fn an_aggregated_record_is_recognised_by_its_magic_and_its_trailer() {
        let contents = contents(&[MAGIC, MESSAGE, MD5].concat());
        assert_eq!(contents, Some(AggregateSummary { user_records: 2, has_all_keys: true }));
    }

    // R12, K2, K3
    #[test]
    fn every_other_blob_is_a_plain_record() {
        let one_bit_off = [&MD5[..15], &[MD5[15] ^ 1]].concat();
        let table: [(&str, &[&[u8]]); 11] = [
            ("nothing", &[]),
            ("text", &[b"an order"]),
            ("half the magic", &[&MAGIC[..3]]),
            ("the magic alone", &[MAGIC]),
            ("the magic and garbage", &[MAGIC, b"garbage, and more of it than a trailer"]),
            ("the magic and less than a trailer", &[MAGIC, b"garbage"]),
            ("no message, with the right trailer", &[MAGIC, MD5_OF_NOTHING]),
            ("a message that does not parse, with the right trailer", &[MAGIC, b"x", MD5_OF_X]),
            ("a wrong trailer", &[MAGIC, MESSAGE, &one_bit_off]),
            ("a byte behind the trailer", &[MAGIC, MESSAGE, MD5, b"\0"]),
            ("no magic", &[MESSAGE, MD5]),
        ];
        for (name, parts) in table {
            assert_eq!(contents(&parts.concat()), None, "{name}");
        }
    }
}
