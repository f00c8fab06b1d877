//! The sink behind a connection that breaks, and the example as a process.

use std::{
    env,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    process::Command,
    select,
    time::timeout,
};

use super::{
    PATIENCE,
    job::{Job, STREAM},
    servers::Server,
    tls::OWN_AUTHORITY,
};
use crate::wire::eventually;

/// Passes bytes on, but ends the connection in place of every other response to a commit.
async fn lose_commits(mut client: TcpStream, port: u16, commits: Arc<AtomicUsize>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let responses = async {
        let mut buffer = vec![0; 1 << 16];
        loop {
            let read = from_server.read(&mut buffer).await?;
            let is_commit = buffer[..read].windows(7).any(|bytes| bytes == b"COMMIT\0");
            if read == 0 || is_commit && commits.fetch_add(1, Relaxed).is_multiple_of(2) {
                return Ok(());
            }
            to_client.write_all(&buffer[..read]).await?;
        }
    };
    select! {
        ended = io::copy(&mut from_client, &mut to_server) => ended.map(drop),
        ended = responses => ended,
    }
}

// Z6
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs"]
async fn a_commit_without_a_response_is_not_repeated() {
    let (server, proxy) = (Server::primary(), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let job = Job::at(server.url(), 1, 0..40).await;
    let url = format!("postgres://postgres@{}/postgres", proxy.local_addr().unwrap());
    let (port, commits) = (server.port, Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&commits);
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            tokio::spawn(lose_commits(client, port, Arc::clone(&counted)));
        }
    });
    let sink = job.sink_at(&url).batch_size(10).unwrap();
    job.start(sink, job.stream(STREAM).stop_at_tip()).await.ended().await.unwrap();
    job.reaches(0..40).await;
    assert!(commits.load(Relaxed) >= 4 && job.letters().is_empty(), "{commits:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs, and `cargo build --workspace --example postgres`"]
async fn the_example_writes_each_order_once_over_tls_and_ends_at_ctrl_c() {
    let server = Server::with_only_tls(&OWN_AUTHORITY);
    let url = format!("{}?sslmode=verify-full&sslrootcert={}", server.url(), server.file("root.crt"));
    let url = url.replace("127.0.0.1", "localhost");
    // The test itself connects without TLS, to a role of its own.
    server.admit("host all admin 127.0.0.1/32 trust\nhostssl");
    server.create_admin();
    let mut job = Job::at(server.url().replace("postgres@", "admin@"), 1, 0..0).await;
    job.sql(
        "CREATE TABLE orders (id bigint CHECK (id <> 7), name text); CREATE VIEW ids AS SELECT id AS n FROM orders",
    )
    .await;
    job.table = "ids".into();
    job.kinesis.create_stream("orders", 2).await;
    job.kinesis.create_stream("orders-dead", 1).await;
    let program = env::current_exe().unwrap().parent().unwrap().with_file_name("examples/postgres");
    for ids in [0..50, 50..100] {
        let orders = ids.clone().map(|id| (id.to_string(), format!(r#"{{"id":{id},"customer":3}}"#)));
        job.kinesis.put_all("orders", orders).await;
        let mut example = Command::new(&program);
        example.env_clear().envs([("DATABASE_URL", url.clone()), ("AWS_ENDPOINT_URL", job.kinesis.endpoint())]);
        example.envs([("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "test")]);
        let mut example = example.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        job.reaches((0..ids.end).filter(|id| *id != 7)).await;
        kill_process(Pid::from_raw(example.id().unwrap().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
        assert!(timeout(PATIENCE, example.wait()).await.unwrap().unwrap().success());
    }
    let letters = async || job.kinesis.records("orders-dead", "shardId-000000000000").await.len() == 1;
    eventually("the bad order is a dead letter", letters).await;
}
