//! Stores the entries of one PutRecords request directly as its CBOR body.
//!
//! A publish sink writes each record straight into this buffer, which is then sent unchanged. Code that needs another
//! format decodes the entries from the buffer.

use std::fmt;

use bytes::Bytes;
use minicbor::{Decoder, Encoder, decode};

use super::items::{read_list, read_map};
use crate::{client::kinesis::PutEntry, config::stream_arn::is_arn};

/// The maximum encoded size of an entry beyond its data and partition key: member names, lengths and an explicit hash
/// key.
pub(super) const ENTRY_OVERHEAD: usize = 96;

/// The CBOR-encoded body of one PutRecords request. Clones share the buffer.
#[derive(Clone)]
pub(crate) struct PutBatch {
    pub(super) body: Bytes,
    len: usize,
}

/// Writes a [`PutBatch`].
#[derive(Debug)]
pub(crate) struct BatchWriter {
    body: Vec<u8>,
    len: usize,
}

impl BatchWriter {
    /// Starts the CBOR body of a PutRecords request for exactly `len` entries, whose data and keys total at most
    /// `bytes`. Reuses the `spare` buffer if it has about the right capacity.
    pub(crate) fn new(stream: &str, len: usize, bytes: usize, spare: Vec<u8>) -> Self {
        let max_size = stream.len() + bytes + (len + 1) * ENTRY_OVERHEAD;
        let mut buffer =
            if (bytes..2 * max_size).contains(&spare.capacity()) { spare } else { Vec::with_capacity(max_size) };
        buffer.clear();
        buffer.reserve_exact(max_size);
        let name = if is_arn(stream) { "StreamARN" } else { "StreamName" };
        let mut e = Encoder::new(&mut buffer);
        e.map(2).and_then(|e| e.str(name)?.str(stream)?.str("Records")?.array(len as u64)).expect("a vector grows");
        Self { body: buffer, len }
    }

    /// Appends an entry. `key` must be valid UTF-8.
    #[inline]
    pub(crate) fn push(&mut self, key: &[u8], explicit_hash_key: Option<u128>, data: &[u8]) {
        self.body.push(0xa2 + u8::from(explicit_hash_key.is_some()));
        write_entry(&mut self.body, key, explicit_hash_key, data);
    }

    pub(crate) fn finish(self) -> PutBatch {
        PutBatch { body: self.body.into(), len: self.len }
    }
}

/// Writes the members of an entry, without the map header. The general encoder would take five times as many
/// instructions.
#[inline]
pub(super) fn write_entry(body: &mut Vec<u8>, key: &[u8], explicit_hash_key: Option<u128>, data: &[u8]) {
    const BYTES: u8 = 0x40;
    const TEXT: u8 = 0x60;
    body.extend_from_slice(b"\x64Data");
    write_string(body, BYTES, data);
    body.extend_from_slice(b"\x6cPartitionKey");
    write_string(body, TEXT, key);
    if let Some(hash) = explicit_hash_key {
        body.extend_from_slice(b"\x6fExplicitHashKey");
        write_string(body, TEXT, hash.to_string().as_bytes());
    }
}

/// Writes a definite-length CBOR string of the given major type. A 32-bit length is enough, because a record is far
/// smaller than 4 GiB.
#[inline]
fn write_string(body: &mut Vec<u8>, major: u8, content: &[u8]) {
    match u32::try_from(content.len()).unwrap_or(u32::MAX).to_be_bytes() {
        [0, 0, 0, len @ ..24] => body.push(major | len),
        [0, 0, 0, len] => body.extend_from_slice(&[major | 0x18, len]),
        [0, 0, high, low] => body.extend_from_slice(&[major | 0x19, high, low]),
        [a, b, c, d] => body.extend_from_slice(&[major | 0x1a, a, b, c, d]),
    }
    body.extend_from_slice(content);
}

impl PutBatch {
    #[cfg(test)]
    pub(crate) fn from_entries(stream: &str, entries: &[PutEntry]) -> Self {
        let bytes = entries.iter().map(|entry| entry.data.len() + entry.partition_key.len()).sum();
        let mut writer = BatchWriter::new(stream, entries.len(), bytes, Vec::new());
        for entry in entries {
            writer.push(entry.partition_key.as_bytes(), entry.explicit_hash_key, &entry.data);
        }
        writer.finish()
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Decodes the entries from the body. Their data are slices of the batch's buffer. The JSON fallback and the
    /// PutRecord path need them as separate values.
    pub(crate) fn entries(&self) -> Vec<PutEntry> {
        let mut entries = Vec::with_capacity(self.len);
        let read = read_map(&mut Decoder::new(&self.body), |d, name| match name {
            b"Records" => read_list(d, |d| self.read_entry(d).map(|entry| entries.push(entry))),
            _ => d.skip(),
        });
        read.expect("the writer wrote them");
        entries
    }

    /// Returns the buffer for reuse by the next request. Returns an empty `Vec` instead if a clone still exists, as
    /// when a request that timed out is still being sent.
    pub(crate) fn into_spare_buffer(self) -> Vec<u8> {
        self.body.try_into_mut().map(Vec::from).unwrap_or_default()
    }

    /// Decodes one entry written by [`BatchWriter`]. Its data is a slice of the batch's buffer.
    fn read_entry(&self, d: &mut Decoder<'_>) -> Result<PutEntry, decode::Error> {
        let mut entry = PutEntry { partition_key: String::new(), explicit_hash_key: None, data: Bytes::new() };
        read_map(d, |d, name| {
            match name {
                b"Data" => entry.data = self.body.slice_ref(d.bytes()?),
                b"PartitionKey" => d.str()?.clone_into(&mut entry.partition_key),
                _ => entry.explicit_hash_key = d.str()?.parse().ok(),
            }
            Ok(())
        })?;
        Ok(entry)
    }
}

/// Omits the payload.
impl fmt::Debug for PutBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PutBatch").field("len", &self.len).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, explicit_hash_key: Option<u128>) -> PutEntry {
        PutEntry { partition_key: key.to_owned(), explicit_hash_key, data: Bytes::from_static(b"abc") }
    }

    // P3
    #[test]
    fn records_are_written_into_a_body_of_the_expected_size_and_read_back() {
        let entries = [entry("a", None), entry("b", Some(u128::MAX))];
        let batch = PutBatch::from_entries("s", &entries);
        let golden = b"\xa2\x6aStreamName\x61s\x67Records\x82\
            \xa2\x64Data\x43abc\x6cPartitionKey\x61a\
            \xa3\x64Data\x43abc\x6cPartitionKey\x61b\x6fExplicitHashKey\x78\x27340282366920938463463374607431768211455";
        assert_eq!((&batch.body[..], batch.entries()), (&golden[..], entries.into()));
        assert_eq!(batch.clone().into_spare_buffer().capacity(), 0, "it is still in use");
        assert_eq!(batch.into_spare_buffer().capacity(), 1 + 8 + 3 * ENTRY_OVERHEAD, "it did not grow");
    }

    // P3
    #[test]
    fn strings_of_any_length_are_read_back() {
        for len in [0, 23, 24, 255, 256, 65_535, 65_536] {
            let entries = [PutEntry { data: vec![7; len].into(), ..entry(&"k".repeat(len), None) }];
            assert_eq!(PutBatch::from_entries("s", &entries).entries(), entries, "{len}");
        }
    }

    // S2
    #[test]
    fn a_stream_given_by_its_arn_is_named_by_it() {
        let batch = PutBatch::from_entries("arn:aws:kinesis:us-east-1:123456789012:stream/orders", &[]);
        assert!(batch.body.starts_with(b"\xa2\x69StreamARN"));
    }
}
