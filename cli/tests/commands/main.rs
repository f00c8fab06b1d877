//! The commands, as a person calls them, on emulators of Kinesis and DynamoDB.

#![expect(clippy::unwrap_used, reason = "a failed helper fails the test")]

use std::{process::Stdio, sync::Arc};

use kinesis_stream::{DynamoDbLeaseStore, Held, LeaseKey, LeaseStore, PostgresLeaseStore, Renewal, Take, prelude::*};
use kinesis_stream_testing::{Call, DynamoDb, Emulator, Op};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
    time::{Duration, timeout},
    try_join,
};

mod counts;
mod credentials;
mod expiry;
mod foreign;
mod inputs;
mod keys;
#[cfg(target_os = "linux")]
mod large;
mod outputs;
mod postgres;
#[cfg(target_os = "linux")]
mod progress_bars;
mod records;
mod redrive;
mod repairs;
mod served;
mod shorthand;
mod streams;
mod surprises;
mod typed;

const STREAM: &str = "orders";
const TABLE: &str = "leases";
/// The limit of every wait.
const PATIENCE: Duration = Duration::from_mins(1);

/// A stream and a table.
struct Site {
    kinesis: Emulator,
    dynamodb: DynamoDb,
    kcl: bool,
    /// A connection string and a table, in place of DynamoDB.
    postgres: Option<(String, String)>,
}

/// How a command ended.
#[derive(Debug)]
struct Ended {
    code: i32,
    out: String,
    err: String,
}

impl Ended {
    /// The output of a command that succeeded.
    #[track_caller]
    fn done(self) -> String {
        assert_eq!((self.code, self.err.as_str()), (0, ""), "{}", self.out);
        self.out
    }

    /// Its JSON objects.
    #[track_caller]
    fn json(self) -> Vec<Value> {
        self.done().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// The text of a failure with this exit code.
    #[track_caller]
    fn failed(self, code: i32) -> String {
        assert_eq!(self.code, code, "{self:?}");
        self.err
    }
}

impl Site {
    async fn new(shards: u32) -> Self {
        let site = Self { kinesis: Emulator::start(), dynamodb: DynamoDb::start(), kcl: false, postgres: None };
        site.kinesis.create_stream(STREAM, shards).await;
        site.dynamodb.create_table(TABLE, "leaseKey").await;
        site
    }

    /// Runs a command on this stream and the consumer `billing`.
    async fn run(&self, command: &str) -> Ended {
        self.run_on(STREAM, command).await
    }

    /// Like [`run`](Self::run), on another stream.
    async fn run_on(&self, stream: &str, command: &str) -> Ended {
        self.feed(stream, command, b"").await
    }

    /// Like [`run_on`](Self::run_on), with this standard input.
    async fn feed(&self, stream: &str, command: &str, input: &[u8]) -> Ended {
        let table = self.postgres.as_ref().map_or(TABLE, |(_, table)| table);
        let postgres = self.postgres.as_ref().map(|(connection, _)| format!("--postgres={connection}"));
        let lists_streams = command.starts_with("streams");
        let has_leases = ["leases", "lag", "top", "reset", "release"].iter().any(|name| command.starts_with(name));
        let access = [
            ("--stream", stream),
            ("--endpoint", &self.kinesis.endpoint()),
            ("--consumer", "billing"),
            ("--table", table),
            ("--dynamodb-endpoint", &self.dynamodb.endpoint()),
        ];
        let access = access.into_iter().map(|(option, value)| format!("{option}={value}"));
        let access = access.chain(self.kcl.then(|| "--kcl".to_owned())).chain(postgres);
        // A command names each option that it ignores.
        let is_used = |option: &String| match option.split('=').next().unwrap() {
            "--stream" => !lists_streams,
            "--endpoint" => true,
            "--consumer" => has_leases && !self.kcl && !command.contains("--kcl"),
            "--kcl" => has_leases,
            "--dynamodb-endpoint" if self.postgres.is_some() => false,
            _ => has_leases || lists_streams,
        };
        finish(tool().args(words(command).chain(access.filter(is_used))), input).await
    }

    fn leases(&self) -> Arc<dyn LeaseStore> {
        if let Some((connection, table)) = &self.postgres {
            return Arc::new(PostgresLeaseStore::new(connection, table).unwrap().create_if_missing());
        }
        let leases = DynamoDbLeaseStore::new(TABLE).unwrap().endpoint(self.dynamodb.endpoint()).test_credentials();
        Arc::new(if self.kcl { leases.bare_shard_ids() } else { leases })
    }

    async fn broker(&self, owner: &str) -> ConnectedKinesisBroker {
        let broker = KinesisBroker::new().consumer("default").endpoint(self.kinesis.endpoint()).test_credentials();
        broker.consumer("billing").owner_id(owner).lease_store(self.leases()).connect().await.unwrap()
    }

    async fn put(&self, payloads: &[&str]) {
        for payload in payloads {
            self.kinesis.put(STREAM, payload, *payload).await;
        }
    }
}

/// The words of a command. Those in quotes stay together.
fn words(command: &str) -> impl Iterator<Item = String> {
    command.split('"').enumerate().flat_map(|(number, part)| {
        if number % 2 == 1 { vec![part.to_owned()] } else { part.split_whitespace().map(str::to_owned).collect() }
    })
}

/// The tool, without the variables that `serve` may have set in the shell of the tests.
fn tool() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kinesis-stream"));
    for name in ["NAME", "CONSUMER", "TABLE", "ENDPOINT", "DYNAMODB_ENDPOINT", "POSTGRES"] {
        command.env_remove(format!("KINESIS_STREAM_{name}"));
    }
    command.env("AWS_EC2_METADATA_DISABLED", "true").kill_on_drop(true);
    command
}

async fn run(words: impl IntoIterator<Item = String>) -> Ended {
    finish(tool().args(words), b"").await
}

async fn finish(command: &mut Command, input: &[u8]) -> Ended {
    finish_within(PATIENCE, command, input).await
}

async fn finish_within(limit: Duration, command: &mut Command, input: &[u8]) -> Ended {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (mut stdin, input) = (child.stdin.take().unwrap(), input.to_vec());
    // It fails if the command ends without reading.
    tokio::spawn(async move { stdin.write_all(&input).await });
    let (mut stdout, mut stderr) = (child.stdout.take().unwrap(), child.stderr.take().unwrap());
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let output = async { try_join!(stdout.read_to_end(&mut out), stderr.read_to_end(&mut err)) };
    let ended = timeout(limit, output).await;
    let text = |bytes| String::from_utf8(bytes).unwrap();
    let (out, err) = (text(out), text(err));
    assert!(ended.is_ok(), "{command:?} has not ended in {limit:?}: {out}{err}");
    Ended { code: child.wait().await.unwrap().code().unwrap(), out, err }
}

async fn subscribe(broker: &ConnectedKinesisBroker) -> Subscription {
    broker.subscribe(STREAM).await.unwrap()
}

/// The payloads of the next records, sorted. Each is committed.
async fn next(records: &mut Subscription, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    while payloads.len() < count {
        let delivery = timeout(PATIENCE, records.next()).await.expect("a record comes").unwrap().unwrap();
        payloads.push(String::from_utf8(delivery.payload().to_vec()).unwrap());
        delivery.commit().await.unwrap();
    }
    payloads.sort();
    payloads
}

/// Reads these records as the consumer `billing`, and closes it.
async fn settle(site: &Site, count: usize) -> Vec<String> {
    let broker = site.broker("first").await;
    let payloads = next(&mut subscribe(&broker).await, count).await;
    broker.shutdown().await.unwrap();
    payloads
}

fn fields<'a>(rows: &'a [Value], name: &str) -> Vec<&'a Value> {
    rows.iter().map(|row| &row[name]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_are_a_tree_of_splits_and_merges() {
    let site = Site::new(1).await;
    let [low, high] = site.kinesis.split(STREAM, "shardId-000000000000").await;
    site.kinesis.merge(STREAM, &low, &high).await;
    let tree = "\
SHARD                       STATE      KEYS  PARENTS
shardId-000000000000        closed  100.0 %
├─ shardId-000000000001     closed   50.0 %
│  └─ shardId-000000000003  open    100.0 %  shardId-000000000001 + shardId-000000000002
└─ shardId-000000000002     closed   50.0 %
1 open, 3 closed
";
    assert_eq!(site.run("shards").await.done(), tree);
    let shards = site.run("shards --json").await.json();
    assert_eq!(shards[1]["parents"], serde_json::json!(["shardId-000000000000"]));
    assert_eq!(fields(&shards, "closed"), [true, true, true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_prints_the_records_that_the_filters_select() {
    let site = Site::new(2).await;
    site.put(&["red apple", "green apple", "red pear"]).await;
    let all = site.run("tail --from horizon --no-follow --json").await.json();
    let mut payloads: Vec<_> = fields(&all, "payload").into_iter().filter_map(Value::as_str).collect();
    payloads.sort_unstable();
    assert_eq!(payloads, ["green apple", "red apple", "red pear"]);
    let red = site.run("tail --from horizon --no-follow --contains red --key \"red pear\"").await.done();
    assert!(red.lines().count() == 1 && red.ends_with("  red pear  red pear\n"), "{red}");
    let shard = all[0]["shard"].as_str().unwrap();
    let of_shard = site.run(&format!("tail --from horizon --no-follow --shard {shard} --json")).await.json();
    assert!(fields(&of_shard, "shard").into_iter().all(|one| one == shard), "{of_shard:?}");
    assert_eq!(site.run("tail --from horizon --limit 2").await.done().lines().count(), 2);
}

// E3
#[tokio::test(flavor = "multi_thread")]
async fn leases_show_who_reads_and_lag_shows_how_far_behind() {
    let site = Site::new(2).await;
    let broker = site.broker("worker-1").await;
    let mut records = subscribe(&broker).await;
    site.put(&["a", "b", "c", "d"]).await;
    next(&mut records, 4).await;
    // Two renewals, and more: a busy machine may delay one.
    let leases = site.run("leases --watch 8s --json").await.json();
    assert_eq!(fields(&leases, "state"), ["live", "live"]);
    assert_eq!(fields(&leases, "owner"), ["worker-1", "worker-1"]);
    assert_eq!(fields(&leases, "lag_seconds"), [0.0, 0.0]);
    assert!(site.run("lag --max 5min").await.done().starts_with("LAG  SHARD"));
    broker.shutdown().await.unwrap();
    let leases = site.run("leases --watch 0s").await.done();
    assert!(leases.lines().skip(1).all(|line| line.contains("  free   -      ")), "{leases}");

    site.put(&["e", "f", "g", "h"]).await;
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let behind = site.run("lag --max 1s").await.failed(4);
    assert!(behind.starts_with("error: shardId-00000000000") && behind.ends_with("behind, more than 1s\n"), "{behind}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_that_is_caught_up_on_a_quiet_shard_has_no_lag() {
    let site = Site::new(1).await;
    site.put(&["last"]).await;
    settle(&site, 1).await;
    assert_eq!(fields(&site.run("lag --json").await.json(), "lag_seconds"), [0.0]);
    // The record is an hour old, and it takes two empty pages more to reach the tip.
    let an_hour_of_silence = || {
        site.kinesis.faults().lift_all();
        for (read, minutes) in [(1, 60), (2, 40), (3, 20)] {
            let rule = site.kinesis.faults().on(Op::GetRecords).nth(read);
            rule.edit(move |page| page["MillisBehindLatest"] = (minutes * 60_000).into());
        }
    };
    for command in ["lag --max 15min --json", "leases --watch 0s --json"] {
        an_hour_of_silence();
        let rows = site.run(command).await.json();
        assert_eq!((&rows[0]["lag_seconds"], &rows[0]["lag_is_upper_bound"]), (&0.0.into(), &false.into()));
    }
    an_hour_of_silence();
    let bounded = site.run("lag --max 15min --reads 2").await;
    assert!(bounded.out.contains("≤40m") && bounded.failed(1).contains("raise --reads"));
    an_hour_of_silence();
    assert!(site.run("lag --max 30min --reads 3").await.done().contains("≤20m"));
}

// R14
#[tokio::test(flavor = "multi_thread")]
async fn lag_jumps_over_the_stretch_that_a_row_marks_as_quiet() {
    let site = Site::new(1).await;
    site.put(&["last"]).await;
    settle(&site, 1).await;
    let leases = site.leases();
    let row = leases.leases("billing", STREAM).await.unwrap().remove(0);
    leases.take(&Take::new(row.key.clone(), "second").with_seen(Some(row.seen()))).await.unwrap();
    let (epoch, until) = (row.epoch + 1, jiff::Timestamp::now().as_second() + 1);
    let mark = format!("quiet/1 {epoch} {until}000 {}", row.checkpoint.unwrap());
    let renewal = Renewal::default().with_quiet(Some(mark.as_str().into()));
    leases.renew_with(&Held::new(row.key, "second", epoch), &renewal).await.unwrap();
    // The service refuses a time in its future, and no reader writes such a mark.
    tokio::time::sleep(std::time::Duration::from_millis(1_100)).await;

    let faults = site.kinesis.faults();
    faults.clear();
    faults.on(Op::GetRecords).nth(1).edit(|page| page["MillisBehindLatest"] = 3_600_000.into());
    let rows = site.run("lag --json").await.json();
    assert!(rows[0]["lag_seconds"] == 0.0 && rows[0]["checkpoint_age_seconds"].is_number(), "{rows:?}");
    let opened: Vec<_> = faults.calls(Op::GetShardIterator).iter().map(Call::body).collect();
    assert_eq!(fields(&opened, "ShardIteratorType"), ["AT_SEQUENCE_NUMBER", "AT_TIMESTAMP"]);
    assert_eq!(opened[1]["Timestamp"].to_string().trim_end_matches(".0"), until.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_show_the_weight_of_a_shard_if_it_has_one() {
    let site = Site::new(2).await;
    for (shard, weight) in [("shardId-000000000000", Some(340_000)), ("shardId-000000000001", None)] {
        let take = Take::new(LeaseKey::new("billing", STREAM, shard), "worker-1").with_weight(weight);
        site.leases().take(&take).await.unwrap();
    }
    let rows = site.run("leases --watch 0s --json").await.json();
    assert_eq!(fields(&rows, "weight_bytes_per_second"), [&340_000.into(), &Value::Null]);
    let table = site.run("leases --watch 0s").await.done();
    let column: Vec<_> = table.lines().map(|line| line.split_whitespace().nth(4).unwrap()).collect();
    assert_eq!(column, ["WEIGHT", "340kB/s", "-"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_profile_of_aws_login_is_understood() {
    let (site, home) = (Site::new(1).await, std::env::temp_dir().join(kinesis_stream_testing::unique("home")));
    std::fs::create_dir_all(home.join(".aws")).unwrap();
    let profile = "[default]\nregion = us-east-1\nlogin_session = arn:aws:iam::123456789012:user/reader\n";
    std::fs::write(home.join(".aws/config"), profile).unwrap();
    // A plain endpoint would get test credentials. Nothing is sent: the session has no token.
    let endpoint = site.kinesis.endpoint().replace("http:", "https:");
    let mut command = Command::new(env!("CARGO_BIN_EXE_kinesis-stream"));
    command.args(["shards", "--stream", STREAM, "--endpoint", &endpoint]).env_clear().env("HOME", &home);
    let ended = command.env("AWS_EC2_METADATA_DISABLED", "true").env("AWS_ENDPOINT_URL", &endpoint).output().await;
    std::fs::remove_dir_all(home).unwrap();
    let said = String::from_utf8(ended.unwrap().stderr).unwrap();
    assert!(said.contains("login/cache") && !said.contains("credentials-login"), "{said}");
}

// E5
#[tokio::test(flavor = "multi_thread")]
async fn lag_counts_a_shard_that_no_instance_reads() {
    let site = Site::new(2).await;
    let broker = site.broker("worker-1").await;
    let stream = KinesisStream::reliable(STREAM).max_leases(1);
    let mut records = broker.subscribe(stream).await.unwrap();
    site.put(&["a", "b", "c", "d"]).await;
    next(&mut records, 1).await;
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    let behind = site.run("lag --max 1s").await.failed(4);
    assert!(behind.starts_with("error: shardId-00000000000"), "{behind}");
    broker.shutdown().await.unwrap();
}

// A3, E2
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_moves_a_consumer_that_runs_only_if_forced() {
    let site = Site::new(2).await;
    site.put(&["a", "b", "c", "d"]).await;
    let broker = site.broker("worker-1").await;
    let mut records = subscribe(&broker).await;
    next(&mut records, 4).await;

    let dry = site.run("reset --to horizon").await.done();
    assert!(dry.ends_with("To change these 2 checkpoints, repeat the command with --apply.\n"), "{dry}");
    let refused = site.run("reset --to horizon --apply").await.failed(3);
    assert!(refused.starts_with("error: worker-1 holds shardId-00000000000"), "{refused}");
    assert!(refused.contains("nothing was changed"), "{refused}");

    let changes = site.run("reset --to horizon --apply --force --json").await.json();
    assert_eq!(fields(&changes, "to"), ["since 0 ms", "since 0 ms"]);
    assert_eq!(next(&mut records, 4).await, ["a", "b", "c", "d"]);
    site.put(&["e"]).await;
    assert_eq!(next(&mut records, 1).await, ["e"]);
    broker.shutdown().await.unwrap();
}

/// Resets a consumer whose sink holds all records.
async fn reset_under_a_sink(site: &Site) {
    site.put(&["a", "b"]).await;
    let position = Arc::new(std::sync::Mutex::new(None));
    let read = async |expected: &[&str]| {
        let (broker, stored) = (site.broker("worker-1").await, Arc::clone(&position));
        let stream = KinesisStream::reliable(STREAM).stop_at_tip().yield_handled_errors();
        let stream = stream.resume_from(move |_, _| future::ok::<_, KinesisError>(stored.lock().unwrap().clone()));
        let write = |record: Delivery| {
            *position.lock().unwrap() = Some(record.sink_position());
            let payload = record.payload().clone();
            record.ack();
            payload
        };
        let written: Vec<_> = broker.subscribe(stream).await.unwrap().map_ok(write).try_collect().await.unwrap();
        broker.shutdown().await.unwrap();
        assert_eq!(written, expected);
    };
    read(&["a", "b"]).await;
    site.run("reset --to horizon --apply").await.done();
    // A take by anyone keeps the move.
    take_and_release(site).await;
    read(&["a", "b"]).await;
    read(&[]).await;
    assert_eq!(fields(&site.run("lag --json").await.json(), "lag_seconds"), [0.0]);
}

async fn take_and_release(site: &Site) {
    let store = site.leases();
    let row = store.leases("billing", STREAM).await.unwrap().remove(0);
    let take =
        Take::new(row.key.clone(), "visitor").with_seen(Some(row.seen())).with_stream_created(row.stream_created);
    store.take(&take).await.unwrap();
    store.release(&Held::new(row.key, "visitor", row.epoch + 1)).await.unwrap();
}

// Z1
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_outranks_the_position_of_a_sink() {
    reset_under_a_sink(&Site::new(1).await).await;
}

// H1, H6
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_reads_closed_shards_again_before_their_children() {
    let site = Site::new(1).await;
    site.put(&["a", "b"]).await;
    site.kinesis.split(STREAM, "shardId-000000000000").await;
    site.put(&["c", "d"]).await;
    let broker = site.broker("worker-1").await;
    let mut records = subscribe(&broker).await;
    next(&mut records, 4).await;
    site.run("reset --to horizon --apply --force").await.done();
    assert_eq!([next(&mut records, 2).await, next(&mut records, 2).await], [["a", "b"], ["c", "d"]]);
    broker.shutdown().await.unwrap();

    // To the second record of the parent: its children are read again as well.
    let stored = site.kinesis.records(STREAM, "shardId-000000000000").await;
    let reset = format!("reset --apply --to shardId-000000000000:{}", stored[1].sequence_number);
    site.run(&reset).await.done();
    assert_eq!(settle(&site, 3).await, ["b", "c", "d"]);
}

// R4
#[tokio::test(flavor = "multi_thread")]
async fn the_command_of_the_runbook_skips_one_record_and_moves_no_other_shard() {
    let site = Site::new(2).await;
    site.kinesis.put(STREAM, "a", "first").await;
    assert_eq!(settle(&site, 1).await, ["first"]);
    let (shard, number) = site.kinesis.put(STREAM, "a", "poison").await;
    site.kinesis.put(STREAM, "a", "behind").await;
    assert_ne!(site.kinesis.put(STREAM, "b", "elsewhere").await.0, shard);
    let (_, recipe) = include_str!("../../../docs/runbook.md").split_once("### Skip one record").unwrap();
    let command = recipe.lines().find_map(|line| line.strip_prefix("kinesis-stream ")).unwrap();
    site.run(&command.replace("SHARD:SEQUENCE_NUMBER", &format!("{shard}:{number}"))).await.done();
    assert_eq!(settle(&site, 2).await, ["behind", "elsewhere"]);
}

// R4
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_to_latest_or_to_a_time_passes_over_older_records() {
    let site = Site::new(1).await;
    site.put(&["a"]).await;
    assert_eq!(settle(&site, 1).await, ["a"]);
    site.put(&["b"]).await;
    // The service tells its time in whole seconds.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    site.run("reset --to latest --apply").await.done();
    site.put(&["c"]).await;
    assert_eq!(settle(&site, 1).await, ["c"]);
    site.run("reset --to \"1h ago\" --apply").await.done();
    assert_eq!(settle(&site, 3).await, ["a", "b", "c"]);
}

// R4
#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_the_kcl_gets_checkpoints_that_the_kcl_knows() {
    let site = Site { kcl: true, ..Site::new(1).await };
    for payload in ["a", "b", "c"] {
        // So that no two arrive in the same millisecond.
        tokio::time::sleep(Duration::from_millis(5)).await;
        site.put(&[payload]).await;
    }
    assert_eq!(settle(&site, 3).await, ["a", "b", "c"]);
    let stored = site.kinesis.records(STREAM, "shardId-000000000000").await;
    let printed = site.run("tail --from horizon --no-follow --json").await.json();
    site.run(&format!("reset --to {} --apply", printed[2]["arrived_at"].as_str().unwrap())).await.done();
    let row = site.dynamodb.item(TABLE, "leaseKey", "shardId-000000000000").await;
    assert_eq!(row["checkpoint"].as_s().unwrap(), &stored[1].sequence_number);
    assert!(!row.contains_key("leaseOwner"));
    assert_eq!(settle(&site, 1).await, ["c"]);
    site.run(&format!("reset --to shardId-000000000000:{} --apply", stored[0].sequence_number)).await.done();
    let row = site.dynamodb.item(TABLE, "leaseKey", "shardId-000000000000").await;
    assert_eq!(row["checkpoint"].as_s().unwrap(), "TRIM_HORIZON");
    assert_eq!(settle(&site, 3).await, ["a", "b", "c"]);
}

// S2
#[tokio::test(flavor = "multi_thread")]
async fn a_reset_refuses_the_table_of_a_kcl_application_that_reads_another_stream() {
    let site = Site { kcl: true, ..Site::new(1).await };
    site.put(&["a"]).await;
    settle(&site, 1).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    site.kinesis.create_stream("returns", 1).await;
    site.kinesis.put("returns", "b", "b").await;
    let refused = site.run_on("returns", "reset --to horizon").await.failed(3);
    assert!(refused.starts_with("error: the stream does not accept the checkpoints of the table"), "{refused}");
    site.run("reset --to horizon").await.done();
}

// S2
#[tokio::test(flavor = "multi_thread")]
async fn a_table_of_a_kcl_application_with_several_streams_can_be_read() {
    let site = Site::new(1).await;
    let identifier = "000000000000:orders:1700000000";
    let leases = DynamoDbLeaseStore::new(TABLE).unwrap().kcl_streams([identifier]).unwrap();
    let leases = leases.endpoint(site.dynamodb.endpoint()).test_credentials();
    let key = LeaseKey::new("billing", STREAM, "shardId-000000000000");
    leases.take(&Take::new(key, "worker-1")).await.unwrap();
    let row = site.dynamodb.item(TABLE, "leaseKey", &format!("{identifier}:shardId-000000000000")).await;
    assert_eq!(row["leaseOwner"].as_s().unwrap(), "worker-1");
    let shown = site.run(&format!("leases --watch 0s --json --kcl-stream {identifier}")).await.json();
    assert_eq!(fields(&shown, "owner"), ["worker-1"]);
    site.run("leases --kcl --kcl-stream a:b:1").await.failed(2);
}

// E2
#[tokio::test(flavor = "multi_thread")]
async fn release_frees_the_leases_of_a_dead_instance() {
    let site = Site::new(2).await;
    let leases = site.run("release --owner nobody").await.failed(3);
    assert!(leases.contains("nobody holds such a lease"), "{leases}");
    let key = |shard: &str| format!("billing/{STREAM}/{shard}");
    let leases = DynamoDbLeaseStore::new(TABLE).unwrap().endpoint(site.dynamodb.endpoint()).test_credentials();
    for (shard, owner) in [("shardId-000000000000", "dead"), ("shardId-000000000001", "other")] {
        let take = Take::new(LeaseKey::new("billing", STREAM, shard), owner).with_ttl(Some(Duration::from_secs(2)));
        leases.take(&take).await.unwrap();
    }
    let before = site.dynamodb.item(TABLE, "leaseKey", &key("shardId-000000000000")).await;
    let freed = site.run("release --owner dead --apply --json").await.json();
    assert_eq!(fields(&freed, "shard"), ["shardId-000000000000"]);
    let row = site.dynamodb.item(TABLE, "leaseKey", &key("shardId-000000000000")).await;
    assert!(!row.contains_key("leaseOwner") && row["checkpoint"] == before["checkpoint"], "{row:?}");
    let row = site.dynamodb.item(TABLE, "leaseKey", &key("shardId-000000000001")).await;
    assert_eq!(row["leaseOwner"].as_s().unwrap(), "other");
    assert!(site.run("release 1").await.done().contains("To free this lease,"));
    assert!(site.run("release 1 --apply").await.done().contains("1 lease is free."));
}

// A17
#[tokio::test(flavor = "multi_thread")]
async fn release_and_reset_say_that_they_discard_remembered_acks() {
    let site = Site::new(2).await;
    let leases = DynamoDbLeaseStore::new(TABLE).unwrap().endpoint(site.dynamodb.endpoint()).test_credentials();
    leases.take(&Take::new(LeaseKey::new("billing", STREAM, "shardId-000000000000"), "dead")).await.unwrap();
    for command in ["release 0", "reset --to horizon", "release 0 --apply --force"] {
        assert!(site.run(command).await.done().contains("discards the remembered acks"), "{command}");
    }
}

// X3
#[tokio::test(flavor = "multi_thread")]
async fn errors_say_what_to_do() {
    let site = Site::new(1).await;
    let missing = run(words("lag --endpoint http://127.0.0.1:9")).await.failed(2);
    assert_eq!(missing, "error: --stream NAME is missing; the variable KINESIS_STREAM_NAME can set it, too\n");
    let table = site.run("leases").await.done();
    assert!(table.contains("unread"), "{table}");
    let endpoint = [&site.kinesis.endpoint(), &site.dynamodb.endpoint()].map(ToString::to_string);
    let [kinesis, dynamodb] = endpoint;
    let access = format!("--endpoint {kinesis} --dynamodb-endpoint {dynamodb}");
    let missing = run(words(&format!("leases --stream {STREAM} --table nope {access}"))).await.failed(1);
    assert!(missing.contains("table \"nope\""), "{missing}");
    let missing = run(words(&format!("shards --stream nope --endpoint {kinesis}"))).await.failed(1);
    assert!(missing.starts_with("error: cannot list the shards of nope: ") && missing.contains("nope"), "{missing}");
    let unknown = site.run("reset --to soon").await.failed(2);
    assert!(unknown.contains("invalid position: expected horizon, latest, a time"), "{unknown}");
    let screen = site.run("top").await.failed(1);
    assert!(screen.contains("`top` needs a terminal"), "{screen}");
}

// S2
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_can_be_given_by_its_arn() {
    let site = Site::new(1).await;
    site.put(&["a"]).await;
    let described = site.kinesis.client().describe_stream_summary().stream_name(STREAM).send().await.unwrap();
    let arn = described.stream_description_summary.unwrap().stream_arn;
    let command = async |command: &str, arn: &str| {
        let (kinesis, dynamodb) = (site.kinesis.endpoint(), site.dynamodb.endpoint());
        let access = format!("--stream {arn} --table {TABLE} --endpoint {kinesis} --dynamodb-endpoint {dynamodb}");
        run(format!("{command} {access}").split_whitespace().map(str::to_owned)).await
    };
    let refused = command("reset --to horizon --apply", &arn).await.failed(3);
    assert!(refused.contains("the table has no lease of this consumer and stream"), "{refused}");
    command("reset --to horizon --apply --force", &arn).await.done();
    let leases = command("leases --json --watch 0s", &arn).await.json();
    assert_eq!(fields(&leases, "state"), ["free"]);
    // The service tells its time in whole seconds, so the lag can be 0.
    assert!(leases[0]["lag_seconds"].is_number(), "{leases:?}");
    let region = command("shards", &arn.replace("us-east-1", "eu-west-1")).await.failed(2);
    assert!(region.ends_with("is not in us-east-1: use --region eu-west-1\n"), "{region}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_demo_needs_nothing() {
    let words = ["demo", "leases", "--json"].map(str::to_owned);
    let leases = run(words).await;
    assert_eq!(leases.err, "starting a stream with 3 consumers\n");
    let leases = Ended { err: String::new(), ..leases }.json();
    assert!(leases.len() >= 6, "{leases:?}");
    assert!(fields(&leases, "state").into_iter().all(|state| state == "live"), "{leases:?}");
}
