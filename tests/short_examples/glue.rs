//! The example `glue` reads what AWS's serializer writes, and AWS's deserializer reads what the library wraps. moto is
//! the registry.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    process::Stdio,
};

use aws_smithy_types::base64;
use kinesis_stream::{
    Bytes, DeadLetter,
    payload::{self, GlueRecord, SchemaVersionId},
};
use kinesis_stream_support::{canned::aggregate, earthquakes};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::{
    pager::Pager,
    process::{Folder, ended, eventually, stop},
};

mod protobuf;

fn registry() -> String {
    env::var("KINESIS_STREAM_GLUE_ENDPOINT").expect("`.ci/with-glue` runs this test")
}

/// Runs a command of `tests/glue` on each input.
async fn java(command: &str, inputs: Vec<Value>) -> Vec<Value> {
    let folder = Folder::new();
    let file = folder.0.join("inputs.json");
    fs::write(&file, Value::from(inputs).to_string()).unwrap();
    let mut java = Command::new("java");
    java.env_clear().env("PATH", env::var("PATH").unwrap()).env("AWS_EC2_METADATA_DISABLED", "true");
    java.envs([("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
    java.args(["-cp", &env::var("KINESIS_STREAM_GLUE_SERDE").unwrap(), "glue.Serde", &registry(), command]).arg(file);
    let output = java.stdin(Stdio::null()).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

async fn register(schemas: Vec<Value>) -> Vec<SchemaVersionId> {
    java("register", schemas).await.iter().map(|id| id.as_str().unwrap().parse().unwrap()).collect()
}

fn bytes(encoded: &Value) -> Bytes {
    base64::decode(encoded.as_str().unwrap()).unwrap().into()
}

#[derive(serde::Deserialize)]
struct Samples {
    schemas: BTreeMap<String, Value>,
    records: Vec<Value>,
}

impl Samples {
    fn load() -> Self {
        serde_json::from_str(include_str!("../data/glue-records.json")).unwrap()
    }

    fn schema(&self, format: &str, version: usize) -> &Value {
        self.schemas.values().find(|it| it["DataFormat"] == format && it["VersionNumber"] == version).unwrap()
    }
}

/// The earthquakes as AWS's serializer writes them, and what the example should print for each.
async fn serialized_earthquakes(samples: &Samples) -> (Vec<Bytes>, Vec<Value>) {
    let mut inputs = Vec::new();
    let mut expected = Vec::new();
    for (number, line) in earthquakes::EVENTS.lines().enumerate() {
        let mut quake: Value = serde_json::from_str(line).unwrap();
        let version = if number < 400 { 1 } else { 1 + number % 2 };
        let schema = &samples.schema("AVRO", version)["SchemaDefinition"];
        inputs.push(json!({ "schema": schema, "value": quake, "compressed": number % 3 == 0 }));
        if version == 1 {
            quake["depth_km"] = 0.into();
            quake["type"] = Value::Null;
        }
        for double in ["mag", "lon", "lat", "depth_km"] {
            quake[double] = quake[double].as_f64().into();
        }
        expected.push(quake);
    }
    (java("write", inputs).await.iter().map(bytes).collect(), expected)
}

#[tokio::test]
#[ignore = "needs `.ci/with-glue`, and `.ci/build-copied-example glue`"]
async fn the_example_reads_every_value_of_two_schema_versions_and_sets_only_bad_records_aside() {
    let samples = Samples::load();
    let (records, mut expected) = serialized_earthquakes(&samples).await;
    let headers: BTreeSet<_> = records.iter().map(|record| &record[..18]).collect();
    assert_eq!((records.len(), headers.len()), (1_707, 4), "two versions, each plain and compressed");

    let first_version = payload::glue(&records[0]).unwrap().schema_version_id;
    let second_body = payload::glue(&records[401]).unwrap().body;
    let json_schema = register(vec![samples.schema("JSON", 1).clone()]).await[0];
    let unknown = samples.schemas.keys().next().unwrap().parse().unwrap();
    // The partition key of a bad record is what its dead letter must say.
    let bad = [
        ("bytes are unread", GlueRecord::new(first_version, second_body).encode()),
        ("it is not Avro", GlueRecord::new(json_schema, "{}").encode()),
        ("cannot find the schema version", GlueRecord::new(unknown, "").encode()),
        ("truncated or corrupt", records[0].slice(..30)),
    ];
    let pager = Pager::with_shards("glue", 4).await;
    pager.kinesis.put_all("quakes", bad.iter().map(|(cause, data)| (*cause, data.to_vec()))).await;
    let (single, packed) = records.split_at(900);
    let aggregates = packed.chunks(25).map(|records| aggregate("packed", records.iter()));
    let stored = single.iter().map(|record| record.to_vec()).chain(aggregates);
    pager.kinesis.put_all("quakes", stored.enumerate().map(|(number, data)| (number.to_string(), data))).await;

    let example = pager.command().env("AWS_ENDPOINT_URL_GLUE", registry()).spawn().unwrap();
    let letters = async || pager.kinesis.records("quakes-dead", "shardId-000000000000").await;
    eventually("all earthquakes are printed", async || pager.folder.lines("glue.out").len() >= expected.len()).await;
    eventually("the bad records are dead letters", async || letters().await.len() >= bad.len()).await;
    assert!(stop(example, Signal::TERM).await.success());

    let mut printed: Vec<Value> = pager.folder.lines("glue.out").iter().map(|line| line.parse().unwrap()).collect();
    printed.sort_by_key(|quake| quake["id"].to_string());
    expected.sort_by_key(|quake| quake["id"].to_string());
    assert_eq!(printed, expected);
    assert_eq!(letters().await.len(), bad.len());
    for letter in letters().await {
        let parsed = DeadLetter::parse(&letter.key, letter.data).unwrap();
        assert!(parsed.reason().contains(&letter.key), "{parsed:?}");
    }
}

/// Variants of a schema that Java's Avro accepts and `apache-avro` does not by default, each with a description.
fn lenient_schemas(base: &Value) -> Vec<(String, Value)> {
    let mut schemas = Vec::new();
    let attributes = [
        ("namespace", json!("shop-db.public.orders")),
        ("namespace", json!("shop.2024.orders")),
        ("namespace", json!("läden.order lines")),
        ("name", json!("Erschütterung")),
        ("name", json!("shop-db.地震")),
        ("aliases", json!(["old-db.Stoß"])),
        ("type", json!("error")),
    ];
    for (attribute, value) in attributes {
        let mut schema = base.clone();
        schema[attribute] = value.clone();
        schemas.push((format!("{attribute}: {value}"), schema));
    }

    let uuid = json!({ "type": "string", "logicalType": "uuid" });
    let decimal = json!({ "type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2 });
    let color = json!({ "type": "enum", "name": "Color", "symbols": ["RED"] });
    let record = |name: &str, fields: Value| json!({ "type": "record", "name": name, "fields": fields });
    // The outer default supplies the value, because Java cannot write the inner default.
    let nested = |kind: Value, default: Value, value: Value| {
        let inner = record("Inner", json!([{ "name": "inner", "type": kind, "default": default }]));
        (inner, json!({ "inner": value }))
    };
    // A type that is defined in the first field, and referred to by name in the second.
    let reused = |namespace: &str, reference: &str| {
        let unit = json!({ "type": "enum", "name": "Unit", "namespace": namespace, "symbols": ["KM"] });
        let fields = json!([{ "name": "first", "type": unit }, { "name": "second", "type": reference }]);
        (record("Pair", fields), json!({ "first": "KM", "second": "KM" }))
    };
    // The type and the default of an extra field. The serializer writes the default as its value.
    let fields = [
        (
            "a non-ASCII field name",
            (record("Size", json!([{ "name": "größe", "type": "int" }])), json!({ "größe": 1 })),
        ),
        ("a non-ASCII symbol", (json!({ "type": "enum", "name": "Farbe", "symbols": ["GRÜN"] }), json!("GRÜN"))),
        ("a non-ASCII fixed", (json!({ "type": "fixed", "name": "Prüfsumme", "size": 2 }), json!("ab"))),
        ("a reference into a namespace with a hyphen", reused("shop-db", "shop-db.Unit")),
        ("a reference into the null namespace", reused("", "Unit")),
        ("an empty UUID", (uuid.clone(), json!(""))),
        ("an empty UUID in a union", (json!([uuid, "null"]), json!(""))),
        ("an empty UUID in an array", (json!({ "type": "array", "items": uuid }), json!([""]))),
        ("an empty UUID in a map", (json!({ "type": "map", "values": uuid }), json!({ "default": "" }))),
        ("an empty decimal", (decimal, json!(""))),
        ("a default that is no symbol", nested(color, json!("BLUE"), json!("RED"))),
        (
            "a short fixed default",
            nested(json!({ "type": "fixed", "name": "Hash", "size": 2 }), json!(""), json!("ab")),
        ),
    ];
    for (description, (kind, default)) in fields {
        let mut schema = base.clone();
        let field = json!({ "name": "extra", "type": kind, "default": default });
        schema["fields"].as_array_mut().unwrap().insert(0, field);
        schemas.push((description.to_owned(), schema));
    }
    schemas
}

#[tokio::test]
#[ignore = "needs `.ci/with-glue`, and `.ci/build-copied-example glue`"]
async fn the_example_reads_the_names_and_defaults_that_java_accepts() {
    let base = Samples::load().schema("AVRO", 1)["SchemaDefinition"].as_str().unwrap().parse().unwrap();
    let schemas = lenient_schemas(&base);
    let inputs = schemas.iter().map(|(description, schema)| {
        let quake =
            json!({ "id": description, "net": "ak", "time": 1, "mag": 2, "place": "Kobuk", "lon": 3, "lat": 4 });
        json!({ "schema": schema.to_string(), "value": quake, "compressed": false })
    });
    let records = java("write", inputs.collect()).await;
    let pager = Pager::new("glue").await;
    let keys = schemas.iter().map(|(description, _)| description);
    pager.kinesis.put_all("quakes", keys.zip(records.iter().map(bytes))).await;

    let example = pager.command().env("AWS_ENDPOINT_URL_GLUE", registry()).spawn().unwrap();
    let letters = async || pager.kinesis.records("quakes-dead", "shardId-000000000000").await;
    let settled = async || pager.folder.lines("glue.out").len() + letters().await.len();
    eventually("all records are settled", async || settled().await >= schemas.len()).await;
    assert!(stop(example, Signal::TERM).await.success());

    let rejected: Vec<_> = letters().await.into_iter().map(|letter| letter.key).collect();
    assert!(rejected.is_empty(), "{} of {} are dead letters: {rejected:#?}", rejected.len(), schemas.len());
    let printed: Vec<Value> = pager.folder.lines("glue.out").iter().map(|line| line.parse().unwrap()).collect();
    for (description, _) in &schemas {
        assert!(printed.iter().any(|quake| quake["id"] == **description && quake["lat"] == 4.0), "{description}");
    }
}

#[tokio::test]
#[ignore = "needs `.ci/with-glue`, and `.ci/build-copied-example glue`"]
async fn the_example_stops_if_it_cannot_use_the_schema_of_any_record() {
    let json_schema = register(vec![Samples::load().schema("JSON", 1).clone()]).await[0];
    let record = GlueRecord::new(json_schema, "{}").encode();
    let pager = Pager::new("glue").await;
    pager.kinesis.put_all("quakes", (0..6_000).map(|number| (number.to_string(), record.clone()))).await;

    let example = pager.command().env("AWS_ENDPOINT_URL_GLUE", registry()).spawn().unwrap();
    assert!(!ended(example).await.success());
    let log = pager.folder.lines(&pager.log());
    assert!(log.iter().any(|line| line.starts_with("Error") && line.contains("it is not Avro")), "{log:#?}");
    let letters = pager.kinesis.records("quakes-dead", "shardId-000000000000").await.len();
    println!("{letters} of 6,000 records are dead letters");
    assert!((100..500).contains(&letters), "{letters} dead letters");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "needs `.ci/build-copied-example glue`"]
async fn the_example_bounds_the_memory_of_records_that_expand_a_thousandfold() {
    // Lookups hang, so each call keeps its record, and later records queue up.
    let silent_registry = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", silent_registry.local_addr().unwrap());
    let id = "735680ff-09ea-4944-87a4-8a7346c6bcf9".parse().unwrap();
    // The first size exceeds the example's limit, and the second does not.
    for (records, mebibytes, expected_letters) in [(32, 30, 32), (200, 3, 0)] {
        let record = GlueRecord::new(id, vec![0; mebibytes << 20]).encode_compressed();
        // `handle` reads ahead of a busy shard to find records of the others.
        let pager = Pager::with_shards("glue", 4).await;
        pager.kinesis.put_all("quakes", (0..records).map(|_| ("busy", record.clone()))).await;

        let example = pager.command().env("AWS_ENDPOINT_URL_GLUE", &endpoint).spawn().unwrap();
        let letters = async || pager.kinesis.records("quakes-dead", "shardId-000000000000").await.len();
        let is_paused = || pager.folder.lines(&pager.log()).iter().any(|line| line.contains("delivery is paused"));
        eventually("all are rejected or waiting", async || is_paused() || letters().await == records).await;

        let status = fs::read_to_string(format!("/proc/{}/status", example.id().unwrap())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB")).unwrap();
        let peak_mebibytes = peak.trim().parse::<usize>().unwrap() >> 10;
        println!("{records} records of {mebibytes} MiB: a peak of {peak_mebibytes} MiB");
        assert!(peak_mebibytes < 256, "{records} records of {mebibytes} MiB took {peak_mebibytes} MiB");
        assert_eq!(letters().await, expected_letters);
    }
}

#[tokio::test]
#[ignore = "needs `.ci/with-glue`"]
async fn the_deserializer_of_aws_reads_wrapped_avro_json_and_protobuf() {
    let Samples { schemas, records } = Samples::load();
    let ids = register(schemas.values().cloned().collect()).await;
    let ids: BTreeMap<_, _> = schemas.keys().map(String::as_str).zip(ids).collect();
    let mut wrapped = Vec::new();
    let mut expected = Vec::new();
    for sample in &records {
        let old_id = sample["schema_version_id"].as_str().unwrap();
        let mut record = GlueRecord::new(ids[old_id], bytes(&sample["body"]));
        if sample["format"] == "PROTOBUF" && sample["message_index"].is_null() {
            // The second version adds `Location`, which sorts before `Quake`.
            record = record.with_message_index(u32::from(schemas[old_id]["VersionNumber"] == 2));
        }
        for payload in [record.encode(), record.encode_compressed()] {
            wrapped.push(base64::encode(payload).into());
            expected.push(sample["value"].clone());
        }
    }
    assert_eq!(java("read", wrapped).await, expected);
}
