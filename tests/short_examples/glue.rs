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
    process::{Folder, eventually, stop},
};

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
