//! PgBouncer in statement mode, which refuses every transaction.

use kinesis_stream::{KinesisError, LeaseStore, PostgresLeaseStore};
use kinesis_stream_support::chain;
use tokio::time::{Duration, timeout};

use super::{
    job::{Job, STREAM, insert},
    servers::{Bouncer, Server},
};
use crate::wire::instance;

/// Well below the minute for which a start waits for an outage to end.
const PROMPTLY: Duration = Duration::from_secs(20);

/// The PgBouncer and its URL.
async fn in_statement_mode(server: &Server) -> (Bouncer, String) {
    let bouncer = Bouncer::start(server, "auth_type = any\npool_mode = statement").await;
    let url = format!("postgres://postgres@127.0.0.1:{}/postgres", bouncer.port);
    (bouncer, url)
}

fn assert_cause_and_remedy(error: &KinesisError) {
    let text = chain(error);
    assert!(text.contains("PgBouncer is in statement mode") && text.contains("pool_mode"), "{text}");
}

// L4, X2
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs, and PgBouncer"]
async fn the_lease_store_ends_each_start_takes_no_lease_and_can_still_be_read() {
    let server = Server::primary();
    let job = Job::at(server.url(), 2, 0..1).await;
    let (_bouncer, url) = in_statement_mode(&server).await;
    let store = |url: &str, table| PostgresLeaseStore::new(url, table).unwrap().create_if_missing();
    store(&server.url(), "existing").leases("default", STREAM).await.unwrap();
    for table in ["existing", "existing", "missing"] {
        let broker = instance(&job.kinesis, &store(&url, table)).await;
        let started = timeout(PROMPTLY, broker.subscribe(STREAM)).await.expect("the start ends");
        assert_cause_and_remedy(&started.map(drop).unwrap_err());
    }
    assert!(store(&url, "existing").leases("default", STREAM).await.unwrap().is_empty());
}

// Z6
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs, and PgBouncer"]
async fn the_sink_ends_with_a_wrong_setup_and_loses_nothing() {
    let server = Server::primary();
    let job = Job::at(server.url(), 2, 0..1).await;
    let (_bouncer, url) = in_statement_mode(&server).await;
    let write = |sink| job.backfill(sink, async |transaction, rows| insert(&job.table, transaction, rows).await);
    // Only the second round finds the table of positions.
    for numbers in [1..2, 2..3] {
        job.publish(STREAM, numbers).await;
        let error = timeout(PROMPTLY, write(job.sink_at(&url))).await.expect("the write ends").unwrap_err();
        assert!(matches!(error, KinesisError::Invalid { .. }), "{error:?}");
        assert_cause_and_remedy(&error);
        write(job.sink()).await.unwrap();
    }
    job.reaches(0..3).await;
    assert_eq!(job.letters(), []);
}
