//! Several hosts, refused logins and passwords that change, for the store and the sink.

use std::{
    env,
    sync::{Arc, Mutex},
};

use kinesis_stream::{
    LeaseStore, PostgresLeaseStore, PostgresSink,
    StoreErrorKind::{Credentials, Unusable},
    prelude::*,
};
use kinesis_stream_support::chain;
use rustix::process::Signal;
use tokio::{
    select,
    time::{Duration, Instant},
};

use super::{
    connect_to,
    job::{Job, Running, STREAM},
    log::Log,
    servers::{Bouncer, Server},
    shown,
};
use crate::wire::{eventually, instance, reading};

/// Runs with leases in PostgreSQL, and their default intervals.
async fn start(job: &Job, leases: PostgresLeaseStore, sink: PostgresSink) -> Running {
    let stream = job.stream(STREAM).renew_interval(Duration::from_secs(3)).checkpoint_interval(Duration::from_secs(1));
    let records = reading(&job.kinesis, &leases.create_if_missing(), sink.resume(stream)).await;
    job.spawn(sink, records)
}

async fn start_on(job: &Job, [first, second]: [&Server; 2]) -> (Running, PostgresLeaseStore) {
    let url = format!("postgres://postgres@127.0.0.1:{},127.0.0.1:{}/postgres", first.port, second.port);
    let leases = PostgresLeaseStore::new(&url, "leases").unwrap();
    (start(job, leases.clone(), job.sink_at(&url)).await, leases)
}

/// Writes ten rows to a primary, and waits until its standby has them. The job then counts on the standby.
async fn replicated(is_standby_first: bool) -> (Job, Running, PostgresLeaseStore, [Server; 2]) {
    let primary = Server::primary();
    let mut job = Job::at(primary.url(), 2, 0..10).await;
    let standby = primary.standby();
    let (running, leases) =
        start_on(&job, if is_standby_first { [&standby, &primary] } else { [&primary, &standby] }).await;
    job.url = standby.url();
    job.reaches(0..10).await;
    (job, running, leases, [primary, standby])
}

/// Checks that rows and leases are written.
async fn continues(job: &Job, leases: &PostgresLeaseStore) {
    let counters =
        async || leases.leases("default", STREAM).await.map(|rows| rows.iter().map(|row| row.counter).sum::<u64>());
    job.publish(STREAM, 10..20).await;
    job.reaches(0..20).await;
    let before = counters().await.unwrap();
    eventually("leases are renewed", async || counters().await.is_ok_and(|now| now > before)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn a_host_that_is_or_becomes_a_standby_is_passed_over() {
    for is_standby_first in [true, false] {
        let (job, running, leases, [primary, standby]) = replicated(is_standby_first).await;
        primary.demote();
        standby.control("promote");
        continues(&job, &leases).await;
        running.close().await;
        assert_eq!(job.letters(), []);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn a_frozen_host_is_left_for_the_promoted_one() {
    let (job, running, leases, [primary, standby]) = replicated(false).await;
    primary.signal(Signal::STOP);
    let frozen_at = Instant::now();
    standby.control("promote");
    job.publish(STREAM, -10..0).await;
    job.reaches(-10..10).await;
    println!("rows arrive {:?} after the freeze", frozen_at.elapsed());
    job.sql("DELETE FROM {table} WHERE n < 0").await;
    continues(&job, &leases).await;
    running.close().await;
}

// X2, X3
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs, and PgBouncer"]
async fn a_refused_login_is_a_denial_that_names_the_setting() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..1).await;
    job.sql("CREATE ROLE guarded LOGIN PASSWORD 'right'; CREATE ROLE encrypted LOGIN").await;
    let certificate = env::var("EXACTLY_ONCE_POSTGRES_CERT").unwrap();
    let key = certificate.replace(".crt", ".key");
    let tls =
        format!("client_tls_sslmode = require\nclient_tls_cert_file = {certificate}\nclient_tls_key_file = {key}");
    let [md5, scram, tls] =
        ["auth_type = md5", "auth_type = scram-sha-256", &tls].map(|with| Bouncer::start(&server, with));
    let (md5, scram, tls) = (md5.await, scram.await, tls.await);
    let table = [
        ("guarded:secret", md5.port, "postgres", Credentials, "check user, password"),
        ("guarded:secret", scram.port, "postgres", Credentials, "check user, password"),
        ("nobody:secret", scram.port, "postgres", Credentials, "check user, password"),
        ("guarded:right", scram.port, "nowhere", Unusable, "no such database"),
        ("guarded:right", tls.port, "postgres?sslmode=disable", Unusable, "set sslmode=require"),
        ("encrypted", server.port, "postgres", Unusable, "set sslmode=require"),
        ("guarded", server.port, "postgres", Credentials, "the server demands a password"),
    ];
    for (login, port, database, kind, remedy) in table {
        let url = format!("postgres://{login}@127.0.0.1:{port}/{database}");
        let error = PostgresLeaseStore::new(&url, "leases").unwrap().leases("default", STREAM).await.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(remedy), "{url}: {error:?}");
        let impatient = job.stream(STREAM).patience(Duration::from_secs(1));
        let ended = job.start(job.sink_at(&url), impatient).await.ended().await.unwrap_err();
        let class = if kind == Unusable { ErrorClass::Fatal } else { ErrorClass::Lasting };
        assert!(ended.class() == class && chain(&ended).contains(remedy), "{url}: {ended:?}");
        assert!(!shown(&error).contains("secret") && !shown(&ended).contains("secret"), "{ended:?}");
    }
}

// L4
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn the_log_tells_of_a_wrong_password_while_subscribe_waits() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..1).await;
    job.sql("CREATE ROLE guarded LOGIN PASSWORD 'right'").await;
    let leases = PostgresLeaseStore::new(&server.url().replace("postgres@", "guarded:secret@"), "leases").unwrap();
    let described = job.kinesis.client().describe_stream_summary().stream_name(STREAM).send().await.unwrap();
    for name in [STREAM, &described.stream_description_summary.unwrap().stream_arn] {
        let (broker, log) = (instance(&job.kinesis, &leases).await, Log::capture());
        select! {
            ended = broker.subscribe(name) => panic!("{name}: the log is silent until {:?}", ended.err()),
            () = eventually("the log says it", async || !log.with(&["check user, password"]).is_empty()) => {}
        }
    }
}

// X2
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn the_only_host_that_stays_read_only_is_a_lasting_failure() {
    for has_leases in [false, true] {
        let server = Server::primary();
        let job = Job::at(server.url(), 1, 0..10).await;
        let leases = PostgresLeaseStore::new(&server.url(), "leases").unwrap().create_if_missing();
        let start = async || {
            let sink = job.sink();
            let stream = sink.resume(job.stream(STREAM).patience(Duration::from_secs(1)));
            let records = if has_leases {
                reading(&job.kinesis, &leases, stream).await
            } else {
                reading(&job.kinesis, &job.leases, stream).await
            };
            job.spawn(sink, records)
        };
        let running = start().await;
        job.reaches(0..10).await;
        server.demote();
        job.publish(STREAM, 10..20).await;
        for error in [running.ended().await.unwrap_err(), start().await.ended().await.unwrap_err()] {
            assert!(error.class() == ErrorClass::Lasting && chain(&error).contains("read-only"), "{error:?}");
        }
        assert_eq!(job.letters(), []);
    }
}

// Z6
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn rows_survive_a_crash_although_commits_are_asynchronous_by_default() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..100).await;
    job.sql("ALTER SYSTEM SET wal_writer_delay = '10s'").await;
    job.sql("ALTER ROLE postgres SET synchronous_commit = off").await;
    server.control("restart");
    job.start(job.sink(), job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    server.control("restart --mode=immediate");
    assert_eq!(job.rows().await.len(), 100);

    job.sql("ALTER ROLE postgres SET synchronous_commit = remote_apply").await;
    job.publish(STREAM, 100..101).await;
    let stays_stricter = job.backfill(job.sink(), async |transaction, _| {
        let setting: String = transaction.query_one("SHOW synchronous_commit", &[]).await?.get(0);
        assert_eq!(setting, "remote_apply");
        Ok(())
    });
    stays_stricter.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn each_new_connection_asks_for_the_password() {
    let server = Server::primary();
    let job = Job::at(server.url(), 2, 0..10).await;
    job.sql("CREATE ROLE guarded LOGIN SUPERUSER PASSWORD 'first'").await;
    let current = Arc::new(Mutex::new(Ok("first")));
    let shared = Arc::clone(&current);
    let password = move || future::ready(*shared.lock().unwrap());
    let url = server.url().replace("postgres@", "guarded:stale@");
    let leases = PostgresLeaseStore::new(&url, "leases").unwrap().password(password.clone());
    let running = start(&job, leases.clone(), job.sink_at(&url).password(password)).await;
    job.reaches(0..10).await;

    *current.lock().unwrap() = Err("the vault is sealed");
    let rotate = "ALTER ROLE guarded PASSWORD 'second';
                  SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'guarded'";
    connect_to(&job.url).await.batch_execute(rotate).await.unwrap();
    let is_denied = |error: kinesis_stream::StoreError| error.kind() == Credentials && chain(&error).contains("sealed");
    eventually("the function fails", async || leases.leases("default", STREAM).await.is_err_and(is_denied)).await;
    *current.lock().unwrap() = Ok("second");
    continues(&job, &leases).await;
    running.close().await;
    assert_eq!(job.letters(), []);
}
