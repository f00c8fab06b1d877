//! Small inputs that expand, under a cap on memory.

use aws_smithy_types::base64;
use kinesis_stream_seeds::scaled;
use md5::{Digest, Md5};
use serde_json::json;

use super::{records::gzip, served::Served, *};

/// Runs the tool in a shell that allows each process 256 MiB of data.
async fn run_capped(served: &Served, command: &str) -> Ended {
    let tool = env!("CARGO_BIN_EXE_kinesis-stream");
    let line = format!("ulimit -d 262144; set -o pipefail; TOKIO_WORKER_THREADS=2 '{tool}' {command}");
    // An unoptimized build parses these inputs for tens of seconds, and shares the processor with the other tests.
    finish_within(5 * PATIENCE, served.in_shell(Command::new("bash")).args(["-c", &line]), b"").await
}

fn logs(group: &str, events: usize) -> Vec<u8> {
    let events = [r#"{"id":"1","timestamp":1,"message":"m"}"#].repeat(events).join(",");
    let origin = format!(r#""messageType":"DATA_MESSAGE","owner":"1","logGroup":"{group}","logStream":"{group}""#);
    gzip(format!(r#"{{{origin},"logEvents":[{events}]}}"#).as_bytes())
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_does_not_repeat_a_huge_name_for_each_log_event() {
    let served = Served::start("logs:1").await;
    served.kinesis.put("logs", "k", logs(&"g".repeat(1 << 20), 2_000)).await;
    for options in ["", "--json"] {
        let printed = run_capped(&served, &format!("tail --from horizon --no-follow {options}")).await.done();
        assert!(printed.lines().count() == 1 && printed.len() < 3 << 20, "{options}: {} bytes", printed.len());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_prints_log_events_one_by_one() {
    let served = Served::start("logs:1").await;
    // The names make 400 MB of output.
    served.kinesis.put("logs", "k", logs(&"🦀".repeat(512), 100_000)).await;
    for options in ["", "--json"] {
        let command = format!("tail --from horizon --no-follow {options} | head -c 1000000 | wc -c");
        assert_eq!(run_capped(&served, &command).await.done().trim(), "1000000", "{options}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_skips_a_row_that_is_too_wide_or_too_large() {
    let served = Served::start("quakes:1").await;
    let table = [
        (
            [",".repeat(scaled(1 << 18, 16 << 20)), "\"x\ny\"".to_owned()].concat(),
            "line 3: it has more than 100000 fields",
        ),
        (["2,", &"x".repeat(11 << 20)].concat(), "line 3: too large"),
    ];
    for (row, cause) in table {
        served.write("a.gz", gzip(format!("id,a\n1,b\n{row}\n3,c\n").as_bytes()));
        let ended = run_capped(&served, "put a.gz --format csv").await;
        assert!(ended.out.starts_with("published 2 records"), "{ended:?}");
        assert!(ended.failed(5).contains(cause), "{cause}");
    }
    served.write("wide.csv", format!("id,a\n1,b{}\n", ",".repeat(99_998)));
    assert!(served.run("put wide.csv --format csv").await.done().starts_with("published 1 record"));
    served.write("header.csv", format!("id{}\n1\n", ",".repeat(100_000)));
    assert!(served.run("put header.csv --format csv").await.failed(5).contains("line 1: it has more than 100000"));
}

#[tokio::test(flavor = "multi_thread")]
async fn put_refuses_an_aggregate_with_a_huge_key_once() {
    let served = Served::start("quakes:1").await;
    let mut message = Vec::new();
    prost::encoding::string::encode(1, &"k".repeat(500_000), &mut message);
    message.extend(b"\x1a\x05\x08\x00\x1a\x01x".repeat(2_000));
    let data = [b"\xf3\x89\x9a\xc2", &message[..], &Md5::digest(&message)].concat();
    served.write("a.json", json!([{ "PartitionKey": "k", "Data": base64::encode(data) }]).to_string());
    let said = run_capped(&served, "put a.json --format aws").await.failed(5);
    assert!(said.contains("a key of over 1024 bytes") && said.contains("1 of 1 record"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_does_not_index_the_elements_of_a_long_list() {
    let served = Served::start("quakes:1").await;
    served.write("a.gz", gzip(format!("[{}0]\n", "0,".repeat(9 << 20)).as_bytes()));
    for options in ["", "--format aws -n 1"] {
        assert!(run_capped(&served, &format!("put a.gz {options}")).await.failed(5).contains("1 of 1 record"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn put_counts_headers_before_it_builds_them() {
    let served = Served::start("quakes:1").await;
    let record = |headers: usize| {
        format!(r#"{{"payload":"x","header_list":[{}]}}"#, [r#"["a","b",null]"#].repeat(headers).join(","))
    };
    served.write("a.gz", gzip(format!("{}\n{}\n", record(2_000_000), record(1_024)).as_bytes()));
    let ended = run_capped(&served, "put a.gz --format records").await;
    assert!(ended.out.starts_with("published 1 record") && ended.failed(5).contains("at most 1024 headers"));
}

#[tokio::test(flavor = "multi_thread")]
async fn put_does_not_repeat_a_huge_header_for_each_row() {
    let served = Served::start("quakes:1").await;
    served.write("a.csv", format!("{}\n1\n2\n", "x".repeat(2 << 20)));
    assert!(served.run("put a.csv --format csv").await.failed(5).contains("line 1: the header has over 1 MiB"));
}
