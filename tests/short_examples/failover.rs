//! The pools of the examples for PostgreSQL, after a failover that leaves their connections silent or read-only.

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
    sync::watch,
    time::{Duration, Instant},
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

/// Passes a connection on to the server. One to the old writer gets a read-only session.
async fn relay_session(mut client: TcpStream, server: String, is_old_writer: bool) -> io::Result<()> {
    const WRITABLE: &[u8] = b"read_only=0";
    let length = client.read_u32().await?;
    let mut startup = vec![0; usize::try_from(length).unwrap() - 4];
    client.read_exact(&mut startup).await?;
    if is_old_writer && let Some(at) = startup.windows(WRITABLE.len()).position(|text| text == WRITABLE) {
        startup[at..at + WRITABLE.len()].copy_from_slice(b"read_only=1");
    }
    let mut server = TcpStream::connect(server).await?;
    server.write_u32(length).await?;
    server.write_all(&startup).await?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}

/// The name of a cluster. The failover closes its connections, and for 5 s new ones lead to the old writer.
async fn serve_cluster(listener: TcpListener, server: String, failover: watch::Receiver<Option<Instant>>) {
    while let Ok((client, _)) = listener.accept().await {
        let mut failover = failover.clone();
        let is_old_writer = failover.borrow_and_update().is_some_and(|at| at.elapsed() < Duration::from_secs(5));
        let session = relay_session(client, server.clone(), is_old_writer);
        tokio::spawn(async move {
            tokio::select! {
                _ = failover.changed() => {}
                _ = session => {}
            }
        });
    }
}

async fn leaves_the_old_writer(example: &str) {
    let url = env::var("EXACTLY_ONCE_POSTGRES").unwrap();
    let database = connect_postgres(&url).await.unwrap();
    let schema = format!("old_writer_{example}");
    let create = format!("CREATE SCHEMA {schema}; SET search_path = {schema}");
    database.batch_execute(&create).await.unwrap();
    database.batch_execute("CREATE TABLE orders (id bigint, customer bigint, name text)").await.unwrap();

    let server = url.split(['@', '/']).find(|part| part.starts_with("127.0.0.1:")).unwrap().to_owned();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relayed = url.replace(&server, &listener.local_addr().unwrap().to_string());
    let options = format!("-csearch_path%3D{schema}%20-cdefault_transaction_read_only%3D0");
    let relayed = format!("{relayed}?sslmode=disable&options={options}");
    let failover = watch::Sender::new(None);
    tokio::spawn(serve_cluster(listener, server, failover.subscribe()));

    let (kinesis, folder) = (Emulator::start(), Folder::new());
    kinesis.create_stream("orders", 1).await;
    kinesis.put("orders", "key", r#"{"id": 1, "customer": 3}"#).await;
    let running = folder.command(example, &kinesis).env("DATABASE_URL", relayed).spawn().unwrap();
    let rows = async || -> Vec<i64> {
        let rows = database.query("SELECT id FROM orders ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };
    eventually("the first order is written", async || rows().await == [1]).await;

    let failed_over = Instant::now();
    failover.send_replace(Some(failed_over));
    kinesis.put("orders", "key", r#"{"id": 2, "customer": 3}"#).await;
    eventually("the second order is written", async || rows().await == [1, 2]).await;
    assert!(failed_over.elapsed() >= Duration::from_secs(5), "the old writer has accepted a row");
    assert!(stop(running, Signal::TERM).await.success());
}

// Z6
#[tokio::test]
#[ignore = "needs `.ci/build-copied-example sqlx`, and a server from .ci/with-postgres"]
async fn sqlx_leaves_the_old_writer() {
    leaves_the_old_writer("sqlx").await;
}

// Z6
#[tokio::test]
#[ignore = "needs a server from .ci/with-postgres"]
async fn postgres_leaves_the_old_writer() {
    leaves_the_old_writer("postgres").await;
}
