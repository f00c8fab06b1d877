//! Each example against an emulator.

use std::{
    collections::BTreeSet,
    env,
    fs::{self, File},
    io,
    ops::Range,
};

use flate2::read::GzDecoder;
use kinesis_stream_testing::{AwsError, Emulator, Op};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Duration, sleep, timeout},
};
use walkdir::WalkDir;

use crate::{
    pager::Pager,
    process::{Folder, ended, eventually, send, stop},
    stops::APART,
};

const FIRST_SHARD: &str = "shardId-000000000000";

async fn kinesis_with(stream: &str) -> Emulator {
    let kinesis = Emulator::start();
    kinesis.create_stream(stream, 1).await;
    kinesis
}

async fn put(kinesis: &Emulator, stream: &str, ids: Range<i64>, payload: fn(i64) -> Value) {
    kinesis.put_all(stream, ids.map(|id| (id.to_string(), payload(id).to_string()))).await;
}

/// Waits until the example has created this stream, and its dead letters have exactly these keys.
async fn dead_letters(kinesis: &Emulator, stream: &str, keys: &[&str]) {
    let is_active = async || {
        let summary = kinesis.client().describe_stream_summary().stream_name(stream).send().await.ok();
        summary.and_then(|it| it.stream_description_summary).is_some_and(|it| it.stream_status.as_str() == "ACTIVE")
    };
    eventually(&format!("{stream} is active"), is_active).await;
    let found = async || kinesis.records(stream, FIRST_SHARD).await.into_iter().map(|letter| letter.key);
    let keys: BTreeSet<String> = keys.iter().map(ToString::to_string).collect();
    eventually(&format!("{stream} has {keys:?}"), async || found().await.collect::<BTreeSet<_>>() == keys).await;
}

/// The status of the response. It must come well before the library's own timeout of a call, 30 s.
async fn post(address: &str, key: &str, header: &str, body: &str) -> u16 {
    let head = format!("POST /events/{key} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n{header}");
    let mut connection = TcpStream::connect(address).await.unwrap();
    connection.write_all(format!("{head}content-length: {}\r\n\r\n{body}", body.len()).as_bytes()).await.unwrap();
    let mut response = String::new();
    timeout(Duration::from_secs(15), connection.read_to_string(&mut response)).await.expect("a response").unwrap();
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

async fn address(folder: &Folder) -> String {
    folder.line("http_publisher.out", "listening on").await.rsplit(' ').next().unwrap().to_owned()
}

async fn prints_every_record_and_logs_when_kinesis_goes_away(name: &'static str) {
    let program = Pager::new(name).await;
    put(&program.kinesis, "quakes", 0..300, Value::from).await;
    program.kinesis.put("quakes", "binary", [0xff]).await;
    let example = program.command().spawn().unwrap();
    let Pager { kinesis, folder, .. } = program;
    kinesis.split("quakes", FIRST_SHARD).await;
    put(&kinesis, "quakes", 300..600, Value::from).await;
    let expected: BTreeSet<String> = (0..600).map(|id| id.to_string()).chain(["\u{fffd}".into()]).collect();
    eventually("all is printed", async || BTreeSet::from_iter(folder.lines(&format!("{name}.out"))) == expected).await;

    drop(kinesis);
    folder.line(&format!("{name}.err"), "a read failed").await;
    assert!(stop(example, Signal::TERM).await.success());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn each_quickstart_prints_every_record_and_logs_when_kinesis_goes_away() {
    futures::future::join_all(["batches", "quickstart"].map(prints_every_record_and_logs_when_kinesis_goes_away)).await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_quickstart_shuts_down_after_an_error() {
    let program = Pager::new("quickstart").await;
    let example = program.start().await;
    program.kinesis.client().delete_stream().stream_name("quakes").send().await.unwrap();
    assert_eq!(ended(example).await.code(), Some(1));
    assert!(program.folder.line(&program.log(), "Error: ").await.contains("quakes"));
    program.folder.line(&program.log(), "consumer archive: closed").await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_pager_repeats_nothing_after_sigterm_and_loses_nothing_to_sigkill_or_a_split() {
    let (pager, quake) = (Pager::new("pager").await, |id: i64| json!({"place": id.to_string()}));
    let (kinesis, mut seen) = (&pager.kinesis, BTreeSet::new());
    for (ids, signal) in [(0..3_000, Signal::TERM), (3_000..6_000, Signal::KILL)] {
        let example = pager.start().await;
        let stopped = async {
            eventually("a record is handled", async || !pager.places().is_empty()).await;
            stop(example, signal).await
        };
        let (status, ()) = tokio::join!(stopped, put(kinesis, "quakes", ids, quake));
        assert_eq!(status.success(), signal == Signal::TERM);
        assert!(pager.places().into_iter().all(|place| seen.insert(place)), "a record came again after SIGTERM");
    }
    kinesis.split("quakes", FIRST_SHARD).await;
    put(kinesis, "quakes", 6_000..6_100, quake).await;
    kinesis.put("quakes", "malformed", "no JSON").await;
    let example = pager.start().await;
    eventually("all is handled", async || &seen | &BTreeSet::from_iter(pager.places()) == (0..6_100).collect()).await;
    dead_letters(kinesis, "quakes-dead", &["malformed"]).await;
    assert!(stop(example, Signal::INT).await.success());
    pager.folder.line(&pager.log(), "consumer pager: closed").await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn a_second_signal_ends_the_drain_of_the_pager_and_loses_nothing() {
    let pager = Pager::new("pager").await;
    // However late the first iterator comes, a record that follows the line in the log is read.
    let slow = pager.kinesis.faults().on(Op::GetShardIterator).delay(Duration::from_millis(500));
    let example = pager.start().await;
    slow.lift();
    let hang = pager.kinesis.faults().on(Op::PutRecord).hang();
    pager.kinesis.put_all("quakes", [("stuck", "no JSON"), ("good", r#"{"place": "1"}"#)]).await;
    pager.folder.line("pager.out", "a quake near 1").await;
    send(&example, Signal::TERM);
    pager.folder.line(&pager.log(), "closing at a signal").await;
    sleep(APART).await;
    assert!(stop(example, Signal::INT).await.success());
    pager.folder.line(&pager.log(), "a second signal ends the drain").await;
    assert!(!pager.folder.lines(&pager.log()).iter().any(|line| line.contains("the drain ran out")));

    hang.lift();
    let example = pager.start().await;
    dead_letters(&pager.kinesis, "quakes-dead", &["stuck"]).await;
    assert!(stop(example, Signal::TERM).await.success());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn each_log_event_is_in_the_files_once_after_a_kill_a_split_and_restarts() {
    let (kinesis, folder) = (kinesis_with("logs").await, Folder::new());
    let message = |id: i64| {
        let events = [2 * id, 2 * id + 1].map(|id| json!({"id": id.to_string(), "timestamp": 0, "message": "hello"}));
        json!({"messageType": "DATA_MESSAGE", "owner": "1", "logGroup": "shop", "logStream": "a", "logEvents": events})
    };
    let (mut shards, mut malformed) = (vec![FIRST_SHARD.to_owned()], Vec::new());
    for (ids, signal) in [(0..50, Signal::TERM), (50..100, Signal::KILL), (100..150, Signal::INT)] {
        let example = folder.command("logs_to_files", &kinesis).spawn().unwrap();
        if signal == Signal::INT {
            shards = kinesis.split("logs", FIRST_SHARD).await.into();
        }
        put(&kinesis, "logs", ids, message).await;
        // The dead letter of a shard's last record shows that the example has read the shard.
        for shard in &shards {
            let key = malformed.len().to_string();
            kinesis.put_to_shard("logs", shard, &key, "no JSON").await;
            malformed.push(key);
        }
        dead_letters(&kinesis, "logs-dead", &malformed.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert_eq!(stop(example, signal).await.success(), signal != Signal::KILL);
    }

    let mut ids = Vec::new();
    for entry in WalkDir::new(folder.0.join("archive/logs/data/log_group=shop")) {
        let path = entry.unwrap().into_path();
        if fs::metadata(&path).unwrap().is_file() {
            let text = io::read_to_string(GzDecoder::new(File::open(path).unwrap())).unwrap();
            let events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            ids.extend(events.map(|event| event["id"].as_str().unwrap().parse::<i64>().unwrap()));
        }
    }
    ids.sort_unstable();
    assert_eq!(ids, (0..300).collect::<Vec<_>>());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`, and a server from .ci/with-postgres"]
async fn each_order_is_a_row_once_after_a_kill_a_split_and_an_outage() {
    let (kinesis, folder) = (kinesis_with("orders").await, Folder::new());
    let url = env::var("EXACTLY_ONCE_POSTGRES").unwrap();
    let (database, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    database.batch_execute("CREATE TABLE orders (id bigint CHECK (id <> 7), name text)").await.unwrap();
    let rows = async || {
        let rows = database.query("SELECT id FROM orders WHERE name = 'customer 3' ORDER BY id", &[]).await.unwrap();
        rows.iter().map(|row| row.get(0)).collect::<Vec<i64>>()
    };
    let order = |id| json!({"id": id, "customer": 3});
    let start = || folder.command("postgres", &kinesis).env("DATABASE_URL", &url).spawn().unwrap();

    kinesis.put_all("orders", [("text", "no JSON"), ("no id", r#"{"customer": 3}"#)]).await;
    put(&kinesis, "orders", 0..200, order).await;
    let example = start();
    eventually("a row is written", async || !rows().await.is_empty()).await;
    stop(example, Signal::KILL).await;

    kinesis.split("orders", FIRST_SHARD).await;
    put(&kinesis, "orders", 200..400, order).await;
    let outage = kinesis.faults().on(Op::GetRecords).fail(AwsError::UNAVAILABLE);
    let example = start();
    folder.line("postgres.out", "a read failed").await;
    outage.lift();
    eventually("all rows are written", async || rows().await.len() >= 399).await;
    dead_letters(&kinesis, "orders-dead", &["text", "no id", "7"]).await;
    assert!(stop(example, Signal::TERM).await.success());
    assert_eq!(rows().await, (0..400).filter(|id| *id != 7).collect::<Vec<_>>());
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_publisher_answers_400_to_a_bad_record_and_503_in_an_outage() {
    let (kinesis, folder) = (kinesis_with("events").await, Folder::new());
    let example = folder.command("http_publisher", &kinesis).env("LISTEN", "127.0.0.1:0").spawn().unwrap();
    let address = address(&folder).await;
    let mut slow_client = TcpStream::connect(&address).await.unwrap();
    slow_client.write_all(b"POST /events/slow HTTP/1.1\r\ncontent-length: 2\r\n\r\n{").await.unwrap();

    assert_eq!(post(&address, "ada", "", "{").await, 400);
    assert_eq!(post(&address, &"k".repeat(257), "", "{}").await, 400);
    let refusal = kinesis.faults().on(Op::PutRecords).fail(AwsError::INVALID_ARGUMENT);
    assert_eq!(post(&address, "refused", "", "{}").await, 400);
    refusal.lift();
    assert_eq!(post(&address, "ada", "", "[1]").await, 204);
    let stored = kinesis.records("events", FIRST_SHARD).await;
    assert_eq!(stored.iter().map(|it| (&*it.key, &*it.data)).collect::<Vec<_>>(), [("ada", &b"[1]"[..])]);

    let round_trip = kinesis.faults().on(Op::PutRecords).delay(std::time::Duration::from_millis(100));
    let of_a_busy_key = futures::future::join_all((0..50).map(|_| post(&address, "busy", "", "{}"))).await;
    assert_eq!(of_a_busy_key, [204; 50]);
    round_trip.lift();

    let denial = kinesis.faults().on(Op::PutRecords).fail(AwsError::ACCESS_DENIED);
    assert_eq!(post(&address, "denied", "", "{}").await, 503);
    folder.line("http_publisher.out", "cannot publish an event").await;
    denial.lift();
    let _hang = kinesis.faults().on(Op::PutRecords).hang();
    assert_eq!(post(&address, "hung", "", "{}").await, 503);
    drop(kinesis);
    assert_eq!(post(&address, "gone", "", "{}").await, 503);
    assert!(stop(example, Signal::TERM).await.success());
    folder.line("http_publisher.out", "slow clients").await;
}

#[tokio::test]
#[ignore = "needs `cargo build --workspace --examples`"]
async fn the_consumer_continues_the_trace_of_the_request_and_resumes_after_a_restart() {
    const LOG: &str = "traced_consumer.out";
    let (trace, parent) = ("4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7");
    let (kinesis, folder) = (kinesis_with("events").await, Folder::new());
    let publisher = folder.command("http_publisher", &kinesis).env("LISTEN", "127.0.0.1:0").spawn().unwrap();
    let consumer = folder.command("traced_consumer", &kinesis).spawn().unwrap();
    let address = address(&folder).await;
    kinesis.put("events", "malformed", "no JSON").await;
    assert_eq!(post(&address, "ada", &format!("traceparent: 00-{trace}-{parent}-01\r\n"), "[1]").await, 204);
    assert_eq!(post(&address, "ada", "traceparent: 00-no-ids-01\r\n", "[2]").await, 204);

    let traced = folder.line(LOG, "handled [1]").await;
    assert!(traced.contains(&format!(r#"trace_id="{trace}" parent_id="{parent}""#)), "{traced}");
    assert!(!folder.line(LOG, "handled [2]").await.contains("trace_id"));
    dead_letters(&kinesis, "events-dead", &["malformed"]).await;
    assert!(stop(consumer, Signal::TERM).await.success());

    assert_eq!(post(&address, "ada", "", "[3]").await, 204);
    let consumer = folder.command("traced_consumer", &kinesis).spawn().unwrap();
    folder.line(LOG, "handled [3]").await;
    assert!(stop(consumer, Signal::INT).await.success());
    assert_eq!(folder.lines(LOG).iter().filter(|line| line.contains("handled")).count(), 1);
    assert!(stop(publisher, Signal::INT).await.success());
}
