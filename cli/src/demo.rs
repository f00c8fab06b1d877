//! An in-process demo: Kinesis and DynamoDB emulators, a producer, and a consumer with three instances.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use kinesis_stream::{DynamoDbLeaseStore, KinesisBroker, KinesisStream, prelude::*};
use kinesis_stream_testing::{DynamoDb, Emulator, Harness};
use tokio::{task::JoinSet, time::sleep};

use crate::{
    access::{Access, LOCAL_REGION},
    output,
};

const STREAM: &str = "orders";
const CONSUMER: &str = "billing";
const TABLE: &str = "kinesis-stream-leases";
const SHARDS: u32 = 6;

/// The name of each instance, and its processing time per record. The last instance is deliberately too slow for its
/// shards.
const INSTANCES: [(&str, Duration); 3] = [
    ("billing-1", Duration::from_millis(2)),
    ("billing-2", Duration::from_millis(5)),
    ("billing-3", Duration::from_millis(120)),
];

const RECORDS_PER_TICK: u32 = 12;
const TICK: Duration = Duration::from_millis(200);

const SPLIT_INTERVAL: Duration = Duration::from_secs(40);

pub(crate) struct Demo {
    access: Access,
    tasks: JoinSet<Result<()>>,
    _dynamodb: DynamoDb,
}

impl Demo {
    /// Starts the emulators, the producer and the instances, and returns once every instance is reading.
    pub(crate) async fn start() -> Result<Self> {
        let (kinesis, dynamodb) = (Emulator::start().into_harness(), DynamoDb::start());
        kinesis.create_stream(STREAM, SHARDS).await;
        let mut tasks = JoinSet::new();
        tasks.spawn(produce(kinesis.clone()));
        for (owner, work_time) in INSTANCES {
            let leases = DynamoDbLeaseStore::new(TABLE)?.create_if_missing();
            let leases = leases.endpoint(dynamodb.endpoint()).test_credentials();
            let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials();
            let broker = broker.consumer(CONSUMER).owner_id(owner).lease_store(leases).connect().await?;
            let stream = KinesisStream::reliable(STREAM);
            // Shorter than the default, so that the instances balance the shards quickly.
            let stream = stream.renew_interval(Duration::from_secs(1));
            let records = broker.subscribe(stream).await?;
            tasks.spawn(async move {
                let _broker = broker;
                consume(records, work_time).await
            });
        }
        tasks.spawn(split_periodically(kinesis.clone()));
        let access = Access {
            stream: Some(STREAM.to_owned()),
            is_stream_typed: false,
            consumer: CONSUMER.to_owned(),
            consumer_source: None,
            table: Some(TABLE.to_owned()),
            postgres: None,
            kcl: false,
            kcl_stream: None,
            region: Some(LOCAL_REGION.to_owned()),
            profile: None,
            endpoint: Some(kinesis.endpoint()),
            dynamodb_endpoint: Some(dynamodb.endpoint()),
        };
        wait_until_assigned(&access).await?;
        Ok(Self { access, tasks, _dynamodb: dynamodb })
    }

    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

/// Waits until every instance holds a lease and every lease row has a checkpoint. The demo runs its command only after
/// this, so that the first output shows a working consumer.
async fn wait_until_assigned(access: &Access) -> Result<()> {
    output::print_stderr(&format!("starting a stream with {} consumers", INSTANCES.len()));
    let consumer = access.consumer().await?;
    loop {
        let leases = consumer.leases().await?.rows;
        let owners: BTreeSet<_> = leases.iter().filter_map(|lease| lease.owner.as_ref()).collect();
        if owners.len() == INSTANCES.len() && leases.iter().all(|lease| lease.checkpoint.is_some()) {
            return Ok(());
        }
        sleep(TICK).await;
    }
}

async fn consume(records: Subscription, work_time: Duration) -> Result<()> {
    let handled = records.try_for_each(async |delivery| {
        sleep(work_time).await;
        delivery.ack();
        Ok(())
    });
    Ok(handled.await?)
}

async fn produce(kinesis: Harness) -> Result<()> {
    for number in 0_u32.. {
        let order = |item| {
            (format!("customer-{}", (number * 7 + item) % 1_000), format!(r#"{{"order":{number},"item":{item}}}"#))
        };
        kinesis.put_all(STREAM, (0..RECORDS_PER_TICK).map(order)).await;
        sleep(TICK).await;
    }
    Ok(())
}

/// Splits an open shard of the demo's stream every [`SPLIT_INTERVAL`], so that the demo shows closed shards and their
/// children.
async fn split_periodically(kinesis: Harness) -> Result<()> {
    loop {
        sleep(SPLIT_INTERVAL).await;
        if let Some(shard) = kinesis.shards(STREAM).await.into_iter().find(|shard| !shard.closed) {
            kinesis.split(STREAM, &shard.id).await;
        }
    }
}
