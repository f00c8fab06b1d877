//! One of several workers: the part to copy into your program.

use std::{sync::Arc, time::Duration};

use kinesis_stream::{DynamoDbLeaseStore, LeaseStore, prelude::*};
use tokio::signal::unix::{SignalKind, signal};

use crate::{Failure, lookup::looked_up, postgres::Postgres, sink::Place, sqlite::Sqlite};

/// What a worker needs to know.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Work {
    /// The name of the worker
    #[arg(long)]
    pub(crate) owner: String,
    /// The endpoint of Kinesis
    #[arg(long)]
    pub(crate) kinesis: String,
    /// The endpoint of DynamoDB, if the sink is a file
    #[arg(long)]
    pub(crate) dynamodb: Option<String>,
    #[command(flatten)]
    pub(crate) place: Place,
}

/// The name of the stream.
pub(crate) const STREAM: &str = "events";

/// Copies events to the sink until SIGTERM.
pub(crate) async fn run(work: &Work) -> Result<(), Failure> {
    let mut stop = signal(SignalKind::terminate())?;
    let leases = leases(&work.place, work.dynamodb.as_deref())?;
    let broker = KinesisBroker::new().endpoint(&work.kinesis).test_credentials();
    let broker = broker.owner_id(&*work.owner).lease_store(leases).connect().await?;
    let events = quick(KinesisStream::new(STREAM)).initial_position(KinesisPosition::horizon());
    let subscribe = async |events: KinesisStream| {
        let stopped = async move {
            stop.recv().await;
        };
        Ok::<_, KinesisError>(looked_up(broker.subscribe(events).await?.close_on(stopped).tolerant()))
    };
    let written = if work.place.is_postgres() {
        let postgres = Postgres(work.place.clone());
        let sink = postgres.sink()?;
        let events = subscribe(sink.resume(events)).await?;
        sink.write(events, async |transaction, events| postgres.insert(transaction, events).await).await
    } else {
        let sink = Arc::new(Sqlite::open(&work.place)?);
        let claims = Arc::clone(&sink);
        let events =
            subscribe(events.resume_from(move |shard, epoch| future::ready(claims.claim(&shard, epoch)))).await?;
        // No event can be wrong for this table, so every failure is an outage.
        let write = async |batch: Arc<Batch>| {
            Ok::<_, Failure>(sink.write(&batch).map_or_else(BatchFailures::unavailable, BatchFailures::from))
        };
        events.batches(50)?.process(4, write).in_order().await
    };
    broker.shutdown().await;
    Ok(written?)
}

/// The leases are in the database of the sink. Workers that write to a file keep them in DynamoDB.
pub(crate) fn leases(place: &Place, dynamodb: Option<&str>) -> Result<Arc<dyn LeaseStore>, Failure> {
    Ok(match dynamodb {
        None => Arc::new(Postgres(place.clone()).leases()?),
        Some(url) => Arc::new(DynamoDbLeaseStore::new("leases")?.endpoint(url).test_credentials().create_if_missing()),
    })
}

/// Short times, so that a storm takes seconds. A service leaves the defaults.
fn quick(stream: KinesisStream) -> KinesisStream {
    let millis = Duration::from_millis;
    stream
        .poll_interval(millis(100))
        .list_interval(millis(1_000))
        .renew_interval(millis(1_000))
        .lease_ttl(millis(3_000))
        .drain_timeout(millis(1_500))
        .retry_backoff(millis(100)..=millis(1_000))
}
