//! Nouns, verbs and pronouns agree with the count in a message.

use kinesis_stream_testing::AwsError;

use super::{foreign::old_aggregate, redrive::letter, served::Served, *};

#[track_caller]
fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in:\n{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_counts_the_checkpoints_that_it_changed() {
    for (shards, expected) in [(1, "\n1 checkpoint was changed."), (2, "\n2 checkpoints were changed.")] {
        assert_contains(&Site::new(shards).await.run("reset --to horizon --apply --force").await.done(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reset_offers_to_change_one_checkpoint() {
    assert_contains(&Site::new(1).await.run("reset --to horizon").await.done(), "To change this checkpoint, repeat");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_rejects_its_only_record() {
    let error = Site::new(1).await.feed(STREAM, "put --key-field id", b"{}\n").await.failed(5);
    assert_contains(&error, "1 of 1 record cannot be published");
}

#[tokio::test(flavor = "multi_thread")]
async fn put_names_a_header_of_one_field() {
    let ended = Site::new(1).await.feed(STREAM, "put --format csv --separator ,", b"id\n1\n2\n3,4\n5\n").await;
    assert_contains(&ended.failed(5), "the header has 1 field, and this row 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_counts_the_shards_that_ended() {
    let site = Site::new(1).await;
    let mut shard = "shardId-000000000000".to_owned();
    for expected in ["1 more was read to its end (--all shows it)", "2 more were read to their end (--all shows them)"]
    {
        [shard, _] = site.kinesis.split(STREAM, &shard).await;
        site.run("reset --to latest --apply --force").await.done();
        assert_contains(&site.run("leases --watch 0s").await.done(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_counts_the_streams_that_it_cannot_describe() {
    let site = Site::new(1).await;
    site.kinesis.faults().on(Op::DescribeStreamSummary).saying(STREAM).fail(AwsError::ACCESS_DENIED);
    assert_contains(&site.run("streams").await.failed(1), "1 of 1 stream is not described");
    site.kinesis.create_stream("returns", 1).await;
    site.kinesis.faults().on(Op::DescribeStreamSummary).fail(AwsError::ACCESS_DENIED);
    assert_contains(&site.run("streams").await.failed(1), "2 of 2 streams are not described");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_counts_aggregates() {
    let site = Site::new(1).await;
    for expected in ["It has 1 aggregate: it counts as", "It has 2 aggregates: each counts as"] {
        site.kinesis.put(STREAM, "k", old_aggregate()).await;
        assert_contains(&site.run("keys").await.done(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_counts_the_shards_without_details() {
    for (shards, expected) in [(9, "the keys of the other shard."), (10, "the keys of the other 2 shards.")] {
        let site = Site::new(shards).await;
        site.kinesis.put_all(STREAM, (0..200).map(|number| (number.to_string(), "a"))).await;
        assert_contains(&site.run("keys").await.done(), expected);
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn tail_waits_for_one_record() {
    let served = Served::start("orders:1").await;
    let screen = served.on_terminal(200, "tail -n 1", |screen| screen.contains("--from horizon")).await;
    assert_contains(&screen, "waiting for the next record;");
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_counts_the_records_that_are_no_letters() {
    let served = Served::start("orders:1 dead:1").await;
    served.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    for expected in ["`tail` shows it\n", "`tail` shows them\n"] {
        served.kinesis.put("dead", "k", "other").await;
        assert_contains(&served.run("redrive dead").await.failed(0), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_names_the_only_consumer_that_has_letters() {
    let served = Served::start("orders:1 dead:1").await;
    served.kinesis.put("dead", "k", letter(1, "k", "late")).await;
    let note = served.run("redrive dead --given-up-by nobody").await.failed(0);
    assert_contains(&note, "This consumer has letters: billing");
}

#[tokio::test(flavor = "multi_thread")]
async fn redrive_counts_the_reasons_that_it_does_not_show() {
    let served = Served::start("orders:1 dead:1").await;
    let mut letters = (1..).zip('a'..='z').map(|(number, reason)| ("k", letter(number, "k", &reason.to_string())));
    let table = [(17, "with 1 more reason (--json shows it)"), (1, "with 2 more reasons (--json shows them)")];
    for (count, expected) in table {
        served.kinesis.put_all("dead", letters.by_ref().take(count).collect::<Vec<_>>()).await;
        assert_contains(&served.run("redrive dead").await.done(), expected);
    }
}
