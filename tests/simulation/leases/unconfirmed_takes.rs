//! Closing after a take that has no response (L9).

use crate::{
    error::service::StoreError,
    lease::Write,
    simulation::model::{
        harness::{Harness, latest, next},
        script::{Fault, Rule},
        scripted_table::TableOp,
    },
    types::commit::Commit,
};

// L9
#[tokio::test(start_paused = true)]
async fn closing_releases_a_lease_whose_take_lost_its_response() {
    let lost = || StoreError::new("no answer");
    for fault in [Fault::LoseAnswer(lost()), Fault::Fail(lost())] {
        let harness = Harness::new(&["a", "b"]);
        let me = harness.instance("me");
        me.table.script.plan(Rule::on(TableOp::Take).of("a"), fault);
        let subscription = me.subscribe(latest()).await;
        assert!(subscription.close().await.is_clean());
        assert_eq!(me.table.log("a"), ["Take me", "Take me", "Release"]);
        assert_eq!((harness.owner("a").await, harness.owner("b").await), (String::new(), String::new()));
        assert!(harness.millis() < 10);
    }
}

// L9, E2
#[tokio::test(start_paused = true)]
async fn closing_does_not_release_a_lease_that_another_instance_took() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Take), Fault::Fail(StoreError::new("no answer")));
    let subscription = me.subscribe(latest()).await;
    harness.steal("a", "other").await;
    assert!(subscription.close().await.is_clean());
    assert_eq!((me.table.log("a"), harness.owner("a").await.as_str()), (vec!["Take me".to_owned(); 2], "other"));
}

// L9
#[tokio::test(start_paused = true)]
async fn a_hanging_take_delays_closing_by_one_renew_interval() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Take).always(), Fault::Hang);
    let subscription = me.subscribe(latest()).await;
    assert!(subscription.close().await.is_clean());
    assert_eq!((me.table.log("a"), harness.millis() / 100), (vec!["Take me".to_owned(); 2], 2 * 30));
}

// L9, E5
#[tokio::test(start_paused = true)]
async fn closing_releases_an_unconfirmed_lease_after_another_instance_asked_for_it() {
    let harness = Harness::new(&["a"]);
    let me = harness.instance("me");
    me.table.script.plan(Rule::on(TableOp::Take), Fault::LoseAnswer(StoreError::new("no answer")));
    let subscription = me.subscribe(latest()).await;
    let row = harness.row("a").await.unwrap();
    assert_eq!(harness.table().ask(&row.key, row.seen(), "other").await.unwrap(), Write::Applied(()));
    assert!(subscription.close().await.is_clean());
    assert_eq!(harness.owner("a").await, "");
}

// L9, E4
#[tokio::test(start_paused = true)]
async fn closing_does_not_release_the_lease_of_a_replacement_with_the_same_owner_id() {
    let harness = Harness::new(&["a"]);
    let old = harness.instance("me");
    old.table.script.plan(Rule::on(TableOp::Take), Fault::Fail(StoreError::new("no answer")));
    let closing = old.subscribe(latest()).await;
    let mut replacement = harness.instance("me").subscribe(latest()).await;
    harness.kinesis.put("a", 1);
    let delivery = next(&mut replacement).await;
    assert!(closing.close().await.is_clean());
    assert_eq!(old.table.log("a"), ["Take me", "Take me"]);
    assert_eq!(delivery.commit().await.unwrap(), Commit::Stored);
}
