//! `streams` and `create`.

use kinesis_stream_testing::AwsError;
use serde_json::json;

use super::{served::Served, *};

#[tokio::test(flavor = "multi_thread")]
async fn streams_lists_what_create_made_and_who_reads_it() {
    let served = Served::start("quakes:2 --table leases").await;
    let created = served.run("create orders --shards 3 --retention 7d").await.done();
    assert_eq!(created, "created the stream orders: provisioned, 3 shards, keeps records for 7d, encrypted\n");
    served.feed("put -s orders", b"a\n").await.done();
    assert_eq!(fields(&served.run("create clicks --json").await.json(), "mode"), ["on-demand"]);
    for consumer in ["billing", "audit"] {
        served.lease(consumer, "orders", "worker").await;
    }
    let table = "\
STREAM  STATUS  MODE         SHARDS  RETENTION  CONSUMERS
clicks  active  on-demand         4        24h  -
orders  active  provisioned       3         7d  audit, billing
quakes  active  provisioned       2        24h  -
";
    assert_eq!(served.run("streams").await.done(), table);
    let expected = json!({
        "stream": "orders", "arn": "arn:aws:kinesis:us-east-1:000000000000:stream/orders", "status": "active",
        "mode": "provisioned", "shards": 3, "retention_hours": 168, "encrypted": true,
        "consumers": ["audit", "billing"],
    });
    assert_eq!(served.run("streams orders --json").await.json(), [expected]);
    let without_table = finish(served.command("streams").env_remove("KINESIS_STREAM_TABLE"), b"").await.done();
    assert!(without_table.starts_with("STREAM  STATUS  MODE         SHARDS  RETENTION\n"), "{without_table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn create_changes_no_stream_that_exists_and_refuses_what_the_service_would() {
    let served = Served::start("quakes:2").await;
    assert!(served.run("create quakes:5").await.failed(3).contains("--if-missing"));
    let kept = served.run("create quakes:5 --retention 2d --if-missing").await.done();
    assert_eq!(kept, "the stream quakes exists: provisioned, 2 shards, keeps records for 24h, not encrypted\n");
    for options in ["\"a b\"", "a:0", "a --shards 0", "a:2 --on-demand", "a --retention 1h"] {
        served.run(&format!("create {options}")).await.failed(2);
    }
    assert_eq!(fields(&served.run("streams --json").await.json(), "stream"), ["quakes"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn create_encrypts_a_stream_unless_the_user_declines() {
    let served = Served::start("quakes:1").await;
    for (name, options, key) in [("orders", "", Some("alias/aws/kinesis")), ("clicks", "--no-encryption", None)] {
        let created = served.run(&format!("create {name}:1 --json {options}")).await.json();
        let described = served.kinesis.client().describe_stream_summary().stream_name(name).send().await.unwrap();
        assert_eq!(described.stream_description_summary.unwrap().key_id(), key);
        assert_eq!(fields(&created, "encrypted"), [key.is_some()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn create_fails_if_it_leaves_the_stream_unencrypted() {
    let site = Site::new(1).await;
    let faults = site.kinesis.faults();
    let fails = async |stream: &str| {
        let said = site.run_on(stream, "create --shards 1").await.failed(1);
        assert!(said.contains(&format!("{stream} was created, but is not encrypted")), "{said}");
        assert!(said.contains("kinesis:StartStreamEncryption") && said.contains("--no-encryption"), "{said}");
    };
    faults.on(Op::Other).saying("KMS").fail(AwsError::ACCESS_DENIED);
    fails("denied").await;
    site.run_on("declined", "create --shards 1 --no-encryption").await.done();
    faults.lift_all();
    faults.on(Op::DescribeStreamSummary).saying("hidden").fail(AwsError::ACCESS_DENIED);
    fails("hidden").await;
    faults.on(Op::DescribeStreamSummary).edit(|it| it["StreamDescriptionSummary"]["EncryptionType"] = "NONE".into());
    fails("ignored").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_follows_pages_and_shows_the_others_if_one_is_denied() {
    let site = Site::new(1).await;
    site.kinesis.create_stream("returns", 1).await;
    site.kinesis
        .faults()
        .on(Op::Other)
        .nth(1)
        .edit(|page| *page = json!({ "StreamNames": [STREAM], "HasMoreStreams": true }));
    site.kinesis.faults().on(Op::DescribeStreamSummary).saying(STREAM).fail(AwsError::ACCESS_DENIED);
    let listed = site.run("streams").await;
    assert!(listed.out.contains("orders   unknown") && listed.out.contains("returns  active"), "{listed:?}");
    assert!(listed.failed(1).contains("1 of 2 streams is not described"));
}
