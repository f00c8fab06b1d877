//! A validated record, encoded for sending.

use bytes::Bytes;

use crate::{client::wire::envelope, error::KinesisError, publishing::record::Outgoing};

/// The approximate memory that a record uses in addition to its data and key, in bytes.
const RECORD_OVERHEAD: usize = 256;

/// The minimum size that a record counts as, in bytes. A shard stores 1,000 records or 1 MiB per second, so a smaller
/// record uses as much of the quota as a record of this size.
pub(super) const MIN_RECORD_COST: usize = 1 << 10;

/// The largest buffer that is kept for reuse. Even the smallest record's reservation covers a buffer of this size.
const MAX_PLAIN_BYTES: usize = MIN_RECORD_COST + RECORD_OVERHEAD / 4;

/// A validated record, in the compact form in which a sink holds it.
#[derive(Debug, Default)]
pub(super) struct PreparedRecord {
    /// The partition key, followed by the payload in its header envelope. The payload is copied because it may be a
    /// slice of a page that was read, and would keep that whole page in memory while the target stream is unavailable.
    bytes: Vec<u8>,
    data_offset: usize,
    extras: Option<Box<RecordExtras>>,
}

/// The fields that most records do not need, boxed to keep `PreparedRecord` small.
#[derive(Debug, Default)]
struct RecordExtras {
    headers: Vec<(String, Bytes)>,
    /// The size of the envelope in front of the payload.
    payload_offset: usize,
    explicit_hash_key: Option<u128>,
}

impl PreparedRecord {
    /// Validates a record, and copies it with its headers encoded in the envelope.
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

    /// Returns whether a record is valid, fits into a reusable buffer, and needs neither an envelope nor an explicit
    /// hash key. The sink copies such a record into a recycled buffer, without an allocation.
    #[inline]
    pub(super) fn is_plain(record: &Outgoing) -> bool {
        let Outgoing { partition_key, payload, headers, explicit_hash_key, .. } = record;
        partition_key.len() + payload.len() <= MAX_PLAIN_BYTES
            && explicit_hash_key.is_none()
            && !envelope::is_needed(headers, payload)
            && record.check(payload).is_ok()
    }

    /// Overwrites `self` with a [plain](Self::is_plain) record, reusing the buffer. `self` must be empty or have been
    /// [shrunk](Self::shrink).
    #[inline]
    pub(super) fn copy_from(&mut self, Outgoing { partition_key, payload, .. }: &Outgoing) {
        self.bytes.clear();
        self.bytes.reserve_exact(partition_key.len() + payload.len());
        self.bytes.extend_from_slice(partition_key.as_bytes());
        self.bytes.extend_from_slice(payload);
        self.data_offset = partition_key.len();
    }

    /// Prepares the record for reuse: frees its memory, unless it holds only a buffer of the size of a plain record.
    #[inline]
    pub(super) fn shrink(&mut self) {
        if self.bytes.capacity() > MAX_PLAIN_BYTES || self.extras.is_some() {
            *self = Self::default();
        }
    }

    /// Returns the data to send: the payload, in its header envelope if it needs an envelope.
    pub(super) fn data(&self) -> &[u8] {
        &self.bytes[self.data_offset..]
    }

    pub(super) fn partition_key(&self) -> &[u8] {
        &self.bytes[..self.data_offset]
    }

    pub(super) fn explicit_hash_key(&self) -> Option<u128> {
        self.extras.as_ref()?.explicit_hash_key
    }

    /// Returns the size in bytes as Kinesis counts it: partition key plus data.
    pub(super) fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the bytes of the sink's capacity that the record reserves until it is settled.
    pub(super) fn reservation_size(&self) -> usize {
        self.size().max(MIN_RECORD_COST) + RECORD_OVERHEAD
    }

    /// Reconstructs the record as it was submitted. A `PublishError` returns it to the caller.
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
