//! The manual's recipe for Protobuf.

use std::{error::Error, future::ready};

use aws_smithy_types::base64;
use kinesis_stream::payload::{GlueRecord, SchemaVersionId};
use serde_json::json;

use super::{Samples, bytes, java, register};

include!("../recipes/protobuf.rs");

#[derive(prost::Message)]
struct Quake {
    #[prost(string, tag = "1")]
    id: String,
}

/// A cache whose lookup returns this definition for every id.
fn schemas_with(definition: &str) -> GlueSchemas<Vec<String>> {
    let definition = definition.to_owned();
    GlueSchemas::new(move |_| ready(message_types(&definition).map(Some)))
}

#[tokio::test(start_paused = true)]
async fn a_type_is_decoded_although_its_index_differs_between_versions() {
    let Samples { schemas, records } = Samples::load();
    let mut indexes = Vec::new();
    for sample in records.iter().filter(|sample| sample["message_index"].is_u64()) {
        let definition = &schemas[sample["schema_version_id"].as_str().unwrap()]["SchemaDefinition"];
        let schemas = schemas_with(definition.as_str().unwrap());
        let quake: Quake = from_protobuf(&schemas, "usgs.Quake", &bytes(&sample["data"])).await.unwrap();
        assert_eq!(quake.id, sample["value"]["id"]);
        indexes.push(sample["message_index"].clone());
    }
    assert_eq!(indexes, [0, 0, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_message_of_another_type_is_rejected_although_its_bytes_fit() {
    let schemas = schemas_with(
        r#"syntax = "proto3";
        message Quake { string id = 1; message Source { string name = 1; } }
        message Alert { string text = 1; }"#,
    );
    let id: SchemaVersionId = "735680ff-09ea-4944-87a4-8a7346c6bcf9".parse().unwrap();
    let decode = async |index| {
        let payload = GlueRecord::new(id, "\n\x02ak").with_message_index(index).encode();
        from_protobuf::<Quake>(&schemas, "Quake", &payload).await
    };
    assert_eq!(decode(1).await.unwrap().id, "ak");
    for (index, actual) in [(0, "Alert"), (2, "Quake.Source"), (3, "no type")] {
        let error = decode(index).await.unwrap_err();
        assert!(error.is_reject() && error.source().unwrap().to_string().contains(actual), "{error:?}");
    }
}

#[tokio::test]
#[ignore = "needs `.ci/with-glue`"]
async fn the_deserializer_of_aws_finds_the_same_type_at_each_index() {
    let definition = r#"syntax = "proto3";
        package usgs;
        // message Comment {}
        message Quake {
          string quake = 1;
          map<string, string> labels = 2;
          message Source { string source = 1; message Agency { string agency = 1; } }
          enum Kind { UNKNOWN = 0; }
        }
        message alert { string alert = 1; }
        message QuakeList { string list = 1; }
        message Location { string location = 1; }"#;
    // Each type, with the name of its first field.
    let expected = [
        ("usgs.Location", "location"),
        ("usgs.Quake", "quake"),
        ("usgs.Quake.LabelsEntry", "key"),
        ("usgs.Quake.Source", "source"),
        ("usgs.Quake.Source.Agency", "agency"),
        ("usgs.QuakeList", "list"),
        ("usgs.alert", "alert"),
    ];
    assert_eq!(message_types(definition).unwrap(), expected.map(|(name, _)| name));

    let id = register(vec![json!({ "DataFormat": "PROTOBUF", "SchemaDefinition": definition })]).await[0];
    let records = (0..7).map(|index| GlueRecord::new(id, "\n\x02ak").with_message_index(index).encode());
    let values = java("read", records.map(|record| base64::encode(record).into()).collect()).await;
    assert_eq!(values.len(), expected.len());
    for (value, (name, field)) in values.iter().zip(expected) {
        assert_eq!(value[field], "ak", "{name}: {value}");
    }
}
