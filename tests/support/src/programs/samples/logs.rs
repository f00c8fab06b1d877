//! Synthetic records in the format of a CloudWatch Logs subscription filter.

use std::{io::Write, ops::Range};

use flate2::{Compression, write::GzEncoder};
use kinesis_stream::payload;
use serde_json::{Value, json};

use crate::programs::{Failure, Ledger};

/// The partition key and the payload of the record with this number.
#[must_use]
#[expect(clippy::missing_panics_doc, reason = "writing to memory succeeds")]
pub fn record(number: u64) -> (String, Vec<u8>) {
    let event = |id: u64| {
        let message = format!("{} request {id} took {} ms", if is_debug(id) { "DEBUG" } else { "INFO" }, id % 97);
        let (time, fields) = (1_767_225_600_000 + id * 500, json!({ "took": (id % 97).to_string() }));
        json!({ "id": id.to_string(), "timestamp": time, "message": message, "extractedFields": fields })
    };
    let host = format!("host-{}", number % 41);
    let log_group = ["/shop/checkout", "München", ""][(number % 3) as usize];
    let message = json!({
        "messageType": if is_control(number) { "CONTROL_MESSAGE" } else { "DATA_MESSAGE" },
        "owner": "123456789012",
        "logGroup": log_group,
        "logStream": host,
        "subscriptionFilters": ["archive"],
        "logEvents": ids(number).map(event).collect::<Vec<_>>(),
    });
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let payload = gzip.write_all(message.to_string().as_bytes()).and_then(|()| gzip.finish());
    (host, payload.expect("writing to memory succeeds"))
}

/// The ids that belong in the archive after this many records, in ascending order.
#[must_use]
pub fn expected(records: u64) -> Ledger {
    let ids = (0..records).filter(|number| !is_control(*number)).flat_map(ids);
    ids.filter(|id| !is_debug(*id)).map(|id| ("", id.to_string())).collect()
}

/// The ids of the events in a compressed file of JSON Lines.
pub fn ids_in_json_lines(file: &kinesis_stream::Bytes) -> Result<Vec<String>, Failure> {
    let events: Vec<Value> = payload::json_lines(&payload::decompress(file)?)?;
    events.iter().map(|event| Ok(event["id"].as_str().ok_or("an event has no id")?.to_owned())).collect()
}

/// A record has 0 to 28 events.
fn ids(number: u64) -> Range<u64> {
    number * 30..number * 30 + number % 29
}

fn is_control(number: u64) -> bool {
    number % 50 == 1
}

fn is_debug(id: u64) -> bool {
    id.is_multiple_of(4)
}
