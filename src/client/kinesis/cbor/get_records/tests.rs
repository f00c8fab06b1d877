use minicbor::{Encoder, data::IanaTag};
use proptest::{collection::vec, prelude::*};

use super::*;
use crate::client::kinesis::PageRecords;

/// What a record of a response came to: data, key, number, time.
type Read = (Vec<u8>, Option<String>, String, Option<i64>);

fn all(records: &PageRecords) -> Vec<Read> {
    let record = |index| {
        let (record, number) = (records.get(index).unwrap(), records.sequence_number(index).unwrap());
        (record.data.to_vec(), record.key().map(str::to_owned), number.to_owned(), record.arrived_at)
    };
    (0..records.len()).map(record).collect()
}

fn read(body: &[u8]) -> Result<GetRecordsResponse, Error> {
    GetRecords::decode_response(&Bytes::copy_from_slice(body))
}

/// As the service writes it: maps and lists without a length, a time in milliseconds under tag 1.
const GOLDEN: &[u8] = b"\xbf\x67Records\x9f\
    \xbf\x6eSequenceNumber\x78\x3849590338271490256608559692538361571095921575989136588898\
    \x78\x1bApproximateArrivalTimestamp\xc1\x1b\x00\x00\x01\xa0\x13\xac\xcc\x38\
    \x64Data\x43abc\x6cPartitionKey\x61k\x6eEncryptionType\xf6\xff\
    \xff\x71NextShardIterator\x64next\x72MillisBehindLatest\x19\x03\xe8\xff";

const NUMBER: &str = "49590338271490256608559692538361571095921575989136588898";

// R1
#[test]
fn a_response_of_the_service_is_read() {
    let GetRecordsResponse { page, has_times_in_seconds, .. } = read(GOLDEN).unwrap();
    assert_eq!(
        (page.next_iterator.as_deref(), page.millis_behind, has_times_in_seconds),
        (Some("next"), Some(1_000), false)
    );
    let record = (b"abc".to_vec(), Some("k".to_owned()), NUMBER.to_owned(), Some(1_787_036_486_712));
    assert_eq!(all(&page.records), [record]);
    assert!(page.children.is_empty());
}

#[test]
fn the_data_of_a_record_is_a_slice_of_the_response() {
    let body = Bytes::from_static(GOLDEN);
    let records = GetRecords::decode_response(&body).unwrap().page.records;
    let at = GOLDEN.windows(4).position(|bytes| bytes == b"\x43abc").unwrap() + 1;
    assert_eq!(records.get(0).unwrap().data.as_ptr(), body[at..].as_ptr());
}

#[test]
fn every_prefix_of_a_response_is_an_error() {
    for end in 0..GOLDEN.len() {
        assert!(read(&GOLDEN[..end]).is_err(), "{end}");
    }
}

#[test]
fn a_response_with_lengths_base64_and_seconds_is_read() {
    let mut e = Encoder::new(Vec::new());
    e.map(4)
        .unwrap()
        .str("MillisBehindLatest")
        .unwrap()
        .i8(-5)
        .unwrap()
        .str("NextShardIterator")
        .unwrap()
        .null()
        .unwrap();
    e.str("Unknown").unwrap().begin_array().unwrap().map(1).unwrap().str("x").unwrap().u8(1).unwrap().end().unwrap();
    e.str("Records").unwrap().array(2).unwrap();
    e.map(3).unwrap().str("Data").unwrap().str("YWJj").unwrap().str("SequenceNumber").unwrap().str("1").unwrap();
    e.str("ApproximateArrivalTimestamp").unwrap().i64(1_700_000_000).unwrap();
    e.map(3)
        .unwrap()
        .str("SequenceNumber")
        .unwrap()
        .begin_str()
        .unwrap()
        .str("1")
        .unwrap()
        .str("2")
        .unwrap()
        .end()
        .unwrap();
    e.str("PartitionKey").unwrap().null().unwrap();
    e.str("Data").unwrap().begin_bytes().unwrap().bytes(b"de").unwrap().bytes(b"f").unwrap().end().unwrap();

    let GetRecordsResponse { page, has_times_in_seconds, .. } = read(&e.into_writer()).unwrap();
    assert_eq!((page.next_iterator, page.millis_behind, has_times_in_seconds), (None, Some(0), true));
    let first = (b"abc".to_vec(), None, "1".to_owned(), Some(1_700_000_000_000));
    assert_eq!(all(&page.records), [first, (b"def".to_vec(), None, "12".to_owned(), None)]);
}

// H4
#[test]
fn the_last_page_names_the_children() {
    let body = b"\xa2\x67Records\x80\x6bChildShards\x81\xa3\x67ShardId\x61c\x6cParentShards\x82\x61a\x61b\
        \x6cHashKeyRange\xa2\x6fStartingHashKey\x610\x6dEndingHashKey\x619";
    let fetched = read(body).unwrap().page;
    let hash_keys = ShardHashRange::parse("0", "9");
    let child = ListedShard { id: "c".into(), parents: vec!["a".into(), "b".into()], closed: false, hash_keys };
    assert_eq!((fetched.records.len(), fetched.next_iterator, fetched.children), (0, None, vec![child]));
}

#[test]
fn a_response_that_lies_is_an_error_and_costs_no_memory() {
    let bodies: [(&str, &[u8]); 7] = [
        ("no CBOR", b"<html>"),
        ("no map", b"\x80"),
        ("2^62 records", b"\xa1\x67Records\x9b\x40\0\0\0\0\0\0\0"),
        ("2^62 bytes of data", b"\xa1\x67Records\x81\xa1\x64Data\x5b\x40\0\0\0\0\0\0\0"),
        ("no number", b"\xa1\x67Records\x81\xa1\x64Data\x41a"),
        ("2^62 bytes of key", b"\xa1\x67Records\x81\xa1\x6cPartitionKey\x7b\x40\0\0\0\0\0\0\0"),
        ("a number that is no text", b"\xa1\x67Records\x81\xa1\x6eSequenceNumber\x62\xff\xff"),
    ];
    for (what, body) in bodies {
        assert!(read(body).is_err(), "{what}");
    }
}

// R1
#[test]
fn a_record_with_a_malformed_field_is_read() {
    let table: [(&[u8], &[u8], Option<&str>); 8] = [
        (b"\x6cPartitionKey\x64a\xed\xa0\xbd", b"", Some("a\u{fffd}")),
        (b"\x6cPartitionKey\x79\0\x02\xffa", b"", Some("\u{fffd}a")),
        // A character in two pieces.
        (b"\x6cPartitionKey\x7f\x61\xc3\x61\xa4\xff", b"", Some("\u{e4}")),
        (b"\x6cPartitionKey\x41k", b"", Some("k")),
        (b"\x6cPartitionKey\x81\x07", b"", None),
        (b"\x64Data\x61?", b"?", None),
        (b"\x64Data\x18\x2a", b"\x18\x2a", None),
        (b"\x78\x1bApproximateArrivalTimestamp\xc1\x61x", b"", None),
    ];
    for (field, data, key) in table {
        let answer = read(&[b"\xa1\x67Records\x81\xa2", field, b"\x6eSequenceNumber\x611"].concat()).unwrap();
        let record = (data.to_vec(), key.map(str::to_owned), "1".to_owned(), None);
        assert_eq!((all(&answer.page.records), answer.has_malformed), (vec![record], true), "{field:x?}");
    }
    assert!(!read(GOLDEN).unwrap().has_malformed);
}

/// A record with each field, in a map with a length or without.
fn ordinary_record(data: &[u8], has_length: bool) -> Vec<u8> {
    let mut e = Encoder::new(Vec::new());
    if has_length { e.map(5) } else { e.begin_map() }.unwrap();
    e.str("Data").unwrap().bytes(data).unwrap().str("PartitionKey").unwrap().str("key").unwrap();
    e.str("SequenceNumber").unwrap().str(NUMBER).unwrap().str("EncryptionType").unwrap().str("KMS").unwrap();
    e.str("ApproximateArrivalTimestamp").unwrap().tag(IanaTag::Timestamp).unwrap().i64(1_787_036_486_712).unwrap();
    if !has_length {
        e.end().unwrap();
    }
    e.into_writer()
}

/// Whether the patterns read this record. If they do, the decoder has to read the same, and find nothing odd.
fn is_ordinary(record: Vec<u8>) -> bool {
    let Some((spans, end)) = fast_path::parse_record(&record, 0) else { return false };
    let body = Bytes::from(record);
    let (mut fast, mut any, mut d) = (RecordsBuilder::new(body.clone()), PageReader::new(&body), Decoder::new(&body));
    fast.push(spans);
    any.read_record_slow(&mut d).unwrap();
    assert_eq!((all(&fast.finish()), end), (all(&any.records.finish()), d.position()));
    assert!(!any.has_times_in_seconds && !any.has_malformed);
    true
}

// R1
#[test]
fn a_record_of_any_size_is_ordinary() {
    for size in [0, 23, 24, 255, 256, 65_535, 65_536] {
        assert!([true, false].iter().all(|has_length| is_ordinary(ordinary_record(&vec![7; size], *has_length))));
    }
}

// R1
#[test]
fn patterns_and_decoder_agree_whichever_byte_of_a_record_is_damaged() {
    for whole in [true, false].map(|has_length| ordinary_record(b"abc", has_length)) {
        for at in 0..whole.len() {
            assert!(!is_ordinary(whole[..at].to_vec()), "{at}");
            for byte in 0..=u8::MAX {
                let mut damaged = whole.clone();
                damaged[at] = byte;
                is_ordinary(damaged);
            }
        }
    }
}

proptest! {
    // R1
    #[test]
    fn every_record_of_a_damaged_response_can_be_read(
        damages in vec((0..GOLDEN.len(), any::<u8>()), 1..9),
        end in GOLDEN.len() / 2..=GOLDEN.len(),
    ) {
        let mut body = GOLDEN.to_vec();
        for (at, byte) in damages {
            body[at] = byte;
        }
        if let Ok(answer) = read(&body[..end]) {
            prop_assert_eq!(all(&answer.page.records).len(), answer.page.records.len());
        }
    }
}
