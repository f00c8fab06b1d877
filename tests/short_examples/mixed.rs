//! The example `postgres` beside that of the last release. `.ci/run mixed` builds that one, and runs this test.

use std::{collections::VecDeque, env};

use kinesis_stream_testing::Emulator;
use rustix::process::Signal;
use serde_json::json;
use tokio::time::{Duration, sleep};

use crate::process::{Folder, eventually, stop};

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
