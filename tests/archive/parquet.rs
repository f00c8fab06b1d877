//! Parquet files, read back row by row. `examples/archive/count.py` has readers that share no code with the writer.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use kinesis_stream::{
    Bytes,
    archive::{
        Archive, Encoder, Files, Parquet,
        object_store::{ObjectStore, ObjectStoreExt, memory::InMemory},
    },
    payload,
    prelude::*,
    testing,
};
use parquet::{
    basic::Compression,
    file::reader::{FileReader, SerializedFileReader},
};
use serde::Serialize;
use serde_json::{Value, json, value::RawValue};

const ORDER: &str = "message order {
    required int64 id;
    optional int64 at (TIMESTAMP(MILLIS, true));
    optional group customer { required binary name (STRING); optional int32 born (DATE); }
    optional group lines (LIST) {
        repeated group list {
            optional group element {
                required int64 price (DECIMAL(10, 2));
                optional group tags (LIST) { repeated group list { optional binary element (STRING); } }
            }
        }
    }
    optional group counts (MAP) { repeated group key_value { required binary key (STRING); optional int32 value; } }
    optional binary rest (JSON);
}";

pub(crate) fn add<T: Serialize>(file: &mut Parquet, item: T) -> Result<usize, String> {
    file.add(&testing::delivery("").build().0.map(|_| item)).map_err(|error| error.to_string())
}

fn rows(file: Bytes) -> Vec<String> {
    let file = SerializedFileReader::new(file).unwrap();
    assert!(matches!(file.metadata().row_group(0).column(0).compression(), Compression::ZSTD(_)));
    file.get_row_iter(None).unwrap().map(|row| row.unwrap().to_string()).collect()
}

pub(crate) fn finish(file: Parquet) -> Vec<String> {
    rows(Encoder::<u8>::finish(file).unwrap().into())
}

#[tokio::test]
async fn nested_rows_come_back_and_an_item_that_does_not_fit_leaves_no_trace() {
    let mut file = Parquet::new(ORDER).unwrap();
    let lines = json!([{"price": 1.5, "tags": ["a", null]}, null, {"price": "-2", "tags": []}, {"price": 3}]);
    let misfits = [
        (json!({}), "field `id`: it is required"),
        (json!({"id": 1.5}), "field `id`: expected a whole number"),
        (json!({"id": 1, "at": "soon"}), "field `at`"),
        (json!({"id": 1, "customer": {"born": 3}}), "field `customer.name`"),
        (json!({"id": 1, "lines": [{"price": 1}, {"price": 0.001}]}), "field `lines.element.price`"),
        (json!({"id": 1, "lines": {"price": 1}}), "field `lines`: expected a sequence"),
        (json!({"id": 1, "counts": {"a": 1, "b": 1_u64 << 40}}), "field `counts.value`"),
        (json!({"id": 1, "new": 1}), "the schema lacks `new`"),
        (json!([1]), "expected a struct or a map"),
    ];
    let items = [
        json!({"id": 1}),
        json!({"id": 2, "at": "2026-01-01T01:00:00.5+01:00", "customer": {"name": "ä", "born": "1969-12-31"}}),
        json!({"id": 3, "lines": lines, "counts": {"a": 1, "b": null}, "rest": {"x": [1]}}),
        json!({"id": 4, "lines": [], "counts": {}, "customer": null}),
    ];
    for item in items {
        add(&mut file, item).unwrap();
        for (misfit, says) in &misfits {
            let refused = add(&mut file, misfit).unwrap_err();
            assert!(refused.contains(says), "{refused}");
        }
    }
    let expected = [
        "{id: 1, at: null, customer: null, lines: null, counts: null, rest: null}",
        r#"{id: 2, at: 2026-01-01 00:00:00.500 +00:00, customer: {name: "ä", born: 1969-12-31}, lines: null, counts: null, rest: null}"#,
        r#"{id: 3, at: null, customer: null, lines: [{price: 1.50, tags: ["a", null]}, null, {price: -2.00, tags: []}, {price: 3.00, tags: null}], counts: {"a" -> 1, "b" -> null}, rest: "{"x":[1]}"}"#,
        "{id: 4, at: null, customer: null, lines: [], counts: {}, rest: null}",
    ];
    assert_eq!(finish(file), expected);
}

#[tokio::test]
async fn a_struct_a_map_and_raw_json_make_the_same_row() {
    #[derive(Serialize)]
    struct Order {
        unknown: (u8, u8),
        counts: BTreeMap<char, u8>,
        at: std::time::SystemTime,
        id: u8,
    }
    let mut file = Parquet::new(ORDER).unwrap().ignore_unknown_fields();
    let at = UNIX_EPOCH + Duration::from_millis(1_500);
    add(&mut file, Order { unknown: (1, 2), counts: [('a', 1)].into(), at, id: 7 }).unwrap();
    let text = r#"{"id": 7, "at": 1500, "counts": {"a": 1}, "unknown": {}}"#;
    add(&mut file, serde_json::from_str::<Value>(text).unwrap()).unwrap();
    add(&mut file, RawValue::from_string(text.into()).unwrap()).unwrap();
    let row =
        r#"{id: 7, at: 1970-01-01 00:00:01.500 +00:00, customer: null, lines: null, counts: {"a" -> 1}, rest: null}"#;
    assert_eq!(finish(file), [row; 3]);
}

#[tokio::test]
async fn no_number_is_rounded_and_no_key_is_doubled() {
    #[derive(Serialize)]
    struct Twice {
        #[serde(rename = "1")]
        one: f64,
        #[serde(flatten)]
        rest: BTreeMap<String, f64>,
    }
    let schema = "message m {
        optional fixed_len_byte_array(16) sum (DECIMAL(38, 2));
        optional binary rest (JSON);
        optional group point (LIST) { repeated group list { optional double element; } }
        optional group by_id (MAP) { repeated group key_value { required int32 key; optional double value; } }
        optional group by_name (MAP) { repeated group key_value { required binary key (STRING); optional double value; } }
    }";
    let mut file = Parquet::new(schema).unwrap();
    let text = r#"{"sum": 1234567890123456.78, "rest": {"b":123456789012345678901234,"a":1}, "by_id": {"1": 2}}"#;
    add(&mut file, RawValue::from_string(text.into()).unwrap()).unwrap();
    assert!(add(&mut file, serde_json::from_str::<Value>(text).unwrap()).unwrap_err().contains("field `sum`"));
    add(&mut file, BTreeMap::from([("sum", 19.99_f32)])).unwrap();
    add(&mut file, BTreeMap::from([("point", [f64::NAN, 1.0])])).unwrap();
    for field in ["by_id", "by_name"] {
        let twice = Twice { one: 1.0, rest: [("0".into(), 0.0), ("1".into(), 2.0)].into() };
        assert!(add(&mut file, BTreeMap::from([(field, twice)])).unwrap_err().contains("a key appears twice"));
    }
    let before_1970 = BTreeMap::from([("sum", UNIX_EPOCH - Duration::from_secs(1))]);
    assert!(add(&mut file, before_1970).unwrap_err().contains("field `sum`"));
    let expected = [
        r#"{sum: 1234567890123456.78, rest: "{"b":123456789012345678901234,"a":1}", point: null, by_id: {1 -> 2.0}, by_name: null}"#,
        "{sum: 19.99, rest: null, point: null, by_id: null, by_name: null}",
        "{sum: null, rest: null, point: [NaN, 1.0], by_id: null, by_name: null}",
    ];
    assert_eq!(finish(file), expected);
}

#[tokio::test]
async fn a_file_of_many_blocks_keeps_its_rows_in_order() {
    let mut file = Parquet::new(ORDER).unwrap();
    for id in 0..5_000 {
        add(&mut file, json!({"id": id, "counts": {format!("k{id}"): id, "x": null}})).unwrap();
        add(&mut file, json!({"id": id, "counts": {"a": 1, "b": "two"}})).unwrap_err();
    }
    let row = |id| {
        format!(
            r#"{{id: {id}, at: null, customer: null, lines: null, counts: {{"k{id}" -> {id}, "x" -> null}}, rest: null}}"#
        )
    };
    assert_eq!(finish(file), (0..5_000).map(row).collect::<Vec<_>>());
}

#[test]
fn a_schema_that_cannot_be_written_is_refused_at_once() {
    let schemas = [
        ("", "expected `message NAME"),
        ("message m { required int64 }", "expected `message NAME"),
        ("message m { }", "no fields"),
        ("message m { repeated int32 n; }", "`n` must be required or optional"),
        ("message m { required int96 at; }", "the type of `at`"),
        ("message m { required int32 a; required int32 A; }", "`A` appears twice"),
        ("message m { required int32 a; } required int32 b; }", "after the end"),
        ("message m { required group g (JSON) { required int32 n; } }", "the group `g`"),
        ("message m { required group l (LIST) { repeated group array { required int32 n; } } }", "`l` must hold"),
        ("message m { required group l (LIST) { repeated int32 n; } }", "`l` must hold"),
    ];
    for (schema, says) in schemas {
        let refused = Parquet::new(schema).unwrap_err().to_string();
        assert!(refused.contains(says), "{schema}: {refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_item_that_does_not_fit_is_one_dead_letter() {
    let bucket = Arc::new(InMemory::new());
    let archive = Archive::new(Arc::clone(&bucket) as _, "");
    let stream = archive.resume(KinesisStream::reliable("orders").dead_letter("bad-orders"));
    let (records, verdicts) =
        testing::subscription([r#"{"id":1}"#, r#"{"id":"2"}"#, r#"{"id":3}"#]).stream(stream).await;
    let empty = Parquet::new("message order { required int32 id; }").unwrap();
    let files = Files::new(move || empty.clone()).no_time_folders();
    archive.write(records.decode_each(payload::json::<Value>), files).await.unwrap();
    let files: Vec<_> = bucket.list(Some(&"data".into())).try_collect().await.unwrap();
    let ([file], [letter]) = (&files[..], &verdicts.dead_letters()[..]) else { panic!("{files:?}") };
    assert_eq!(file.location.extension(), Some("parquet"));
    assert_eq!(rows(bucket.get(&file.location).await.unwrap().bytes().await.unwrap()), ["{id: 1}", "{id: 3}"]);
    assert!(letter.reason().contains("field `id`"), "{letter:?}");
}

#[tokio::test]
async fn a_change_of_a_table_keeps_its_digits_and_bytes_and_half_a_surrogate_pair_is_mended() {
    let schema = "message m {
        optional int64 changed_at (TIMESTAMP(MILLIS, true));
        optional group new_image {
            optional fixed_len_byte_array(16) price (DECIMAL(38, 9)); optional binary hash; optional binary note (STRING);
        }
    }";
    let mut file = Parquet::new(schema).unwrap().ignore_unknown_fields();
    let change = json!({
        "awsRegion": "eu-west-1", "eventID": "e1", "eventName": "INSERT", "tableName": "orders",
        "dynamodb": {
            "ApproximateCreationDateTime": 1_700_000_000_120_u64, "Keys": {},
            "NewImage": {"price": {"N": "1234567890.123456789"}, "hash": {"B": "QVFJRA=="}, "note": {"NULL": true}},
        },
    });
    add(&mut file, kinesis_stream::payload::table_change(&change.to_string()).unwrap().plain()).unwrap();
    add(&mut file, RawValue::from_string(r#"{"new_image": {"note": "cut \ud83d"}}"#.into()).unwrap()).unwrap();
    let expected = [
        "{changed_at: 2023-11-14 22:13:20.120 +00:00, new_image: {price: 1234567890.123456789, hash: [1, 2, 3], note: null}}",
        "{changed_at: null, new_image: {price: null, hash: null, note: \"cut \u{fffd}\"}}",
    ];
    assert_eq!(finish(file), expected);
}
