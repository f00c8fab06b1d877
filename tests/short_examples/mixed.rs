//! Today's programs beside examples of the last release. `.ci/run mixed` builds those, and runs these tests.

use std::{collections::VecDeque, env, ops::Range};

use kinesis_stream::{DynamoDbLeaseStore, LeaseStore, prelude::*};
use kinesis_stream_testing::{DynamoDb, Emulator};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Duration, sleep, timeout};

use crate::process::{Folder, ended, eventually, stop};

const OLD: &str = "released-postgres";
const NEW: &str = "postgres";

// Z1, Z2
#[tokio::test]
#[ignore = "needs the example of the last release, and a server from .ci/with-postgres"]
async fn a_rolling_deploy_and_its_rollback_keep_each_row_once() {
    let kinesis = Emulator::start();
    kinesis.create_stream("orders", 4).await;
    let url = env::var("EXACTLY_ONCE_POSTGRES").unwrap();
    let (database, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    database.batch_execute("CREATE TABLE orders (id bigint, name text)").await.unwrap();
    let rows = async || {
        let rows = database.query("SELECT id FROM orders ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>()
    };
    let start = |example| {
        let folder = Folder::new();
        (folder.command(example, &kinesis).env("DATABASE_URL", &url).spawn().unwrap(), folder)
    };

    // Each step replaces the older of two instances, and splits a shard, while orders arrive.
    let (mut running, mut ids) = (VecDeque::from([start(OLD), start(OLD)]), 0..0);
    let (term, kill) = (Signal::TERM, Signal::KILL);
    let steps = [(NEW, term), (NEW, kill), (OLD, term), (OLD, kill), (NEW, term), (NEW, term)];
    for (shard, (example, signal)) in steps.into_iter().enumerate() {
        for tick in 0..100 {
            let arriving = ids.end..ids.end + 10;
            ids.end = arriving.end;
            let orders = arriving.map(|id| (id.to_string(), json!({"id": id, "customer": 3}).to_string()));
            kinesis.put_all("orders", orders).await;
            if tick == 50 {
                let (oldest, _folder) = running.pop_front().unwrap();
                assert_eq!(stop(oldest, signal).await.success(), signal == term);
                kinesis.split("orders", &format!("shardId-{shard:012}")).await;
                running.push_back(start(example));
            }
            sleep(Duration::from_millis(100)).await;
        }
        eventually("all rows are written", async || rows().await.len() >= ids.clone().count()).await;
    }
    for (example, _folder) in running {
        assert!(stop(example, term).await.success());
    }
    assert_eq!(rows().await, ids.collect::<Vec<_>>());
}

// A17
#[tokio::test]
#[ignore = "needs the worker of the last release"]
async fn the_last_release_and_a_reset_invalidate_remembered_acks() {
    for (between, expected) in [("nobody", "13"), ("the last release", "12345"), ("a reset", "12345")] {
        let kinesis = Emulator::start();
        kinesis.create_stream("orders", 1).await;
        kinesis.put_all("orders", (0..6).map(|id| (id.to_string(), id.to_string()))).await;
        let table = DynamoDb::start();
        table.create_table("leases", "leaseKey").await;
        let leases = DynamoDbLeaseStore::new("leases").unwrap().endpoint(table.endpoint()).test_credentials();
        let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().lease_store(leases);
        let broker = broker.consumer("worker").connect().await.unwrap();
        let orders = KinesisStream::reliable("orders").remember_acks();

        let mut before = broker.subscribe(orders.clone()).await.unwrap();
        let all: Vec<Delivery> = before.by_ref().take(6).try_collect().await.unwrap();
        let checkpoint = format!("after {}:{}", all[0].shard(), all[0].sequence_number());
        all.into_iter().filter(|order| !matches!(order.payload()[0], b'1' | b'3')).for_each(Delivery::ack);
        before.close().await;

        // Neither program changes the checkpoint.
        let folder = Folder::new();
        let start = |program, arguments: &[&str]| {
            let mut command = folder.command(program, &kinesis);
            command.args(arguments).args(["--stream", "orders", "--table", "leases", "--consumer", "worker"]);
            command.args(["--endpoint", &kinesis.endpoint(), "--dynamodb-endpoint", &table.endpoint()]);
            command.spawn().unwrap()
        };
        if between == "the last release" {
            let worker = start("released-worker", &["--journal", "--fail-on", "1"]);
            folder.line("released-worker.out", "done").await;
            stop(worker, Signal::TERM).await;
        } else if between == "a reset" {
            assert!(ended(start("../kinesis-stream", &["reset", "--apply", "--to", &checkpoint])).await.success());
        }

        let after = broker.subscribe(orders.stop_at_tip()).await.unwrap();
        let ids = after.map_ok(|order| {
            let id = char::from(order.payload()[0]);
            order.ack();
            id
        });
        let ids: String = timeout(Duration::from_mins(1), ids.try_collect()).await.unwrap().unwrap();
        assert_eq!(ids, expected, "{between}");
    }
}

// A18
#[tokio::test]
#[ignore = "needs the worker of the last release"]
async fn the_last_release_takes_over_from_a_crash_loop_and_hands_back() {
    let (kinesis, table) = (Emulator::start(), DynamoDb::start());
    kinesis.create_stream("orders", 1).await;
    table.create_table("leases", "leaseKey").await;
    let put = |ids: Range<u32>| kinesis.put_all("orders", ids.map(|id| (id.to_string(), id.to_string())));
    put(0..6).await;
    let leases = || DynamoDbLeaseStore::new("leases").unwrap().endpoint(table.endpoint()).test_credentials();
    let row = async || leases().leases("worker", "orders").await.unwrap().remove(0);
    // Returns the orders that it has handled before it fails at the order `bad`.
    let run = async |bad: &str| {
        let broker = KinesisBroker::new().endpoint(kinesis.endpoint()).test_credentials().lease_store(leases());
        let broker = broker.consumer("worker").connect().await.unwrap();
        let mut orders = broker.subscribe(KinesisStream::reliable("orders").stop_at_tip()).await.unwrap();
        let mut handled = String::new();
        while let Some(order) = orders.try_next().await.unwrap().filter(|order| order.payload() != bad) {
            handled.push(char::from(order.payload()[0]));
            order.ack();
        }
        drop(orders);
        _ = broker.shutdown().await;
        handled
    };
    for _ in 0..7 {
        run("3").await;
    }
    assert_eq!(row().await.crash_loop().map(|state| state.suspects), Some(1));

    let folder = Folder::new();
    let mut command = folder.command("released-worker", &kinesis);
    command.args(["--journal", "--stream", "orders", "--table", "leases", "--consumer", "worker"]);
    command.args(["--endpoint", &kinesis.endpoint(), "--dynamodb-endpoint", &table.endpoint()]);
    let worker = command.spawn().unwrap();
    let done = || folder.lines("released-worker.out").iter().filter(|line| line.contains("done")).count();
    eventually("the last release has handled the rest", async || done() >= 3).await;
    stop(worker, Signal::TERM).await;
    assert_eq!(done(), 3);

    put(6..9).await;
    assert_eq!((run("").await.as_str(), row().await.crash_loop()), ("678", None));
}
