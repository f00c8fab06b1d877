//! What query engines need of the files: columns that they can open, and no value that is silently null.

use std::{
    collections::BTreeMap,
    fs, io,
    path::Path,
    sync::{Arc, LazyLock, Mutex},
};

use kinesis_stream::{
    Bytes,
    archive::{Archive, Encoder, Files, JsonLines, Parquet, object_store::memory::InMemory},
    payload,
    prelude::*,
    testing,
};
use parquet::{
    basic::ColumnOrder,
    file::reader::{FileReader, SerializedFileReader},
};
use serde_json::{Value, json, value::RawValue};
use tracing::{Dispatch, subscriber::NoSubscriber};
use tracing_subscriber::util::SubscriberInitExt;

use crate::parquet::{add, finish};

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// With one subscriber, `tracing` disables a log line for all threads if one without a subscriber reaches it first.
static SECOND_SUBSCRIBER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::new()));

/// The warnings of the archive that this thread logs during the work.
async fn warnings(work: impl Future<Output = ()> + Send) -> Vec<String> {
    LazyLock::force(&SECOND_SUBSCRIBER);
    let log = Log::default();
    let writer = log.clone();
    let _guard = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish().set_default();
    work.await;
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    text.lines().filter(|line| line.contains("WARN") && line.contains("::archive::")).map(String::from).collect()
}

#[tokio::test]
async fn a_float_has_the_old_column_order_and_no_bounds() {
    let mut file = Parquet::new("message m { optional double a; optional int32 n; optional float b; }").unwrap();
    for value in [1.0, f64::NAN] {
        add(&mut file, BTreeMap::from([("a", value), ("b", value), ("n", 7.0)])).unwrap();
    }
    let file = SerializedFileReader::new(Bytes::from(Encoder::<u8>::finish(file).unwrap())).unwrap();
    let orders = file.metadata().file_metadata().column_orders().unwrap();
    assert!(orders.iter().all(|order| matches!(order, ColumnOrder::TYPE_DEFINED_ORDER(_))), "{orders:?}");
    let columns = file.metadata().row_group(0).columns();
    assert_eq!(columns.iter().map(|column| column.statistics().is_some()).collect::<Vec<_>>(), [false, true, false]);
}

#[tokio::test]
async fn a_field_whose_name_differs_in_case_fills_its_column() {
    let schema = "message m { optional int32 id; optional int32 userid; optional group Geo { optional int32 Zip; } }";
    let mut file = Parquet::new(schema).unwrap().ignore_unknown_fields();
    for item in [r#"{"userId": 1, "geo": {"ZIP": 2}}"#, r#"{"ID": 9, "id": 3, "userId": 4}"#, r#"{"id": 5, "iD": 9}"#] {
        add(&mut file, RawValue::from_string(item.into()).unwrap()).unwrap();
    }
    let expected =
        ["{id: null, userid: 1, Geo: {Zip: 2}}", "{id: 3, userid: 4, Geo: null}", "{id: 5, userid: null, Geo: null}"];
    assert_eq!(finish(file), expected);
    let refused = add(&mut Parquet::new(schema).unwrap(), json!({"ID": 9, "id": 3})).unwrap_err();
    assert!(refused.contains("`ID`") && refused.contains("`id`"), "{refused}");
}

#[tokio::test]
async fn another_spelling_that_does_not_fit_is_ignored_beside_the_exact_one_and_named_without_it() {
    let schema = "message m { required int32 id; optional group geo { optional int32 zip; } }";
    let mut file = Parquet::new(schema).unwrap().ignore_unknown_fields();
    for item in [
        r#"{"ID": "A-7", "id": 3}"#,
        r#"{"ID": null, "id": 3}"#,
        r#"{"GEO": {"zip": "x"}, "ID": [], "geo": null, "id": 3}"#,
    ] {
        add(&mut file, RawValue::from_string(item.into()).unwrap()).unwrap();
    }
    let refused = add(&mut file, json!({"ID": "A-7"})).unwrap_err();
    assert!(refused.contains("`ID`") && refused.contains("`id`"), "{refused}");
    assert_eq!(finish(file), ["{id: 3, geo: null}"; 3]);
}

#[tokio::test]
async fn a_misspelt_column_is_named_in_a_wide_and_sparse_schema() {
    let sparse = (0..40).map(|number| format!("optional int32 c{number};")).collect::<Vec<_>>().concat();
    let schema = format!("message m {{ {sparse} optional int32 emial; }}");
    let mut file = Parquet::new(&schema).unwrap().ignore_unknown_fields();
    add(&mut file, json!({"email": 1})).unwrap();
    let lines = warnings(async { drop(finish(file)) }).await;
    assert!(matches!(&lines[..], [line] if line.contains("emial")), "{lines:?}");
}

#[tokio::test]
async fn a_column_that_stays_empty_beside_ignored_fields_is_named_once() {
    let logged = async |item: Value| {
        let schema = "message m { required int32 id; optional group customer { optional binary emial (STRING); } }";
        let empty = Parquet::new(schema).unwrap().ignore_unknown_fields();
        warnings(async {
            for mut file in [empty.clone(), empty] {
                add(&mut file, &item).unwrap();
                finish(file);
            }
        })
        .await
    };
    let lines = logged(json!({"id": 1, "customer": {"email": "a"}})).await;
    assert!(matches!(&lines[..], [line] if line.contains("customer.emial") && line.contains("email")), "{lines:?}");
    assert_eq!(logged(json!({"id": 1})).await, [""; 0]);
    assert_eq!(logged(json!({"id": 1, "other": 2, "customer": {"emial": "a"}})).await, [""; 0]);
}

#[tokio::test]
async fn a_time_is_the_instant_of_its_zone_or_the_local_time_as_written() {
    let stored = |is_utc: bool, time: &str| {
        let mut file =
            Parquet::new(&format!("message m {{ required int64 t (TIMESTAMP(MILLIS, {is_utc})); }}")).unwrap();
        add(&mut file, json!({"t": time})).map(|_| finish(file).remove(0)[4..23].to_owned())
    };
    let zoned =
        ["T12:18:27+0000", " 12:18:27+00", " 14:18:27.000 +02:00", "T06:48:27-0530", " 12:18:27 UTC", "t12:18:27z"];
    for time in zoned {
        assert_eq!(stored(true, &format!("2022-01-31{time}")).as_deref(), Ok("2022-01-31 12:18:27"), "{time}");
    }
    for time in ["2026-01-01T10:00:00", "2026-01-01 10:00:00.000", "2026-01-01T10:00:00+02:00"] {
        assert_eq!(stored(false, time).as_deref(), Ok("2026-01-01 10:00:00"), "{time}");
    }
    assert!(stored(true, "2026-01-01T10:00:00").unwrap_err().contains("with a zone"));
    for time in [
        "2026-01-01T10:00:00+2",
        "2026-01-01T10:00:00+",
        "2026-01-01",
        "2026-01-01é10:00:00Z",
        "2026-01-01T10:00:00+é0",
    ] {
        assert!(stored(true, time).is_err() && stored(false, time).is_err(), "{time}");
    }
}

#[test]
fn a_schema_may_have_comments_and_a_mistake_is_named_by_its_line() {
    let schema = "\u{feff}// Orders; {\nmessage m {\n  # The key.\n  required int64 id; -- never null\n  /* two\n  lines */\n  \
                  optional binary #text (STRING); // as in XML\n  optional int32 n;\n} // The end.\n";
    assert_eq!(Encoder::<u8>::fields(&Parquet::new(schema).unwrap()), ["id", "#text", "n"]);
    let mistakes = [
        ("int64 id", "int65 id", 4),
        ("(STRING);", "(STRING)", 7),
        ("int32 n", "int96 n", 8),
        ("int32 n", "int32 ID", 8),
        ("// The end.", "\n required int32 late;", 10),
    ];
    for (right, wrong, line) in mistakes {
        let refused = Parquet::new(&schema.replace(right, wrong)).unwrap_err().to_string();
        assert!(refused.contains(&format!("line {line}:")), "{wrong}: {refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_folder_hides_a_field_only_if_their_values_differ() {
    async fn count<C: Encoder<Value>>(files: Files<Value, C>, field: &'static str, suffix: &'static str) -> usize {
        let archive = Archive::new(Arc::new(InMemory::new()), "");
        let item = r#"{"city": "Bonn", "zip": 53111}"#;
        let (records, _verdicts) = testing::subscription([item]).stream(archive.resume("orders")).await;
        let value = move |item: &Delivery<Value>| item.payload()[field].to_string().replace('"', "") + suffix;
        let written = archive.write(records.decode_each(payload::json), files.partition_by(field, value));
        warnings(written.map(Result::unwrap)).await.len()
    }
    for (field, suffix, expected) in [("city", "", 0), ("zip", "", 0), ("city", "-Beuel", 1), ("zip", "0", 1)] {
        let empty = Parquet::new("message m { optional binary city (STRING); required int32 zip; }").unwrap();
        assert_eq!(count(Files::new(JsonLines::plain), field, suffix).await, expected, "{field}{suffix}");
        assert_eq!(count(Files::new(move || empty.clone()), field, suffix).await, expected, "{field}{suffix}");
    }
}

/// `.ci/run readers` then has three other readers compare the file with `readers.py`.
#[tokio::test]
async fn a_file_of_every_type_is_written_for_other_readers() {
    let schema = "message m {
        optional boolean flag; optional int32 i8 (INTEGER(8, true)); optional int32 u32 (INTEGER(32, false));
        optional int64 i64; optional int64 u64 (INTEGER(64, false)); optional float f32; optional double f64;
        optional binary text (STRING); optional binary kind (ENUM); optional binary json (JSON); optional binary bytes;
        optional int64 millis (TIMESTAMP(MILLIS, true)); optional int64 micros (TIMESTAMP(MICROS, true));
        optional int64 nanos (TIMESTAMP(NANOS, true)); optional int64 local (TIMESTAMP(MILLIS, false));
        optional int32 day (DATE); optional int32 small (DECIMAL(5, 2)); optional int64 medium (DECIMAL(18, 4));
        optional fixed_len_byte_array(16) large (DECIMAL(38, 9));
        optional group point { required double x; optional binary name (STRING); }
        optional group list (LIST) { repeated group list { optional float element; } }
        optional group map (MAP) { repeated group key_value { required binary key (STRING); optional int32 value; } }
    }";
    let full = r#"{
        "flag": true, "i8": -128, "u32": 4294967295, "i64": -9223372036854775808, "u64": 18446744073709551615,
        "f32": 1.5, "f64": 0.1, "text": "München", "kind": "red", "json": {"a":[1]}, "bytes": [0, 255],
        "millis": "2022-01-31T12:18:27.123+0000", "micros": "2022-01-31 14:18:27.123456+02",
        "nanos": "2022-01-31T12:18:27.123456Z", "local": "2026-01-01T10:00:00", "day": "1969-12-31", "small": -999.99,
        "medium": "12345678901234.5678", "large": 12345678901234567890123456789.123456789, "point": {"x": -2.5},
        "list": [0.25, null], "map": {"a": 1, "b": null}
    }"#;
    let mut file = Parquet::new(schema).unwrap();
    add(&mut file, RawValue::from_string(full.into()).unwrap()).unwrap();
    add(&mut file, json!({})).unwrap();
    add(&mut file, BTreeMap::from([("f32", f64::NAN), ("f64", f64::NAN)])).unwrap();
    let content = Encoder::<u8>::finish(file).unwrap();
    fs::write(Path::new(env!("CARGO_TARGET_TMPDIR")).join("every-type.parquet"), &content).unwrap();
    assert_eq!(SerializedFileReader::new(Bytes::from(content)).unwrap().metadata().file_metadata().num_rows(), 3);
}
