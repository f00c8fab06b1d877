//! Limits that a server or a role has, and that the sink does not know of.

use std::{env, path::Path};

use tokio::time::{Duration, sleep};

use super::{
    job::{Job, STREAM, insert},
    log::Log,
    servers::Server,
};

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL"]
async fn the_pool_narrows_to_the_connections_that_the_role_may_have() {
    let (job, log) = (Job::new(8, 0..0).await, Log::capture());
    job.sql("CREATE ROLE {table} LOGIN CONNECTION LIMIT 1; GRANT ALL ON {table} TO {table}").await;
    job.sql("GRANT CREATE ON SCHEMA public TO {table}").await;
    let sink = job.sink_at(&job.url.replace("postgres@", &format!("{}@", job.table)));
    let running = job.start(sink, job.stream(STREAM)).await;
    for tenth in 0..50 {
        job.publish(STREAM, tenth * 10..tenth * 10 + 10).await;
        sleep(Duration::from_millis(100)).await;
    }
    job.reaches(0..500).await;
    running.close().await;
    assert_eq!(log.with(&["the sink is unavailable"]), [""; 0]);
    assert_eq!(log.with(&["WARN", "refuses more connections"]).len(), 1);
}

// Z6
#[tokio::test]
#[ignore = "needs the programs of PostgreSQL 17 or later, in POSTGRES_17"]
async fn since_17_a_batch_beyond_transaction_timeout_is_halved() {
    let server = Server::of_programs(Path::new(&env::var("POSTGRES_17").unwrap()));
    for is_in_statement in [true, false] {
        let job = Job::at(server.url(), 1, 0..100).await;
        let sink = job.sink_at(&format!("{}?options=-ctransaction_timeout%3D1s", server.url()));
        let written = job.backfill(sink, async |transaction, rows| {
            insert(&job.table, transaction, rows).await?;
            if rows.len() > 30 && is_in_statement {
                transaction.batch_execute("SELECT pg_sleep(2)").await?;
            } else if rows.len() > 30 {
                sleep(Duration::from_secs(2)).await;
            }
            Ok(())
        });
        written.await.unwrap();
        assert_eq!((job.rows().await, job.letters()), ((0..100).collect::<Vec<_>>(), Vec::new()));
    }
}
