//! A record as the Kinesis Producer Library aggregates it: a magic, a protobuf message, and the MD5 of the message.
//!
//! It is written here by hand, so that a benchmark does not read what the same code has written.

use md5::{Digest, Md5};

const MAGIC: &[u8] = b"\xf3\x89\x9a\xc2";

/// Aggregates this many user records, all with this data and the same partition key.
pub(super) fn of(user_records: usize, data: &[u8]) -> Vec<u8> {
    aggregate("key", std::iter::repeat_n(data, user_records))
}

/// Aggregates user records with this partition key, as the Kinesis Producer Library does.
pub fn aggregate(key: &str, user_records: impl Iterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    let mut message = field(1, key.as_bytes());
    for data in user_records {
        // The key is number 0 of the table.
        message.extend(field(3, &[&b"\x08\x00"[..], &field(3, data.as_ref())].concat()));
    }
    [MAGIC, &message, &Md5::digest(&message)].concat()
}

/// A field that holds bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    let mut length = bytes.len();
    while length > 0x7f {
        field.push(length.to_le_bytes()[0] | 0x80);
        length >>= 7;
    }
    field.push(length.to_le_bytes()[0]);
    field.extend_from_slice(bytes);
    field
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_aggregate_has_the_bytes_of_the_format() {
        let message = b"\x0a\x03key\x1a\x07\x08\x00\x1a\x03one\x1a\x07\x08\x00\x1a\x03one";
        assert_eq!(of(2, b"one"), [MAGIC, message, &Md5::digest(message)].concat());
        assert_eq!(field(3, &[7; 300])[..4], [0x1a, 0xac, 0x02, 7]);
    }
}
