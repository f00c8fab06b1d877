//! Encodes the PutRecord request, and decodes the PutRecord and PutRecords responses.

use std::{
    error::Error as StdError,
    ops::Range,
    sync::{Arc, Mutex},
};

use aws_sdk_kinesis::operation::{
    put_record::{PutRecordError, PutRecordOutput},
    put_records::{PutRecordsError, PutRecordsOutput},
};
use aws_smithy_runtime_api::client::interceptors::context::{Error as OperationError, Output};
use aws_smithy_types::error::ErrorMetadata;
use bytes::Bytes;
use minicbor::{Decoder, Encoder, decode::Error};

use super::{
    exchange::CborOperation,
    items::{read_list, read_map, read_text, skip_null, write_members},
    put_batch::{ENTRY_OVERHEAD, PutBatch, write_entry},
};
use crate::{
    client::kinesis::{PutEntry, PutReceipt, PutResults, put_result::PutResult},
    util::mutex::lock,
};

/// The PutRecord operation in CBOR, with the record to send. Encoding replaces the record's data with a slice of the
/// request body, so that the call holds only one copy.
pub(in crate::client::kinesis) struct PutRecord(pub(in crate::client::kinesis) Arc<Mutex<PutEntry>>);

/// The PutRecords operation in CBOR, with the entries to send.
pub(in crate::client::kinesis) struct PutRecords(pub(in crate::client::kinesis) PutBatch);

impl CborOperation for PutRecord {
    type Response = PutReceipt;

    /// Encodes a PutRecord request in CBOR: the members that the SDK serialized in `json`, followed by the record. The
    /// record's data then becomes a slice of the body, so that the call holds only one copy and can still fall back to
    /// JSON.
    fn encode_request(&self, json: &[u8]) -> Result<Bytes, Box<dyn StdError + Send + Sync>> {
        let PutEntry { partition_key, explicit_hash_key, data } = &mut *lock(&self.0);
        let mut e = Encoder::new(Vec::with_capacity(json.len() + data.len() + partition_key.len() + ENTRY_OVERHEAD));
        write_members(&mut e, &serde_json::from_slice(json)?, 2 + u64::from(explicit_hash_key.is_some()))?;
        let entry_offset = e.writer().len();
        write_entry(e.writer_mut(), partition_key.as_bytes(), *explicit_hash_key, data);
        let body = Bytes::from(e.into_writer());
        let mut written = Decoder::new(&body[entry_offset..]);
        *data = body.slice_ref(written.skip().and_then(|()| written.bytes())?);
        Ok(body)
    }

    fn decode_response(body: &Bytes) -> Result<PutReceipt, Error> {
        let stored = read_result(&mut Decoder::new(body))?.receipt();
        stored.ok_or_else(|| Error::message("the answer holds no sequence number"))
    }

    fn empty_output() -> Output {
        let output = PutRecordOutput::builder().shard_id("").sequence_number("").build();
        Output::erase(output.expect("all fields are set"))
    }

    fn error(meta: ErrorMetadata) -> OperationError {
        OperationError::erase(PutRecordError::generic(meta))
    }
}

impl CborOperation for PutRecords {
    type Response = PutResults;

    fn encode_request(&self, _: &[u8]) -> Result<Bytes, Box<dyn StdError + Send + Sync>> {
        Ok(self.0.body.clone())
    }

    /// Decodes a CBOR PutRecords response into one result per entry, in request order.
    fn decode_response(body: &Bytes) -> Result<PutResults, Error> {
        let mut results = PutResults::for_response(body.clone());
        read_map(&mut Decoder::new(body), |d, name| match name {
            b"Records" => read_list(d, |d| {
                match read_stored_fast(d) {
                    Some(ranges) => results.push_stored(ranges),
                    None => results.push(read_result(d)?.to_entry_result()),
                }
                Ok(())
            }),
            _ => d.skip(),
        })?;
        Ok(results)
    }

    fn empty_output() -> Output {
        let output = PutRecordsOutput::builder().set_records(Some(Vec::new())).build();
        Output::erase(output.expect("the records are set"))
    }

    fn error(meta: ErrorMetadata) -> OperationError {
        OperationError::erase(PutRecordsError::generic(meta))
    }
}

/// Parses the result of a successfully stored entry, if it has exactly the two members and the encoding that the
/// service uses. Returns the byte ranges of the shard ID and the sequence number, in that order.
///
/// Returns `None`, and consumes nothing, for any other input.
fn read_stored_fast(d: &mut Decoder<'_>) -> Option<[Range<usize>; 2]> {
    let input = d.input();
    let text = |offset: usize, name: &[u8]| {
        let (head, len) = match input.get(offset..)?.strip_prefix(name)? {
            [head @ 0x60..=0x77, ..] => (1, head - 0x60),
            [0x78, len, ..] => (2, *len),
            _ => return None,
        };
        let start = offset + name.len() + head;
        Some(start..start + usize::from(len)).filter(|text| input.get(text.clone()).is_some_and(<[u8]>::is_ascii))
    };
    let number = text(d.position() + 1, b"\x6eSequenceNumber")?;
    let shard = text(number.end, b"\x67ShardId")?;
    match (input[d.position()], input.get(shard.end)) {
        (0xa2, _) => d.set_position(shard.end),
        (0xbf, Some(0xff)) => d.set_position(shard.end + 1),
        _ => return None,
    }
    Some([shard, number])
}

/// Decodes the result for one record with the general decoder: a PutRecord response, or one entry of a PutRecords
/// response.
fn read_result<'b>(d: &mut Decoder<'b>) -> Result<PutResult<'b>, Error> {
    let mut result = PutResult::default();
    read_map(d, |d, name| {
        let member = match name {
            b"ShardId" => &mut result.shard,
            b"SequenceNumber" => &mut result.sequence_number,
            b"ErrorCode" => &mut result.code,
            b"ErrorMessage" => &mut result.message,
            _ => return d.skip(),
        };
        if !skip_null(d) {
            *member = Some(read_text(d)?);
        }
        Ok(())
    })?;
    Ok(result)
}

/// Fuzzing entry point: decodes arbitrary bytes as a PutRecord response and as a PutRecords response.
#[cfg(fuzzing)]
pub(crate) fn fuzz(body: &[u8]) {
    let body = Bytes::copy_from_slice(body);
    drop(PutRecord::decode_response(&body));
    if let Ok(results) = PutRecords::decode_response(&body) {
        assert!(results.len() <= body.len(), "a result has some bytes");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::service::FailureKind;

    fn entry(key: &str, explicit_hash_key: Option<u128>) -> PutEntry {
        PutEntry { partition_key: key.to_owned(), explicit_hash_key, data: Bytes::from_static(b"abc") }
    }

    const IN_JSON: &[u8] = br#"{"StreamName":"s"}"#;

    // P1
    #[test]
    fn a_record_is_written_as_members_of_its_request() {
        let body = b"\xa4\x6aStreamName\x61s\x64Data\x43abc\x6cPartitionKey\x61k\x6fExplicitHashKey\x617";
        let call = PutRecord(Arc::new(entry("k", Some(7)).into()));
        let written = call.encode_request(IN_JSON).unwrap();
        assert_eq!((&written[..], &*lock(&call.0)), (&body[..], &entry("k", Some(7))));
        assert!(written.as_ptr_range().contains(&lock(&call.0).data.as_ptr()), "its own copy is freed");
    }

    // P3
    #[test]
    fn each_record_has_its_own_result() {
        let body = b"\xbf\x71FailedRecordCount\x02\x6eEncryptionType\xf6\x67Records\x9f\
            \xbf\x6eSequenceNumber\x617\x67ShardId\x61s\x69ErrorCode\xf6\x6cErrorMessage\xf6\xff\
            \xbf\x6eSequenceNumber\x618\x67ShardId\x61t\xff\xa2\x6eSequenceNumber\x619\x67ShardId\x61u\
            \xbf\x69ErrorCode\x6fInternalFailure\x6cErrorMessage\x64slow\xff\
            \xbf\x67ShardId\x61s\xff\xff\xff";
        let results = PutRecords::decode_response(&Bytes::from_static(body)).unwrap();
        let results: Vec<_> = results
            .iter()
            .map(|result| match result.map(PutReceipt::from) {
                Ok(put) => (put.shard.to_string(), put.sequence_number.to_string()),
                Err(failed) => (format!("{:?}", failed.kind()), failed.to_string()),
            })
            .collect();
        let lost = "kinesis:PutRecords failed: the answer holds no sequence number; the records may be stored";
        let expected = [
            ("s", "7"),
            ("t", "8"),
            ("u", "9"),
            (&format!("{:?}", FailureKind::Unavailable), "kinesis:PutRecords failed: InternalFailure: slow"),
            (&format!("{:?}", FailureKind::Unreadable), lost),
        ];
        assert_eq!(results, expected.map(|(kind, text)| (kind.to_owned(), text.to_owned())));
    }

    // P1
    #[test]
    fn a_response_without_a_sequence_number_is_an_error() {
        let read = |body| PutRecord::decode_response(&Bytes::from_static(body));
        let put = read(b"\xa2\x6eSequenceNumber\x617\x67ShardId\x61s").unwrap();
        assert_eq!((put.shard.as_str(), put.sequence_number.as_str()), ("s", "7"));
        for body in [&b"\xa0"[..], b"\xa1\x67ShardId\x61s", b"<html>", b""] {
            assert!(read(body).is_err(), "{body:x?}");
        }
    }
}
