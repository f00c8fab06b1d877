//! `redrive`.

use std::{
    collections::BTreeMap,
    fs,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use aws_smithy_types::base64;
use kinesis_stream::DeadLetter;
use kinesis_stream_testing::{AwsError, unique};
use serde_json::json;
#[cfg(unix)]
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{served::Served, *};

const SHARD: &str = "shardId-000000000000";

/// The dead letter of a record of `orders`. Its payload is its number.
pub(crate) fn letter(number: u32, key: &str, reason: &str) -> String {
    let letter = json!({
        "format": "kinesis-dead-letter/1", "stream": STREAM, "shard": SHARD, "sequence_number": number.to_string(),
        "partition_key": key, "consumer": "billing", "attempts": 1, "rejected": true, "reason": reason,
        "payload": number.to_string(),
    });
    letter.to_string()
}

pub(crate) async fn payloads(kinesis: &kinesis_stream_testing::Harness, stream: &str) -> String {
    let records = kinesis.records(stream, SHARD).await;
    records.into_iter().map(|record| String::from_utf8(record.data).unwrap()).collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_counts_by_reason_and_no_later_run_repeats_a_record() {
    let served = Served::start("orders:1 dead:2 scratch:1").await;
    // The record 3 has two letters.
    let letters = [(1, "timed out"), (2, "no such customer"), (3, "timed out"), (3, "timed out"), (4, "timed out")];
    served.kinesis.put_all("dead", letters.map(|(number, reason)| ("k", letter(number, "k", reason)))).await;
    let table = "\
LETTERS  DONE BEFORE  PUBLISHED  PENDING  STREAM  REASON
      4            1          0        3  orders  timed out
      1            0          0        1  orders  no such customer
Nothing was published. To publish 4 records, repeat the command with --apply.
";
    assert_eq!(served.run("redrive dead").await.done(), table);
    assert!(!served.home.join(".local").exists());
    let runs = [
        ("--source other", ""),
        ("--given-up-by other", ""),
        ("--key other", ""),
        ("--to scratch --reason customer", ""),
        ("--reason timed -n 1", "1"),
        ("--reason timed --source orders --given-up-by billing --key k", "1 3 4"),
        ("--reason timed", "1 3 4"),
        ("", "1 3 4 2"),
        ("", "1 3 4 2"),
    ];
    for (options, expected) in runs {
        let Ended { code, err, .. } = served.run(&format!("redrive dead --apply --first-run {options}")).await;
        let notes = usize::from(options.contains("--given-up-by other"));
        assert_eq!((code, err.lines().count()), (0, notes), "{options}: {err}");
        assert_eq!(payloads(&served.kinesis, STREAM).await, expected, "{options}");
    }
    assert_eq!(payloads(&served.kinesis, "scratch").await, "2");
    let elsewhere = finish(served.command("redrive dead --json").current_dir("/"), b"").await.json();
    assert_eq!(fields(&elsewhere, "done_before"), [4, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_reads_the_dead_letters_of_every_release() {
    let served = Served::start("stream:1 a:1 b:1 c:1").await;
    let files = ["170130a/letters-envelope", "17a39a2/letters-envelope", "17a39a2/letters-json"];
    let mut expected = Vec::new();
    for (dead, file) in ["a", "b", "c"].into_iter().zip(files) {
        let file = format!("{}/../tests/data/releases/{file}.json", env!("CARGO_MANIFEST_DIR"));
        for (key, data) in serde_json::from_slice::<BTreeMap<String, String>>(&fs::read(file).unwrap()).unwrap() {
            let data = base64::decode(data).unwrap();
            expected.push(DeadLetter::parse(&key, data.clone()).unwrap().original());
            served.kinesis.put(dead, &key, data).await;
        }
        assert_eq!(
            fields(&served.run(&format!("redrive {dead} --apply --first-run --json")).await.json(), "published"),
            [5]
        );
    }
    let broker = KinesisBroker::new().endpoint(served.kinesis.endpoint()).test_credentials().connect().await.unwrap();
    let stream = KinesisStream::reliable("stream").start_at(KinesisPosition::horizon()).stop_at_tip();
    let records = broker.subscribe(stream).await.unwrap().map_ok(acked);
    let mut records: Vec<_> = records.try_collect().await.unwrap();
    for records in [&mut records, &mut expected] {
        records.sort_by_key(|record| record.partition_key().to_owned());
    }
    assert_eq!(records, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_of_a_release_says_which_letters_without_a_payload_are_published() {
    let release = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/releases/9549157");
    let site = Site::new(1).await;
    site.kinesis.create_stream("dead", 1).await;
    let letters = fs::read(format!("{release}/letters-reference.json")).unwrap();
    for (key, letter) in serde_json::from_slice::<BTreeMap<String, String>>(&letters).unwrap() {
        site.kinesis.put("dead", &key, letter).await;
    }
    // The ids in a journal depend on when the stream of the letters was created.
    site.kinesis.faults().on(Op::DescribeStreamSummary).edit(|answer| {
        answer["StreamDescriptionSummary"]["StreamCreationTimestamp"] = 1_767_225_600.into();
    });
    let endpoint = site.kinesis.endpoint();
    let command = format!("redrive dead --json --endpoint {endpoint} --state \"{release}/redrive-dead.log\"");

    let published = run(words(&format!("{command} --key plain"))).await.json();
    assert_eq!(fields(&published, "done_before"), [1]);
    let all = run(words(&command)).await;
    assert!(all.err.contains("too large for 2 dead letters"), "{all:?}");
    let counts = Ended { err: String::new(), ..all }.json();
    assert_eq!(fields(&counts, "stream"), ["large"]);
    assert_eq!(fields(&counts, "letters"), [3]);
    assert_eq!(fields(&counts, "pending"), [2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_journal_of_a_release_says_which_letters_are_dismissed() {
    const KEYS: [&str; 4] = ["published", "refused", "sending", "untouched"];
    let releases = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/releases");
    let site = Site::new(1).await;
    site.kinesis.create_stream("dead", 1).await;
    let letters = fs::read(format!("{releases}/61715a1/letters-json.json")).unwrap();
    for (key, letter) in serde_json::from_slice::<BTreeMap<String, String>>(&letters).unwrap() {
        site.kinesis.put("dead", &key, base64::decode(letter).unwrap()).await;
    }
    // The id of a dismissal also depends on the sequence number of its letter.
    site.kinesis.faults().on(Op::DescribeStreamSummary).edit(|answer| {
        answer["StreamDescriptionSummary"]["StreamCreationTimestamp"] = 1_767_225_600.into();
    });
    site.kinesis.faults().on(Op::GetRecords).edit(|answer| {
        for record in answer["Records"].as_array_mut().unwrap() {
            let number = 1 + KEYS.iter().position(|key| record["PartitionKey"] == *key).unwrap();
            record["SequenceNumber"] = format!("495903382714902566085596925383615710959215759891365{number:05}").into();
        }
    });
    let endpoint = site.kinesis.endpoint();
    let command = format!("redrive dead --json --endpoint {endpoint} --state \"{releases}/475f6a83/redrive-dead.log\"");

    for (key, expected) in KEYS.into_iter().zip([[1, 0, 0], [0, 1, 0], [0, 0, 1], [0, 0, 1]]) {
        let counts = run(words(&format!("{command} --key {key}"))).await.json();
        assert_eq!(["done_before", "dismissed", "pending"].map(|name| counts[0][name].clone()), expected, "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_names_what_it_cannot_read_and_guards_its_file() {
    let served = Served::start("orders:1 dead:1").await;
    let records = [r#"{"format":"kinesis-dead-letter/99"}"#.to_owned(), "other".to_owned(), letter(1, "k", "late")];
    served.kinesis.put_all("dead", records.map(|data| ("k", data))).await;
    served.write("notes", "my notes\n");
    assert!(served.run("redrive dead --apply --first-run --state notes").await.failed(1).contains("another program"));
    assert_eq!(fs::read(served.home.join("notes")).unwrap(), b"my notes\n");
    let held = fs::File::create(served.home.join("held")).unwrap();
    held.lock().unwrap();
    assert!(served.run("redrive dead --apply --first-run --state held").await.failed(3).contains("another redrive"));
    assert_eq!(payloads(&served.kinesis, STREAM).await, "");
    for _ in 0..2 {
        let said = served.run("redrive dead --apply --first-run").await.failed(5);
        assert!(said.contains("given: kinesis-dead-letter/99") && said.contains("1 record other than"), "{said}");
        assert_eq!(payloads(&served.kinesis, STREAM).await, "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_fails_or_is_killed_goes_on_in_order() {
    let (site, state) = (Site::new(1).await, std::env::temp_dir().join(unique("redrive")));
    site.kinesis.create_stream("dead", 1).await;
    site.kinesis.put_all("dead", (1..=4).map(|number| ("k", letter(number, "k", "late")))).await;
    let (faults, endpoint) = (site.kinesis.faults(), site.kinesis.endpoint());
    let command = format!("redrive dead --apply --first-run --endpoint {endpoint} --state \"{}\"", state.display());
    // A role that may only call PutRecord gets the first record through.
    faults.on(Op::PutRecords).fail(AwsError::ACCESS_DENIED);
    faults.on(Op::PutRecord).nth(2).fail(AwsError::ACCESS_DENIED);
    assert!(run(words(&command)).await.failed(1).contains("stopped at the dead letter"));
    assert_eq!(payloads(&site.kinesis, STREAM).await, "1");

    faults.lift_all();
    faults.clear();
    faults.on(Op::PutRecords).nth(2).hang();
    let mut killed = tool().args(words(&command)).spawn().unwrap();
    timeout(PATIENCE, faults.called(Op::PutRecords, 2)).await.unwrap();
    killed.kill().await.unwrap();
    let last = run(words(&command)).await;
    fs::remove_file(state).unwrap();
    assert!(last.code == 0 && last.err.contains("no answer for 1 record"), "{last:?}");
    assert_eq!(payloads(&site.kinesis, STREAM).await, "1 2 3 4");
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn a_redrive_that_is_told_to_stop_waits_for_its_records_and_repeats_none() {
    for signal in ["-INT", "-TERM", "-HUP"] {
        let (site, state) = (Site::new(1).await, std::env::temp_dir().join(unique("redrive")));
        site.kinesis.create_stream("dead", 1).await;
        site.kinesis.put_all("dead", (1..=3).map(|number| ("k", letter(number, "k", "late")))).await;
        let (faults, endpoint) = (site.kinesis.faults(), site.kinesis.endpoint());
        let command = format!("redrive dead --apply --first-run --endpoint {endpoint} --state \"{}\"", state.display());
        faults.clear();
        let held = faults.on(Op::PutRecords).nth(2).hold();
        let mut stopped = tool().args(words(&command)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        timeout(PATIENCE, faults.called(Op::PutRecords, 2)).await.unwrap();
        assert!(
            Command::new("kill").args([signal, &stopped.id().unwrap().to_string()]).status().await.unwrap().success()
        );
        let mut said = BufReader::new(stopped.stderr.take().unwrap()).lines();
        let first = timeout(PATIENCE, said.next_line()).await.unwrap().unwrap();
        assert!(first.is_some_and(|line| line.starts_with("waiting for the records in flight")), "{signal}");
        held.lift();
        assert_eq!(timeout(PATIENCE, stopped.wait()).await.unwrap().unwrap().code(), Some(1));
        run(words(&command)).await.done();
        fs::remove_file(state).unwrap();
        assert_eq!(payloads(&site.kinesis, STREAM).await, "1 2 3", "{signal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_refuses_a_start_that_leaves_out_other_shards() {
    let served = Served::start("orders:1 dead:2").await;
    let (shard, number) = served.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    assert!(served.run(&format!("redrive dead --from {shard}:{number}")).await.failed(2).contains("the other shards"));
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_fetches_the_record_of_a_letter_without_a_payload_or_says_that_it_has_expired() {
    let served = Served::start("orders:1 dead:1 again:1").await;
    let broker = KinesisBroker::new().endpoint(served.kinesis.endpoint()).test_credentials().connect().await.unwrap();
    let large = Outgoing::new("large", vec![b'x'; 1_048_500]).header("trace", "t1");
    broker.publisher().publish(STREAM, large.clone()).await.unwrap();
    let small = ["one", "two", "three"].map(|text| Outgoing::new("small", text));
    let aggregated = broker.publisher().publish_all(PublishTo::new(STREAM).aggregate(), small.clone()).await;
    let second = aggregated[1].as_ref().unwrap();
    assert!(second.sub_sequence_number().is_some());
    let stream = KinesisStream::reliable(STREAM).start_at(KinesisPosition::horizon()).dead_letter("dead");
    let stream = stream.max_attempts(u32::MAX);
    let refuse_large = async |order: &Delivery| match order.partition_key() {
        Some("large") => Err(HandlerError::reject("no JSON")),
        _ => Ok(()),
    };
    broker.subscribe(stream.stop_at_tip()).await.unwrap().handle(1, refuse_large).await.unwrap();
    let reference = |number: &str, sub_sequence_number: Option<u64>| {
        let letter = json!({
            "format": "kinesis-dead-letter-reference/1", "stream": STREAM, "shard": SHARD, "sequence_number": number,
            "sub_sequence_number": sub_sequence_number, "partition_key": "small", "consumer": "billing",
            "attempts": 1, "rejected": true, "reason": "no JSON",
        });
        ("small", letter.to_string())
    };
    let letters = [reference(second.sequence_number().as_str(), second.sub_sequence_number()), reference("7", None)];
    served.kinesis.put_all("dead", letters).await;

    let counted = served.run("redrive dead").await;
    assert!(counted.code == 0 && counted.err.contains("too large for 3 dead letters"), "{}", counted.err);
    for _ in 0..2 {
        let said = served.run("redrive dead --apply --first-run --to again").await.failed(5);
        assert!(said.contains(&format!("{SHARD}:7 has expired from orders")), "{said}");
        assert!(!said.contains("WARN"), "{said}");
    }
    let again = KinesisStream::reliable("again").start_at(KinesisPosition::horizon()).stop_at_tip();
    let records = broker.subscribe(again).await.unwrap().map_ok(acked);
    let mut records: Vec<_> = records.try_collect().await.unwrap();
    records.sort_by_key(|record| record.partition_key().to_owned());
    assert_eq!(records, [large, small[1].clone()]);
}

fn acked(delivery: kinesis_stream::Delivery) -> Outgoing {
    let (record, acker) = delivery.into_parts();
    acker.ack();
    record.into()
}

/// The shard of [`with_references`]. No other stream there has one of this name, so a fault can select it.
const SOURCE: &str = "shardId-000000000001";

/// Has these records in `orders`, a letter without a payload for each in `dead`, and an empty stream `again`.
async fn with_references(payloads: &[&str]) -> Site {
    let site = Site::new(2).await;
    site.kinesis.create_stream("dead", 1).await;
    site.kinesis.create_stream("again", 1).await;
    for payload in payloads {
        let number = site.kinesis.put_to_shard(STREAM, SOURCE, "k", *payload).await;
        site.kinesis.put("dead", "k", reference(&number).to_string()).await;
    }
    site
}

fn reference(number: &str) -> Value {
    json!({
        "format": "kinesis-dead-letter-reference/1", "stream": STREAM, "shard": SOURCE, "sequence_number": number,
        "partition_key": "k", "consumer": "billing", "attempts": 1, "rejected": true, "reason": "no JSON",
    })
}

async fn redrive_references(site: &Site) -> Ended {
    let state = std::env::temp_dir().join(unique("redrive"));
    let ended =
        site.run_on("dead", &format!("redrive --apply --first-run --to again --state \"{}\"", state.display())).await;
    fs::remove_file(state).unwrap();
    ended
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_reads_each_record_once_although_each_read_throttles_the_shard_as_10_mib_do() {
    let site = with_references(&["1", "2", "3"]).await;
    let (faults, reads) = (site.kinesis.faults().clone(), Arc::new(AtomicUsize::new(0)));
    let counter = Arc::clone(&reads);
    site.kinesis.faults().on(Op::GetRecords).shard(SOURCE).edit(move |answer| {
        if answer["Records"].as_array().is_some_and(|records| !records.is_empty()) {
            counter.fetch_add(1, Relaxed);
            let throttle = faults.on(Op::GetRecords).shard(SOURCE).fail(AwsError::THROTTLED);
            tokio::spawn(tokio::time::sleep(Duration::from_secs(5)).map(move |()| throttle.lift()));
        }
    });
    let ended = redrive_references(&site).await;
    assert_eq!(payloads(&site.kinesis, "again").await, "1 2 3", "{ended:?}");
    assert_eq!(reads.load(Relaxed), 3);
    ended.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_finds_its_first_letter_on_a_throttled_shard() {
    let site = with_references(&[]).await;
    let (shard, number) = site.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    site.kinesis.faults().on(Op::GetRecords).first(3).fail(AwsError::THROTTLED);
    let command = format!("redrive --json --state {} --from {shard}:{number}", unique("missing"));
    assert_eq!(fields(&site.run_on("dead", &command).await.json(), "pending"), [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_says_why_a_record_is_gone_and_goes_on() {
    let table = [
        ("stream", "deleted", "is in the stream deleted, which does not exist"),
        ("arrived_at", "2020-01-01T00:00:00Z", "is older than the stream orders"),
        ("shard", "shardId-000000000007", "has expired from orders"),
    ];
    for (field, value, cause) in table {
        let site = with_references(&[]).await;
        let mut gone = reference(&site.kinesis.put_to_shard(STREAM, SOURCE, "k", "other").await);
        gone[field] = value.into();
        site.kinesis.put_all("dead", [("k", gone.to_string()), ("k", letter(1, "k", "late"))]).await;
        let said = redrive_references(&site).await.failed(5);
        assert!(said.contains(cause) && !said.contains("WARN"), "{said}");
        assert_eq!(payloads(&site.kinesis, "again").await, "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_takes_no_later_record_for_one_that_has_expired() {
    for later in [0, 3] {
        let site = with_references(&["expired"]).await;
        for _ in 0..later {
            site.kinesis.put_to_shard(STREAM, SOURCE, "k", "later").await;
        }
        site.kinesis.faults().on(Op::GetRecords).shard(SOURCE).nth(1).edit(|answer| answer["Records"] = json!([]));
        let said = redrive_references(&site).await.failed(5);
        assert!(said.contains("has expired from orders") && !said.contains("WARN"), "{said}");
        assert_eq!(payloads(&site.kinesis, "again").await, "");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_stops_at_a_record_that_it_cannot_read() {
    for error in [AwsError::ACCESS_DENIED, AwsError::INTERNAL_FAILURE] {
        let site = with_references(&["1"]).await;
        let code = error.code();
        site.kinesis.faults().on(Op::GetRecords).shard(SOURCE).fail(error);
        let said = redrive_references(&site).await.failed(1);
        assert!(said.lines().any(|line| line.contains("cannot fetch the record") && line.contains(code)), "{said}");
    }
}
