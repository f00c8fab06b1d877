//! One of several workers: the part to copy into your program.

use std::{sync::Arc, time::Duration};

use kinesis_stream::{DynamoDbLeaseStore, LeaseStore, PostgresLeaseStore, prelude::*};
use tokio::{
    signal::unix::{SignalKind, signal},
    time::timeout,
};

use crate::{
    Failure,
    lookup::looked_up,
    sink::{Place, Sink},
};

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

/// A write that hangs must end: the lease of its shard is renewed meanwhile, and no other worker takes over.
const LONGEST_WRITE: Duration = Duration::from_secs(20);

/// Copies events to the sink until SIGTERM.
pub(crate) async fn run(work: &Work) -> Result<(), Failure> {
    let mut stop = signal(SignalKind::terminate())?;
    let sink = Arc::new(Sink::open(&work.place).await?);
    let leases = leases(&work.place, work.dynamodb.as_deref())?;
    let broker = KinesisBroker::new().endpoint(&work.kinesis).test_credentials();
    let broker = broker.owner_id(&*work.owner).lease_store(leases).connect().await?;

    let claims = Arc::clone(&sink);
    let events = quick(KinesisStream::new(STREAM)).initial_position(KinesisPosition::horizon()).resume_from(
        move |shard, epoch| {
            let sink = Arc::clone(&claims);
            async move { sink.claim(&shard, epoch).await }
        },
    );
    let events = broker.subscribe(events).await?.close_on(async move {
        stop.recv().await;
    });
    let write = async |batch: Arc<Batch>| {
        let written = timeout(LONGEST_WRITE, sink.write(&batch)).await.unwrap_or_else(|late| Err(late.into()));
        // Whatever failed, a smaller batch would not help. The same records come again, in order.
        Ok::<_, Failure>(written.map_or_else(BatchFailures::all, |()| BatchFailures::none()))
    };
    let written = looked_up(events.tolerant()).batches(50)?.process(4, write).in_order().await;
    broker.shutdown().await;
    Ok(written?)
}

/// The leases are in the database of the sink. Workers that write to a file keep them in DynamoDB.
pub(crate) fn leases(place: &Place, dynamodb: Option<&str>) -> Result<Arc<dyn LeaseStore>, KinesisError> {
    Ok(match dynamodb {
        None => {
            Arc::new(PostgresLeaseStore::new(&place.database, &format!("{}.leases", place.schema))?.create_if_missing())
        }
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
