//! One storm: events are published while workers are killed and paused and the stream is resharded. Then the database
//! must hold each event once.

use std::time::Duration;

use kinesis_stream_support::{
    DynamoDb, Emulator, Rng,
    programs::{Failure, Tables, Trial},
};
use tokio::{join, time::sleep};

use crate::{
    sqlite::Sqlite,
    worker::{STREAM, leases},
};

/// Plays a storm, and says what it did. An error if an event is lost or repeated.
pub(crate) async fn play(tables: &Tables, mut rng: Rng, actions: u32) -> Result<String, Failure> {
    let (kinesis, dynamodb) = (Emulator::start(), (!tables.is_postgres()).then(DynamoDb::start));
    kinesis.create_stream(STREAM, 3).await;
    let _file = if tables.is_postgres() {
        tables.create_schema().await.map(|()| None)?
    } else {
        let file = Sqlite::open(&tables.database)?;
        rusqlite::Connection::open(&tables.database)?.execute_batch("CREATE TABLE events (shard TEXT, event TEXT)")?;
        Some(file)
    };
    let (endpoint, dynamodb_url) = (kinesis.endpoint(), dynamodb.as_ref().map(DynamoDb::endpoint));
    let worker = ["worker", "--kinesis", &endpoint, "--database", &tables.database, "--schema", &tables.schema];
    let worker = worker.map(String::from).into_iter().chain(dynamodb_url.iter().map(|url| format!("--dynamodb={url}")));
    let mut trial = Trial::new(&kinesis, STREAM, worker.collect());

    let (mut keys, server) = (Rng(rng.below(u64::MAX)), Rng(rng.below(u64::MAX)));
    let publish = async |number| {
        kinesis.put(STREAM, &format!("key {}", keys.below(40)), format!("event {number}")).await;
        sleep(Duration::from_millis(keys.below(6))).await;
    };
    let (raged, was_upset) = join!(trial.rage(rng, actions, publish), tables.upset(server));
    let ((published, log), upset) =
        (raged?, if was_upset? { "; a new password and a crash of the server" } else { "" });
    let outcome = format!("{published} records published; {log}{upset}");

    let expected = (0..published).map(|number| ("", format!("event {number}"))).collect();
    let Err(failure) = trial.check(&expected, async || tables.events().await).await else { return Ok(outcome) };
    let state = tables.state(&leases(tables, dynamodb_url.as_deref())?, STREAM).await?;
    Err(format!("{outcome}, but: {failure}\n{state}").into())
}
