//! The implementations of `SinkDatabase`, in processes that are killed and paused while orders arrive.

use std::{cell::Cell, env, time::Duration};

use kinesis_stream_support::{Rng, programs::connect_postgres};
use kinesis_stream_testing::Emulator;
use mysql_async::prelude::Queryable;
use rustix::process::Signal;
use serde_json::json;
use tokio::{join, process::Child, time::sleep};

use crate::process::{Folder, eventually, send, stop};

/// Plays a storm. Then `rows` must return each order once, and the one that breaks a constraint must be a dead letter.
#[expect(clippy::future_not_send, reason = "a test stays on its thread")]
async fn storm(kinesis: &Emulator, start: impl Fn() -> Child, rows: impl AsyncFn() -> Vec<i64>) {
    let order = |id: i64| (id.to_string(), json!({"id": id, "customer": 3}).to_string());
    kinesis.create_stream("orders", 2).await;
    kinesis.put_all("orders", (-1..10).map(order)).await;
    let (published, is_over) = (Cell::new(10), Cell::new(false));
    let publish = async {
        while !is_over.get() {
            kinesis.put_all("orders", (published.get()..published.get() + 10).map(order)).await;
            published.set(published.get() + 10);
            sleep(Duration::from_millis(20)).await;
        }
    };
    let rage = async {
        let (mut running, mut rng) = (start(), Rng(1));
        for action in 0..8 {
            let before = rows().await.len();
            eventually("the process writes", async || rows().await.len() > before).await;
            sleep(Duration::from_millis(rng.below(300))).await;
            if action % 2 == 0 {
                stop(running, Signal::KILL).await;
                if action == 2 {
                    kinesis.split("orders", "shardId-000000000000").await;
                }
                running = start();
            } else {
                send(&running, Signal::STOP);
                let paused = std::mem::replace(&mut running, start());
                sleep(Duration::from_secs(2)).await;
                send(&paused, Signal::CONT);
                sleep(Duration::from_secs(1)).await;
                stop(paused, Signal::KILL).await;
            }
        }
        is_over.set(true);
        running
    };
    let ((), running) = join!(publish, rage);
    let expected: Vec<_> = (0..published.get()).collect();
    eventually("all orders are written", async || rows().await.len() >= expected.len()).await;
    assert!(stop(running, Signal::TERM).await.success());
    assert_eq!(rows().await, expected);
    let letters = kinesis.records("orders-dead", "shardId-000000000000").await;
    assert!(!letters.is_empty() && letters.iter().all(|letter| letter.key == "-1"), "{letters:?}");
}

// Z6
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn rusqlite_writes_each_order_once() {
    let (kinesis, folder) = (Emulator::start(), Folder::new());
    let database = rusqlite::Connection::open(folder.0.join("orders.sqlite")).unwrap();
    // Otherwise a process that is paused while it switches the mode would keep this test from reading.
    database.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE orders (id CHECK (id >= 0), customer)").unwrap();
    let rows = async || {
        let mut ids = database.prepare("SELECT id FROM orders ORDER BY id").unwrap();
        ids.query_map((), |row| row.get(0)).unwrap().collect::<Result<_, _>>().unwrap()
    };
    storm(&kinesis, || folder.command("sqlite", &kinesis).spawn().unwrap(), rows).await;
}

// Z6
#[tokio::test]
#[ignore = "needs `.ci/build-copied-example sqlx`, and a server from .ci/with-postgres"]
async fn sqlx_writes_each_order_once() {
    let (kinesis, folder, url) = (Emulator::start(), Folder::new(), env::var("EXACTLY_ONCE_POSTGRES").unwrap());
    let database = connect_postgres(&url).await.unwrap();
    database.batch_execute("CREATE TABLE orders (id bigint CHECK (id >= 0), customer bigint)").await.unwrap();
    let rows = async || {
        let rows = database.query("SELECT id FROM orders ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };
    storm(&kinesis, || folder.command("sqlx", &kinesis).env("DATABASE_URL", &url).spawn().unwrap(), rows).await;
}

// Z6
#[tokio::test]
#[ignore = "needs `.ci/build-copied-example mysql`, and a server from .ci/with-mariadb"]
async fn mysql_writes_each_order_once() {
    let (kinesis, folder, url) = (Emulator::start(), Folder::new(), env::var("DATABASE_URL").unwrap());
    let connect = async || mysql_async::Conn::from_url(&url).await.unwrap();
    connect().await.query_drop("CREATE TABLE orders (id bigint CHECK (id >= 0), customer bigint)").await.unwrap();
    let rows = async || connect().await.query("SELECT id FROM orders ORDER BY id").await.unwrap();
    storm(&kinesis, || folder.command("mysql", &kinesis).env("DATABASE_URL", &url).spawn().unwrap(), rows).await;
}
