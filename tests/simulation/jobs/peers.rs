//! Jobs that share their shards with other instances (B6, E5).

use futures::future::{join, join_all};
use kinesis_stream_seeds::{sampled, scaled};
use tokio::time::sleep;

use super::{ENDINGS, Handle, Job, incomplete, job};
use crate::{
    KinesisPosition,
    lease::Held,
    simulation::{
        model::{
            harness::{Harness, millis, next, seconds},
            script::{Fault, Rule},
            scripted_table::TableOp,
        },
        pipelines::{
            pairs::pairs,
            steps::{items, look_up},
        },
    },
};

// B6
#[tokio::test(start_paused = true)]
async fn a_job_beside_a_stuck_run_fails_after_its_patience_and_names_the_owner() {
    for ending in sampled(3, ENDINGS) {
        let harness = Harness::new(&["a"]);
        let nightly = Job::new(ending);
        // The stop that this run leaves in the row must not count for the later runs.
        nightly.run(&harness, job()).await.unwrap();
        sleep(seconds(60)).await;
        harness.kinesis.put("a", 200);
        let _stuck = nightly.subscribe(&harness, "last-night", job().read_limit(10)).await;
        let subscription = nightly.subscribe(&harness, "me", job()).await;
        let (closer, started_at) = (subscription.closer(), harness.millis());
        let error = incomplete(nightly.write_all(items(subscription)).await, ending);
        assert!(error.contains("last-night") && error.contains("patience"), "{error}");
        assert!((120_000..135_000).contains(&(harness.millis() - started_at)), "{ending:?}: {}", harness.millis());
        assert!(!closer.close().await.is_complete());
    }
}

// B6
#[tokio::test(start_paused = true)]
async fn a_job_waits_for_a_slow_peer_for_longer_than_its_patience() {
    let records = scaled(80, 200);
    for ending in sampled(4, ENDINGS) {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", records);
        let nightly = Job::new(ending);
        let first = look_up(items(nightly.subscribe(&harness, "slow", job()).await), 1, |_| seconds(2));
        let second = async {
            nightly.run(&harness, job()).await.unwrap_or_else(|error| panic!("{ending:?}: {error}"));
            assert_eq!(nightly.rows(), records, "{ending:?}");
        };
        join(nightly.write_all(first), second).await.0.unwrap();
    }
}

// B6, E3
#[tokio::test(start_paused = true)]
async fn a_job_takes_over_from_a_peer_that_dies() {
    for ending in ENDINGS {
        let harness = Harness::new(&["a"]);
        harness.kinesis.put("a", 200);
        let (nightly, peer) = (Job::new(ending), harness.instance("peer"));
        let mut dying = peer.subscribe(nightly.resume(job())).await;
        let _unsettled = next(&mut dying).await;
        let kill = async {
            sleep(seconds(scaled(15, 60))).await;
            peer.die(dying);
        };
        let (result, ()) = join(nightly.run(&harness, job()), kill).await;
        result.unwrap();
        assert_eq!(nightly.rows(), 200, "{ending:?}");
    }
}

// B6, Z3
#[tokio::test(start_paused = true)]
async fn each_of_three_instances_returns_only_when_all_shards_are_done() {
    let (some, most) = scaled((12, 24), (40, 90));
    let all = 3 + some + most;
    for (ending, stop) in pairs(&ENDINGS, &[0, 1, 2]) {
        let harness = Harness::new(&["a", "b", "c"]);
        for (shard, records) in [("a", 3), ("b", some), ("c", most)] {
            harness.kinesis.put(shard, records);
        }
        let (stop, records) = match stop {
            0 => (KinesisPosition::latest(), all),
            1 => (KinesisPosition::timestamp(harness.kinesis.millis() + scaled(20_000, 200_000)), all),
            _ => (KinesisPosition::after("a", "a1"), all - 1),
        };
        let nightly = Job::new(ending);
        let instance = async |at: u64| {
            sleep(millis(at)).await;
            let stream = job().stop_at(stop.clone()).max_leases(1);
            let rows = items(nightly.subscribe(&harness, &at.to_string(), stream).await);
            let result = nightly.write_all(look_up(rows, 1, |_| millis(500))).await;
            result.unwrap_or_else(|error| panic!("{ending:?}, {stop}: {error}"));
            assert_eq!(nightly.rows(), records, "{ending:?}, {stop}");
        };
        join_all([0, 1, 1_700].map(instance)).await;
    }
}

// B6, E2
#[tokio::test(start_paused = true)]
async fn a_job_that_loses_a_lease_at_its_end_is_not_ok() {
    let harness = Harness::new(&["a"]);
    harness.kinesis.put("a", 8);
    let nightly = Job { write_time: millis(4_500), ..Job::new(Handle) };
    let steal = async {
        sleep(seconds(1)).await;
        harness.steal("a", "thief").await;
    };
    let (result, ()) = join(nightly.run(&harness, job()), steal).await;
    result.unwrap();
    assert_eq!(harness.checkpoint("a").await, "after a7");
}

// B6, E2
#[tokio::test(start_paused = true)]
async fn a_job_waits_for_the_new_owner_of_a_lease_whose_loss_it_has_not_noticed() {
    let (harness, nightly) = (Harness::new(&["a"]), Job::new(Handle));
    let instance = harness.instance("me");
    let subscription =
        instance.subscribe(job().stop_at(KinesisPosition::timestamp(harness.kinesis.millis() + 60_000))).await;
    instance.table.script.plan_first(Rule::on(TableOp::Renew).always(), Fault::Hang);
    let thief = async {
        harness.steal("a", "thief").await;
        let row = harness.row("a").await.unwrap();
        let held = Held { key: row.key, owner: "thief".into(), epoch: row.epoch };
        for _ in 0..30 {
            harness.table().renew(&held).await.unwrap();
            sleep(seconds(1)).await;
        }
    };
    tokio::select! {
        result = nightly.write_all(items(subscription)) => panic!("the job ends before its stop time: {result:?}"),
        () = thief => {}
    }
}
