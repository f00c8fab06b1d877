//! The whole command, on emulators in place of AWS.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use std::{env, fs, path::PathBuf, process::Stdio};

use axum::{Router, body::Bytes, http::HeaderMap};
use kinesis_stream_support::tls::{Certificate, Protocol, TlsFront};
use kinesis_stream_testing::{AwsError, DynamoDb, Emulator, Op, Server, cbor, unique};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

/// A test that publishes one record and reads it.
const SHORT: &str = "records::a_published_record_is_read_with_its_headers";

struct Run {
    kinesis: Emulator,
    dynamodb: DynamoDb,
    report: PathBuf,
}

/// How a run ended.
#[derive(Debug)]
struct Ended {
    succeeded: bool,
    out: String,
    report: String,
}

impl Run {
    fn new() -> Self {
        let report = env::temp_dir().join(unique("on-aws"));
        Self { kinesis: Emulator::start(), dynamodb: DynamoDb::start(), report }
    }

    fn start(&self, arguments: &[&str]) -> Child {
        self.command(&self.kinesis.endpoint(), arguments).spawn().unwrap()
    }

    fn command(&self, kinesis_url: &str, arguments: &[&str]) -> Command {
        self.command_on([kinesis_url, &self.dynamodb.endpoint()], arguments)
    }

    fn command_on(&self, [kinesis_url, dynamodb_url]: [&str; 2], arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_on-aws"));
        command.args(["--region", "eu-central-1", "--kinesis-url", kinesis_url]);
        command.args(["--dynamodb-url", dynamodb_url]).arg("--report").arg(&self.report).args(arguments);
        let keys = [("AWS_ACCESS_KEY_ID", "AKIAIOSFODNN7EXAMPLE"), ("AWS_SECRET_ACCESS_KEY", "secret")];
        command.envs(keys).stdout(Stdio::piped()).kill_on_drop(true);
        command
    }

    async fn end(&self, child: Child) -> Ended {
        let ended = child.wait_with_output().await.unwrap();
        let report = fs::read_to_string(&self.report).unwrap_or_default();
        drop(fs::remove_file(&self.report));
        Ended { succeeded: ended.status.success(), out: String::from_utf8(ended.stdout).unwrap(), report }
    }

    /// The names of all streams and tables that nobody has deleted.
    async fn existing(&self) -> Vec<String> {
        let (client, mut streams) = (self.kinesis.client(), Vec::new());
        // A deleted stream stays in the list for a moment.
        for name in client.list_streams().send().await.unwrap().stream_names {
            match client.describe_stream_summary().stream_name(&name).send().await {
                Ok(found) => {
                    let status = found.stream_description_summary.unwrap().stream_status;
                    streams.extend((status.as_str() != "DELETING").then_some(name));
                }
                Err(error) => assert!(error.into_service_error().is_resource_not_found_exception()),
            }
        }
        let tables = self.dynamodb.client().list_tables().send().await.unwrap().table_names.unwrap_or_default();
        [streams, tables].concat()
    }
}

#[tokio::test]
async fn without_yes_nothing_is_called() {
    let run = Run::new();
    let ended = run.end(run.start(&[])).await;
    assert!(ended.succeeded && ended.out.contains("Nothing was created."), "{ended:?}");
    assert!(ended.report.is_empty() && run.kinesis.faults().calls(Op::CreateStream).is_empty());
}

#[tokio::test]
async fn tests_and_measurements_run_and_what_they_created_is_removed() {
    let run = Run::new();
    let table = "promises::a_row_uses_the_attribute_names_and_types_of_the_kcl";
    let only = ["--yes", "--only", SHORT, "--only", table, "--only", "reads of one shard", "--only", "arrival time"];
    let ended = run.end(run.start(&only)).await;
    assert!(ended.succeeded, "{ended:?}");
    assert_eq!(run.existing().await, Vec::<String>::new());
    assert_eq!(run.kinesis.faults().count(Op::CreateStream), 4);
    let expected = [
        "5 of 5 succeeded, 0 failed, 0 did not run.",
        &format!("end to end: {SHORT}"),
        &format!("enhanced fan-out: {SHORT}"),
        "lease table: promises",
        "| reads of one shard in 5 s | 5 a second",
        "| kinesis:SubscribeToShard | 1 | 0 | 0 |",
        "| dynamodb:CreateTable | 1 | 0 | 0 |",
    ];
    for text in expected {
        assert!(ended.report.contains(text), "no {text:?} in {}", ended.report);
    }
}

#[tokio::test]
async fn the_part_without_the_gateway_uses_tls_and_the_report_names_the_protocol() {
    let certificate = Certificate::generate();
    let protocols =
        [(Protocol::Http1, "| HTTP/1.1 |"), (Protocol::Http2 { streams: 5 }, "| HTTP/2, 5 streams a connection |")];
    for (protocol, measured) in protocols {
        let run = Run::new();
        let front = TlsFront::start(run.kinesis.endpoint(), &certificate, protocol).await;
        let only = ["--yes", "--only", "without the gateway", "--only", "of a quiet shard", "--quiet-seconds", "1"];
        let mut command = run.command(&front.endpoint(), &only);
        command.env("SSL_CERT_FILE", certificate.file()).env("NO_PROXY", "127.0.0.1");
        let ended = run.end(command.spawn().unwrap()).await;
        assert!(ended.succeeded, "{ended:?}");
        assert_eq!(run.existing().await, Vec::<String>::new());
        // The gateway has seen the two puts of the quiet shards, and none of the library.
        assert!(run.kinesis.faults().count(Op::PutRecord) >= 102);
        let quiet = ["with limit 2: 0 ms", "reads for 1 s: 1;"];
        for text in ["4 of 4 succeeded", measured, "| kinesis:PutRecord | 2 |"].into_iter().chain(quiet) {
            assert!(ended.report.contains(text), "no {text:?} in {}", ended.report);
        }
    }
}

/// A DynamoDB whose tables are active at once, and which writes each item that is put to the enabled stream.
fn streaming_dynamodb(kinesis: &Emulator) -> Server {
    let (kinesis, stream) = (kinesis.clone(), std::sync::Arc::new(std::sync::OnceLock::new()));
    let answer = async move |head: HeaderMap, body: Bytes| {
        let request: Value = serde_json::from_slice(&body).unwrap();
        if let Some(arn) = request["StreamArn"].as_str() {
            stream.set(arn.rsplit('/').next().unwrap().to_owned()).unwrap();
        }
        if head["x-amz-target"] == "DynamoDB_20120810.PutItem" {
            kinesis.put(stream.get().unwrap(), "key", request["Item"].to_string()).await;
        }
        json!({ "Table": { "TableStatus": "ACTIVE" } }).to_string()
    };
    Server::start("streaming-dynamodb", Router::new().fallback(answer)).unwrap()
}

#[tokio::test]
async fn the_report_has_the_bytes_of_responses() {
    let run = Run::new();
    let dynamodb = streaming_dynamodb(&run.kinesis);
    let mut command =
        run.command_on([&run.kinesis.endpoint(), &dynamodb.endpoint()], &["--yes", "--only", "the bytes of"]);
    let ended = run.end(command.spawn().unwrap()).await;
    assert!(ended.succeeded, "{ended:?}");
    let quoted = |name: &str| ended.report.lines().find(|line| line.contains(name)).unwrap().split('`').nth(1).unwrap();
    let decoded = |name: &str| {
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).unwrap(), 16).unwrap();
        cbor::to_json(&quoted(name).as_bytes().chunks(2).map(byte).collect::<Vec<_>>()).unwrap()
    };
    assert_eq!(decoded("of a page")["Records"][0]["Data"], "cGF5bG9hZA==");
    assert_eq!(decoded("of the last page")["ChildShards"].as_array().map(Vec::len), Some(2));
    assert_eq!(decoded("of an error")["__type"], "ResourceNotFoundException");
    assert!(quoted("DynamoDB change").contains(r#""id":{"B":"AQID"}"#), "{}", ended.report);

    let ended = run.end(run.start(&["--yes", "--only", "DynamoDB change"])).await;
    assert!(ended.succeeded && ended.report.contains("this server streams no changes"), "{ended:?}");
}

#[tokio::test]
async fn a_failed_test_is_reported_with_its_output_and_leaves_nothing() {
    let run = Run::new();
    run.kinesis.faults().on(Op::PutRecord).fail(AwsError::ACCESS_DENIED);
    let name = format!("end to end: {SHORT}");
    let ended = run.end(run.start(&["--yes", "--only", &name])).await;
    assert!(!ended.succeeded, "{ended:?}");
    assert_eq!(run.existing().await, Vec::<String>::new());
    for text in ["0 of 1 succeeded, 1 failed", &format!("### {name}"), "panicked at", "AccessDeniedException"] {
        assert!(ended.report.contains(text), "no {text:?} in {}", ended.report);
    }
}

#[tokio::test]
async fn what_the_service_refused_to_create_is_not_left() {
    let run = Run::new();
    run.kinesis.faults().on(Op::CreateStream).fail(AwsError::ACCESS_DENIED);
    run.kinesis.faults().on(Op::DeleteStream).fail(AwsError::ACCESS_DENIED);
    let ended = run.end(run.start(&["--yes", "--only", &format!("end to end: {SHORT}")])).await;
    assert!(!ended.succeeded && !ended.out.contains("This is left"), "{ended:?}");
    assert_eq!(run.kinesis.faults().count(Op::DeleteStream), 0);
}

#[tokio::test]
async fn an_interrupted_run_removes_what_it_created() {
    let run = Run::new();
    let hung = run.kinesis.faults().on(Op::PutRecord).hang();
    let child = run.start(&["--yes", "--only", &format!("end to end: {SHORT}")]);
    run.kinesis.faults().called(Op::PutRecord, 1).await;
    assert_eq!(run.existing().await.len(), 1);
    let id = child.id().unwrap().to_string();
    assert!(Command::new("kill").args(["-INT", &id]).status().await.unwrap().success());
    let ended = run.end(child).await;
    hung.lift();
    assert!(!ended.succeeded && ended.out.contains("Interrupted."), "{ended:?}");
    assert!(ended.report.contains("0 of 1 succeeded, 0 failed, 1 did not run."), "{}", ended.report);
    assert_eq!(run.existing().await, Vec::<String>::new());
}

/// Takes six minutes: an iterator has to expire. `-- --ignored --nocapture` prints the report.
#[tokio::test]
#[ignore = "it runs every test again"]
async fn everything_runs_within_the_policy_and_the_bounds() {
    let seconds = tokio::time::Duration::from_secs;
    // As slow as AWS in what tests could take for granted.
    let kinesis = Emulator::builder().transition_ms(2_000).subscriptions_last(seconds(5), seconds(300)).start();
    let run = Run { kinesis, ..Run::new() };
    let ended = run.end(run.start(&["--yes"])).await;
    println!("{}\n{}", ended.out, ended.report);
    assert!(ended.succeeded);
    // The last deletions take as long as creating does.
    tokio::time::sleep(seconds(5)).await;
    assert_eq!(run.existing().await, Vec::<String>::new());
}
