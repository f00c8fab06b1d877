//! What other programs write: the AWS CLI, Lambda, Firehose, and the serializer of the Glue Schema Registry.

use aws_smithy_types::base64;
use md5::{Digest, Md5};
use serde_json::json;

use super::{
    records::{gzip, stored},
    *,
};

const TAIL: &str = "tail --from horizon --no-follow";

/// The user records `a`, `b` and `c`, with the key `k` and the hash key `undefined`.
pub(crate) fn old_aggregate() -> Vec<u8> {
    let mut message = b"\x0a\x01k\x12\x09undefined".to_vec();
    for data in *b"abc" {
        message.extend([0x1a, 7, 0x08, 0, 0x10, 0, 0x1a, 1, data]);
    }
    [&b"\xf3\x89\x9a\xc2"[..], &message, &Md5::digest(&message)].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn format_aws_publishes_the_records_of_the_aws_cli_and_of_lambda_with_their_keys() {
    let data = ["YQ==", "Yg==", "Yw\n=="];
    let records = data.map(|data| json!({ "Data": data, "PartitionKey": "k", "SequenceNumber": "1" }));
    let lambda = data.map(|data| json!({ "kinesis": { "data": data, "partitionKey": "k" }, "eventID": "1" }));
    let firehose = data.map(|data| json!({ "data": data, "kinesisRecordMetadata": { "partitionKey": "k" } }));
    let arrays = [&[], &records[..2], &records[2..]].map(|page| format!("{:#}", json!(page))).join("\n");
    let inputs = [
        format!("{:#}", json!({ "Records": records, "MillisBehindLatest": 0 })),
        [&records[..2], &[], &records[2..]].map(|page| format!("{:#}", json!({ "Records": page }))).join("\n"),
        [&[], &records[..]].map(|page| format!("{:#}", json!({ "Records": page }))).join("\n"),
        json!(records).to_string(),
        records.map(|record| record.to_string()).join("\n"),
        json!({ "Records": lambda }).to_string(),
        json!({ "records": firehose }).to_string(),
        json!({ "Records": [{ "Data": base64::encode(old_aggregate()), "PartitionKey": "outer" }] }).to_string(),
    ];
    let site = Site::new(1).await;
    for input in &inputs {
        site.feed(STREAM, "put --format aws", input.as_bytes()).await.done();
    }
    site.feed(STREAM, "put --format aws", arrays.as_bytes()).await.done();
    assert_eq!(stored(&site).await, ["k a", "k b", "k c"].repeat(inputs.len() + 1));
    for input in &inputs {
        let said = site.feed(STREAM, "put", input.as_bytes()).await.failed(0);
        assert_eq!(said.matches("--format aws").count(), 1, "{input}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_format_aws_the_json_is_published_as_it_is_and_similar_json_gets_no_note() {
    let site = Site::new(1).await;
    let page = r#"{"Records":[{"Data":"YQ==","PartitionKey":"k"}]}"#;
    assert!(site.feed(STREAM, "put --key k", page.as_bytes()).await.failed(0).contains("--format aws"));
    assert_eq!(stored(&site).await, [format!("k {page}")]);
    site.feed(STREAM, "put --format json", page.as_bytes()).await.done();
    for similar in [r#"{"Records":[{"s3":1}]}"#, r#"{"data":"YQ=="}"#, r#"{"Data":"a b","PartitionKey":"k"}"#] {
        site.feed(STREAM, "put", similar.as_bytes()).await.done();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_input_of_put_records_with_plain_text_gets_the_note_and_is_published_as_it_is() {
    let plain = json!({ "Data": "hello, world", "PartitionKey": "k" });
    let with_hash_key = json!({ "Data": r#"{"id":1}"#, "ExplicitHashKey": "0", "PartitionKey": "k" });
    let like_base64 = json!({ "Data": "test", "PartitionKey": "k" });
    let request = json!({ "Records": [plain, with_hash_key], "StreamName": STREAM });
    let mixed = json!({ "Records": [like_base64, plain] });
    // The input, and the payloads.
    let table = [
        (request.to_string(), vec![&request]),
        (format!("{request:#}"), vec![&request]),
        (json!([plain, with_hash_key]).to_string(), vec![&plain, &with_hash_key]),
        (format!("{:#}", json!([with_hash_key, plain])), vec![&with_hash_key, &plain]),
        (mixed.to_string(), vec![&mixed]),
    ];
    let (site, mut expected) = (Site::new(1).await, Vec::new());
    for (input, payloads) in table {
        let note = site.feed(STREAM, "put --key k", input.as_bytes()).await.failed(0);
        assert_eq!(note.matches("--format aws").count(), 1, "{input}: {note}");
        assert!(note.ends_with("once you have encoded each Data in Base64\n"), "{input}: {note}");
        expected.extend(payloads.iter().map(|payload| format!("k {payload}")));
    }
    assert_eq!(stored(&site).await, expected);
    site.feed(STREAM, "put --format json", request.to_string().as_bytes()).await.done();
    let encoded = site.feed(STREAM, "put", json!([like_base64]).to_string().as_bytes()).await.failed(0);
    assert!(encoded.ends_with("with their keys\n"), "{encoded}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_text_in_json_that_only_resembles_the_input_of_put_records_gets_no_note() {
    let site = Site::new(1).await;
    let inputs = [
        r#"{"Records":[{"Data":"a b"}]}"#,
        r#"{"Records":[{"Data":{"a":1},"PartitionKey":"k"}]}"#,
        r#"{"Records":[["a b","k",null]]}"#,
        r#"{"records":[{"data":"a b","partitionKey":"k"}]}"#,
        r#"[{"Data":"a b","PartitionKey":"k","RowKey":"1"}]"#,
        "{\n\"Data\": \"a b\",\n\"PartitionKey\": \"k\"\n}",
    ];
    for input in inputs {
        site.feed(STREAM, "put", input.as_bytes()).await.done();
    }
}

#[tokio::test]
async fn the_help_of_format_aws_names_the_base64_of_version_2() {
    let help = run(words("put --help")).await.done().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(help.contains("Base64, as version 2 of the AWS CLI"), "{help}");
}

#[tokio::test(flavor = "multi_thread")]
async fn format_aws_keeps_headers_and_hash_keys_and_names_each_bad_record() {
    let site = Site::new(2).await;
    let data = base64::encode(b"RSK2\0\0\0\x0a\0\0\0\x01h\0\0\0\x01va");
    let record = |hash: &str| json!({ "Data": data, "PartitionKey": "k", "ExplicitHashKey": hash });
    let input =
        json!({ "Records": [record("0"), { "Data": "a b" }, {}, record("x"), 7, record(&u128::MAX.to_string())] });
    let said = site.feed(STREAM, "put --format aws", input.to_string().as_bytes()).await.failed(5);
    for cause in ["2: Data is not Base64", "3: it has no Data", "4: ExplicitHashKey", "5: not a record"] {
        assert!(said.contains(&format!("standard input, record {cause}")), "{said}");
    }
    let records = site.run(&format!("{TAIL} --json")).await.json();
    assert_eq!(fields(&records, "payload"), ["a", "a"]);
    assert_eq!(records[0]["headers"], json!({ "h": "v" }));
    assert_ne!(records[0]["shard"], records[1]["shard"]);
    assert!(site.run("put --format aws --key k").await.failed(2).contains("has its own keys"));
    let said = site.feed(STREAM, "put --format aws", b"{\n\"Records\": [],\n}").await.failed(5);
    assert!(said.contains("at line 3") && !said.contains("--format"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_reads_a_backup_of_firehose_that_is_gzipped_twice() {
    let site = Site::new(1).await;
    let messages = [1, 2, 3, 4, 5, 6].map(|number| json!({ "n": number }).to_string());
    let backup = gzip(&messages.each_ref().map(|message| gzip(message.as_bytes())).concat());
    site.feed(STREAM, "put --key k", &backup).await.done();
    assert_eq!(stored(&site).await, messages.map(|message| format!("k {message}")));
    assert!(site.feed(STREAM, "put", &gzip(&gzip(&backup))).await.failed(5).contains("gzip too many times"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_aggregate_whose_hash_key_is_no_number_can_be_copied() {
    let site = Site::new(1).await;
    site.kinesis.put(STREAM, "k", old_aggregate()).await;
    let printed = site.run(&format!("{TAIL} --json")).await.done();
    site.feed(STREAM, "put", printed.as_bytes()).await.done();
    assert_eq!(stored(&site).await, ["k a", "k b", "k c"].repeat(2));
    let typed = br#"{"payload":"a","explicit_hash_key":"0x10"}"#;
    assert!(site.feed(STREAM, "put --format records", typed).await.failed(5).contains("not a 128-bit number"));
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_shows_and_searches_the_body_of_a_glue_record_but_raw_prints_it_as_it_is_stored() {
    let site = Site::new(1).await;
    let samples: Value = serde_json::from_str(include_str!("../../../tests/data/glue-records.json")).unwrap();
    let samples = samples["records"].as_array().unwrap();
    let mut payloads: Vec<_> = samples.iter().map(|it| base64::decode(it["data"].as_str().unwrap()).unwrap()).collect();
    payloads.push(payloads[2][..30].to_vec());
    payloads.push(b"\x03\0this only begins like a header".to_vec());
    for payload in &payloads {
        site.kinesis.put(STREAM, "k", payload.clone()).await;
    }
    let records = site.run(&format!("{TAIL} --json")).await.json();
    for (record, sample) in records.iter().zip(samples) {
        let text = record["decoded"].as_str().map(|text| base64::encode(text).into());
        assert_eq!(text.as_ref().unwrap_or(&record["decoded_base64"]), &sample["body"]);
        assert_eq!(record["schema_version_id"], sample["schema_version_id"]);
        assert_eq!(record["payload_base64"], sample["data"]);
    }
    assert!(records[20]["decode_error"].as_str().unwrap().contains("truncated or corrupt"));
    assert_eq!(records[21].get("schema_version_id"), None);

    let found = site.run(&format!("{TAIL} --contains Cantwell")).await.done();
    assert_eq!(found.lines().count(), 1);
    assert!(found.contains(r#"schema_version_id=cf2ca50b-6907-452d-b8aa-1ae87c8d5acb  {"id":"ak18247830""#), "{found}");
    assert_eq!(site.run(&format!("{TAIL} --contains Cantwell --no-decode")).await.done(), "");

    let command = format!("{TAIL} --raw --stream {STREAM} --endpoint {}", site.kinesis.endpoint());
    let raw = tool().args(words(&command)).output().await.unwrap();
    assert_eq!(raw.stdout, [payloads.join(&b'\n'), vec![b'\n']].concat());
    assert_eq!(raw.stderr, b"");
}
