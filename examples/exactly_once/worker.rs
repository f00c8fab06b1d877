//! One of several workers: the part to copy into your program.

use std::{sync::Arc, time::Duration};

use kinesis_stream::{DatabaseSink, DynamoDbLeaseStore, LeaseStore, PostgresLeaseStore, PostgresSink, prelude::*};
use kinesis_stream_support::programs::{Failure, Tables, samples::looked_up, short_times};

use crate::sqlite::Sqlite;

/// What a worker needs to know.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Work {
    /// The name of the worker
    #[arg(long)]
    owner: String,
    /// The endpoint of Kinesis
    #[arg(long)]
    kinesis: String,
    /// The endpoint of DynamoDB, if the sink is a file
    #[arg(long)]
    dynamodb: Option<String>,
    #[command(flatten)]
    tables: Tables,
}

/// The name of the stream.
pub(crate) const STREAM: &str = "events";

/// Copies events to the sink until SIGTERM.
pub(crate) async fn run(work: &Work) -> Result<(), Failure> {
    let tables = &work.tables;
    let leases = leases(tables, work.dynamodb.as_deref())?;
    let broker = KinesisBroker::new().consumer("default").endpoint(&work.kinesis).test_credentials().close_on_signals();
    let broker = broker.owner_id(&*work.owner).lease_store(leases).connect().await?;
    let events = short_times(KinesisStream::reliable(STREAM));
    let written = if tables.is_postgres() {
        let (sink, insert) =
            (sink(tables)?, format!("INSERT INTO {}.events SELECT $1, unnest($2::text[])", tables.schema));
        let events = looked_up(broker.subscribe(sink.resume(events)).await?);
        let writing = sink.write(events, async |transaction, events| {
            let texts = events.iter().map(|event| str::from_utf8(event.payload())).collect::<Result<Vec<_>, _>>()?;
            transaction.execute(&insert, &[&events[0].shard().as_str(), &texts]).await?;
            Ok::<_, Failure>(())
        });
        writing.await
    } else {
        let sink = DatabaseSink::new(Sqlite::open(&tables.database)?).batch_size(50)?.max_connections(1)?;
        let events = looked_up(broker.subscribe(sink.resume(events)).await?);
        let writing = sink.write(events, async |transaction, events| {
            let mut insert = transaction.0.prepare("INSERT INTO events VALUES (?1, CAST(?2 AS TEXT))")?;
            events.iter().try_for_each(|event| insert.execute((event.shard().as_str(), &event.payload()[..])).map(drop))
        });
        writing.await
    };
    broker.shutdown().await?;
    Ok(written?)
}

/// The sink in PostgreSQL. It reads the password, which may change, for each new connection.
fn sink(tables: &Tables) -> Result<PostgresSink, Failure> {
    let sink = PostgresSink::from_config(tables.login()?, &format!("{}.positions", tables.schema))?;
    // A worker that is paused in a transaction keeps its shard for this long.
    let sink = sink.batch_size(50)?.timeout(Duration::from_secs(3))?;
    let Some(file) = tables.password_file() else { return Ok(sink) };
    Ok(sink.password(move || tokio::fs::read(file.clone())))
}

/// The leases are in the database of the sink. Workers that write to a file keep them in DynamoDB.
pub(crate) fn leases(tables: &Tables, dynamodb: Option<&str>) -> Result<Arc<dyn LeaseStore>, Failure> {
    if let Some(url) = dynamodb {
        return Ok(Arc::new(DynamoDbLeaseStore::new("leases")?.endpoint(url).test_credentials().create_if_missing()));
    }
    let leases = PostgresLeaseStore::from_config(tables.login()?, &format!("{}.leases", tables.schema))?;
    Ok(Arc::new(match tables.password_file() {
        Some(file) => leases.create_if_missing().password(move || tokio::fs::read(file.clone())),
        None => leases.create_if_missing(),
    }))
}
