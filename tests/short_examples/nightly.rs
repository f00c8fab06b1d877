//! The exit code of the job in the guide Jobs, as a process against its own PostgreSQL server (B6).

use std::ops::Range;

use kinesis_stream_support::programs::connect_postgres;
use kinesis_stream_testing::Emulator;
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    process::Child,
    time::{Duration, sleep},
};
use tokio_postgres::Client;

use crate::{
    process::{Folder, ended, eventually, send, stop},
    servers::Server,
};

const ORDERS: i64 = 3_000;

struct Site {
    kinesis: Emulator,
    server: Server,
}

/// One run of the job.
struct Run(Child, Folder);

impl Run {
    async fn succeeds(self) {
        assert!(ended(self.0).await.success(), "{:?}", self.1.lines("nightly.err"));
    }

    async fn fails_with(self, text: &str) {
        assert_eq!(ended(self.0).await.code(), Some(1));
        let error = self.1.lines("nightly.err").join("\n");
        assert!(error.contains(text), "{error}");
    }
}

impl Site {
    async fn new() -> Self {
        let site = Self { kinesis: Emulator::start(), server: Server::primary() };
        site.kinesis.create_stream("orders", 1).await;
        site.put(0..ORDERS, "customer").await;
        site.connect().await.batch_execute("CREATE TABLE orders (id bigint, customer bigint)").await.unwrap();
        site
    }

    async fn put(&self, ids: Range<i64>, field: &str) {
        self.kinesis.put_all("orders", ids.map(|id| (id.to_string(), json!({"id": id, field: 3}).to_string()))).await;
    }

    async fn connect(&self) -> Client {
        connect_postgres(&self.server.url()).await.unwrap()
    }

    fn start(&self, deadline: u64) -> Run {
        let folder = Folder::new();
        let mut command = folder.command("nightly", &self.kinesis);
        Run(command.env("DATABASE_URL", self.server.url()).arg(deadline.to_string()).spawn().unwrap(), folder)
    }

    /// Starts a run, and returns once its first insert waits for a lock. Dropping the client releases that lock.
    async fn start_blocked(&self, deadline: u64) -> (Run, Client) {
        let (blocker, watcher) = (self.connect().await, self.connect().await);
        blocker.batch_execute("BEGIN; LOCK TABLE orders IN SHARE MODE").await.unwrap();
        let run = self.start(deadline);
        let waiting = "SELECT FROM pg_locks WHERE relation = 'orders'::regclass AND NOT granted";
        eventually("an insert waits", async || !watcher.query(waiting, &[]).await.unwrap().is_empty()).await;
        (run, blocker)
    }

    async fn rows(&self) -> Vec<i64> {
        let rows = self.connect().await.query("SELECT id FROM orders ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    async fn assert_whole(&self) {
        assert_eq!(self.rows().await, (0..ORDERS).collect::<Vec<_>>());
    }
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn an_outage_fails_the_job_only_if_it_outlasts_the_deadline() {
    let site = Site::new().await;
    let (run, _lock) = site.start_blocked(10).await;
    site.server.control("stop");
    run.fails_with("deadline").await;
    site.server.control("start");
    let (run, _lock) = site.start_blocked(600).await;
    site.server.control("restart");
    run.succeeds().await;
    site.assert_whole().await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn sigterm_and_sigkill_fail_the_job_and_the_next_run_finishes_it() {
    let site = Site::new().await;
    let (run, lock) = site.start_blocked(600).await;
    send(&run.0, Signal::TERM);
    run.1.line("nightly.out", "signal").await;
    drop(lock);
    run.fails_with("it was stopped").await;
    assert!(site.rows().await.len() < 3_000);
    let (run, lock) = site.start_blocked(600).await;
    assert!(!stop(run.0, Signal::KILL).await.success());
    drop(lock);
    site.start(600).succeeds().await;
    site.assert_whole().await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn an_overlapping_run_succeeds_only_once_the_other_has_finished() {
    let site = Site::new().await;
    let (first, lock) = site.start_blocked(600).await;
    let mut patient = site.start(600);
    site.start(8).fails_with("is held by").await;
    sleep(Duration::from_secs(1)).await;
    assert!(patient.0.try_wait().unwrap().is_none());
    drop(lock);
    patient.succeeds().await;
    site.assert_whole().await;
    first.succeeds().await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn a_changed_schema_fails_the_job() {
    let site = Site::new().await;
    site.start(600).succeeds().await;
    site.put(ORDERS..ORDERS + 10, "client").await;
    site.start(600).fails_with("no record has succeeded").await;
    site.put(ORDERS + 10..2 * ORDERS, "client").await;
    site.start(600).fails_with("stop_after_rejections").await;
    assert!(site.kinesis.records("orders-dead", "shardId-000000000000").await.len() <= 110);
    site.assert_whole().await;
}
