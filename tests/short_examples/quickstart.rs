//! The README's pipeline, and one that nacks, as processes: a failed lease store, lookup or write loses nothing.

use std::{collections::BTreeSet, env, fs, ops::Range, process::Stdio};

use kinesis_stream::DeadLetter;
use kinesis_stream_support::{earthquakes, programs::connect_postgres};
use kinesis_stream_testing::{AwsError, DynamoDb, Emulator, Faults, Op, Server};
use rustix::process::Signal;
use tokio::{
    process::{Child, Command},
    time::{Duration, sleep, timeout},
};
use tokio_postgres::Client;

use crate::{
    process::{Folder, ended, eventually, send, stop},
    servers,
};

const TROUBLED: &str = "troubled_quickstart";
const NACKING: &str = "nacking_pipeline";
const ACK_ON_DROP: &str = "ack-on-drop";
const DEAD_LETTERS: &str = "dead-letters";

/// A copy of the pipeline, with its lease table and a stream of two shards. The keys `alice` and `bob` have one each.
struct Quickstart {
    example: &'static str,
    kinesis: Emulator,
    table: Server,
    table_faults: Faults,
    _dynamodb: DynamoDb,
    folder: Folder,
}

impl Quickstart {
    async fn new(example: &'static str) -> Self {
        let (kinesis, dynamodb, table_faults) = (Emulator::start(), DynamoDb::start(), Faults::default());
        kinesis.create_stream("quakes", 2).await;
        kinesis.create_stream("quakes-dead", 1).await;
        dynamodb.create_table("leases", "leaseKey").await;
        let table = dynamodb.faulty(&table_faults);
        Self { example, kinesis, table, table_faults, _dynamodb: dynamodb, folder: Folder::new() }
    }

    fn command(&self) -> Command {
        self.command_in(&self.folder)
    }

    fn command_in(&self, folder: &Folder) -> Command {
        let mut command = folder.command(self.example, &self.kinesis);
        command.env("AWS_ENDPOINT_URL_DYNAMODB", self.table.endpoint());
        command
    }

    fn start(&self) -> Child {
        self.command().spawn().unwrap()
    }

    fn begin(&self, trouble: &str) {
        fs::write(self.folder.0.join(trouble), "").unwrap();
    }

    fn end(&self, trouble: &str) {
        fs::remove_file(self.folder.0.join(trouble)).unwrap();
    }

    async fn put(&self, key: &str, ids: Range<u32>) {
        let records: Vec<_> = ids.map(|id| (key.to_owned(), id.to_string())).collect();
        self.kinesis.put_all("quakes", records).await;
    }

    /// The rows that the last run has written.
    fn rows(&self) -> BTreeSet<u32> {
        self.folder.lines(&format!("{}.out", self.example)).iter().map(|line| line.parse().unwrap()).collect()
    }

    async fn written(&self, ids: Range<u32>) {
        let expected: BTreeSet<u32> = ids.clone().collect();
        eventually(&format!("the rows are {ids:?}"), async || self.rows() == expected).await;
    }

    /// The payloads of the dead letters.
    async fn set_aside(&self) -> BTreeSet<String> {
        let records = self.kinesis.records("quakes-dead", "shardId-000000000000").await;
        let letters = records.into_iter().map(|record| DeadLetter::parse(&record.key, record.data).unwrap());
        letters.map(|letter| String::from_utf8(letter.record().payload().to_vec()).unwrap()).collect()
    }

    async fn logged(&self, text: &str) -> String {
        self.folder.line(&format!("{}.err", self.example), text).await
    }
}

// A1
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_pipeline_goes_on_while_dynamodb_throttles_for_ten_seconds() {
    let program = Quickstart::new(TROUBLED).await;
    let mut example = program.start();
    program.put("alice", 0..10).await;
    program.written(0..10).await;

    let throttling = program.table_faults.on(Op::UpdateItem).fail(AwsError::THROTTLED);
    for second in 1..=10 {
        program.put("alice", 10 * second..10 * second + 10).await;
        sleep(Duration::from_secs(1)).await;
    }
    throttling.lift();
    assert!(throttling.hits() >= 5);
    assert_eq!(example.try_wait().unwrap(), None, "the program has ended");

    program.put("alice", 110..120).await;
    program.written(0..120).await;
    assert!(stop(example, Signal::TERM).await.success());
}

// A7, B3
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_record_whose_lookup_always_fails_is_set_aside_while_the_pipeline_goes_on() {
    let case = async |trouble: &str, reason: &str| {
        let program = Quickstart::new(TROUBLED).await;
        program.begin(trouble);
        program.put("alice", 9_999..10_000).await;
        let example = program.start();
        program.put("bob", 0..10).await;
        program.written(0..10).await;
        eventually("the record is set aside", async || !program.set_aside().await.is_empty()).await;
        program.logged(reason).await;
        assert!(stop(example, Signal::TERM).await.success());
        assert_eq!(program.set_aside().await, BTreeSet::from(["9999".to_owned()]));
    };
    tokio::join!(case("alice-fails", "no such place"), case("alice-hangs", "the lookup timed out"));
}

async fn writes_a_backlog_despite(trouble: &str) {
    let program = Quickstart::new(TROUBLED).await;
    program.put("alice", 0..1_000).await;
    program.begin("alice-pools");
    program.begin(trouble);
    let example = program.start();
    program.written(0..1_000).await;
    assert!(stop(example, Signal::TERM).await.success());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_write_of_six_seconds_times_no_lookup_out() {
    writes_a_backlog_despite("write-lags").await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn lookups_and_writes_can_share_a_pool() {
    writes_a_backlog_despite("write-pools").await;
}

// B17, L9
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and a server from .ci/with-postgres"]
async fn one_pool_of_postgres_stores_each_earthquake_once_over_a_locked_table_and_a_sigterm() {
    let url = env::var("EXACTLY_ONCE_POSTGRES").unwrap();
    let database = connect_postgres(&url).await.unwrap();
    database
        .batch_execute("DROP TABLE IF EXISTS archived_quakes; CREATE TABLE archived_quakes (quake text)")
        .await
        .unwrap();
    let stored = async || {
        let rows = database.query("SELECT quake FROM archived_quakes", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect::<Vec<String>>()
    };
    let program = Quickstart::new(TROUBLED).await;
    program.begin("lookups-query");
    program.kinesis.put_all("quakes", earthquakes::by_network()).await;
    let start = || program.command().env("DATABASE_URL", &url).spawn().unwrap();

    database.batch_execute("BEGIN; LOCK archived_quakes").await.unwrap();
    let example = start();
    let waiting = "SELECT FROM pg_locks WHERE relation = 'archived_quakes'::regclass AND NOT granted";
    eventually("a write waits for the lock", async || database.execute(waiting, &[]).await.unwrap() == 1).await;
    sleep(Duration::from_secs(6)).await; // Longer than the timeout of a lookup.
    send(&example, Signal::TERM);
    sleep(Duration::from_secs(1)).await;
    database.batch_execute("COMMIT").await.unwrap();
    assert!(ended(example).await.success());
    assert!((1..1_707).contains(&stored().await.len()));

    let example = start();
    eventually("all is stored", async || stored().await.len() >= 1_707).await;
    assert!(stop(example, Signal::TERM).await.success());
    let rows = stored().await;
    assert_eq!(rows.len(), 1_707);
    assert_eq!(rows.iter().map(String::as_str).collect::<BTreeSet<_>>(), earthquakes::EVENTS.lines().collect());
}

// A8, A17, B3, B17, E5
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and PostgreSQL"]
async fn over_a_restart_of_postgres_and_a_second_instance_only_the_rows_that_violate_a_constraint_are_set_aside() {
    let quakes: Vec<_> = ["alice", "bob"].into_iter().cycle().zip(earthquakes::EVENTS.lines()).collect();
    let bad = BTreeSet::from([0, 301, 303, 600, 1_199].map(|index| quakes[index].1.to_owned()));
    let good = &earthquakes::EVENTS.lines().map(str::to_owned).collect::<BTreeSet<_>>() - &bad;
    let server = servers::Server::primary();
    let connect = async || connect_postgres(&server.url()).await.unwrap();
    let stored = async |database: &Client| {
        let rows = database.query("SELECT quake FROM archived_quakes", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect::<BTreeSet<String>>()
    };
    let database = connect().await;
    let refused = bad.iter().map(|quake| format!("$${quake}$$")).collect::<Vec<_>>().join(", ");
    let table = format!("CREATE TABLE archived_quakes (quake text CHECK (quake NOT IN ({refused})))");
    database.batch_execute(&table).await.unwrap();
    let program = Quickstart::new(TROUBLED).await;
    let put = async |quakes: &[(&'static str, &'static str)]| program.kinesis.put_all("quakes", quakes.to_vec()).await;
    let start = |folder| program.command_in(folder).env("DATABASE_URL", server.url()).spawn().unwrap();

    put(&quakes[..600]).await;
    let first = start(&program.folder);
    eventually("the first good rows are stored", async || stored(&database).await.len() == 597).await;

    // The server stops during a write, and the program sees only plain errors.
    database.batch_execute("BEGIN; LOCK archived_quakes").await.unwrap();
    put(&quakes[600..1_200]).await;
    let waiting = "SELECT FROM pg_locks WHERE relation = 'archived_quakes'::regclass AND NOT granted";
    eventually("a write waits for the lock", async || database.execute(waiting, &[]).await.unwrap() == 1).await;
    server.control("stop");
    program.logged("error connecting to server").await;
    let other_folder = Folder::new();
    let second = start(&other_folder);
    other_folder.line(&format!("{TROUBLED}.err"), "opened the shard").await;
    server.control("start");

    put(&quakes[1_200..]).await;
    let database = connect().await;
    eventually("all good rows are stored", async || stored(&database).await == good).await;
    eventually("the bad rows are set aside", async || program.set_aside().await.len() >= bad.len()).await;
    for instance in [first, second] {
        assert!(stop(instance, Signal::TERM).await.success());
    }
    assert_eq!(program.set_aside().await, bad);
    assert!(!other_folder.lines(&format!("{TROUBLED}.out")).is_empty(), "the second instance has written nothing");
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_loop_over_batches_ends_under_head() {
    let program = Quickstart::new("batches").await;
    program.put("alice", 0..10).await;
    let mut example = program.folder.command(program.example, &program.kinesis).stdout(Stdio::piped()).spawn().unwrap();
    let rows: Stdio = example.stdout.take().unwrap().try_into().unwrap();
    let head = Command::new("head").stdin(rows).stdout(Stdio::null()).spawn().unwrap();
    assert!(ended(head).await.success());

    program.put("alice", 10..1_000).await;
    assert_eq!(ended(example).await.code(), Some(1));
    program.logged("Error: Broken pipe").await;
}

// A2
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn with_ack_on_drop_a_malformed_record_is_not_skipped_and_the_records_around_it_are_written() {
    let program = Quickstart::new(NACKING).await;
    program.begin(ACK_ON_DROP);
    program.kinesis.put_all("quakes", [("alice", "1"), ("alice", "oops"), ("alice", "2")]).await;
    assert_eq!(ended(program.start()).await.code(), Some(1));
    program.logged("cannot decode the payload as JSON").await;
    let first_run = program.rows();

    program.begin(DEAD_LETTERS);
    program.put("alice", 3..4).await;
    let example = program.start();
    eventually("the restart has caught up", async || program.rows().contains(&3)).await;
    assert!(stop(example, Signal::TERM).await.success());
    assert_eq!(&first_run | &program.rows(), BTreeSet::from([1, 2, 3]));
    assert_eq!(program.set_aside().await, BTreeSet::from(["oops".to_owned()]));
}

// A2
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn with_ack_on_drop_the_lookups_that_an_error_cancels_are_repeated_at_the_next_start() {
    let program = Quickstart::new(NACKING).await;
    program.begin(ACK_ON_DROP);
    program.kinesis.put_all("quakes", [("alice", "1"), ("alice", "2"), ("alice", "oops")]).await;
    program.begin("alice-hangs");
    assert_eq!(ended(program.start()).await.code(), Some(1));
    program.logged("consumer quake-archive: closed").await;

    program.end("alice-hangs");
    assert_eq!(ended(program.start()).await.code(), Some(1));
    assert_eq!(program.rows(), BTreeSet::from([1, 2]));
}

// B10
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_shard_is_served_while_the_lookups_of_the_other_hang() {
    let program = Quickstart::new(NACKING).await;
    program.put("bob", 0..100).await;
    let example = program.start();
    program.written(0..100).await;

    program.begin("alice-hangs");
    program.put("alice", 200..1_200).await;
    sleep(Duration::from_secs(2)).await; // The shard is polled once a second, and then takes all slots.
    for end in [150, 200] {
        program.put("bob", end - 50..end).await;
        timeout(Duration::from_secs(30), program.written(0..end)).await.expect("the other shard is served");
    }
    let warning = program.logged("the lookup timed out").await;
    assert!(warning.contains("WARN") && warning.contains("shardId-000000000000"), "{warning}");

    program.end("alice-hangs");
    program.written(0..1_200).await;
    assert!(stop(example, Signal::TERM).await.success());
}

// A2, A7
#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_failed_lookup_or_write_is_logged_and_retried_also_with_ack_on_drop() {
    let case = async |acks_on_drop: bool, trouble: &str, reason: &str| {
        let program = Quickstart::new(NACKING).await;
        if acks_on_drop {
            program.begin(ACK_ON_DROP);
        }
        program.put("alice", 0..20).await;
        program.begin(trouble);
        let example = program.start();
        let warning = program.logged(reason).await;
        assert!(warning.contains("WARN"), "{warning}");
        program.end(trouble);
        program.written(0..20).await;
        assert!(stop(example, Signal::TERM).await.success());
    };
    for acks_on_drop in [false, true] {
        tokio::join!(
            case(acks_on_drop, "alice-fails", "no such place"),
            case(acks_on_drop, "alice-hangs", "the lookup timed out"),
            case(acks_on_drop, "write-fails", "the disk is full"),
        );
    }
}
