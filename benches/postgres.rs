//! The rows a second of `PostgresSink`, beside a bare loop that reads the same pages and makes the same inserts.
//!
//! ```sh
//! .ci/with-postgres cargo bench --workspace --bench postgres
//! ```
//!
//! - **bare**: a task and a connection for each shard. It calls GetRecords with the SDK and inserts the page in one
//!   statement, which commits by itself. It stores no position and keeps no lease.
//! - **sink**: a subscription into the sink, with leases in the same database.
//!
//! The ways take turns, and each begins with an empty table and new connections. CPU time is that of this process.
//!
//! By default, each of nine rounds inserts 400,000 rows. The server shares the cores with this process.

use std::{env, iter};

use aws_sdk_kinesis::{Client, types::ShardIteratorType};
use clap::Parser;
use futures::future::try_join_all;
use kinesis_stream::{
    PostgresLeaseStore, PostgresSink,
    prelude::*,
    tokio_postgres::{self, GenericClient, NoTls, types::Type},
};
use kinesis_stream_support::canned::{self, Canned};

use self::cost::{Cost, Result, STREAM, clients, config, print_table};

mod cost;

#[derive(Parser)]
struct Options {
    /// How many rounds to measure. One more round runs before them, to warm up.
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// The sizes of a record.
    #[arg(long, num_args = 1.., default_values_t = [100, 1024])]
    record_bytes: Vec<usize>,
    /// The numbers of shards.
    #[arg(long, num_args = 1.., default_values_t = [1, 4])]
    shards: Vec<usize>,
    /// How many records a page and an insert have. The default is the `batch_size` of the sink.
    #[arg(long, default_value_t = 1_000)]
    batch: usize,
    /// How many pages all shards have together.
    #[arg(long, default_value_t = 400)]
    pages: usize,
    /// `cargo bench` passes this. Without it, one small round only checks that the bench works.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Bare,
    Sink,
}

fn main() -> Result<()> {
    canned::serve_if_spawned();
    let mut options = Options::parse();
    if !options.bench {
        options = Options { rounds: 1, pages: 4, record_bytes: vec![100], ..options };
    }
    let Ok(url) = env::var("EXACTLY_ONCE_POSTGRES") else {
        println!("skipped: this bench needs a server, which .ci/with-postgres starts");
        return Ok(());
    };
    // The bare loop has no TLS.
    let url = url + "?sslmode=disable";
    let runtime = tokio::runtime::Runtime::new()?;
    for &record_bytes in &options.record_bytes {
        for &shards in &options.shards {
            let pages = Some((options.pages / shards).max(1));
            let canned = Canned { shards, record_bytes, records_per_page: options.batch, pages, ..Canned::default() };
            runtime.block_on(compare(&url, canned, options.rounds))?;
        }
    }
    Ok(())
}

async fn compare(url: &str, canned: Canned, rounds: usize) -> Result<()> {
    let (kinesis, admin) = (canned.spawn()?, connect(url).await?);
    let (client, _) = clients(kinesis.endpoint()).await?;
    let records = canned.shards * canned.pages.unwrap_or_default() * canned.records_per_page;
    let (ways, mut costs) = ([Way::Bare, Way::Sink], [Vec::new(), Vec::new()]);
    for round in 0..=rounds {
        for (way, costs) in iter::zip(ways, &mut costs) {
            let tables = "CREATE SCHEMA bench; CREATE TABLE bench.events (key text, data bytea)";
            admin.batch_execute(&format!("DROP SCHEMA IF EXISTS bench CASCADE; {tables}")).await?;
            admin.batch_execute("CHECKPOINT").await?;
            let (cost, ()) = match way {
                Way::Bare => Cost::of(bare(url, &client, canned.shards)).await?,
                Way::Sink => sink(url, kinesis.endpoint(), records, canned.records_per_page).await?,
            };
            let rows: i64 = admin.query_one("SELECT count(*) FROM bench.events", &[]).await?.try_get(0)?;
            if usize::try_from(rows)? != records {
                return Err(format!("there are {records} records, but {way:?} wrote {rows} rows").into());
            }
            costs.extend((round > 0).then_some(cost));
        }
    }
    println!("{records} records of {} B; shards: {}", canned.record_bytes, canned.shards);
    print_table(&ways, &costs, records.try_into()?);
    Ok(admin.batch_execute("DROP SCHEMA bench CASCADE").await?)
}

async fn connect(url: &str) -> Result<tokio_postgres::Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

async fn insert(database: &(impl GenericClient + Sync), (keys, data): (Vec<Option<&str>>, Vec<&[u8]>)) -> Result<()> {
    let insert = "INSERT INTO bench.events SELECT * FROM unnest($1, $2)";
    database.execute_typed(insert, &[(&keys, Type::TEXT_ARRAY), (&data, Type::BYTEA_ARRAY)]).await?;
    Ok(())
}

async fn bare(url: &str, client: &Client, shards: usize) -> Result<()> {
    let shards = (0..shards).map(|shard| {
        let (client, url) = (client.clone(), url.to_owned());
        tokio::spawn(async move {
            let database = connect(&url).await?;
            let place = client.get_shard_iterator().stream_name(STREAM).shard_id(format!("shardId-{shard:012}"));
            let mut next = place.shard_iterator_type(ShardIteratorType::TrimHorizon).send().await?.shard_iterator;
            while let Some(iterator) = next {
                let page = client.get_records().shard_iterator(iterator).send().await?;
                let rows = page.records.iter().map(|record| (record.partition_key(), record.data.as_ref()));
                insert(&database, rows.unzip()).await?;
                next = page.next_shard_iterator;
            }
            Result::<()>::Ok(())
        })
    });
    try_join_all(shards).await?.into_iter().collect()
}

/// The time includes the start: the sink and the store create their tables, take the leases and claim the shards.
async fn sink(url: &str, endpoint: &str, records: usize, batch: usize) -> Result<(Cost, ())> {
    let leases = PostgresLeaseStore::new(url, "bench.leases")?.create_if_missing();
    let broker = KinesisBroker::from_config(config(endpoint)).consumer("default").lease_store(leases).connect().await?;
    let sink = PostgresSink::new(url, "bench.positions")?.batch_size(batch)?;
    let stream = KinesisStream::reliable(STREAM).reads_per_second(u32::MAX);
    let cost = Cost::of(async {
        let events = broker.subscribe(sink.resume(stream)).await?.take(records);
        let written = tokio::spawn(async move {
            sink.write(events, async |transaction, events| {
                let rows = events.iter().map(|event| (event.partition_key(), event.payload().as_ref()));
                insert(transaction, rows.unzip()).await
            })
            .await
        });
        Ok(written.await??)
    });
    let cost = cost.await;
    broker.shutdown().await?;
    cost
}
