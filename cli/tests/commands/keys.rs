//! `keys`, against exact counts.

use std::collections::BTreeMap;

use kinesis_stream_seeds::scaled;
use kinesis_stream_testing::AwsError;
use serde_json::json;

use super::{served::Served, *};

#[tokio::test(flavor = "multi_thread")]
async fn keys_finds_a_hot_key_among_more_keys_than_it_keeps() {
    let served = Served::start("quakes:2").await;
    let large: usize = scaled(4_777, 7_777);
    let record = |number: usize| match number {
        _ if number.is_multiple_of(50) => ("hot".to_owned(), vec![b'x'; 5]),
        _ if number == large => ("large".to_owned(), vec![b'x'; 90_000]),
        _ => (format!("key-{number}"), vec![b'x'; number % 9]),
    };
    served.kinesis.put_all("quakes", (0..scaled(5_000_usize, 10_000)).map(record)).await;
    let (reports, records) = (served.run("keys quakes --json").await.json(), served.records("quakes").await);
    assert_eq!(reports.len(), 2);
    let of = served.run("keys --of hot --of large --json").await.json();
    for report in &reports {
        let mut seconds = BTreeMap::<_, (usize, usize)>::new();
        for record in records.iter().filter(|record| record["shard"] == report["shard"]) {
            let [time, key, payload] =
                ["arrived_at", "partition_key", "payload"].map(|name| record[name].as_str().unwrap());
            let second = seconds.entry(&time[..19]).or_default();
            *second = (second.0 + 1, second.1 + key.len() + payload.len());
        }
        let (counts, bytes): (Vec<_>, Vec<_>) = seconds.into_values().unzip();
        assert_eq!([&report["records"], &report["bytes"]], [counts.iter().sum::<usize>(), bytes.iter().sum()]);
        assert_eq!(report["peak_per_second"], json!({ "records": counts.iter().max(), "bytes": bytes.iter().max() }));
        assert!((1..=5).contains(&report["error_bound"]["records"].as_u64().unwrap()), "{report}");
    }
    for (place, list, count) in [(&of[0], "keys_by_records", scaled(100, 200)), (&of[1], "keys_by_bytes", 90_005)] {
        let heaviest = &reports.iter().find(|report| report["shard"] == place["shard"]).unwrap()[list][0];
        assert_eq!((&heaviest["key"], &heaviest["count"]), (&place["key"], &count.into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_says_whether_a_split_helps_and_where() {
    let served = Served::start("spread:1 hot:1").await;
    served.kinesis.put_all("hot", [("tenant-7", "a"), ("tenant-7", "b"), ("other", "c")]).await;
    let text = served.run("keys hot").await.done();
    assert!(
        text.contains("2  66.7 %  tenant-7") && text.contains("A split would not help: the key tenant-7"),
        "{text}"
    );
    assert!(!text.contains('█'), "{text}");
    #[cfg(target_os = "linux")]
    served.on_terminal(120, "keys hot", |screen| screen.contains("66.7 %  █████████████·······  tenant-7")).await;
    assert!(served.run("keys hot --from 2h --until 1h").await.done().contains("No record arrived"));

    let put = async || served.kinesis.put_all("spread", (0..20).map(|number| (format!("{number:02}"), "a"))).await;
    put().await;
    let split = served.run("keys --json").await.json().remove(0)["split"].take();
    assert_eq!((&split["verdict"], &split["lower_share"]), (&"helps".into(), &0.5.into()));
    let call = served.kinesis.client().split_shard().stream_name("spread").shard_to_split("shardId-000000000000");
    call.new_starting_hash_key(split["hash_key"].as_str().unwrap()).send().await.unwrap();
    served.run("create spread --if-missing").await.done();
    put().await;
    assert_eq!(fields(&served.run("keys --shard 1,2 --json").await.json(), "records"), [10, 10]);
    let (shard, _) = served.kinesis.put("spread", "é", "a").await;
    assert_eq!(fields(&served.run("keys --of é --json").await.json(), "shard"), [shard.as_str()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_reads_on_after_throttling_and_empty_pages_and_stops_on_an_auto_stream() {
    let site = Site::new(1).await;
    site.put(&["a", "b"]).await;
    let faults = site.kinesis.faults();
    faults.on(Op::GetRecords).first(3).fail(AwsError::THROTTLED);
    assert_eq!(fields(&site.run("keys --json").await.json(), "records"), [2]);

    faults.lift_all();
    faults.clear();
    faults
        .on(Op::GetRecords)
        .nth(1)
        .edit(|page| (page["Records"], page["MillisBehindLatest"]) = (json!([]), json!(90_000)));
    site.run("keys").await.done();
    assert_eq!(faults.count(Op::GetRecords), 2);

    let auto = |answer: &mut Value| answer["StreamDescriptionSummary"]["RecordDistributionStrategy"] = "AUTO".into();
    faults.on(Op::DescribeStreamSummary).edit(auto);
    for command in ["keys", "keys --of a"] {
        assert!(site.run(command).await.failed(3).contains("AUTO"));
    }
}
