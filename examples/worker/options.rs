//! The command line options, and the library settings that follow from them.

use std::{net::SocketAddr, sync::Arc};

use clap::Parser;
use kinesis_stream::{CloudWatchMetrics, DynamoDbLeaseStore, LeaseStore, PostgresLeaseStore, prelude::*};
use kinesis_stream_support::{DynamoDb, Emulator, programs::Kinesis};

use crate::{
    handler::{Handler, check},
    timings::Timings,
};

const SHARDS: u32 = 4;

/// One of several instances of a consumer, with its leases in DynamoDB or PostgreSQL.
///
/// Without `--stream`, `--endpoint`, `--dynamodb-endpoint`, `--postgres` and `--region`, emulators in this process have
/// the stream and the table. With any of them both are real ones, and the AWS settings of the environment and the
/// profile supply the rest. A missing stream or table is created. Instances with the same consumer, stream and table
/// share the work.
#[derive(Debug, Parser)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) kinesis: Kinesis,
    /// The table of leases
    #[arg(long, value_name = "NAME", default_value = "kinesis-stream-leases")]
    table: String,
    /// The endpoint of DynamoDB, if not that of AWS; a plain http:// endpoint gets test credentials
    #[arg(long, value_name = "URL")]
    dynamodb_endpoint: Option<String>,
    /// Keep the table in this PostgreSQL database, such as `postgres://user@localhost/database`
    #[arg(long, value_name = "URL", conflicts_with = "dynamodb_endpoint")]
    postgres: Option<String>,
    /// The name of the consumer; all instances use the same
    #[arg(long, value_name = "NAME", default_value = "worker")]
    consumer: String,
    /// The name of this instance; no other instance may use it [default: a random one]
    #[arg(long, value_name = "NAME")]
    pub(crate) owner: Option<String>,
    /// Share the shards by their throughput instead of their number
    #[arg(long)]
    balance_by_throughput: bool,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    pub(crate) limit: Option<usize>,
    /// The stream that gets records whose work failed 5 times; without it they are retried for ever
    #[arg(long, value_name = "NAME")]
    pub(crate) dead_letter: Option<String>,
    /// The address of the status page and of the metrics; port 0 lets the system choose
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0")]
    pub(crate) listen: SocketAddr,
    /// Print metrics for CloudWatch in this namespace, once a minute
    #[arg(long, value_name = "NAMESPACE")]
    cloudwatch: Option<String>,
    /// Print every record as JSON, and no line a second
    #[arg(long)]
    pub(crate) journal: bool,
    #[command(flatten)]
    pub(crate) handler: Handler,
    #[command(flatten)]
    timings: Timings,
}

impl Options {
    /// Unless an option selects a service: starts emulators, and selects those. They run until they are dropped.
    pub(crate) async fn emulate(&mut self) -> Option<(Emulator, DynamoDb)> {
        if self.dynamodb_endpoint.is_some() || self.postgres.is_some() {
            return None;
        }
        let (kinesis, dynamodb) = (self.kinesis.emulate().await?, DynamoDb::start());
        let (endpoint, leases) = (kinesis.endpoint(), self.dynamodb_endpoint.insert(dynamodb.endpoint()));
        eprintln!("To start a second worker, run in another terminal:");
        eprintln!("cargo run -p store-examples --example worker -- --endpoint {endpoint} --dynamodb-endpoint {leases}");
        Some((kinesis, dynamodb))
    }

    fn leases(&self) -> Result<Arc<dyn LeaseStore>, KinesisError> {
        if let Some(connection) = &self.postgres {
            return Ok(Arc::new(PostgresLeaseStore::new(connection, &self.table)?.create_if_missing()));
        }
        let mut leases = DynamoDbLeaseStore::new(self.table.as_str())?.create_if_missing();
        if let Some(endpoint) = &self.dynamodb_endpoint {
            leases = leases.endpoint(endpoint);
            if endpoint.starts_with("http://") {
                leases = leases.test_credentials();
            }
        }
        if let Some(region) = &self.kinesis.region {
            leases = leases.region(region);
        }
        Ok(Arc::new(leases))
    }

    pub(crate) fn broker(&self, owner: &str) -> Result<KinesisBroker, KinesisError> {
        let mut broker = self.kinesis.broker().consumer(&*self.consumer).owner_id(owner).lease_store(self.leases()?);
        if let Some(namespace) = &self.cloudwatch {
            broker = broker.cloudwatch_metrics(CloudWatchMetrics::new(&**namespace));
        }
        Ok(broker)
    }

    pub(crate) fn descriptor(&self) -> KinesisStream {
        let mut stream = KinesisStream::reliable(self.kinesis.stream()).create_if_missing(SHARDS).sink_check(check);
        if let Some(dead_letter) = &self.dead_letter {
            stream = stream.dead_letter(&**dead_letter).dead_letter_if_missing(1).stop_after_rejections(100);
        }
        if self.balance_by_throughput {
            stream = stream.balance_by_throughput();
        }
        self.timings.set(stream)
    }
}
