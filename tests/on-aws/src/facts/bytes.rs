//! Responses as they are on the wire. The emulators and the tests have their shapes from others' reports.

use std::fmt::Write;

use anyhow::{Context, bail};
use aws_sdk_dynamodb::{
    error::ProvideErrorMetadata,
    primitives::Blob,
    types::{
        AttributeDefinition, AttributeValue, BillingMode, KeySchemaElement, KeyType, ScalarAttributeType, TableStatus,
    },
};
use aws_smithy_http_client::Connector;
use aws_smithy_runtime_api::client::http::HttpConnector;
use aws_smithy_types::{body::SdkBody, byte_stream::ByteStream};
use axum::http::Request;
use kinesis_stream_testing::{cbor, unique};
use serde_json::{Value, json};
use tokio::time::{Duration, sleep};

use super::{Site, answer};
use crate::action::{PREFIX, Service};

const PAUSE: Duration = Duration::from_millis(250);

/// A response in CBOR, and what it says.
struct Raw {
    status: u16,
    body: Vec<u8>,
    json: Value,
}

impl Raw {
    /// Calls the gateway, which signs the request.
    async fn call(site: &Site, operation: &str, request: &Value) -> anyhow::Result<Self> {
        let head = Request::post(site.harness.endpoint()).header("content-type", cbor::CONTENT_TYPE);
        let head = head.header("x-amz-target", Service::Kinesis.target(operation));
        let request = head.body(SdkBody::from(cbor::from_json(request)))?.try_into()?;
        let response = Connector::builder().build_http().call(request).await?;
        let status = response.status().as_u16();
        let body = ByteStream::new(response.into_body()).collect().await?.to_vec();
        Ok(Self { status, json: cbor::to_json(&body).unwrap_or_default(), body })
    }

    /// The first page of the shard of which this is true.
    async fn page(site: &Site, stream: &str, shard: &str, is_wanted: fn(&Value) -> bool) -> anyhow::Result<Self> {
        let mut iterator = Value::from(site.iterator(stream, shard).await?);
        loop {
            let page = Self::call(site, "GetRecords", &json!({ "ShardIterator": iterator })).await?;
            if page.status == 200 && is_wanted(&page.json) {
                return Ok(page);
            }
            iterator = page.json["NextShardIterator"].clone();
            if iterator.is_null() {
                bail!("no page follows {}", page.text());
            }
            sleep(PAUSE).await;
        }
    }

    fn text(&self) -> String {
        let hex = without_accounts(&self.body).iter().fold(String::new(), |mut hex, byte| {
            write!(hex, "{byte:02x}").expect("a string takes everything");
            hex
        });
        format!("HTTP {}: `{hex}`", self.status)
    }
}

/// Zeros in place of the id of an account, which the report cannot find in hexadecimal.
fn without_accounts(body: &[u8]) -> Vec<u8> {
    let mut masked = Vec::with_capacity(body.len());
    for run in body.chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        let is_account = run.len() == 12 && run[0].is_ascii_digit() && !masked.ends_with(b"shardId-");
        masked.extend(if is_account { b"000000000000" } else { run });
    }
    masked
}

pub(super) async fn page(site: Site) -> anyhow::Result<String> {
    let (stream, shard) = site.stream().await;
    site.harness.put(&stream, "key", "payload").await;
    Ok(Raw::page(&site, &stream, &shard, |page| page["Records"][0].is_object()).await?.text())
}

pub(super) async fn last_page(site: Site) -> anyhow::Result<String> {
    let (stream, shard) = site.stream().await;
    site.harness.put(&stream, "key", "payload").await;
    site.harness.split(&stream, &shard).await;
    Ok(Raw::page(&site, &stream, &shard, |page| page["NextShardIterator"].is_null()).await?.text())
}

pub(super) async fn error(site: Site) -> anyhow::Result<String> {
    let put = json!({ "StreamName": format!("{PREFIX}{}", unique("none")), "PartitionKey": "key", "Data": "" });
    Ok(Raw::call(&site, "PutRecord", &put).await?.text())
}

/// The record that DynamoDB writes for an item with the bytes 1, 2, 3 in its key and in a set.
pub(super) async fn table_change(site: Site) -> anyhow::Result<String> {
    let (stream, shard) = site.stream().await;
    let (client, table) = table(&site).await?;
    let described = site.client.describe_stream_summary().stream_name(&stream).send().await?;
    let arn = described.stream_description_summary.context("the response has no summary")?.stream_arn;
    let enabled = client.enable_kinesis_streaming_destination().table_name(&table).stream_arn(arn).send().await;
    if enabled.as_ref().is_err_and(|error| error.code() == Some("UnknownOperationException")) {
        return Ok(format!("this server streams no changes: {}", answer(&enabled)));
    }
    enabled?;
    let bytes = || Blob::new([1, 2, 3]);
    let put = client.put_item().table_name(&table).item("id", AttributeValue::B(bytes()));
    let put = put.item("set", AttributeValue::Bs(vec![bytes()]));
    let mut iterator = site.iterator(&stream, &shard).await?;
    // Only changes after the destination has become active are written.
    for round in 0.. {
        put.clone().item("round", AttributeValue::N(format!("{round}"))).send().await?;
        sleep(4 * PAUSE).await;
        let page = site.client.get_records().shard_iterator(iterator).send().await?;
        if let Some(record) = page.records.first() {
            return Ok(format!("`{}`", String::from_utf8_lossy(record.data.as_ref())));
        }
        iterator = page.next_shard_iterator.context("the shard ended")?;
    }
    bail!("no change arrived")
}

/// A new, active table with a binary key.
async fn table(site: &Site) -> anyhow::Result<(aws_sdk_dynamodb::Client, String)> {
    use aws_sdk_dynamodb::config::{BehaviorVersion, Builder, Credentials, Region};
    let config = Builder::new().behavior_version(BehaviorVersion::latest()).region(Region::from_static("us-east-1"));
    let config = config.credentials_provider(Credentials::new("test", "test", None, None, "test"));
    let config = config.http_client(aws_smithy_http_client::Builder::new().build_http());
    let client = aws_sdk_dynamodb::Client::from_conf(config.endpoint_url(site.harness.endpoint()).build());
    let table = format!("{PREFIX}{}", unique("changes"));
    let key = KeySchemaElement::builder().attribute_name("id").key_type(KeyType::Hash).build()?;
    let attribute =
        AttributeDefinition::builder().attribute_name("id").attribute_type(ScalarAttributeType::B).build()?;
    let create = client.create_table().table_name(&table).billing_mode(BillingMode::PayPerRequest);
    create.key_schema(key).attribute_definitions(attribute).send().await?;
    loop {
        let described = client.describe_table().table_name(&table).send().await.ok();
        if described.and_then(|described| described.table?.table_status) == Some(TableStatus::Active) {
            return Ok((client, table));
        }
        sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::without_accounts;

    #[test]
    fn an_account_is_masked_and_other_numbers_are_not() {
        let body = b"\x78\x20under account 123456789012 of shardId-000000000012 at 1700000000123";
        assert_eq!(
            without_accounts(body),
            b"\x78\x20under account 000000000000 of shardId-000000000012 at 1700000000123"
        );
    }
}
