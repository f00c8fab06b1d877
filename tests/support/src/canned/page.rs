//! The pages of `GetRecords`: a template, made once, into which each page writes its sequence numbers, or
//! records that are formatted one by one.

use std::ops::Range;

use aws_smithy_types::base64;
use kinesis_stream_testing::cbor;
use minicbor::{Encoder, data::IanaTag};
use serde_json::json;

/// The number of digits of a sequence number, the same as in the service.
const DIGITS: usize = 56;

/// When the first record of a shard arrived, in Unix milliseconds.
const ARRIVED_AT: u64 = 1_517_363_399_650;

/// The format of a request and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Json,
    Cbor,
}

impl Format {
    /// What follows the sequence number of a record.
    pub(super) fn end_of_record(self) -> &'static [u8] {
        if self == Self::Json { br#""}"# } else { b"\xff" }
    }

    /// A response before its records, with the field that tells how to go on, and after them.
    pub(super) fn ends(self, next: Option<(&str, String)>, behind: u32) -> (Vec<u8>, Vec<u8>) {
        let page = match next {
            Some((name, next)) => json!({ "MillisBehindLatest": behind, name: next, "Records": [] }),
            None => json!({ "MillisBehindLatest": 0, "ChildShards": [], "Records": [] }),
        };
        // The records come last.
        let mut head = if self == Self::Json { page.to_string().into_bytes() } else { cbor::from_json(&page) };
        let tail = head.split_off(head.len() - 2);
        (head, tail)
    }
}

/// The response with the records at these positions of a shard, without a template.
pub(super) fn formatted(
    format: Format,
    shard: usize,
    positions: Range<usize>,
    data: &[u8],
    (next, millis_behind): (Option<(&str, String)>, u32),
) -> Vec<u8> {
    let (mut answer, tail) = format.ends(next, millis_behind);
    for (i, position) in positions.enumerate() {
        let (key, millis) = (format!("key-{position:06}"), ARRIVED_AT + position as u64);
        answer.extend_from_slice(&match format {
            Format::Json => json_record(i, &key, &base64::encode(data), millis),
            Format::Cbor => cbor_record(&key, data, millis),
        });
        answer.extend_from_slice(sequence_number(shard, position).as_bytes());
        answer.extend_from_slice(format.end_of_record());
    }
    answer.extend_from_slice(&tail);
    answer
}

/// The records of a page, with room for their sequence numbers.
#[derive(Debug)]
pub(super) struct Template {
    format: Format,
    text: Vec<u8>,
    /// Where to write the sequence numbers.
    numbers: Vec<Range<usize>>,
}

impl Template {
    /// `records` records with this data. They take turns with the first `keys` partition keys.
    pub(super) fn new(format: Format, records: usize, data: &[u8], keys: usize) -> Self {
        let encoded = if format == Format::Json { base64::encode(data) } else { String::new() };
        let mut text = Vec::new();
        let mut numbers = Vec::new();
        for i in 0..records {
            let key = format!("key-{:06}", i % keys);
            let before = match format {
                Format::Json => json_record(i, &key, &encoded, ARRIVED_AT),
                Format::Cbor => cbor_record(&key, data, ARRIVED_AT),
            };
            text.extend_from_slice(&before);
            numbers.push(text.len()..text.len() + DIGITS);
            text.resize(text.len() + DIGITS, b'0');
            text.extend_from_slice(format.end_of_record());
        }
        Self { format, text, numbers }
    }

    /// The response without a record, at the end of a shard.
    pub(super) fn empty(&self) -> Vec<u8> {
        let page = json!({ "MillisBehindLatest": 0, "Records": [] });
        if self.format == Format::Json { page.to_string().into_bytes() } else { cbor::from_json(&page) }
    }

    /// The response with the records at these positions of a shard, and the field that tells how to go on. There must
    /// be no more positions than the template has records.
    pub(super) fn fill(&self, shard: usize, positions: Range<usize>, next: Option<(&str, String)>) -> Vec<u8> {
        let numbers = &self.numbers[..positions.len()];
        let text_len = numbers.last().map_or(0, |last| last.end + self.format.end_of_record().len());
        let (head, tail) = self.format.ends(next, 0);
        let mut answer = Vec::with_capacity(head.len() + text_len + tail.len());
        let start = head.len();
        answer.extend_from_slice(&head);
        answer.extend_from_slice(&self.text[..text_len]);
        for (place, position) in numbers.iter().zip(positions) {
            write_number(&mut answer[start + place.start..start + place.end], shard, position);
        }
        answer.extend_from_slice(&tail);
        answer
    }
}

/// A record up to its sequence number.
fn json_record(index: usize, key: &str, data: &str, millis: u64) -> Vec<u8> {
    let comma = if index == 0 { "" } else { "," };
    let time = format!("{}.{:03}", millis / 1_000, millis % 1_000);
    format!(
        r#"{comma}{{"ApproximateArrivalTimestamp":{time},"PartitionKey":"{key}","Data":"{data}","SequenceNumber":""#
    )
    .into_bytes()
}

/// The same in CBOR.
pub(super) fn cbor_record(key: &str, data: &[u8], millis: u64) -> Vec<u8> {
    let mut e = Encoder::new(Vec::new());
    let mut write = || {
        e.begin_map()?.str("ApproximateArrivalTimestamp")?.tag(IanaTag::Timestamp)?.u64(millis)?;
        e.str("PartitionKey")?.str(key)?.str("Data")?.bytes(data)?.str("SequenceNumber").map(drop)
    };
    write().expect("memory takes everything");
    let mut record = e.into_writer();
    // The head of a text of 56 bytes.
    record.extend_from_slice(b"\x78\x38");
    record
}

/// The sequence number of the record at this position of a shard, counted from 0.
pub(super) fn sequence_number(shard: usize, position: usize) -> String {
    format!("49{shard:014}{position:040}")
}

/// Writes that number over as many zeros. Formatting it would cost more than the rest of a response.
fn write_number(zeros: &mut [u8], shard: usize, position: usize) {
    zeros[..2].copy_from_slice(b"49");
    write_digits(&mut zeros[2..16], shard);
    write_digits(&mut zeros[16..], position);
}

fn write_digits(zeros: &mut [u8], mut number: usize) {
    for digit in zeros.iter_mut().rev() {
        if number == 0 {
            return;
        }
        *digit += u8::try_from(number % 10).unwrap_or_default();
        number /= 10;
    }
}

/// The position that a sequence number encodes.
pub(super) fn position(sequence_number: &str) -> Option<usize> {
    sequence_number.get(16..)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_number_has_the_services_length_and_encodes_its_position() {
        let number = sequence_number(3, 1_000_001);
        assert_eq!(number.len(), DIGITS);
        assert_eq!(position(&number), Some(1_000_001));
    }

    #[test]
    fn a_formatted_page_has_the_same_records_in_both_formats() {
        let page =
            |format| formatted(format, 3, 1_000..1_002, b"hi", (Some(("NextShardIterator", "3/1".to_owned())), 0));
        let json: serde_json::Value = serde_json::from_slice(&page(Format::Json)).unwrap();
        let second = json!({
            "ApproximateArrivalTimestamp": 1_517_363_400.651,
            "PartitionKey": "key-001001",
            "Data": "aGk=",
            "SequenceNumber": sequence_number(3, 1_001),
        });
        assert_eq!((&json["Records"][1], &json["NextShardIterator"]), (&second, &json!("3/1")));
        assert_eq!(cbor::to_json(&page(Format::Cbor)).unwrap(), json);
    }

    #[test]
    fn write_number_writes_the_same_digits_as_formatting() {
        for (shard, position) in [(0, 0), (7, 1), (1_000, 1_234_567_890), (99, usize::MAX)] {
            let mut text = [b'0'; DIGITS];
            write_number(&mut text, shard, position);
            assert_eq!(text, sequence_number(shard, position).as_bytes());
        }
    }
}
