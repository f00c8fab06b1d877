//! Programs with a `PostgresSink` whose function calls every error `unavailable`. They run under `.ci/with-postgres`.

use std::env;

use kinesis_stream::{
    PostgresSink,
    prelude::*,
    tokio_postgres::{self, NoTls, Transaction},
};
use tokio::time::{sleep, timeout};

use crate::{
    seconds,
    service::{job, with_backlog},
};

/// Runs a job of 200 records twice, on a table with this `column`. The `migration` comes after two seconds. Returns
/// for each run whether it has ended well, and the rows after it.
async fn play(table: &str, column: &str, migration: &str) -> Vec<(bool, i64)> {
    let url = env::var("EXACTLY_ONCE_POSTGRES").expect("`.ci/with-postgres` names the server");
    let (client, connection) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(connection);
    let create = format!("DROP TABLE IF EXISTS {table}, {table}_positions; CREATE TABLE {table} ({column})");
    client.batch_execute(&create).await.unwrap();
    let statement = format!("INSERT INTO {table} (number) VALUES ($1)");
    let insert = async |transaction: &Transaction<'_>, rows: &[Delivery]| {
        for row in rows {
            let number = i64::from_be_bytes(row.payload()[8..16].try_into().unwrap());
            transaction.execute(&statement, &[&number]).await.map_err(HandlerError::unavailable)?;
        }
        anyhow::Ok(())
    };
    let run = async || {
        let sink = PostgresSink::new(&url, &format!("{table}_positions")).unwrap();
        let broker = with_backlog(2, 100).await;
        let stream = job().dead_letter_with(|_| future::ok::<_, std::io::Error>(()));
        let records = broker.subscribe(sink.resume(stream)).await.unwrap();
        let end = timeout(seconds(60), Box::pin(sink.write(records, &insert))).await;
        assert_eq!(broker.shutdown().await.is_ok(), matches!(end, Ok(Ok(()))), "{end:?}");
        let rows = client.query_one(&format!("SELECT count(*) FROM {table}"), &[]).await.unwrap();
        (matches!(end, Ok(Ok(()))), rows.get(0))
    };
    let migrate = async {
        sleep(seconds(2)).await;
        client.batch_execute(migration).await.unwrap();
    };
    let (first, ()) = tokio::join!(Box::pin(run()), migrate);
    vec![first, Box::pin(run()).await]
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_job_stores_each_good_row_once() {
    assert_eq!(play("plain", "number bigint", "").await, [(true, 200); 2]);
    assert_eq!(play("checked", "number bigint CHECK (number <> 7)", "").await, [(true, 198); 2]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_missing_column_ends_the_job_and_costs_no_record() {
    let migration = "ALTER TABLE extended ADD number bigint";
    assert_eq!(play("extended", "other bigint", migration).await, [(false, 0), (true, 200)]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn a_start_before_the_migration_that_widens_a_column_costs_no_record() {
    let migration = "ALTER TABLE widened ALTER number TYPE bigint";
    assert_eq!(play("widened", "number integer", migration).await, [(false, 0), (true, 200)]);
}
