//! A record that passed all checks.

use bytes::Bytes;

use super::error::PublishError;
use crate::{kinesis::PutEntry, publishing::record::Outgoing, wire::envelope};

/// The memory that a record takes in addition to its data and key, roughly.
const OVERHEAD: usize = 256;

/// What a record counts at least, in bytes. A shard stores 1,000 records or 1 MiB a second, so a smaller record uses as
/// much of it as one of this size.
pub(super) const LEAST_COST: usize = 1 << 10;

/// A record that is within its limits, in the form in which it waits.
///
/// A sink holds tens of thousands of them, so they do not fit into a cache, and each allocation costs a miss at every
/// step. Hence data and key share one.
#[derive(Debug)]
pub(super) struct Prepared {
    /// The payload in the envelope of its headers, and then the key. It is a copy: the payload may be a slice of a page
    /// that was read, and would hold all of it in memory for as long as the target stream is away.
    bytes: Bytes,
    key_at: usize,
    extras: Option<Box<Extras>>,
}

/// What most records do not have.
#[derive(Debug, Default)]
struct Extras {
    headers: Vec<(String, Bytes)>,
    /// The size of the envelope.
    payload_at: usize,
    explicit_hash_key: Option<u128>,
}

impl Prepared {
    pub(super) fn new(record: Outgoing) -> Result<Self, PublishError> {
        let data = envelope::encode(&record.headers, record.payload.clone());
        let data = match data.and_then(|data| record.check(&data).map(|()| data)) {
            Ok(data) => data,
            Err(cause) => return Err(PublishError::new(record, 0, cause)),
        };
        let Outgoing { partition_key, payload, mut headers, explicit_hash_key, .. } = record;
        for (_, value) in &mut headers {
            *value = Bytes::copy_from_slice(value);
        }
        let payload_at = data.len() - payload.len();
        let has_extras = payload_at > 0 || explicit_hash_key.is_some();
        Ok(Self {
            bytes: [&data[..], partition_key.as_bytes()].concat().into(),
            key_at: data.len(),
            extras: has_extras.then(|| Box::new(Extras { headers, payload_at, explicit_hash_key })),
        })
    }

    /// The payload in the envelope of its headers.
    pub(super) fn data(&self) -> &[u8] {
        &self.bytes[..self.key_at]
    }

    pub(super) fn partition_key(&self) -> &[u8] {
        &self.bytes[self.key_at..]
    }

    pub(super) fn explicit_hash_key(&self) -> Option<u128> {
        self.extras.as_ref()?.explicit_hash_key
    }

    /// In bytes, as the service counts.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The bytes that it occupies until it is settled.
    pub(super) fn room(&self) -> usize {
        self.size().max(LEAST_COST) + OVERHEAD
    }

    /// An entry of a request with its keys, and with this aggregate or else its own data.
    pub(super) fn put_entry(&self, aggregate: Option<Bytes>) -> PutEntry {
        let data = aggregate.unwrap_or_else(|| self.bytes.slice(..self.key_at));
        PutEntry { partition_key: self.key_text(), explicit_hash_key: self.explicit_hash_key(), data }
    }

    /// The record as the caller gave it.
    pub(super) fn into_outgoing(mut self) -> Outgoing {
        let Extras { headers, payload_at, explicit_hash_key } = *self.extras.take().unwrap_or_default();
        let mut record = Outgoing::new(self.key_text(), self.bytes.slice(payload_at..self.key_at));
        (record.headers, record.explicit_hash_key) = (headers, explicit_hash_key);
        record
    }

    fn key_text(&self) -> String {
        String::from_utf8(self.partition_key().to_vec()).expect("it was copied from a string")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // P3
    #[test]
    fn a_record_comes_back_as_it_was_given() {
        let records = [
            Outgoing::new("zwölf", "payload"),
            Outgoing::new("key", ""),
            Outgoing::new("key", "payload").explicit_hash_key(7),
            Outgoing::new("key", "payload").header("b", "1").header("a", ""),
            Outgoing::new("key", &b"RSK2\0\0\0\0looks like an envelope"[..]),
        ];
        for record in records {
            assert_eq!(Prepared::new(record.clone()).unwrap().into_outgoing(), record);
        }
    }
}
