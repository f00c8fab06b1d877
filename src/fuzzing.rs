//! The parsers of bytes that others wrote, for the fuzz targets in `fuzz/`. A build without `--cfg fuzzing` has none of
//! it.
//!
//! Each function panics where a promise is broken.

use bytes::Bytes;

use crate::{
    dead_letters, kinesis,
    wire::{
        aggregate::{self, UserRecords},
        envelope,
    },
};

/// S5: an envelope that was opened and packed again opens to the same headers and the same payload.
///
/// # Panics
///
/// If it does not.
pub fn envelope(blob: &[u8]) {
    let (headers, payload) = envelope::decode(Bytes::copy_from_slice(blob));
    let named: Vec<_> = headers.iter().map(|(name, value)| (name.to_owned(), value.clone())).collect();
    let packed = envelope::encode(&named, payload.clone()).expect("it fits: it is no longer than the blob");
    assert_eq!(envelope::decode(packed), (headers, payload));
}

/// A7: a dead letter that was read reads the same after it was written again.
///
/// # Panics
///
/// If it does not.
pub fn dead_letter(data: &[u8]) {
    dead_letters::fuzz(data);
}

/// R1: a response of GetRecords of any content, in CBOR, is an error or has records that can be read.
///
/// # Panics
///
/// If a record lies outside of the response.
pub fn get_records(body: &[u8]) {
    kinesis::fuzz_get_records(body);
}

/// R1, R11: the library reads a response or an event in JSON as the SDK does.
///
/// # Panics
///
/// If both accept it, and read different things.
pub fn json_page(body: &[u8]) {
    kinesis::compare_json_parsers(body);
}

/// Each decoder of [`payload`](crate::payload) returns values or an error, and they agree with each other.
///
/// # Panics
///
/// If one exceeds its limit or contradicts another, or if a change has no plain form.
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
        // RFC 3339 ends with the year 9999.
        if change.changed_at < std::time::UNIX_EPOCH + std::time::Duration::from_secs(253_402_300_800) {
            serde_json::to_vec(&change.plain()).expect("it has a plain form");
        }
    }
}

/// P3: a response of PutRecord or PutRecords in CBOR, of any content, is an error or has results.
///
/// # Panics
///
/// If it has more results than bytes.
pub fn put_records(body: &[u8]) {
    kinesis::fuzz_put_records(body);
}

/// R12: an aggregated record holds as many user records as its check says, or is a plain one. The bytes are its
/// message; the magic and the MD5 are added.
///
/// # Panics
///
/// If it holds more or fewer.
pub fn aggregate(message: &[u8]) {
    let blob = aggregate::seal(message);
    if let Some(contents) = aggregate::contents(&blob).filter(|contents| contents.has_all_keys) {
        assert_eq!(UserRecords::new(&blob).count() as u64, contents.user_records);
    }
}

/// A row of the lease file either cannot be read, or survives being written and read again.
///
/// # Panics
///
/// If it changes.
#[cfg(feature = "embedded")]
pub fn embedded_row(row: &[u8]) {
    crate::lease::fuzz_embedded_row(row);
}

/// A row of the lease table of any content is a lease or an error.
#[cfg(feature = "dynamodb")]
pub fn dynamodb_row(attributes: &[u8]) {
    crate::lease::fuzz_dynamodb_row(attributes);
}

/// A17: a mark of acks either cannot be read, or lists the same records after it was passed on. The bytes are its
/// groups; the checksum is added.
///
/// # Panics
///
/// If it lists others.
pub fn ack_mark(groups: &[u8]) {
    crate::state::progress::ack_mark::fuzz::check(&String::from_utf8_lossy(groups));
}

/// Z6: the state of a sink either cannot be read, or survives being written and read again.
///
/// # Panics
///
/// If it changes.
pub fn sink_state(state: &[u8]) {
    crate::database::row_state::fuzz(&String::from_utf8_lossy(state));
}

/// A connection string of PostgreSQL of any content is refused, or names a host.
///
/// # Panics
///
/// If it is accepted without one.
#[cfg(feature = "postgres")]
pub fn connection_string(connection: &[u8]) {
    crate::postgres::connector::fuzz(&String::from_utf8_lossy(connection));
}
