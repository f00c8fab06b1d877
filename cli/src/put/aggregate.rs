//! Unpacks a Kinesis Producer Library (KPL) aggregate that was read from a file. Does no I/O.

use kinesis_stream::Bytes;
use md5::{Digest, Md5};
use prost::Message;

const MAGIC: &[u8] = b"\xf3\x89\x9a\xc2";

/// The maximum size of a key, in bytes. It fits the 256 characters that Kinesis allows.
const MAX_KEY_BYTES: usize = 1_024;

/// The protobuf message of a KPL aggregate. Its records refer to their keys by index.
#[derive(Message)]
pub(super) struct Aggregate {
    #[prost(string, repeated, tag = "1")]
    keys: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    hash_keys: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    records: Vec<UserRecord>,
}

#[derive(Message)]
struct UserRecord {
    #[prost(uint64, tag = "1")]
    key_index: u64,
    #[prost(uint64, optional, tag = "2")]
    hash_key_index: Option<u64>,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

impl Aggregate {
    /// Decodes an aggregate. Returns `None` for a plain record, even if it starts with the magic number.
    pub(super) fn parse(data: &[u8]) -> Option<Self> {
        let (message, checksum) = data.strip_prefix(MAGIC)?.split_last_chunk::<16>()?;
        if Md5::digest(message).as_slice() != checksum {
            return None;
        }
        Self::decode(message).ok().filter(|aggregate| !aggregate.records.is_empty())
    }

    /// Fails if a key is too long, because each user record would copy it. `outer_key` is that of the whole record.
    pub(super) fn check_keys(&self, outer_key: Option<&str>) -> Result<(), String> {
        let mut keys = self.keys.iter().chain(&self.hash_keys).map(String::as_str).chain(outer_key);
        if keys.any(|key| key.len() > MAX_KEY_BYTES) {
            return Err(format!("the aggregated record has a key of over {MAX_KEY_BYTES} bytes; correct its producer"));
        }
        Ok(())
    }

    /// Returns the partition key, explicit hash key and data of each user record.
    pub(super) fn user_records(&self) -> impl Iterator<Item = (Option<&str>, Option<u128>, &[u8])> {
        self.records.iter().map(|record| {
            // Some producers write a placeholder such as `undefined` for a missing hash key.
            let hash_key = record.hash_key_index.and_then(|index| table_entry(&self.hash_keys, index)?.parse().ok());
            (table_entry(&self.keys, record.key_index), hash_key, &record.data[..])
        })
    }
}

fn table_entry(table: &[String], index: u64) -> Option<&str> {
    table.get(usize::try_from(index).ok()?).map(String::as_str)
}
