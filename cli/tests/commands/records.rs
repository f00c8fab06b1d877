//! `serve`, `put`, and what `tail` decodes.

use std::{collections::BTreeMap, io::Write};

use kinesis_stream_testing::AwsError;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::*;

pub(super) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).unwrap();
    encoder.finish().unwrap()
}

/// The keys and payloads of a stream with one shard.
pub(super) async fn stored(site: &Site) -> Vec<String> {
    let records = site.run("tail --from horizon --no-follow --json").await.json();
    let text = |record: &Value| ["partition_key", "payload"].map(|name| record[name].as_str().unwrap()).join(" ");
    records.iter().map(text).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variables_that_serve_prints_lead_to_both_services() {
    let mut serve = tool();
    serve.args(["serve", "quakes:2", "--port", "0", "--table", TABLE]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut serve = serve.spawn().unwrap();
    let (mut lines, mut variables) = (BufReader::new(serve.stdout.take().unwrap()).lines(), BTreeMap::new());
    while !variables.contains_key("KINESIS_STREAM_TABLE") {
        let line = timeout(PATIENCE, lines.next_line()).await.unwrap().unwrap().unwrap();
        let (name, value) = line.strip_prefix("export ").unwrap().split_once('=').unwrap();
        variables.insert(name.to_owned(), value.to_owned());
    }
    let run = async |words: &[&str]| finish(tool().envs(&variables).args(words), b"").await;

    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/support/data/earthquakes.ndjson");
    let summary = run(&["put", file, "--key-field", "net", "--aggregate"]).await.done();
    assert!(summary.starts_with("published 1707 records (306.94 KiB) to quakes in "), "{summary}");
    let by_key = |text: &str| {
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lines.sort_by_cached_key(|line| serde_json::from_str::<Value>(line).unwrap()["net"].to_string());
        lines
    };
    let printed = run(&["tail", "--from", "horizon", "--no-follow", "--raw"]).await.done();
    assert_eq!(by_key(&printed), by_key(&std::fs::read_to_string(file).unwrap()));
    assert_eq!(fields(&run(&["leases", "--watch", "0s", "--json"]).await.json(), "state"), ["unread", "unread"]);

    let port = variables["AWS_ENDPOINT_URL"].strip_prefix("http://127.0.0.1:").unwrap();
    let taken = run(&["serve", "--port", port]).await.failed(1);
    assert!(taken.contains("--port selects another port"), "{taken}");
    serve.kill().await.unwrap();
    let said = String::from_utf8(serve.wait_with_output().await.unwrap().stderr).unwrap();
    assert!(said.contains("Data is kept in memory"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_names_each_bad_line_and_publishes_the_others() {
    let site = Site::new(1).await;
    let large = format!(r#"{{"id":"k","text":"{}"}}"#, "x".repeat(10 << 20));
    let input = [r#"{"id":"k","n":1}"#, "", "{oops", r#"{"n":2}"#, &large, r#"{"id":""}"#, r#"{"id":"k","n":3}"#];
    let ended = site.feed(STREAM, "put --key-field id --json", input.join("\r\n").as_bytes()).await;
    let summary: Value = serde_json::from_str(&ended.out).unwrap();
    assert_eq!((&summary["published"], &summary["rejected"]), (&2.into(), &4.into()));
    let said = ended.failed(5);
    for cause in ["3: not a JSON object", "4: it has no field \"id\"", "5: invalid record size", "6: invalid partition"]
    {
        assert!(said.contains(&format!("standard input, line {cause}")), "{said}");
    }
    assert_eq!(stored(&site).await, [r#"k {"id":"k","n":1}"#, r#"k {"id":"k","n":3}"#]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_is_before_a_delimiter_or_fixed_or_random() {
    let site = Site::new(1).await;
    site.feed(STREAM, r"put --key-delimiter \t", b"a\tb\tc\n").await.done();
    let paced = site.feed(STREAM, "put --key k --rate 10 --json", &gzip(b"1\n2\n3\n4")).await.json();
    assert!(paced[0]["seconds"].as_f64().unwrap() >= 0.3, "{paced:?}");
    site.feed(STREAM, "put", b"x\nx\n").await.done();
    let stored = stored(&site).await;
    assert_eq!(stored[..5], ["a b\tc", "k 1", "k 2", "k 3", "k 4"]);
    assert!(stored.len() == 7 && stored[5] != stored[6], "{stored:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_fails_if_the_file_or_the_stream_is_missing_or_the_service_denies() {
    let site = Site::new(1).await;
    assert!(site.feed(STREAM, "put - nope.txt", b"a\n").await.failed(2).contains("cannot open nope.txt"));
    assert!(site.feed("nope", "put", b"a\n").await.failed(1).contains("cannot describe the stream nope"));
    assert_eq!(site.kinesis.faults().count(Op::PutRecords), 0);
    site.kinesis.faults().on(Op::DescribeStreamSummary).fail(AwsError::ACCESS_DENIED);
    site.feed(STREAM, "put", b"a\n").await.done();
    site.kinesis.faults().on(Op::PutRecords).fail(AwsError::ACCESS_DENIED);
    let denied = site.feed(STREAM, "put", b"a\n").await;
    assert!(denied.out.ends_with("; 1 failed\n"), "{denied:?}");
    assert!(denied.failed(1).contains("error: stopped at standard input, line 1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_piped_into_put_copies_records_exactly() {
    let site = Site::new(1).await;
    site.kinesis.create_stream("copy", 1).await;
    let records = [
        Outgoing::new("k", vec![0xff, 0, b'\n']).header("z", vec![0xfe]).header("a", "1").header("z", "é"),
        Outgoing::new("k", gzip(b"stays compressed")),
        Outgoing::new("k", " two\r\nlines\n"),
        Outgoing::new("k", "").header("only", ""),
    ];
    let publisher = site.broker("producer").await.publisher();
    for record in records {
        publisher.publish(STREAM, record).await.unwrap();
    }
    let printed = site.run("tail --from horizon --no-follow --json").await.done();
    site.feed("copy", "put", printed.as_bytes()).await.done();
    let wire = async |stream| {
        let records = site.kinesis.records(stream, "shardId-000000000000").await;
        records.into_iter().map(|record| (record.key, record.data)).collect::<Vec<_>>()
    };
    assert_eq!(wire("copy").await.len(), 4);
    assert_eq!(wire("copy").await, wire(STREAM).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_decompresses_and_shows_log_events() {
    let site = Site::new(1).await;
    let logs = |kind: &str| {
        let event = |message| json!({ "id": "1", "timestamp": 1_767_225_600_000_u64, "message": message });
        let events = [event("disk full\n"), event("started")];
        let logs =
            json!({ "messageType": kind, "owner": "1", "logGroup": "/app", "logStream": "web", "logEvents": events });
        gzip(logs.to_string().as_bytes())
    };
    for payload in [gzip(b"a full moon"), logs("CONTROL_MESSAGE"), logs("DATA_MESSAGE"), vec![0x1f, 0x8b, 0]] {
        site.kinesis.put(STREAM, "k", payload).await;
    }
    let tail = async |options: &str| site.run(&format!("tail --from horizon --no-follow {options}")).await;
    let full = tail("--contains full").await.done();
    assert!(full.ends_with("  k  a full moon\n2026-01-01T00:00:00.000Z  /app  web  disk full\n"), "{full}");
    let raw = tail("--raw --limit 2").await.done();
    assert_eq!(raw, "a full moon\ndisk full\nstarted\n");
    assert_eq!(tail("--no-decode --contains logEvents").await.done(), "");
    let objects = tail("--json").await.json();
    assert!(objects.iter().all(|object| object["payload_base64"].is_string()), "{objects:?}");
    assert_eq!(
        (&objects[0]["decoded"], &objects[2]["log_events"][1]["message"]),
        (&"a full moon".into(), &"started".into())
    );
    assert!(objects[3]["decode_error"].as_str().unwrap().contains("gzip"), "{objects:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_finds_log_events_by_their_account_and_their_fields() {
    let site = Site::new(1).await;
    let fields = json!({ "@source.log": "/shop/web", "@aws.account": "210987654321" });
    let events = json!([
        { "id": "77", "timestamp": 1, "message": "one", "extractedFields": fields },
        { "id": "78", "timestamp": 2, "message": "two" },
    ]);
    let logs = json!({
        "messageType": "DATA_MESSAGE", "owner": "123456789012", "logGroup": "/all", "logStream": "s",
        "logEvents": events,
    });
    site.kinesis.put(STREAM, "k", gzip(logs.to_string().as_bytes())).await;
    for (text, found) in [("/shop/web", "one\n"), ("210987654321", "one\n"), ("123456789012", "one\ntwo\n"), ("77", "")]
    {
        assert_eq!(site.run(&format!("tail --from horizon --no-follow --raw --contains {text}")).await.done(), found);
    }
}
