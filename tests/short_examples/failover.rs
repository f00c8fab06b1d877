//! The pool of the example for sqlx, after a failover that leaves its connections without a response.

use std::{
    env, future, io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use kinesis_stream_support::programs::connect_postgres;
use kinesis_stream_testing::Emulator;
use rustix::process::Signal;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::process::{Folder, eventually, stop};

/// The default size of a pool of sqlx.
const POOL: usize = 10;

/// Passes a connection on to the server. If it is one of the first `POOL` to insert orders, it stays open and silent.
async fn relay(mut client: TcpStream, server: String, inserters: Arc<AtomicUsize>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            length = client.read(&mut request) => {
                let request = &request[..length?];
                if request.is_empty() {
                    return Ok(());
                }
                let is_insert = String::from_utf8_lossy(request).contains("INSERT INTO orders");
                if is_insert && inserters.fetch_add(1, Ordering::Relaxed) < POOL {
                    drop(server);
                    return future::pending().await;
                }
                server.write_all(request).await?;
            }
            length = server.read(&mut response) => match length? {
                0 => return Ok(()),
                length => client.write_all(&response[..length]).await?,
            },
        }
    }
}

// Z6
#[tokio::test]
#[ignore = "needs `.ci/build-copied-example sqlx`, and a server from .ci/with-postgres"]
async fn sqlx_writes_on_after_as_many_connections_as_its_pool_holds_went_silent() {
    let url = env::var("EXACTLY_ONCE_POSTGRES").unwrap();
    let database = connect_postgres(&url).await.unwrap();
    database
        .batch_execute("CREATE SCHEMA failover; CREATE TABLE failover.orders (id bigint, customer bigint)")
        .await
        .unwrap();

    let server = url.split(['@', '/']).find(|part| part.starts_with("127.0.0.1:")).unwrap().to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relayed = url.replace(&server, &listener.local_addr().unwrap().to_string());
    let relayed = format!("{relayed}?sslmode=disable&options=-csearch_path%3Dfailover");
    let inserters = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&inserters);
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server.clone(), Arc::clone(&counter)));
        }
    });

    let (kinesis, folder) = (Emulator::start(), Folder::new());
    kinesis.create_stream("orders", 16).await;
    kinesis.put_all("orders", (0..200).map(|id| (id.to_string(), json!({"id": id, "customer": 3}).to_string()))).await;
    let running = folder.command("sqlx", &kinesis).env("DATABASE_URL", relayed).spawn().unwrap();
    let rows = async || -> Vec<i64> {
        let rows = database.query("SELECT id FROM failover.orders ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };

    eventually("the connections are silent", async || inserters.load(Ordering::Relaxed) >= POOL).await;
    eventually("all orders are written", async || rows().await.len() >= 200).await;
    assert!(stop(running, Signal::TERM).await.success());
    assert_eq!(rows().await, (0..200).collect::<Vec<_>>());
}
