//! The metrics as the Prometheus exporters for `metrics` 0.24 and 0.25 show them.

use kinesis_stream::{MemoryLeaseStore, Outgoing};
use kinesis_stream_support::Emulator;

use crate::wire::{eventually, instance, quick, record};

/// A counter, a gauge, a histogram and a description, of the consumer and of the producer.
const LINES: [&str; 8] = [
    r#"kinesis_consumer_acked_total{stream="s",consumer="c"} 1"#,
    r#"kinesis_consumer_health{stream="s",consumer="c",health="ended"} 1"#,
    r#"kinesis_consumer_store_call_seconds_count{stream="s",consumer="c",call="take",outcome="ok"} 1"#,
    "# HELP kinesis_consumer_read_seconds Time of one GetRecords call.",
    r#"kinesis_producer_records_total{stream="s"} 1"#,
    r#"kinesis_producer_in_flight{stream="s"} 0"#,
    r#"kinesis_producer_call_seconds_count{stream="s",call="PutRecord",outcome="ok"} 1"#,
    "# HELP kinesis_producer_records_total Records stored.",
];

/// Publishes and consumes one record, and checks the exporter's page.
async fn assert_exported(render: impl Fn() -> String + Send + Sync) {
    let kinesis = Emulator::start();
    kinesis.create_stream("s", 1).await;
    let broker = instance(&kinesis, &MemoryLeaseStore::new()).await;
    broker.publisher().publish("s", Outgoing::new("k", "quake")).await.unwrap();
    let mut subscription = broker.subscribe(quick("s").consumer("c")).await.unwrap();
    record(&mut subscription).await.ack();
    broker.shutdown().await.unwrap();
    eventually("the last export", async || render().contains(r#"health="ended"} 1"#)).await;
    let page = render();
    for expected in LINES {
        assert!(page.lines().any(|line| line == expected), "{expected} is missing from:\n{page}");
    }
    assert_quantiles_replace_buckets(&page);
}

/// An exporter has no buckets by default, so each query for buckets needs one for a quantile that this page has.
fn assert_quantiles_replace_buckets(page: &str) {
    for queries in [include_str!("../../ops/alerts.yml"), include_str!("../../ops/dashboard.json")] {
        let queries = queries.replace('\\', "");
        assert!(queries.contains("_bucket"));
        for (at, _) in queries.match_indices("_bucket") {
            let name = format!("{}{{", queries[..at].rsplit('(').next().unwrap());
            let (_, labels) = queries[at..].split_once(&name).expect("a query for a quantile follows");
            let quantile = labels.split('}').next().unwrap().rsplit(' ').next().unwrap();
            assert!(page.lines().any(|line| line.starts_with(&name) && line.contains(quantile)), "{name} {quantile}");
        }
    }
}

// L8, P3
#[tokio::test]
async fn the_exporter_for_metrics_0_24_shows_the_metrics() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let _installed = metrics::set_default_local_recorder(&recorder);
    assert_exported(|| recorder.handle().render()).await;
}

// L8, P3
#[tokio::test]
async fn the_exporter_for_metrics_0_25_shows_the_metrics() {
    let recorder = metrics_exporter_prometheus_0_19::PrometheusBuilder::new().build_recorder();
    let _installed = metrics_0_25::set_default_local_recorder(&recorder);
    assert_exported(|| recorder.handle().render()).await;
}
