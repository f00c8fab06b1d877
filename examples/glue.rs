//! Decodes each Avro record of `quakes` with its schema from the Glue Schema Registry, and prints it as JSON, until
//! Ctrl-C or SIGTERM. The program needs `glue:GetSchemaVersion`, and a DynamoDB table `leases` with the string key
//! `leaseKey`. Records that cannot be decoded go to the stream `quakes-dead`, and a run of 100 ends the program.
//!
//! ```toml
//! anyhow = "1"
//! apache-avro = "0.23"
//! aws-config = "1"
//! aws-sdk-glue = { version = "1", default-features = false }
//! kinesis-stream = { path = "../kinesis-stream", features = ["dynamodb", "glue"] }
//! serde = { version = "1", features = ["derive"] }
//! serde_json = "1"
//! tokio = { version = "1", features = ["full"] }
//! tracing-subscriber = "0.3"
//! ```
//!
//! Without AWS, use `kinesis-stream serve quakes quakes-dead --table leases`, and moto at `AWS_ENDPOINT_URL_GLUE`.

use std::{io::Write, time::Duration};

use apache_avro::{Schema, reader::datum::GenericDatumReader};
use aws_sdk_glue::{Client, Error, types::DataFormat};
use kinesis_stream::{Bytes, DynamoDbLeaseStore, GlueSchemas, payload, prelude::*};

/// The limit for one decompressed record. 32 concurrent calls hold up to 128 MiB.
const MAX_BODY_BYTES: usize = 4 << 20;

#[derive(serde::Deserialize, serde::Serialize)]
struct Quake {
    id: String,
    net: String,
    time: i64,
    mag: f64,
    place: String,
    lon: f64,
    lat: f64,
    #[serde(default)] // The first version of the schema lacks this field.
    depth_km: f64,
    r#type: Option<String>, // Only a union with null can be an `Option`.
}

async fn look_up(glue: Client, id: payload::SchemaVersionId) -> anyhow::Result<Option<Schema>> {
    let version = match glue.get_schema_version().schema_version_id(id.to_string()).send().await.map_err(Error::from) {
        Err(Error::EntityNotFoundException(_)) => return Ok(None),
        other => other?, // Delivery pauses until Glue answers.
    };
    anyhow::ensure!(version.data_format() == Some(&DataFormat::Avro), HandlerError::reject("it is not Avro"));
    Ok(Some(java_schema::parse(version.schema_definition().unwrap_or_default()).map_err(HandlerError::reject)?))
}

fn decode(writer_schema: &Schema, mut body: &[u8]) -> anyhow::Result<Quake> {
    let value = GenericDatumReader::builder(writer_schema).build()?.read_value(&mut body)?;
    // Avro has no field tags, so unread bytes can be the only sign of a wrong schema.
    anyhow::ensure!(body.is_empty(), "the record does not fit its schema: {} bytes are unread", body.len());
    Ok(apache_avro::from_value(&value)?)
}

async fn print(schemas: &GlueSchemas<Schema>, bytes: &Bytes) -> anyhow::Result<()> {
    // Decompress here: after `decode_each`, every record that waits for a call would hold its expanded body.
    let record = payload::glue_at_most(bytes, MAX_BODY_BYTES).map_err(HandlerError::reject)?;
    let schema = schemas.get(record.schema_version_id).await?;
    let quake = decode(&schema, &record.body).map_err(HandlerError::reject)?;
    Ok(writeln!(std::io::stdout(), "{}", serde_json::to_string(&quake)?)?)
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    apache_avro::util::max_allocation_bytes(payload::DECOMPRESSION_LIMIT); // A damaged length could take 512 MiB.
    let glue = Client::new(&aws_config::load_from_env().await);
    let schemas = GlueSchemas::new(move |id| look_up(glue.clone(), id));
    let leases = DynamoDbLeaseStore::new("leases")?;
    let broker = KinesisBroker::new().consumer("glue").lease_store(leases).close_on_signals().connect().await?;
    let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead").stop_after_rejections(100);
    let quakes = broker.subscribe(quakes.sink_check(async || std::io::stdout().flush()).remember_acks()).await?;
    quakes.handle(32, async |quake| print(&schemas, quake.payload()).await).timeout(Duration::from_secs(10)).await?;
    Ok(())
}

mod java_schema {
    //! Parses a writer's schema leniently. Java's Avro writes names and defaults that `apache-avro` refuses.

    use apache_avro::{AvroResult, Schema, validator};
    use serde_json::Value;

    /// Parse no other schema before the first call, or `apache-avro` keeps its strict validators for the process.
    pub fn parse(definition: &str) -> anyhow::Result<Schema> {
        _ = validator::set_schema_name_validator(Box::new(AnyName));
        _ = validator::set_schema_namespace_validator(Box::new(AnyName));
        _ = validator::set_record_field_name_validator(Box::new(AnyName));
        _ = validator::set_enum_symbol_name_validator(Box::new(AnyName));
        let mut schema = serde_json::from_str(definition)?;
        simplify(&mut schema);
        Ok(Schema::parse(schema)?)
    }

    /// Keeps only what determines the encoding. A writer's defaults are never read, and without its logical type, a
    /// UUID is a string that may be empty.
    fn simplify(schema: &mut Value) {
        match schema {
            Value::Array(schemas) => schemas.iter_mut().for_each(simplify),
            Value::Object(attributes) => {
                attributes.retain(|key, value| match key.as_str() {
                    "type" | "name" | "fields" | "symbols" | "items" | "values" | "size" => true,
                    "namespace" => value != "", // `apache-avro` cannot refer to the null namespace from another.
                    "logicalType" => value == "big-decimal", // Its bytes have an encoding of their own.
                    _ => false,
                });
                if attributes.contains_key("fields") {
                    attributes.insert("type".into(), "record".into()); // Java also writes "error".
                }
                attributes.values_mut().for_each(simplify);
            }
            _ => {}
        }
    }

    struct AnyName;

    impl validator::SchemaNameValidator for AnyName {
        /// Returns the offset of the name behind its namespace.
        fn validate(&self, full_name: &str) -> AvroResult<usize> {
            Ok(full_name.rfind('.').map_or(0, |dot| dot + 1))
        }
    }

    impl validator::SchemaNamespaceValidator for AnyName {
        fn validate(&self, _: &str) -> AvroResult<()> {
            Ok(())
        }
    }

    impl validator::RecordFieldNameValidator for AnyName {
        fn validate(&self, _: &str) -> AvroResult<()> {
            Ok(())
        }
    }

    impl validator::EnumSymbolNameValidator for AnyName {
        fn validate(&self, _: &str) -> AvroResult<()> {
            Ok(())
        }
    }
}
