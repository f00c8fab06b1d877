//! `lag` and `leases`, after records have expired.

use kinesis_stream::{Checkpoint, Lease};
use kinesis_stream_testing::AwsError;

use super::*;

const HOUR: i64 = 3_600_000;

fn hours_ago(hours: i64) -> i64 {
    jiff::Timestamp::now().as_millisecond() - hours * HOUR
}

/// A consumer that has settled one record, which has expired since. The shard still has these later records.
async fn with_expired_checkpoint(later: &[&str]) -> Site {
    let site = Site::new(1).await;
    site.put(&["settled"]).await;
    settle(&site, 1).await;
    site.put(later).await;
    site.kinesis.faults().on(Op::GetRecords).edit(|page| {
        page["Records"].as_array_mut().unwrap().retain(|record| record["PartitionKey"] != "settled");
    });
    site
}

/// Takes the consumer's only lease, and renews it with what `renewal` makes of the row and its new epoch.
async fn renew(site: &Site, renewal: impl FnOnce(Lease, u64) -> Renewal) {
    let leases = site.leases();
    let row = leases.leases("billing", STREAM).await.unwrap().remove(0);
    leases.take(&Take::new(row.key.clone(), "second").with_seen(Some(row.seen()))).await.unwrap();
    let held = Held::new(row.key.clone(), "second", row.epoch + 1);
    leases.renew_with(&held, &renewal(row, held.epoch)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_fails_if_the_checkpoint_has_expired() {
    for (later, is_refused) in [(&["later"][..], false), (&["later"], true), (&[], false)] {
        let site = with_expired_checkpoint(later).await;
        let refuse_checkpoint = || {
            if is_refused {
                site.kinesis.faults().on(Op::GetShardIterator).first(1).fail(AwsError::INVALID_ARGUMENT);
            }
        };
        refuse_checkpoint();
        let lag = site.run("lag --max 20h").await;
        assert!(lag.out.contains("expired  shardId-"), "{lag:?}");
        assert!(lag.failed(4).contains("the checkpoint of shardId-000000000000 has expired"));
        refuse_checkpoint();
        let row = site.run("lag --json").await.json().remove(0);
        assert!(row["checkpoint_expired"] == true && row["checkpoint_age_seconds"].is_null(), "{row}");
        assert!(site.run("leases --watch 0s").await.done().contains("expired  expired  after "));
    }
}

// R14, H7
#[tokio::test(flavor = "multi_thread")]
async fn a_recent_quiet_mark_or_stop_of_a_job_shows_that_only_settled_records_have_expired() {
    for (is_job, hours, code) in [(false, 23, 0), (false, 25, 4), (true, 23, 0), (true, 25, 4)] {
        let site = with_expired_checkpoint(&[]).await;
        renew(&site, |row, epoch| {
            let mark =
                format!("quiet/1 {} {} {}", if is_job { 0 } else { epoch }, hours_ago(hours), row.checkpoint.unwrap());
            Renewal::default().with_quiet(Some(mark.as_str().into()))
        })
        .await;
        let lag = site.run("lag --max 20h").await;
        assert_eq!(lag.code, code, "job: {is_job}, {hours} hours: {lag:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_at_a_time_expires_with_the_retention() {
    for (hours, stream_hours, code) in [(23, 99, 0), (25, 99, 4), (25, 23, 0)] {
        let site = Site::new(1).await;
        let take = Take::new(LeaseKey::new("billing", STREAM, "shardId-000000000000"), "first");
        site.leases().take(&take).await.unwrap();
        renew(&site, |_, _| Renewal::default().with_checkpoint(Some(Checkpoint::Since(hours_ago(hours))))).await;
        site.kinesis.faults().on(Op::DescribeStreamSummary).edit(move |answer| {
            answer["StreamDescriptionSummary"]["StreamCreationTimestamp"] = (hours_ago(stream_hours) / 1_000).into();
        });
        let lag = site.run("lag --max 20h").await;
        assert_eq!(lag.code, code, "{hours} hours, a stream of {stream_hours}: {lag:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lag_fails_for_an_unfinished_shard_that_is_gone_until_a_child_has_started() {
    let site = Site::new(1).await;
    let take = |shard: &str| Take::new(LeaseKey::new("billing", STREAM, shard), "first").with_since(Some(0));
    site.leases().take(&take("shardId-000000000007")).await.unwrap();
    assert!(site.run("lag --max 20h").await.failed(4).contains("shardId-000000000007 has expired"));
    let child = take("shardId-000000000000").with_parents(vec!["shardId-000000000007".into()]);
    site.leases().take(&child).await.unwrap();
    site.run("lag --max 20h").await.done();
}

/// Gives a shard a row with this checkpoint, and with a quiet mark of this age in hours.
async fn store_row(site: &Site, shard: &str, checkpoint: Checkpoint, quiet_hours: Option<i64>) {
    let (leases, key) = (site.leases(), LeaseKey::new("billing", STREAM, shard));
    leases.take(&Take::new(key.clone(), "first")).await.unwrap();
    let mark = quiet_hours.map(|hours| format!("quiet/1 1 {} {checkpoint}", hours_ago(hours)).as_str().into());
    let renewal = Renewal::default().with_checkpoint(Some(checkpoint)).with_quiet(mark);
    leases.renew_with(&Held::new(key, "first", 1), &renewal).await.unwrap();
    site.kinesis.faults().on(Op::DescribeStreamSummary).edit(|answer| {
        answer["StreamDescriptionSummary"]["StreamCreationTimestamp"] = (hours_ago(99) / 1_000).into();
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_at_the_horizon_expires_with_its_quiet_mark() {
    for (quiet_hours, code) in [(None, 0), (Some(23), 0), (Some(25), 4)] {
        let site = Site::new(1).await;
        store_row(&site, "shardId-000000000000", Checkpoint::Since(0), quiet_hours).await;
        assert_eq!(site.run("lag --max 20h").await.code, code, "{quiet_hours:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_has_lost_nothing_while_its_parent_is_retained() {
    let site = Site::new(1).await;
    let [child, _] = site.kinesis.split(STREAM, "shardId-000000000000").await;
    store_row(&site, &child, Checkpoint::Since(hours_ago(25)), None).await;
    site.run("lag --max 20h").await.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn releasing_the_lease_of_an_idle_shard_does_not_make_it_expired() {
    let site = Site::new(1).await;
    store_row(&site, "shardId-000000000000", Checkpoint::Since(hours_ago(48)), Some(1)).await;
    site.run("release 0 --apply --force").await.done();
    site.run("lag --max 20h").await.done();
}
