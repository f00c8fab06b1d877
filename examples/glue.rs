//! Decodes each Avro record of `quakes` with its schema from the Glue Schema Registry, and prints it as JSON, until
//! Ctrl-C or SIGTERM. The program needs `glue:GetSchemaVersion`, and a DynamoDB table `leases` with the string key
//! `leaseKey`. Records that are malformed or have an unknown schema go to the stream `quakes-dead`.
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
use kinesis_stream::{DynamoDbLeaseStore, GlueSchemas, payload, prelude::*};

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
    Ok(Some(Schema::parse_str(version.schema_definition().unwrap_or_default()).map_err(HandlerError::reject)?))
}

fn decode(writer_schema: &Schema, mut body: &[u8]) -> anyhow::Result<Quake> {
    let value = GenericDatumReader::builder(writer_schema).build()?.read_value(&mut body)?;
    // Avro has no field tags, so unread bytes can be the only sign of a wrong schema.
    anyhow::ensure!(body.is_empty(), "the record does not fit its schema: {} bytes are unread", body.len());
    Ok(apache_avro::from_value(&value)?)
}

async fn print(schemas: &GlueSchemas<Schema>, record: &payload::GlueRecord) -> anyhow::Result<()> {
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
    let quakes = KinesisStream::reliable("quakes").dead_letter("quakes-dead").remember_acks();
    let quakes = broker.subscribe(quakes).await?.decode_each(payload::glue);
    quakes.handle(32, async |quake| print(&schemas, quake.payload()).await).timeout(Duration::from_secs(10)).await?;
    Ok(())
}
