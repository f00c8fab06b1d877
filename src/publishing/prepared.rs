//! A record that passed all checks.

use bytes::Bytes;

use crate::{error::KinesisError, kinesis::BatchWriter, publishing::record::Outgoing, wire::envelope};

/// The memory that a record takes in addition to its data and key, roughly.
const RECORD_OVERHEAD: usize = 256;

/// What a record counts at least, in bytes. A shard stores 1,000 records or 1 MiB a second, so a smaller record uses as
/// much of it as one of this size.
pub(super) const MIN_RECORD_COST: usize = 1 << 10;

/// The largest buffer that serves a later record. The room of any record covers it.
const MAX_PLAIN_BYTES: usize = MIN_RECORD_COST + RECORD_OVERHEAD / 4;

/// A record that is within its limits, in the form in which it waits.
#[derive(Debug, Default)]
pub(super) struct PreparedRecord {
    /// The key, and then the payload in the envelope of its headers. It is a copy: the payload may be a slice of a page
    /// that was read, and would hold all of it in memory for as long as the target stream is away.
    bytes: Vec<u8>,
    data_offset: usize,
    extras: Option<Box<RecordExtras>>,
}

/// What most records do not have.
#[derive(Debug, Default)]
struct RecordExtras {
    headers: Vec<(String, Bytes)>,
    /// The size of the envelope.
    payload_offset: usize,
    explicit_hash_key: Option<u128>,
}

impl PreparedRecord {
    /// Checks a record, and copies it.
    pub(super) fn new(record: &Outgoing) -> Result<Self, KinesisError> {
        let Outgoing { partition_key, payload, headers, explicit_hash_key, .. } = record;
        let data = envelope::encode(headers, payload.clone())?;
        record.check(&data)?;
        let payload_offset = data.len() - payload.len();
        let extras = (payload_offset > 0 || explicit_hash_key.is_some()).then(|| {
            let headers = headers.iter().map(|(name, value)| (name.clone(), Bytes::copy_from_slice(value))).collect();
            Box::new(RecordExtras { headers, payload_offset, explicit_hash_key: *explicit_hash_key })
        });
        Ok(Self { bytes: [partition_key.as_bytes(), &data].concat(), data_offset: partition_key.len(), extras })
    }

    /// Whether a record is valid, small, and only a key and a payload.
    #[inline]
    pub(super) fn is_plain(record: &Outgoing) -> bool {
        let Outgoing { partition_key, payload, headers, explicit_hash_key, .. } = record;
        partition_key.len() + payload.len() <= MAX_PLAIN_BYTES
            && explicit_hash_key.is_none()
            && !envelope::is_needed(headers, payload)
            && record.check(payload).is_ok()
    }

    /// Copies a [plain](Self::is_plain) record into the buffer of one that has [shrunk](Self::shrink).
    #[inline]
    pub(super) fn copy_from(&mut self, Outgoing { partition_key, payload, .. }: &Outgoing) {
        self.bytes.clear();
        self.bytes.reserve_exact(partition_key.len() + payload.len());
        self.bytes.extend_from_slice(partition_key.as_bytes());
        self.bytes.extend_from_slice(payload);
        self.data_offset = partition_key.len();
    }

    /// Frees its memory, except for a buffer that a plain record can use.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.bytes.capacity() > MAX_PLAIN_BYTES || self.extras.is_some() {
            *self = Self::default();
        }
    }

    /// The payload in the envelope of its headers.
    pub(super) fn data(&self) -> &[u8] {
        &self.bytes[self.data_offset..]
    }

    pub(super) fn partition_key(&self) -> &[u8] {
        &self.bytes[..self.data_offset]
    }

    pub(super) fn explicit_hash_key(&self) -> Option<u128> {
        self.extras.as_ref()?.explicit_hash_key
    }

    /// In bytes, as the service counts.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// The bytes that it occupies until it is settled.
    pub(super) fn reservation_size(&self) -> usize {
        self.size().max(MIN_RECORD_COST) + RECORD_OVERHEAD
    }

    /// Writes an entry with its keys, and with this aggregate or else its own data.
    #[inline]
    pub(super) fn write(&self, request: &mut BatchWriter, aggregate: Option<&[u8]>) {
        request.push(self.partition_key(), self.explicit_hash_key(), aggregate.unwrap_or_else(|| self.data()));
    }

    /// The record as the caller gave it.
    pub(super) fn into_outgoing(mut self) -> Outgoing {
        let RecordExtras { headers, payload_offset, explicit_hash_key } = *self.extras.take().unwrap_or_default();
        let key = String::from_utf8(self.partition_key().to_vec()).expect("it was copied from a string");
        let mut record = Outgoing::new(key, Bytes::from(self.bytes).slice(self.data_offset + payload_offset..));
        (record.headers, record.explicit_hash_key) = (headers, explicit_hash_key);
        record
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
        for (before, record) in records.iter().flat_map(|before| records.iter().map(move |record| (before, record))) {
            let mut prepared = PreparedRecord::new(before).unwrap();
            prepared.shrink();
            if PreparedRecord::is_plain(record) {
                prepared.copy_from(record);
            } else {
                prepared = PreparedRecord::new(record).unwrap();
            }
            assert_eq!(&prepared.into_outgoing(), record);
        }
    }
}
