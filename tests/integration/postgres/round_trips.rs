//! How many round trips the sink and the store take, counted by a proxy that delays each response.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
};

use kinesis_stream::{Checkpoint, LeaseStore, PostgresLeaseStore, Take, Write, prelude::*};
use kinesis_stream_support::chain;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    select,
    time::{Duration, sleep, timeout},
};
use tokio_postgres::types::Type;

use super::{
    PATIENCE,
    job::{Job, STREAM},
    key,
    servers::Server,
    taken,
};
use crate::wire::{quick, reading};

/// The URL of the proxy, and how often a client has begun to send after a response.
async fn proxy(server: &Server, delay: Duration) -> (String, Arc<AtomicUsize>) {
    let (listener, trips) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let url = format!("postgres://postgres@{}/postgres?sslmode=disable", listener.local_addr().unwrap());
    let (port, counted) = (server.port, Arc::clone(&trips));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, port, delay, Arc::clone(&counted)));
        }
    });
    (url, trips)
}

async fn relay(mut client: TcpStream, port: u16, delay: Duration, trips: Arc<AtomicUsize>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    let has_responded = AtomicBool::new(true);
    let requests = async {
        let mut buffer = vec![0; 1 << 16];
        while let read @ 1.. = from_client.read(&mut buffer).await? {
            trips.fetch_add(has_responded.swap(false, Relaxed).into(), Relaxed);
            to_server.write_all(&buffer[..read]).await?;
        }
        Ok(())
    };
    let responses = async {
        let mut buffer = vec![0; 1 << 16];
        while let read @ 1.. = from_server.read(&mut buffer).await? {
            sleep(delay).await;
            has_responded.store(true, Relaxed);
            to_client.write_all(&buffer[..read]).await?;
        }
        Ok(())
    };
    select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}

// Z6
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_transaction_takes_three_round_trips() {
    let server = Server::primary();
    let job = Job::at(server.url(), 1, 0..5).await;
    let (url, trips) = proxy(&server, Duration::from_millis(20)).await;
    let (insert, at_calls) = (format!("INSERT INTO {} VALUES ($1)", job.table), std::sync::Mutex::new(Vec::new()));
    let sink = job.sink_at(&url).batch_size(1).unwrap().max_connections(1).unwrap();
    let written = job.backfill(sink, async |transaction, rows| {
        at_calls.lock().unwrap().push(trips.load(Relaxed));
        Ok(transaction.execute_typed(&insert, &[(rows[0].payload(), Type::INT8)]).await.map(drop)?)
    });
    written.await.unwrap();
    let between: Vec<_> = at_calls.into_inner().unwrap().windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(between, [3; 4]);
}

#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_renewal_a_checkpoint_and_a_release_are_one_statement_each() {
    let server = Server::primary();
    let (url, trips) = proxy(&server, Duration::ZERO).await;
    let store = PostgresLeaseStore::new(&url, "leases").unwrap().create_if_missing();
    let held = taken(&store, Take::new(key("a"), "one")).await;
    let checkpoint = Checkpoint::At("1".into());
    for write in [store.renew(&held), store.checkpoint(&held, &checkpoint), store.release(&held)] {
        trips.store(0, Relaxed);
        assert_eq!((write.await.unwrap(), trips.load(Relaxed)), (Write::Applied(()), 1));
    }
}

// E2
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_remembered_counter_does_not_renew_the_row_of_another_owner() {
    let server = Server::primary();
    let [first, second] =
        [(); 2].map(|()| PostgresLeaseStore::new(&server.url(), "leases").unwrap().create_if_missing());
    let held = taken(&first, Take::new(key("a"), "one")).await;
    super::connect_to(&server.url()).await.batch_execute("TRUNCATE leases").await.unwrap();
    assert_eq!(taken(&second, Take::new(key("a"), "two")).await.epoch, held.epoch);
    assert!(matches!(first.renew(&held).await.unwrap(), Write::Refused(Some(_))));
}

// X2
#[tokio::test]
#[ignore = "needs PostgreSQL's programs"]
async fn a_call_that_waits_for_the_pool_until_it_is_abandoned_names_max_connections() {
    let server = Server::primary();
    let job = Job::at(server.url(), 16, 0..0).await;
    let (url, _) = proxy(&server, Duration::from_millis(40)).await;
    let leases = PostgresLeaseStore::new(&url, "leases").unwrap().create_if_missing().max_connections(1).unwrap();
    let records = reading(&job.kinesis, &leases, quick(STREAM).lease_ttl(Duration::from_secs(10))).await;
    let mut named = records.filter(|item| {
        future::ready(item.as_ref().is_err_and(|error| chain(error).contains("raise max_connections()")))
    });
    assert!(timeout(PATIENCE / 3, named.next()).await.expect("an error names the setting").is_some());
}
