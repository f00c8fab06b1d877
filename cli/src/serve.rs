//! `kinesis-stream serve`

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kinesis_stream::DynamoDbLeaseStore;
use kinesis_stream_testing::{DynamoDb, Emulator};
use tokio::signal;

use crate::{
    access::{Access, LOCAL_REGION},
    admin::Admin,
    cli_error::CliError,
    create::NewStream,
    output,
};

const DEFAULT_SHARDS: i32 = 4;

#[derive(Debug, Args)]
pub(crate) struct ServeOptions {
    /// The streams to create, each with 4 shards unless it says otherwise [default: that of --stream]
    #[arg(value_name = "STREAM[:SHARDS]")]
    streams: Vec<NewStream>,
    /// The port on 127.0.0.1, for both services; 0 takes a free one
    #[arg(long, default_value_t = 4567)]
    port: u16,
}

/// Runs the emulators until Ctrl-C. Prints the environment variables for clients on stdout once everything is ready,
/// and all other output on stderr.
pub(crate) async fn run(options: &ServeOptions, access: &Access, json: bool) -> Result<()> {
    let (port, dynamodb) = (options.port, DynamoDb::start());
    let server = Emulator::builder().port(port).dynamodb(dynamodb.clone()).try_start();
    let server = server.with_context(|| format!("cannot listen on 127.0.0.1:{port} (--port selects another port)"))?;
    let endpoint = server.endpoint();
    let named = access.stream.iter().filter(|_| options.streams.is_empty());
    let named = named.map(|name| NewStream { name: name.clone(), shards: None });
    let streams: Vec<_> = options.streams.iter().cloned().chain(named).collect();
    let admin = Admin::new(server.client());
    for NewStream { name, shards } in &streams {
        let shards = shards.unwrap_or(DEFAULT_SHARDS);
        ensure!(admin.create(name, Some(shards)).await?, "cannot create the stream {name} twice");
        admin.wait_until_active(name).await?;
        output::print_stderr(&format!(
            "created the stream {name} with {}",
            output::pluralize(shards.unsigned_abs().into(), "shard")
        ));
    }
    if let Some(table) = &access.table {
        // Validate the name first, because the emulator's `create_table` panics on an invalid name.
        drop(DynamoDbLeaseStore::new(table.as_str()).map_err(|error| CliError::Usage(error.to_string()))?);
        dynamodb.create_table(table, "leaseKey").await;
        output::print_stderr(&format!("created the lease table {table}"));
    }
    output::print_stderr(&format!(
        "Kinesis and DynamoDB listen on {endpoint}. Data is kept in memory, and is lost when Ctrl-C ends this."
    ));
    let mut variables = BTreeMap::from([
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_REGION", LOCAL_REGION),
        // Version 1 of the AWS CLI reads only this region variable.
        ("AWS_DEFAULT_REGION", LOCAL_REGION),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("KINESIS_STREAM_ENDPOINT", &endpoint),
    ]);
    variables.extend(streams.first().map(|stream| ("KINESIS_STREAM_NAME", stream.name.as_str())));
    variables.extend(access.table.as_deref().map(|table| ("KINESIS_STREAM_TABLE", table)));
    if json {
        output::print_json(&variables)?;
    } else {
        output::print_stderr("Run this in the shells that use them:");
        variables.iter().try_for_each(|(name, value)| output::print_line(&format!("export {name}={value}")))?;
    }
    Ok(signal::ctrl_c().await?)
}
