//! Entry points for the fuzz targets in `fuzz/`, which exercise the parsers of external input. This module is only
//! compiled with `--cfg fuzzing`.
//!
//! Each function panics if the property that it checks is violated.

use bytes::Bytes;

use crate::{
    client::{
        kinesis,
        wire::{
            aggregate::{self, UserRecords},
            envelope,
        },
    },
    engine::dead_letters,
};

/// Checks that an envelope that is decoded and then encoded again decodes to the same headers and payload (S5).
///
/// # Panics
///
/// Panics if the round trip changes the headers or the payload.
pub fn envelope(blob: &[u8]) {
    let (headers, payload) = envelope::decode(Bytes::copy_from_slice(blob));
    let named: Vec<_> = headers.iter().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    let packed = envelope::encode(&named, payload.clone()).expect("it fits: it is no longer than the blob");
    assert_eq!(envelope::decode(packed), (headers, payload));
}

/// Checks that a parsed dead letter is unchanged after it is written and parsed again (A7).
///
/// # Panics
///
/// Panics if the round trip changes the dead letter.
pub fn dead_letter(data: &[u8]) {
    dead_letters::fuzz(data);
}

/// Checks that an arbitrary CBOR `GetRecords` response decodes either to an error or to readable records (R1).
///
/// # Panics
///
/// Panics if a record lies outside the response body.
pub fn get_records(body: &[u8]) {
    kinesis::fuzz_get_records(body);
}

/// Checks that the library parses a JSON response or event in the same way as the SDK (R1, R11).
///
/// # Panics
///
/// Panics if both parsers accept the input but produce different results.
pub fn json_page(body: &[u8]) {
    kinesis::compare_json_parsers(body);
}

/// Checks that each [`payload`](crate::payload) decoder returns either values or an error, and that the decoders agree
/// with each other.
///
/// # Panics
///
/// Panics if a decoder exceeds its size limit or contradicts another decoder, or if a DynamoDB change cannot be
/// serialized as plain JSON.
#[cfg(all(feature = "cloudwatch-logs", feature = "dynamodb-changes", feature = "glue"))]
pub fn payload(bytes: &[u8]) {
    use serde_json::Value;

    use crate::payload;

    const LIMIT: usize = 1 << 16;
    if let Ok(record) = payload::glue(&bytes.to_vec().into()) {
        assert!(record.body.len() <= payload::DECOMPRESSION_LIMIT);
        assert_eq!(record.encode() == bytes, bytes[1] == 0);
        assert_eq!(payload::glue(&record.encode_compressed()).as_ref(), Ok(&record));
        if let Ok((index, message)) = record.split_message_index() {
            let rebuilt = payload::GlueRecord::new(record.schema_version_id, message.clone()).with_message_index(index);
            assert_eq!(rebuilt.split_message_index(), Ok((index, message)));
        }
    }
    let Ok(plain) = payload::decompress_at_most(bytes, LIMIT) else { return };
    assert!(plain.len() <= LIMIT || plain == bytes);
    if let Ok(value) = payload::json::<Value>(&plain) {
        assert_eq!(payload::json_lines(&plain), Ok(vec![value]));
    }
    drop(payload::cloudwatch_logs(bytes).map(|events| serde_json::to_vec(&events).expect("events serialize")));
    if let Ok(change) = payload::table_change(&plain) {
        change.clone().typed::<Value>().expect("any item is a value");
        // RFC 3339 cannot represent times after the year 9999.
        if change.changed_at < std::time::UNIX_EPOCH + std::time::Duration::from_secs(253_402_300_800) {
            serde_json::to_vec(&change.plain()).expect("it has a plain form");
        }
    }
}

/// Checks that an arbitrary CBOR `PutRecord` or `PutRecords` response decodes either to an error or to results (P3).
///
/// # Panics
///
/// Panics if the response has more results than bytes.
pub fn put_records(body: &[u8]) {
    kinesis::fuzz_put_records(body);
}

/// Checks that an aggregated record either yields the number of user records that `aggregate::contents` counted, or is
/// treated as a plain record (R12).
///
/// `message` is the Protobuf message. This function adds the magic bytes and the MD5 checksum.
///
/// # Panics
///
/// Panics if the two counts differ.
pub fn aggregate(message: &[u8]) {
    let blob = aggregate::seal(message);
    if let Some(contents) = aggregate::contents(&blob).filter(|contents| contents.has_all_keys) {
        assert_eq!(UserRecords::new(&blob).count() as u64, contents.user_records);
    }
}

/// Checks that a row of the embedded lease file either fails to decode, or survives an encode and decode round trip.
///
/// # Panics
///
/// Panics if the round trip changes the row.
#[cfg(feature = "embedded")]
pub fn embedded_row(row: &[u8]) {
    crate::lease::fuzz_embedded_row(row);
}

/// Checks that an arbitrary row of the DynamoDB lease table decodes either to a lease or to an error.
#[cfg(feature = "dynamodb")]
pub fn dynamodb_row(attributes: &[u8]) {
    crate::lease::fuzz_dynamodb_row(attributes);
}

/// Checks that an ack mark either fails to decode, or lists the same records after it is encoded again (A17).
///
/// `groups` is the part of the mark that lists the records. This function adds the checksum.
///
/// # Panics
///
/// Panics if the re-encoded mark lists different records.
pub fn ack_mark(groups: &[u8]) {
    crate::engine::state::progress::ack_mark::fuzz::check(&String::from_utf8_lossy(groups));
}

/// Checks that a sink's stored state either fails to parse, or survives a write and parse round trip (Z6).
///
/// # Panics
///
/// Panics if the round trip changes the state.
pub fn sink_state(state: &[u8]) {
    crate::sinks::database::row_state::fuzz(&String::from_utf8_lossy(state));
}

/// Checks that an arbitrary PostgreSQL connection string is either rejected or names a host.
///
/// # Panics
///
/// Panics if a connection string without a host is accepted.
#[cfg(feature = "postgres")]
pub fn connection_string(connection: &[u8]) {
    crate::client::postgres::connector::fuzz(&String::from_utf8_lossy(connection));
}
