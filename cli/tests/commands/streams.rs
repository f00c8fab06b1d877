//! `streams` and `create`.

use kinesis_stream_testing::AwsError;
use serde_json::json;

use super::{served::Served, *};

#[tokio::test(flavor = "multi_thread")]
async fn streams_lists_what_create_made_and_who_reads_it() {
    let served = Served::start("quakes:2 --table leases").await;
    let created = served.run("create orders --shards 3 --retention 7d").await.done();
    assert_eq!(created, "created the stream orders: provisioned, 3 shards, keeps records for 7d\n");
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
        "mode": "provisioned", "shards": 3, "retention_hours": 168, "consumers": ["audit", "billing"],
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
    assert_eq!(kept, "the stream quakes exists: provisioned, 2 shards, keeps records for 24h\n");
    for options in ["\"a b\"", "a:0", "a --shards 0", "a:2 --on-demand", "a --retention 1h"] {
        served.run(&format!("create {options}")).await.failed(2);
    }
    assert_eq!(fields(&served.run("streams --json").await.json(), "stream"), ["quakes"]);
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
