//! A server whose synchronous standby is away, so that each commit waits.

use std::{fs, pin::pin};

use kinesis_stream::{LeaseStore, Take};
use tokio::{
    select,
    sync::Notify,
    time::{Duration, timeout},
};

use super::{
    Site, connect_to,
    job::{Job, STREAM, insert, numbers},
    key,
    log::Log,
    servers::Server,
    taken,
};
use crate::wire::eventually;

/// Names the synchronous standby, which does not exist. An empty name lets the commits return.
async fn name_standby(server: &Server, name: &str) {
    let admin = connect_to(&server.url()).await;
    admin.batch_execute(&format!("ALTER SYSTEM SET synchronous_standby_names = '{name}'")).await.unwrap();
    admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let commit_waits = async || {
        let session = connect_to(&server.url()).await;
        let commit = session.batch_execute("SELECT pg_logical_emit_message(true, 'probe', '')");
        timeout(Duration::from_millis(500), commit).await.is_err()
    };
    eventually("the setting is in effect", async || commit_waits().await != name.is_empty()).await;
}

fn has_cancelled_a_commit(server: &Server) -> bool {
    fs::read_to_string(server.file("log")).unwrap().contains("canceling wait for synchronous replication")
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_backfill_waits_for_the_standby_and_says_so() {
    for is_cancelled_by_operator in [false, true] {
        let (server, log) = (Server::primary(), Log::capture());
        let job = Job::at(server.url(), 1, 0..100).await;
        let sink = job.sink().timeout(Duration::from_secs(2)).unwrap();
        let records = job.subscribe(&sink, job.stream(STREAM).stop_at_tip()).await;
        let (is_away, is_in_commit) = (tokio::sync::OnceCell::new(), Notify::new());
        let mut written = pin!(sink.write(numbers(records), async |transaction, rows| {
            insert(&job.table, transaction, rows).await?;
            is_away.get_or_init(|| name_standby(&server, "away")).await;
            is_in_commit.notify_one();
            Ok::<_, anyhow::Error>(())
        }));
        let outage = async {
            is_in_commit.notified().await;
            let says_why = async || !log.with(&["WARN", "commits wait for a synchronous standby"]).is_empty();
            eventually("the log names the standby", says_why).await;
            assert!(!has_cancelled_a_commit(&server) && job.rows().await.is_empty());
            if is_cancelled_by_operator {
                job.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'").await;
                job.reaches(0..100).await;
                let waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
                let admin = job.admin().await;
                eventually("another commit waits", async || !admin.query(waiting, &[]).await.unwrap().is_empty()).await;
            }
        };
        select! {
            ended = &mut written => panic!("no standby has the rows, and the write ends: {ended:?}"),
            () = outage => {}
        }
        let (written, ()) = tokio::join!(written, name_standby(&server, ""));
        written.unwrap();
        assert_eq!((job.rows().await, job.letters()), ((0..100).collect::<Vec<_>>(), Vec::new()));
    }
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn writes_of_leases_are_neither_cancelled_nor_piled_up() {
    let server = Server::primary();
    let site = Site::at(&server.url()).await;
    let mut leases = Vec::new();
    for shard in 0..20 {
        leases.push(taken(&site.store, Take::new(key(&shard.to_string()), "one")).await);
    }
    name_standby(&server, "away").await;
    let mut last = None;
    for held in &leases {
        last = timeout(Duration::from_millis(1_500), site.store.renew(held)).await.ok();
    }
    assert!(!has_cancelled_a_commit(&server));
    assert!(last.unwrap().unwrap_err().to_string().contains("commits wait for a synchronous standby"));
    assert!(site.count("pg_stat_activity WHERE wait_event = 'SyncRep' AND query NOT LIKE '%probe%'").await <= 4);
    name_standby(&server, "").await;
    site.store.renew(&leases[0]).await.unwrap();
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_waiting_commit_of_another_program_refuses_no_call() {
    let server = Server::primary();
    let site = Site::at(&format!("{}?options=-csynchronous_commit%3Dlocal", server.url())).await;
    let held = taken(&site.store, Take::new(key("a"), "one")).await;
    name_standby(&server, "away").await;
    let other = connect_to(&server.url()).await;
    other.batch_execute("BEGIN; CREATE TABLE other ()").await.unwrap();
    timeout(Duration::from_millis(100), other.batch_execute("COMMIT")).await.unwrap_err();
    site.run("BEGIN; LOCK TABLE {table}").await;
    site.store.renew(&held).await.unwrap_err();
    site.run("ROLLBACK").await;
    site.store.renew(&held).await.unwrap();
}
