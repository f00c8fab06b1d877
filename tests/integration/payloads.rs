//! The decoders of the module `payload`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::CString,
    io::Write,
    time::{Duration, UNIX_EPOCH},
};

use flate2::{
    Compression,
    write::{GzEncoder, ZlibEncoder},
};
use kinesis_stream::{
    payload::{self, ChangeKind, PayloadError, TableChange, serde_dynamo::AttributeValue},
    prelude::*,
    testing::{self, Verdict},
};
use serde_json::{Value, json};

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

fn zlib(plain: &[u8]) -> Vec<u8> {
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

fn zstd(plain: &[u8]) -> Vec<u8> {
    zstd::encode_all(plain, 1).unwrap()
}

#[track_caller]
fn assert_refused<T>(result: Result<T, PayloadError>, cause: &str) {
    let message = result.map(drop).unwrap_err().to_string();
    assert!(message.contains(cause), "{message}");
}

#[test]
fn a_payload_decompresses_whole_or_not_at_all() {
    for (compress, name) in [(gzip as fn(&[u8]) -> _, "as gzip"), (zstd, "as zstd")] {
        let one = compress(b"one ");
        assert_eq!(payload::decompress(&[one.clone(), compress(b"two")].concat()).unwrap(), "one two");
        assert_refused(payload::decompress(&[&one, &b"trailing garbage"[..]].concat()), name);
        for length in 4..one.len() {
            assert_refused(payload::decompress(&one[..length]), name);
        }
    }
    assert_eq!(payload::decompress(&[b"\x50\x2a\x4d\x18\0\0\0\0".to_vec(), zstd(b"one")].concat()).unwrap(), "one");
    assert_eq!(payload::decompress("plain").unwrap(), "plain");
}

#[test]
fn zlib_is_decompressed_at_any_level_and_window_size() {
    for header in [b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda", b"\x18\x95"] {
        assert_eq!(payload::decompress(&[&header[..], &zlib(b"one")[2..]].concat()).unwrap(), "one");
    }
    let padded = [&zlib(b"one "), &b"\n"[..], &zlib(b""), &zlib(b"two"), b"\0\0"].concat();
    assert_eq!(payload::decompress(&padded).unwrap(), "one two");
}

#[test]
fn a_payload_that_only_begins_like_zlib_is_unchanged_under_any_limit() {
    let whole = zlib(&b"one ".repeat(100));
    let mut wrong_checksum = whole.clone();
    *wrong_checksum.last_mut().unwrap() ^= 1;
    let protobuf = b"\x08\x1d\x12\x03one".to_vec();
    let binary = [wrong_checksum, protobuf, [&whole, &b"garbage"[..]].concat()];
    let truncated = (0..whole.len()).map(|length| whole[..length].to_vec());
    let texts = ["x^2 + y^2", "x = 1", "HKD 12.50", "80,Main Street", "hbase", "(See above)"].map(Vec::from);
    for bytes in truncated.chain(binary).chain(texts) {
        for limit in [0, 10, usize::MAX] {
            assert_eq!(payload::decompress_at_most(&bytes, limit).unwrap(), bytes, "limit {limit}");
        }
    }
}

#[test]
fn padding_after_a_member_or_a_frame_is_skipped() {
    for compress in [gzip, zstd] {
        for padding in [&[0; 512][..], b"\n", b"\r\n"] {
            let padded = [&compress(b"one "), padding, &compress(b"two"), padding].concat();
            assert_eq!(payload::decompress(&padded).unwrap(), "one two", "{padding:?}");
            assert_refused(payload::decompress(&[&padded, &b"garbage"[..]].concat()), "cannot decode");
        }
    }
}

#[tokio::test]
async fn half_a_surrogate_pair_becomes_a_replacement_character() {
    let (text, mended) = (r#"{"\ude00":"a\ud83d \ud83d\ude00 \\ud83d"}"#, json!({"\u{fffd}": "a\u{fffd} 😀 \\ud83d"}));
    assert_eq!(payload::json(text), Ok(mended.clone()));
    assert_eq!(payload::json_lines(&format!("1\n{text}")), Ok(vec![json!(1), mended.clone()]));
    assert_eq!(testing::delivery(text).build().0.json::<Value>().unwrap().payload(), &mended);
    assert_refused(payload::json_lines::<Value>(r#""\ud83d" oops"#), "expected value at line 1 column 10");
    let logs = String::from_utf8(payload::decompress(&logs("DATA_MESSAGE")).unwrap().into()).unwrap();
    assert_eq!(payload::cloudwatch_logs(&logs.replace("done", r"cut \ud83d")).unwrap()[1].message, "cut \u{fffd}");
}

#[test]
fn a_record_may_hold_several_messages_of_cloudwatch_logs() {
    let members = ["DATA_MESSAGE", "CONTROL_MESSAGE", "DATA_MESSAGE"].map(logs).concat();
    let plain = payload::decompress(&members).unwrap();
    // Firehose may compress its file again.
    for record in [gzip(&plain), plain.to_vec(), gzip(&members), members] {
        let events = payload::cloudwatch_logs(&record).unwrap();
        assert_eq!(events.iter().map(|event| &*event.id).collect::<Vec<_>>(), ["1", "2", "1", "2"]);
    }
    assert_refused(payload::cloudwatch_logs(" "), "as CloudWatch Logs data");
}

#[test]
fn decompression_stops_at_the_limit() {
    for compress in [gzip, zlib, zstd] {
        let block = compress(&vec![0; 1 << 20]);
        assert_eq!(payload::decompress_at_most(&block, 1 << 20).unwrap().len(), 1 << 20);
        assert_eq!(payload::decompress_at_most(&block, usize::MAX).unwrap().len(), 1 << 20);
        assert_refused(payload::decompress_at_most(&block, (1 << 20) - 1), "more than 1048575 bytes");
        // A decoder that read on would report the garbage.
        let large = [block.repeat(34), b"garbage".to_vec()].concat();
        assert_refused(payload::decompress(&large), "more than 33554432 bytes");
    }
}

#[test]
fn json_lines_may_have_any_line_end_or_none() {
    for separator in ["\n", "\r\n", "\r", "\n \n\n", ""] {
        for (start, end) in [("", ""), ("\u{feff}", separator), (separator, "")] {
            let text = format!("{start}{{\"a\":\n1}}{separator}{{\"a\":\"}}{{\"}}{end}");
            assert_eq!(payload::json_lines(&text), Ok(vec![json!({"a": 1}), json!({"a": "}{"})]), "{text:?}");
        }
        assert_eq!(payload::json_lines::<Value>(separator), Ok(vec![]));
    }
    assert_refused(payload::json_lines::<Value>("{}\n\n{oops}\n{}"), "line 3 column 2");
    assert_refused(payload::json_lines::<Value>("{}\n{\"a\":"), "EOF while parsing a value at line 2");
}

#[test]
fn json_lines_names_a_token_that_json_lacks() {
    let table = [
        ("[NaN]", "NaN"),
        ("[-Infinity]", "Infinity"),
        ("# a", "comments"),
        ("// a", "comments"),
        ("```", "Markdown"),
        ("{'a':1}", "single quotes"),
    ];
    for (line, cause) in table {
        assert_refused(payload::json_lines::<Value>(&format!("{{}}\r\n{line}")), cause);
    }
}

#[test]
fn json_names_what_the_payload_is_instead() {
    let table = [
        (gzip(b"{}"), "compressed with gzip"),
        (zstd(b"{}"), "compressed with zstd"),
        (zlib(b"{}"), "begins like zlib"),
        (b"H4sIAAAA".to_vec(), "Base64"),
        (b"\xff\xfe{\0}\0".to_vec(), "UTF-16"),
        (b"\xfe\xff\0{\0}".to_vec(), "UTF-16"),
        (b"{\0}\0".to_vec(), "UTF-16"),
        (b"\0{\0}".to_vec(), "UTF-16"),
        (b"\xff\xfe\0\0".to_vec(), "UTF-32"),
        ([&[3, 0][..], &[0xb7; 16], b"{}"].concat(), "header of the Glue Schema Registry (use `payload::glue`"),
        ([&[3, 5][..], &[0xb7; 16], &zlib(b"{}")].concat(), "use `payload::glue`"),
        (b"eyJhIjoxfQ==".to_vec(), "JSON in Base64"),
        (b"W3siYSI6\nMX1dCg\n".to_vec(), "JSON in Base64"),
        (b"eyJoin us".to_vec(), ": expected value"),
        (b"\0\0\0\0\x07{}".to_vec(), "Confluent's Schema Registry (skip 5 bytes)"),
        (b"\0\0\x01\x86\xa1[1]\n".to_vec(), "Confluent's Schema Registry (skip 5 bytes)"),
        (b"\xff\x01\x0bcontentType\0\0\0\x12\"application/json\"{}".to_vec(), "Spring Cloud Stream (skip 36 bytes)"),
        (b"\xff\x01\x01a\xff\xff\xff\xff{}".to_vec(), "not JSON text"),
    ];
    for (bytes, cause) in table {
        assert_refused(payload::json::<Value>(&bytes), cause);
        assert_refused(payload::json_lines::<Value>(&bytes), cause);
    }
    assert_refused(payload::json::<Value>("{}{}"), "several JSON values");
    assert_refused(payload::json::<Value>("{} oops"), "as JSON: trailing characters");
}

#[test]
fn json_describes_a_payload_that_is_not_json_text_without_guessing() {
    let table: [(&[u8], &str, &str); 8] = [
        (b"\xff\x06\0\0sNaPpY", "10 bytes, beginning with ff 06 00 00", "line 1 column 1"),
        (b"\x02\x04{}", "4 bytes, beginning with 02 04 7b 7d", "line 1 column 1"),
        (b"\x04\x22\x4d\x18\x64\x40\xa7", "7 bytes, beginning with 04 22 4d 18", "line 1 column 1"),
        (b"\xfd7zXZ\0", "6 bytes, beginning with fd 37 7a 58", "line 1 column 1"),
        (b"\xf3\x89\x9a\xc2\x0a\x01k", "7 bytes, beginning with f3 89 9a c2", "line 1 column 1"),
        (b"[\n\"caf\xc3\"]", "9 bytes, beginning with 5b 0a 22 63", "line 2 column"),
        (b"\xef\xbb\xbf\"caf\xc3", "8 bytes, beginning with ef bb bf 22", "line 1 column 5"),
        (b"\x80\x80", "2 bytes, beginning with 80 80", "line 1 column 1"),
    ];
    for (bytes, facts, place) in table {
        for error in [payload::json::<Value>(bytes).unwrap_err(), payload::json_lines::<Value>(bytes).unwrap_err()] {
            let message = error.to_string();
            assert!(message.contains(&format!("the payload is not JSON text ({facts}): ")), "{message}");
            assert!(message.contains(place) && !message.contains("UTF-8"), "{message}");
        }
    }
}

// X3
#[tokio::test]
async fn a_decoder_does_not_quote_control_characters() {
    let text = r#""\u001b[2J\n""#;
    assert_refused(payload::json::<ChangeKind>(text), r"unknown variant `\u{1b}[2J\n`");
    assert_refused(payload::json_lines::<ChangeKind>(text), r"unknown variant `\u{1b}[2J\n`");
    let error = testing::delivery(text).build().0.json::<ChangeKind>().unwrap_err();
    assert!(error.source.to_string().contains(r"`\u{1b}[2J\n`") && error.source.line() == 1, "{error:?}");
    let error = testing::delivery(text).build().0.try_map(|_| Err::<(), _>("\u{1b}")).unwrap_err();
    assert!(format!("{error:?}").contains(r"\u{1b}"), "{error:?}");
    assert_eq!(format!("{:?}", kinesis_stream::ShardId::from("\u{1b}")), r"\u{1b}");
}

#[test]
fn a_log_event_is_an_object() {
    let origin = r#""messageType":"DATA_MESSAGE","owner":"1","logGroup":"/shop","logStream":"web""#;
    assert_refused(payload::cloudwatch_logs(&format!(r#"{{{origin},"logEvents":[["",0,"",null]]}}"#)), "a log event");
}

#[test]
fn the_names_that_log_events_share_are_limited() {
    for name in ["owner", "logGroup", "logStream"] {
        let mut message: Value = payload::json(&payload::decompress(&logs("DATA_MESSAGE")).unwrap()).unwrap();
        message[name] = "🦀".repeat(512).into();
        assert_eq!(payload::cloudwatch_logs(&message.to_string()).unwrap().len(), 2);
        message[name] = "x".repeat(2_049).into();
        assert_refused(payload::cloudwatch_logs(&message.to_string()), &format!("its {name} has 2049 bytes"));
    }
}

/// Frames a body as Spring's `EmbeddedJsonHeadersMessageMapper` does.
fn spring_frame(headers: &str, body: &str) -> Vec<u8> {
    let prefixed = |part: &str| [&u32::try_from(part.len()).unwrap().to_be_bytes(), part.as_bytes()].concat();
    [prefixed(headers), prefixed(body)].concat()
}

#[test]
fn json_decoders_name_the_newer_framing_of_spring() {
    // A length from 128 to 255 makes the frame invalid UTF-8. Shorter frames are valid UTF-8.
    let padded = |length| json!({ "id": "x".repeat(length) }).to_string();
    for headers in ["{}".to_owned(), padded(10), padded(150), padded(70_000)] {
        for body in ["[1]".to_owned(), padded(150), "{}\n{}\n".to_owned()] {
            let frame = spring_frame(&headers, &body);
            let cause = format!("Spring Cloud Stream (skip {} bytes)", headers.len() + 8);
            assert_refused(payload::json::<Value>(&frame), &cause);
            assert_refused(payload::json_lines::<Value>(&frame), &cause);
            assert_refused(payload::cloudwatch_logs(&frame), &cause);
            assert_refused(payload::table_change(&frame), &cause);
        }
    }
}

#[test]
fn json_does_not_name_spring_for_a_payload_that_only_resembles_its_framing() {
    let body = json!({ "id": "x".repeat(150) }).to_string();
    let frame = spring_frame("{}", &body);
    let similar = [
        frame[..frame.len() - 1].to_vec(),
        [&frame[..], b"\n"].concat(),
        spring_frame("", &body),
        spring_frame("[]", &body),
        spring_frame("{key}", &body),
        spring_frame("{} {}", &body),
        spring_frame("{}", &"x".repeat(150)),
    ];
    for bytes in similar {
        assert_refused(payload::json::<Value>(&bytes), "not JSON text");
    }
    // The schema id ends with the byte of an opening brace.
    assert_refused(payload::json::<Value>(b"\0\0\0\x02{{}"), "Confluent's Schema Registry");
}

#[tokio::test(start_paused = true)]
async fn deliveries_and_batches_skip_a_byte_order_mark_and_name_the_cause() {
    let decoded = |text: &'static str| testing::delivery(text).build().0.json::<u8>();
    assert_eq!(*decoded("\u{feff}7").unwrap().payload(), 7);
    let error = decoded("7\n8").unwrap_err().source;
    assert!(error.to_string().contains("several JSON values"), "{error}");
    assert_eq!((error.line(), error.column()), (2, 1));
    let (batch, malformed) = testing::batch(["\u{feff}7", "7 8"]).0.json::<u8>();
    assert_eq!(batch.payloads().collect::<Vec<_>>(), [&7]);
    assert!(malformed[0].source.to_string().contains("several JSON values"));
}

fn logs(kind: &str) -> Vec<u8> {
    let message = json!({
        "messageType": kind, "owner": "123456789012", "logGroup": "/shop", "logStream": "web", "policyLevel": "ACCOUNT",
        "logEvents": [
            {"id": "1", "timestamp": 1_700_000_000_123_u64, "message": "GET /", "extractedFields": {"verb": "GET"}},
            {"id": "2", "timestamp": 1_700_000_000_124_u64, "message": "done"},
        ],
    });
    gzip(message.to_string().as_bytes())
}

#[tokio::test(start_paused = true)]
async fn log_records_become_events_and_a_bad_one_a_dead_letter() {
    let truncated = logs("DATA_MESSAGE")[..40].to_vec();
    let records = [logs("CONTROL_MESSAGE"), truncated.clone(), logs("DATA_MESSAGE")].map(testing::delivery);
    let stream = KinesisStream::reliable("logs").dead_letter("bad").max_attempts(u32::MAX);
    let (records, verdicts) = testing::subscription(records).stream(stream).await;
    let events = records.split_each(payload::cloudwatch_logs).map_ok(|event| {
        let json = json!(event.payload());
        event.ack();
        json
    });
    let events: Vec<_> = events.try_collect().await.unwrap();
    let last = json!({
        "owner": "123456789012", "logGroup": "/shop", "logStream": "web",
        "id": "2", "timestamp": 1_700_000_000_124_u64, "message": "done",
    });
    assert_eq!((&events[0]["extractedFields"], &events[1..]), (&json!({"verb": "GET"}), &[last][..]));
    assert_eq!([verdicts.get(0), verdicts.get(2)], [Verdict::Acked, Verdict::Acked]);
    let [letter] = &verdicts.dead_letters()[..] else { panic!("one dead letter") };
    assert_eq!(letter.record().payload(), &truncated);
    assert!(letter.reason().starts_with("cannot decode the payload as gzip"), "{}", letter.reason());
    assert_refused(payload::cloudwatch_logs(&logs("OTHER")), "unknown variant `OTHER`");
    assert_refused(payload::cloudwatch_logs("{}"), "as CloudWatch Logs data: missing field `messageType`");
}

#[test]
fn nested_extracted_fields_are_limited_in_the_whole_payload() {
    let decode = |messages: usize, events: usize, field: &str| {
        let event = format!(r#"{{"id":"1","timestamp":1,"message":"\"[[\\","extractedFields":{{"a":{field}}}}}"#);
        let events = vec![event; events].join(",");
        let origin = r#""messageType":"DATA_MESSAGE","owner":"1","logGroup":"/shop","logStream":"web""#;
        let payload = format!(r#"{{{origin},"logEvents":[{events}]}}"#).repeat(messages);
        payload::cloudwatch_logs(&payload).map(|events| events.len())
    };
    let objects = |count: usize| format!("[{}]", vec![r#"{"":0}"#; count].join(","));
    assert_eq!(decode(1, 1, &objects(140_000)), Ok(1));
    assert_eq!(decode(1, 2_000, &json!(objects(100)).to_string()), Ok(2_000));
    for (messages, events, count) in [(1, 1, 160_000), (1, 1_600, 100), (1_600, 1, 100)] {
        assert_refused(decode(messages, events, &objects(count)), "over 1 MiB");
    }
}

fn removal(time: u64, unit: Option<&str>, user: &Value) -> String {
    let mut change = json!({
        "awsRegion": "eu-west-1", "eventID": "e1", "eventName": "REMOVE", "userIdentity": user, "tableName": "orders",
        "recordFormat": "application/json", "eventSource": "aws:dynamodb",
        "dynamodb": {
            "ApproximateCreationDateTime": time, "Keys": {"id": {"S": "a"}}, "SizeBytes": 20,
            "OldImage": {"id": {"S": "a"}, "cents": {"N": "7"}},
        },
    });
    if let Some(unit) = unit {
        change["dynamodb"]["ApproximateCreationDateTimePrecision"] = unit.into();
    }
    change.to_string()
}

#[test]
fn a_table_change_of_an_emulator_has_its_time_in_seconds() {
    for (time, millis) in [("1700000000", 0), ("1700000000.25", 250), ("1.7E9", 0)] {
        let change = payload::table_change(&removal(999, None, &Value::Null).replace("999", time)).unwrap();
        assert_eq!(change.changed_at, UNIX_EPOCH + Duration::from_millis(1_700_000_000_000 + millis));
    }
}

#[test]
fn a_table_change_has_its_time_in_either_unit() {
    let table = [
        (1_700_000_000_123, None, 1_700_000_000_123_000),
        (1_700_000_000_123_456, None, 1_700_000_000_123_456),
        (5, Some("MILLISECOND"), 5_000),
        (1_700_000_000_123, Some("MICROSECOND"), 1_700_000_000_123),
    ];
    for (time, unit, micros) in table {
        let change = payload::table_change(&removal(time, unit, &Value::Null)).unwrap();
        assert_eq!((change.changed_at, change.is_expiry), (UNIX_EPOCH + Duration::from_micros(micros), false));
    }
    for time in [0, 99_999_999, u64::MAX] {
        assert_refused(payload::table_change(&removal(time, None, &Value::Null)), "neither milliseconds");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expiry_is_decoded_from_a_delivery_with_its_origin_and_its_old_image() {
    let text = removal(1_700_000_000_123, None, &json!({"type": "Service", "principalId": "dynamodb.amazonaws.com"}));
    assert_refused(payload::table_change(&text).unwrap().typed::<u8>(), "OldImage: ");
    let delivery = testing::delivery(text).build().0.try_map(|bytes| payload::table_change(bytes)?.typed()).unwrap();
    let change: &TableChange<Value> = delivery.payload();
    assert_eq!([&change.id, &change.region, &change.table], ["e1", "eu-west-1", "orders"]);
    assert_eq!((change.kind, change.is_expiry), (ChangeKind::Remove, true));
    assert_eq!(change.keys.inner()["id"], AttributeValue::S("a".into()));
    assert_eq!((&change.old_image, &change.new_image), (&Some(json!({"id": "a", "cents": 7})), &None));
}

/// The insertion of an item whose key is the bytes 1, 2, 3.
fn insertion(image: &Value) -> String {
    let change = json!({
        "awsRegion": "eu-west-1", "eventID": "e1", "eventName": "INSERT", "userIdentity": null, "tableName": "orders",
        "dynamodb": {"ApproximateCreationDateTime": 1_700_000_000_120_u64, "Keys": {"id": {"B": "QVFJRA=="}}, "NewImage": image},
    });
    change.to_string()
}

const DIGITS_38: &str = "12345678901234567890123456789012345678";

fn every_attribute() -> TableChange<payload::serde_dynamo::Item> {
    let image = json!({
        "price": {"N": "1234567890.123456789"}, "serial": {"N": DIGITS_38}, "rate": {"N": "0.25"},
        "sizes": {"NS": ["1E+2", "-7"]}, "tags": {"SS": ["a"]}, "note": {"NULL": true}, "state": {"S": "Paid"},
        "hash": {"B": "QVFJRA=="}, "hashes": {"BS": ["QVFJRA==", ""]},
        "nested": {"M": {"7": {"L": [{"B": "QVFJRA=="}]}}}, "gift": {"M": {"Wrapped": {"BOOL": true}}},
    });
    payload::table_change(&insertion(&image)).unwrap()
}

#[test]
fn a_table_change_has_exact_numbers_and_bytes_raw_and_typed() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    enum State {
        Paid,
        Wrapped(bool),
    }
    #[derive(serde::Deserialize)]
    struct Order {
        price: String,
        serial: u128,
        rate: f32,
        sizes: BTreeSet<i8>,
        note: Option<String>,
        state: State,
        gift: State,
        hash: Vec<u8>,
        hashes: Vec<CString>,
        nested: BTreeMap<u8, [[u8; 3]; 1]>,
    }
    let raw = every_attribute();
    assert_eq!(raw.keys["id"], AttributeValue::B(vec![1, 2, 3]));
    assert_eq!(raw.new_image.as_ref().unwrap()["serial"], AttributeValue::N(DIGITS_38.into()));
    let Order { price, serial, rate, sizes, note, state, gift, hash, hashes, nested } =
        raw.typed().unwrap().new_image.unwrap();
    assert_eq!((&*price, &*serial.to_string(), rate, note), ("1234567890.123456789", DIGITS_38, 0.25, None));
    assert_eq!((sizes, state, gift), ([-7, 100].into(), State::Paid, State::Wrapped(true)));
    assert_eq!((hash, nested), (vec![1, 2, 3], [(7, [[1, 2, 3]])].into()));
    assert_eq!(hashes, [c"\x01\x02\x03".to_owned(), CString::default()]);
}

#[test]
fn a_table_change_loses_nothing_as_a_value_or_as_plain_json() {
    let value = every_attribute().typed::<Value>().unwrap().new_image.unwrap();
    let exact = json!(["1234567890.123456789", DIGITS_38, 0.25, [100, -7], [1, 2, 3]]);
    assert_eq!(json!(["price", "serial", "rate", "sizes", "hash"].map(|name| &value[name])), exact);
    assert_eq!(json!({ "change": every_attribute().plain() })["change"]["new_image"], value);
    let plain = [
        r#"{"id":"e1","region":"eu-west-1","table":"orders","kind":"INSERT","is_expiry":false,"#,
        r#""changed_at":"2023-11-14T22:13:20.120000Z","keys":{"id":[1,2,3]},"old_image":null,"new_image":{"#,
        r#""gift":{"Wrapped":true},"hash":[1,2,3],"hashes":[[1,2,3],[]],"nested":{"7":[[1,2,3]]},"note":null,"#,
        r#""price":1234567890.123456789,"rate":0.25,"serial":12345678901234567890123456789012345678,"#,
        r#""sizes":[100,-7],"state":"Paid","tags":["a"]}}"#,
    ];
    assert_eq!(serde_json::to_string(&every_attribute().plain()).unwrap(), plain.concat());
}

#[test]
fn an_attribute_that_does_not_fit_is_named() {
    let change = |attribute: Value| payload::table_change(&insertion(&json!({"a": {"M": {"b": attribute}}})));
    let typed = |attribute| change(attribute).unwrap().typed::<BTreeMap<String, BTreeMap<String, u64>>>();
    assert_refused(typed(json!({"N": "1.5"})), r#"NewImage: "a": "b": 1.5 does not fit u64"#);
    assert_refused(typed(json!({"N": DIGITS_38})), "does not fit u64");
    assert_refused(typed(json!({"S": "1"})), "invalid type: string");
    assert_refused(change(json!({"B": "AQID"})), r#"NewImage: "a": "b": it has one layer of Base64"#);
    assert_refused(change(json!({"NS": ["NaN"]})), r#""NaN" is not a number"#);
}
